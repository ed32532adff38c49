//! Monitors free disk space, limits writes when it runs out, and keeps the ballast file at its size (N4).
//!
//! [`DiskReserve`] defines the reserve and its thresholds. It is not preallocated, so other programs on the same disk
//! can use it up.
//!
//! A new replica makes the engine compact the node's other data too. That is what the reserve is for, so the space of
//! these compactions counts as free, and a move stops no writes.
//!
//! The engine frees dead space by itself, and defers a compaction that does not fit. Its writer would eventually stall,
//! so the disk then counts as full whatever its free space.

use std::sync::Arc;
use std::time::Duration;

use annulus_engine::{EngineKind, EngineStats, FjallOptions};
use annulus_proto::v1;
use annulus_raft::{DiskSpace, Host};
use annulus_runtime::Env;
use annulus_runtime::disk::Space;
use annulus_types::DiskReserve;

use crate::Options;
use crate::data_dir::ballast;
use crate::local::Local;
use crate::memory::MemoryBudget;
use crate::store::Store;

/// The interval between free space checks, short enough for a disk that fills at a few hundred megabytes per second.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The node refuses new data once this many runs wait for a compaction that does not fit.
const RUNS_TO_REFUSE_GROWTH: u64 = 10;
/// At this many it stops leading and pauses log entries. Flushed deletions may reach 19, and the engine stalls at 24.
const RUNS_TO_PAUSE_ENTRIES: u64 = 20;
/// The ballast covers a flush of at most this fraction of the disk (1/16), which is four memtables on a small one.
const FLUSH_DISK_DIVISOR: u64 = 16;
/// Compactions are attributed to a new replica until this long after it has become a voter.
const COMPACTION_GRACE_US: u64 = 60_000_000;

/// The node's reserve on a large disk.
pub(crate) fn reserve(options: &Options) -> DiskReserve {
    reserve_for(options.memory, options.log.segment_bytes)
}

fn reserve_for(memory: MemoryBudget, segment_bytes: u64) -> DiskReserve {
    let memtable_bytes = FjallOptions::within(memory.engine).memtable_bytes;
    DiskReserve::for_settings(segment_bytes, memory.backlog as u64, memtable_bytes)
}

/// Measures the disk of a node that is starting. Blocks on the disk.
pub(crate) fn measure(env: &Env, options: &Options) -> Option<v1::NodeSpace> {
    let space = env.disk.space(&options.data_dir).ok()?;
    let reserve_bytes = reserve(options).on(space.total).bytes();
    Some(v1::NodeSpace {
        free_bytes: space.free,
        reserve_bytes,
        is_full: space.free < reserve_bytes,
    })
}

/// Classifies the free space. Leaving a low-space state requires about an eighth more than its threshold, so that the
/// state does not flap with every write.
fn classify(was: DiskSpace, free: u64, reserve_bytes: u64) -> DiskSpace {
    if reserve_bytes == 0 {
        // The file system does not report its size.
        return DiskSpace::Ample;
    }
    let reserve = DiskReserve::reported(reserve_bytes);
    let level_for = |free: u64| match free {
        free if free < reserve.exhausted() => DiskSpace::None,
        free if free < reserve.bytes() => DiskSpace::Reserve,
        free if free < reserve.tight() => DiskSpace::Little,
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

/// The best state that the engine's compactions allow.
fn classify_engine(stats: &EngineStats) -> DiskSpace {
    if !stats.is_compaction_deferred || stats.uncompacted_runs < RUNS_TO_REFUSE_GROWTH {
        DiskSpace::Ample
    } else if stats.uncompacted_runs < RUNS_TO_PAUSE_ENTRIES {
        DiskSpace::Reserve
    } else {
        DiskSpace::None
    }
}

/// The space that the ballast may take. It never makes a disk full, and leaves a full one half of its reserve.
fn ballast_room(free: u64, reserve: u64) -> u64 {
    let kept = if free < reserve { reserve / 2 } else { reserve + reserve / 4 };
    free.saturating_sub(kept)
}

/// The size of the flush that a start may need, which the ballast must cover.
fn flush_bytes(engine_bytes: u64, memtable_bytes: u64, disk_bytes: u64) -> u64 {
    engine_bytes.min(2 * memtable_bytes).min(disk_bytes / FLUSH_DISK_DIVISOR)
}

async fn grow_ballast(local: &Local, space: Space, engine_bytes: u64) {
    let options = &local.options;
    if options.engine == EngineKind::Memory {
        return;
    }
    let memtable_bytes = FjallOptions::within(options.memory.engine).memtable_bytes;
    let flush_bytes = flush_bytes(engine_bytes, memtable_bytes, space.total);
    let room_bytes = ballast_room(space.free, reserve(options).on(space.total).bytes());
    let env = local.env.clone();
    let dir = options.data_dir.clone();
    let grow = move || ballast::grow(&env, &dir, flush_bytes, room_bytes);
    if let Ok(Err(error)) = local.env.blocking.run(grow).await {
        tracing::debug!(%error, "could not extend the ballast file");
    }
}

/// Monitors the disk until the node stops.
pub(crate) async fn watch(local: Arc<Local>, store: Store, host: Arc<Host>) {
    let mut level = DiskSpace::Ample;
    // The level by free space alone, so that its hysteresis does not prolong a limit that came from the engine.
    let mut free_level = DiskSpace::Ample;
    let mut in_force = DiskSpace::Ample;
    let at_start = *local.space.lock();
    if let Some(space) = at_start {
        host.options().own.set_space(space);
        host.set_disk_reserve(space.reserve_bytes);
        // Otherwise the first writes could use up the space of a released ballast.
        in_force = classify(level, space.free_bytes, space.reserve_bytes);
        host.set_disk_space(in_force);
    }
    // The replicas are still opening, so their memberships are not known yet.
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
            // The last measurement still holds. Without this, a tight node would stop accepting entries.
            host.set_disk_space(in_force);
            continue;
        };
        let reserve_bytes = reserve(&local.options).on(space.total).bytes();
        free_level = classify_after_copy(free_level, space.free, compaction_bytes, reserve_bytes);
        // sled has no runs or memtables, and reads its directory to report its size.
        let is_sled = local.options.engine == EngineKind::Sled;
        let stats = if is_sled { EngineStats::default() } else { store.engine.stats() };
        let now = free_level.min(classify_engine(&stats));
        let is_full = now <= DiskSpace::Reserve;
        let reported = v1::NodeSpace { free_bytes: space.free, reserve_bytes, is_full };
        *local.space.lock() = Some(reported);
        host.options().own.set_space(reported);
        host.set_disk_reserve(reserve_bytes);
        host.set_disk_space(now);
        if now != level && now.min(level) <= DiskSpace::Reserve {
            log_level_change(now, space.free, stats.is_compaction_deferred);
        }
        level = now;
        in_force = now;
        if !stats.is_compaction_deferred {
            grow_ballast(&local, space, stats.bytes).await;
        }
    }
}

