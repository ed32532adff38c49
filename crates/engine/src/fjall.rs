//! The default engine: fjall, an LSM tree, behind an in-memory write buffer.
//!
//! The engine owns one fjall database with a single keyspace. Replicas are separated by key prefix (E3) rather than by
//! keyspace. A batch, its applied id and a prefix switch therefore never span keyspaces, a thousand replicas do not
//! need a thousand memtables and directories, and creating or destroying a replica is an ordinary batch. The cost is
//! that a destroyed prefix must be deleted key by key, in the background.
//!
//! Applying a batch merges it into the write buffer (`buffer`) and does no I/O. A background thread (`writer`) writes
//! the accumulated changes to the tree as one fjall batch, so a row that changes with every log entry is written once
//! for many entries. A crash loses only a suffix of the batches. `make_durable` waits until all earlier batches are in
//! fjall's journal, then syncs the journal.
//!
//! Consistent reads (R3): a reader captures the buffer and the matching tree snapshot under one lock. Rows that are
//! only on disk are read afterwards from that snapshot (`lookup`), several at a time (`overlap`).
//!
//! fjall cannot report whether a row is in memory, so the engine caches hot rows itself (`row_cache.rs`), and searches
//! fjall's memtables and filters directly (`resident`). `layout` chooses the options of the tables. Flushes and
//! compactions are synced in steps, so that they do not delay WAL syncs (`flush`, `throttle`). One thread merges
//! tables and frees deleted keys (`compactor`). Until then, scans jump over long runs of them (`gaps`). Writes that
//! outrun the merges are slowed to their pace (`credit`). Listings skip the large values beside them (`sparse`).
//!
//! Failures: the first write or sync that fails or hangs puts the engine into a permanent failed state (`control`).
//! Later batches are rejected, the [`Engine::on_failure`] callback runs, and reads continue from memory and tables.
//! Corruption that fjall finds while opening surfaces as an error or a caught panic. A panic while fjall holds its
//! keyspace table cannot be caught, because fjall panics again during unwinding; `aborts` counts those cases. `check`,
//! `journal` and `numbers` detect corruption that fjall would miss. A bad block in a table fails only the reads that
//! need it, and is removed at the next start (`damage`, `table_file`).

mod aborts;
mod buffer;
mod cancel;
mod check;
mod compactor;
mod control;
mod credit;
mod damage;
mod export;
mod flush;
mod gaps;
mod garbage;
mod interrupt;
mod journal;
mod layout;
mod levels;
mod lookup;
mod numbers;
mod options;
mod overlap;
mod partitions;
mod reader;
mod resident;
mod room;
mod shrink;
mod sparse;
mod sweep;
mod table_file;
mod tables;
#[cfg(test)]
mod testing;
mod throttle;
mod view;
mod writer;

use std::ops::Bound::{self, Excluded, Included};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, io, thread};

use ::fjall::compaction::filter::Factory;
use ::fjall::{AbstractTree as _, Database, Keyspace, LsmError, PersistMode, Readable, Snapshot};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use self::buffer::{Buffer, Overlay, merged};
pub use self::check::mark_suspect;
use self::compactor::Compactor;
use self::control::WriterControl;
use self::damage::Findings;
use self::numbers::BatchNumbers;
pub use self::options::FjallOptions;
use self::options::MIN_JOURNAL_BYTES;
use self::overlap::Overlap;
use self::partitions::Partitions;
use self::reader::FjallReader;
use self::shrink::Shrinker;
use self::throttle::Throttle;
use self::view::FjallView;
use self::writer::{Latest, Shared, Status};
use crate::common::{
    LastChanges, OPEN, READ, catch_open_panic, is_environment_error, ordered, read_within,
    validated,
};
use crate::lookup_meter::{LookupMeter, LookupTimes};
use crate::row_cache::RowCache;
use crate::{
    Batch, CpuBudget, Damage, Engine, EngineError, EngineStats, OnFailure, Reader, Row, View,
    WriteCredit, key,
};

