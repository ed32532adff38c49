//! Snapshots on real nodes, through the client library, stubs, HTTP and `kvctl`.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::{
    Bytes, Client, Consistency, Error, ErrorKind, KeyRange, Mode, Scan, Snapshot,
};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::AsyncReadExt as _;

use crate::http_kv::Curl;
use crate::support::{
    channel, connect, kvctl, kvctl_command, signal, start_with_shards, with_default_signals,
};

/// Longer than any wait, so that only a close can end a snapshot in time.
const MAX_TTL: Duration = Duration::from_secs(300);

type Model = BTreeMap<Bytes, Bytes>;

async fn start(nodes: u16, engine: &str) -> (Cluster, Client, Model) {
    let variables = [("ANNULUS_HTTP_KV".to_owned(), "true".to_owned())].into();
    let layout = Layout { nodes, engine: engine.to_owned(), variables, ..Layout::default() };
    let cluster = start_with_shards("snapshots", &layout, 8).await;
    let client = connect(&cluster).await;
    let model: Model =
        (0..60).map(|index| (format!("k/{index:02}").into(), "old".into())).collect();
    client.put_many(model.clone()).await.unwrap();
    (cluster, client, model)
}

async fn change_everything(client: &Client) {
    client.put_many((30..90).map(|index| (format!("k/{index:02}"), "new"))).await.unwrap();
    client.delete_range(KeyRange::prefix("k/0")).await.unwrap();
}

async fn list(scan: Scan) -> Result<Vec<(Bytes, Bytes)>, Error> {
    scan.stream().map_ok(|entry| (entry.key, entry.value)).try_collect().await
}

async fn assert_reads(snapshot: &Snapshot, model: &Model) {
    let mut expected: Vec<_> = model.clone().into_iter().collect();
    assert_eq!(list(snapshot.scan(KeyRange::prefix("k/"))).await.unwrap(), expected);
    expected.reverse();
    assert_eq!(list(snapshot.scan(KeyRange::prefix("k/")).reverse()).await.unwrap(), expected);
    for range in [KeyRange::all(), KeyRange::prefix("k/")] {
        assert_eq!(snapshot.count(range).await.unwrap().count, model.len() as u64);
    }
    for key in ["k/00", "k/30", "k/89"] {
        let found = snapshot.get(key).await.unwrap();
        assert_eq!(found.value.as_ref(), model.get(key.as_bytes()), "{key}");
        assert_eq!(found.receipt.mode, Mode::Any);
    }
}

#[track_caller]
fn assert_field(kind: &ErrorKind, expected: &str) {
    assert!(matches!(kind, ErrorKind::BadRequest { field, .. } if field == expected), "{kind:?}");
}

async fn wait_for_no_cuts(cluster: &Cluster) {
    for node in cluster.nodes() {
        let is_free =
            || async { cluster.metric(node, "annulus_snapshot_cuts").await.unwrap() == 0 };
        wait_until("the node has no cut", READY, is_free).await.unwrap();
    }
}

#[tokio::test]
async fn snapshot_keeps_its_state_on_every_engine_until_it_ends() {
    for engine in ["fjall", "sled", "memory"] {
        let (cluster, client, model) = start(1, engine).await;
        let snapshot = client.snapshot().ttl(MAX_TTL).await.unwrap();
        change_everything(&client).await;
        assert_reads(&snapshot, &model).await;

        let pending = snapshot.scan(KeyRange::prefix("k/"));
        drop(snapshot);
        assert_eq!(list(pending).await.unwrap().len(), model.len(), "a scan keeps it open");
        wait_for_no_cuts(&cluster).await;
    }
}

