//! `kvctl hot` shows the short listings without a tag, and no other scans.

use std::collections::BTreeMap;

use annulus_client::{Client, KeyRange, Scan};
use annulus_harness::cluster::Layout;
use annulus_types::token::MICRO_SLICES;
use annulus_types::token_of;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;

use crate::support::{connect, kvctl, start_with_shards};

/// Just enough for a full scan not to count as a listing.
const KEYS_PER_SLICE: usize = 20;
const KEYS: usize = KEYS_PER_SLICE * MICRO_SLICES as usize;

/// Fills all micro-slices evenly. An ordered scan needs a full and a short reply for the values of eight slices.
async fn load(client: &Client) {
    let mut tags = BTreeMap::new();
    for number in 0.. {
        tags.insert(token_of(number.to_string().as_bytes()).micro_slice(), number);
        if tags.len() == MICRO_SLICES as usize {
            break;
        }
    }
    let batches = tags.into_values().map(|tag: u32| {
        let keys = (0..KEYS_PER_SLICE).map(|number| format!("item/{{{tag}}}/{number}"));
        keys.fold(client.batch(), |batch, key| batch.put(key, vec![b'v'; 200])).into_future()
    });
    stream::iter(batches).buffer_unordered(64).try_collect::<Vec<_>>().await.unwrap();
}

async fn length(scan: Scan) -> usize {
    scan.stream().try_collect::<Vec<_>>().await.unwrap().len()
}

#[tokio::test]
async fn only_short_listings_without_a_tag_are_reported() {
    let layout = Layout { nodes: 1, ..Layout::default() };
    let cluster = start_with_shards("listings", &layout, 8).await;
    let client = connect(&cluster).await;
    load(&client).await;
    let all = || client.scan(KeyRange::prefix("item/"));
    for (name, scan) in
        [("ordered", all()), ("reverse", all().reverse()), ("unordered", all().unordered())]
    {
        assert_eq!(length(scan).await, KEYS, "{name}");
        assert_eq!(client.admin().hot(10).await.unwrap().listings, [], "{name}");
    }
    assert_eq!(client.count(KeyRange::prefix("item/")).await.unwrap().count, KEYS as u64);
    for user in 0..5 {
        assert_eq!(length(client.scan(KeyRange::prefix(format!("user:{{{user}}}:")))).await, 0);
    }
    let export = format!("export {}", cluster.path().join("all.jsonl").display());
    kvctl(&cluster, &export).await.json();
    assert_eq!(kvctl(&cluster, "hot").await.json()["listings"], json!([]));

    for user in 0..5 {
        assert_eq!(length(client.scan(KeyRange::prefix(format!("user:{user}:")))).await, 0);
    }
    let hot = kvctl(&cluster, "hot").await.json();
    let [listing] = &hot["listings"].as_array().unwrap()[..] else { panic!("{hot:#}") };
    assert_eq!(listing["prefix"], "user:");
    assert!(listing["cores"].as_f64().unwrap() > 0.0, "{hot:#}");
    let window_s = hot["window_ms"].as_f64().unwrap() / 1e3;
    let counted = listing["listings_per_second"].as_f64().unwrap() * window_s;
    assert_eq!(counted.round(), 5.0, "{hot:#}");

    assert_eq!(length(all().limit(100)).await, 100);
    let listings = client.admin().hot(10).await.unwrap().listings;
    assert!(listings.iter().any(|listing| listing.prefix() == b"item/"), "{listings:?}");
}
