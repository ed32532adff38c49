//! The advice for groups that cannot repair themselves because their replicas have panicked.
//!
//! A restart reopens such a replica with all its data, so it comes before any repair that erases copies. If the replica
//! panics again while it opens, it reports another reason, and the advice for corrupt replicas applies.

use std::collections::BTreeSet;

use annulus_types::GroupId;
use annulus_types::halt::PANICKED;

use crate::cluster::{Cluster, Repair};
use crate::finding::Finding;
use crate::text::name_nodes;

/// Returns the number of nodes that exit after a panic before `node` does, or `None` while its exit would cost a group
/// its majority. A group with fewer than three voters can never spare one, so it does not count.
#[must_use]
pub fn turn_after_panic(cluster: &Cluster<'_>, node: u32) -> Option<usize> {
    let mut earlier = BTreeSet::new();
    for (group, members) in cluster.memberships() {
        let voters = Vec::from_iter(members.iter().filter(|member| !member.learner));
        let mut voting = Vec::new();
        for voter in &voters {
            let Some(replica) = cluster.reported(group, voter) else { continue };
            if replica.halted.is_empty() || replica.is_distrusted {
                voting.push(voter.node);
            } else if replica.halted == PANICKED && voter.node < node {
                earlier.insert(voter.node);
            }
        }
        let has_bare_majority = voting.len() == voters.len() / 2 + 1;
        if voters.len() >= 3 && has_bare_majority && voting.contains(&node) {
            return None;
        }
    }
    Some(earlier.len())
}

/// Replaces the action of each finding that a restart may resolve.
pub(crate) fn advise_restart(cluster: &Cluster<'_>, findings: &mut [Finding]) {
    let mut panicked = Vec::new();
    for (group, members) in cluster.memberships() {
        for voter in members.iter().filter(|member| !member.learner) {
            if cluster.reported(group, voter).is_some_and(|replica| replica.halted == PANICKED)
                && cluster.repair_of(group, members) != Repair::Automatic
            {
                panicked.push((group, voter.node));
            }
        }
    }
    for finding in findings {
        let causes = panicked.iter().filter(|(group, node)| match finding.check {
            "no-leader" => finding.groups.contains(group),
            "no-manager" => *group == GroupId::MANAGER.0,
            "replica-halted" => finding.node == Some(*node),
            _ => false,
        });
        let mut nodes: Vec<u32> = causes.map(|(_, node)| *node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        if !nodes.is_empty() {
            finding.action = format!(
                "Restart {}, which reopens the replicas that have panicked, with all their data. Start any nodes that \
                    are down first, and restart one node at a time. Report the panic in the log as a bug.",
                name_nodes(&nodes)
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::halt::PANICKED_OPENING;

    use super::*;
    use crate::diagnose;
    use crate::tests::evidence;

    #[test]
    fn nodes_take_turns_and_wait_while_one_is_away() {
        let turn = |away: usize, id| {
            let evidence = evidence(3, |sample| {
                for node in &mut sample.status.nodes {
                    node.replicas[0].halted = PANICKED.to_owned();
                }
                sample.status.nodes.drain(..away);
            });
            turn_after_panic(&evidence.cluster().unwrap(), id)
        };
        assert_eq!([turn(0, 1), turn(0, 2), turn(0, 3)], [Some(0), Some(1), Some(2)]);
        assert_eq!(turn(1, 2), None, "the other groups need both remaining nodes");
        assert_eq!(turn(2, 3), Some(0), "no group has a majority to lose");
    }

    #[test]
    fn restart_is_advised_unless_it_has_failed() {
        for (reason, is_enough) in [(PANICKED, true), (PANICKED_OPENING, false)] {
            let evidence = evidence(3, |sample| {
                for node in &mut sample.status.nodes[..2] {
                    node.replicas[0].halted = reason.to_owned();
                }
            });
            let findings = diagnose(&evidence).unwrap().findings;
            for check in ["no-leader", "replica-halted"] {
                let action = &findings.iter().find(|found| found.check == check).unwrap().action;
                assert_eq!(action.starts_with("Restart node"), is_enough, "{action}");
                assert_eq!(action.contains("salvage"), !is_enough, "{action}");
            }
        }
    }
}
