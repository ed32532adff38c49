//! Monitors free disk space, and makes the engine reclaim deleted data when the disk is nearly full (N4).
//!
//! The reserve is the space that the node may still need after it stops accepting new data: two log segments, the
//! engine's unwritten rows, a flush, and two compactions. It is not preallocated, so other programs on the same disk
//! can use it up.
//!
//! A new replica makes the engine compact the node's other data too. That is what the reserve is for, so the space of
//! these compactions counts as free, and a move stops no writes.

use std::sync::Arc;
use std::time::Duration;

use annulus_engine::FjallOptions;
use annulus_proto::v1;
use annulus_raft::{COMPACTION_BYTES, DiskSpace, Host};
use annulus_runtime::Env;

use crate::Options;
use crate::local::Local;
use crate::store::Store;

/// The interval between free space checks, short enough for a disk that fills at a few hundred megabytes per second.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Space is reclaimed again once the live data has shrunk by this fraction (1/16).
const RECLAIM_SHRINK_DIVISOR: u64 = 16;
/// Reclaiming is also retried after this time, because a reader may have pinned the deleted data, or the deletion may
/// not have finished.
const RECLAIM_RETRY_US: u64 = 120_000_000;
/// Compactions are attributed to a new replica until this long after it has become a voter.
const COMPACTION_GRACE_US: u64 = 60_000_000;

/// Returns the bytes to keep free for deletions on a disk of `total` bytes.
pub(crate) fn reserve(options: &Options, total: u64) -> u64 {
    let memory = options.memory;
    let needed = 2 * options.log.segment_bytes
        + memory.backlog as u64
        + 4 * FjallOptions::within(memory.engine).memtable_bytes
        + COMPACTION_BYTES;
    needed.min(total / 4)
}

/// Measures the disk of a node that is starting. Blocks on the disk.
pub(crate) fn measure(env: &Env, options: &Options) -> Option<v1::NodeSpace> {
    let space = env.disk.space(&options.data_dir).ok()?;
    let reserve_bytes = reserve(options, space.total);
    Some(v1::NodeSpace {
        free_bytes: space.free,
        reserve_bytes,
        is_full: space.free < reserve_bytes,
    })
}

/// Classifies the free space. Leaving a low-space state requires about an eighth more than its threshold, so that the
/// state does not flap with every write.
fn classify(was: DiskSpace, free: u64, reserve: u64) -> DiskSpace {
    let level_for = |free: u64| match free {
        free if free < reserve / 4 => DiskSpace::None,
        free if free < reserve => DiskSpace::Reserve,
        free if free < 2 * reserve => DiskSpace::Little,
        _ => DiskSpace::Ample,
    };
    level_for(free).min(was.max(level_for(free - free / 8)))
}

/// Like [`classify`], but compactions alone do not make the node refuse writes, unless the disk is about to run out.
fn classify_after_copy(
    was: DiskSpace,
    free: u64,
    compaction_bytes: u64,
    reserve: u64,
) -> DiskSpace {
    let level = classify(was, free, reserve);
    if level == DiskSpace::Reserve && was > level && free + compaction_bytes >= reserve {
        return DiskSpace::Little;
    }
    level
}

/// Whether a replica on this node does not vote yet.
fn has_new_replica(host: &Host) -> bool {
    host.groups().iter().any(|group| {
        let members = group.membership().members;
        !members.iter().any(|member| member.voter && member.replica == group.replica())
    })
}

/// Decides when to ask the engine to reclaim space.
#[derive(Default)]
struct ReclaimSchedule {
    /// The live bytes at the last reclamation, and its time.
    last: Option<(u64, u64)>,
}

impl ReclaimSchedule {
    /// Returns whether reclaiming is worthwhile and there is enough free space to rewrite the live data.
    fn is_due(&self, live: u64, free: u64, now_us: u64) -> bool {
        let is_worthwhile = self.last.is_none_or(|(at, at_us)| {
            let is_less = live <= at - at / RECLAIM_SHRINK_DIVISOR && live < at;
            is_less || now_us.saturating_sub(at_us) >= RECLAIM_RETRY_US
        });
        // Allow for the per-row overhead on top of keys and values.
        is_worthwhile && live + live / 8 < free
    }
}

