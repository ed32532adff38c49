//! Decides when the cluster gets a newer state machine version (W8).
//!
//! The cluster's version is that of the manager's group. The other groups follow through heartbeat replies, and nodes
//! that do not support it are rejected. It rises in four cases:
//!
//! - A new cluster takes the version in its bootstrap plan, before it has a state (see [`crate::io::driver`]).
//! - An operator finishes an upgrade. Every admitted node must have just reported support for the version.
//! - An operator starts a recovery. The same applies, except to the nodes that it declares lost.
//! - A manager created by adoption starts at version 1, and catches up with the data groups. That upgrade has already
//!   been decided, so nodes that are down do not delay it.

use std::collections::BTreeSet;
use std::sync::Arc;

use annulus_peers::MIN_MACHINE_VERSION;
use annulus_proto::v1;
use annulus_types::features::RECOVERY_VERSION;
use annulus_types::{Error, MayHaveApplied};

use crate::io::manager::Manager;
use crate::policy::observed::ObservedState;
use crate::stored::state::{id_of, is_up};

impl Manager {
    /// The cluster's version, and how far its nodes and groups are.
    pub async fn upgrade_status(&self) -> Result<v1::UpgradeStatus, Error> {
        let (term, _) = self.read().await?;
        self.observed_upgrade(term)
    }

    /// Upgrades the manager's group to the newest version of this release. Idempotent.
    ///
    /// # Errors
    /// `BadRequest` if a node is too old or silent.
    pub async fn finish_upgrade(self: &Arc<Self>) -> Result<v1::UpgradeStatus, Error> {
        let (term, _) = self.read().await?;
        let manager = Arc::clone(self);
        let is_supported = move || manager.observed_upgrade(term)?.check_nodes();
        self.group.upgrade_version(self.newest_version(), is_supported).await?;
        tracing::info!(version = self.newest_version(), "an operator finished the upgrade");
        // The upgrade is committed, even if this node has lost its leadership since.
        let applied = |error| Error { may_have_applied: MayHaveApplied::Yes, ..error };
        self.observed_upgrade(term).map_err(applied)
    }

    /// Checks that all nodes support the version that a recovery needs, except for those of `lost` that are silent.
    pub(crate) fn check_upgrade_without(&self, term: u64, lost: &[u32]) -> Result<(), Error> {
        check_recovery_support(self.observed_upgrade(term)?, lost)
    }

    /// Upgrades the manager's group to the configured version or to that of the data groups, if either is higher.
    pub(crate) async fn upgrade_version(self: &Arc<Self>, term: u64) {
        let Ok(version) = self.due_version(term) else { return };
        if version <= self.group.machine_version() {
            return;
        }
        let manager = Arc::clone(self);
        let is_still_supported = move || {
            if manager.due_version(term)? >= version {
                return Ok(());
            }
            Err(Error::not_ready("a node no longer reports support for the new version"))
        };
        match self.group.upgrade_version(version, is_still_supported).await {
            Ok(()) => tracing::info!(version, "upgrading the cluster's state machine version"),
            Err(error) => {
                tracing::info!(version, %error, "version upgrade of the manager's group failed; will retry")
            }
        }
    }

    fn newest_version(&self) -> u16 {
        self.host.options().own.capabilities.machine_version
    }

    /// The version that the manager's group may take without an operator.
    fn due_version(&self, term: u64) -> Result<u16, Error> {
        let state = self.state()?;
        let (leader_state, now) = self.leader_state(term)?;
        let observed = &leader_state.observations;
        let supported = observed.machine_version(&state, now.mono_ms);
        let configured = supported.min(self.host.options().machine_goal);
        Ok(configured.max(version_in_use(&state, observed, now.mono_ms)))
    }

    fn observed_upgrade(&self, term: u64) -> Result<v1::UpgradeStatus, Error> {
        let (state, version) = (self.state()?, self.group.machine_version());
        let (leader_state, now) = self.leader_state(term)?;
        let observed = &leader_state.observations;
        let admitted = state.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed);
        let nodes = admitted.map(|node| v1::NodeVersion {
            node: id_of(node),
            supported_version: observed.supported_version(node, now.mono_ms).map(u32::from),
        });
        Ok(v1::UpgradeStatus {
            version: version.into(),
            newest_version: self.newest_version().into(),
            nodes: nodes.collect(),
            pending_groups: pending_groups(&state, observed, version),
        })
    }
}