/// The name of the fjall keyspace. It is stored on disk and must never change.
const KEYSPACE: &str = "annulus";
/// fjall's worker threads. The first only flushes, and the second tries the parked strategy.
const WORKERS: usize = 2;
/// Limits open table files, to leave file descriptors for the rest of the node.
const MAX_OPEN_TABLES: usize = 200;
/// A range read first copies this many more buffered changes than its row limit, because some of them are deletes.
const MIN_OVERLAY_CHANGES: usize = 64;
/// Keys removed per batch of a range delete.
const DELETE_KEYS: usize = 1_000;
/// On close, the engine abandons writes that take longer than this.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

pub struct FjallEngine {
    // Must be dropped first, so that `_close_guard` holds the last reference and closes the database.
    shared: Arc<Shared>,
    _close_guard: CloseGuard,
}

/// Stops the engine's threads and closes the database on drop, with a timeout.
struct CloseGuard {
    shared: Option<Arc<Shared>>,
    threads: Vec<JoinHandle<()>>,
}

impl Drop for CloseGuard {
    /// Writes the remaining changes. A failed or hung database is leaked, because closing it would block forever.
    fn drop(&mut self) {
        let Some(shared) = self.shared.take() else { return };
        if !shared.control.close(CLOSE_TIMEOUT) {
            return std::mem::forget(shared);
        }
        let threads = std::mem::take(&mut self.threads);
        let (closed, is_closed) = mpsc::sync_channel(1);
        let close = move || {
            // A thread that panicked has already reported its panic.
            shared.throttle.clone().unthrottled(|| {
                threads.into_iter().for_each(|thread| drop(thread.join()));
                drop(shared);
            });
            // The receiver is gone if closing timed out.
            let _ = closed.send(());
        };
        if thread::Builder::new().name("engine close".to_owned()).spawn(close).is_ok() {
            let _ = is_closed.recv_timeout(CLOSE_TIMEOUT);
        }
    }
}

impl FjallEngine {
    /// Opens or creates the database in `dir`. The directory stays locked while the engine or any of its views exists.
    ///
    /// # Errors
    /// `DoesNotOpen` if the directory is corrupt; `Failed` if it is locked or on an environment error such as a full
    /// disk.
    pub fn open(dir: &Path, options: FjallOptions) -> Result<Self, EngineError> {
        let unusable = |error: io::Error| open_error(dir, &error.into());
        let damaged = |damage| EngineError::does_not_open(dir, damage);
        let watch = aborts::watch(dir).map_err(unusable)?.map_err(damaged)?;
        check::check(dir).map_err(unusable)?.map_err(damaged)?;
        catch_open_panic(dir, || {
            let options = options.for_volume(dir);
            let throttle = Throttle::default();
            let load = || -> ::fjall::Result<_> {
                let (database, keyspace, findings) = open_database(dir, options, &throttle)?;
                let tree = Arc::new(database.snapshot());
                let numbers = BatchNumbers::read(&keyspace, &tree)?;
                Ok((database, keyspace, findings, tree, numbers))
            };
            let loaded = load().or_else(|error| match error {
                // Opening reads a few blocks of the tables.
                ::fjall::Error::Storage(_) if !is_environmental(&error) => {
                    mark_suspect(dir);
                    load()
                }
                _ => Err(error),
            });
            let is_restored = restore_strategy(dir, options, loaded.is_ok());
            let (database, keyspace, findings, tree, numbers) =
                loaded.map_err(|error| open_error(dir, &error))?;
            let numbers = numbers.map_err(damaged)?;
            let shared = Arc::new(Shared {
                snapshots: Mutex::new(vec![Arc::downgrade(&tree)]),
                latest: RwLock::new(Latest {
                    buffer: Buffer::default(),
                    tree,
                    gaps: Arc::default(),
                    resident: None,
                }),
                rows: RowCache::new(options.row_cache_bytes),
                partitions: Partitions::new(options.row_cache_bytes),
                lookups: Overlap::new(options.max_helpers()),
                write_lookups: Overlap::new(options.max_helpers()),
                seeks: Overlap::new(options.max_helpers()),
                lookup_meter: LookupMeter::new(),
                control: Arc::new(WriterControl::default()),
                status: Status::default(),
                compacting: Mutex::default(),
                disk_bytes: AtomicU64::new(writer::bytes_held(&database, &keyspace)),
                flushed_bytes: AtomicU64::new(0),
                throttle,
                shrinker: Shrinker::default(),
                export_tables: Mutex::default(),
                empty_spans: Mutex::default(),
                options,
                generation_bytes: options.generation_bytes(),
                dir: dir.to_owned(),
                findings,
                keyspace,
                database,
            });
            if let Some(watch) = &watch {
                watch.passed().map_err(unusable)?;
            }
            let threads = writer::start(&shared, numbers).map_err(unusable)?.into();
            let mut closing = CloseGuard { shared: Some(Arc::clone(&shared)), threads };
            let compactor = Compactor::new(&shared);
            let compacting = annulus_runtime::threads::spawn("engine compact", move || {
                compactor.run(is_restored)
            });
            closing.threads.push(compacting.map_err(unusable)?);
            Ok(Self { shared, _close_guard: closing })
        })
    }

