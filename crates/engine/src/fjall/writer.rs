//! The thread that brings the buffer into the tree, and the one that watches it.
//!
//! Invariants:
//! - one batch at a time, in the order of the generations: a crash leaves a prefix of them;
//! - readers get the next state of the tree after a batch and before the next one. fjall's snapshot of any other
//!   moment may hold half a batch: a flush or compaction takes a sequence number like a batch does and publishes it
//!   when it ends;
//! - nothing waits for the disk under the lock of the newest state.
//!
//! On failure of a batch, or when one takes longer than [`PATIENCE`], the engine has failed for good. Waiting for
//! compactions does not count as long as they keep rows, or may still be dropping deleted ones.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{io, mem, thread};

use ::fjall::{AbstractTree as _, Database, Keyspace, PersistMode, Snapshot};
use parking_lot::RwLock;

use super::buffer::{Buffer, Generation};
use super::numbers::{self, Numbers};
use super::pace::Pace;
use super::reclaim::Activity;
use super::trickle::Trickle;
use super::{check, is_of_machine};
use crate::EngineError;
use crate::common::LastChanges;
use crate::row_cache::RowCache;

/// The buffer becomes a batch before its time when it holds so much.
const GENERATION_BYTES: usize = 4 * 1024 * 1024;
/// Between two looks at a flush or compaction that somebody waits for.
const WORK_LOOK: Duration = Duration::from_millis(10);
/// Between two looks at a writer that makes no progress.
const LOOK: Duration = Duration::from_secs(1);
/// So many looks may find the writer at the same batch.
const PATIENCE: u64 = 30;

/// What readers see.
pub(super) struct Newest {
    pub(super) buffer: Buffer,
    /// The tree without the buffer.
    pub(super) tree: Arc<Snapshot>,
}

/// What the threads and the engine's callers share.
pub(super) struct Shared {
    pub(super) newest: RwLock<Newest>,
    /// Rows of `newest.tree`, but for those that the closing generation is about to replace.
    pub(super) rows: RowCache,
    pub(super) pace: Pace,
    pub(super) activity: Activity,
    /// Bytes of tables and memtables, as the writer saw them last.
    pub(super) disk_bytes: AtomicU64,
    pub(super) trickle: Trickle,
    pub(super) table_bytes: u64,
    pub(super) dir: PathBuf,
    pub(super) keyspace: Keyspace,
    pub(super) database: Database,
}

impl Shared {
    pub(super) fn merge(&self, changes: LastChanges) -> Result<(), EngineError> {
        self.pace.check()?;
        let (before, after) = {
            let buffer = &mut self.newest.write().buffer;
            let before = buffer.open_bytes();
            buffer.merge(changes);
            (before, buffer.open_bytes())
        };
        let is_full = before < GENERATION_BYTES && after >= GENERATION_BYTES;
        if before == 0 || is_full {
            self.pace.wake(is_full);
        }
        Ok(())
    }

    /// Brings everything applied so far into tables.
    pub(super) fn flush(&self) -> Result<(), EngineError> {
        // fjall keeps what the newest snapshot sees, and that of the last batch only ends with another one.
        self.merge(LastChanges::from([(numbers::never_there(), None)]))?;
        self.drain()?;
        let rotated = self.keyspace.rotate_memtable();
        rotated.and_then(|_| self.wait_for_flush()).map_err(|error| self.reclaim_failed(&error))
    }

    pub(super) fn reclaim_failed(&self, error: &::fjall::Error) -> EngineError {
        self.fail(error);
        EngineError::failed("give back space", error)
    }

    /// Waits until everything applied so far is in the tree.
    pub(super) fn drain(&self) -> Result<(), EngineError> {
        let newest = self.newest.read().buffer.newest();
        self.pace.wait_written(newest)
    }

    /// The engine has failed for good. Unless the machine is to blame, the next start looks through all of it:
    /// otherwise it might fail in the same way for ever.
    pub(super) fn fail(&self, error: &::fjall::Error) {
        if !is_of_machine(error) {
            check::doubt(&self.dir);
        }
        self.pace.fail(&error.to_string());
    }

    /// Waits while a memtable is flushed.
    pub(super) fn wait_for_flush(&self) -> ::fjall::Result<()> {
        while self.keyspace.sealed_memtable_count() > 0 {
            self.pause()?;
        }
        Ok(())
    }

    /// Lets changes wait in the buffer, which is bounded, until the tree can take a batch.
    ///
    /// fjall would let four memtables queue up, which every compaction that begins then keeps in memory. And it starts
    /// compactions only after a flush: a writer that it halts for a crowded level 0 might wait for ever.
    fn make_room(&self) -> ::fjall::Result<()> {
        self.wait_for_flush()?;
        loop {
            self.trickle.watch(&self.keyspace);
            if !self.trickle.is_crowded() {
                return Ok(());
            }
            let strategy = Arc::clone(&self.keyspace.config.compaction_strategy);
            self.keyspace.tree.compact(strategy, self.unseen_below())?;
            self.pause()?;
        }
    }

