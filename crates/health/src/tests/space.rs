//! Tests of the rules about space for replicas.

use super::*;

fn shortage(priority: u32, node: u32, missing_gib: u64) -> v1::SpaceShortage {
    let groups = vec![node.into()];
    v1::SpaceShortage { priority, node, groups, bytes: GIB, missing_bytes: missing_gib * GIB }
}

#[test]
fn waiting_repair_names_the_missing_bytes_and_other_findings_refer_to_it() {
    let evidence = evidence(4, |sample| {
        sample.status.nodes[0].shortages = vec![shortage(0, 1, 2), shortage(0, 2, 3)];
        sample.status.nodes[0].replicas.truncate(1);
    });
    assert_eq!(summary(&evidence), "replica-missing 1, repair-needs-space");
    let report = diagnose(&evidence).unwrap();
    assert!(report.headline.ends_with("a repair waits for disk space."), "{}", report.headline);
    assert!(report.findings[0].action.contains("`repair-needs-space`"));
    assert_eq!(
        report.findings[1].problem,
        "The repair of 2 groups waits for disk space: node 1 lacks 2.0 GiB and node 2 lacks 3.0 GiB."
    );
}

#[test]
fn restart_is_advised_for_a_panic_whose_repair_waits_unless_a_group_needs_the_node() {
    for is_needed in [false, true] {
        let evidence = evidence(3, |sample| {
            sample.status.nodes[0].shortages = vec![shortage(0, 1, 2)];
            sample.status.nodes[0].replicas[1].halted = annulus_types::halt::PANICKED.to_owned();
            if is_needed {
                sample.status.nodes[1].replicas.remove(0);
            }
        });
        let findings = diagnose(&evidence).unwrap().findings;
        let halted = findings.iter().find(|found| found.check == "replica-halted").unwrap();
        assert_eq!(halted.action.starts_with("Restart node 1"), !is_needed, "{}", halted.action);
    }
}

#[test]
fn shortages_of_a_former_manager_leader_are_ignored() {
    let summary = found(|sample| {
        sample.status.manager_leader = Some(2);
        sample.status.nodes[0].shortages = vec![shortage(0, 1, 2)];
    });
    assert_eq!(summary, "");
}

#[test]
fn other_waiting_moves_are_advice_and_rule_out_a_further_drain() {
    let evidence = evidence(4, |sample| {
        sample.status.nodes[0].shortages = vec![shortage(1, 1, 2), shortage(2, 1, 3)];
        sample.diagnostics.nodes[1].sync = syncs_in(80);
    });
    assert_eq!(summary(&evidence), "slow-disk 2, moves-need-space");
    assert_eq!(diagnose(&evidence).unwrap().verdict, Verdict::Healthy);
}

#[test]
fn losses_that_would_not_fit_are_advice() {
    let mut evidence = evidence(4, |_| {});
    let loss = |zone: &str, shortages| v1::MissingHeadroom {
        zone: zone.to_owned(),
        nodes: vec![4],
        shortages,
    };
    evidence.plan.as_mut().unwrap().missing_headroom = vec![
        loss("c", vec![shortage(0, 1, 15), shortage(0, 2, 16)]),
        loss("", vec![shortage(0, 3, 1)]),
    ];
    assert_eq!(summary(&evidence), "no-headroom");
    let expected = [
        "The loss of zone c would not fit: nodes 1 and 2 lack 31.0 GiB.",
        "The loss of node 4 would not fit: node 3 lacks 1.0 GiB.",
    ];
    assert_eq!(diagnose(&evidence).unwrap().advice[0].reasons, expected);
}

#[test]
fn full_node_gets_a_smaller_share_only_after_another_can_take_its_replicas() {
    for (zones, expected) in [
        (&["", "", "", ""][..], "Otherwise run `kvctl moves --wait`"),
        (&["a", "b", "c", "a"], "Otherwise run `kvctl moves --wait`"),
        (&["a", "b", "c", "d"], "Otherwise run `kvctl moves --wait`"),
        (&["", "", ""], "with `--join`, then run `kvctl moves --wait`"),
        (&["a", "b", "c", "c"], "with `--join` and `--zone=a`, then run `kvctl moves --wait`"),
    ] {
        let evidence = evidence(zones.len() as u32, |sample| {
            set_zones(sample, zones);
            sample.status.nodes[0].is_disk_full = Some(true);
        });
        let action = &diagnose(&evidence).unwrap().findings[0].action;
        assert!(action.contains(expected), "{zones:?}: {action}");
    }
}

#[test]
fn deletions_are_promised_to_help_only_if_no_majority_continues_without_the_node() {
    for (full, may_fall_behind) in [(1, true), (2, false)] {
        let evidence = evidence(3, |sample| {
            sample.status.nodes[..full].iter_mut().for_each(|node| node.is_disk_full = Some(true));
        });
        let action = &diagnose(&evidence).unwrap().findings[0].action;
        assert_eq!(action.contains("fallen too far behind"), may_fall_behind, "{action}");
    }
}

fn action_for_full_node_1(nodes: u32, plant: impl Fn(&mut Sample)) -> String {
    let evidence = evidence(nodes, |sample| {
        sample.status.nodes[0].is_disk_full = Some(true);
        sample.status.nodes[0].placement =
            Some(v1::PlacementSettings { replication: 3, ..Default::default() });
        plant(sample);
    });
    let findings = diagnose(&evidence).unwrap().findings;
    findings.into_iter().find(|found| found.check == "disk-full").unwrap().action
}

#[test]
fn full_node_needs_more_nodes_than_the_replication_factor() {
    for (stores, step) in
        [(1, "start 3 more nodes"), (2, "start 2 more nodes"), (3, "start another node")]
    {
        let action = action_for_full_node_1(3, |sample| {
            let nodes = &mut sample.status.table.as_mut().unwrap().nodes;
            nodes.iter_mut().for_each(|info| info.storage = info.id <= stores);
        });
        assert!(action.contains(step), "{stores} nodes: {action}");
    }
}

#[test]
fn full_node_that_is_being_drained_is_to_be_removed() {
    let action = action_for_full_node_1(4, |sample| {
        let state = v1::NodeState::Up.into();
        let drained = v1::NodeOverview { node: 1, state, draining: true, ..Default::default() };
        sample.status.overview.as_mut().unwrap().nodes = vec![drained];
    });
    assert!(action.contains("`kvctl node remove 1`") && !action.contains("weight"), "{action}");
}
