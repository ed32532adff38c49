//! The live data size of each shard on this node. Only planning uses it, so it is cached for a few seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_proto::v1;
use annulus_raft::Group;
use annulus_runtime::Env;
use annulus_server::Shards;
use annulus_server::shards::Shard;
use annulus_types::GroupId;
use parking_lot::Mutex;

const CACHE_TTL_US: u64 = 5_000_000;

/// A cache of the live bytes per shard.
#[derive(Debug, Default)]
pub(crate) struct Sizes(Mutex<Measurement>);

#[derive(Debug, Default)]
struct Measurement {
    at_us: u64,
    groups: BTreeSet<GroupId>,
    by_shard: BTreeMap<u64, Size>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    pub(crate) live_bytes: u64,
    /// A lower bound on the size in a snapshot.
    pub(crate) snapshot_bytes: u64,
}

impl Sizes {
    pub(crate) fn of(&self, shards: &[v1::ShardEpoch]) -> Size {
        let read = self.0.lock();
        let mut total = Size::default();
        for size in shards.iter().filter_map(|hosted| read.by_shard.get(&hosted.shard)) {
            total.live_bytes += size.live_bytes;
            total.snapshot_bytes += size.snapshot_bytes;
        }
        total
    }

    /// Refreshes the sizes if they have expired or a group is missing.
    pub(crate) async fn measure(&self, env: &Env, shards: &Arc<Shards>, groups: &[Arc<Group>]) {
        let now_us = env.clock.monotonic_us();
        let is_due = {
            let read = self.0.lock();
            now_us.saturating_sub(read.at_us) >= CACHE_TTL_US
                || !groups.iter().all(|group| read.groups.contains(&group.id()))
        };
        if !is_due {
            return;
        }
        let groups = groups.iter().map(|group| group.id()).collect();
        let shards = Arc::clone(shards);
        let read = env.blocking.run(move || {
            // Skip unreadable shards. The serving path reports their errors.
            let size = |shard: &Arc<Shard>| {
                let head = shards.head(shard).ok()??;
                Some((
                    shard.id.0,
                    Size { live_bytes: head.bytes, snapshot_bytes: head.min_snapshot_bytes() },
                ))
            };
            shards.all().iter().filter_map(size).collect()
        });
        if let Ok(by_shard) = read.await {
            *self.0.lock() = Measurement { at_us: now_us, groups, by_shard };
        }
    }
}
