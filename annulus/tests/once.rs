//! An operation id identifies one mutation. A retry returns the first result, and a different mutation with the same id
//! is rejected.
//!
//! This holds on the original leader, on its successor, after a full restart, and on a replica built from a snapshot.
//! The tests use raw gRPC calls, because the client library never reuses an id.

use std::time::Duration;

use annulus_client::{Client, NodeChange, NodeChangeKind, NodeState};
use annulus_harness::cluster::Cluster;
use annulus_harness::process::wait_until;
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_types::{Error, ErrorKind, MayHaveApplied, token_of};
use tonic::transport::Channel;

use crate::support::{channel, program};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for rebalancing, which moves a few replicas.
const MOVES_TIMEOUT: Duration = Duration::from_secs(120);
const KEY: &str = "{op}:counter";
/// The key for filler writes, in the same shard as the counter.
const FILLER: &str = "{op}:filler";
/// The count and size of filler writes. They make the log larger than the state, so that a new replica gets a snapshot.
const FILLINGS: (usize, usize) = (200, 10_000);
/// Leadership may return to the preferred leader at any time, so the leader is looked up at most this many times.
const MAX_LEADER_LOOKUPS: usize = 50;
/// The amount that each id adds.
const DELTA: i64 = 5;

async fn kv(cluster: &Cluster, node: u16) -> KvClient<Channel> {
    KvClient::new(channel(&cluster.endpoint(node)).await)
}

fn incr(id: v1::OpId, attempt: u32, delta: i64) -> v1::IncrRequest {
    let op = v1::OpId { attempt, ..id };
    let header = v1::RequestHeader { op: Some(op), table_version: 1, ..Default::default() };
    v1::IncrRequest { header: Some(header), key: KEY.into(), delta, min: None, max: None }
}

/// The parts of an increment's reply that a retry must reproduce: result, value and version.
type Added = (v1::IncrResult, i64, u64);

/// The leader of the key's group.
async fn leader(cluster: &Cluster) -> u16 {
    let client = cluster.client().await.unwrap();
    cluster.leader_of(&client, KEY).await.unwrap()
}

/// Sends `request` to the leader of the key's group. Returns that node and its reply.
async fn at_leader(cluster: &Cluster, request: v1::IncrRequest) -> (u16, Result<Added, Error>) {
    for _ in 0..MAX_LEADER_LOOKUPS {
        let node = leader(cluster).await;
        match kv(cluster, node).await.incr(request.clone()).await {
            Ok(reply) => {
                let reply = reply.into_inner();
                return (node, Ok((reply.result(), reply.value, reply.version)));
            }
            Err(status) => {
                let error = error_of(&status);
                if !error.is_retryable() {
                    return (node, Err(error));
                }
            }
        }
    }
    panic!("the key's group has no stable leader");
}

/// Checks that the shard still deduplicates each id. Returns the node that replied.
async fn assert_remembered(cluster: &Cluster, applied: &[(v1::OpId, Added)], attempt: u32) -> u16 {
    let mut node = 0;
    for (id, first) in applied {
        let (_, other) = at_leader(cluster, incr(*id, attempt, DELTA + 1)).await;
        let refused = other.unwrap_err();
        assert_eq!(refused.kind, ErrorKind::OpIdReused);
        assert_eq!(refused.may_have_applied, MayHaveApplied::No);
        let (leader, again) = at_leader(cluster, incr(*id, attempt + 1, DELTA)).await;
        assert_eq!(again.unwrap(), *first);
        node = leader;
    }
    node
}

/// Sends a transaction across shards to all nodes at once, as a stub with one request id.
async fn transfer_happens_once(cluster: &Cluster) {
    let item = |(key, delta): (&'static str, i64)| v1::TxnItem {
        key: key.into(),
        kind: v1::TxnKind::Incr.into(),
        delta,
        ..Default::default()
    };
    let header = v1::RequestHeader { op: Some(v1::OpId::of_request_id(8)), ..Default::default() };
    let items = [("alice", -1), ("bob", 1)].map(item).into();
    let txn = v1::TxnRequest { header: Some(header), items, ..Default::default() };
    let send = async |node| {
        let mut request = tonic::Request::new(txn.clone());
        request.set_timeout(TIMEOUT);
        assert!(kv(cluster, node).await.txn(request).await.unwrap().into_inner().committed);
    };
    futures_util::future::join_all(cluster.nodes().map(send)).await;
    let client = cluster.client().await.unwrap();
    let found = client.get("bob").deadline(TIMEOUT).await.unwrap();
    assert_eq!(found.value.as_deref(), Some(b"1".as_slice()));
}

