//! Tests of the choice of nodes and zones, and of the actions of a step.

use annulus_types::DiskReserve;

use super::super::view::Disk;
use super::*;

/// A healthy cluster with one node for each letter, which is its zone.
fn view(zones: &str) -> View {
    let member = |(id, zone): (u32, char)| Member {
        id,
        addr: format!("db-{}.peers:7400", id - 1),
        zone: zone.to_string().trim().to_owned(),
        has_manager_role: true,
        is_up: true,
        is_draining: false,
        replicas: 4,
        weight: 100,
        shards: 12,
        disk: Some(Disk { used: 10, free: 990, reserve: DiskReserve::DEFAULT.on(1_000) }),
        blocking_finding: None,
        blocks_drain: false,
    };
    let nodes = (1..).zip(zones.chars()).map(member).collect();
    View { nodes, replication: 3, spare_managers: zones.len() - 3, ..View::default() }
}

fn policy() -> Policy {
    Policy { max_nodes: 9, ..Policy::default() }
}

fn leaving(view: &View, target: u32, by_ordinal: bool) -> Result<Vec<u32>, String> {
    Step::plan(&policy(), view, target, by_ordinal).map(|step| step.leaving)
}

/// The next action of a scale-in from 5 to 3 nodes, after `change` was made to its emptied nodes 4 and 5.
fn scale_in(phase: Phase, change: impl FnOnce(&mut View)) -> Action {
    let mut view = view("abcab");
    let step = Step { phase, ..Step::plan(&policy(), &view, 3, false).unwrap() };
    view.nodes[3..].iter_mut().for_each(|node| (node.is_draining, node.replicas) = (true, 0));
    change(&mut view);
    step.next(&policy(), &view, true)
}

#[test]
fn nodes_leave_the_largest_zones_and_join_the_smallest() {
    assert_eq!(leaving(&view("aaabbc"), 3, false).unwrap(), [3, 5, 2]);
    assert_eq!(leaving(&view("     "), 4, false).unwrap(), [5]);
    assert_eq!(zones_to_add(&view("aaabbc"), 9), ["c", "b", "c"]);
    assert!(zones_to_add(&view("   "), 5).is_empty());
    let led_in_c = View { leader_zones: vec!["c".to_owned()], ..view("abc") };
    assert_eq!(zones_to_add(&led_in_c, 5), ["c", "a"]);
}

#[test]
fn scale_in_keeps_the_replicas_the_zones_and_the_voters_of_the_manager() {
    let partial = Step::plan(&policy(), &view("aaaa"), 1, false).unwrap();
    assert_eq!((partial.target, partial.leaving), (3, vec![4]));
    assert!(leaving(&view("aaa"), 2, false).unwrap_err().contains("needs 3 nodes"));
    assert!(leaving(&view("abcd"), 3, false).unwrap_err().contains("each zone"));
    let mut few_managers = View { spare_managers: 0, ..view("aaaa") };
    assert!(leaving(&few_managers, 3, false).unwrap_err().contains("voter"));
    few_managers.nodes[0].has_manager_role = false;
    assert_eq!(leaving(&few_managers, 3, false).unwrap(), [1]);
}

#[test]
fn scale_in_stops_at_the_last_node_whose_data_fits() {
    let mut small = view("aaaaa");
    small.nodes[0].disk = Some(Disk { used: 10, free: 16, reserve: DiskReserve::DEFAULT.on(26) });
    assert_eq!(leaving(&small, 3, false).unwrap(), [5]);
    small.nodes[0].blocking_finding = Some("low-disk-space");
    assert_eq!(leaving(&small, 3, false).unwrap_err(), "node 1 has the finding low-disk-space");
    assert_eq!(Step::plan(&policy(), &small, 6, false).unwrap().target, 6);
}

#[test]
fn disk_that_runs_short_cancels_the_drains_until_the_hook_has_run() {
    let short = |view: &mut View| view.nodes[0].blocking_finding = Some("low-disk-space");
    for phase in [Phase::Planned, Phase::Draining] {
        let action = scale_in(phase, short);
        assert!(matches!(action, Action::Cancel { undrain, .. } if undrain == [4, 5]), "{phase:?}");
    }
    assert_eq!(scale_in(Phase::Called, short), Action::CallHook);
}

#[test]
fn degraded_cluster_may_only_grow_and_only_while_moves_wait_for_space() {
    let mut view = View { obstacle: Some("degraded".to_owned()), ..view("aabbcc") };
    view.nodes[5].is_up = false;
    let step = Step::plan(&policy(), &view, 7, false).unwrap();
    assert_eq!(step.next(&policy(), &view, true), Action::Wait("degraded".to_owned()));
    view.may_add_space = true;
    assert_eq!(step.next(&policy(), &view, true), Action::CallHook);
    assert!(view.obstacle_to(5).is_some());
    assert_eq!(zones_to_add(&view, 7), ["c"]);
    view.nodes[4].is_up = false;
    assert_eq!(zones_to_add(&view, 7), ["a"], "zone c has failed");
}

