//! Replicas that have panicked: the order in which their nodes exit, and the advice if a group cannot repair itself.
//!
//! A restart reopens such a replica with all its data, so it comes before any repair that erases copies. If the replica
//! panics again while it opens, it reports another reason, and the advice for corrupt replicas applies.

use std::collections::BTreeSet;

use annulus_types::GroupId;
use annulus_types::halt::{PANICKED, is_panic};

use crate::cluster::{Cluster, Repair};
use crate::finding::Finding;
use crate::sample::Sample;
use crate::text::name_nodes;

/// The facts that decide when a node exits after a panic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExitTurn {
    /// The number of other nodes with a panic that come first.
    pub earlier_nodes: usize,
    /// Whether the exit would stall a working group. One with fewer than three voters can never spare any, so it does
    /// not count.
    pub is_needed: bool,
    /// Whether a group lacks its majority while its replica on this node is halted by a panic.
    pub is_urgent: bool,
}

#[must_use]
pub fn turn_after_panic(cluster: &Cluster<'_>, node: u32) -> ExitTurn {
    let mut turn = ExitTurn::default();
    let mut panicked = BTreeSet::new();
    for (group, members) in cluster.memberships() {
        let voters = Vec::from_iter(members.iter().filter(|member| !member.learner));
        let majority = voters.len() / 2 + 1;
        let mut voting = Vec::new();
        let mut current_others = 0;
        let mut has_own_panic = false;
        for voter in &voters {
            let Some(replica) = cluster.reported(group, voter) else { continue };
            if is_panic(&replica.halted) {
                panicked.insert(voter.node);
                has_own_panic |= voter.node == node;
            } else if replica.halted.is_empty() || replica.is_distrusted {
                voting.push(voter.node);
                if voter.node != node && !cluster.is_catching_up(group, voter) {
                    current_others += 1;
                }
            }
        }
        if voting.len() < majority {
            turn.is_urgent |= has_own_panic;
        } else if voters.len() >= 3 && voting.contains(&node) && current_others < majority {
            turn.is_needed = true;
        }
    }
    turn.earlier_nodes = panicked.range(..node).count();
    turn
}

/// The group and node of each voter that has panicked, and whose replacement is impossible or waits for space.
fn awaiting_restart(cluster: &Cluster<'_>, repairs_wait: bool) -> Vec<(u64, u32)> {
    let mut panicked = Vec::new();
    for (group, members) in cluster.memberships() {
        for voter in members.iter().filter(|member| !member.learner) {
            if cluster.reported(group, voter).is_some_and(|replica| replica.halted == PANICKED)
                && (cluster.repair_of(group, members) != Repair::Automatic
                    || (repairs_wait && !turn_after_panic(cluster, voter.node).is_needed))
            {
                panicked.push((group, voter.node));
            }
        }
    }
    panicked
}

/// The advice that must precede any offer of a recovery, if a restart may make that unnecessary.
#[must_use]
pub fn restart_advice(cluster: &Cluster<'_>) -> Option<String> {
    advice_for(awaiting_restart(cluster, false).iter())
}

fn advice_for<'a>(panicked: impl Iterator<Item = &'a (u64, u32)>) -> Option<String> {
    let nodes: BTreeSet<u32> = panicked.map(|(_, node)| *node).collect();
    if nodes.is_empty() {
        return None;
    }
    Some(format!(
        "Restart {}, which reopens the replicas that have panicked, with all their data. Start any nodes that are down \
            first, and restart one node at a time. Report the panic in the log as a bug.",
        name_nodes(&Vec::from_iter(nodes))
    ))
}

/// Replaces the action of each finding that a restart may resolve.
pub(crate) fn advise_restart(sample: &Sample, cluster: &Cluster<'_>, findings: &mut [Finding]) {
    let panicked = awaiting_restart(cluster, sample.has_waiting_repair());
    for finding in findings {
        let causes = panicked.iter().filter(|(group, node)| match finding.check {
            "no-leader" => finding.groups.contains(group),
            "no-manager" => *group == GroupId::MANAGER.0,
            "replica-halted" => finding.node == Some(*node),
            _ => false,
        });
        if let Some(advice) = advice_for(causes) {
            finding.action = advice;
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
        for (id, earlier_nodes) in [(1, 0), (2, 1), (3, 2)] {
            assert_eq!(turn(0, id), ExitTurn { earlier_nodes, is_needed: false, is_urgent: true });
        }
        assert!(turn(1, 2).is_needed, "the other groups need both remaining nodes");
        assert!(!turn(2, 3).is_needed, "no group has a majority to lose");
    }

    #[test]
    fn lone_panic_is_urgent_if_another_voter_does_not_answer() {
        let evidence = evidence(3, |sample| {
            sample.status.nodes[0].replicas[0].halted = PANICKED.to_owned();
            sample.status.nodes.pop();
        });
        let cluster = evidence.cluster().unwrap();
        assert!(turn_after_panic(&cluster, 1).is_urgent);
        let replicas = &evidence.samples[0].status.nodes[0].replicas;
        assert!(!cluster.has_reported_majority(replicas[0].group));
        assert!(cluster.has_reported_majority(replicas[1].group));
    }

    #[test]
    fn lone_panic_waits_for_a_node_that_is_catching_up() {
        let evidence = evidence(3, |sample| {
            for node in &mut sample.status.nodes[1..] {
                node.replicas[1].applied_index += 1;
            }
            sample.status.nodes[1].replicas[0].halted = PANICKED.to_owned();
        });
        let turn = turn_after_panic(&evidence.cluster().unwrap(), 2);
        assert_eq!(turn, ExitTurn { earlier_nodes: 0, is_needed: true, is_urgent: false });
    }

    #[test]
    fn restart_is_advised_unless_it_has_failed() {
        for (reason, is_enough) in [(PANICKED, true), (PANICKED_OPENING, false)] {
            let evidence = evidence(3, |sample| {
                for node in &mut sample.status.nodes[..2] {
                    node.replicas[0].halted = reason.to_owned();
                }
            });
            assert_eq!(restart_advice(&evidence.cluster().unwrap()).is_some(), is_enough);
            let findings = diagnose(&evidence).unwrap().findings;
            for check in ["no-leader", "replica-halted"] {
                let action = &findings.iter().find(|found| found.check == check).unwrap().action;
                assert_eq!(action.starts_with("Restart node"), is_enough, "{action}");
                assert_eq!(action.contains("salvage"), !is_enough, "{action}");
            }
        }
    }
}
