//! Checks that a new cluster of five real processes follows the placement rules.
//!
//! The routing table is compared with a placement from an independent implementation. Key routing and ring walks are
//! compared with a reference implementation in this file, which shares no code with the product. Finally, the nodes'
//! data directories are inspected.

use std::cell::RefCell;
use std::process::{Command, Output};
use std::time::Duration;

use annulus_client::{Client, Consistency, NodeId, RoutingTable, StatusReply, ring_walk};
use annulus_harness::cluster::{Cluster, Layout};
use annulus_harness::process::wait_until;
use annulus_types::{GroupRoute, token_of};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::support::program;

const TIMEOUT: Duration = Duration::from_secs(30);
/// How long each group's preferred leader may take to become its leader.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const NODES: u16 = 5;
const LANES: u32 = 4;
const SHARDS: u32 = 128;
const COPIES: usize = 128 * 3;
/// Shifting a key's 32-bit hash by this many bits gives its slice, one of 128.
const SLICE_SHIFT: u32 = 25;
const SEED: u64 = 0x0005_eed5;
const MARKER: &str = "{marker}:1";
const VALUE: &str = "here";

/// Runs the binary to completion.
fn run(args: &[&str]) -> Output {
    Command::new(program()).args(args).output().unwrap()
}

#[derive(Deserialize)]
struct Placement {
    name: String,
    nodes: Vec<Value>,
    homes: Vec<u32>,
    groups: Vec<PlacedGroup>,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
struct PlacedGroup {
    home: u32,
    lane: u32,
    members: Vec<u32>,
    shards: Vec<u32>,
}

/// The placement of five equal nodes without zones, with four lanes and otherwise default settings.
fn placement_of_five() -> Placement {
    let text = include_str!("../../crates/ring/testdata/placement.json");
    let mut file: Value = serde_json::from_str(text).unwrap();
    let all: Vec<Placement> = serde_json::from_value(file["placements"].take()).unwrap();
    let mut placement = all.into_iter().find(|one| one.name == "five").unwrap();
    for group in &mut placement.groups {
        group.members = home_first(std::mem::take(&mut group.members));
    }
    placement
}

/// Keeps the preferred leader first and sorts the other members, whose order depends on which node served the table.
fn home_first(mut members: Vec<u32>) -> Vec<u32> {
    members[1..].sort_unstable();
    members
}

fn members_of(group: &GroupRoute) -> Vec<u32> {
    home_first(group.members.iter().map(|member| member.node.0).collect())
}

/// A key's hash and placement in this cluster.
#[derive(Debug, PartialEq, Eq)]
struct Address {
    token: u32,
    slice: u32,
    shard: u64,
    home: u32,
    lane: u32,
    /// The preferred leader first, then the other members by node id.
    members: Vec<u32>,
    walk_from_token: Vec<u32>,
    walk_from_slice: Vec<u32>,
}

/// Routes a key with the product's code.
fn address_by_table(key: &str, table: &RoutingTable) -> Address {
    let token = token_of(key.as_bytes());
    let shard = table.shard_of(token).unwrap();
    let group = table.group(shard.group).unwrap();
    let walk = |token| ring_walk(table, token).iter().map(|node| node.0).collect();
    Address {
        token: token.0,
        slice: shard.slice,
        shard: shard.id.0,
        home: group.home.0,
        lane: group.lane,
        members: members_of(group),
        walk_from_token: walk(token),
        walk_from_slice: walk(table.bounds(shard).0),
    }
}

/// Routes a key with the reference implementation. In a new cluster, shard ids equal slice numbers.
fn address_by_rules(key: &str, placement: &Placement, points: &[(u32, u32)]) -> Address {
    let token = murmur3(hashed_part(key).as_bytes());
    let slice = token >> SLICE_SHIFT;
    let group = placement.groups.iter().find(|group| group.shards.contains(&slice)).unwrap();
    Address {
        token,
        slice,
        shard: u64::from(slice),
        home: placement.homes[slice as usize],
        lane: group.lane,
        members: group.members.clone(),
        walk_from_token: walk(points, token),
        walk_from_slice: walk(points, slice << SLICE_SHIFT),
    }
}

/// `MurmurHash3_x86_32` with seed 0. The last one to three bytes are zero-padded, and are mixed in without the rotation
/// that follows a full word.
fn murmur3(bytes: &[u8]) -> u32 {
    let mut hash = 0_u32;
    for chunk in bytes.chunks(4) {
        let mut word = [0_u8; 4];
        word[..chunk.len()].copy_from_slice(chunk);
        let word = u32::from_le_bytes(word).wrapping_mul(0xcc9e_2d51);
        hash ^= word.rotate_left(15).wrapping_mul(0x1b87_3593);
        if chunk.len() == 4 {
            hash = hash.rotate_left(13).wrapping_mul(5).wrapping_add(0xe654_6b64);
        }
    }
    hash ^= u32::try_from(bytes.len()).unwrap();
    hash = (hash ^ (hash >> 16)).wrapping_mul(0x85eb_ca6b);
    hash = (hash ^ (hash >> 13)).wrapping_mul(0xc2b2_ae35);
    hash ^ (hash >> 16)
}

/// The hash tag if the key has a non-empty one, otherwise the whole key.
fn hashed_part(key: &str) -> &str {
    match key.split_once('{').and_then(|(_, rest)| rest.split_once('}')) {
        Some((tag, _)) if !tag.is_empty() => tag,
        _ => key,
    }
}

/// The hash ring of five nodes with the default weight, as (token, node).
fn ring_points() -> Vec<(u32, u32)> {
    let of_node =
        |node: u32| (0..64).map(move |i| (murmur3(format!("server{node}-{i}").as_bytes()), node));
    (1..=u32::from(NODES)).flat_map(of_node).collect()
}

/// The nodes in ring order, starting at `token` and wrapping around.
fn walk(points: &[(u32, u32)], token: u32) -> Vec<u32> {
    let mut met: Vec<u32> = Vec::new();
    loop {
        let left = points.iter().filter(|(_, node)| !met.contains(node));
        let next = left.min_by_key(|(point, node)| (point.wrapping_sub(token), *node));
        let Some((_, node)) = next else { return met };
        met.push(*node);
    }
}

/// Keys of varying length, with characters of one to three bytes and many braces. None starts with a dash, which would
/// be parsed as a flag.
fn random_keys() -> Vec<String> {
    const LETTERS: [char; 16] =
        ['a', 'b', 'c', 'x', 'y', '0', '5', '9', ':', '/', '.', ' ', 'ä', '漢', '{', '}'];
    let mut random = fastrand::Rng::with_seed(SEED);
    let random_key = |_| {
        let length = random.usize(1..=40);
        (0..length).map(|_| LETTERS[random.usize(..LETTERS.len())]).collect()
    };
    (0..1_000).map(random_key).collect()
}

/// The nodes that hold a valid leader lease for `group`.
fn leaders(status: &StatusReply, group: u64) -> Vec<u32> {
    let leads = status.nodes.iter().filter(|node| {
        node.replicas.iter().any(|replica| replica.group == group && replica.gate_open)
    });
    leads.filter_map(|node| Some(node.info.as_ref()?.id)).collect()
}

/// Whether every group is led by its preferred leader and every shard has all its replicas.
fn is_settled(status: &StatusReply) -> bool {
    let Some(table) = &status.table else { return false };
    let copies: usize = status.nodes.iter().map(|node| node.shards.len()).sum();
    copies == COPIES && table.groups.iter().all(|group| leaders(status, group.id) == [group.home])
}

/// Checks that the preferred leaders take over and the load is balanced.
async fn check_load(client: &Client) {
    let settled = RefCell::new(None);
    wait_until("every group is led by its preferred leader", SETTLE_TIMEOUT, || async {
        match client.status(false).await {
            Ok(status) if is_settled(&status) => {
                *settled.borrow_mut() = Some(status);
                true
            }
            _ => false,
        }
    })
    .await
    .unwrap();
    let status: StatusReply = settled.into_inner().unwrap();
    let table = status.table.as_ref().unwrap();
    assert_eq!(status.nodes.len(), usize::from(NODES));
    for node in &status.nodes {
        let id = node.info.as_ref().unwrap().id;
        let led = table.shards.iter().filter(|shard| leaders(&status, shard.group) == [id]);
        let (led, copies) = (led.count(), node.shards.len());
        assert!((25..=26).contains(&led), "node {id} leads {led} shards");
        assert!((76..=77).contains(&copies), "node {id} holds {copies} shards");
        for held in &node.shards {
            let group = table.groups.iter().find(|group| group.id == held.group).unwrap();
            let is_member = group.members.iter().any(|member| member.node == id);
            assert!(is_member, "node {id} holds shard {} of group {}", held.shard, held.group);
        }
    }
}

fn check_table(table: &RoutingTable, placement: &Placement) {
    let nodes = table
        .nodes
        .iter()
        .map(|node| json!({ "id": node.id.0, "weight": node.weight, "zone": node.zone }));
    assert_eq!(nodes.collect::<Vec<_>>(), placement.nodes);
    let slices: Vec<u32> = table.shards.iter().map(|shard| shard.slice).collect();
    assert_eq!(slices, (0..SHARDS).collect::<Vec<_>>());
    let homes = table.shards.iter().map(|shard| table.group(shard.group).unwrap().home.0);
    assert_eq!(homes.collect::<Vec<_>>(), placement.homes);
    let groups = table.groups.iter().map(|group| {
        let shards = table.shards.iter().filter(|shard| shard.group == group.id);
        PlacedGroup {
            home: group.home.0,
            lane: group.lane,
            members: members_of(group),
            shards: shards.map(|shard| shard.slice).collect(),
        }
    });
    assert_eq!(groups.collect::<Vec<_>>(), placement.groups);
}

/// Checks the output of `kvctl explain key`. Blocking is fine, because nothing else runs on this thread.
fn check_explained(cluster: &Cluster, key: &str, table: &RoutingTable, expected: &Address) {
    let endpoints = cluster.endpoints().join(",");
    let to_node = ["kvctl", "--endpoints", &endpoints, "--timeout", "30s"];
    let output = run(&[&to_node[..], &["explain", "key", key, "-o", "json"]].concat());
    assert!(output.status.success(), "{key:?}: {output:?}");
    let view: Value = serde_json::from_slice(&output.stdout).unwrap();
    let group = table.shards[expected.slice as usize].group.0;
    for (name, wanted) in [
        ("key", json!(key)),
        ("routing_key", json!(hashed_part(key))),
        ("token", json!(expected.token)),
        ("slice", json!(expected.slice)),
        ("shard", json!(expected.shard)),
        ("group", json!(group)),
        ("home", json!(expected.home)),
        ("ring_walk", json!(expected.walk_from_slice)),
    ] {
        assert_eq!(view[name], wanted, "{name} of {key:?}");
    }
    let replicas: Vec<u32> = serde_json::from_value(view["replicas"].clone()).unwrap();
    assert_eq!(home_first(replicas), expected.members, "replicas of {key:?}");
}

/// Looks for the marker key in a stopped node's data directory, and returns whether it is there.
fn find_marker(cluster: &Cluster, node: u16, version: u64, expected: &Address) -> bool {
    let dir = cluster.data_dir(node).display().to_string();
    let output = run(&["debug", "find", MARKER, "--data-dir", &dir, "-o", "json"]);
    let replicas: Vec<Value> = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("node {node}: {error}: {output:?}"));
    let Some(replica) = replicas.first() else {
        assert_eq!(output.status.code(), Some(1), "node {node}: {output:?}");
        return false;
    };
    assert_eq!((replicas.len(), output.status.code()), (1, Some(0)), "node {node}: {output:?}");
    for (name, wanted) in [
        ("node", json!(node)),
        ("shard", json!(expected.shard)),
        ("found", json!(true)),
        ("version", json!(version)),
        ("bytes", json!(VALUE.len())),
        ("intact", json!(true)),
    ] {
        assert_eq!(replica[name], wanted, "{name} on node {node}");
    }
    true
}

