//! Tests the route cache with three nodes, one group and one shard.

use annulus_types::{Epoch, MemberRoute, NodeInfo, ReplicaId, Revision, ServedBy, ShardRoute};

use super::*;

const GROUP: GroupId = GroupId(9);
const KEY: Token = Token(5);

fn node(id: u32) -> NodeInfo {
    NodeInfo { id: NodeId(id), addr: format!("node{id}:7400"), weight: 100, ..NodeInfo::default() }
}

fn table(version: u64, leader: Option<u32>, term: u64) -> RoutingTable {
    let member = |id: u32| MemberRoute {
        node: NodeId(id),
        replica: ReplicaId(u64::from(id)),
        role: MemberRole::Voter,
    };
    RoutingTable {
        cluster: ClusterId([1; 16]),
        version: TableVersion(version),
        shards: vec![ShardRoute {
            id: ShardId(0),
            slice: 0,
            parent: None,
            epoch: Epoch(1),
            group: GROUP,
        }],
        groups: vec![GroupRoute {
            id: GROUP,
            home: NodeId(2),
            lane: 0,
            members: vec![member(2), member(3), member(1)],
            leader: leader.map(NodeId),
            term,
            membership_index: 1,
        }],
        nodes: vec![node(1), node(2), node(3)],
    }
}

fn cache(leader: Option<u32>) -> RouteCache {
    let mut cache = RouteCache::default();
    assert!(cache.adopt(table(1, leader, 1)));
    cache
}

fn any(turn: usize) -> Selector {
    Selector::Any { turn, kind: ReadKind::Lookup }
}

fn replica(turn: usize) -> Selector {
    Selector::Replica { turn, kind: ReadKind::Lookup }
}

fn target(id: u32) -> Target {
    let addr = format!("node{id}:7400");
    Target { shard: ShardId(0), group: GROUP, node: NodeId(id), addr, is_detour: false, term: 0 }
}

fn receipt(role: Role, mode: Mode, table_version: u64) -> Receipt {
    Receipt {
        mode,
        shard: ShardId(0),
        epoch: Epoch(1),
        node: NodeId(3),
        replica: ReplicaId(3),
        role,
        served_by: ServedBy::Log,
        term: 1,
        revision: Revision(1),
        staleness_bound_us: None,
        shard_time_ms: 0,
        table_version: TableVersion(table_version),
    }
}

#[test]
fn retries_get_past_a_node_that_has_two_replicas() {
    let mut table = table(1, None, 1);
    let members = &mut table.groups[0].members;
    members.insert(1, MemberRoute { replica: ReplicaId(4), ..members[0] });
    let mut cache = RouteCache::default();
    cache.adopt(table);
    for selector in [Selector::Leader, any(0), replica(0)] {
        assert_eq!(next(&cache, selector, Some(2)), 3, "{selector:?}");
    }
}

/// The node that the cache picks after an attempt at `last` failed, at time 0.
fn next(cache: &RouteCache, selector: Selector, last: Option<u32>) -> u32 {
    next_at(cache, selector, last, 0)
}

fn next_at(cache: &RouteCache, selector: Selector, last: Option<u32>, now_us: u64) -> u32 {
    cache.target(KEY, selector, last.map(NodeId), now_us).expect("the table has members").node.0
}

#[test]
fn known_leader_is_tried_first_then_the_preferred_leader_then_the_others() {
    assert_eq!(next(&cache(Some(1)), Selector::Leader, None), 1);
    let cache = cache(None);
    assert_eq!(next(&cache, Selector::Leader, None), 2);
    assert_eq!(next(&cache, Selector::Leader, Some(2)), 3);
    assert_eq!(next(&cache, Selector::Leader, Some(3)), 1);
    assert_eq!(next(&cache, Selector::Leader, Some(1)), 2);
}

