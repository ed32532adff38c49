//! Operators' requests for predictions, which run on a blocking thread.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_types::Error;

use crate::io::manager::Manager;
use crate::policy::what_if::{Observations, predict};
use crate::policy::{growth, space};
use crate::stored::state::id_of;

impl Manager {
    /// Predicts the effect of a change to the nodes. See [`predict`].
    pub async fn what_if(&self, request: v1::WhatIfRequest) -> Result<v1::WhatIfReply, Error> {
        let (term, state) = self.read().await?;
        let (observations, now_ms) = self.observations_for(term, &state)?;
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
        let observed = &leader_state.observations;
        let mut cannot_split: BTreeSet<u32> = state.nodes.iter().map(id_of).collect();
        cannot_split.retain(|id| growth::lacks_checkpoints(state, observed, now, *id));
        let observations = Observations {
            corrupt: observed.corrupt(state),
            cannot_split,
            space: space::observe(state, observed),
            own_zones: observed.own_zones(),
        };
        Ok((observations, now.group_ms))
    }
}