#[tokio::test]
async fn fresh_cluster_follows_the_placement_rules() {
    println!("seed {SEED:#x}");
    let mut cluster = Cluster::start_with_lanes(program(), NODES, "fresh", LANES).await.unwrap();
    let client = cluster.client().await.unwrap();
    check_load(&client).await;
    let table = client.routes().await.unwrap();
    let (placement, points) = (placement_of_five(), ring_points());
    check_table(&table, &placement);

    let keys = random_keys();
    let tagged = keys.iter().filter(|key| hashed_part(key) != key.as_str()).count();
    assert!((100..=900).contains(&tagged), "{tagged} keys have a hash tag");
    for (n, key) in keys.iter().enumerate() {
        let expected = address_by_rules(key, &placement, &points);
        assert_eq!(address_by_table(key, &table), expected, "{key:?}");
        if n < 30 {
            check_explained(&cluster, key, &table, &expected);
        }
    }

    let written = client.put(MARKER, VALUE).deadline(TIMEOUT).await.unwrap();
    let expected = address_by_rules(MARKER, &placement, &points);
    wait_until("every member has applied the write of the marker key", TIMEOUT, || async {
        for node in &expected.members {
            let read = client.get(MARKER).consistency(Consistency::Any).from_node(NodeId(*node));
            let found = read.await.ok().and_then(|found| found.value);
            if found.as_deref() != Some(VALUE.as_bytes()) {
                return false;
            }
        }
        true
    })
    .await
    .unwrap();
    for node in cluster.nodes() {
        cluster.stop(node).await.unwrap();
    }
    let is_holder = |node: &u16| find_marker(&cluster, *node, written.version.0, &expected);
    let holders = cluster.nodes().filter(is_holder).map(u32::from);
    let mut members = expected.members.clone();
    members.sort_unstable();
    assert_eq!(members.len(), 3);
    assert_eq!(holders.collect::<Vec<_>>(), members);
}