    /// Rewrites all tables. fjall's own call would make tables of 64 MB, whatever the memory.
    pub(super) fn compact_all(&self) -> ::fjall::Result<()> {
        let compact = || self.keyspace.tree.major_compact(self.table_bytes, self.unseen_below());
        Ok(self.trickle.hurried(compact)?)
    }

    /// No snapshot sees rows that were replaced below this sequence number.
    pub(super) fn unseen_below(&self) -> u64 {
        self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc()
    }

    /// Sleeps briefly, then checks for failure: fjall reports a failed flush or compaction only to the next write.
    fn pause(&self) -> ::fjall::Result<()> {
        thread::sleep(WORK_LOOK);
        self.pace.check().map_err(|_| ::fjall::Error::Poisoned)?;
        self.database.persist(PersistMode::Buffer)
    }
}

/// Starts both threads. They end when the engine is closed or has failed.
pub(super) fn start(shared: &Arc<Shared>, numbers: Numbers) -> io::Result<[JoinHandle<()>; 2]> {
    let writer = Writer { shared: Arc::clone(shared), numbers };
    let writing = thread::Builder::new().name("engine writer".to_owned()).spawn(|| writer.run())?;
    let watched = Arc::clone(shared);
    let watching =
        thread::Builder::new().name("engine watch".to_owned()).spawn(move || watch(&watched))?;
    Ok([writing, watching])
}

struct Writer {
    shared: Arc<Shared>,
    numbers: Numbers,
}

/// The writer's end is noticed, however it comes.
struct Ending<'a>(&'a Pace);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.fail("its writer panicked");
        }
        self.0.end();
    }
}

impl Writer {
    fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let _ending = Ending(&shared.pace);
        while shared.pace.wait_for_work() {
            match shared.make_room() {
                Ok(()) => {}
                // The first failure has said who is to blame.
                Err(_) if shared.pace.check().is_err() => return,
                Err(error) => return shared.fail(&error),
            }
            let (closing, number) = {
                let mut newest = shared.newest.write();
                (newest.buffer.close(), newest.buffer.newest())
            };
            if let Some(Err(error)) = closing.as_ref().map(|closing| self.write(closing)) {
                return shared.fail(&error);
            }
            // First, so that a caller who waits for the batch finds it counted.
            let bytes = bytes_held(&shared.database, &shared.keyspace);
            shared.disk_bytes.store(bytes, Ordering::Relaxed);
            if closing.is_some() {
                shared.pace.written(number);
            }
        }
    }

    fn write(&mut self, closing: &Generation) -> ::fjall::Result<()> {
        let shared = &self.shared;
        let mut batch = shared.database.batch();
        for (key, value) in closing.changes() {
            match value {
                Some(value) => batch.insert(&shared.keyspace, &key[..], &value[..]),
                None => batch.remove(&shared.keyspace, &key[..]),
            }
        }
        self.numbers.stamp(&mut batch, &shared.keyspace);
        batch.commit()?;
        shared.activity.record(closing.changes());
        let next = Arc::new(shared.database.snapshot());
        self.numbers.written(&next);
        // The closing generation still hides these rows.
        shared.rows.changed(closing.changes());
        let former = {
            let mut newest = shared.newest.write();
            newest.buffer.is_written();
            mem::replace(&mut newest.tree, next)
        };
        // Closing a snapshot may run fjall's bookkeeping: not under the lock that readers take.
        drop(former);
        Ok(())
    }
}

/// Bytes of the tables, and of what has not reached them yet. fjall's own count has the whole length of a journal that
/// is nearly empty.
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
    /// Called once a second with the writer's current turn. Returns whether the writer is stuck.
    fn tick(&mut self, turn: Option<u64>, trickle: &Trickle) -> bool {
        // Read first: the grace period ends together with a change in progress.
        let limit_s = PATIENCE + trickle.grace_s();
        let progress = turn.map(|turn| (turn, trickle.awaited_rows()));
        let is_stalled = progress.is_some() && progress == self.progress;
        self.stalled_s = if is_stalled { self.stalled_s + 1 } else { 0 };
        self.progress = progress;
        self.stalled_s >= limit_s
    }
}

/// Notices a writer that is stuck.
fn watch(shared: &Arc<Shared>) {
    let mut watchdog = Watchdog::default();
    while let Some(turn) = shared.pace.look(LOOK) {
        if watchdog.tick(turn, &shared.trickle) {
            shared.pace.fail(&format!("a batch takes longer than {} s", watchdog.stalled_s));
        } else if watchdog.stalled_s == PATIENCE {
            let grace_s = shared.trickle.grace_s();
            tracing::warn!(grace_s, "writes are waiting for a compaction of deleted keys");
        } else if watchdog.stalled_s == 1 {
            probe(shared);
        }
    }
}

/// A batch that waits for a flush does not notice that the flush has failed; another call does. It may hang, too.
fn probe(shared: &Arc<Shared>) {
    let probed = Arc::clone(shared);
    let probing = thread::Builder::new().name("engine probe".to_owned()).spawn(move || {
        if let Err(error) = probed.database.persist(PersistMode::Buffer) {
            probed.fail(&error);
        }
    });
    if let Err(error) = probing {
        tracing::warn!(%error, "the engine is slow, and there is no thread to ask it why");
    }
}

#[cfg(test)]
mod tests;
