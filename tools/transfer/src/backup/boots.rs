//! Tells whether a cluster has passed through an earlier cut, whatever its revisions are.
//!
//! After a rollback of its disks, a cluster reuses revisions, and soon overtakes the old ones. Each cut therefore
//! records the boot and the Raft log position of the nodes, and each node remembers where its earlier boots ended. A
//! node that was rolled back lacks that boot, or has ended it before that position.

use annulus_proto::v1;
use serde::{Deserialize, Serialize};

/// A stored cut has this many boots of each node. Writers compare it with all that the nodes remember.
const STORED_BOOTS: usize = 4;

/// The latest boots of a node at a cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBoots {
    /// The random id of the data directory.
    incarnation: u64,
    /// Newest first.
    latest: Vec<Boot>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Boot {
    number: u64,
    id: u64,
    /// The segment and the offset up to which the Raft log was durable.
    position: (u64, u64),
}

/// The boots to store with a cut.
pub fn latest(nodes: &[v1::NodeBoots]) -> Vec<NodeBoots> {
    convert(nodes, STORED_BOOTS)
}

/// The current boot of each node, which is all that [`have_lost`] needs.
pub fn current(nodes: &[v1::NodeBoots]) -> Vec<NodeBoots> {
    convert(nodes, 1)
}

fn convert(nodes: &[v1::NodeBoots], limit: usize) -> Vec<NodeBoots> {
    let boot = |boot: &v1::Boot| Boot {
        number: boot.number,
        id: boot.id,
        position: (boot.segment, boot.offset),
    };
    let node = |node: &v1::NodeBoots| NodeBoots {
        incarnation: node.incarnation,
        latest: node.boots.iter().rev().take(limit).map(boot).collect(),
    };
    nodes.iter().map(node).collect()
}

/// Whether `nodes` have lost the cut with the boots `earlier`.
pub fn have_lost(nodes: &[v1::NodeBoots], earlier: &[NodeBoots]) -> bool {
    contradict(earlier, &convert(nodes, usize::MAX))
}

/// Whether the boots of two cuts show that `earlier` cannot have led to `later`.
pub fn contradict(earlier: &[NodeBoots], later: &[NodeBoots]) -> bool {
    most_agree(earlier, |node| {
        let old = node.latest.first()?;
        let boots = &later.iter().find(|other| other.incarnation == node.incarnation)?.latest;
        let index = boots.iter().position(|boot| boot.number <= old.number)?;
        // Only an ended boot has a final position. Concurrent cuts can read that of a running one in either order.
        let has_ended = index > 0;
        Some(boots[index].id != old.id || (has_ended && boots[index].position < old.position))
    })
}

/// Whether every node has restarted between two cuts.
pub fn have_all_changed(earlier: &[NodeBoots], later: &[NodeBoots]) -> bool {
    let id = |node: &NodeBoots| node.latest.first().map(|boot| boot.id);
    let is_running = |old: &NodeBoots| later.iter().any(|new| id(new) == id(old));
    !earlier.is_empty() && !later.is_empty() && !earlier.iter().any(is_running)
}

/// Whether at least half of the nodes with an answer say yes. The rollback of a minority loses no write.
fn most_agree(nodes: &[NodeBoots], answer: impl Fn(&NodeBoots) -> Option<bool>) -> bool {
    let answers: Vec<bool> = nodes.iter().filter_map(answer).collect();
    let agreeing = answers.iter().filter(|answer| **answer).count();
    agreeing > 0 && 2 * agreeing >= answers.len()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Each boot has its number, its id and the end of its log.
    pub fn node(incarnation: u64, boots: &[(u64, u64, u64)]) -> v1::NodeBoots {
        let boot = |&(number, id, offset)| v1::Boot { number, id, segment: number, offset };
        v1::NodeBoots { incarnation, boots: boots.iter().map(boot).collect() }
    }

    #[test]
    fn rollback_is_told_from_a_restart() {
        let cut = latest(&[node(1, &[(1, 10, 5), (2, 20, 50)])]);
        for (case, boots, is_lost) in [
            ("the same boot", &[(2, 20, 50)][..], false),
            ("a restart", &[(2, 20, 60), (3, 30, 0)], false),
            ("a forgotten boot", &[(200, 30, 0)], false),
            ("a snapshot of the running node", &[(2, 20, 49), (3, 30, 99)], true),
            ("a snapshot of the stopped node", &[(2, 21, 99), (3, 30, 99)], true),
            ("a snapshot whose first start failed", &[(1, 10, 5), (3, 30, 99)], true),
            ("an older snapshot", &[(1, 11, 99)], true),
        ] {
            assert_eq!(have_lost(&[node(1, boots)], &cut), is_lost, "{case}");
        }
        assert!(!have_lost(&[node(2, &[(1, 11, 0)])], &cut), "a replaced node");
    }

    #[test]
    fn rollback_of_a_minority_does_not_count() {
        let nodes = |ids: [u64; 3]| [0, 1, 2].map(|at| node(at as u64, &[(1, ids[at], 0)]));
        let cut = latest(&nodes([1, 2, 3]));
        assert!(!have_lost(&nodes([1, 2, 9]), &cut));
        assert!(have_lost(&nodes([1, 8, 9]), &cut));
        assert!(!have_all_changed(&cut, &latest(&nodes([1, 8, 9]))));
        assert!(have_all_changed(&cut, &latest(&nodes([7, 8, 9]))));
    }
}