#[test]
fn replica_reads_try_the_leader_last_unless_round_robin_picks_it_first() {
    let cache = cache(Some(3));
    let order = |turn| {
        let selector = replica(turn);
        let first = next(&cache, selector, None);
        let second = next(&cache, selector, Some(first));
        [first, second, next(&cache, selector, Some(second))]
    };
    assert_eq!((order(0), order(1), order(2)), ([2, 1, 3], [3, 1, 2], [1, 2, 3]));
    let turn = usize::MAX - 2;
    assert_eq!(order(turn)[0], order(turn % 3)[0]);
    // The order wraps around.
    assert_eq!(next(&cache, replica(0), Some(3)), 2);
}

#[test]
fn only_linearizable_reads_update_the_cached_leader() {
    for (mode, leader) in
        [(Mode::Any, 1), (Mode::Session, 1), (Mode::Bounded, 1), (Mode::Linearizable, 3)]
    {
        let mut cache = cache(Some(1));
        cache.answered(&target(3), &receipt(Role::Leader, mode, 1), 0);
        assert_eq!(next(&cache, Selector::Leader, None), leader, "{mode}");
    }
}

#[test]
fn cache_without_a_routing_table_picks_no_node() {
    let cache = RouteCache::new(vec!["a:1".to_owned()]);
    assert_eq!(cache.target(KEY, Selector::Leader, None, 0), None);
    assert!(cache.refresh_due(0));
    assert_eq!(cache.sources(0), ["a:1"]);
}

#[test]
fn redirect_determines_which_node_is_tried_next() {
    let mut cache = cache(Some(1));
    assert!(cache.redirected(&target(1), Some(NodeId(3)), 0));
    assert_eq!(next(&cache, Selector::Leader, Some(1)), 3);
    assert_eq!(next(&cache, Selector::Leader, None), 3, "the next call starts at the new leader");

    assert!(!cache.redirected(&target(3), None, 0));
    assert_eq!(next(&cache, Selector::Leader, Some(3)), 1);
}

#[test]
fn redirect_to_a_down_or_unknown_node_is_not_followed() {
    let mut cache = cache(Some(2));
    cache.mark_down(&target(2), 0);
    assert!(!cache.redirected(&target(3), Some(NodeId(2)), 0));
    assert_eq!(next(&cache, Selector::Leader, Some(3)), 1);
    assert!(
        cache.redirected(&target(3), Some(NodeId(2)), AVOID_US),
        "the node is no longer considered down"
    );
    assert!(!cache.redirected(&target(3), Some(NodeId(77)), 0));
    assert!(
        !cache.redirected(&target(3), Some(NodeId(3)), 0),
        "a redirect to the same node is ignored"
    );
}

#[test]
fn redirect_to_an_unknown_node_refreshes_the_table() {
    let mut cache = cache(Some(1));
    cache.redirected(&target(1), Some(NodeId(3)), 0);
    assert!(!cache.refresh_due(0));
    cache.redirected(&target(3), Some(NodeId(77)), 0);
    assert!(cache.refresh_due(0));
}

#[test]
fn down_nodes_are_tried_last_for_a_limited_time() {
    let mut cache = cache(Some(2));
    cache.mark_down(&target(2), 0);
    assert_eq!(next(&cache, Selector::Leader, None), 3);
    assert_eq!(next(&cache, Selector::Leader, Some(1)), 3, "the rotation skips node 2");
    assert_eq!(next_at(&cache, Selector::Leader, Some(1), AVOID_US), 2);

    cache.mark_down(&target(1), 0);
    cache.mark_down(&target(3), 0);
    assert_eq!(next(&cache, Selector::Leader, Some(2)), 3, "if all nodes are down, all are tried");

    cache.mark_alive(NodeId(1), 0);
    assert_eq!(next(&cache, Selector::Leader, Some(2)), 1);
}

