//! An optional engine backed by sled 0.34.7. Treat its files as a cache, not as durable storage.
//!
//! The engine owns one sled database. The default tree holds all keys, and a second tree holds data spilled by views.
//!
//! Warnings, based on sled's source and on crash tests:
//! - **A power loss usually destroys the database.** On Linux, sled's `flush` relies on `sync_file_range`, which
//!   persists neither the file size nor the drive's cache. Of 15 databases that lost power, 7 reopened, and 6 of those
//!   had lost acknowledged flushes. With the file and directory sync that `make_durable` adds, 12 of 15 were intact,
//!   one lost everything and two reported corruption on the first read. Values over 128 KiB are stored in separate
//!   files that are never synced. The log is therefore purged only up to snapshot files, from which the engine can be
//!   rebuilt (E1). `kill -9` and a clean close lost nothing.
//! - A database that held data may open empty without an error. The caller compares its applied id with the log.
//! - sled panics on some kinds of corruption. Panics during open are caught, and all rows are verified against a
//!   checksum (`checksum`), so opening takes time proportional to the data size.
//! - Disk usage is about three times the live data. Garbage collection runs only on sled's flush thread, so that thread
//!   stays enabled. The cache limit is soft; budget two to three times as much memory.
//! - sled has had no release since 2021. The only known fix for a bloated or slow directory is to recreate it.
//!
//! Consistent reads (R3): a sled batch excludes individual reads with a process-wide lock, but two reads may see
//! different batches, and sled has no snapshots. This module therefore holds a readers-writer lock across each batch
//! and across all reads of one call. A seqlock would still wait for a running batch inside sled, and writers could
//! starve it.
//!
//! Views: before a batch is applied, the old values of its keys are saved in the undo log of every open view that lacks
//! them. A view reads its undo log first and the tree second (E2). Undo logs stay in memory up to a limit and then
//! spill to the second tree.
//!
//! Failures: sled errors are propagated, and sled stops by itself. Only the directory lock is retried, for one second,
//! because sled releases it only when the background threads of an earlier instance have finished.
//!
//! Writes can take four times as long as with fjall on busy CPUs, probably because sled's I/O threads preempt the holder
//! of the lock under which all groups apply their entries.

mod checksum;
mod undo_log;

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ::sled::{Config, Db, IVec, Tree};
use annulus_runtime::{Disk, Open, RealDisk, threads};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use self::undo_log::{UndoLog, ViewMemory};
use crate::common::{
    APPLY, LastChanges, OPEN, READ, catch_open_panic, directed, intersect, is_environment_error,
    last_changes, read_within,
};
use crate::lookup_meter::{LookupMeter, LookupTimes};
use crate::{Batch, Engine, EngineError, EngineStats, Reader, Row, Rows, View};

/// sled starts a flush thread and seven I/O threads. It would hang if the latter were refused.
const THREADS: usize = 8;
/// How often sled's thread flushes, syncs and cleans. Without it sled never frees space.
const FLUSH_INTERVAL_MS: u64 = 500;
/// The tree for undo logs that no longer fit in memory.
const OVERFLOW_TREE: &str = "former";
/// Keys removed per batch of a range delete. Kept small because a batch blocks all readers in the process.
const DELETE_KEYS: usize = 256;
/// Retries for a locked directory, one second in total.
const MAX_LOCK_ATTEMPTS: u32 = 50;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SledOptions {
    /// Size of the page cache. sled uses two to three times as much.
    pub cache_bytes: u64,
    /// Memory for the undo logs of all views together, beyond which they spill to disk (E2).
    pub max_view_bytes: usize,
}

impl Default for SledOptions {
    fn default() -> Self {
        Self { cache_bytes: 128 * 1024 * 1024, max_view_bytes: 16 * 1024 * 1024 }
    }
}

pub struct SledEngine {
    shared: Arc<Shared>,
}

/// State shared by the engine and its views. Locks are taken in field order.
struct Shared {
    /// Write-locked during a batch and read-locked during all reads of one call. Holds the checksum of all rows.
    lock: RwLock<u64>,
    /// The undo logs of views that may still be open.
    views: Mutex<Vec<Weak<UndoLog>>>,
    next_view: AtomicU64,
    lookup_meter: LookupMeter,
    view_memory: Arc<ViewMemory>,
    dir: PathBuf,
    overflow: Tree,
    tree: Tree,
    database: Db,
}

impl SledEngine {
    /// Opens or creates the database in `dir`. The directory stays locked while the engine or any of its views exists.
    ///
    /// # Errors
    /// `DoesNotOpen` if the directory is corrupt; `Failed` if it is locked or on an environment error such as a full
    /// disk.
    pub fn open(dir: &Path, options: SledOptions) -> Result<Self, EngineError> {
        threads::check_available(THREADS).map_err(|error| EngineError::failed(OPEN, error))?;
        catch_open_panic(dir, || Self::start(dir, options).map_err(|error| open_error(dir, &error)))
    }

