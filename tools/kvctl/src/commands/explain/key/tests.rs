//! Tests of `explain key` with a fixed routing table.

use annulus_types::Epoch;
use serde_json::json;

use super::*;
use crate::testing::table;

fn nodes(ids: &[u32]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

/// Finds a key that hashes to `slice` (0 or 1).
fn key_of_slice(slice: u32) -> String {
    let mut keys = (0..).map(|number: u32| format!("{{user{number}}}:cart"));
    keys.find(|key| token_of(key.as_bytes()).slice(2) == slice).unwrap()
}

#[test]
fn explain_key_json_is_stable() {
    let key = key_of_slice(1);
    let view = key_view(key.as_bytes(), &table(), |token| {
        assert_eq!(token, Token(1 << 31), "the ring walk starts at the slice's first token");
        nodes(&[2, 3, 1])
    })
    .unwrap();
    let mut view = serde_json::to_value(view).unwrap();
    let rules = view.as_object_mut().unwrap().remove("rules").unwrap();
    let routing_key = key.trim_start_matches('{').trim_end_matches("}:cart");
    assert_eq!(
        view,
        json!({
            "key": key,
            "routing_key": routing_key,
            "token": token_of(key.as_bytes()).0,
            "slice": 1,
            "shard": 1,
            "group": 11,
            "home": 1,
            "leader": 1,
            "replicas": [1, 3, 2],
            "ring_walk": [2, 3, 1],
        })
    );
    let rules: Vec<&str> =
        rules.as_array().unwrap().iter().filter_map(|rule| rule.as_str()).collect();
    assert_eq!(
        rules[0],
        format!(
            "token: the part between the braces hashes to {}, which lies in slice 1 of 2 (tokens \
             2147483648 to 4294967295)",
            token_of(key.as_bytes())
        )
    );
    assert_eq!(
        rules[1..],
        [
            "home: node 1 is the first with room on the ring walk from token 2147483648, the start of slice 1; nodes 2, 3 had reached their quota of homes",
            "group: shard 1 is in group 1/1 and moves with it; a split or merge can give the shard to a new group",
            "replicas: 3 on 3 different nodes, home first; each further replica goes to the node with \
             the largest share of its quota free, among the zones that the group uses least",
            "zones: the replicas use 2 of 2: a, b",
            "leader: node 1, because the home is the preferred leader",
        ]
    );
}

#[test]
fn explanation_of_the_preferred_leader_lists_nodes_skipped_for_a_full_quota() {
    let table = table();
    let (shard, group) = (&table.shards[0], &table.groups[0]);
    for (walk, end) in [
        (
            nodes(&[1, 2, 3]),
            "home: node 1 is the first on the ring walk from token 0, the start of slice 0",
        ),
        (nodes(&[3, 1, 2]), "; node 3 had reached its quota of homes"),
        (nodes(&[3, 2, 1]), "; nodes 3, 2 had reached their quota of homes"),
        (nodes(&[2, 3]), "though it is not on the ring walk from token 0, the start of slice 0"),
    ] {
        let rule = home_rule(&table, shard, group, &walk);
        assert!(rule.ends_with(end), "{rule}");
    }
    let split_off = ShardRoute { epoch: Epoch(2), ..shard.clone() };
    assert!(home_rule(&table, &split_off, group, &nodes(&[3, 1, 2])).ends_with("as a whole"));
}

#[test]
fn explanation_describes_the_leader_the_replicas_and_the_zones() {
    let mut table = table();
    table.nodes[0].zone.clear();
    let group = &mut table.groups[0];
    group.leader = Some(NodeId(2));
    assert_eq!(
        leader_rule(group),
        "leader: node 2 for now; the home, node 1, is the preferred leader unless leader zones are set"
    );
    group.leader = None;
    assert!(leader_rule(group).contains("leader: unknown"));
    group.members.truncate(1);
    assert_eq!(replicas_rule(group), "replicas: one, on the home node");
    assert_eq!(zones_rule(&table, &table.groups[1]), "zones: the replicas use 2 of 2: (unset), b");
    table.nodes.iter_mut().for_each(|node| node.zone.clear());
    assert!(zones_rule(&table, &table.groups[1]).contains("do not affect placement"));
}

#[test]
fn binary_key_uses_the_chosen_encoding_in_tables_and_base64_in_json() {
    let view = key_view(&[255], &table(), |_| nodes(&[1])).unwrap();
    assert!(key_table(&view, &[255], Encoding::Hex).starts_with("key          ff\n"));
    let view = serde_json::to_value(view).unwrap();
    assert_eq!(
        (&view["key_base64"], &view["routing_key_base64"]),
        (&json!("/w=="), &json!("/w=="))
    );
    assert!(view.get("key").is_none());
}

#[test]
fn explain_fails_as_not_ready_if_the_routing_table_lacks_the_shard_or_group() {
    let kind = |table: &RoutingTable| key_view(b"k", table, |_| Vec::new()).unwrap_err().kind;
    assert!(matches!(kind(&RoutingTable::default()), ErrorKind::NotReady { .. }));
    let mut no_groups = table();
    no_groups.groups.clear();
    assert!(matches!(kind(&no_groups), ErrorKind::NotReady { .. }));
}