/// The highest version that any group has, as far as every node that is up supports it.
fn version_in_use(state: &v1::ManagerState, observed: &ObservedState, now_ms: u64) -> u16 {
    let in_use = observed.reported(state).map(|seen| seen.report.machine_version).max();
    let in_use = in_use.and_then(|version| u16::try_from(version).ok());
    let up = state.nodes.iter().filter(|node| is_up(node));
    let supported = up.map(|node| observed.supported_version(node, now_ms)).min().flatten();
    in_use.min(supported).unwrap_or(MIN_MACHINE_VERSION)
}

/// The data groups in which no replica has reported `version`. One report is enough, because it proves the commit.
fn pending_groups(state: &v1::ManagerState, observed: &ObservedState, version: u16) -> Vec<u64> {
    if version == MIN_MACHINE_VERSION {
        return Vec::new();
    }
    let reports = observed.reported(state).map(|seen| &seen.report);
    let upgraded = reports.filter(|report| report.machine_version >= u32::from(version));
    let upgraded: BTreeSet<u64> = upgraded.map(|report| report.group).collect();
    state.groups.iter().map(|group| group.id).filter(|id| !upgraded.contains(id)).collect()
}

fn check_recovery_support(mut status: v1::UpgradeStatus, lost: &[u32]) -> Result<(), Error> {
    status.nodes.retain(|it| it.supported_version.is_some() || !lost.contains(&it.node));
    v1::UpgradeStatus { newest_version: RECOVERY_VERSION.into(), ..status }.check_nodes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::state::from_plan;
    use crate::testing::plan_of;

    /// Records a heartbeat of a node that supports `supported` and has the first group at `in_use`.
    fn report(
        observed: &mut ObservedState,
        state: &v1::ManagerState,
        (node, supported, in_use): (usize, u32, u32),
    ) {
        let group = state.groups[0].id;
        let heartbeat = v1::HeartbeatRequest {
            info: state.nodes[node].info.clone(),
            incarnation: state.nodes[node].incarnation,
            machine_version: supported,
            groups: vec![v1::GroupReport { group, machine_version: in_use, ..Default::default() }],
            ..Default::default()
        };
        observed.record_heartbeat(&heartbeat, 0);
    }

    #[test]
    fn manager_catches_up_with_the_groups_unless_a_node_that_is_up_may_be_too_old() {
        let mut state = from_plan(&plan_of(3)).unwrap();
        let mut observed = ObservedState::new(0);
        report(&mut observed, &state, (0, 3, 3));
        report(&mut observed, &state, (1, 3, 1));
        assert_eq!(version_in_use(&state, &observed, 0), 1, "one node has not reported");
        report(&mut observed, &state, (2, 1, 0));
        assert_eq!(version_in_use(&state, &observed, 0), 1, "one node is too old");
        state.nodes[2].set_state(v1::NodeState::Down);
        assert_eq!(version_in_use(&state, &observed, 0), 3);
        report(&mut observed, &state, (0, 3, 1));
        assert_eq!(version_in_use(&state, &observed, 0), 1, "support alone upgrades nothing");
    }

    #[test]
    fn recovery_needs_only_version_3_of_the_surviving_nodes() {
        let check = |survivor| {
            let nodes = [(1, Some(survivor)), (2, None)]
                .map(|(node, supported_version)| v1::NodeVersion { node, supported_version });
            let status =
                v1::UpgradeStatus { newest_version: 4, nodes: nodes.into(), ..Default::default() };
            check_recovery_support(status, &[2]).is_ok()
        };
        assert_eq!([2, 3, 4].map(check), [false, true, true]);
    }

    #[test]
    fn group_is_pending_until_a_replica_reports_the_version() {
        let state = from_plan(&plan_of(3)).unwrap();
        let ids: Vec<u64> = state.groups.iter().map(|group| group.id).collect();
        let mut observed = ObservedState::new(0);
        report(&mut observed, &state, (0, 3, 1));
        assert!(pending_groups(&state, &observed, 1).is_empty());
        assert_eq!(pending_groups(&state, &observed, 3), ids);
        report(&mut observed, &state, (1, 3, 3));
        assert_eq!(pending_groups(&state, &observed, 3), ids[1..]);
    }
}