    fn start(dir: &Path, options: SledOptions) -> ::sled::Result<Self> {
        let database = open_database(dir, options.cache_bytes)?;
        let tree = Tree::clone(&database);
        let checksum = checksum::verify(&tree)?;
        // Discard undo logs that snapshot views had spilled to disk when the previous process exited.
        let overflow = database.open_tree(OVERFLOW_TREE)?;
        overflow.clear()?;
        let shared = Shared {
            lock: RwLock::new(checksum),
            views: Mutex::new(Vec::new()),
            next_view: AtomicU64::new(0),
            lookup_meter: LookupMeter::new(),
            view_memory: Arc::new(ViewMemory::new(options.max_view_bytes)),
            dir: dir.to_owned(),
            overflow,
            tree,
            database,
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    fn commit(&self, changes: &LastChanges) -> Result<(), EngineError> {
        self.shared.commit(changes).map_err(|error| EngineError::failed(APPLY, error))
    }
}

impl Shared {
    fn commit(&self, changes: &LastChanges) -> ::sled::Result<()> {
        let mut batch = ::sled::Batch::default();
        let mut delta = 0;
        for (key, value) in changes {
            delta ^= checksum::of_row(key, value.as_deref());
            match value {
                Some(value) => batch.insert(&key[..], &value[..]),
                None => batch.remove(&key[..]),
            }
        }
        let mut sum = self.lock.write();
        for key in changes.keys() {
            delta ^= checksum::of_row(key, self.tree.get(key)?.as_deref());
        }
        batch.insert(checksum::KEY, &(*sum ^ delta).to_be_bytes());
        self.save_old_values(changes)?;
        self.tree.apply_batch(batch)?;
        *sum ^= delta;
        Ok(())
    }

    /// Saves the values that `changes` will overwrite for every open view that lacks them. Requires the write lock.
    fn save_old_values(&self, changes: &LastChanges) -> ::sled::Result<()> {
        let mut open_views = Vec::new();
        self.views.lock().retain(|view| match view.upgrade() {
            Some(view) => {
                open_views.push(view);
                true
            }
            None => false,
        });
        for view in open_views {
            for (key, _) in changes.range::<Bytes, _>(view.range().clone()) {
                if view.lacks(key)? {
                    view.save(key, self.value_of(key)?)?;
                }
            }
        }
        Ok(())
    }

    fn value_of(&self, key: &[u8]) -> ::sled::Result<Option<Bytes>> {
        let _running = self.lookup_meter.begin();
        Ok(self.tree.get(key)?.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn page(&self, range: Range<Bytes>, limit: usize) -> ::sled::Result<Vec<Row>> {
        let mut rows = Vec::new();
        for row in self.tree.range(range).take(limit) {
            rows.push(owned(row?));
        }
        Ok(rows)
    }

    fn deletes(&self, range: Range<Bytes>, limit: usize) -> ::sled::Result<LastChanges> {
        let mut deletes = LastChanges::new();
        for key in self.tree.range(range).keys().take(limit) {
            deletes.insert(Bytes::copy_from_slice(&key?), None);
        }
        Ok(deletes)
    }
}

/// Clamps `range` so that it excludes the engine's internal checksum row.
fn visible(range: Range<Bytes>) -> Range<Bytes> {
    intersect(range, &(Bytes::new()..Bytes::from_static(checksum::KEY)))
}

/// Copies a row, because sled's rows pin whole pages.
fn owned((key, value): (IVec, IVec)) -> Row {
    (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value))
}

impl fmt::Debug for SledEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // sled's own `Debug` prints every row.
        f.debug_struct("SledEngine").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}

impl Engine for SledEngine {
    fn apply(&self, batch: Batch) -> Result<(), EngineError> {
        let changes = last_changes(batch)?;
        if changes.is_empty() { Ok(()) } else { self.commit(&changes) }
    }

    fn get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        let _guard = self.shared.lock.read();
        keys.iter()
            .map(|key| self.shared.value_of(key))
            .collect::<::sled::Result<Vec<_>>>()
            .map_err(|error| EngineError::failed(READ, error))
    }

    fn get_within(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        max_bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        let _guard = self.shared.lock.read();
        read_within(always, keys, max_bytes, |key| {
            self.shared.value_of(key).map_err(|error| EngineError::failed(READ, error))
        })
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        let _guard = self.shared.lock.read();
        self.shared.page(visible(range), limit).map_err(|error| EngineError::failed(READ, error))
    }

    fn reader(&self, _ranges: &[Range<Bytes>]) -> Box<dyn Reader + '_> {
        Box::new(SledReader { shared: &self.shared, _guard: self.shared.lock.read() })
    }

    fn view(&self, range: Range<Bytes>) -> Result<Arc<dyn View>, EngineError> {
        let shared = Arc::clone(&self.shared);
        let number = shared.next_view.fetch_add(1, Ordering::Relaxed);
        let overflow = shared.overflow.clone();
        let undo_log =
            UndoLog::new(number, visible(range), Arc::clone(&shared.view_memory), overflow);
        let undo_log = Arc::new(undo_log);
        {
            // The read lock blocks batches until the view is registered, so every later batch saves old values for it.
            let _guard = shared.lock.read();
            let mut views = shared.views.lock();
            views.retain(|view| view.strong_count() > 0);
            views.push(Arc::downgrade(&undo_log));
        }
        Ok(Arc::new(SledView { undo_log, shared }))
    }

