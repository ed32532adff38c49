//! Watches through the client library, plain gRPC stubs and `kvctl`.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use annulus_client::{Change, ChangeKind, Client, ErrorKind, Revision, WatchEvent, Watcher};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::watch_client::WatchClient;
use annulus_proto::v1::watch_command::Command;
use annulus_types::token_of;
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::timeout;
use tonic::Streaming;

use crate::support::{channel, connect, program, start_with_shards};

const MIB: usize = 1024 * 1024;

async fn start(nodes: u16) -> (Cluster, Client) {
    let cluster = Cluster::start_with_lanes(program(), nodes, "watch", 1).await.unwrap();
    let client = connect(&cluster).await;
    (cluster, client)
}

async fn next(watcher: &mut Watcher) -> WatchEvent {
    timeout(READY, watcher.next()).await.unwrap().unwrap()
}

async fn change(watcher: &mut Watcher) -> Change {
    match next(watcher).await {
        WatchEvent::Change(change) => change,
        other => panic!("expected a change, got {other:?}"),
    }
}

/// The changes of all writes that have been acknowledged.
async fn drain(watcher: &mut Watcher) -> Vec<Change> {
    let (id, mut changes) = (watcher.request_progress(), Vec::new());
    loop {
        match next(watcher).await {
            WatchEvent::Change(change) => changes.push(change),
            other => {
                assert_eq!(other, WatchEvent::Progress(id));
                return changes;
            }
        }
    }
}

/// Writes `count` keys, and returns them with their versions.
async fn fill(client: &Client, prefix: &str, count: u32) -> Vec<(Bytes, Revision)> {
    let put = |number| async move {
        let key = Bytes::from(format!("{prefix}{number:03}"));
        client.put(key.clone(), "v").await.map(|written| (key, written.version))
    };
    try_join_all((0..count).map(put)).await.unwrap()
}

/// Continues a watch of `prefix` in a new watcher, from the text of its position.
async fn resumed(client: &Client, prefix: &'static str, old: Watcher) -> Watcher {
    let position = old.position().to_string().parse().unwrap();
    client.watch_prefix(prefix).resume(position).await.unwrap()
}

#[tokio::test]
async fn every_change_arrives_once_through_a_leader_crash() {
    let (mut cluster, client) = start(3).await;
    let mut live = client.watch_prefix("a/").await.unwrap();
    let stopped = client.watch_prefix("a/").await.unwrap();
    let mut single = client.watch("a/007").await.unwrap();
    let mut written = fill(&client, "a/", 100).await;
    fill(&client, "b/", 20).await;
    let mut seen = vec![change(&mut live).await];

    let leader = cluster.leader_of(&client, "a/007").await.unwrap();
    let follower = cluster.endpoint(leader % 3 + 1);
    stubs_work_at_a_follower(&client, &follower).await;
    cluster.kill(leader).unwrap();
    written.extend(fill(&client, "a/", 100).await);
    written.sort();
    seen.extend(drain(&mut live).await);
    for mut seen in [seen, drain(&mut resumed(&client, "a/", stopped).await).await] {
        // The sort is stable, so it keeps the order in which the changes of one key arrived.
        seen.sort_by(|a, b| a.key.cmp(&b.key));
        let seen: Vec<_> = seen.into_iter().map(|it| (it.key, it.version)).collect();
        assert_eq!(seen, written);
    }

    assert_eq!(drain(&mut single).await.len(), 2);
    client.put("a/0070", "a longer key").await.unwrap();
    client.delete("a/007").await.unwrap();
    client.put("a/007", "brief").ttl(Duration::from_millis(50)).await.unwrap();
    for kind in [ChangeKind::Delete, ChangeKind::Put, ChangeKind::Expire] {
        let change = change(&mut single).await;
        assert_eq!((change.kind, &change.key[..]), (kind, &b"a/007"[..]));
        assert_eq!(change.expires_in.is_some(), kind == ChangeKind::Put);
    }
}

async fn message<T>(replies: &mut Streaming<T>) -> T {
    timeout(READY, replies.message()).await.unwrap().unwrap().unwrap()
}

