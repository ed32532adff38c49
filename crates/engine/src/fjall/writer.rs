//! The thread that writes the buffer to the tree, and its watchdog thread.
//!
//! Invariants:
//! - Generations are written one at a time and in order, so a crash leaves a prefix of them.
//! - The snapshot for readers is taken between two batches. A fjall snapshot taken at any other time may contain half a
//!   batch, because a flush or compaction also takes a sequence number and publishes it when it finishes.
//! - No disk I/O happens under the lock on [`Latest`].
//!
//! The engine fails permanently if a batch fails or takes longer than [`STALL_TIMEOUT_S`]. Time spent waiting for
//! compactions does not count while they are keeping rows, may still be dropping deleted ones, or wait for space.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{io, mem, thread};

use ::fjall::{AbstractTree as _, Database, Keyspace, PersistMode, Snapshot};
use annulus_runtime::threads;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::buffer::{Buffer, Generation};
use super::control::WriterControl;
use super::damage::Findings;
use super::export::ExportTables;
use super::flush::flush_in_steps;
use super::gaps::Gaps;
use super::numbers::{self, BatchNumbers};
use super::overlap::Overlap;
use super::partitions::Partitions;
use super::resident::{MemtableMark, Resident};
use super::room::Room;
use super::shrink::Shrinker;
use super::sparse::Spans;
use super::throttle::Throttle;
use super::{FjallOptions, check, is_environmental};
use crate::lookup_meter::LookupMeter;
use crate::row_cache::RowCache;
use crate::{EngineError, MAX_CREDIT_WAIT};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);
/// Seconds that the writer may spend on one batch without progress.
const STALL_TIMEOUT_S: u64 = 30;

/// The state that readers see.
pub(super) struct Latest {
    pub(super) buffer: Buffer,
    /// A snapshot of the tree, which excludes the buffered changes.
    pub(super) tree: Arc<Snapshot>,
    pub(super) gaps: Arc<Gaps>,
    /// The memtables and filters of `tree`, if they are known.
    pub(super) resident: Option<Arc<Resident>>,
}

/// State shared by the background threads and the engine's callers.
pub(super) struct Shared {
    pub(super) latest: RwLock<Latest>,
    /// Caches rows of `latest.tree`. A row may be newer only while the write buffer still overrides it.
    pub(super) rows: RowCache,
    pub(super) partitions: Partitions,
    pub(super) lookups: Overlap,
    pub(super) write_lookups: Overlap,
    pub(super) seeks: Overlap,
    pub(super) lookup_meter: LookupMeter,
    pub(super) control: Arc<WriterControl>,
    pub(super) status: Status,
    /// Held for each merge and sweep.
    pub(super) compacting: Mutex<()>,
    /// The snapshots that `latest` has had, and that readers may still hold. Locked while a batch is written.
    pub(super) snapshots: Mutex<Vec<Weak<Snapshot>>>,
    /// Size of the tables and memtables, as last sampled by the writer.
    pub(super) disk_bytes: AtomicU64,
    /// Size of the memtables that were flushed in steps, which fjall keeps counting as buffered.
    pub(super) flushed_bytes: AtomicU64,
    pub(super) throttle: Throttle,
    pub(super) shrinker: Shrinker,
    pub(super) export_tables: Mutex<Weak<ExportTables>>,
    pub(super) empty_spans: Mutex<Spans>,
    pub(super) options: FjallOptions,
    /// Buffered changes are written without the batching delay once they reach this size.
    pub(super) generation_bytes: usize,
    pub(super) dir: PathBuf,
    pub(super) findings: Arc<Findings>,
    pub(super) keyspace: Keyspace,
    pub(super) database: Database,
}

/// The figures that the compaction thread shares with others.
#[derive(Default)]
pub(super) struct Status {
    /// The bytes written since the last check for quiet.
    pub(super) written_bytes: AtomicU64,
    pub(super) dead_bytes: Mutex<Option<u64>>,
    pub(super) sweeps: AtomicU64,
    pub(super) is_deferred: AtomicBool,
}

