//! The default engine: fjall, a log-structured merge tree, behind a buffer in memory.
//!
//! Owns one fjall database in one folder, with one keyspace for all keys. fjall could give every
//! replica a keyspace of its own; prefixes (E3) take that part instead, because a batch, its
//! applied id and a switch of prefixes then never cross keyspaces, a thousand replicas need no
//! thousand memtables and folders, and creating or destroying a replica is a batch like any other.
//! The price is that a destroyed prefix is deleted key by key, in the background.
//!
//! A batch is merged into the buffer (`buffer`) and touches no file: whoever applies waits for no
//! disk. A thread of its own (`writer`) brings what has gathered into the tree, as one fjall batch:
//! rows that change with every entry are written once for many of them. A crash takes the newest
//! batches, never one out of the middle; `make_durable` waits until what was applied before it is in
//! fjall's journal, and syncs that.
//!
//! One moment (R3): a reader sees the buffer, and the state of the tree that lies under it, under one
//! lock. Rows that are on the disk only are read after that, from the same state.
//!
//! fjall cannot say whether a row is in memory. So the engine keeps rows that are asked for often
//! (`row_cache.rs`). Its compactions are paced, so that the log gets its syncs through (`trickle`).
//! The space of deleted keys is freed in the background (`reclaim`).
//!
//! Failures: the first failed write or sync, or one that hangs, ends the engine (`pace`). Every later
//! batch is refused, whoever asked for it is told ([`Engine::on_failure`]), and reads go on from what is
//! in memory and tables. Damage that fjall finds while it opens is an error, or a panic, caught; a panic
//! while it holds its own table of keyspaces cannot be caught, because fjall panics again while it
//! unwinds: such openings are counted (`aborts`). `check`, `journal` and `numbers` find damage that fjall would not notice.

mod aborts;
mod buffer;
mod cancel;
mod check;
mod garbage;
mod journal;
mod numbers;
mod pace;
mod reclaim;
mod trickle;
mod view;
mod writer;

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, io, thread};

use ::fjall::compaction::Leveled;
use ::fjall::compaction::filter::Factory;
use ::fjall::{
    Database, Keyspace, KeyspaceCreateOptions, LsmError, PersistMode, Readable, Snapshot,
};
use bytes::Bytes;
use parking_lot::RwLock;

use self::buffer::{Buffer, Overlay, merged};
use self::numbers::Numbers;
use self::pace::Pace;
use self::reclaim::{Activity, Reclaimer};
use self::trickle::Trickle;
use self::view::FjallView;
use self::writer::{Newest, Shared};
use crate::common::{
    LastChanges, OPEN, READ, guarded, is_environment, last_changes, ordered, read_within,
};
use crate::row_cache::RowCache;
use crate::{Batch, Engine, EngineError, EngineStats, MEMORY_USUAL, OnFailure, Row, View, key};

/// The name on disk; never changed.
const KEYSPACE: &str = "annulus";
/// fjall refuses a smaller limit for its journals.
const JOURNAL_BYTES_LEAST: u64 = 64 * 1024 * 1024;
/// Smaller ones make too many tables; larger ones make starts slow.
const MEMTABLE_BYTES_LEAST: u64 = 4 * 1024 * 1024;
const MEMTABLE_BYTES_MOST: u64 = 64 * 1024 * 1024;
/// A table has the size of four memtables up to this one: a compaction may hold a whole table in memory.
const TABLE_BYTES_MOST: u64 = 64 * 1024 * 1024;
/// The first worker only flushes, and spins while a request for a compaction finds all others busy.
const WORKERS: usize = 5;
/// An engine with so much cache can afford the memory of a compaction; one works in any case.
const CACHE_PER_COMPACTION: u64 = 96 * 1024 * 1024;
/// The reserve of a disk has room for so many.
const COMPACTIONS_MOST: u64 = 2;
/// Tables that are kept open: a node has other uses for its files.
const TABLES_OPEN_MOST: usize = 200;
/// A page of rows looks at so many changes of the buffer at first: some of them delete rows.
const OVERLAY_LEAST: usize = 64;
/// Keys that one batch of a range delete removes.
const DELETE_KEYS: usize = 1_000;
/// A range delete waits while the buffer holds more.
const DELETE_BACKLOG: usize = 16 * 1024 * 1024;
/// A closing engine gives up what its disk does not take for so long.
const CLOSING: Duration = Duration::from_secs(2);

/// Sizes of a fjall engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FjallOptions {
    /// Blocks of tables kept in memory, bytes.
    pub cache_bytes: u64,
    /// Rows kept in memory, bytes.
    pub row_cache_bytes: u64,
    /// A memtable is flushed when it is larger, bytes. Two exist at once, and each compaction keeps those that it
    /// began with. Kept in the folder
    /// from its creation on; another value here changes only new folders.
    pub memtable_bytes: u64,
    /// The oldest journals are flushed away when all are larger together, bytes; at least 64 MiB.
    pub journal_bytes_most: u64,
}