/// `endpoint` does not lead the key `a/007`, and so not the tag `{a/007}` either.
async fn stubs_work_at_a_follower(client: &Client, endpoint: &str) {
    let mut stub = WatchClient::new(channel(endpoint).await);
    client.put("{a/007}1", "old").await.unwrap();
    let request = v1::WatchRequest { key: "{a/007}".into(), prefix: true, ..Default::default() };
    let listing = v1::WatchRequest { initial: true, ..request.clone() };
    let mut replies = stub.watch(stream::iter([listing])).await.unwrap().into_inner();
    let mut reply = message(&mut replies).await;
    assert!(reply.events.is_empty() && !reply.position.is_empty());
    let mut listed = Vec::new();
    while !reply.synced {
        reply = message(&mut replies).await;
        listed.extend(reply.events.iter().map(|it| (it.value.clone(), it.initial)));
    }
    assert_eq!(listed, [(Bytes::from("old"), true)]);
    drop(replies);

    // The stub's default limit of 4 MiB applies to the replies. Without an operation id, a busy machine has the whole
    // deadline for one attempt at this batch.
    let patient = Client::builder().endpoints([endpoint]).deadline(READY).exactly_once(false);
    let patient = patient.connect().await.unwrap();
    let batch =
        (0..5).fold(patient.batch(), |batch, n| batch.put(format!("{{a/007}}{n}"), vec![n; MIB]));
    batch.await.unwrap();
    let resume = v1::WatchRequest { position: reply.position, ..request };
    let progress = v1::WatchRequest { progress: 9, ..Default::default() };
    let mut replies = stub.watch(stream::iter([resume, progress])).await.unwrap().into_inner();
    let (mut more, mut progress) = (Vec::new(), 0);
    while progress != 9 {
        let reply = message(&mut replies).await;
        more.extend(reply.events.iter().map(|it| it.more));
        progress = reply.progress;
    }
    assert_eq!(more, [true, true, true, true, false]);

    // The follower relays this part, and the leader finds that its cursor is ahead of the shard.
    let part = v1::WatchPart {
        key: "a/007".into(),
        tokens: vec![token_of(b"a/007").0],
        cursors: vec![v1::WatchCursor { revision: Some(1 << 40), ..Default::default() }],
        ..Default::default()
    };
    let commands = vec![v1::WatchCommand { part: 1, command: Some(Command::Open(part)) }];
    let requests = stream::iter([v1::WatchShardsRequest { commands, share_updates: false }]);
    let mut replies = stub.watch_shards(requests).await.unwrap().into_inner();
    let error = loop {
        if let Some(update) = message(&mut replies).await.updates.pop() {
            break annulus_types::Error::from(update.error.unwrap());
        }
    };
    assert_eq!(error.kind, ErrorKind::HistoryLost);

    let refused = stub.watch(stream::iter([v1::WatchRequest::default()])).await.unwrap_err();
    assert!(
        matches!(error_of(&refused).kind, ErrorKind::BadRequest { field, .. } if field == "key")
    );
}

#[tokio::test]
async fn listings_large_writes_and_old_positions() {
    let (cluster, client) = start(1).await;
    listing_is_exact_despite_writes_and_interruptions(&client).await;
    unread_watchers_delay_nobody(&client).await;
    kvctl_prints_changes_and_resumes_from_its_file(&cluster, &client).await;

    let mut running = client.watch("k").await.unwrap();
    let old = running.position();
    let refused = client.watch("other").resume(old.clone()).await.unwrap_err();
    assert!(matches!(refused.kind, ErrorKind::BadRequest { field, .. } if field == "position"));
    // Advancing a shard, as a restore does, discards its history.
    let advance =
        v1::AdvanceRequest { header: None, token: token_of(b"k").0, min_revision: 1 << 30 };
    KvClient::new(channel(&cluster.endpoint(1)).await).advance(advance).await.unwrap();
    for watcher in [&mut running, &mut client.watch("k").resume(old).await.unwrap()] {
        let error = timeout(READY, watcher.next()).await.unwrap().unwrap_err();
        assert_eq!(error.kind, ErrorKind::Compacted { oldest: Revision(1 << 30) });
        assert_eq!(watcher.next().await, Err(error));
    }
}

