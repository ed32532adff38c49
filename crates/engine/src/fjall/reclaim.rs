//! Reclaims the space of deleted keys when there are too few writes to drive compaction.
//!
//! fjall compacts, and removes the files of replaced tables, only after a flush. This thread does both for a quiet
//! engine. lsm-tree cannot compact a key range, so the thread rewrites all tables once they contain enough garbage.
//! At startup, it frees the space of the recovered journal.
//!
//! A full compaction blocks the others and needs room for a copy of the live data. It starts only if the disk has that
//! room and the engine has been quiet for about as long as the work will take. It is cancelled, and retried later, if
//! level 0 fills up or free space runs low. Any other error fails the engine, as in every compaction.

use std::ops::Bound::Unbounded;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use ::fjall::AbstractTree as _;
use annulus_runtime::{Disk as _, RealDisk};

use super::shrink::replaced_bytes;
use super::writer::Shared;
use super::{FjallOptions, cancel, garbage, read_failed};
use crate::EngineError;
use crate::common::LastChanges;

/// The interval between two checks for reclaimable space, on a small engine.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// The assumed compaction speed. The estimated duration of a full compaction is added to the check interval.
const COMPACTED_BYTES_PER_SECOND: u64 = 64 << 20;
const MIN_GARBAGE_BYTES: u64 = 4 << 20;
/// A full compaction is worthwhile once deleted keys take at least 1/N of the tables' size.
const MAX_REWRITE_FACTOR: u64 = 8;
/// A full compaction must leave this much disk free, plus eight memtables, to stay out of the node's disk reserve.
const RESERVED_BYTES: u64 = 1 << 30;
const ROW_OVERHEAD_BYTES: usize = 64;
/// The check interval doubles after each cancelled compaction, up to this factor.
const MAX_BACKOFF: u32 = 64;
const POLL: Duration = Duration::from_millis(50);

/// The writes since the last check for reclaimable space.
#[derive(Default)]
pub(super) struct Activity {
    bytes: AtomicU64,
    has_deletes: AtomicBool,
}

impl Activity {
    /// Counts changes that have reached the tree.
    pub(super) fn record(&self, changes: &LastChanges) {
        let (mut bytes, mut has_deletes) = (0, false);
        for (key, value) in changes {
            bytes += ROW_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, |value| value.len());
            has_deletes |= value.is_none();
        }
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.has_deletes.fetch_or(has_deletes, Ordering::Relaxed);
    }
}

pub(super) struct Reclaimer {
    shared: Arc<Shared>,
    /// The engine counts as quiet if at most this many bytes are written in an interval.
    quiet_bytes: u64,
    reserved_bytes: u64,
    backoff: u32,
    may_have_garbage: bool,
    /// Bytes of obsolete table files that the last flush could not delete, because a snapshot view still reads them.
    pinned_bytes: u64,
}

impl Reclaimer {
    pub(super) fn new(shared: &Arc<Shared>, options: FjallOptions) -> Self {
        Self {
            shared: Arc::clone(shared),
            quiet_bytes: options.memtable_bytes,
            reserved_bytes: RESERVED_BYTES + 8 * options.memtable_bytes,
            backoff: 1,
            may_have_garbage: true,
            pinned_bytes: 0,
        }
    }

    /// Runs until the engine closes or fails.
    pub(super) fn run(mut self) {
        let shared = &self.shared;
        if shared.keyspace.sealed_memtable_count() > 0 {
            // fjall is flushing the recovered journal, and then deletes it. The writer reports a failure.
            let _ =
                shared.shrinker.during(&shared.dir, &shared.keyspace, || shared.wait_for_flush());
        }
        while self.shared.control.sleep(self.interval()) {
            if let Err(error) = self.round()
                && !self.shared.control.is_stopped()
            {
                tracing::warn!(%error, "could not reclaim the space of deleted keys");
            }
        }
    }

    fn interval(&self) -> Duration {
        let rewrite_s = self.shared.keyspace.disk_space() / COMPACTED_BYTES_PER_SECOND;
        (MIN_INTERVAL + Duration::from_secs(rewrite_s)) * self.backoff
    }

    fn round(&mut self) -> Result<(), EngineError> {
        let shared = Arc::clone(&self.shared);
        let Shared { activity, database, keyspace, .. } = &*shared;
        self.may_have_garbage |= activity.has_deletes.swap(false, Ordering::Relaxed);
        let is_quiet =
            activity.bytes.swap(0, Ordering::Relaxed) <= self.quiet_bytes * u64::from(self.backoff);
        if !is_quiet || database.active_compactions() > 0 {
            return Ok(());
        }
        if self.may_have_garbage && !shared.findings.has_bad_table() {
            self.may_have_garbage = !self.compact_garbage()?;
        }
        let replaced = self.replaced_bytes();
        // Flush only if it may delete more files. One old tree version is normal, because each flush leaves one.
        let is_new = replaced != self.pinned_bytes || keyspace.tree.version_free_list_len() > 1;
        if replaced >= MIN_GARBAGE_BYTES && is_new {
            shared.shrinker.during(&shared.dir, keyspace, || shared.flush())?;
            self.pinned_bytes = self.replaced_bytes();
        }
        Ok(())
    }

    /// Runs a full compaction if there is enough garbage. Returns false if it has to be retried.
    fn compact_garbage(&mut self) -> Result<bool, EngineError> {
        let (shared, tree) = (&self.shared, &self.shared.keyspace.tree);
        let table_bytes = tree.disk_space();
        let garbage_bytes = garbage::deleted_bytes(tree)
            .map_err(|error| read_failed(shared, (Unbounded, Unbounded), error.into()))?;
        if garbage_bytes < MIN_GARBAGE_BYTES.max(table_bytes / MAX_REWRITE_FACTOR) {
            return Ok(true);
        }
        let (live_bytes, reserved_bytes) =
            (table_bytes.saturating_sub(garbage_bytes), self.reserved_bytes);
        if !has_room(shared, live_bytes + live_bytes / 8, reserved_bytes) {
            return Ok(false);
        }
        shared.flush()?;
        // Wait for the compactions that the flush queued. A fjall worker would busy-wait if ours blocked them.
        while shared.control.sleep(POLL) && shared.database.active_compactions() > 0 {}
        let watched = Arc::clone(shared);
        let should_cancel = move || {
            watched.control.is_stopped()
                || watched.throttle.is_behind()
                || !has_room(&watched, 0, reserved_bytes)
        };
        // Keep the input tables alive, so that their files are unlinked here and not under the lock that readers take.
        let _input = tree.current_version();
        let is_done = !should_cancel()
            && cancel::compact_unless(
                tree,
                shared.table_bytes,
                shared.gc_watermark(),
                should_cancel,
            )
            .map_err(|error| shared.reclaim_failed(&error.into()))?;
        self.backoff = if is_done { 1 } else { MAX_BACKOFF.min(2 * self.backoff) };
        if is_done {
            shared.flush()?;
            let (before_bytes, after_bytes) = (table_bytes, tree.disk_space());
            tracing::info!(before_bytes, after_bytes, "reclaimed the space of deleted keys");
        }
        Ok(is_done)
    }

    fn replaced_bytes(&self) -> u64 {
        replaced_bytes(&self.shared.keyspace)
    }
}

fn has_room(shared: &Shared, bytes: u64, reserved_bytes: u64) -> bool {
    let space = RealDisk.space(&shared.dir);
    space.is_ok_and(|space| space.free > bytes + reserved_bytes.min(space.total / 4))
}

#[cfg(test)]
mod tests;
