//! Membership changes on real processes. Under write load, a fourth node joins and gets its share, and an original node
//! is drained and removed. A node that loses its data directory is repopulated under its old id.

use std::cell::RefCell;
use std::time::Duration;

use annulus_client::{Client, KeyRange, StatusReply};
use annulus_harness::cluster::{Cluster, Layout};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::node_change::Change;
use annulus_runtime::Env;
use tonic::transport::Channel;

use crate::support::{channel, connect, kvctl, program, start_with_shards};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a whole rebalance: a few replica replacements, each of which waits for a few heartbeats.
const MOVES_TIMEOUT: Duration = Duration::from_secs(240);
/// The interval between writes.
const LOAD_INTERVAL: Duration = Duration::from_millis(20);
/// Groups per original node.
const LANES: u32 = 2;
const GROUPS: u32 = 6;
/// Several per group, but not the same number in each.
const SHARDS: u32 = 16;
const REPLICAS: u32 = 18;
const DRAINED: u32 = 1;
const WIPED: u32 = 3;
const KEYS: u32 = 200;

async fn start(name: &str) -> Cluster {
    start_with_shards(name, &Layout { lanes: LANES, ..Layout::default() }, SHARDS).await
}

async fn admin(cluster: &Cluster, node: u16) -> AdminClient<Channel> {
    AdminClient::new(channel(&cluster.endpoint(node)).await)
}

fn change_of(node: u32, change: Change, dry_run: bool) -> v1::ChangeNodeRequest {
    let change = Some(v1::NodeChange { node, change: Some(change) });
    v1::ChangeNodeRequest { header: None, change, dry_run, surplus: None }
}

/// Sends a node change to the manager through any node, and retries while the manager has no leader.
async fn change_node(cluster: &Cluster, through: u16, node: u32, change: Change) {
    let admin = admin(cluster, through).await;
    wait_until("the manager accepts the change", TIMEOUT, || {
        let (mut admin, request) = (admin.clone(), change_of(node, change.clone(), false));
        async move { admin.change_node(request).await.is_ok() }
    })
    .await
    .unwrap();
}

async fn status(client: &Client) -> Option<(StatusReply, v1::OverviewReply)> {
    let status = client.status(false).await.ok()?;
    let overview = status.overview.clone()?;
    Some((status, overview))
}

/// Data replicas per node that is up, or `None` while moves remain.
fn settled_replica_counts(overview: &v1::OverviewReply) -> Option<Vec<(u32, u32)>> {
    let up = overview.nodes.iter().filter(|node| node.state() == v1::NodeState::Up);
    let seats = up.map(|node| (node.node, node.seats)).collect();
    overview.moves.is_empty().then_some(seats)
}

/// Whether the nodes differ by at most one in replicas and in preferred leaderships.
fn is_even(status: &StatusReply, overview: &v1::OverviewReply, nodes: &[u32]) -> bool {
    let (Some(seats), Some(table)) = (settled_replica_counts(overview), &status.table) else {
        return false;
    };
    let seats: Vec<u32> = nodes
        .iter()
        .map(|id| seats.iter().find(|(node, _)| node == id).map_or(0, |(_, seats)| *seats))
        .collect();
    let homes: Vec<usize> = nodes
        .iter()
        .map(|id| table.groups.iter().filter(|group| group.home == *id).count())
        .collect();
    let is_level = |least: Option<u32>, most: Option<u32>| match (least, most) {
        (Some(least), Some(most)) => most - least <= 1,
        _ => false,
    };
    let many = |count: usize| u32::try_from(count).unwrap();
    let homes: Vec<u32> = homes.into_iter().map(many).collect();
    seats.iter().sum::<u32>() == REPLICAS
        && homes.iter().sum::<u32>() == GROUPS
        && is_level(seats.iter().min().copied(), seats.iter().max().copied())
        && is_level(homes.iter().min().copied(), homes.iter().max().copied())
}

async fn wait_even(client: &Client, nodes: &[u32]) {
    wait_until("replicas and preferred leaders are balanced", MOVES_TIMEOUT, || async {
        match status(client).await {
            Some((status, overview)) => is_even(&status, &overview, nodes),
            None => false,
        }
    })
    .await
    .unwrap();
}

async fn own_status(cluster: &Cluster, node: u16) -> v1::NodeStatus {
    let request = v1::StatusRequest { header: None, local: true };
    let reply = admin(cluster, node).await.status(request).await.unwrap().into_inner();
    reply.nodes.into_iter().next().unwrap()
}

