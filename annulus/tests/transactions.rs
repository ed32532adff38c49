//! Transactions, TTL changes and fences across tags, through the Rust client and stock stubs on one real cluster.

mod closures;
mod ranges;

use std::fmt::Debug;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, KeyRange, MayHaveApplied, Txn, TxnError};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_types::{SessionToken, token_of};
use futures_util::future::try_join_all;

use crate::support::{channel, connect, start_with_shards};

const HOUR: Duration = Duration::from_secs(3_600);
const MIB: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn work_across_shards_from_every_kind_of_client() {
    // With four nodes, each group has a node without a replica.
    let cluster =
        start_with_shards("transactions", &Layout { nodes: 4, ..Layout::default() }, 16).await;
    let direct = connect(&cluster).await;
    let forwarding = Client::builder().endpoints(cluster.endpoints()).deadline(READY).forwarding();
    for client in [&direct, &Box::pin(forwarding.connect()).await.unwrap()] {
        Box::pin(all_changes_apply_or_none(client)).await;
        Box::pin(ttl_and_value_change_separately(client)).await;
        Box::pin(lock_fences_every_mutation_of_another_tag(client)).await;
        Box::pin(session_and_cache_see_every_shard(client)).await;
        Box::pin(closures::check(client)).await;
        Box::pin(ranges::check(client)).await;
        client.delete_range(KeyRange::prefix("")).await.unwrap();
    }
    Box::pin(stock_stubs_commit_once_at_any_node(&cluster)).await;
    Box::pin(limits_are_usable_and_enforced(&direct)).await;
    Box::pin(closures::every_task_progresses_on_ten_accounts(&direct)).await;
    Box::pin(ranges::scan_continues_after_a_full_reply(&direct)).await;
    Box::pin(ranges::concurrent_bookers_never_exceed_the_capacity(&direct)).await;
}

/// The values of the space-separated keys at one instant, with `-` for a missing key.
async fn read(client: &Client, keys: &'static str) -> String {
    let found = client.txn_get(keys.split(' ')).await.unwrap();
    let values =
        found.iter().map(|it| str::from_utf8(it.value.as_deref().unwrap_or(b"-")).unwrap());
    values.collect::<Vec<_>>().join(" ")
}

/// Returns keys with up to 20 tags. A debug build needs seconds to lock a thousand.
fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{{{}}}{number}", number % 20)).collect()
}

#[track_caller]
fn assert_refused(result: Result<impl Debug, impl Into<Error>>, kind: &str, words: &str) {
    let error: Error = result.map(drop).unwrap_err().into();
    assert_eq!((error.kind.name(), error.may_have_applied), (kind, MayHaveApplied::No), "{error}");
    assert!(error.to_string().contains(words), "{error}");
}

async fn all_changes_apply_or_none(client: &Client) {
    let version = client.txn().put("a", "10").put("text", "x").await.unwrap().receipt.revision;
    let txn = || client.txn().incr("b", 4).expect_version("a", version);
    let error = txn().expect_absent("text").incr_min("a", -11, 0).await.unwrap_err();
    assert!(matches!(&error, TxnError::Guard { key, index: 1, .. } if key == "text"), "{error:?}");
    for txn in [txn().incr_min("a", -11, 0), txn().incr_max("a", 1, 10), txn().incr("a", i64::MAX)]
    {
        let error = txn.await.unwrap_err();
        assert!(matches!(error, TxnError::OutOfBounds { index: 1, value: 10, .. }), "{error:?}");
    }
    let error = txn().incr("text", 1).await.unwrap_err();
    assert!(matches!(&error, TxnError::NotANumber { key, .. } if key == "text"), "{error:?}");
    assert_refused(txn().expect_present("none").await, "PreconditionFailed", "absent");
    assert_eq!(read(client, "a b text a").await, "10 - x 10");

    let done = txn().incr_min("a", -4, 6).delete("text").delete("none").results().await.unwrap();
    let results: Vec<_> = done.results.iter().map(|it| (it.existed, it.value)).collect();
    assert_eq!(results, [(false, Some(4)), (true, Some(6)), (true, None), (false, None)]);
    assert_eq!(read(client, "a b text").await, "6 4 -");
}