#[tokio::test]
async fn snapshot_is_served_on_every_way_in_and_ends_with_its_node() {
    let (mut cluster, client, model) = start(3, "fjall").await;
    let builder = Client::builder().endpoints([cluster.endpoint(2)]).deadline(READY);
    let forwarding = Box::pin(builder.forwarding().connect()).await.unwrap();
    let curl = Curl { addr: cluster.http(3), tls: None };
    let (direct, forwarded, opened) = tokio::join!(
        client.snapshot().ttl(MAX_TTL).into_future(),
        forwarding.snapshot().ttl(MAX_TTL).into_future(),
        curl.call("POST", "snapshot?ttl=5m", "", b""),
    );
    let (direct, forwarded) = (direct.unwrap(), forwarded.unwrap());
    let token = opened.json()["snapshot"].as_str().unwrap().to_owned();
    change_everything(&client).await;
    assert_reads(&direct, &model).await;
    assert_reads(&forwarded, &model).await;
    Box::pin(misuse_is_refused(&client, &direct, &forwarded)).await;
    Box::pin(stubs_read_only_with_both_fields(&cluster, &token)).await;
    Box::pin(http_reads_until_it_closes(&curl, &token)).await;

    let listed = kvctl(&cluster, "scan k/ --snapshot --limit 2 -o json").await;
    assert_eq!((listed.json()[0]["key"].as_str(), listed.stderr.as_str()), (Some("k/10"), ""));
    kvctl(&cluster, "scan --snapshot --consistency ap").await.assert(2, "cannot be used with");
    forwarded.close().await.unwrap();

    let missed = client.snapshot().ttl(MAX_TTL).await.unwrap();
    let paused = missed.get("k/30").await.unwrap().receipt.node.0 as u16;
    cluster.pause(paused).unwrap();
    missed.close().await.unwrap();
    cluster.resume(paused).unwrap();
    let has_closed =
        || async { cluster.metric(paused, "annulus_snapshot_cuts").await.unwrap() <= 1 };
    wait_until("the node that was paused has closed the snapshot", READY, has_closed)
        .await
        .unwrap();

    let keeper = direct.get("k/30").await.unwrap().receipt.node.0 as u16;
    cluster.kill(keeper).unwrap();
    let error = direct.get("k/30").deadline(Duration::from_secs(1)).await.unwrap_err();
    assert!(!error.is_snapshot_ended(), "nobody knows yet that the node has lost it: {error}");
    let without_it = client.snapshot().await.unwrap();
    assert_eq!(without_it.get("k/30").await.unwrap().value.unwrap(), "new");
    cluster.start_node(keeper).unwrap();
    let error = direct.get("k/30").await.unwrap_err();
    assert!(error.is_snapshot_ended() && error.to_string().contains("restarted"), "{error}");
    drop((direct, without_it));
    wait_for_no_cuts(&cluster).await;
}

#[tokio::test]
async fn interrupted_scan_closes_its_snapshot_although_its_output_is_blocked() {
    let (cluster, client, _) = start(1, "fjall").await;
    client.put("large", vec![b'x'; 1 << 20]).await.unwrap();
    let command =
        with_default_signals(&kvctl_command(&cluster.endpoints(), ["scan", "--snapshot"]));
    let mut command = tokio::process::Command::from(command);
    let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut stdout = child.stdout.take().unwrap();
    stdout.read_u8().await.unwrap();
    signal(&child, Signal::INT);
    assert_eq!(child.wait().await.unwrap().code(), Some(130));
    assert_eq!(cluster.metric(1, "annulus_snapshot_cuts").await.unwrap(), 0);
}

async fn misuse_is_refused(client: &Client, snapshot: &Snapshot, other: &Snapshot) {
    assert_field(&snapshot.get("k").strict(true).await.unwrap_err().kind, "strict");
    let live = snapshot.scan(KeyRange::all()).consistency(Consistency::Linearizable);
    assert_field(&list(live).await.unwrap_err().kind, "consistency");
    for ttl in [Duration::ZERO, Duration::from_secs(301)] {
        assert_field(&client.snapshot().ttl(ttl).await.unwrap_err().kind, "ttl_ms");
    }
    let page = snapshot.scan(KeyRange::all()).limit(1).pages().try_next().await.unwrap().unwrap();
    let token = page.next_page_token.unwrap();
    for elsewhere in [client.scan(KeyRange::all()), other.scan(KeyRange::all())] {
        assert_field(
            &list(elsewhere.page_token(token.clone())).await.unwrap_err().kind,
            "page_token",
        );
    }
    let many = client.txn_get((0..1_001).map(|index| index.to_string())).await.unwrap_err();
    assert!(many.to_string().contains("snapshot"), "{many}");
}

