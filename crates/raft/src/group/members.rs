//! The members of a group as one of its replicas knows them.

use annulus_types::{NodeId, ReplicaId};
use openraft::RaftMetrics;

use crate::types::{LogId, Membership, TypeConfig};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberView {
    pub replica: ReplicaId,
    pub node: NodeId,
    /// Whether the member is a voter; in a joint membership, among either the old or the new voters.
    pub voter: bool,
    /// The last index that the member has flushed. Known only on the leader; 0 elsewhere.
    pub matched: u64,
}

/// The effective membership: the last one appended, whether committed or not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipView {
    /// The log index of the membership; also 0 if there is none yet.
    pub index: u64,
    pub committed: bool,
    /// Whether the membership is joint, meaning that a voter change is in progress.
    pub joint: bool,
    /// The members, sorted by replica id.
    pub members: Vec<MemberView>,
}

impl MembershipView {
    pub(crate) fn of(metrics: &RaftMetrics<TypeConfig>) -> Self {
        let (now, settled) = (&metrics.membership_config, &metrics.committed_membership_config);
        let is_committed = now.log_id().is_some() && now.log_id() == settled.log_id();
        Self::new(now.log_id().as_ref(), is_committed, now.membership(), metrics)
    }

    pub(crate) fn new(
        id: Option<&LogId>,
        committed: bool,
        membership: &Membership,
        metrics: &RaftMetrics<TypeConfig>,
    ) -> Self {
        let matched = |replica: &u64| {
            let known = metrics.replication.as_ref();
            known.and_then(|known| known.get(replica).cloned().flatten()).map_or(0, |id| id.index)
        };
        let configs = membership.get_joint_config();
        let members = membership.nodes().map(|(replica, member)| MemberView {
            replica: ReplicaId(*replica),
            node: member.node,
            voter: configs.iter().any(|config| config.contains(replica)),
            matched: matched(replica),
        });
        Self {
            index: id.map_or(0, |id| id.index),
            committed,
            joint: configs.len() > 1,
            members: members.collect(),
        }
    }
}