#[test]
fn step_does_not_end_on_a_partial_view() {
    let action = scale_in(Phase::Draining, |view| {
        view.nodes.truncate(3);
        (view.is_partial, view.obstacle) = (true, Some("joining".to_owned()));
    });
    assert_eq!(action, Action::Wait("joining".to_owned()));
}

#[test]
fn only_the_last_pods_of_a_statefulset_leave() {
    let mut pods = view("abcab");
    pods.nodes[3].id = 1_004;
    assert_eq!(leaving(&pods, 3, true).unwrap(), [5, 1_004]);
    assert!(leaving(&view("aabc"), 3, true).unwrap_err().contains("unbalance"));
    pods.nodes.remove(1);
    assert!(leaving(&pods, 3, true).unwrap_err().contains("NAME-0 to NAME-3"));
}

#[test]
fn hook_waits_for_empty_nodes_and_a_healthy_cluster_at_rest() {
    assert_eq!(scale_in(Phase::Planned, |view| view.nodes[4].is_draining = false), Action::Drain);
    for phase in [Phase::Draining, Phase::Called, Phase::Confirmed] {
        assert_eq!(scale_in(phase, |_| ()), Action::CallHook);
        let changes: [fn(&mut View); 4] = [
            |view| view.nodes[4].replicas = 1,
            |view| (view.nodes[4].replicas, view.nodes[4].is_up) = (1, false),
            |view| view.is_moving = true,
            |view| view.obstacle = Some("degraded".to_owned()),
        ];
        for change in changes {
            assert!(matches!(scale_in(phase, change), Action::Wait(_)), "{phase:?}");
        }
    }
}

#[test]
fn stopped_node_is_removed_only_after_the_hook_has_succeeded() {
    let stop = |view: &mut View| view.nodes[4].is_up = false;
    assert_eq!(scale_in(Phase::Called, stop), Action::CallHook);
    assert_eq!(scale_in(Phase::Confirmed, stop), Action::Remove(vec![5]));
    assert_eq!(scale_in(Phase::Confirmed, |view| view.nodes.truncate(3)), Action::Finish);
}

#[test]
fn conflict_cancels_the_drains_before_the_hook_and_halts_the_step_after_it() {
    let conflicts: [fn(&mut View); 2] = [
        |view| view.nodes[0].is_up = false,
        |view| view.nodes.push(Member { id: 6, is_up: true, ..Member::default() }),
    ];
    for conflict in conflicts {
        let before = scale_in(Phase::Draining, conflict);
        assert!(matches!(before, Action::Cancel { undrain, .. } if undrain == [4, 5]));
        assert!(matches!(scale_in(Phase::Confirmed, conflict), Action::Halt(_)));
    }
    assert!(matches!(scale_in(Phase::Halted, |_| ()), Action::Wait(_)));
}

#[test]
fn operator_cancels_a_scale_in_by_undraining_a_node() {
    for (phase, others) in [(Phase::Draining, vec![4]), (Phase::Called, vec![])] {
        let action = scale_in(phase, |view| view.nodes[4].is_draining = false);
        assert!(matches!(action, Action::Cancel { undrain, .. } if undrain == others), "{phase:?}");
    }
}

#[test]
fn scale_out_repeats_its_hook_until_the_nodes_have_joined() {
    let planned = Step::plan(&policy(), &view("abc"), 5, false).unwrap();
    assert_eq!(planned.next(&policy(), &view("abc"), false), Action::CallHook);
    let called = Step { phase: Phase::Confirmed, ..planned };
    assert!(matches!(called.next(&policy(), &view("abca"), false), Action::Wait(_)));
    assert_eq!(called.next(&policy(), &view("abca"), true), Action::CallHook);
    assert_eq!(called.next(&policy(), &view("abcab"), true), Action::Finish);
    let lowered = Policy { max_nodes: 4, ..policy() };
    assert!(matches!(called.next(&lowered, &view("abca"), true), Action::Cancel { .. }));
}

#[test]
fn stored_form_is_stable() {
    let json = r#"{"cluster":"ab","target":3,"leaving":[5,4],"phase":"draining"}"#;
    let step =
        Step { cluster: "ab".into(), target: 3, leaving: vec![5, 4], phase: Phase::Draining };
    assert_eq!(serde_json::from_str::<Step>(json).unwrap(), step);
}