impl Shared {
    pub(super) fn merge(
        &self,
        changes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>,
    ) -> Result<(), EngineError> {
        self.control.check()?;
        let (before, after) = {
            let buffer = &mut self.latest.write().buffer;
            let before = buffer.open_bytes();
            buffer.merge(changes);
            (before, buffer.open_bytes())
        };
        self.throttle.charge_write(after.saturating_sub(before));
        let is_full = before < self.generation_bytes && after >= self.generation_bytes;
        if before == 0 || is_full {
            self.control.wake(is_full);
        }
        Ok(())
    }

    /// Flushes everything applied so far to tables.
    pub(super) fn flush(&self) -> Result<(), EngineError> {
        // fjall keeps all data that the readers' snapshot can see. Write a no-op batch to replace that snapshot.
        self.merge([(numbers::unused_key(), None)])?;
        self.drain()?;
        let flushed = flush_in_steps(self);
        flushed.and_then(|()| self.wait_for_flush()).map_err(|error| self.reclaim_failed(&error))
    }

    pub(super) fn reclaim_failed(&self, error: &::fjall::Error) -> EngineError {
        self.fail(error);
        EngineError::failed("reclaim space", error)
    }

    /// Waits until everything applied so far is in the tree.
    pub(super) fn drain(&self) -> Result<(), EngineError> {
        let latest = self.latest.read().buffer.newest();
        self.control.wait_written(latest)
    }

    /// Fails the engine permanently. If the error may indicate corrupt data, the next start verifies all tables;
    /// otherwise the engine might fail in the same way on every run.
    pub(super) fn fail(&self, error: &::fjall::Error) {
        if !is_environmental(error) {
            check::mark_suspect(&self.dir);
        }
        self.control.fail(&error.to_string());
    }

    /// Waits until all sealed memtables are flushed.
    pub(super) fn wait_for_flush(&self) -> ::fjall::Result<()> {
        while self.keyspace.sealed_memtable_count() > 0 {
            self.pause()?;
        }
        Ok(())
    }

    /// Waits until the tree can accept a batch. Changes meanwhile stay in the write buffer, which is bounded.
    ///
    /// fjall would queue up to four memtables, and every compaction that starts then pins them in memory.
    fn make_room(&self) -> ::fjall::Result<()> {
        self.wait_for_flush()?;
        loop {
            self.throttle.sample(&self.keyspace);
            // A closed engine no longer compacts.
            let is_closed = self.control.is_stopped() && self.control.check().is_ok();
            if !self.throttle.is_stalling() || is_closed {
                return Ok(());
            }
            self.pause()?;
        }
    }

    /// Waits until the writes so far are covered by credit, or for [`MAX_CREDIT_WAIT`].
    pub(super) fn wait_for_credit(&self) {
        let written_bytes = self.throttle.write_credit().written_bytes;
        for _ in 0..MAX_CREDIT_WAIT.as_millis() / POLL_INTERVAL.as_millis() {
            let is_covered = self.throttle.write_credit().allowed_bytes >= written_bytes;
            if is_covered || !self.control.sleep(POLL_INTERVAL) {
                return;
            }
        }
    }

    pub(super) fn room(&self) -> Room {
        Room::measure(&self.dir, self.options.reserve)
    }

    /// Takes the next snapshot for readers. Holding `snapshots` proves that no batch is being written.
    fn snapshot(&self, snapshots: &mut Vec<Weak<Snapshot>>) -> Arc<Snapshot> {
        let snapshot = Arc::new(self.database.snapshot());
        snapshots.retain(|earlier| earlier.strong_count() > 0);
        snapshots.push(Arc::downgrade(&snapshot));
        snapshot
    }

    /// Like [`Self::gc_watermark`], which advances only with a flush.
    pub(super) fn oldest_snapshot(&self) -> u64 {
        self.snapshots.lock().iter().find_map(Weak::upgrade).map_or(0, |snapshot| snapshot.seqno())
    }