async fn ttl_and_value_change_separately(client: &Client) {
    let get = async || client.get("ttl").await.unwrap();
    assert_refused(client.expire("ttl", HOUR).await, "PreconditionFailed", "absent");
    let first = client.put("ttl", "1").await.unwrap().version;
    assert_eq!(client.persist("ttl").await.unwrap().version, first);
    client.expire("ttl", HOUR).if_version(first).await.unwrap();
    assert_refused(client.persist("ttl").if_version(first).await, "PreconditionFailed", "version");
    assert_eq!(client.put("ttl", "2").keep_ttl().await.unwrap().version, get().await.version);
    client.txn().delete("none").incr("ttl", 1).await.unwrap();
    assert!(get().await.expires_in > Some(HOUR / 2));
    client.persist("ttl").await.unwrap();
    assert_eq!((get().await.expires_in, read(client, "ttl").await.as_str()), (None, "3"));

    let lease = client.lease(HOUR).await.unwrap();
    client.put("leased", "1").lease(lease.id()).await.unwrap();
    assert_refused(client.persist("leased").await, "BadRequest", "lease");
    let moment = Duration::from_millis(1);
    client
        .txn()
        .delete("none")
        .put_keep_ttl("leased", "2")
        .put_with_ttl("brief", "", moment)
        .await
        .unwrap();
    client.expire("ttl", moment).await.unwrap();
    lease.revoke().await.unwrap();
    let are_gone = || async { read(client, "ttl leased brief").await == "- - -" };
    wait_until("the keys expire", READY, are_gone).await.unwrap();
}

async fn lock_fences_every_mutation_of_another_tag(client: &Client) {
    let lock = client.lock("lock").ttl(HOUR).await.unwrap();
    let fence = lock.fence();
    let mutate = async |value: &'static str| {
        let write = |tx: annulus_client::Transaction| async move {
            tx.put("f5", value);
            Ok(())
        };
        [
            client.put("f1", value).fence(fence.clone()).await.map(drop),
            client.expire("f1", HOUR).fence(fence.clone()).await.map(drop),
            client.put("f1", value).keep_ttl().fence(fence.clone()).await.map(drop),
            client.delete("f2").fence(fence.clone()).await.map(drop),
            client.cas("f2", None, value).fence(fence.clone()).await.map(drop),
            client.incr("f3", 1).fence(fence.clone()).await.map(|it| assert_eq!(it.value, 1)),
            client.incr("f3", 1).ttl(HOUR).fence(fence.clone()).await.map(drop),
            client
                .append("{f}/", value)
                .fence(fence.clone())
                .await
                .map(|it| assert_eq!(it.number, 1)),
            client.batch().put("{f}1", value).fence(fence.clone()).await.map(drop),
            client
                .txn()
                .put("f4", value)
                .incr("f3", 1)
                .fence(fence.clone())
                .await
                .map(drop)
                .map_err(Error::from),
            client.transact(write).fence(fence.clone()).await,
            client
                .transact(|tx| async move { tx.get("f1").await.map(drop) })
                .fence(fence.clone())
                .await,
        ]
    };
    Box::pin(mutate("held")).await.into_iter().for_each(Result::unwrap);
    lock.release().await.unwrap();
    Box::pin(mutate("lost"))
        .await
        .into_iter()
        .for_each(|result| assert_refused(result, "Fenced", ""));
    assert_eq!(read(client, "f1 f2 f3 f4 f5 {f} {f}1").await, "held held 3 held held 1 held");
}

async fn session_and_cache_see_every_shard(client: &Client) {
    let (writer, reader, keys) = (client.session(), client.session(), keys("s/", 8));
    let cache = client.cache("s/").max_age(HOUR).await.unwrap();
    let cached = async || try_join_all(keys.iter().map(|key| cache.get(key))).await.unwrap();
    assert!(cached().await.iter().all(|it| it.value.is_none()));
    let done = keys.iter().fold(writer.txn(), |txn, key| txn.put(key.clone(), "v")).await.unwrap();
    assert!(done.receipts.len() > 1 && cached().await.iter().all(|it| it.value.is_some()));
    let found = reader.txn_get(keys.clone()).await.unwrap();
    for session in [writer, reader] {
        let token = SessionToken::decode(&session.token()).unwrap();
        assert!(
            found.iter().all(|it| token.get(it.receipt.shard) >= it.version),
            "{token:?} {found:?}"
        );
    }
}

