//! Tells whether a cluster has been recovered, which loses acknowledged writes.
//!
//! A recovery raises a shard's epoch to a higher multiple of [`RECOVERY_EPOCH_GAP`], and nothing else does. The epochs
//! come from receipts, because a routing table can be out of date.

use annulus_client::{Client, Error, KeyRange};
use annulus_types::limits::RECOVERY_EPOCH_GAP;
use annulus_types::reserved::MIRROR_MARKERS;

/// A number that rises whenever a shard that can hold keys with `prefix` is recovered.
pub async fn of_source(client: &Client, prefix: &[u8]) -> Result<u64, Error> {
    // This range reaches the same shards as the prefix, but has next to no keys to count.
    let range = KeyRange::prefix([prefix, &[0xff; 8]].concat());
    let receipts = client.count(range).await?.receipts;
    Ok(receipts.iter().map(|it| it.epoch.0 / RECOVERY_EPOCH_GAP).sum())
}

/// Also covers the marker's shard, whose recovery can bring back a marker that a failover has deleted.
pub async fn of_target(client: &Client, prefix: &[u8]) -> Result<u64, Error> {
    Ok(of_source(client, prefix).await? + of_source(client, MIRROR_MARKERS).await?)
}

/// Whether there was a recovery since the number was `stored`.
pub fn has_risen(stored: Option<u64>, now: Option<u64>) -> bool {
    stored.is_some() && stored != now
}