async fn is_up(client: &Client, node: u16) -> bool {
    let Ok(overview) = client.admin().overview().await else { return false };
    let mut nodes = overview.nodes.iter().filter(|known| known.node == u32::from(node));
    nodes.any(|known| known.state() == NodeState::Up)
}

/// Adds a fourth node and drains the key's preferred leader, so that every group has a replica on the new node. Then
/// makes the new node the leader of the key's group, and returns it.
async fn lead_from_new_replica(cluster: &mut Cluster) -> u16 {
    let added = cluster.add_node().unwrap();
    let client = cluster.client().await.unwrap();
    wait_until("the new node is up", TIMEOUT, || is_up(&client, added)).await.unwrap();
    let table = client.routes().await.unwrap();
    let group = table.shard_of(token_of(KEY.as_bytes())).unwrap().group;
    let home = table.group(group).unwrap().home.0;

    let change = NodeChange { node: home, change: Some(NodeChangeKind::Draining(true)) };
    wait_until("the manager starts draining the preferred leader", TIMEOUT, || async {
        client.admin().change_node(change.clone(), false).await.is_ok()
    })
    .await
    .unwrap();
    wait_until("the drained node is empty and no moves remain", MOVES_TIMEOUT, || async {
        let Ok(overview) = client.admin().overview().await else { return false };
        let mut nodes = overview.nodes.iter();
        overview.moves.is_empty() && nodes.any(|known| known.node == home && known.seats == 0)
    })
    .await
    .unwrap();
    wait_until("the new node leads the key's group", MOVES_TIMEOUT, || async {
        let found = client.get(KEY).await;
        if found.is_ok_and(|found| found.receipt.node.0 == u32::from(added)) {
            return true;
        }
        // This is rejected while a transfer is in progress. The next poll checks the result.
        let _ = client.admin().move_leader(group.0, u32::from(added), false).await;
        false
    })
    .await
    .unwrap();
    added
}

#[tokio::test]
async fn retry_returns_the_first_result_and_id_reuse_is_rejected() {
    let mut cluster = Cluster::start_with_lanes(program(), 3, "op-ids", 1).await.unwrap();
    let opening = v1::OpenWriterRequest { header: None, token: token_of(KEY.as_bytes()).0 };
    let mut opener = kv(&cluster, leader(&cluster).await).await;
    let writer = opener.open_writer(opening).await.unwrap().into_inner().writer;

    let mut applied = Vec::new();
    let ids = [v1::OpId { writer, seq: 1, ..Default::default() }, v1::OpId::of_request_id(7)];
    for (id, sum) in ids.into_iter().zip([DELTA, 2 * DELTA]) {
        let first = at_leader(&cluster, incr(id, 0, DELTA)).await.1.unwrap();
        assert_eq!((first.0, first.1), (v1::IncrResult::Done, sum));
        applied.push((id, first));
    }
    Box::pin(transfer_happens_once(&cluster)).await;
    let first_leader = assert_remembered(&cluster, &applied, 1).await;

    // The stored result is replicated, so it survives a leader change.
    cluster.kill(first_leader).unwrap();
    let next = assert_remembered(&cluster, &applied, 3).await;
    assert_ne!(next, first_leader);

    // The stored result survives a restart of all nodes.
    cluster.start_node(first_leader).unwrap();
    cluster.wait_ready().await.unwrap();
    cluster.kill_all().unwrap();
    for node in cluster.nodes() {
        cluster.start_node(node).unwrap();
    }
    cluster.wait_ready().await.unwrap();
    assert_remembered(&cluster, &applied, 5).await;

    // The stored result is part of the snapshot that a new replica receives.
    let client = cluster.client().await.unwrap();
    for _ in 0..FILLINGS.0 {
        client.put(FILLER, vec![b'x'; FILLINGS.1]).deadline(TIMEOUT).await.unwrap();
    }
    let new_leader = Box::pin(lead_from_new_replica(&mut cluster)).await;
    assert_eq!(assert_remembered(&cluster, &applied, 7).await, new_leader);

    let found = client.get(KEY).deadline(TIMEOUT).await.unwrap();
    assert_eq!(found.value.as_deref(), Some(b"10".as_slice()));
}