async fn limits_are_usable_and_enforced(client: &Client) {
    let puts = |count, bytes| {
        keys("big", count).into_iter().fold(client.txn(), |txn, key| txn.put(key, vec![0; bytes]))
    };
    let sums = |count| {
        keys("sum", count).into_iter().fold(client.txn().results(), |txn, key| txn.incr(key, 1))
    };
    let guarded = |txn, count| keys("guard", count).into_iter().fold(txn, Txn::expect_absent);
    guarded(puts(1_000, 1), 1_000).await.unwrap();
    assert!(client.txn_get(keys("big", 1_000)).await.unwrap().iter().all(|it| it.value.is_some()));
    assert!(
        client.txn_get(keys("guard", 1_000)).await.unwrap().iter().all(|it| it.value.is_none())
    );
    assert_eq!(sums(100).await.unwrap().results.len(), 100);
    puts(4, MIB - "big{0}0".len()).await.unwrap();
    assert_eq!(client.txn_get(keys("big", 3)).await.unwrap().len(), 3);
    for (txn, words) in [
        (client.txn(), "1 to 1000"),
        (puts(1_001, 1), "1 to 1000"),
        (guarded(puts(1, 1), 1_001), "1000 guards"),
        (puts(4, MIB), "4194304"),
        (puts(1, MIB + 1), "1048576"),
        (sums(101), "100"),
        (puts(1, 1).delete("big{0}0"), "twice"),
        (puts(1, 1).expect_absent(""), "4096"),
        (client.txn().incr_within("a", 1, Some(2), Some(1)), "min"),
        (client.txn().put_with_ttl("a", "", Duration::ZERO), "ttl_ms"),
    ] {
        assert_refused(txn.await, "BadRequest", words);
    }
    for count in [0, 4, 1_001] {
        assert_refused(client.txn_get(keys("big", count)).await, "BadRequest", "keys");
    }
    for (prefix, count) in [("big", 4), ("{none}", 1_001)] {
        let reads = client.transact(|tx| async move { tx.get_many(keys(prefix, count)).await });
        assert_refused(reads.await, "BadRequest", "1000 reads of 3145728 bytes");
    }
    assert_refused(client.put("a", "").keep_ttl().ttl(HOUR).await, "BadRequest", "keep_ttl");
    assert_refused(client.batch().delete("a").delete("b").await, "BadRequest", "kvctl txn");
}

async fn stock_stubs_commit_once_at_any_node(cluster: &Cluster) {
    let incr = |key: &'static str, delta| v1::TxnItem {
        key: key.into(),
        kind: v1::TxnKind::Incr.into(),
        delta,
        ..Default::default()
    };
    let transfer = |op, credit| v1::TxnRequest {
        header: Some(v1::RequestHeader { op, ..Default::default() }),
        items: vec![incr("from", -1), credit],
        results: true,
        ..Default::default()
    };
    let mut kv = KvClient::new(channel(&cluster.endpoint(1)).await);
    let opened = kv.open_writer(v1::OpenWriterRequest { header: None, token: token_of(b"from").0 });
    let writer = opened.await.unwrap().into_inner().writer;
    for node in cluster.nodes() {
        let mut kv = KvClient::new(channel(&cluster.endpoint(node)).await);
        let op = Some(v1::OpId {
            writer,
            seq: 1,
            lowest_unacked: 1,
            attempt: u32::from(node) - 1,
            ..Default::default()
        });
        let once = kv.txn(transfer(op, incr("to", 1))).await.unwrap().into_inner();
        assert_eq!(once.results.iter().map(v1::TxnResult::value).collect::<Vec<_>>(), [-1, 1]);
        assert_eq!((once.committed, once.receipts.len()), (true, 2));
        let reused = kv.txn(transfer(op, incr("to", 2))).await.unwrap_err();
        assert_eq!(error_of(&reused).kind, ErrorKind::OpIdReused);
        assert!(kv.txn(transfer(None, incr("to", 1))).await.unwrap().into_inner().committed);
        let put = || v1::TxnItem { kind: v1::TxnKind::Put.into(), ..incr("to", 0) };
        for bad in [
            incr("from", 1),
            incr("", 1),
            v1::TxnItem { kind: 0, ..put() },
            v1::TxnItem { delta: 1, ..put() },
            v1::TxnItem { value_crc32: Some(1), ..put() },
            v1::TxnItem { keep_ttl: true, ttl_ms: Some(1), ..put() },
        ] {
            assert_refused(
                kv.txn(transfer(None, bad)).await.map_err(|it| error_of(&it)),
                "BadRequest",
                "",
            );
        }
        let expire =
            v1::ExpireRequest { key: "to".into(), ttl_ms: Some(3_600_000), ..Default::default() };
        let version = kv.expire(expire).await.unwrap().into_inner().version;
        let both = v1::TxnGetRequest { header: None, keys: vec!["from".into(), "to".into()] };
        let found = kv.txn_get(both).await.unwrap().into_inner().results;
        assert_eq!(found[0].value, format!("-{}", node + 1));
        assert_eq!((&found[1].value[..], found[1].version), (&found[0].value[1..], version));
    }
}