    /// Flushes everything and rewrites all tables, regardless of the free space. This gives tests a known layout.
    #[doc(hidden)]
    pub fn reclaim_space(&self) -> Result<(), EngineError> {
        let shared = &self.shared;
        shared.flush()?;
        let rewrite = || {
            let _only_compaction = shared.compacting.lock();
            shared.keyspace.tree.major_compact(shared.options.table_bytes(), shared.gc_watermark())
        };
        shared
            .throttle
            .unthrottled(rewrite)
            .map_err(|error| shared.reclaim_failed(&error.into()))?;
        shared.flush()
    }
}

/// Undoes the parking of fjall's strategy on disk, also after a failed start. Returns whether it succeeded.
fn restore_strategy(dir: &Path, options: FjallOptions, is_open: bool) -> bool {
    let lock = if is_open { Ok(None) } else { journal::lock(dir) };
    let Ok(_lock) = lock else { return false };
    let restored = layout::restore_stored(dir, options);
    if let Err(error) = &restored {
        tracing::warn!(%error, "could not yet store the engine's options for earlier releases; do not downgrade");
    }
    restored.is_ok()
}

fn open_database(
    dir: &Path,
    options: FjallOptions,
    throttle: &Throttle,
) -> ::fjall::Result<(Database, Keyspace, Arc<Findings>)> {
    let lock = journal::lock(dir)?;
    let findings = Findings::open(dir)?;
    journal::seal(dir)?;
    if let Err(error) = layout::park_stored(dir, options) {
        // The old options still work, and fjall reports corruption when it opens the same files.
        tracing::warn!(%error, "could not update the engine's options, so it may sweep no tables until it is restarted");
    }
    drop(lock);
    let filter: Arc<dyn Factory> = Arc::new(throttle.clone());
    let database = Database::builder(dir)
        .cache_size(options.cache_bytes)
        .max_journaling_size(options.max_journal_bytes.max(MIN_JOURNAL_BYTES))
        .worker_threads(WORKERS)
        .with_compaction_filter_factories(Arc::new(move |_| Some(Arc::clone(&filter))))
        .max_cached_files(Some(MAX_OPEN_TABLES))
        .open()?;
    let keyspace =
        database.keyspace(KEYSPACE, || layout::create_options(options.memtable_bytes))?;
    throttle.sample(&keyspace);
    if findings.all().iter().any(|damage| damage.overlaps(&numbers::range())) {
        numbers::clear(&database, &keyspace)?;
    }
    Ok((database, keyspace, findings))
}

impl fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.shared.keyspace.path();
        f.debug_struct("FjallEngine").field("path", &path).finish_non_exhaustive()
    }
}

impl Engine for FjallEngine {
    fn apply(&self, batch: Batch) -> Result<(), EngineError> {
        if batch.changes.is_empty() { Ok(()) } else { self.shared.merge(validated(batch)?) }
    }

