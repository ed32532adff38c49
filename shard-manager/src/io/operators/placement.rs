//! Operators' requests for the replication factor and the leader zones, and the forecast that a change returns.
//!
//! Invariant: a change is proposed only after its forecast is complete, so nothing can fail once it is committed.

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command;
use annulus_types::Error;
use annulus_types::features::PLACEMENT_VERSION;

use crate::io::manager::Manager;
use crate::policy::placement_preview::{preview, settings_of};

impl Manager {
    /// The replication factor and the leader zones.
    pub async fn placement(&self) -> Result<v1::PlacementSettings, Error> {
        Ok(settings_of(self.read().await?.1.as_ref()))
    }

    /// Like [`Manager::placement`], but needs no leader. `None` until this replica has the manager's state.
    pub fn stored_placement(&self) -> Option<v1::PlacementSettings> {
        self.state().ok().map(|state| settings_of(&state))
    }

    /// Changes the replication factor or the leader zones, and predicts the moves that follow.
    ///
    /// # Errors
    /// `BadRequest` if the change is invalid, or the upgrade to state machine version 5 is not finished.
    pub async fn change_placement(
        &self,
        change: v1::PlacementChange,
        dry_run: bool,
    ) -> Result<v1::ChangePlacementReply, Error> {
        let (term, state) = self.read().await?;
        self.version_for("upgrade", "changes of replication and leader_zones", PLACEMENT_VERSION)?;
        let (observations, now_ms) = self.observations_for(term, &state)?;
        let wanted = change.clone();
        let previewed =
            self.env.blocking.run(move || preview(&state, &observations, now_ms, wanted));
        let mut reply = previewed.await.map_err(|error| Error::not_ready(error.to_string()))??;
        if !dry_run {
            reply.decisions = self.propose(Command::Placement(change)).await?.decisions;
        }
        Ok(reply)
    }
}