/// Writes keys until dropped, and records them in `acknowledged`. Panics if a write fails.
async fn write(client: &Client, acknowledged: &RefCell<Vec<u32>>) {
    let mut pace = tokio::time::interval(LOAD_INTERVAL);
    for n in 0..u32::MAX {
        pace.tick().await;
        client.put(format!("key-{n}"), format!("value-{n}")).deadline(TIMEOUT).await.unwrap();
        acknowledged.borrow_mut().push(n);
    }
}

/// Adds a fourth node and waits until it has its share.
async fn join(cluster: &mut Cluster, client: &Client) {
    assert_eq!(cluster.add_node().unwrap(), 4);
    wait_until("the fourth node is up", TIMEOUT, || async {
        let nodes = status(client).await.map(|(_, overview)| overview.nodes).unwrap_or_default();
        nodes.iter().any(|node| node.node == 4 && node.state() == v1::NodeState::Up)
    })
    .await
    .unwrap();
    wait_even(client, &[1, 2, 3, 4]).await;
    let held = own_status(cluster, 4).await;
    assert!(held.replicas.iter().filter(|replica| replica.group != 0).count() >= 4, "{held:?}");
    assert!(!held.shards.is_empty(), "{held:?}");
}

/// Drains and removes an original node.
async fn leave(cluster: &Cluster, client: &Client) {
    let drain = Change::Draining(true);
    let tried = change_of(DRAINED, drain.clone(), true);
    let reply = admin(cluster, 4).await.change_node(tried).await.unwrap().into_inner();
    assert_eq!(reply.decisions.len(), 1, "{reply:?}");
    let reply = admin(cluster, 2).await.overview(v1::OverviewRequest::default()).await.unwrap();
    let nodes = reply.into_inner().nodes;
    assert!(!nodes.iter().any(|node| node.draining), "a dry run changes nothing");

    let remove = Change::Remove(v1::Plain {});
    let early = change_of(DRAINED, remove.clone(), false);
    let refused = admin(cluster, 2).await.change_node(early).await.unwrap_err();
    assert_eq!(
        refused.code(),
        tonic::Code::InvalidArgument,
        "the node still has replicas: {refused}"
    );

    change_node(cluster, 4, DRAINED, drain).await;
    wait_even(client, &[2, 3, 4]).await;
    wait_until("the drained node holds nothing", MOVES_TIMEOUT, || async {
        let held = own_status(cluster, 1).await;
        held.replicas.is_empty() && held.shards.is_empty()
    })
    .await
    .unwrap();

    change_node(cluster, 3, DRAINED, remove).await;
    let env = Env::real().unwrap();
    wait_until("the removed node stops", TIMEOUT, || async {
        annulus_peers::channel(&env, &cluster.endpoint(1)).await.is_err()
    })
    .await
    .unwrap();
    assert!(cluster.data_dir(1).join("dead").exists());
    wait_until("the removed node is in no group or routing table", TIMEOUT, || async {
        let Some((status, overview)) = status(client).await else { return false };
        let removed = |node: &v1::NodeOverview| {
            node.node == DRAINED && node.state() == v1::NodeState::Removed
        };
        let table = status.table.unwrap_or_default();
        overview.nodes.iter().any(removed)
            && overview.manager.iter().all(|member| member.node != DRAINED)
            && table.nodes.iter().all(|node| node.id != DRAINED)
            && table.groups.iter().flat_map(|group| &group.members).all(|it| it.node != DRAINED)
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn node_joins_and_another_leaves_under_write_load() {
    let mut cluster = start("join").await;
    let client = cluster.client().await.unwrap();
    let acknowledged = RefCell::new(Vec::new());
    tokio::select! {
        () = write(&client, &acknowledged) => panic!("the write load stopped unexpectedly"),
        () = join(&mut cluster, &client) => {}
    }
    assert!(!acknowledged.borrow().is_empty());
    // The new client also uses the fourth node.
    let client = cluster.client().await.unwrap();
    let later = RefCell::new(Vec::new());
    tokio::select! {
        () = write(&client, &later) => panic!("the write load stopped unexpectedly"),
        () = leave(&cluster, &client) => {}
    }
    assert!(!later.borrow().is_empty());

    let mut acknowledged = acknowledged.into_inner();
    acknowledged.append(&mut later.into_inner());
    acknowledged.sort_unstable();
    acknowledged.dedup();
    for n in acknowledged {
        let found = client.get(format!("key-{n}")).deadline(TIMEOUT).await.unwrap();
        assert_eq!(found.value.as_deref(), Some(format!("value-{n}").as_bytes()), "key-{n}");
    }
}

/// Waits until the manager reports `state` for the wiped node.
async fn wait_state(client: &Client, state: v1::NodeState) {
    wait_until("the manager reports the node's state", TIMEOUT, || async {
        let nodes = status(client).await.map(|(_, overview)| overview.nodes).unwrap_or_default();
        nodes.iter().any(|node| node.node == WIPED && node.state() == state)
    })
    .await
    .unwrap();
}

/// The ids of the wiped node's voting replicas, or `None` while moves remain.
async fn votes(client: &Client) -> Option<Vec<u64>> {
    let (status, overview) = status(client).await?;
    let table = status.table.filter(|_| overview.moves.is_empty())?;
    let members = table.groups.iter().flat_map(|group| &group.members);
    let votes = members.filter(|member| member.node == WIPED && !member.learner);
    Some(votes.map(|member| member.replica).collect())
}

#[tokio::test]
async fn wiped_node_is_repopulated_under_its_old_id() {
    let mut cluster = start("wiped").await;
    let client = cluster.client().await.unwrap();
    for n in 0..KEYS {
        client.put(format!("key-{n}"), format!("value-{n}")).deadline(TIMEOUT).await.unwrap();
    }
    let groups = usize::try_from(GROUPS).unwrap();
    let former = votes(&client).await.unwrap();
    assert_eq!(former.len(), groups);

    cluster.kill(3).unwrap();
    wait_state(&client, v1::NodeState::Down).await;
    Env::real().unwrap().disk.remove_dir_all(&cluster.data_dir(3)).unwrap();
    cluster.start_node(3).unwrap();
    wait_state(&client, v1::NodeState::Up).await;
    wait_until("the wiped node's replicas are replaced", MOVES_TIMEOUT, || async {
        let Some(votes) = votes(&client).await else { return false };
        votes.len() == groups && votes.iter().all(|replica| !former.contains(replica))
    })
    .await
    .unwrap();

    // With another node down, every quorum includes the wiped node.
    cluster.kill(1).unwrap();
    let client = cluster.client().await.unwrap();
    for n in 0..KEYS {
        let found = client.get(format!("key-{n}")).deadline(TIMEOUT).await.unwrap();
        assert_eq!(found.value.as_deref(), Some(format!("value-{n}").as_bytes()), "key-{n}");
    }
}

/// A node whose volume is not mounted starts with an empty data directory.
#[tokio::test]
async fn empty_data_directory_never_displaces_the_only_copy_unasked() {
    let mut cluster = Cluster::prepare(program(), "only-copy", &Layout::default()).unwrap();
    cluster.nodes().for_each(|node| cluster.start_node(node).unwrap());
    let client = connect(&cluster).await;
    let init = || async { client.init(SHARDS, 1, 1).await.is_ok() };
    wait_until("the cluster is initialized", TIMEOUT, init).await.unwrap();
    cluster.wait_ready().await.unwrap();
    for n in 0..30 {
        client.put(format!("key-{n}"), "value").await.unwrap();
    }
    let (data, volume) = (cluster.data_dir(3), cluster.path().join("volume"));
    let disk = Env::real().unwrap().disk;
    let start_empty = async |cluster: &mut Cluster| {
        cluster.kill(3).unwrap();
        disk.rename(&data, &volume).unwrap();
        cluster.start_node(3).unwrap();
        let is_refused = || async { cluster.readiness(3).await.contains("has the only copy") };
        wait_until("the manager refuses node 3", TIMEOUT, is_refused).await.unwrap();
    };
    let count = async || client.count(KeyRange::all()).await.unwrap().count;

    start_empty(&mut cluster).await;
    cluster.kill(3).unwrap();
    disk.remove_dir_all(&data).unwrap();
    disk.rename(&volume, &data).unwrap();
    cluster.start_node(3).unwrap();
    wait_state(&client, v1::NodeState::Up).await;
    assert_eq!(count().await, 30);

    start_empty(&mut cluster).await;
    wait_state(&client, v1::NodeState::Down).await;
    kvctl(&cluster, "recover --lost 3 --yes").await.assert(2, "without their keys");
    kvctl(&cluster, "recover --lost 3 --allow-empty --yes").await.json();
    wait_state(&client, v1::NodeState::Up).await;
    assert!((1..30).contains(&count().await));
}