    fn get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.read(&self.shared.lookups, keys, &[], usize::MAX, Option::is_some)
    }

    fn get_once(
        &self,
        keys: &[&[u8]],
        max_bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.read(&self.shared.write_lookups, &[], keys, max_bytes, |_| false)
    }

    fn get_within(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        max_bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.read(&self.shared.lookups, always, keys, max_bytes, |_| true)
    }

    fn get_cached(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        max_bytes: usize,
    ) -> Result<Option<Vec<Option<Bytes>>>, EngineError> {
        let latest = self.shared.latest.read();
        let cached = |key: &[u8]| {
            self.cached(&latest, key).or_else(|| self.unflushed(&latest, key)).ok_or(())
        };
        Ok(read_within(always, keys, max_bytes, cached).ok())
    }

    fn peek(&self, keys: &[&[u8]]) -> Result<Vec<Option<Option<Bytes>>>, EngineError> {
        let (resident, mut values) = {
            let latest = self.shared.latest.read();
            let values: Vec<_> = keys.iter().map(|key| self.cached(&latest, key)).collect();
            (latest.resident.clone(), values)
        };
        if let Some(resident) = resident {
            for (key, value) in keys.iter().zip(&mut values).filter(|(_, value)| value.is_none()) {
                *value = resident.get(key);
            }
        }
        Ok(values)
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        let range = ordered(range);
        let mut max_changes = limit.saturating_add(MIN_OVERLAY_CHANGES);
        loop {
            let (tree, Overlay { changes, until }) = {
                let latest = self.shared.latest.read();
                (Arc::clone(&latest.tree), latest.buffer.overlay(&range, max_changes))
            };
            let is_all = until == range.end;
            let stored = stored(&self.shared, &tree, range.start.clone()..until);
            let rows = merged(stored, changes.into_iter(), limit)?;
            if is_all || rows.len() == limit {
                return Ok(rows);
            }
            // Too few buffered changes were copied. Start over with more, because all rows must come from one snapshot.
            max_changes = max_changes.saturating_mul(8);
        }
    }

    fn reader(&self, ranges: &[Range<Bytes>]) -> Box<dyn Reader + '_> {
        Box::new(FjallReader::new(&self.shared, ranges))
    }

    fn view(&self, range: Range<Bytes>) -> Result<Arc<dyn View>, EngineError> {
        Ok(Arc::new(FjallView::new(&self.shared, ordered(range))))
    }

    fn delete_range(&self, range: Range<Bytes>) -> Result<(), EngineError> {
        self.delete_range_paced(range, &mut || {})
    }

    fn share_budget(&self, budget: Arc<dyn CpuBudget>) {
        self.shared.throttle.share_budget(budget);
    }

    fn delete_range_paced(
        &self,
        range: Range<Bytes>,
        pause: &mut dyn FnMut(),
    ) -> Result<(), EngineError> {
        self.shared.drain()?;
        let Range { start: mut from, end } = range;
        while from < end {
            let tree = Arc::clone(&self.shared.latest.read().tree);
            let mut changes = LastChanges::new();
            let failed =
                |error| read_failed(&self.shared, (Included(&from), Excluded(&end)), error);
            for row in
                tree.range(&self.shared.keyspace, from.clone()..end.clone()).take(DELETE_KEYS)
            {
                let key = row.key().map_err(failed)?;
                changes.insert(Bytes::copy_from_slice(&key), None);
            }
            let Some((last, _)) = changes.last_key_value() else { break };
            // Resume after the last key. Restarting would scan all tombstones written so far.
            from = key::after(last);
            self.shared.merge(changes)?;
            drop(tree);
            self.wait_for_credit();
            // Stay far below the backlog at which apply pauses.
            self.wait_for_backlog(self.shared.generation_bytes);
            pause();
        }
        Ok(())
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        self.shared.drain()?;
        // Batches recovered from the journal are durable only once flushed (see `journal`). Any write waits for that.
        if self.shared.control.last_written() == 0 {
            let flushed = self.shared.wait_for_flush();
            flushed.map_err(|error| EngineError::failed("flush its recovered journal", error))?;
        }
        let persist = |mode| self.shared.database.persist(mode);
        // The second `persist` only checks whether a memtable flush failed during the first.
        let persisted = persist(PersistMode::SyncAll).and_then(|()| persist(PersistMode::Buffer));
        persisted.map_err(|error| EngineError::failed("sync its journal", error))
    }

    fn compaction_bytes(&self) -> u64 {
        shrink::replaced_bytes(&self.shared.keyspace)
    }

    fn is_crash_safe(&self) -> bool {
        true
    }

    fn backlog(&self) -> usize {
        self.shared.latest.read().buffer.bytes()
    }

    fn write_credit(&self) -> WriteCredit {
        self.shared.throttle.write_credit()
    }

    fn wait_for_credit(&self) {
        self.shared.wait_for_credit();
    }

    fn wait_for_backlog(&self, max_bytes: usize) {
        loop {
            let written = self.shared.control.last_written();
            // A failed engine reports its error to the next batch.
            if self.backlog() <= max_bytes || self.shared.control.wait_written(written + 1).is_err()
            {
                return;
            }
        }
    }

    fn on_failure(&self, callback: OnFailure) {
        self.shared.control.on_failure(callback);
    }

    fn damage(&self) -> Vec<Damage> {
        self.shared.findings.all()
    }

    fn forget_mended(&self) -> Result<(), EngineError> {
        let forgotten = self.shared.findings.forget_mended();
        forgotten.map_err(|error| EngineError::failed("delete its list of holes", error))
    }

    fn scrub(&self, files: Range<u64>) -> Option<Range<u64>> {
        let (table, newest) = {
            let version = self.shared.keyspace.tree.current_version();
            let pending = || version.iter_tables().filter(|table| files.contains(&table.id()));
            let oldest = pending().min_by_key(|table| table.id())?;
            (oldest.clone(), pending().map(|table| table.id()).max()?)
        };
        self.shared.findings.verify(&table);
        Some(table.id() + 1..newest + 1)
    }

    fn sample_lookups(&self) -> LookupTimes {
        self.shared.lookup_meter.sample()
    }

    fn stats(&self) -> EngineStats {
        let bytes = self.shared.disk_bytes.load(Ordering::Relaxed);
        EngineStats {
            bytes,
            uncompacted_runs: self.shared.throttle.runs() as u64,
            // The estimate may be older than the last sweep.
            dead_bytes: self.shared.status.dead_bytes.lock().map(|dead| dead.min(bytes)),
            sweeps: self.shared.status.sweeps.load(Ordering::Relaxed),
            is_stalled: self.shared.throttle.is_stalling(),
            is_compaction_deferred: self.shared.status.is_deferred.load(Ordering::Relaxed),
        }
    }
}