#[test]
fn timeouts_mark_a_node_down_only_after_sustained_silence() {
    let mut cache = cache(Some(2));
    let ms = |ms: u64| ms * 1_000;
    // With short deadlines, silence accumulates until the node replies.
    cache.timed_out(&target(2), ms(50), ms(500));
    cache.timed_out(&target(2), ms(50), ms(1_400));
    assert_eq!(next_at(&cache, Selector::Leader, None, ms(1_400)), 2, "since 450 ms");
    cache.timed_out(&target(2), ms(50), ms(1_450));
    assert_eq!(next_at(&cache, Selector::Leader, None, ms(1_450)), 3);

    cache.mark_alive(NodeId(2), ms(1_500));
    cache.redirected(&target(3), Some(NodeId(2)), ms(1_500));
    cache.timed_out(&target(2), ms(50), ms(1_600));
    assert_eq!(next_at(&cache, Selector::Leader, None, ms(1_600)), 2, "a reply resets the silence");

    // One long timeout, during which other replies arrived.
    cache.mark_alive(NodeId(2), ms(8_000));
    cache.timed_out(&target(2), ms(5_000), ms(9_000));
    assert_eq!(next_at(&cache, Selector::Leader, None, ms(9_000)), 2);
    // One long timeout without any other reply.
    cache.timed_out(&target(2), ms(1_500), ms(11_000));
    assert_eq!(next_at(&cache, Selector::Leader, None, ms(11_000)), 3);
}

#[test]
fn reads_at_consistency_any_rotate_across_the_replicas() {
    let mut cache = cache(Some(1));
    let turns =
        |cache: &RouteCache| (0..4).map(|turn| next(cache, any(turn), None)).collect::<Vec<_>>();
    assert_eq!(turns(&cache), [2, 3, 1, 2]);
    cache.mark_down(&target(3), 0);
    assert_eq!(turns(&cache), [2, 1, 2, 1]);
    assert_eq!(next(&cache, any(usize::MAX), Some(2)), 1);
}

#[test]
fn learners_get_reads_at_consistency_any_but_no_calls_meant_for_the_leader() {
    let mut offered = table(1, None, 1);
    offered.groups[0].members[0].role = MemberRole::Learner;
    let mut cache = RouteCache::default();
    cache.adopt(offered);
    assert_eq!(next(&cache, Selector::Leader, None), 3);
    assert_eq!(next(&cache, any(0), None), 2);
}

#[test]
fn call_to_a_chosen_node_never_goes_to_another_node() {
    let mut cache = cache(Some(1));
    cache.mark_down(&target(3), 0);
    assert_eq!(next(&cache, Selector::Node(NodeId(3)), Some(3)), 3);
    assert_eq!(cache.target(KEY, Selector::Node(NodeId(77)), None, 0), None);
}

#[test]
fn reply_to_a_write_updates_the_cached_leader() {
    let mut cache = cache(Some(1));
    cache.answered(&target(3), &receipt(Role::Leader, Mode::Any, 1), 0);
    assert_eq!(next(&cache, Selector::Leader, None), 1, "an `any` read does not prove leadership");
    cache.answered(&target(3), &receipt(Role::Leader, Mode::Write, 1), 0);
    assert_eq!(next(&cache, Selector::Leader, None), 3);

    assert!(cache.adopt(table(2, Some(2), 2)));
    assert_eq!(
        next(&cache, Selector::Leader, None),
        2,
        "a newer route overrides the learned leader"
    );
}

#[test]
fn table_is_refreshed_from_the_node_that_reports_a_newer_version() {
    let mut cache = cache(Some(1));
    assert!(!cache.refresh_due(0));
    cache.answered(&target(3), &receipt(Role::Leader, Mode::Write, 2), 0);
    assert!(cache.refresh_due(0));
    cache.endpoints = vec!["node2:7400".to_owned(), "elsewhere:1".to_owned()];
    assert_eq!(cache.sources(0), ["node3:7400", "node2:7400", "elsewhere:1", "node1:7400"]);

    cache.start_refresh(0);
    assert!(!cache.refresh_due(MIN_REFRESH_INTERVAL_US - 1), "refreshes are rate-limited");
    assert!(cache.refresh_due(MIN_REFRESH_INTERVAL_US));

    cache.mark_down(&target(2), 0);
    cache.mark_down(&target(3), 0);
    assert_eq!(cache.sources(0), ["elsewhere:1", "node1:7400", "node2:7400", "node3:7400"]);

    assert!(cache.adopt(table(2, Some(1), 1)));
    assert!(!cache.refresh_due(MIN_REFRESH_INTERVAL_US));
}