    fn delete_range(&self, range: Range<Bytes>) -> Result<(), EngineError> {
        let range = visible(range);
        loop {
            // Delete in ordinary batches, so that the old values are saved for any open view of the range.
            let deletes = self
                .shared
                .deletes(range.clone(), DELETE_KEYS)
                .map_err(|error| EngineError::failed(READ, error))?;
            if deletes.is_empty() {
                return Ok(());
            }
            self.commit(&deletes)?;
        }
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        const ACTION: &str = "sync its file";
        let shared = &self.shared;
        shared.database.flush().map_err(|error| EngineError::failed(ACTION, error))?;
        // sled does its own I/O, so its files are on the real disk even if the node's disk is simulated.
        RealDisk
            .open(&shared.dir.join("db"), Open::Read)
            .and_then(|file| file.sync_data())
            .and_then(|()| RealDisk.sync_dir(&shared.dir))
            .map_err(|error| EngineError::failed(ACTION, error))
    }

    fn sample_lookups(&self) -> LookupTimes {
        self.shared.lookup_meter.tick();
        self.shared.lookup_meter.sample()
    }

    fn stats(&self) -> EngineStats {
        // If the directory cannot be listed, the next batch reports the error.
        EngineStats {
            bytes: self.shared.database.size_on_disk().unwrap_or(0),
            ..EngineStats::default()
        }
    }
}

struct SledReader<'a> {
    shared: &'a Shared,
    _guard: RwLockReadGuard<'a, u64>,
}

impl Reader for SledReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.shared.value_of(key).map_err(|error| EngineError::failed(READ, error))
    }

    fn rows(&self, range: Range<Bytes>, reverse: bool) -> Rows<'_> {
        let rows = directed(self.shared.tree.range(visible(range)), reverse);
        Box::new(rows.map(|row| row.map(owned).map_err(|error| EngineError::failed(READ, error))))
    }
}

/// `undo_log` is dropped first, while the database that it may have spilled to is still open.
struct SledView {
    undo_log: Arc<UndoLog>,
    shared: Arc<Shared>,
}

impl fmt::Debug for SledView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SledView").field("range", self.undo_log.range()).finish_non_exhaustive()
    }
}

impl SledView {
    fn read(&self, key: &[u8]) -> ::sled::Result<Option<Bytes>> {
        let _guard = self.shared.lock.read();
        match self.undo_log.get(key)? {
            Some(value) => Ok(value),
            None => self.shared.value_of(key),
        }
    }
}

impl View for SledView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.read(key).map_err(|error| EngineError::failed(READ, error))
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        let range = intersect(range, self.undo_log.range());
        let _guard = self.shared.lock.read();
        self.undo_log
            .page(&self.shared.tree, range, limit)
            .map_err(|error| EngineError::failed(READ, error))
    }

    /// Takes the lock for one key at a time, because it blocks writers, and any number of new keys may lie between two
    /// rows of the view.
    fn scan(&self, range: Range<Bytes>, reverse: bool) -> crate::Rows<'_> {
        let mut range = intersect(range, self.undo_log.range());
        Box::new(std::iter::from_fn(move || {
            while !range.is_empty() {
                let _guard = self.shared.lock.read();
                let (key, value) =
                    match self.undo_log.first(&self.shared.tree, range.clone(), reverse) {
                        Ok(first) => first?,
                        Err(error) => return Some(Err(EngineError::failed(READ, error))),
                    };
                if reverse {
                    range.end = key.clone();
                } else {
                    range.start = crate::key::after(&key);
                }
                if let Some(value) = value {
                    return Some(Ok((key, value)));
                }
            }
            None
        }))
    }

    /// All undo logs share a bound on their memory.
    fn add_retained(&self, retained: &mut crate::Retained) {
        retained.spilled_bytes += self.undo_log.spilled_bytes();
        retained.may_spill = true;
    }
}

fn open_database(dir: &Path, cache_bytes: u64) -> ::sled::Result<Db> {
    let config =
        Config::new().path(dir).cache_capacity(cache_bytes).flush_every_ms(Some(FLUSH_INTERVAL_MS));
    let mut tries = 1;
    loop {
        match config.open() {
            Err(error) if is_locked(&error) && tries < MAX_LOCK_ATTEMPTS => {
                tries += 1;
                std::thread::sleep(LOCK_RETRY_INTERVAL);
            }
            outcome => return outcome,
        }
    }
}

/// Matches the error text, because sled has no variant for a held lock. The text is from 0.34.7, its last release.
fn is_locked(error: &::sled::Error) -> bool {
    let ::sled::Error::Io(io) = error else { return false };
    io.to_string().starts_with("could not acquire lock")
}

fn open_error(dir: &Path, error: &::sled::Error) -> EngineError {
    match error {
        _ if is_locked(error) => EngineError::failed(OPEN, "the directory is already in use"),
        ::sled::Error::Io(io) if is_environment_error(io) => EngineError::failed(OPEN, io),
        _ => EngineError::does_not_open(dir, error),
    }
}
