//! Administrators' requests for quotas.
//!
//! Quotas are part of the access policy and reach the nodes with it, so a change waits for its distribution in the same
//! way. Their usage comes from `usage`.
//!
//! Invariant: an invalid change never enters the log.

use annulus_auth::quota;
use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command;
use annulus_proto::v1::quota_change::Change;
use annulus_types::features::QUOTA_VERSION;
use annulus_types::{Error, MayHaveApplied};

use crate::io::manager::Manager;
use crate::stored::state::{id_of, quotas_of};

impl Manager {
    /// The quotas with their usage, and the nodes that have not confirmed them.
    pub async fn quota_status(&self) -> Result<v1::QuotaStatus, Error> {
        let (term, state) = self.read().await?;
        self.observed_quotas(term, &state, quotas_of(&state))
    }

    /// Sets or removes a quota, and waits until the nodes that are up have the change.
    ///
    /// # Errors
    /// `BadRequest` if the change is invalid, or the upgrade to state machine version 5 is not finished.
    pub async fn change_quota(
        &self,
        change: Change,
        dry_run: bool,
    ) -> Result<v1::QuotaStatus, Error> {
        let (term, state) = self.read().await?;
        self.version_for("upgrade", "quotas", QUOTA_VERSION)?;
        let mut policy = state.auth.clone().unwrap_or_default();
        quota::apply(&mut policy, &change)?;
        if dry_run {
            return self.observed_quotas(term, &state, &policy.quotas);
        }
        self.propose(Command::Quota(v1::QuotaChange { change: Some(change) })).await?;
        // The change is committed, even if this node loses its leadership now.
        let applied = |error| Error { may_have_applied: MayHaveApplied::Yes, ..error };
        let state = self.await_distribution(term).await.map_err(applied)?;
        self.observed_quotas(term, &state, quotas_of(&state)).map_err(applied)
    }

    fn observed_quotas(
        &self,
        term: u64,
        state: &v1::ManagerState,
        quotas: &[v1::Quota],
    ) -> Result<v1::QuotaStatus, Error> {
        let (leader_state, now) = self.leader_state(term)?;
        let usage = |it: &v1::Quota| {
            quota::usage(it, Some(&leader_state.usage.total(&it.prefix, now.mono_ms)))
        };
        let version = state.auth.as_ref().map_or(0, |policy| policy.version);
        let is_pending = |node: &&v1::NodeRecord| {
            let reported = leader_state.observations.auth(node, now.mono_ms).policy_version;
            node.state() != v1::NodeState::Removed && reported.unwrap_or(0) < version
        };
        Ok(v1::QuotaStatus {
            quotas: quotas.iter().map(usage).collect(),
            pending_nodes: state.nodes.iter().filter(is_pending).map(id_of).collect(),
        })
    }
}