#[test]
fn stale_route_error_triggers_a_refresh_unless_it_carries_a_newer_table() {
    let mut cache = cache(Some(1));
    assert!(!cache.rerouted(None));
    assert!(cache.refresh_due(0));
    assert!(cache.rerouted(Some(&table(2, Some(2), 2))));
    assert!(!cache.refresh_due(0));
    assert!(!cache.rerouted(Some(&table(2, Some(2), 2))), "the table is unchanged");
    assert!(cache.refresh_due(0));
}

#[test]
fn newer_routes_are_merged_even_from_a_table_with_an_older_version() {
    let mut cache = RouteCache::default();
    assert!(cache.adopt(table(5, Some(1), 1)));

    let mut late = table(4, Some(3), 2);
    late.shards[0].epoch = Epoch(7);
    late.nodes.clear();
    assert!(cache.adopt(late));
    let held = cache.table().expect("a table is cached");
    assert_eq!(held.version, TableVersion(5));
    assert_eq!(held.shards[0].epoch, Epoch(7));
    assert_eq!((held.groups[0].leader, held.groups[0].term), (Some(NodeId(3)), 2));
    assert_eq!(held.nodes.len(), 3, "the node list comes from the newer table");

    assert!(!cache.adopt(table(4, Some(1), 1)), "nothing in this table is newer");
    assert!(cache.adopt(table(6, None, 2)), "the version is newer");
    let held = cache.table().expect("a table is cached");
    assert_eq!(held.groups[0].leader, Some(NodeId(3)), "the term's known leader is kept");
}

#[test]
fn new_home_is_adopted_from_a_node_that_does_not_know_the_latest_term() {
    let mut cache = RouteCache::default();
    cache.adopt(table(1, Some(1), 2));
    let mut rehomed = table(2, Some(2), 1);
    (rehomed.groups[0].home, rehomed.groups[0].lane) = (NodeId(3), 5);
    cache.adopt(rehomed);
    let group = &cache.table().expect("a table is cached").groups[0];
    assert_eq!((group.home, group.lane, group.members[0].node), (NodeId(3), 5, NodeId(3)));
    assert_eq!((group.leader, group.term), (Some(NodeId(1)), 2));
}

#[test]
fn table_from_another_cluster_is_rejected() {
    let mut cache = cache(Some(1));
    let mut foreign = table(9, Some(2), 9);
    foreign.cluster = ClusterId([2; 16]);
    assert!(!cache.adopt(foreign));
    assert_eq!(cache.version(), TableVersion(1));
    assert_eq!(cache.cluster(), Some(ClusterId([1; 16])));
}

#[test]
fn ring_walk_lists_every_storage_node_once() {
    let mut table = table(1, None, 1);
    for node in &mut table.nodes {
        node.storage = node.id != NodeId(2);
    }
    table.nodes[0].weight = u32::MAX;
    let mut walk = ring_walk(&table, KEY);
    walk.sort_unstable();
    assert_eq!(walk, [NodeId(1), NodeId(3)]);
}

#[test]
fn second_broken_connection_marks_a_node_down() {
    let mut cache = cache(Some(2));
    let leader = |cache: &RouteCache, now_us| next_at(cache, Selector::Leader, None, now_us);
    cache.broken(&target(2), 0);
    // Other calls on the same connection fail too, which counts as the same break.
    cache.broken(&target(2), SAME_BREAK_US);
    assert_eq!(leader(&cache, SAME_BREAK_US), 2, "the node may still be alive");
    assert!(cache.refresh_due(MIN_REFRESH_INTERVAL_US), "the node may have a new address");
    cache.mark_alive(NodeId(2), 30_000);
    cache.broken(&target(2), 60_000);
    assert_eq!(leader(&cache, 60_000), 2, "the node replied in between");
    cache.broken(&target(2), 90_000);
    assert_ne!(leader(&cache, 90_000), 2);
}

