//! An operator's request to recover groups that have lost their majority (H8). [`recovery`] describes the steps.

use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command;
use annulus_types::Error;
use annulus_types::features::RECOVERY_VERSION;

use crate::io::manager::Manager;
use crate::policy::recovery;

impl Manager {
    /// Starts a recovery or adds to the running one, and returns the remaining work. Changes nothing in a dry run, or
    /// if every group has a majority without the lost nodes. Idempotent.
    ///
    /// # Errors
    /// `BadRequest` if a lost node is unknown or alive, a survivor is down or too old, or a shard has no copy and
    /// `allow_empty` is not set. `NotReady` until every node that is up has sent a heartbeat.
    pub async fn recover(
        self: &Arc<Self>,
        request: v1::RecoverRequest,
    ) -> Result<v1::RecoverReply, Error> {
        let (term, state) = self.read().await?;
        let (reply, start) = self.assess(term, &state, &request)?;
        if reply.groups.is_empty() && !reply.running {
            return Ok(reply);
        }
        let upgrades = self.group.machine_version() < RECOVERY_VERSION;
        if upgrades {
            self.check_upgrade_without(term, &request.lost)?;
        }
        if request.dry_run {
            return Ok(v1::RecoverReply { upgrades, ..reply });
        }
        if reply.needs_allow_empty {
            let shards: usize = reply.groups.iter().map(|group| group.empty_slices.len()).sum();
            let message = format!("is required, because {shards} shards have no surviving copy");
            return Err(Error::bad_request("allow_empty", message));
        }
        let (manager, lost) = (Arc::clone(self), request.lost.clone());
        let is_supported = move || manager.check_upgrade_without(term, &lost);
        self.group.upgrade_version(RECOVERY_VERSION, is_supported).await?;
        let command = Some(v1::recovery_command::Command::Start(start));
        self.propose(Command::Recovery(v1::RecoveryCommand { command })).await?;
        Ok(v1::RecoverReply { running: true, ..reply })
    }

    fn assess(
        &self,
        term: u64,
        state: &v1::ManagerState,
        request: &v1::RecoverRequest,
    ) -> Result<(v1::RecoverReply, v1::StartRecovery), Error> {
        let (leader_state, now) = self.leader_state(term)?;
        let (observed, lease) = (&leader_state.observations, self.host.options().own.timing.lease);
        recovery::assess(state, observed, now.mono_ms, lease, request)
    }
}