async fn listing_is_exact_despite_writes_and_interruptions(client: &Client) {
    let mut expected: BTreeMap<_, _> = fill(client, "l/", 150).await.into_iter().collect();
    expected.extend(fill(client, "l/{one}", 50).await);
    let mut watcher = client.watch_prefix("l/").initial().await.unwrap();
    let mut copy = BTreeMap::new();
    let mut apply = |change: Change| match change.kind {
        ChangeKind::Put => {
            let old = copy.insert(change.key, change.version);
            assert!(old.is_none_or(|old| !change.is_initial && old < change.version));
        }
        _ => assert!(copy.remove(&change.key).is_some(), "{change:?} was never listed"),
    };
    let mut count = 0;
    while let WatchEvent::Change(change) = next(&mut watcher).await {
        apply(change);
        count += 1;
        if count % 40 == 0 && count <= 200 {
            let (deleted, _) = expected.pop_last().unwrap();
            client.delete(deleted).await.unwrap();
            expected.extend(fill(client, "l/", 10).await);
            watcher = resumed(client, "l/", watcher).await;
        }
    }
    drain(&mut watcher).await.into_iter().for_each(apply);
    assert_eq!(copy, expected);
}

async fn unread_watchers_delay_nobody(client: &Client) {
    // Together, these watchers are owed several times the connection's HTTP/2 window.
    let unread = (0..20).map(|_| client.watch_prefix("{big}").into_future());
    let mut unread = try_join_all(unread).await.unwrap();
    let mut fast = client.watch_prefix("{big}").await.unwrap();
    let batch =
        (0..3).fold(client.batch(), |batch, n| batch.put(format!("{{big}}{n}"), vec![n; MIB]));
    batch.await.unwrap();
    assert_eq!(drain(&mut fast).await.len(), 3);
    assert_eq!(client.get("{big}2").await.unwrap().value.unwrap().len(), MIB);

    let mut slow = unread.pop().unwrap();
    let mut changes = vec![change(&mut slow).await];
    changes.extend(drain(&mut resumed(client, "{big}", slow).await).await);
    let changes: Vec<_> = changes.iter().map(|it| (it.value[0], it.ends_revision)).collect();
    assert_eq!(changes, [(0, false), (1, false), (2, true)]);
}

async fn kvctl_prints_changes_and_resumes_from_its_file(cluster: &Cluster, client: &Client) {
    let spawn = || {
        let mut command = tokio::process::Command::new(program());
        command.args(["kvctl", "--endpoints", &cluster.endpoint(1), "-o", "jsonl", "watch"]);
        command.args(["--prefix", "c/", "--initial", "--limit", "2", "--position-file"]);
        command.arg(cluster.path().join("position")).stdout(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().unwrap();
        (BufReader::new(child.stdout.take().unwrap()).lines(), child)
    };
    let parse = |line: Option<String>| serde_json::from_str::<Value>(&line.unwrap()).unwrap();
    let version = client.put("c/1", "a").await.unwrap().version.0;
    let (mut lines, mut child) = spawn();
    for expected in [
        json!({ "type": "ready" }),
        json!({ "type": "put", "key": "c/1", "value": "a", "version": version, "initial": true }),
        json!({ "type": "synced" }),
    ] {
        assert_eq!(parse(timeout(READY, lines.next_line()).await.unwrap().unwrap()), expected);
    }
    client.put("c/1", "b").await.unwrap();
    assert!(timeout(READY, child.wait()).await.unwrap().unwrap().success());

    let deleted = client.delete("c/1").await.unwrap().receipt.revision.0;
    let version = client.put("c/1", "c").await.unwrap().version.0;
    let (mut lines, _child) = spawn();
    for expected in [
        json!({ "type": "ready" }),
        json!({ "type": "delete", "key": "c/1", "version": deleted }),
        json!({ "type": "put", "key": "c/1", "value": "c", "version": version }),
    ] {
        assert_eq!(parse(timeout(READY, lines.next_line()).await.unwrap().unwrap()), expected);
    }
}

#[tokio::test]
async fn small_node_serves_2500_forwarded_watches() {
    let layout = Layout { nodes: 1, flags: vec!["--memory=128MiB".into()], ..Layout::default() };
    let cluster = start_with_shards("watch", &layout, 4).await;
    let mut open = Vec::new();
    for _ in 0..25 {
        let stub = WatchClient::new(channel(&cluster.endpoint(1)).await);
        let watch = async |_| {
            let request = v1::WatchRequest { key: "config".into(), ..Default::default() };
            let mut replies =
                stub.clone().watch(stream::iter([request])).await.unwrap().into_inner();
            message(&mut replies).await;
            replies
        };
        open.extend(join_all((0..100).map(watch)).await);
    }
    connect(&cluster).await.put("config", "new").await.unwrap();
    for replies in &mut open {
        while message(replies).await.events.is_empty() {}
    }
}
