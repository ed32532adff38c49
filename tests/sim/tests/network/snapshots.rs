//! Snapshots outlive changes of their groups, never share a cut that has begun, and leave room for writes and backups.

use std::cell::Cell;
use std::time::Duration;

use annulus_client::{Client, KeyRange, Snapshot};
use annulus_proto::v1;
use annulus_simulated::Cut;
use annulus_types::{NodeId, Token, token_of};
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tokio::{join, select};

use super::cluster::{CLIENT, Cluster, addr, host, until};
use super::ms;
use super::transactions::splittable;

const PREFIX: &str = "kept";

/// Starts a cluster whose groups can split, and in which every message takes 1 ms.
async fn start() -> (Cluster, Client) {
    let cluster = Cluster { engine: Some(splittable::engine), ..Cluster::default() };
    cluster.world.set_latency(ms(1)..=ms(1));
    let cluster = Box::pin(cluster.start()).await;
    let builder = Client::builder().env(cluster.env(CLIENT)).deadline(ms(60_000));
    let client = Box::pin(builder.endpoints([1, 2, 3].map(addr)).connect()).await.unwrap();
    (cluster, client)
}

async fn assert_has(snapshot: &Snapshot, keys: &[String], value: &str) {
    let range = KeyRange::prefix(PREFIX);
    for is_reverse in [false, true] {
        let scan = snapshot.scan(range.clone());
        let scan = if is_reverse { scan.reverse() } else { scan };
        let mut entries: Vec<_> = scan.stream().try_collect().await.unwrap();
        if is_reverse {
            entries.reverse();
        }
        assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry.key.clone())), keys);
        assert!(entries.iter().all(|entry| entry.value == value), "{entries:?}");
    }
    assert_eq!(snapshot.count(range).await.unwrap().count, keys.len() as u64);
    for key in keys {
        assert_eq!(snapshot.get(key.clone()).await.unwrap().value.unwrap(), value, "{key}");
    }
}