impl Default for FjallOptions {
    fn default() -> Self {
        Self::within(MEMORY_USUAL)
    }
}

impl FjallOptions {
    /// Sizes that go with so much memory: half of it for caches, an eighth for each memtable, of which there are one or
    /// two for the most part.
    ///
    /// fjall's own sizes (memtable 64 MiB, journals 512 MiB) made a node hold three times its live data
    /// on disk until it closed, and made a restart replay up to 512 MiB.
    #[must_use]
    pub fn within(memory_bytes: u64) -> Self {
        let memtable_bytes = (memory_bytes / 8).clamp(MEMTABLE_BYTES_LEAST, MEMTABLE_BYTES_MOST);
        Self {
            cache_bytes: memory_bytes * 3 / 8,
            row_cache_bytes: memory_bytes / 8,
            memtable_bytes,
            journal_bytes_most: (8 * memtable_bytes).max(JOURNAL_BYTES_LEAST),
        }
    }

    fn table_bytes(self) -> u64 {
        (4 * self.memtable_bytes).min(TABLE_BYTES_MOST)
    }
}

/// See the module.
pub struct FjallEngine {
    // First: the last holder closes the database.
    shared: Arc<Shared>,
    _closing: Closing,
}

/// Ends the threads of an engine, and closes its database within a limit.
struct Closing {
    shared: Option<Arc<Shared>>,
    threads: Vec<JoinHandle<()>>,
}

impl Drop for Closing {
    /// Writes what is left. A database that has failed, or hangs, is left open: closing it would wait for ever.
    fn drop(&mut self) {
        let Some(shared) = self.shared.take() else { return };
        if !shared.pace.close(CLOSING) {
            return std::mem::forget(shared);
        }
        let threads = std::mem::take(&mut self.threads);
        let (closed, is_closed) = mpsc::sync_channel(1);
        let close = move || {
            // A thread that panicked has reported it.
            threads.into_iter().for_each(|thread| drop(thread.join()));
            shared.trickle.clone().hurried(|| drop(shared));
            // Nobody waits any more if it took too long.
            let _ = closed.send(());
        };
        if thread::Builder::new().name("engine close".to_owned()).spawn(close).is_ok() {
            let _ = is_closed.recv_timeout(CLOSING);
        }
    }
}

impl FjallEngine {
    /// Opens the database in `dir`, creating what is missing. While the engine or a view of it
    /// lives, the folder is locked.
    ///
    /// # Errors
    /// `DoesNotOpen` when the folder is damaged, `Failed` when it is in use or the machine refuses.
    pub fn open(dir: &Path, options: FjallOptions) -> Result<Self, EngineError> {
        let unusable = |error: io::Error| open_error(dir, &error.into());
        let damaged = |damage| EngineError::does_not_open(dir, damage);
        let watch = aborts::watch(dir).map_err(unusable)?.map_err(damaged)?;
        check::check(dir).map_err(unusable)?.map_err(damaged)?;
        guarded(dir, || {
            let trickle =
                Trickle::new((options.cache_bytes / CACHE_PER_COMPACTION).min(COMPACTIONS_MOST));
            let opened = open_database(dir, options, &trickle);
            let (database, keyspace) = opened.map_err(|error| open_error(dir, &error))?;
            let tree = database.snapshot();
            let numbers = Numbers::read(&keyspace, &tree);
            let numbers = numbers.map_err(|error| open_error(dir, &error))?.map_err(damaged)?;
            if check::is_doubted(dir).map_err(unusable)? {
                for row in tree.iter(&keyspace) {
                    row.into_inner().map_err(|error| open_error(dir, &error))?;
                }
                check::trust(dir).map_err(unusable)?;
            }
            let shared = Arc::new(Shared {
                newest: RwLock::new(Newest { buffer: Buffer::default(), tree: Arc::new(tree) }),
                rows: RowCache::new(options.row_cache_bytes),
                pace: Pace::default(),
                activity: Activity::default(),
                disk_bytes: AtomicU64::new(writer::bytes_held(&database, &keyspace)),
                trickle,
                table_bytes: options.table_bytes(),
                dir: dir.to_owned(),
                keyspace,
                database,
            });
            if let Some(watch) = &watch {
                watch.passed().map_err(unusable)?;
            }
            let threads = writer::start(&shared, numbers).map_err(unusable)?.into();
            let mut closing = Closing { shared: Some(Arc::clone(&shared)), threads };
            let reclaimer = Reclaimer::new(&shared, options);
            let reclaiming = thread::Builder::new().name("engine reclaim".to_owned());
            closing.threads.push(reclaiming.spawn(|| reclaimer.run()).map_err(unusable)?);
            Ok(Self { shared, _closing: closing })
        })
    }

