//! Looks at the node's disk, and has the engine let go of what was deleted when it is nearly full (N4).
//!
//! The reserve is as much as the node may still need when nothing grows any more: two files of the log, the engine's
//! unwritten rows, a flush, and two compactions. It is free space, no file: other programs on the same disk can
//! take it.

use std::sync::Arc;
use std::time::Duration;

use annulus_raft::{DiskRoom, Host};
use annulus_runtime::Env;

use crate::{Node, Options};

/// Between two looks. A disk takes some hundred megabytes a second at most.
const LOOK: Duration = Duration::from_millis(250);
/// Compactions free their input only at their end: one of level 0 and a deeper one at the same time.
const COMPACTION_BYTES: u64 = 768 << 20;
/// The engine rewrites what is left when so much of it went, in parts of the whole.
const WORTHWHILE_PART: u64 = 16;
/// It tries again after this time: somebody may have been reading what was deleted, or it was not deleted yet.
const AGAIN_US: u64 = 120_000_000;

/// Bytes that stay free for deletions, on a disk of `total` bytes.
fn reserve(options: &Options, total: u64) -> u64 {
    let memory = options.memory;
    let needed = 2 * options.log.segment_bytes
        + memory.backlog as u64
        + memory.engine / 2
        + COMPACTION_BYTES;
    needed.min(total / 4)
}

/// How much room there is. One that was short has enough only when an eighth more is free, so that it does not
/// change with every write.
fn judge(was: DiskRoom, free: u64, reserve: u64) -> DiskRoom {
    let room = |free: u64| match free {
        free if free < reserve / 4 => DiskRoom::None,
        free if free < reserve => DiskRoom::Reserve,
        free if free < 2 * reserve => DiskRoom::Little,
        _ => DiskRoom::Ample,
    };
    room(free).min(was.max(room(free - free / 8)))
}

/// What the engine may be asked for, and was.
#[derive(Default)]
struct Giving {
    /// Live bytes when it gave back space last, and when that was.
    last: Option<(u64, u64)>,
}

impl Giving {
    /// Whether it is worth the work, and there is room for it.
    fn is_due(&self, live: u64, free: u64, now_us: u64) -> bool {
        let is_worthwhile = self.last.is_none_or(|(at, at_us)| {
            let is_less = live <= at - at / WORTHWHILE_PART && live < at;
            is_less || now_us.saturating_sub(at_us) >= AGAIN_US
        });
        // Rows have more bytes than their keys and values.
        is_worthwhile && live + live / 8 < free
    }
}

/// Runs until the node stops.
pub(crate) async fn watch(node: Arc<Node>, host: Arc<Host>) {
    let (mut room, mut giving) = (DiskRoom::Ample, Giving::default());
    while !node.env.tasks.is_stopping() {
        tokio::time::sleep(LOOK).await;
        let (disk, dir) = (Arc::clone(&node.env.disk), node.options.data_dir.clone());
        let Ok(Ok(space)) = node.env.blocking.run(move || disk.space(&dir)).await else { continue };
        let now = judge(room, space.free, reserve(&node.options, space.total));
        host.set_disk_room(now);
        if now != room && now.min(room) <= DiskRoom::Reserve {
            tell(now, space.free);
        }
        room = now;
        if room > DiskRoom::Reserve {
            giving = Giving::default();
            continue;
        }
        let live = live_bytes(&node).await;
        let now_us = node.env.clock.monotonic_us();
        if giving.is_due(live, space.free, now_us) {
            giving.last = Some((live, now_us));
            give_back(&node.env, &node).await;
        }
    }
}

fn tell(room: DiskRoom, free_bytes: u64) {
    match room {
        DiskRoom::None => {
            tracing::error!(free_bytes, "the disk is full: this node takes nothing new")
        }
        DiskRoom::Reserve => tracing::warn!(
            free_bytes,
            "the disk is nearly full: when it is so at a majority, only deletions are taken"
        ),
        DiskRoom::Little | DiskRoom::Ample => tracing::info!(free_bytes, "the disk has room again"),
    }
}

/// Bytes of all keys and values on this node.
async fn live_bytes(node: &Node) -> u64 {
    let shards = Arc::clone(&node.shards);
    let sum = move || {
        let heads = shards.all().into_iter().filter_map(|shard| shards.head(&shard).ok().flatten());
        heads.map(|head| head.bytes).sum()
    };
    node.env.blocking.run(sum).await.unwrap_or(u64::MAX)
}

async fn give_back(env: &Env, node: &Node) {
    let engine = Arc::clone(&node.engine);
    match env.blocking.run(move || engine.give_back_space()).await {
        Ok(Ok(())) => tracing::info!("the engine has let go of what was deleted"),
        Ok(Err(error)) => tracing::warn!(%error, "the engine does not let go of what was deleted"),
        Err(error) => tracing::warn!(%error, "the engine was cut short"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_judged_by_what_is_free_and_comes_back_with_a_little_more() {
        use DiskRoom::{Ample, Little, None, Reserve};
        let judged = |was, free| judge(was, free, 1_000);
        assert_eq!(
            [0, 249, 250, 999].map(|free| judged(Ample, free)),
            [None, None, Reserve, Reserve]
        );
        assert_eq!([1_000, 1_999, 2_000].map(|free| judged(Ample, free)), [Little, Little, Ample]);
        assert_eq!(
            [1_000, 1_100, 1_150].map(|free| judged(Reserve, free)),
            [Reserve, Reserve, Little]
        );
        assert_eq!([250, 290].map(|free| judged(None, free)), [None, Reserve]);
        assert_eq!(judged(None, 9_000), Ample);
    }

    #[test]
    fn the_engine_works_when_enough_was_deleted_and_the_rest_has_room() {
        let mut giving = Giving::default();
        assert!(giving.is_due(100, 200, 0) && !giving.is_due(100, 110, 0));
        giving.last = Some((160, 5));
        assert_eq!([160, 151, 150].map(|live| giving.is_due(live, 1_000, 6)), [false, false, true]);
        assert!(giving.is_due(160, 1_000, 5 + AGAIN_US));
        giving.last = Some((0, 5));
        assert!(!giving.is_due(0, 1_000, 6));
    }
}