type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Converts the error of a read within `bounds`, and starts a search for the corruption that may have caused it.
fn read_failed(shared: &Shared, bounds: Bounds<'_>, error: ::fjall::Error) -> EngineError {
    if !is_environmental(&error) {
        shared.findings.search(&shared.keyspace.tree, bounds, &shared.control);
    }
    EngineError::failed(READ, error)
}

fn value_of(shared: &Shared, tree: &Snapshot, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
    let _running = shared.lookup_meter.begin();
    let value = tree.get(&shared.keyspace, key);
    let value =
        value.map_err(|error| read_failed(shared, (Included(key), Included(key)), error))?;
    Ok(value.map(|value| Bytes::copy_from_slice(&value)))
}

/// Iterates over a range of the tree, ignoring the write buffer. After an error it yields only errors, because fjall
/// would continue with outdated rows.
fn stored(
    shared: &Shared,
    tree: &Snapshot,
    range: Range<Bytes>,
) -> impl DoubleEndedIterator<Item = Result<Row, EngineError>> {
    let rows = (!range.is_empty()).then(|| tree.range(&shared.keyspace, range.clone()));
    let mut has_failed = false;
    rows.into_iter().flatten().map(move |row| {
        if has_failed {
            return Err(after_unreadable_row());
        }
        let (key, value) = row.into_inner().map_err(|error| {
            has_failed = true;
            read_failed(shared, (Included(&range.start), Excluded(&range.end)), error)
        })?;
        Ok((Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value)))
    })
}

fn after_unreadable_row() -> EngineError {
    EngineError::failed(READ, "an earlier row is unreadable")
}

fn is_environmental(error: &::fjall::Error) -> bool {
    match error {
        ::fjall::Error::Io(io) | ::fjall::Error::Storage(LsmError::Io(io)) => {
            is_environment_error(io)
        }
        _ => false,
    }
}

fn open_error(dir: &Path, error: &::fjall::Error) -> EngineError {
    match error {
        ::fjall::Error::Locked => EngineError::failed(OPEN, "the directory is already in use"),
        ::fjall::Error::JournalRecovery(::fjall::JournalRecoveryError::InvalidFileName) => {
            EngineError::failed(OPEN, "a *.jnl file has a non-numeric name; remove that file")
        }
        ::fjall::Error::Io(cause) if cause.kind() == io::ErrorKind::WouldBlock => {
            EngineError::thread_refused()
        }
        _ if is_environmental(error) => EngineError::failed(OPEN, error),
        _ => EngineError::does_not_open(dir, error),
    }
}