#[test]
fn down_node_triggers_a_refresh_and_is_tried_at_its_new_address() {
    let mut cache = cache(Some(2));
    cache.start_refresh(0);
    assert!(!cache.refresh_due(MIN_REFRESH_INTERVAL_US));
    cache.mark_down(&target(2), 0);
    assert!(cache.refresh_due(MIN_REFRESH_INTERVAL_US));
    assert_ne!(next_at(&cache, Selector::Leader, None, 1), 2);
    let mut moved = table(1, Some(2), 2);
    moved.nodes[1].addr = "node2:7500".to_owned();
    assert!(cache.adopt(moved));
    assert!(!cache.refresh_due(MIN_REFRESH_INTERVAL_US));
    let found = cache.target(KEY, Selector::Leader, None, 1).unwrap();
    assert_eq!((found.node, found.addr.as_str()), (NodeId(2), "node2:7500"));
}

#[test]
fn first_reply_in_a_new_term_is_reported_as_an_election() {
    let mut cache = cache(Some(2));
    let mut answered = |role, mode, term| {
        let receipt = Receipt { term, ..receipt(role, mode, 1) };
        (cache.answered(&target(3), &receipt, 0), cache.term(GROUP))
    };
    assert_eq!(answered(Role::Follower, Mode::Any, 4), (false, 0));
    assert_eq!(answered(Role::Leader, Mode::Write, 4), (true, 4));
    assert_eq!(answered(Role::Leader, Mode::Linearizable, 4), (false, 4));
    assert_eq!(answered(Role::Leader, Mode::Linearizable, 6), (true, 6));
    assert_eq!(
        answered(Role::Leader, Mode::Write, 4),
        (false, 6),
        "a late reply from an older term is not an election"
    );
    assert_eq!(cache.target(KEY, Selector::Leader, None, 0).unwrap().term, 6);
}

#[test]
fn address_that_has_worked_is_bypassed_only_if_its_outage_outlasts_a_failover() {
    let mut cache = cache(Some(1));
    cache.mark_alive(NodeId(1), 0);
    assert_eq!(cache.unreachable(NodeId(1), 0), [NodeId(1)]);
    assert_eq!(cache.unreachable(NodeId(1), 5), [], "the node is already being probed");
    assert!(!cache.is_bypassed(NodeId(1), AVOID_US - 1) && cache.is_bypassed(NodeId(1), AVOID_US));
    cache.reachable(NodeId(1), AVOID_US);
    assert!(!cache.is_bypassed(NodeId(1), AVOID_US));

    assert!(cache.unreachable(NodeId(2), 0).contains(&NodeId(3)));
    assert!(cache.is_bypassed(NodeId(2), 0));
}

#[test]
fn advertised_address_is_tried_again_when_the_only_endpoint_fails() {
    let mut cache = cache(Some(1));
    cache.endpoints = vec!["tunnel:1".to_owned()];
    assert_eq!(cache.detour(target(1), &[], None, 0).addr, "tunnel:1");
    assert_eq!(cache.detour(target(1), &[], Some("tunnel:1"), 0), target(1));
    assert_eq!(cache.detour(target(1), &cache.endpoints, Some("tunnel:1"), 0).addr, "tunnel:1");
}

#[test]
fn unconnected_endpoints_are_tried_when_the_connected_one_fails() {
    let mut cache = cache(Some(1));
    cache.endpoints = vec!["a:1".to_owned(), "b:1".to_owned()];
    assert_eq!(cache.detour(target(1), &cache.endpoints[..1], Some("a:1"), 0).addr, "b:1");
}
