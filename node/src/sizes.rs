//! The live data size of each group on this node. Only planning uses it, so it is cached for a few seconds.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_raft::Group;
use annulus_runtime::Env;
use annulus_server::Shards;
use annulus_types::GroupId;
use parking_lot::Mutex;

const CACHE_TTL_US: u64 = 5_000_000;

/// A cache of the live bytes per group.
#[derive(Debug, Default)]
pub(crate) struct Sizes(Mutex<Measurement>);

#[derive(Debug, Default)]
struct Measurement {
    at_us: u64,
    by_group: BTreeMap<GroupId, u64>,
}

impl Sizes {
    pub(crate) fn of(&self, group: GroupId) -> u64 {
        self.0.lock().by_group.get(&group).copied().unwrap_or(0)
    }

    /// Refreshes the sizes if they have expired or a group is missing.
    pub(crate) async fn measure(&self, env: &Env, shards: &Arc<Shards>, groups: &[Arc<Group>]) {
        let now_us = env.clock.monotonic_us();
        let is_due = {
            let read = self.0.lock();
            now_us.saturating_sub(read.at_us) >= CACHE_TTL_US
                || !groups.iter().all(|group| read.by_group.contains_key(&group.id()))
        };
        if !is_due {
            return;
        }
        let mut by_group: BTreeMap<GroupId, u64> =
            groups.iter().map(|group| (group.id(), 0)).collect();
        let shards = Arc::clone(shards);
        let read = env.blocking.run(move || {
            for shard in shards.all() {
                // Skip unreadable shards. The serving path reports their errors.
                if let Ok(Some(head)) = shards.head(&shard) {
                    *by_group.entry(shard.group).or_default() += head.bytes;
                }
            }
            by_group
        });
        if let Ok(by_group) = read.await {
            *self.0.lock() = Measurement { at_us: now_us, by_group };
        }
    }
}
