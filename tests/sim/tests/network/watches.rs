//! Watches at nodes that cannot reach a leader, watchers of the same keys, and watchers that are not read.

use annulus_client::{Client, WatchEvent, Watcher};
use annulus_node::MemoryBudget;
use annulus_proto::v1;
use annulus_proto::v1::watch_client::WatchClient;
use annulus_simulated::Cut;
use annulus_types::{ErrorKind, NodeId, token_of};
use futures_util::future::{join_all, try_join_all};
use futures_util::stream;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::cluster::{CLIENT, Cluster, addr, host, until};
use super::ms;
use super::wan::{Destination, Wan};

const MIB: usize = 1 << 20;

type Replies = Streaming<v1::WatchReply>;

async fn connect(cluster: &Cluster, id: u8) -> Channel {
    annulus_peers::channel(&cluster.env(CLIENT), &addr(id)).await.unwrap()
}

fn prefix(key: &str, position: &str) -> v1::WatchRequest {
    let (key, position) = (key.to_owned().into(), position.to_owned());
    v1::WatchRequest { key, prefix: true, position, ..Default::default() }
}

async fn open(channel: &Channel, request: v1::WatchRequest) -> Result<Replies, Status> {
    Ok(WatchClient::new(channel.clone()).watch(stream::iter([request])).await?.into_inner())
}

async fn reply(replies: &mut Replies) -> Result<v1::WatchReply, Status> {
    timeout(ms(20_000), replies.message()).await.unwrap().map(Option::unwrap)
}

/// The status that the node ended a stream with. tonic reports its own `error` instead if that interrupts a message.
async fn sent_status<T>(replies: &mut Streaming<T>, error: Status) -> Status {
    if error.code() != Code::Internal {
        return error;
    }
    let trailers = replies.trailers().await.unwrap().unwrap();
    Status::from_header_map(&trailers.into_headers()).unwrap()
}

