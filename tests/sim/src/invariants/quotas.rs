//! Placement rule 3: in an idle cluster, each node has exactly its quota of replicas and of preferred leaders (homes).
//!
//! A cluster with growth keeps every node within the limits for its share of shards instead. Stored sizes and
//! loads take the place of the shard counts. They cannot always be divided evenly, so the limits then rise by one group.
//!
//! Simulated nodes have equal weights and no zones. A drained node has a quota of zero.

use std::collections::BTreeMap;

use annulus_ring::{Candidate, quota};
use annulus_types::NodeId;

use super::Violation;

const RULE: &str = "placement: nodes hold their quotas";

/// The number of groups that prefer one node as their leader (homes), and the number of replicas on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) homes: u64,
    pub(crate) replicas: u64,
}

/// Checks the load of every node. `active_nodes` are the nodes that are not drained. `replication` is the number of
/// replicas per group, given enough nodes.
pub(crate) fn check(
    loads: &BTreeMap<NodeId, Load>,
    active_nodes: &[NodeId],
    groups: u64,
    replication: u64,
) -> Option<Violation> {
    let candidate = |node: &NodeId, low: u64| Candidate {
        id: u64::from(node.0),
        weight: 100,
        low,
        high: groups,
    };
    let at_home: Vec<Candidate> = active_nodes.iter().map(|node| candidate(node, 0)).collect();
    let homes = quota(groups, &at_home);
    let hosts: Vec<Candidate> =
        active_nodes.iter().zip(&homes).map(|(node, homes)| candidate(node, *homes)).collect();
    let size = replication.min(u64::try_from(active_nodes.len()).unwrap_or(u64::MAX));
    let replicas = quota(groups * size, &hosts);
    let expected_loads =
        homes.into_iter().zip(replicas).map(|(homes, replicas)| Load { homes, replicas });
    let expected: BTreeMap<NodeId, Load> =
        active_nodes.iter().copied().zip(expected_loads).collect();
    let has = |load: &&Load| **load != Load::default();
    let is_met = expected
        .iter()
        .filter(|(_, load)| has(load))
        .eq(loads.iter().filter(|(_, load)| has(load)));
    (!is_met)
        .then(|| Violation::new(RULE, format!("loads are {loads:?}, but quotas are {expected:?}")))
}

/// Checks `loads` against even shares of `total`, which counts each shard once. A node may exceed its limit by `slack`.
pub(crate) fn check_shares(
    loads: &BTreeMap<NodeId, Load>,
    active_nodes: &[NodeId],
    total: Load,
    slack: Load,
    replication: u64,
) -> Option<Violation> {
    let count = active_nodes.len() as u64;
    let limit = |total: u64| (total * 115 / (100 * count)).max(total.div_ceil(count));
    let most = Load {
        homes: limit(total.homes) + slack.homes,
        replicas: limit(total.replicas * replication.min(count)) + slack.replicas,
    };
    let is_within = |(node, load): (&NodeId, &Load)| {
        active_nodes.contains(node) && load.homes <= most.homes && load.replicas <= most.replicas
    };
    (!loads.iter().all(is_within))
        .then(|| Violation::new(RULE, format!("loads are {loads:?}, but the limit is {most:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_violation(loads: &[(u64, u64)], active_nodes: &[u32]) -> bool {
        let load = |(homes, replicas): &(u64, u64)| Load { homes: *homes, replicas: *replicas };
        let loads = (1..).map(NodeId).zip(loads.iter().map(load)).collect();
        let active_nodes: Vec<NodeId> = active_nodes.iter().copied().map(NodeId).collect();
        check(&loads, &active_nodes, 3, 3).is_some()
    }

    #[test]
    fn load_above_the_limit_or_on_a_drained_node_is_a_violation() {
        let is_violation = |homes, replicas, node| {
            let loads = [(NodeId(node), Load { homes, replicas })].into();
            let total = Load { homes: 128, replicas: 128 };
            check_shares(&loads, &[1, 2, 3, 4].map(NodeId), total, Load::default(), 3).is_some()
        };
        assert!(!is_violation(36, 110, 1));
        assert!(is_violation(37, 110, 1) && is_violation(36, 111, 1) && is_violation(0, 1, 5));
    }

    #[test]
    fn load_that_differs_from_the_quota_is_a_violation() {
        assert!(!is_violation(&[(1, 3), (1, 3), (1, 3)], &[1, 2, 3]));
        assert!(is_violation(&[(1, 3), (1, 3), (1, 2)], &[1, 2, 3]));
        assert!(!is_violation(&[(1, 3), (1, 2), (1, 2), (0, 2)], &[1, 2, 3, 4]));
        assert!(is_violation(&[(1, 3), (1, 3), (1, 3)], &[1, 2, 3, 4]), "the new node is empty");
        assert!(
            is_violation(&[(1, 2), (1, 3), (1, 2), (0, 2)], &[1, 2, 3, 4]),
            "ties go to the lower node id"
        );
        assert!(!is_violation(&[(1, 3), (0, 0), (1, 3), (1, 3)], &[1, 3, 4]), "drained");
        assert!(is_violation(&[(1, 3), (0, 1), (1, 2), (1, 3)], &[1, 3, 4]));
    }
}