/// Scripts run their next command immediately after `annulus init`.
#[tokio::test]
async fn commands_succeed_right_after_init() {
    let layout = Layout { nodes: 3, ..Layout::default() };
    let mut cluster = Cluster::prepare(program(), "created", &layout).unwrap();
    for node in cluster.nodes() {
        cluster.start_node(node).unwrap();
    }
    let created = run(&["init", "--endpoints", &cluster.endpoints().join(",")]);
    assert!(created.status.success(), "{created:?}");
    for node in cluster.nodes() {
        let reply = run(&["kvctl", "--endpoints", &cluster.endpoint(node), "ring", "show"]);
        assert!(reply.status.success(), "{reply:?}");
    }

    // By default there is one group per node, and more nodes would split them.
    let what_if = ["what-if", "--add-nodes", "3", "-o", "json"];
    let reply = run(&[&["kvctl", "--endpoints", &cluster.endpoint(1)][..], &what_if].concat());
    assert!(reply.status.success(), "{reply:?}");
    let plan: Value = serde_json::from_slice(&reply.stdout).unwrap();
    assert_eq!((&plan["before"]["groups"], &plan["after"]["nodes"]), (&json!(3), &json!(6)));
    assert!(plan["splits"].as_u64() >= Some(3), "{plan}");
    assert!(plan["replicas_copied"].as_u64() > Some(0), "{plan}");

    // The node itself keeps reporting the weight and zone of its configuration.
    let endpoint = cluster.endpoint(1);
    let kvctl = |words: &[&str]| run(&[&["kvctl", "--endpoints", &endpoint], words].concat());
    assert!(kvctl(&["node", "weight", "3", "2.5", "--yes"]).status.success());
    assert!(kvctl(&["node", "zone", "3", "b", "--yes"]).status.success());
    wait_until("the ring shows the new weight and zone", TIMEOUT, || async {
        let ring: Value = serde_json::from_slice(&kvctl(&["ring", "show"]).stdout).unwrap();
        let node = &ring["nodes"][2];
        node["weight"] == 2.5 && node["virtual_nodes"] == 160 && node["zone"] == "b"
    })
    .await
    .unwrap();
}