fn log_level_change(level: DiskSpace, free_bytes: u64, is_compaction_deferred: bool) {
    match level {
        DiskSpace::None => {
            tracing::error!(
                free_bytes,
                is_compaction_deferred,
                "the disk is full: this node accepts no new data"
            )
        }
        DiskSpace::Reserve => tracing::warn!(
            free_bytes,
            is_compaction_deferred,
            "the disk is nearly full: groups with a majority of replicas in this state accept only deletions"
        ),
        DiskSpace::Little | DiskSpace::Ample => {
            tracing::info!(free_bytes, "the disk has enough free space again")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn default_settings_give_the_reserve_that_is_assumed_for_older_nodes() {
        let segment_bytes = annulus_wal::Options::default().segment_bytes;
        let reserve = reserve_for(MemoryBudget::default_budget(), segment_bytes);
        assert_eq!(reserve, DiskReserve::DEFAULT);
    }

    #[test]
    fn thresholds_keep_their_order_with_all_settings_and_disks() {
        let memories = (6..=16).map(|power| MemoryBudget::of(MIB << power));
        let settings = memories.flat_map(|memory| [(memory, MIB), (memory, 128 * MIB)]);
        for (memory, segment_bytes) in settings {
            for disk_bytes in (9..=22).map(|power| MIB << power) {
                let reserve = reserve_for(memory, segment_bytes).on(disk_bytes);
                let optional_work = [
                    reserve.bytes(),
                    reserve.with_margin(),
                    reserve.left_by_rewrite(),
                    reserve.left_by_retention(),
                    reserve.critical(),
                ];
                assert!(optional_work.is_sorted(), "{reserve:?}: {optional_work:?}");
                let limits = [
                    reserve.exhausted(),
                    reserve.left_by_locks(),
                    reserve.left_by_snapshot(),
                    reserve.bytes(),
                    reserve.left_by_backup(),
                    reserve.urgent(),
                    reserve.tight(),
                ];
                assert!(limits.is_sorted_by(|low, high| low < high), "{reserve:?}: {limits:?}");
                assert!(reserve.tight() <= reserve.critical(), "{reserve:?} warns too late");
                let at_lock_floor =
                    classify(DiskSpace::None, reserve.left_by_locks(), reserve.bytes());
                assert_eq!(at_lock_floor, DiskSpace::Reserve, "{reserve:?}");
            }
        }
    }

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
    fn deferred_compaction_limits_writes_before_the_engine_stalls() {
        let classified = |is_compaction_deferred, uncompacted_runs| {
            classify_engine(&EngineStats {
                uncompacted_runs,
                is_compaction_deferred,
                ..EngineStats::default()
            })
        };
        assert_eq!(classified(false, 23), DiskSpace::Ample, "a busy engine is not full");
        assert_eq!(classified(true, 9), DiskSpace::Ample);
        assert_eq!(classified(true, 10), DiskSpace::Reserve);
        assert_eq!(classified(true, 19), DiskSpace::Reserve);
        assert_eq!(classified(true, 20), DiskSpace::None);
    }

    #[test]
    fn ballast_covers_two_memtables_or_a_sixteenth_of_a_small_disk() {
        assert_eq!(flush_bytes(900, 64, 100_000), 128);
        assert_eq!(flush_bytes(900, 64, 512), 32);
        assert_eq!(flush_bytes(3, 64, 512), 3, "a flush is no larger than the engine");
    }

    #[test]
    fn ballast_never_causes_a_stricter_limit_on_writes() {
        let limit = |free| {
            [DiskSpace::Ample, DiskSpace::Reserve]
                .map(|was| classify(was, free, 1_000).min(DiskSpace::Little))
        };
        for free in 0..3_000 {
            assert_eq!(limit(free - ballast_room(free, 1_000)), limit(free), "{free} bytes free");
        }
    }
}
