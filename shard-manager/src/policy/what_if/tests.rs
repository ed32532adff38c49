//! Tests of predictions for joins, losses and invalid requests.

use annulus_types::{ErrorKind, GroupId, NodeId};

use super::*;
use crate::policy::observed::meter::Meter;
use crate::policy::planner::Disk;
use crate::stored::state::from_plan;
use crate::testing::plan_of;

const SHARD_BYTES: u64 = 1_000;
const DATA_BYTES: u64 = 128 * SHARD_BYTES;

/// A cluster with one node per entry of `zones`, one group per node, and 128 shards of equal size.
fn cluster(zones: &[&str], growth: bool) -> v1::ManagerState {
    let mut plan = v1::Plan { lanes: 1, growth, ..plan_of(zones.len() as u32) };
    for (node, zone) in plan.nodes.iter_mut().zip(zones) {
        node.info.as_mut().unwrap().zone = (*zone).to_owned();
    }
    let mut state = from_plan(&plan).unwrap();
    for group in &mut state.groups {
        let shards = state.shards.iter().filter(|shard| shard.group == group.id).count();
        group.bytes = shards as u64 * SHARD_BYTES;
    }
    state
}

fn add(add_nodes: u32) -> v1::WhatIfRequest {
    v1::WhatIfRequest { add_nodes, ..Default::default() }
}

fn lose(nodes: &[u32]) -> v1::WhatIfRequest {
    v1::WhatIfRequest { lose_nodes: nodes.to_vec(), ..Default::default() }
}

fn lose_zone(zone: &str) -> v1::WhatIfRequest {
    v1::WhatIfRequest { lose_zones: vec![zone.to_owned()], ..Default::default() }
}

fn ask(state: &v1::ManagerState, request: &v1::WhatIfRequest) -> v1::WhatIfReply {
    predict(state, &Observations::default(), 10, request).unwrap()
}

fn has_note(reply: &v1::WhatIfReply, part: &str) -> bool {
    reply.notes.iter().any(|note| note.contains(part))
}

#[test]
fn added_nodes_get_their_share_after_repairs_and_splits() {
    let reply = ask(&cluster(&[""], true), &add(5));
    assert_eq!(reply.added_nodes, [2, 3, 4, 5, 6]);
    let after = reply.after.unwrap();
    assert_eq!((after.nodes, after.groups), (6, 1 + reply.splits));
    assert!(after.copies <= 1.25 && after.leaders <= 1.5, "{after:?}");
    assert_eq!(reply.bytes_stored, DATA_BYTES);
    // The repair makes two full copies, and the rebalance moves about half of all three.
    assert!((3 * DATA_BYTES..4 * DATA_BYTES).contains(&reply.bytes_to_move), "{reply:?}");
    assert_eq!(reply.notes, [""; 0]);
}

#[test]
fn watch_history_is_predicted_apart_from_the_live_bytes() {
    let state = cluster(&[""], true);
    // An older release reports no history.
    for (history_bytes, factor) in [(vec![5 * SHARD_BYTES; 128], Some(5)), (Vec::new(), None)] {
        let history_of = |bytes: u64| factor.map(|factor: u64| factor * bytes);
        let led = v1::LedShards {
            shards: (0..128).collect(),
            bytes: vec![SHARD_BYTES; 128],
            history_bytes,
            requests: vec![0; 128],
            load_units: Vec::new(),
            interval_ms: 1_000,
        };
        let mut meter = Meter::default();
        meter.record(&state, &led, 0);
        let seen = Observations { measured: meter.measurements(0), ..Observations::default() };
        let reply = predict(&state, &seen, 10, &add(3)).unwrap();
        assert_eq!(reply.bytes_stored, DATA_BYTES);
        assert!(reply.bytes_to_move > 0);
        assert_eq!(reply.history_bytes_to_move, history_of(reply.bytes_to_move));
        for node in reply.nodes {
            assert_eq!(node.history_bytes_before, history_of(node.bytes_before));
            assert_eq!(node.history_bytes_after, history_of(node.bytes_after));
        }
    }
}

#[test]
fn without_growth_nothing_is_split_and_a_note_names_the_setting() {
    let reply = ask(&cluster(&[""; 3], false), &add(3));
    let after = reply.after.unwrap();
    assert_eq!((reply.splits, after.groups), (0, 3));
    assert!(after.leaders >= 2.0, "{after:?}");
    assert!(has_note(&reply, "growth on"), "{:?}", reply.notes);
}

#[test]
fn engine_without_splits_is_named_instead_of_the_setting() {
    let sled = Observations { cannot_split: [2].into(), ..Default::default() };
    for growth in [false, true] {
        let reply = predict(&cluster(&[""; 3], growth), &sled, 10, &add(3)).unwrap();
        assert_eq!((reply.splits, reply.after.unwrap().groups), (0, 3));
        assert!(
            has_note(&reply, "engine of node 2") && !has_note(&reply, "growth on"),
            "{reply:?}"
        );
    }
    let replace = v1::WhatIfRequest { add_nodes: 4, ..lose(&[2]) };
    assert!(predict(&cluster(&[""; 3], true), &sled, 10, &replace).unwrap().splits > 0);
}