    /// Deletes the files of replaced tables, which fjall would do only at its next flush. Returns false if a reader
    /// still needs an earlier version of the tree.
    pub(super) fn release_replaced(&self) -> ::fjall::Result<bool> {
        {
            let mut snapshots = self.snapshots.lock();
            // The new snapshot has the same rows, and reads them from the new tables.
            let next = self.snapshot(&mut snapshots);
            let previous = mem::replace(&mut self.latest.write().tree, next);
            drop(previous);
        }
        let oldest = self.oldest_snapshot();
        self.shrinker.during(&self.dir, &self.keyspace, || {
            let mut versions = self.keyspace.tree.get_version_history_lock();
            // The last reference to a table unlinks its file, which should not happen under the readers' lock.
            let _oldest_version = versions.get_version_for_snapshot(0);
            versions.maintenance(self.keyspace.path(), oldest)?;
            let is_done = versions.free_list_len() == 0;
            drop(versions);
            Ok(is_done)
        })
    }

    /// The sequence number below which overwritten rows are invisible to all snapshots.
    pub(super) fn gc_watermark(&self) -> u64 {
        self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc()
    }

    /// Sleeps briefly, then checks for failure: fjall reports a failed flush or compaction only to the next write.
    fn pause(&self) -> ::fjall::Result<()> {
        thread::sleep(POLL_INTERVAL);
        self.control.check().map_err(|_| ::fjall::Error::Poisoned)?;
        self.database.persist(PersistMode::Buffer)
    }
}

/// Spawns the writer and watchdog threads. They exit when the engine closes or fails.
pub(super) fn start(
    shared: &Arc<Shared>,
    numbers: BatchNumbers,
) -> io::Result<[JoinHandle<()>; 2]> {
    let writer = Writer { shared: Arc::clone(shared), numbers };
    let writing = threads::spawn("engine writer", || writer.run())?;
    let watched = Arc::clone(shared);
    let watching = threads::spawn("engine watch", move || watch(&watched))?;
    Ok([writing, watching])
}

struct Writer {
    shared: Arc<Shared>,
    numbers: BatchNumbers,
}

/// Reports the writer's exit, including on panic.
struct ExitGuard<'a>(&'a WriterControl);

impl Drop for ExitGuard<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl Writer {
    fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let _exit_guard = ExitGuard(&shared.control);
        let _fail_on_panic = shared.control.fail_on_panic("the writer thread panicked");
        while shared.control.wait_for_work() {
            let mark = MemtableMark::new(&shared.keyspace.tree);
            match shared.make_room() {
                Ok(()) => {}
                // The first failure has already recorded the cause.
                Err(_) if shared.control.check().is_err() => return,
                Err(error) => return shared.fail(&error),
            }
            let (closing, number) = {
                let mut latest = shared.latest.write();
                (latest.buffer.close(), latest.buffer.newest())
            };
            if let Some(Err(error)) = closing.as_ref().map(|closing| self.write(closing, mark)) {
                return shared.fail(&error);
            }
            // Update the size first, so that a caller waiting for this batch sees it counted.
            let flushed_bytes = shared.flushed_bytes.load(Ordering::Relaxed);
            let bytes =
                bytes_held(&shared.database, &shared.keyspace).saturating_sub(flushed_bytes);
            shared.disk_bytes.store(bytes, Ordering::Relaxed);
            if closing.is_some() {
                shared.control.written(number);
            }
        }
    }

    fn write(&mut self, closing: &Arc<Generation>, mark: MemtableMark) -> ::fjall::Result<()> {
        let shared = &self.shared;
        // fjall's own flush is quicker, which matters under a backlog and on close.
        let has_time = closing.bytes() <= 2 * shared.generation_bytes
            && !shared.throttle.is_behind()
            && !shared.control.is_stopped();
        let filled = shared.keyspace.tree.active_memtable().size() + closing.bytes() as u64;
        if has_time && filled > shared.options.memtable_bytes {
            shared.shrinker.during(&shared.dir, &shared.keyspace, || flush_in_steps(shared))?;
        }
        let mut batch = shared.database.batch();
        for (key, value) in closing.changes() {
            match value {
                Some(value) => batch.insert(&shared.keyspace, &key[..], &value[..]),
                None => batch.remove(&shared.keyspace, &key[..]),
            }
        }
        self.numbers.stamp(&mut batch, &shared.keyspace);
        let rows = batch.len();
        let mut snapshots = shared.snapshots.lock();
        batch.commit()?;
        let memtables = mark.memtables(&shared.keyspace.tree, rows);
        shared.status.written_bytes.fetch_add(closing.bytes() as u64, Ordering::Relaxed);
        let next = shared.snapshot(&mut snapshots);
        self.numbers.written(&next);
        let known = shared.latest.read().resident.clone();
        let resident = memtables.map(|memtables| {
            Arc::new(Resident::new(
                &shared.keyspace.tree,
                next.seqno(),
                memtables,
                known.as_deref(),
            ))
        });
        if let Some(resident) = &resident
            && known.is_none_or(|known| known.version != resident.version)
        {
            shared.partitions.retain(&resident.table_ids());
            shared.rows.lend(shared.partitions.bytes());
        }
        // The cache may be updated before the snapshot, because the write buffer still overrides these rows.
        shared.rows.update(closing.changes());
        let gaps = Arc::clone(&shared.latest.read().gaps);
        let gaps = gaps.after(closing);
        let previous = {
            let mut latest = shared.latest.write();
            latest.buffer.mark_written();
            (
                mem::replace(&mut latest.tree, next),
                mem::replace(&mut latest.gaps, gaps),
                mem::replace(&mut latest.resident, resident),
            )
        };
        // Dropping a snapshot may run fjall's bookkeeping, so do it outside the lock that readers take.
        drop(previous);
        Ok(())
    }
}

