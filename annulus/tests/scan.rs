//! Scans and counts on real nodes agree with a sorted map: through the client library, plain gRPC stubs and `kvctl`.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_client::{Client, Consistency, ErrorKind, KeyRange, Scan, ScanEntry, Session};
use annulus_harness::cluster::{Cluster, Layout};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_types::limits::{KEY_BYTES, VALUE_BYTES};
use bytes::Bytes;
use fastrand::Rng;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::support::{channel, kvctl, start_with_shards};

const TIMEOUT: Duration = Duration::from_secs(30);

type Model = BTreeMap<Bytes, Bytes>;

async fn start(name: &str, nodes: u16, engine: &str, shards: u32) -> (Cluster, Client) {
    let layout = Layout { nodes, lanes: 1, engine: engine.to_owned(), ..Layout::default() };
    let cluster = start_with_shards(name, &layout, shards).await;
    let client = Client::builder().endpoints(cluster.endpoints()).deadline(TIMEOUT).connect();
    (cluster, client.await.unwrap())
}

async fn load(session: &Session, model: &Model) {
    let puts = stream::iter(model).map(|(key, value)| session.put(key.clone(), value.clone()));
    let puts = puts.map(IntoFuture::into_future).buffer_unordered(16);
    puts.try_collect::<Vec<_>>().await.unwrap();
}

/// Text from a few parts, so that keys share prefixes, tags and delimiters, and include the extreme bytes.
fn random_text(rng: &mut Rng, parts: std::ops::Range<usize>) -> Bytes {
    let choices: [&[u8]; 7] = [b"a", b"b", b"/", b"/", b"{t}", b"\0", b"\xff"];
    let text = (0..rng.usize(parts)).flat_map(|_| choices[rng.usize(..choices.len())]);
    text.copied().collect()
}

/// The expected keys and values in ascending order. A common prefix has no value.
fn expected(model: &Model, range: &KeyRange, delimiter: &[u8]) -> Vec<(Bytes, Option<Bytes>)> {
    let skip = range.key_prefix().len();
    let entries = model.iter().filter(|(key, _)| range.contains(key)).map(|(key, value)| {
        let folds = |end: &usize| !delimiter.is_empty() && key[skip..*end].ends_with(delimiter);
        match (skip..=key.len()).find(folds) {
            Some(end) => (key.slice(..end), None),
            None => (key.clone(), Some(value.clone())),
        }
    });
    entries.collect::<BTreeMap<_, _>>().into_iter().collect()
}

/// Runs a scan as a series of scans with a limit, each continuing from the token of the one before.
async fn resumed(scan: Scan, limit: u64) -> Vec<(Bytes, Option<Bytes>)> {
    let (mut entries, mut token) = (Vec::new(), Some(Bytes::new()));
    while let Some(next) = token {
        let pages = scan.clone().limit(limit).page_token(next).pages();
        let pages: Vec<_> = pages.try_collect().await.unwrap();
        token = pages.last().unwrap().next_page_token.clone();
        let found: Vec<ScanEntry> = pages.into_iter().flat_map(|page| page.entries).collect();
        assert!(found.len() as u64 == limit || token.is_none() && (found.len() as u64) < limit);
        entries.extend(found.into_iter().map(|it| (it.key, (!it.is_prefix).then_some(it.value))));
    }
    entries
}

#[tokio::test]
async fn random_scans_and_counts_match_a_sorted_map_on_every_engine_and_shard_count() {
    for (seed, nodes, engine, shards) in
        [(1, 3, "fjall", 16), (2, 1, "sled", 1), (3, 1, "memory", 256)]
    {
        let (_cluster, client) = start("scan-model", nodes, engine, shards).await;
        let (rng, session) = (&mut Rng::with_seed(seed), client.session());
        let rows = (0..1_000).map(|n| (random_text(rng, 1..8), n.to_string().into()));
        let mut model: Model = rows.collect();
        model.insert(vec![0xff; KEY_BYTES].into(), Bytes::new());
        load(&session, &model).await;
        for key in model.keys().step_by(9).cloned().collect::<Vec<_>>() {
            session.delete(key.clone()).await.unwrap();
            model.remove(&key);
        }
        for case in 0..18 {
            let mut range = KeyRange::prefix(random_text(rng, 0..2)).from(random_text(rng, 0..3));
            if rng.u8(..3) == 0 {
                range = range.to(random_text(rng, 1..4));
            }
            let mode = rng.choice([Consistency::Linearizable, Consistency::Session]).unwrap();
            let count = session.count(range.clone()).consistency(mode.clone()).await.unwrap();
            assert_eq!(count.count, expected(&model, &range, b"").len() as u64, "{range:?}");

            let scan = session.scan(range.clone()).consistency(mode);
            let delimiter = rng.choice(["", "", "/", "a/"]).filter(|_| case % 3 != 0).unwrap_or("");
            let wanted = expected(&model, &range, delimiter.as_bytes());
            let limit = rng.u64(1..wanted.len() as u64 + 2).max(wanted.len() as u64 / 3);
            let mut found = match case % 3 {
                0 => resumed(scan.unordered(), limit).await,
                1 => resumed(scan.delimiter(delimiter), limit).await,
                _ => resumed(scan.delimiter(delimiter).reverse(), limit).await,
            };
            match case % 3 {
                0 => found.sort(),
                1 => {}
                _ => found.reverse(),
            }
            assert_eq!(found, wanted, "{engine}, case {case}: {range:?} {delimiter:?} {limit}");
        }
        assert_eq!(client.count(KeyRange::all()).await.unwrap().count, model.len() as u64);
    }
}