#[test]
fn prediction_matches_the_plan_after_a_real_join() {
    let mut state = cluster(&[""; 5], false);
    let reply = ask(&state, &add(1));
    state.nodes.push(new_node(crate::testing::node_of(6), 7));
    let steps =
        crate::policy::planner_adapter::plan(&state, &BTreeSet::new(), 10, WeightSource::Applied)
            .steps;
    assert!(reply.bytes_to_move > 0);
    assert_eq!(reply.moves as usize, steps.len());
    assert_eq!(reply.bytes_to_move, steps.iter().map(|step| step.bytes).sum::<u64>());
}

#[test]
fn lost_node_is_repaired_and_no_shard_becomes_unavailable() {
    let mut state = cluster(&[""; 4], false);
    state.settings = Some(v1::ClusterSettings { paused: true, ..state.settings() });
    let reply = ask(&state, &lose(&[2, 2]));
    assert_eq!(reply.lost_nodes, [2]);
    let availability = reply.availability.as_ref().unwrap();
    assert!(availability.manager_available && availability.unavailable_groups.is_empty());
    let held = state.groups.iter().filter(|group| voters(group).any(|member| member.node == 2));
    assert_eq!(reply.bytes_to_move, held.map(|group| group.bytes).sum::<u64>());
    assert_eq!((reply.replicas_copied, reply.after.unwrap().nodes), (3, 3));
    assert!(has_note(&reply, "300 s") && has_note(&reply, "paused"), "{:?}", reply.notes);
}

#[test]
fn nothing_moves_without_a_majority_of_the_manager() {
    let state = cluster(&["a", "a", "b"], true);
    let reply = ask(&state, &v1::WhatIfRequest { add_nodes: 3, ..lose_zone("a") });
    assert_eq!((reply.lost_nodes, reply.splits, reply.moves), (vec![1, 2], 0, 0));
    let availability = reply.availability.unwrap();
    assert!(!availability.manager_available);
    assert_eq!(availability.unavailable_groups.len(), 3);
    assert_eq!((availability.unavailable_shards, availability.lost_shards), (128, 0));

    let reply = ask(&state, &lose(&[1, 2, 3]));
    assert_eq!(reply.availability.unwrap().lost_shards, 128);
    assert_eq!(reply.after, Some(v1::WhatIfBalance { groups: 3, ..Default::default() }));
}

#[test]
fn down_nodes_and_corrupt_replicas_reduce_availability() {
    let mut state = cluster(&[""; 3], false);
    let group = &state.groups[0];
    let corrupt = voters(group).filter(|member| member.node == 1).map(|member| member.replica);
    let observations = Observations { corrupt: corrupt.collect(), ..Default::default() };
    let reply = predict(&state, &observations, 10, &lose(&[2])).unwrap();
    assert_eq!(reply.availability.unwrap().unavailable_groups, [group.id]);

    state.nodes[0].set_state(v1::NodeState::Down);
    state.nodes[0].down_since_ms = 5;
    let reply = ask(&state, &lose(&[2]));
    assert!(has_note(&reply, "node 1 is down"), "{:?}", reply.notes);
    assert_eq!(reply.availability.unwrap().unavailable_shards, 128);
    assert_eq!(reply.after.unwrap().nodes, 2);
}

#[test]
fn added_nodes_fill_the_lightest_zones_and_get_unused_ids() {
    let mut state = cluster(&["a", "a", "b", "c"], false);
    state.nodes[3].info.as_mut().unwrap().id = u32::MAX - 1;
    let ids = add_nodes(&mut state, 3, 0);
    assert_eq!(ids, [4, 5, u32::MAX]);
    let zones = ids.iter().map(|id| state.node(*id).unwrap().planned_zone.as_str());
    assert_eq!(zones.collect::<Vec<_>>(), ["b", "c", "a"]);
}

#[test]
fn invalid_requests_name_the_field_and_the_remedy() {
    let mut state = cluster(&["a", "b", "", "c"], false);
    state.nodes[3].set_state(v1::NodeState::Removed);
    for (request, expected_field, part) in [
        (add(0), "request", "set add_nodes"),
        (add(251), "add_nodes", "at most 250"),
        (lose(&[1, 9]), "lose_nodes", "no node 9"),
        (lose(&[4]), "lose_nodes", "no node 4"),
        (lose_zone("c"), "lose_zones", "the zones are a, b"),
        (lose_zone(""), "lose_zones", "no zone \"\""),
    ] {
        let error = predict(&state, &Observations::default(), 0, &request).unwrap_err();
        let ErrorKind::BadRequest { field, message } = error.kind else { panic!("{error}") };
        assert_eq!(field, expected_field);
        assert!(message.contains(part), "{message}");
    }
}

fn cluster_with_16_shards() -> v1::ManagerState {
    from_plan(&v1::Plan { shards: 16, lanes: 1, growth: true, ..plan_of(3) }).unwrap()
}