    /// As [`Engine::get_within`]; rows that the cache lacks are added to it if `is_kept` says so.
    fn read(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        bytes_most: usize,
        is_kept: impl Fn(&Option<Bytes>) -> bool,
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        let (tree, known) = {
            let newest = self.shared.newest.read();
            let known: Vec<_> =
                always.iter().chain(keys).map(|key| self.at_hand(&newest, key)).collect();
            (Arc::clone(&newest.tree), known)
        };
        let (mut known, mut read) = (known.into_iter(), Vec::new());
        let values = read_within(always, keys, bytes_most, |key| {
            if let Some(value) = known.next().flatten() {
                return Ok(value);
            }
            let value = value_of(&self.shared, &tree, key)?;
            if is_kept(&value) {
                read.push((Bytes::copy_from_slice(key), value.clone()));
            }
            Ok(value)
        })?;
        self.keep(&tree, read);
        Ok(values)
    }

    /// The value of a key, if it can be told from memory.
    fn at_hand(&self, newest: &Newest, key: &[u8]) -> Option<Option<Bytes>> {
        newest.buffer.get(key).cloned().or_else(|| self.shared.rows.get(key))
    }

    /// Keeps rows that were read from `tree`, unless there is a newer state, or one of the row is on its way.
    fn keep(&self, tree: &Arc<Snapshot>, read: Vec<(Bytes, Option<Bytes>)>) {
        if read.is_empty() {
            return;
        }
        let newest = self.shared.newest.read();
        if Arc::ptr_eq(&newest.tree, tree) {
            let lasting = read.into_iter().filter(|(key, _)| !newest.buffer.is_closing(key));
            lasting.for_each(|(key, value)| self.shared.rows.keep(key, value));
        }
    }
}

fn open_database(
    dir: &Path,
    options: FjallOptions,
    trickle: &Trickle,
) -> ::fjall::Result<(Database, Keyspace)> {
    journal::seal(dir)?;
    let filter: Arc<dyn Factory> = Arc::new(trickle.clone());
    let database = Database::builder(dir)
        .cache_size(options.cache_bytes)
        .max_journaling_size(options.journal_bytes_most.max(JOURNAL_BYTES_LEAST))
        .worker_threads(WORKERS)
        .with_compaction_filter_factories(Arc::new(move |_| Some(Arc::clone(&filter))))
        .max_cached_files(Some(TABLES_OPEN_MOST))
        .open()?;
    let keyspace = database.keyspace(KEYSPACE, || {
        let strategy = Arc::new(Leveled::default().with_table_target_size(options.table_bytes()));
        KeyspaceCreateOptions::default()
            .max_memtable_size(options.memtable_bytes)
            .compaction_strategy(strategy)
    })?;
    trickle.watch(&keyspace);
    Ok((database, keyspace))
}

impl fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.shared.keyspace.path();
        f.debug_struct("FjallEngine").field("path", &path).finish_non_exhaustive()
    }
}

impl Engine for FjallEngine {
    fn apply(&self, batch: Batch) -> Result<(), EngineError> {
        let changes = last_changes(batch)?;
        if changes.is_empty() { Ok(()) } else { self.shared.merge(changes) }
    }

