//! The findings stay true under partial network faults, whichever node is asked, and name the node with the odd clock.

use super::*;

/// Breaks the connections from the first node of each pair to the second, and drops the reports that `asked` lacks.
fn cut(sample: &mut Sample, asked: u32, cuts: &[(u32, u32)]) {
    for (id, node) in (1..).zip(&mut sample.diagnostics.nodes) {
        for link in &mut node.peers {
            link.is_broken = cuts.contains(&(id, link.node)) || cuts.contains(&(link.node, id));
            if cuts.contains(&(id, link.node)) {
                link.round_trip_us = None;
            }
        }
    }
    let is_reached =
        |info: &Option<v1::NodeInfo>| !cuts.contains(&(asked, info.as_ref().unwrap().id));
    sample.status.nodes.retain(|node| is_reached(&node.info));
    sample.diagnostics.nodes.retain(|node| is_reached(&node.info));
    sample.fill_in_links();
}

/// Cuts node 3 off. `is_heard` says whether that happened only a moment ago.
fn isolate_3(sample: &mut Sample, asked: u32, is_heard: bool) {
    lead_all(sample, 1);
    cut(sample, asked, &[(1, 3), (2, 3), (3, 1), (3, 2)]);
    let reported = sample.status.nodes.iter_mut().flat_map(|node| &mut node.peers);
    let measured = sample.diagnostics.nodes.iter_mut().flat_map(|node| &mut node.peers);
    for link in reported.chain(measured).filter(|link| link.is_broken) {
        link.is_broken = false;
        link.is_heard = is_heard;
    }
    if asked == 3 {
        sample.status.overview = None;
    }
}

pub(super) fn lead_all(sample: &mut Sample, leader: u64) {
    for replica in sample.status.nodes.iter_mut().flat_map(|node| &mut node.replicas) {
        replica.gate_open = replica.replica == leader;
        replica.set_role(if replica.gate_open { v1::Role::Leader } else { v1::Role::Follower });
        replica.applied_index = 100;
    }
}

pub(super) fn text(evidence: &Evidence) -> String {
    let findings = diagnose(evidence).unwrap().findings;
    findings.into_iter().flat_map(|finding| [finding.problem, finding.action]).collect()
}

#[test]
fn broken_link_is_reported_alike_by_its_ends_and_by_a_third_node() {
    for (asked, expected) in [
        (1, "node-unreachable 2, link-down 1"),
        (2, "node-unreachable 1, link-down 1"),
        (3, "link-down 1"),
    ] {
        let seen = evidence(3, |sample| {
            lead_all(sample, 3);
            cut(sample, asked, &[(1, 2), (2, 1)]);
        });
        assert_eq!(summary(&seen), expected);
        let text = text(&seen);
        assert!(text.contains("Nodes 1, 2 avoid leadership") && text.contains("MTU"), "{text}");
        assert!(!text.contains("lost"), "{text}");
    }
}

#[test]
fn end_of_a_broken_link_that_still_leads_is_not_said_to_avoid_it() {
    for asked in 1..=3 {
        let text = text(&evidence(3, |sample| {
            lead_all(sample, 2);
            for replica in &mut sample.status.nodes[2].replicas {
                replica.leader = Some(2);
            }
            cut(sample, asked, &[(1, 2), (2, 1)]);
        }));
        assert!(text.contains("Node 1 avoids leadership"), "{text}");
        assert!(text.contains("Node 2 still leads 3 groups"), "{text}");
    }
}

#[test]
fn older_node_that_is_out_of_reach_is_heard_but_does_not_avoid_leadership() {
    let seen = evidence(3, |sample| {
        lead_all(sample, 3);
        cut(sample, 1, &[(1, 2), (2, 1)]);
        let links = sample.diagnostics.nodes.iter_mut().flat_map(|node| &mut node.peers);
        links.filter(|link| link.node == 2).for_each(|link| link.clock_offset_ms = None);
    });
    assert!(text(&seen).contains("Node 1 avoids leadership"), "{}", text(&seen));
    let node = seen.cluster().unwrap().nodes().remove(1);
    assert_eq!((node.state, node.label()), ("down", "unreachable"));
}

#[test]
fn closed_port_is_one_finding_in_a_cluster_of_any_size() {
    for count in [3, 24] {
        let cuts: Vec<_> = (1..=count).filter(|id| *id != 3).map(|id| (id, 3)).collect();
        for (asked, expected) in [(1, "node-unreachable 3, link-down 3"), (3, "link-down 3")] {
            let seen = evidence(count, |sample| {
                lead_all(sample, 1);
                cut(sample, asked, &cuts);
            });
            assert_eq!(summary(&seen), expected);
            assert!(text(&seen).contains("Node 3 avoids leadership"), "{}", text(&seen));
        }
    }
}

#[test]
fn majority_is_not_lost_while_its_nodes_are_heard() {
    let seen = evidence(3, |sample| {
        sample.status.overview = None;
        cut(sample, 1, &[(1, 2), (3, 2), (1, 3), (2, 3)]);
    });
    assert_eq!(seen.cluster().unwrap().lost_majority(), None);
    assert!(!text(&seen).contains("lost"), "{}", text(&seen));
}

#[test]
fn replacement_is_advised_only_by_a_majority_that_has_not_heard_the_node() {
    let is_advised = |asked, is_heard| {
        text(&evidence(3, |sample| isolate_3(sample, asked, is_heard)))
            .contains("lost for good, start")
    };
    assert!(is_advised(1, false));
    assert!(!is_advised(1, true));
    assert!(!is_advised(3, false));
}