async fn scan_all(
    mut kv: KvClient<Channel>,
    header: &v1::RequestHeader,
    served_as: v1::Mode,
) -> Vec<(Bytes, Bytes)> {
    let mut request = v1::ScanRequest { header: Some(header.clone()), ..Default::default() };
    let mut found = Vec::new();
    loop {
        let mut timed = tonic::Request::new(request.clone());
        timed.set_timeout(TIMEOUT);
        let page = kv.scan(timed).await.unwrap().into_inner();
        assert!(page.receipts.iter().all(|receipt| receipt.mode() == served_as));
        found.extend(page.entries.into_iter().map(|entry| (entry.key, entry.value)));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return found;
        }
    }
}

#[tokio::test]
async fn plain_stubs_page_through_large_values_at_one_node_in_every_mode() {
    let (mut cluster, client) = start("scan-stubs", 3, "fjall", 128).await;
    let size = |n: usize| if n.is_multiple_of(10) { VALUE_BYTES } else { n * 100 };
    let model: Model =
        (0..100).map(|n| (format!("k{n}").into(), vec![n as u8; size(n)].into())).collect();
    let session = client.session();
    load(&session, &model).await;
    let wanted = Vec::from_iter(model);
    cluster.kill(2).unwrap();

    // The stub keeps gRPC's default limit of 4 MiB per reply.
    let mut kv = KvClient::new(channel(&cluster.endpoint(1)).await);
    let mode = |mode: v1::Consistency| v1::RequestHeader {
        consistency: mode.into(),
        ..Default::default()
    };
    for (header, served_as) in [
        (mode(v1::Consistency::Linearizable), v1::Mode::Linearizable),
        (
            v1::RequestHeader { session_token: session.token(), ..mode(v1::Consistency::Session) },
            v1::Mode::Session,
        ),
        (
            v1::RequestHeader { bound_us: 5_000_000, ..mode(v1::Consistency::Bounded) },
            v1::Mode::Bounded,
        ),
        (mode(v1::Consistency::Any), v1::Mode::Any),
    ] {
        let matches = || async { scan_all(kv.clone(), &header, served_as).await == wanted };
        if matches!(served_as, v1::Mode::Linearizable | v1::Mode::Session) {
            assert!(matches().await, "{served_as:?}");
        } else {
            wait_until("the replicas have caught up", TIMEOUT, matches).await.unwrap();
        }
    }
    let range = Some(v1::KeyRange { prefix: "k1".into(), ..Default::default() });
    assert_eq!(
        kv.count(v1::CountRequest { header: None, range }).await.unwrap().get_ref().count,
        11
    );
    let invalid = v1::ScanRequest { page_token: "x".into(), ..Default::default() };
    assert_eq!(kv.scan(invalid).await.unwrap_err().code(), tonic::Code::InvalidArgument);

    cluster.kill(3).unwrap();
    let strict = client.scan(KeyRange::all()).strict(true).deadline(Duration::from_millis(500));
    let error = strict.stream().try_collect::<Vec<_>>().await.unwrap_err();
    assert!(error.is_retryable() || matches!(error.kind, ErrorKind::DeadlineExceeded { .. }));
}

#[tokio::test]
async fn kvctl_lists_counts_and_continues_from_a_page_token() {
    let (cluster, client) = start("scan-kvctl", 1, "memory", 8).await;
    for (key, value) in [("a/1", "one\ntwo"), ("a/2", "\x1b[2J"), ("b", "3")] {
        client.put(key, value).await.unwrap();
    }
    client.put("c", "4").ttl(Duration::from_secs(600)).await.unwrap();

    let table = kvctl(&cluster, "ls a/ -o table").await.stdout;
    assert_eq!(table, "key  value\na/1  one\\ntwo\na/2  base64:G1sySg==\n");
    let keys = kvctl(&cluster, "ls --delimiter / --keys-only --reverse -o table").await.stdout;
    assert_eq!(keys, "c\nb\na/\n");
    assert_eq!(kvctl(&cluster, "count --from a/2 --to c").await.json(), json!({ "count": 2 }));
    let empty = kvctl(&cluster, "scan --prefix z").await;
    assert_eq!((empty.stdout.as_str(), empty.stderr.as_str(), empty.code), ("[]\n", "", 0));

    let first = kvctl(&cluster, "scan --limit 3").await;
    assert_eq!(first.json()[2]["value"], "3");
    let notes: Value = serde_json::from_str(&first.stderr).unwrap();
    let token = notes["next_page_token"].as_str().unwrap();
    let rest = kvctl(&cluster, &format!("scan --limit 3 --page-token {token} -o jsonl")).await;
    assert_eq!((&rest.json()["key"], rest.stderr.as_str()), (&json!("c"), ""));
    assert!((500_000..=600_000).contains(&rest.json()["expires_in_ms"].as_u64().unwrap()));
    for line in [&*format!("scan --reverse --page-token {token}"), "scan --from b --to a"] {
        assert_eq!(kvctl(&cluster, line).await.code, 2, "{line}");
    }
}