/// The size of the tables and memtables. fjall's own figure includes the full length of a nearly empty journal.
pub(super) fn bytes_held(database: &Database, keyspace: &Keyspace) -> u64 {
    keyspace.disk_space() + database.write_buffer_size()
}

/// Counts the seconds for which the writer has made no visible progress.
#[derive(Default)]
struct Watchdog {
    progress: Option<(u64, Option<usize>)>,
    stalled_s: u64,
}

impl Watchdog {
    /// Called once a second with the writer's current iteration. Returns whether the writer is stuck.
    fn tick(&mut self, iteration: Option<u64>, throttle: &Throttle) -> bool {
        // Read the grace period before the progress: if it ends in between, the changed progress resets the count.
        let limit_s = STALL_TIMEOUT_S + throttle.grace_s();
        let progress = iteration.map(|iteration| (iteration, throttle.stall_progress()));
        let is_stalled = progress.is_some() && progress == self.progress;
        self.stalled_s = if is_stalled { self.stalled_s + 1 } else { 0 };
        self.progress = progress;
        self.stalled_s >= limit_s
    }
}

/// Fails the engine if the writer or a lookup is stuck.
fn watch(shared: &Arc<Shared>) {
    let mut watchdog = Watchdog::default();
    while let Some(iteration) = shared.control.poll_iteration(WATCHDOG_INTERVAL) {
        if shared.lookup_meter.tick() >= STALL_TIMEOUT_S {
            shared.control.fail(&format!("a read from disk has hung for {STALL_TIMEOUT_S} s"));
        } else if watchdog.tick(iteration, &shared.throttle) {
            shared
                .control
                .fail(&format!("writing a batch made no progress for {} s", watchdog.stalled_s));
        } else if watchdog.stalled_s == STALL_TIMEOUT_S {
            let grace_s = shared.throttle.grace_s();
            tracing::warn!(grace_s, "writes are waiting for a compaction of deleted keys");
        } else if watchdog.stalled_s == 1 {
            probe(shared);
        }
    }
}

/// Checks for a failed flush, which a batch waiting for that flush does not notice. The check runs on its own thread
/// because it may hang too.
fn probe(shared: &Arc<Shared>) {
    let probed = Arc::clone(shared);
    let probing = thread::Builder::new().name("engine probe".to_owned()).spawn(move || {
        if let Err(error) = probed.database.persist(PersistMode::Buffer) {
            probed.fail(&error);
        }
    });
    if let Err(error) = probing {
        tracing::warn!(%error, "the engine is stalled; could not spawn a thread to check its flushes");
    }
}

#[cfg(test)]
mod tests;