/// Monitors the disk until the node stops.
pub(crate) async fn watch(local: Arc<Local>, store: Store, host: Arc<Host>) {
    let (mut level, mut schedule) = (DiskSpace::Ample, ReclaimSchedule::default());
    host.set_disk_reserve(local.space.lock().map_or(0, |space| space.reserve_bytes));
    // The replicas are still opening, so the size of the live data is not known yet.
    tokio::time::sleep(CHECK_INTERVAL).await;
    let mut ticker = local.env.clock.interval(CHECK_INTERVAL);
    let mut grace_until_us = 0;
    while !local.env.tasks.is_stopping() {
        ticker.tick().await;
        let now_us = local.env.clock.monotonic_us();
        if has_new_replica(&host) {
            grace_until_us = now_us + COMPACTION_GRACE_US;
        }
        let (disk, dir) = (Arc::clone(&local.env.disk), local.options.data_dir.clone());
        let engine = (now_us < grace_until_us).then(|| Arc::clone(&store.engine));
        let read = move || {
            let compaction_bytes = || engine.as_ref().map_or(0, |engine| engine.compaction_bytes());
            // A compaction may grow or end between two readings.
            let before = compaction_bytes();
            disk.space(&dir).map(|space| (space, before.max(compaction_bytes())))
        };
        let Ok(Ok((space, compaction_bytes))) = local.env.blocking.run(read).await else {
            continue;
        };
        let reserve_bytes = reserve(&local.options, space.total);
        let now = classify_after_copy(level, space.free, compaction_bytes, reserve_bytes);
        let is_full = now <= DiskSpace::Reserve;
        *local.space.lock() =
            Some(v1::NodeSpace { free_bytes: space.free, reserve_bytes, is_full });
        host.set_disk_reserve(reserve_bytes);
        host.set_disk_space(now);
        if now != level && now.min(level) <= DiskSpace::Reserve {
            log_level_change(now, space.free);
        }
        level = now;
        if !is_full {
            schedule = ReclaimSchedule::default();
            continue;
        }
        let live = live_bytes(&local.env, &store).await;
        if schedule.is_due(live, space.free, now_us) {
            schedule.last = Some((live, now_us));
            reclaim(&local.env, &store).await;
        }
    }
}

fn log_level_change(level: DiskSpace, free_bytes: u64) {
    match level {
        DiskSpace::None => {
            tracing::error!(free_bytes, "the disk is full: this node accepts no new data")
        }
        DiskSpace::Reserve => tracing::warn!(
            free_bytes,
            "the disk is nearly full: groups with a majority of replicas in this state accept only deletions"
        ),
        DiskSpace::Little | DiskSpace::Ample => {
            tracing::info!(free_bytes, "the disk has enough free space again")
        }
    }
}

/// Returns the total size of all keys and values on this node.
async fn live_bytes(env: &Env, store: &Store) -> u64 {
    let shards = Arc::clone(&store.shards);
    let sum = move || {
        let heads = shards.all().into_iter().filter_map(|shard| shards.head(&shard).ok().flatten());
        heads.map(|head| head.bytes).sum()
    };
    env.blocking.run(sum).await.unwrap_or(u64::MAX)
}

async fn reclaim(env: &Env, store: &Store) {
    let engine = Arc::clone(&store.engine);
    let shards = Arc::clone(&store.shards);
    // The rows of a replica that has just left no longer count as live, so they must not be rewritten.
    match env.blocking.run(move || shards.sweep().and_then(|_| engine.reclaim_space())).await {
        Ok(Ok(())) => tracing::info!("the engine reclaimed the space of deleted data"),
        Ok(Err(error)) => {
            tracing::warn!(%error, "the engine failed to reclaim the space of deleted data")
        }
        Err(error) => tracing::warn!(%error, "space reclamation was interrupted"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_is_classified_with_hysteresis() {
        use DiskSpace::{Ample, Little, None, Reserve};
        let classified = |was, free| classify(was, free, 1_000);
        assert_eq!(
            [0, 249, 250, 999].map(|free| classified(Ample, free)),
            [None, None, Reserve, Reserve]
        );
        assert_eq!(
            [1_000, 1_999, 2_000].map(|free| classified(Ample, free)),
            [Little, Little, Ample]
        );
        assert_eq!(
            [1_000, 1_100, 1_150].map(|free| classified(Reserve, free)),
            [Reserve, Reserve, Little]
        );
        assert_eq!([250, 290].map(|free| classified(None, free)), [None, Reserve]);
        assert_eq!(classified(None, 9_000), Ample);
    }

    #[test]
    fn compaction_after_a_copy_may_use_most_of_the_reserve() {
        use DiskSpace::{Little, None, Reserve};
        assert_eq!(classify_after_copy(Little, 600, 400, 1_000), Little);
        assert_eq!(classify_after_copy(Little, 600, 399, 1_000), Reserve);
        assert_eq!(classify_after_copy(Little, 249, 900, 1_000), None);
        assert_eq!(classify_after_copy(Reserve, 600, 400, 1_000), Reserve);
    }

    #[test]
    fn space_is_reclaimed_when_enough_was_deleted_and_the_live_data_fits() {
        let mut schedule = ReclaimSchedule::default();
        assert!(schedule.is_due(100, 200, 0) && !schedule.is_due(100, 110, 0));
        schedule.last = Some((160, 5));
        assert_eq!(
            [160, 151, 150].map(|live| schedule.is_due(live, 1_000, 6)),
            [false, false, true]
        );
        assert!(schedule.is_due(160, 1_000, 5 + RECLAIM_RETRY_US));
        schedule.last = Some((0, 5));
        assert!(!schedule.is_due(0, 1_000, 6));
    }
}