#[test]
fn shard_count_is_named_exactly_when_splits_cannot_balance_the_nodes() {
    let state = cluster_with_16_shards();
    for nodes in 4..=18 {
        let reply = ask(&state, &add(nodes - 3));
        let after = reply.after.unwrap();
        let is_limited = after.leaders > 1.5 || after.copies > 1.25 || after.groups < nodes;
        assert_eq!(has_note(&reply, "shard count of 16 is too low"), is_limited, "{reply:?}");
    }
}

#[test]
fn oversized_groups_are_named_only_if_they_cannot_split() {
    let mut state = cluster_with_16_shards();
    for (group_gib, is_limited) in [(16, false), (32, true)] {
        for group in &mut state.groups {
            group.bytes = group_gib << 30;
        }
        let reply = ask(&state, &add(1));
        assert_eq!(has_note(&reply, "(4.0 GiB): 16 of 16"), is_limited, "{reply:?}");
        assert_eq!(has_note(&reply, "--shards 1024"), is_limited, "{reply:?}");
    }
}

#[test]
fn merges_are_predicted_after_the_moves_unless_they_are_off() {
    let mut state = cluster(&[""; 3], true);
    let reply = ask(&state, &add(1));
    assert_eq!((reply.after.unwrap().groups, reply.merges), (6, 1));
    assert!(has_note(&reply, "600 s after the nodes have joined"), "{:?}", reply.notes);
    state.growth.as_mut().unwrap().merge_after_ms = Some(0);
    assert_eq!(ask(&state, &add(1)).merges, 0);
}

#[test]
fn leaders_in_their_zone_count_as_balanced_and_groups_outside_it_are_noted() {
    let mut state = cluster(&["a", "b", "c"], true);
    state.leader_zones = vec!["a".to_owned(), "b".to_owned()];
    let reply = ask(&state, &lose_zone("a"));
    for balance in [reply.before, reply.after] {
        assert!((balance.unwrap().leaders - 1.0).abs() < 1e-9, "{balance:?}");
    }
    // Even with the added node, the zone has less than a third of the copies.
    let mut state = cluster(&["a", "b", "c", "d", "e", "f", "g", "h"], true);
    state.leader_zones = vec!["a".to_owned()];
    assert!(has_note(&ask(&state, &add(1)), "the first leader zone, \"a\", has no voter of"));
}

#[test]
fn uneven_homes_are_noted_only_without_leader_zones() {
    let mut state = cluster(&["a", "b", "c"], true);
    assert!(has_note(&ask(&state, &lose_zone("a")), "shards to lead"));
    state.leader_zones = vec!["a".to_owned(), "b".to_owned()];
    assert!(!has_note(&ask(&state, &lose_zone("a")), "shards to lead"));
}

#[test]
fn loss_that_does_not_fit_is_predicted_with_the_missing_bytes() {
    let state = cluster(&["a", "a", "b", "b", "c", "c"], true);
    let mut seen = Observations::default();
    seen.space.sizes = state.groups.iter().map(|group| (GroupId(group.id), group.bytes)).collect();
    // Only the nodes of zone c have any space.
    for node in 1..=6 {
        let free_bytes = if node < 5 { 0 } else { 100 * DATA_BYTES };
        seen.space
            .disks
            .insert(NodeId(node), Disk { free_bytes, is_crash_safe: true, ..Disk::default() });
    }
    let reply = predict(&state, &seen, 10, &lose_zone("c")).unwrap();
    assert_eq!(reply.bytes_to_move, 0);
    assert_eq!(reply.shortages.iter().map(|shortage| shortage.bytes).sum::<u64>(), DATA_BYTES);
    assert_eq!(
        reply.shortages.iter().map(|shortage| shortage.missing_bytes).sum::<u64>(),
        4 * DATA_BYTES
    );
    let expected =
        v1::MissingHeadroom { zone: "c".to_owned(), nodes: vec![5, 6], shortages: reply.shortages };
    assert_eq!(missing_headroom(&state, &seen.space, 10), [expected]);

    let reply = predict(&state, &seen, 10, &lose_zone("b")).unwrap();
    for node in &reply.nodes {
        let expected = if node.node < 5 { node.bytes_before } else { DATA_BYTES };
        assert_eq!(node.bytes_after, expected, "node {}", node.node);
    }
    assert_eq!(reply.nodes.len(), 4);
}

#[test]
fn node_that_runs_with_another_zone_is_lost_with_either() {
    let state = cluster(&["east", "west", "north"], true);
    let own_zones = [(2, String::new()), (3, "east".to_owned())].into();
    let seen = Observations { own_zones, ..Default::default() };
    for (zone, lost) in [("east", vec![1, 3]), ("north", vec![3]), ("west", vec![2])] {
        let reply = predict(&state, &seen, 10, &lose_zone(zone)).unwrap();
        assert_eq!(reply.lost_nodes, lost);
        assert!(has_note(&reply, "node 3 runs with the zone"));
    }
}