/// Reads until the stream fails, and returns the replies before that.
async fn until_unavailable(replies: &mut Replies) -> Vec<v1::WatchReply> {
    let mut all = Vec::new();
    loop {
        match reply(replies).await {
            Ok(reply) => all.push(reply),
            Err(status) => {
                assert_eq!(status.code(), Code::Unavailable, "{status}");
                return all;
            }
        }
        assert!(all.len() < 5, "the stream does not end");
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_is_cut_off_ends_its_watches_but_an_election_does_not() {
    for (outgoing, incoming) in [(true, true), (true, false), (false, true)] {
        let cluster = Cluster::with_timing(1).start().await;
        let (cut_off, healthy) = (connect(&cluster, 1).await, connect(&cluster, 2).await);
        let key = |index: usize, position: &str| v1::WatchRequest {
            prefix: false,
            ..prefix(&cluster.keys[index], position)
        };
        let mut elsewhere = open(&healthy, prefix("k", "")).await.unwrap();
        let mut streams = Vec::new();
        for request in [key(0, ""), prefix("k", ""), key(1, "")] {
            streams.push(open(&cut_off, request).await.unwrap());
        }
        let position = reply(&mut streams[2]).await.unwrap().position;
        for other in [2, 3] {
            let directions = [(outgoing, 1, other), (incoming, other, 1)];
            for (_, from, to) in directions.into_iter().filter(|(is_cut, ..)| *is_cut) {
                cluster.world.cut_one_way(host(from), host(to), Cut::Hold);
            }
        }
        // If node 1 can still receive, node 2 goes on serving the open watch of its own key.
        let mut served = streams.split_off(if incoming { 3 } else { 2 });
        let cut = Instant::now();
        join_all(streams.iter_mut().map(until_unavailable)).await;
        assert!(cut.elapsed() < ms(10_000), "{:?}", cut.elapsed());
        for request in [key(1, ""), key(1, &position)] {
            assert_eq!(open(&cut_off, request).await.unwrap_err().code(), Code::Unavailable);
        }

        let client = cluster.client(2).await;
        client.put(cluster.keys[1].clone(), "new").await.unwrap();
        let mut resumed = open(&healthy, key(1, &position)).await.unwrap();
        for replies in served.iter_mut().chain([&mut resumed, &mut elsewhere]) {
            while reply(replies).await.unwrap().events.is_empty() {}
        }
    }
}

/// Starts three nodes whose groups have one replica each. Also returns a function that finds a key on node 1 by prefix.
async fn start_unreplicated(cluster: &Cluster) -> (Client, impl Fn(&str) -> String) {
    for id in 1..=3 {
        cluster.start_node(id, &[1, 2, 3]).await;
    }
    let client = cluster.client(1).await;
    until("bootstrap", async || client.init(8, 1, 1).await.is_ok()).await;
    until("all groups work", async || client.watch_prefix("k").await.is_ok()).await;
    let table = client.routes().await.unwrap();
    let home = move |key: &String| {
        table.group(table.shard_of(token_of(key.as_bytes())).unwrap().group).unwrap().home
    };
    let key_at = move |name: &str| {
        (0..1_000).map(|n| format!("{name}{n}")).find(|key| home(key) == NodeId(1)).unwrap()
    };
    (client, key_at)
}

#[tokio::test(start_paused = true)]
async fn watches_that_cannot_start_give_their_memory_to_others() {
    let cluster = Cluster { memory: MemoryBudget::of(64 << 20), ..Cluster::default() };
    let (client, key_at) = start_unreplicated(&cluster).await;
    client.put(key_at("k"), vec![0; MIB]).await.unwrap();
    let channel = connect(&cluster, 2).await;
    cluster.freeze(3);
    let listing = v1::WatchRequest { initial: true, ..prefix("k", "") };
    let starting = join_all((0..4).map(|_| open(&channel, listing.clone())));
    let healthy = async {
        sleep(ms(500)).await;
        let request =
            v1::WatchRequest { key: key_at("k").into(), prefix: false, ..listing.clone() };
        let mut replies = open(&channel, request).await.unwrap();
        while reply(&mut replies).await.unwrap().events.is_empty() {}
    };
    let (ends, served) = tokio::join!(starting, timeout(ms(3_000), healthy));
    served.unwrap();
    let mut ends = ends.into_iter().map(Result::unwrap_err);
    assert!(ends.any(|end| end.message().contains("limit of 4 MiB")));
}

#[tokio::test(start_paused = true)]
async fn prefix_watch_delivers_the_other_groups_while_one_is_down() {
    let cluster = Cluster::default();
    let (client, key_at) = start_unreplicated(&cluster).await;
    let channels = [connect(&cluster, 1).await, connect(&cluster, 2).await];
    let mut replies = open(&channels[0], prefix("k", "")).await.unwrap();
    let mut position = reply(&mut replies).await.unwrap().position;
    cluster.freeze(3);
    until_unavailable(&mut replies).await;

    for (channel, is_watched) in channels.iter().cycle().zip([true, false, true]) {
        let written = client.put(key_at(if is_watched { "k" } else { "other" }), "v").await;
        let resumed = Instant::now();
        let mut replies = open(channel, prefix("k", &position)).await.unwrap();
        assert!(resumed.elapsed() < ms(1_500));
        let all = until_unavailable(&mut replies).await;
        assert!(resumed.elapsed() >= ms(5_000), "the caller would reconnect in a tight loop");
        let versions: Vec<_> = all[1..].iter().map(|reply| reply.events[0].version).collect();
        assert_eq!(versions, Vec::from_iter(is_watched.then_some(written.unwrap().version.0)));
        // Even without events, the position must not fall behind the history.
        assert_ne!(all.last().unwrap().position, position);
        position.clone_from(&all.last().unwrap().position);
    }
}

#[tokio::test(start_paused = true)]
async fn relayed_watch_leaves_a_node_that_is_cut_off() {
    let cluster = Cluster::with_timing(1).start().await;
    let writer = cluster.client(3).await;
    for relay in [1, 2] {
        let wan = Wan::to(&cluster);
        wan.shape().addresses.insert(addr(3), Destination::Refusal);
        let client = wan.client().endpoints([addr(1), addr(2)]).connect().await.unwrap();
        let mut watcher = client.watch(cluster.keys[2].clone()).await.unwrap();
        for other in (1..=3).filter(|other| *other != relay) {
            cluster.world.cut(host(relay), host(other), Cut::Hold);
        }
        writer.put(cluster.keys[2].clone(), "v").await.unwrap();
        timeout(ms(20_000), watcher.next()).await.unwrap().unwrap();
        cluster.world.heal_all();
        sleep(ms(5_000)).await;
    }
}

/// The sizes of the values that a watcher lists.
async fn listed(watcher: &mut Watcher) -> Vec<usize> {
    let mut sizes = Vec::new();
    while let WatchEvent::Change(change) = watcher.next().await.unwrap() {
        sizes.push(change.value.len());
    }
    sizes
}

async fn list(client: &Client, key: &str) -> Watcher {
    client.watch_prefix(key.to_owned()).initial().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn unread_watchers_give_their_memory_to_those_that_are_read() {
    let cluster = Cluster { memory: MemoryBudget::of(64 << 20), ..Cluster::default() };
    let cluster = cluster.start().await;
    let (client, tag) = (cluster.client(1).await, format!("{{{}}}", cluster.keys[0]));
    for n in 0..2 {
        client.put(format!("{tag}{n}"), vec![n; MIB]).await.unwrap();
    }
    let listing = v1::WatchRequest { initial: true, ..prefix(&tag, "") };
    let mut small = client.watch(cluster.keys[0].clone()).await.unwrap();

    // Together, the unread watchers of each kind are owed more than their connection's window and the budget.
    let stalled = connect(&cluster, 2).await;
    let unread = try_join_all((0..16).map(|_| open(&stalled, listing.clone()))).await.unwrap();
    let part = v1::WatchPart {
        key: listing.key.clone(),
        prefix: true,
        tokens: vec![token_of(tag.as_bytes()).0],
        cursors: vec![v1::WatchCursor { listing: Some(Default::default()), ..Default::default() }],
        ..Default::default()
    };
    let command = Some(v1::watch_command::Command::Open(part));
    let commands = (0..16).map(|part| v1::WatchCommand { part, command: command.clone() });
    let requests = stream::iter([v1::WatchShardsRequest {
        commands: commands.collect(),
        share_updates: false,
    }]);
    let mut session = WatchClient::new(connect(&cluster, 1).await);
    let mut session = session.watch_shards(requests).await.unwrap().into_inner();
    let wan = Wan::to(&cluster);
    wan.shape().addresses.extend([1, 3].map(|id| (addr(id), Destination::Refusal)));
    let relayed = wan.client().endpoints([addr(2)]).connect().await.unwrap();
    let mut paused = join_all((0..4).map(|_| list(&relayed, &tag))).await;

    client.put(cluster.keys[0].clone(), "v").await.unwrap();
    timeout(ms(100), small.next()).await.unwrap().unwrap();
    let forwarding = Client::builder().env(cluster.env(CLIENT)).endpoints([addr(2)]);
    let forwarding = forwarding.forwarding().connect().await.unwrap();
    let read =
        [&client, &relayed, &forwarding].map(async |it| listed(&mut list(it, &tag).await).await);
    assert_eq!(timeout(ms(30_000), join_all(read)).await.unwrap(), [[MIB; 2]; 3]);

    let ends = join_all(unread.into_iter().map(async |mut replies| {
        loop {
            match reply(&mut replies).await {
                Ok(reply) if !reply.synced => {}
                Ok(_) => return None,
                Err(error) => return Some(sent_status(&mut replies, error).await),
            }
        }
    }));
    let mut ends: Vec<_> = ends.await.into_iter().flatten().collect();
    assert!(ends.len() >= 8, "only {} streams were ended", ends.len());
    let drained = async {
        loop {
            if let Err(error) = session.message().await {
                return sent_status(&mut session, error).await;
            }
        }
    };
    ends.push(timeout(ms(5_000), drained).await.unwrap());
    for end in ends {
        assert_eq!(end.code(), Code::Unavailable);
        assert!(end.message().contains("limit of 4 MiB, 1/16 of `memory`"), "{end}");
    }
    for watcher in &mut paused {
        assert_eq!(timeout(ms(30_000), listed(watcher)).await.unwrap(), [MIB; 2]);
    }
}

async fn next_version(watcher: &mut Watcher) -> u64 {
    loop {
        if let WatchEvent::Change(change) =
            timeout(ms(30_000), watcher.next()).await.unwrap().unwrap()
        {
            return change.version.0;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn equal_watchers_get_each_change_once_despite_an_unread_one_and_an_election() {
    let cluster = Cluster::with_timing(1).start().await;
    let (client, other) = (cluster.client(2).await, cluster.client(3).await);
    let key = &cluster.keys[0];
    let watches = [&client, &client, &other, &client].map(|it| it.watch(key.clone()).into_future());
    let mut watchers = try_join_all(watches).await.unwrap();
    let (mut unread, mut versions) = (watchers.pop().unwrap(), Vec::new());
    // New parts do not join a broadcast.
    sleep(ms(1_000)).await;
    for round in 0..12 {
        if round == 3 {
            let id = watchers[0].request_progress();
            let answer = timeout(ms(1_000), watchers[0].next()).await.unwrap();
            assert_eq!(answer.unwrap(), WatchEvent::Progress(id));
        } else if round == 9 {
            for peer in [2, 3] {
                cluster.world.cut(host(1), host(peer), Cut::Hold);
            }
            sleep(ms(10_000)).await;
        }
        // Six of these fill a window.
        let version = client.put(key.clone(), vec![0; 50_000]).await.unwrap().version.0;
        assert_eq!(join_all(watchers.iter_mut().map(next_version)).await, [version; 3]);
        versions.push(version);
    }
    for version in versions {
        assert_eq!(next_version(&mut unread).await, version);
    }
}

#[tokio::test(start_paused = true)]
async fn followers_full_disk_trims_unneeded_history_before_that_of_a_slow_watcher() {
    /// A quarter of the disk is its reserve.
    const DISK_BYTES: u64 = 64 << 20;
    const RESERVE_BYTES: u64 = DISK_BYTES / 4;

    let cluster = Cluster::with_timing(1).start().await;
    let client = cluster.client(1).await;
    let [abandoned, watched] = [&cluster.keys[0], &cluster.keys[1]];
    drop(client.watch(abandoned.clone()).await.unwrap());
    let mut slow = client.watch(watched.clone()).await.unwrap();
    for key in [abandoned, watched].repeat(20) {
        client.put(key.clone(), vec![0; 50_000]).await.unwrap();
    }
    let table = client.routes().await.unwrap();
    let largest_history = async |key: &String| {
        let shard = table.shard_of(token_of(key.as_bytes())).unwrap().id.0;
        let status = client.status(false).await.unwrap();
        let copies = status.nodes.iter().flat_map(|node| &node.shards);
        copies
            .filter(|copy| copy.shard == shard)
            .filter_map(|copy| copy.history_bytes)
            .max()
            .unwrap()
    };
    sleep(ms(35_000)).await;
    assert!(largest_history(abandoned).await > 1_000_000, "every disk has room");

    // Node 3 leads neither shard.
    let disk = cluster.disks.lock()[&3].clone();
    disk.set_space(RESERVE_BYTES * 7 / 4, DISK_BYTES);
    sleep(ms(15_000)).await;
    assert_eq!(largest_history(abandoned).await, 0);
    assert!(largest_history(watched).await > 200_000, "the slow watcher needs it");

    disk.set_space(RESERVE_BYTES * 5 / 4, DISK_BYTES);
    until("all history is trimmed", async || largest_history(watched).await == 0).await;
    let error = loop {
        if let Err(error) = timeout(ms(30_000), slow.next()).await.unwrap() {
            break error;
        }
    };
    assert!(matches!(error.kind, ErrorKind::Compacted { .. }), "{error}");
}