    fn get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        // Writers look up keys that they are about to write. To keep that a new key was absent would push out rows
        // that are read.
        self.read(keys, &[], 0, Option::is_some)
    }

    fn get_within(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        bytes_most: usize,
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.read(always, keys, bytes_most, |_| true)
    }

    fn get_at_hand(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        bytes_most: usize,
    ) -> Result<Option<Vec<Option<Bytes>>>, EngineError> {
        let newest = self.shared.newest.read();
        let at_hand = |key: &[u8]| self.at_hand(&newest, key).ok_or(());
        Ok(read_within(always, keys, bytes_most, at_hand).ok())
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        let range = ordered(range);
        let mut most = limit.saturating_add(OVERLAY_LEAST);
        loop {
            let (tree, Overlay { changes, until }) = {
                let newest = self.shared.newest.read();
                (Arc::clone(&newest.tree), newest.buffer.overlay(&range, most))
            };
            let is_all = until == range.end;
            let stored = stored(&self.shared, &tree, range.start.clone()..until);
            let rows = merged(stored, changes.into_iter(), limit)?;
            if is_all || rows.len() == limit {
                return Ok(rows);
            }
            // All rows are of one moment: from the start again.
            most = most.saturating_mul(8);
        }
    }

    fn view(&self, range: Range<Bytes>) -> Result<Arc<dyn View>, EngineError> {
        Ok(Arc::new(FjallView::new(&self.shared, ordered(range))))
    }

    fn delete_range(&self, range: Range<Bytes>) -> Result<(), EngineError> {
        self.shared.drain()?;
        let Range { start: mut from, end } = range;
        while from < end {
            let tree = Arc::clone(&self.shared.newest.read().tree);
            let mut changes = LastChanges::new();
            for row in tree.range(&self.shared.keyspace, from..end.clone()).take(DELETE_KEYS) {
                let key = row.key().map_err(|error| unreadable(&self.shared, error))?;
                changes.insert(Bytes::copy_from_slice(&key), None);
            }
            let Some((last, _)) = changes.last_key_value() else { break };
            // Not from the start again: that would walk over all tombstones written so far.
            from = key::after(last);
            self.shared.merge(changes)?;
            self.wait_for_backlog(DELETE_BACKLOG);
        }
        Ok(())
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        self.shared.drain()?;
        // Recovered batches are durable only once they are flushed (see `journal`). The first write waits for that too.
        if self.shared.pace.last_written() == 0 {
            let flushed = self.shared.wait_for_flush();
            flushed.map_err(|error| EngineError::failed("flush its recovered journal", error))?;
        }
        let persist = |mode| self.shared.database.persist(mode);
        // A flush that failed in the middle of the first call has told so by the second.
        let persisted = persist(PersistMode::SyncAll).and_then(|()| persist(PersistMode::Buffer));
        persisted.map_err(|error| EngineError::failed("make its journal durable", error))
    }

    fn give_back_space(&self) -> Result<(), EngineError> {
        let compacted = self.shared.flush().and_then(|()| {
            // A compaction that runs out of room leaves files behind; the next opening removes them.
            self.shared.compact_all().map_err(|error| self.shared.reclaim_failed(&error))
        });
        // fjall removes the files of tables that were replaced when it flushes next.
        compacted.and_then(|()| self.shared.flush())
    }

    fn keeps_what_is_durable(&self) -> bool {
        true
    }

    fn backlog(&self) -> usize {
        self.shared.newest.read().buffer.bytes()
    }

    fn wait_for_backlog(&self, bytes_most: usize) {
        loop {
            let written = self.shared.pace.last_written();
            // A failed engine tells the next batch.
            if self.backlog() <= bytes_most || self.shared.pace.wait_written(written + 1).is_err() {
                return;
            }
        }
    }

    fn on_failure(&self, tell: OnFailure) {
        self.shared.pace.on_failure(tell);
    }

    fn stats(&self) -> EngineStats {
        EngineStats { bytes: self.shared.disk_bytes.load(Ordering::Relaxed) }
    }
}

/// Something does not read. That ends the engine, unless the machine is to blame.
fn unreadable(shared: &Shared, error: ::fjall::Error) -> EngineError {
    if !is_of_machine(&error) {
        if let ::fjall::Error::Storage(damage) = &error
            && !matches!(damage, LsmError::Io(_))
        {
            check::condemn(&shared.dir);
        }
        shared.fail(&error);
    }
    EngineError::failed(READ, error)
}

fn value_of(shared: &Shared, tree: &Snapshot, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
    let value = tree.get(&shared.keyspace, key).map_err(|error| unreadable(shared, error))?;
    Ok(value.map(|value| Bytes::copy_from_slice(&value)))
}

/// The rows of the tree.
fn stored(
    shared: &Shared,
    tree: &Snapshot,
    range: Range<Bytes>,
) -> impl Iterator<Item = Result<Row, EngineError>> {
    let rows = (!range.is_empty()).then(|| tree.range(&shared.keyspace, range));
    rows.into_iter().flatten().map(|row| {
        let (key, value) = row.into_inner().map_err(|error| unreadable(shared, error))?;
        Ok((Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value)))
    })
}

/// Whether an error tells of the machine and not of what the folder holds.
fn is_of_machine(error: &::fjall::Error) -> bool {
    match error {
        ::fjall::Error::Io(io) | ::fjall::Error::Storage(LsmError::Io(io)) => is_environment(io),
        _ => false,
    }
}

fn open_error(dir: &Path, error: &::fjall::Error) -> EngineError {
    match error {
        ::fjall::Error::Locked => EngineError::failed(OPEN, "it is in use"),
        ::fjall::Error::JournalRecovery(::fjall::JournalRecoveryError::InvalidFileName) => {
            EngineError::failed(OPEN, "remove the stray *.jnl file whose name is not a number")
        }
        _ if is_of_machine(error) => EngineError::failed(OPEN, error),
        _ => EngineError::does_not_open(dir, error),
    }
}
