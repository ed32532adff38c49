//! H4: a replica is destroyed only after its group has removed it.
//!
//! A leader with a valid lease knows every committed membership, and a removed replica never rejoins. No voter in that
//! leader's membership may therefore have a tombstone. The sources of a merge are exempt once their child is
//! settled (M9).

use std::collections::BTreeSet;

use annulus_types::{GroupId, NodeId, ReplicaId};
use annulus_wal::StreamId;

use super::Violation;

const RULE: &str = "H4 only removed replicas are destroyed";

/// Checks that no voter was destroyed. `tombstones` returns a node's destroyed replicas, or `None` if it is down.
pub(crate) fn check<'a>(
    group: GroupId,
    mut voters: impl Iterator<Item = (NodeId, ReplicaId)>,
    tombstones: impl Fn(NodeId) -> Option<&'a BTreeSet<StreamId>>,
) -> Option<Violation> {
    let (node, replica) = voters.find(|(node, replica)| {
        let stream = StreamId { group, replica: *replica };
        tombstones(*node).is_some_and(|destroyed| destroyed.contains(&stream))
    })?;
    let detail =
        format!("replica {replica} is a voter of group {group}, but node {node} destroyed it");
    Some(Violation::new(RULE, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destroying_a_current_voter_is_a_violation() {
        let destroyed = BTreeSet::from([StreamId { group: GroupId(1), replica: ReplicaId(12) }]);
        let found = |node: u32, replica: u64| {
            let voters = [(NodeId(1), ReplicaId(11)), (NodeId(node), ReplicaId(replica))];
            let tombstones_of = |node: NodeId| (node == NodeId(2)).then_some(&destroyed);
            check(GroupId(1), voters.into_iter(), tombstones_of).is_some()
        };
        assert!(found(2, 12));
        assert!(!found(2, 13) && !found(3, 12));
    }
}