#[test]
fn advice_for_a_dead_node_names_only_steps_that_can_succeed() {
    let advice = |count, dead: &[u32], is_manager| {
        text(&evidence(count, |sample| {
            let is_running =
                |info: &Option<v1::NodeInfo>| !dead.contains(&info.as_ref().unwrap().id);
            sample.status.nodes.retain(|node| is_running(&node.info));
            sample.diagnostics.nodes.retain(|node| is_running(&node.info));
            for node in sample.status.nodes.iter_mut().flat_map(|node| &mut node.info) {
                node.peer_addr = format!("n{}:7401", node.id);
            }
            if is_manager {
                let member = |node| v1::MemberRoute { node, ..Default::default() };
                sample.status.manager = (1..=3).map(member).collect();
            }
        }))
    };
    let of_three = advice(3, &[3], false);
    assert!(of_three.contains("`--node-id 3 --join n1:7401,n2:7401`."), "{of_three}");
    assert!(!of_three.contains("node remove"), "{of_three}");
    let of_four = advice(4, &[3], false);
    assert!(of_four.contains("`kvctl node remove 3` once its replicas have moved"), "{of_four}");
    let no_spare_manager = advice(4, &[3], true);
    assert!(!no_spare_manager.contains("node remove"), "{no_spare_manager}");
    let no_majority = advice(5, &[2, 3], false);
    assert!(no_majority.contains("`no-leader` first"), "{no_majority}");
}

#[test]
fn lone_node_doubts_itself_and_the_other_side_settles_it() {
    let alone = evidence(3, |sample| isolate_3(sample, 3, false));
    let report = diagnose(&alone).unwrap();
    assert!(report.headline.contains("is cut off, or"), "{}", report.headline);
    for finding in report.findings {
        assert!(finding.action.contains("ask them first"), "{finding:?}");
    }
    let mut both = evidence(3, |sample| isolate_3(sample, 1, false));
    for (sample, other) in both.samples.iter_mut().zip(alone.samples) {
        sample.status.overview.as_mut().unwrap().nodes.push(v1::NodeOverview {
            node: 3,
            state: v1::NodeState::Down.into(),
            ..Default::default()
        });
        sample.merge(other);
    }
    assert_eq!(summary(&both), "node-down 3, link-down 3");
    assert!(!text(&both).contains("lost"), "{}", text(&both));
}

#[test]
fn neither_side_of_a_partition_calls_the_other_lost() {
    let side = |asked| {
        let pairs = [1, 2].into_iter().flat_map(|one| (3..=5).map(move |other| (one, other)));
        let cuts: Vec<_> = pairs.flat_map(|(one, other)| [(one, other), (other, one)]).collect();
        evidence(5, |sample| {
            cut(sample, asked, &cuts);
            for link in sample.status.nodes.iter_mut().flat_map(|node| &mut node.peers) {
                link.is_heard = !std::mem::take(&mut link.is_broken);
            }
            if asked > 2 {
                sample.status.overview = None;
            }
        })
    };
    for (asked, other) in [(1, 3), (3, 1)] {
        let mut seen = side(asked);
        assert!(seen.cluster().unwrap().may_be_partitioned(), "at node {asked}");
        for finding in diagnose(&seen).unwrap().findings {
            let is_cautious = finding.action.contains("ask them first");
            assert!(is_cautious || !finding.action.contains("lost"), "{finding:?}");
        }
        for (sample, other) in seen.samples.iter_mut().zip(side(other).samples) {
            sample.merge(other);
        }
        assert!(seen.overview().is_some(), "at node {asked}");
        assert_eq!(seen.cluster().unwrap().lost_majority(), None, "at node {asked}");
        assert!(!text(&seen).contains("lost"), "{}", text(&seen));
    }
}

#[test]
fn links_to_a_removed_node_are_ignored() {
    for round_trip_us in [None, Some(900_000)] {
        let link = v1::PeerLink {
            node: 9,
            round_trip_us,
            is_broken: true,
            is_heard: true,
            clock_offset_ms: Some(60_000),
        };
        let findings = found(|sample| {
            sample.diagnostics.nodes[0].peers.push(link);
            sample.fill_in_links();
        });
        assert_eq!(findings, "");
    }
}

#[test]
fn clock_is_odd_if_it_differs_from_the_median() {
    let with_clocks = |clocks_ms: &[i64]| {
        evidence(clocks_ms.len() as u32, |sample| {
            for (node, own_ms) in sample.diagnostics.nodes.iter_mut().zip(clocks_ms) {
                for link in &mut node.peers {
                    link.clock_offset_ms = Some(clocks_ms[link.node as usize - 1] - own_ms);
                }
            }
        })
    };
    assert_eq!(summary(&with_clocks(&[0, 3_000, 0])), "");
    assert_eq!(summary(&with_clocks(&[0, 3_001, 0, 0])), "clock-skew 2");
    assert_eq!(summary(&with_clocks(&[-9_000, 0, 9_000])), "clock-skew 1, clock-skew 3");
    assert_eq!(diagnose(&with_clocks(&[0, 0, 9_000, 9_000])).unwrap().findings.len(), 4);
    let text = text(&with_clocks(&[0, 0, -29_990]));
    assert!(text.starts_with("The clock of node 3 is 30 s behind that of nodes 1, 2."), "{text}");
}