/// Checks that a snapshot with a key in every shard is unaffected by `change`, and by writes before and after it.
async fn assert_survives(client: &Client, change: impl Future<Output = ()>) {
    let mut keys = client.routes().await.unwrap().key_in_each_shard(PREFIX);
    keys.sort_unstable();
    for key in &keys {
        client.put(key.clone(), "old").await.unwrap();
    }
    let snapshot = client.snapshot().ttl(ms(300_000)).await.unwrap();
    for key in &keys {
        client.put(key.clone(), "new").await.unwrap();
    }
    change.await;
    assert_has(&snapshot, &keys, "old").await;
    for key in &keys {
        client.delete(key.clone()).await.unwrap();
    }
    assert_has(&snapshot, &keys, "old").await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_survives_an_election() {
    let (cluster, client) = start().await;
    let election = async {
        for other in [2, 3] {
            cluster.world.cut(host(1), host(other), Cut::Reset);
        }
        let written = client.put(cluster.keys[0].clone(), "").await.unwrap();
        assert_ne!(written.receipt.node, NodeId(1), "node 1 must have lost its group");
    };
    Box::pin(assert_survives(&client, Box::pin(election))).await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_survives_a_split_and_a_merge() {
    let (cluster, client) = start().await;
    let (table, admin) = (client.routes().await.unwrap(), client.admin());
    let groups = async || client.routes().await.unwrap().groups.len();
    let limit_groups = async |bytes| {
        let growth = v1::GrowthChange { enabled: Some(true), max_group_bytes: Some(bytes) };
        Box::pin(admin.change_growth(growth, false)).await.unwrap();
    };
    let split = async {
        let parent = table.shard_of(token_of(cluster.keys[0].as_bytes())).unwrap().group;
        for number in 0..20 {
            let key = table.key_in(&format!("filler-{number}"), |shard| shard.group == parent);
            client.put(key.unwrap(), vec![0; 64 << 10]).await.unwrap();
        }
        limit_groups(1 << 20).await;
        until("a group splits", async || groups().await > table.groups.len()).await;
        limit_groups(1 << 30).await;
    };
    Box::pin(assert_survives(&client, Box::pin(split))).await;

    let merge = async {
        let before = groups().await;
        Box::pin(admin.set_merge_after(ms(500), false)).await.unwrap();
        until("two groups merge", async || groups().await < before).await;
    };
    Box::pin(assert_survives(&client, Box::pin(merge))).await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_survives_a_move_that_destroys_its_replicas() {
    let (cluster, client) = start().await;
    let drain = async {
        cluster.start_node(4, &[2]).await;
        until("node 4 is up", async || cluster.sees_all(2, 4).await).await;
        let change = Some(v1::node_change::Change::Draining(true));
        let change = v1::NodeChange { node: 1, change };
        Box::pin(client.admin().change_node(change, false)).await.unwrap();
        until("node 1 has no shard", async || cluster.node(1).shards().all().is_empty()).await;
    };
    Box::pin(assert_survives(&client, Box::pin(drain))).await;
}

/// Delays the peer traffic of a leader that does not coordinate. Returns a key that the coordinator leads.
async fn slow_down_one_node(cluster: &Cluster, client: &Client, delay: Duration) -> String {
    let table = client.routes().await.unwrap();
    let coordinator = table.group(table.shard_of(Token(0)).unwrap().group).unwrap().home.0 as u8;
    // The manager would otherwise move the leaders off the slow node.
    Box::pin(client.admin().pause_rebalance(true, false)).await.unwrap();
    let key = cluster.keys[usize::from(coordinator) - 1].clone();
    client.put(key.clone(), "").await.unwrap();
    let slow = coordinator % 3 + 1;
    for other in [1, 2, 3].into_iter().filter(|other| *other != slow) {
        cluster.world.set_delay(host(slow), host(other), delay);
        cluster.world.set_delay(host(other), host(slow), delay);
    }
    key
}

/// Puts a key, and returns how long that took if a cut has delayed it.
async fn pause_of_put(client: &Client, key: &str, value: &str) -> Option<Duration> {
    let began = Instant::now();
    client.put(key.to_owned(), value.to_owned()).await.unwrap();
    Some(began.elapsed()).filter(|latency| *latency > ms(20))
}

/// Opens and closes snapshots in several loops, and counts those that were opened. Never returns.
async fn open_in_loops(client: &Client, opened: &Cell<u64>) {
    let loops = (0..8).map(async |_| {
        loop {
            if let Ok(snapshot) = client.snapshot().await {
                opened.set(opened.get() + 1);
                snapshot.close().await.unwrap();
            }
        }
    });
    join_all(loops).await;
}

#[tokio::test(start_paused = true)]
async fn call_that_arrives_during_a_cut_gets_the_next_one() {
    let (cluster, client) = start().await;
    let key = slow_down_one_node(&cluster, &client, ms(40)).await;
    let is_open = Cell::new(false);
    let first = async {
        let snapshot = client.snapshot().await.unwrap();
        is_open.set(true);
        snapshot
    };
    let second = async {
        // The held put resumes once the coordinator has captured its shards, while the slow node has yet to reply.
        while pause_of_put(&client, &key, "held").await.is_none() {
            assert!(!is_open.get(), "the cut held no put");
        }
        client.put(key.clone(), "late").await.unwrap();
        assert!(!is_open.get(), "the first cut must still be running");
        client.snapshot().await.unwrap()
    };
    let (first, second) = join!(Box::pin(first), Box::pin(second));
    assert_ne!(first.get(key.clone()).await.unwrap().value.unwrap(), "late");
    assert_eq!(second.get(key).await.unwrap().value.unwrap(), "late");
}

#[tokio::test(start_paused = true)]
async fn failed_attempt_leaves_no_cut_behind() {
    let (cluster, client) = start().await;
    let key = slow_down_one_node(&cluster, &client, ms(40)).await;
    let coordinator = (1..).zip(&cluster.keys).find(|(_, led)| **led == key).unwrap().0;
    let slow = coordinator % 3 + 1;
    let has_cut = async |node| cluster.metric(node, "annulus_snapshot_cuts", "").await > 0;
    let capturing = async {
        // The coordinator captures its shards and resumes writes. The slow node follows after 40 ms.
        while pause_of_put(&client, &key, "").await.is_none() {}
        sleep(ms(55)).await;
    };
    select! {
        biased;
        () = Box::pin(capturing) => {}
        _ = client.snapshot().ttl(ms(300_000)).into_future() => panic!("the attempt has ended"),
    }
    // Its reply is lost, and so is the first request to close.
    cluster.world.cut(host(coordinator), host(slow), Cut::Reset);
    sleep(ms(2_000)).await;
    assert!(!has_cut(coordinator).await, "the coordinator must have closed its part");
    assert!(has_cut(slow).await, "the slow node must have captured its part");
    cluster.world.heal_all();
    until("the slow node has closed its part", async || !has_cut(slow).await).await;
}

#[tokio::test(start_paused = true)]
async fn cuts_with_a_slow_node_pause_writes_for_a_hundredth_of_the_time() {
    const LENGTH: Duration = ms(60_000);
    let (cluster, client) = start().await;
    let key = slow_down_one_node(&cluster, &client, ms(110)).await;
    let (opened, mut pauses) = (Cell::new(0), Vec::new());
    let writing = async {
        let began = Instant::now();
        while began.elapsed() < LENGTH {
            pauses.extend(pause_of_put(&client, &key, "").await);
            sleep(ms(50)).await;
        }
    };
    select! {
        biased;
        () = Box::pin(writing) => {}
        () = Box::pin(open_in_loops(&client, &opened)) => unreachable!(),
    }
    assert!(pauses.len() >= 2, "the slow node must prolong several cuts: {pauses:?}");
    let limit = LENGTH / 100 + ms(2_000) + *pauses.iter().max().unwrap();
    assert!(pauses.iter().sum::<Duration>() <= limit, "{pauses:?} exceed {limit:?}");
}

#[tokio::test(start_paused = true)]
async fn backups_and_marks_succeed_while_clients_open_snapshots() {
    let (_cluster, client) = start().await;
    let opened = Cell::new(0);
    let cutting = async {
        let marks = client.marks();
        // Cuts follow each other at once, so some of them meet those of the snapshots.
        while opened.get() < 40 {
            Box::pin(Box::pin(client.backup()).await.unwrap().release()).await;
            until("a mark succeeds", async || Box::pin(marks.take()).await.is_ok()).await;
        }
    };
    select! {
        biased;
        () = Box::pin(cutting) => {}
        () = Box::pin(open_in_loops(&client, &opened)) => unreachable!(),
        () = sleep(ms(60_000)) => panic!("only {} snapshots were opened", opened.get()),
    }
}