async fn stubs_read_only_with_both_fields(cluster: &Cluster, token: &str) {
    let header = |consistency: v1::Consistency, snapshot: &str| {
        let (consistency, snapshot) = (consistency.into(), snapshot.to_owned());
        Some(v1::RequestHeader { consistency, snapshot, ..Default::default() })
    };
    let valid = header(v1::Consistency::Snapshot, token);
    for node in cluster.nodes() {
        let mut kv = KvClient::new(channel(&cluster.endpoint(node)).await);
        let get = v1::GetRequest { header: valid.clone(), key: "k/00".into() };
        assert_eq!(kv.get(get).await.unwrap().into_inner().value, "old");
    }
    let mut kv = KvClient::new(channel(&cluster.endpoint(1)).await);
    let mut refusals = Vec::new();
    for header in [
        header(v1::Consistency::Snapshot, ""),
        header(v1::Consistency::Linearizable, token),
        header(v1::Consistency::Snapshot, &token[1..]),
    ] {
        refusals.push(kv.get(v1::GetRequest { header, key: "k/30".into() }).await.unwrap_err());
    }
    let keys = vec![Bytes::from("k/30")];
    let multi_get = v1::MultiGetRequest { header: valid.clone(), keys, ..Default::default() };
    refusals.push(kv.multi_get(multi_get).await.unwrap_err());
    let put = v1::PutRequest { header: valid, key: "k/30".into(), ..Default::default() };
    refusals.push(kv.put(put).await.unwrap_err());
    for status in refusals {
        assert_field(&error_of(&status).kind, "header.snapshot");
    }
}

async fn http_reads_until_it_closes(curl: &Curl, token: &str) {
    let call = async |method, path: &str| {
        curl.call(method, &format!("{path}snapshot={token}"), "", b"").await
    };
    assert_eq!(call("GET", "kv/k/00?").await.status, 200);
    assert_eq!(call("GET", "kv/k/89?").await.status, 404);
    let page = call("GET", "kv?prefix=k/&reverse&limit=1&").await.json();
    assert_eq!(page["entries"][0]["key"], "k/59");
    let next = format!("kv?prefix=k/&reverse&page={}&", page["next_page"].as_str().unwrap());
    for _ in 0..2 {
        assert_eq!(call("GET", &next).await.json()["entries"][0]["key"], "k/58");
    }
    for (method, path) in [("GET", "kv/k/00?consistency=ap&"), ("DELETE", "kv/k/30?")] {
        assert_eq!(call(method, path).await.status, 400, "{method} {path}");
    }
    assert_eq!(curl.call("GET", "kv/k/00?snapshot=", "", b"").await.status, 400);
    for _ in 0..2 {
        assert_eq!(call("DELETE", "snapshot?").await.status, 200);
    }
    for path in ["kv/k/00?", "kv?prefix=k/&"] {
        let ended = call("GET", path).await;
        assert_eq!((ended.status, &ended.json()["field"]), (410, &Value::from("snapshot")));
    }
}

#[tokio::test]
async fn snapshots_have_the_right_total_and_every_earlier_write_during_transfers() {
    const ACCOUNTS: usize = 40;
    let (_cluster, client, _) = start(3, "fjall").await;
    let account = |index| format!("account/{index}");
    client.put_many((0..ACCOUNTS).map(|index| (account(index), "100"))).await.unwrap();
    let is_done = AtomicBool::new(false);
    let transfer = async |seed| {
        let mut rng = fastrand::Rng::with_seed(seed);
        while !is_done.load(Ordering::Relaxed) {
            let from = rng.usize(..ACCOUNTS);
            let to = (from + rng.usize(1..ACCOUNTS)) % ACCOUNTS;
            client.txn().incr(account(from), -7).incr(account(to), 7).await.unwrap();
        }
    };
    let audit = async |auditor: usize| {
        // The calls arrive while the cuts for others are being taken.
        for round in 0..2 {
            let (key, written) = (format!("auditor/{auditor}"), round.to_string());
            client.put(key.clone(), written.clone()).await.unwrap();
            let snapshot = client.snapshot().await.unwrap();
            assert_eq!(snapshot.get(key).await.unwrap().value.unwrap(), written);
            let balances = list(snapshot.scan(KeyRange::prefix("account/"))).await.unwrap();
            let balance = |value: &[u8]| str::from_utf8(value).unwrap().parse::<i64>().unwrap();
            let total: i64 = balances.iter().map(|(_, value)| balance(value)).sum();
            assert_eq!(total, 100 * ACCOUNTS as i64);
        }
    };
    let audits = async {
        join_all((0..8).map(audit)).await;
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(join_all((0..2).map(transfer)), audits);
}
