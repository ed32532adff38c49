//! Operators' requests for predictions, which run on a blocking thread.

use annulus_proto::v1;
use annulus_types::Error;
use annulus_types::features::SPREAD_VERSION;

use crate::io::manager::Manager;
use crate::policy::what_if::{Observations, predict};
use crate::stored::command::spreading;

impl Manager {
    /// Predicts the effect of a change to the nodes. See [`predict`].
    pub async fn what_if(&self, request: v1::WhatIfRequest) -> Result<v1::WhatIfReply, Error> {
        let (term, state) = self.read().await?;
        let (observations, now_ms) = self.observations_for(term, &state)?;
        let mut state = v1::ManagerState::clone(&state);
        observations.measure(&mut state);
        if request.add_nodes > 0 && self.group.machine_version() >= SPREAD_VERSION {
            spreading::adopt(&mut state);
        }
        let predicted =
            self.env.blocking.run(move || predict(&state, &observations, now_ms, &request));
        predicted.await.map_err(|error| Error::not_ready(error.to_string()))?
    }

    /// The observations for a prediction from `state`, and the time on the replicated clock.
    pub(crate) fn observations_for(
        &self,
        term: u64,
        state: &v1::ManagerState,
    ) -> Result<(Observations, u64), Error> {
        let (leader_state, now) = self.leader_state(term)?;
        Ok((Observations::of(state, &leader_state.observations, now), now.group_ms))
    }
}
