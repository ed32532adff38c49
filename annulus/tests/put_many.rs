//! Bulk writes through the Rust client.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_client::{Bytes, Client, Error, ErrorKind, KeyRange, MayHaveApplied};
use annulus_harness::cluster::{Cluster, Layout};
use futures_util::TryStreamExt as _;

use crate::support::{connect, start_with_shards};

const HOUR: Duration = Duration::from_secs(3_600);

async fn start(nodes: u16) -> (Cluster, Client) {
    let layout = Layout { nodes, lanes: 1, ..Layout::default() };
    let cluster = start_with_shards("put-many", &layout, 8).await;
    let client = connect(&cluster).await;
    (cluster, client)
}

fn key(prefix: &str, index: usize) -> Bytes {
    format!("{prefix}{index:06}").into()
}

async fn stored_keys(client: &Client, prefix: &'static str) -> BTreeSet<Bytes> {
    let entries = client.scan(KeyRange::prefix(prefix)).keys_only().stream();
    entries.map_ok(|entry| entry.key).try_collect().await.unwrap()
}

#[tokio::test]
async fn last_entry_of_each_key_wins_although_a_leader_crashes() {
    let (mut cluster, client) = start(3).await;
    let leader = cluster.leader_of(&client, "k/000000").await.unwrap();
    // Each key has three adjacent entries.
    let entries = (0..3_000).map(|index| {
        if index == 1_500 {
            cluster.kill(leader).unwrap();
        }
        (key("k/", index / 3), (index % 3).to_string())
    });
    assert_eq!(client.put_many(entries).ttl(HOUR).await, Ok(3_000));

    let stored: Vec<_> = client.scan(KeyRange::all()).stream().try_collect().await.unwrap();
    assert_eq!(stored.len(), 1_000);
    for entry in stored {
        assert_eq!(entry.value, "2", "{:?} must have its last value", entry.key);
        assert!(entry.expires_in.is_some(), "{:?} must have the TTL", entry.key);
    }
}

#[tokio::test]
async fn failure_in_the_middle_is_reported_exactly() {
    let (_cluster, client) = start(1).await;

    // Only the node knows the limit for values, so later entries are in flight when it refuses this one.
    let value = |index| vec![0; if index == 100 { (1 << 20) + 1 } else { 1 }];
    let mut entries = (0..).map(|index| (key("value/", index), value(index)));
    let error = client.put_many(&mut entries).await.unwrap_err();
    let [failure] = &error.failures[..] else { panic!("{error:?}") };
    assert_eq!((failure.index, &failure.key), (100, &key("value/", 100)));
    assert!(matches!(&failure.error.kind, ErrorKind::BadRequest { field, .. } if field == "value"));
    assert_eq!(failure.error.may_have_applied, MayHaveApplied::No);
    assert_eq!(entries.next().unwrap().0, key("value/", error.taken), "the rest is untouched");
    let written = (0..error.taken).filter(|index| *index != 100);
    let written: BTreeSet<_> = written.map(|index| key("value/", index)).collect();
    assert_eq!(stored_keys(&client, "value/").await, written);
    assert_eq!(Error::from(error).may_have_applied, MayHaveApplied::Unknown);

    let key_or_empty = |index| if index == 100 { Bytes::new() } else { key("key/", index) };
    let error = client.put_many((0..).map(|index| (key_or_empty(index), "v"))).await.unwrap_err();
    assert_eq!(stored_keys(&client, "key/").await.len(), 100);
    let message = Box::<dyn std::error::Error + Send + Sync>::from(error).to_string();
    let expected =
        r#"put_many stopped after 101 entries, of which 1 failed; the first is "" at index 100: "#;
    assert!(message.starts_with(expected), "{message}");

    let error = Error::from(client.put_many([("a", "v")]).ttl(Duration::ZERO).await.unwrap_err());
    assert!(matches!(&error.kind, ErrorKind::BadRequest { field, .. } if field == "ttl_ms"));
    assert_eq!(error.may_have_applied, MayHaveApplied::No);
}

#[tokio::test]
async fn load_that_loses_its_cluster_accounts_for_every_entry() {
    let (mut cluster, client) = start(1).await;
    let entries = (0..).map(|index| {
        if index == 500 {
            cluster.kill(1).unwrap();
        }
        (key("k/", index), "v")
    });
    let error = client.put_many(entries).deadline(Duration::from_secs(2)).await.unwrap_err();
    cluster.start_node(1).unwrap();
    cluster.wait_ready().await.unwrap();

    let mut stored = stored_keys(&client, "k/").await;
    for index in 0..error.taken {
        let is_stored = stored.remove(&key("k/", index));
        match error.failures.iter().find(|failure| failure.index == index) {
            None => assert!(is_stored, "entry {index} is not listed, so it must be stored"),
            Some(failure) => {
                let is_refused = failure.error.may_have_applied == MayHaveApplied::No;
                assert!(!(is_refused && is_stored), "{failure:?} is stored");
            }
        }
    }
    assert_eq!(stored, BTreeSet::new(), "no later entry may be sent");
}

#[tokio::test]
async fn session_and_near_cache_see_the_writes_of_a_load_that_failed() {
    let (_cluster, client) = start(1).await;
    let cache = client.cache("a").max_age(HOUR).await.unwrap();
    assert_eq!(cache.get("a").await.unwrap().value, None);
    let session = client.session();
    assert_eq!(session.put_many([("a", "v"), ("", "v")]).await.unwrap_err().taken, 2);
    assert_eq!(cache.get("a").await.unwrap().value.unwrap(), "v");
    assert!(!session.token().is_empty(), "the session must have recorded the write");

    assert_eq!(client.put_many(Vec::<(String, String)>::new()).await, Ok(0));
    let mixed = client.batch().put("a", "v").put("b", "v").await.unwrap_err();
    assert!(mixed.to_string().contains("`put_many`"), "{mixed}");
}
