//! The storage engine behind every replica: an ordered map of bytes with atomic batches.
//!
//! One engine per node holds the data and records of all its replicas, using the key layout in [`key`] (E3, E4). The
//! log provides durability, so the engine may lose recent batches. Batches are atomic and never reordered, so a crash
//! always leaves a prefix of them, and replaying the log from the engine's stored applied id restores the rest. No code
//! above this crate names a concrete engine.
//!
//! [`EngineKind`] lists the engines, and a node opens one with [`open_or_quarantine`]. All engines pass the same
//! conformance suite (`tests/conformance`). A crash suite with real power cuts lives outside this crate. Its results,
//! not the engine's `make_durable`, decide how far an engine is trusted (E1).

pub mod key;

mod common;
mod lookup_meter;
mod row_cache;

pub mod fjall;
pub mod memory;
pub mod sled;

pub mod kind;
pub mod quarantine;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub use self::fjall::{FjallEngine, FjallOptions};
pub use self::kind::{DEFAULT_MEMORY_BYTES, EngineKind, Resources, UnknownEngine, open};
pub use self::lookup_meter::LookupTimes;
pub use self::memory::MemoryEngine;
pub use self::quarantine::{Opened, open_or_quarantine};
pub use self::sled::{SledEngine, SledOptions};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Put(Bytes, Bytes),
    /// Removes a key. Removing a key that does not exist is not an error.
    Delete(Bytes),
}

/// Changes that become visible, and survive a crash, atomically. The last change to a key wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    pub changes: Vec<Change>,
}

impl Batch {
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.changes.push(Change::Put(key.into(), value.into()));
    }

    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.changes.push(Change::Delete(key.into()));
    }
}

/// An engine failure. Every such error stops the replica (W8) and is never returned to a client.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The directory is corrupt; the caller quarantines it and rebuilds the engine. A locked directory, a full disk or
    /// a permission error is `Failed` instead, because a quarantine would not help.
    #[error("cannot open the engine in {dir}: {reason}")]
    DoesNotOpen { dir: String, reason: String },
    #[error("the engine failed to {action}: {reason}")]
    Failed { action: &'static str, reason: String },
}

pub type Row = (Bytes, Bytes);

/// A read-only snapshot of a key range. Later writes never affect it, however long it is held.
pub trait View: Send + Sync + Debug {
    /// Returns the value of `key`, which must be within the view's range.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Returns up to `limit` rows of `range`, clamped to the view's range, in key order. Fewer than `limit` rows means
    /// that the range is exhausted. To continue, start at the last key with a zero byte appended.
    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError>;

    /// Like [`Self::rows`], but ends soon after the keys and values reach `bytes`. Also returns whether the range is
    /// exhausted; otherwise there is at least one row.
    fn chunk(&self, range: Range<Bytes>, bytes: usize) -> Result<(Vec<Row>, bool), EngineError> {
        common::chunk_by_pages(self, range, bytes)
    }

    /// Iterates lazily over `range`, clamped to the view's range, and in descending order if `reverse`. Unlike the
    /// other methods, it uses the engine's caches, and its errors never fail the engine. Stop at the first error.
    fn scan(&self, range: Range<Bytes>, reverse: bool) -> Rows<'_>;

    /// Adds what the view keeps from being freed. Does not block.
    fn add_retained(&self, _retained: &mut Retained) {}
}

/// The memory and the disk space that some views keep from being freed. Shared parts count once.
#[derive(Clone, Debug, Default)]
pub struct Retained {
    /// The full size of each memtable, which may yet fill, by its id.
    memtables: BTreeMap<u64, u64>,
    /// The size of each table that a compaction has replaced, by its id.
    tables: BTreeMap<u64, u64>,
    /// The same for the tables that are still current.
    current_tables: BTreeMap<u64, u64>,
    copied_bytes: u64,
    spilled_bytes: u64,
    may_spill: bool,
}

impl Retained {
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.memtables.values().sum::<u64>() + self.copied_bytes
    }

    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.tables.values().sum::<u64>() + self.spilled_bytes
    }

    /// The most that [`Self::disk_bytes`] can grow to.
    #[must_use]
    pub fn possible_disk_bytes(&self) -> u64 {
        if self.may_spill {
            return u64::MAX;
        }
        self.disk_bytes() + self.current_tables.values().sum::<u64>()
    }
}

/// An iterator over the rows of a range.
pub type Rows<'a> = Box<dyn Iterator<Item = Result<Row, EngineError>> + 'a>;

/// Reads from one state between two batches (R3). All keys and ranges must lie within the ranges that were passed to
/// [`Engine::reader`].
pub trait Reader {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Iterates in ascending key order, or descending if `reverse`. Bypasses the row cache.
    fn rows(&self, range: Range<Bytes>, reverse: bool) -> Rows<'_>;
}

/// Cheap, approximate statistics for `status` and `/metrics`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Size of the data on disk or waiting to be flushed. For the memory engine, the size in memory.
    pub bytes: u64,
    /// Sorted runs in level 0 that wait for compaction. Always 0 for an engine without levels.
    pub uncompacted_runs: u64,
    /// The estimated part of `bytes` that belongs to deleted and overwritten rows, if the engine can tell.
    pub dead_bytes: Option<u64>,
    /// The sweeps that have dropped tables since the engine opened.
    pub sweeps: u64,
    /// Whether a compaction is due but does not fit in the free space. Writes stall at 24 `uncompacted_runs`.
    pub is_compaction_deferred: bool,
    /// Whether the engine writes nothing until a compaction has ended.
    pub is_stalled: bool,
}

/// A writer waits at most this long for [`WriteCredit`]. A queued put waits for the entry in flight and then for its
/// own, and both waits must fit into the 1.8 s for which a node works on one attempt of a client.
pub const MAX_CREDIT_WAIT: Duration = Duration::from_millis(700);

/// How far writes may go at the present progress of compaction. Both figures count from the engine's start.
///
/// A bulk writer notes `written_bytes`, and waits until `allowed_bytes` has reached that figure. Writers therefore take
/// turns in the order of their arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteCredit {
    pub written_bytes: u64,
    pub allowed_bytes: u64,
}

impl WriteCredit {
    pub const UNLIMITED: Self = Self { written_bytes: 0, allowed_bytes: u64::MAX };
}

/// A corrupt part of one of the engine's files (E7).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub file: PathBuf,
    /// The keys that may have had a row there. Empty if no row is lost.
    pub hole: Range<Bytes>,
    /// Whether the engine removed the corrupt part when it opened. Reads in the hole fail until then. Afterwards they
    /// succeed, but rows may be missing or outdated, and deleted ones may be back.
    pub is_mended: bool,
}

impl Damage {
    #[must_use]
    pub fn overlaps(&self, range: &Range<Bytes>) -> bool {
        self.hole.start < range.end && range.start < self.hole.end
    }
}

pub type OnFailure = Box<dyn FnOnce(&str) + Send>;

/// Limits the CPU time of background work, at times when requests need it.
pub trait CpuBudget: Send + Sync {
    /// Whether work that can wait should not start.
    fn is_tight(&self) -> bool;

    /// Starts to meter this thread. Call the result on it after each chunk of work. It may block for a few seconds.
    fn start_meter(self: Arc<Self>) -> Box<dyn FnMut() + Send>;
}

/// An ordered map with atomic batches. All methods except [`Engine::get_cached`], [`Engine::peek`] and
/// [`Engine::backlog`] may block on disk I/O. The engine serialises writers. It may overlap the disk reads of one
/// call, so pass all keys together.
pub trait Engine: Send + Sync + Debug {
    /// Applies a batch atomically. The batch is visible on return, and durable only after [`Engine::make_durable`].
    /// Keys must be 1 to 65,535 bytes long and values smaller than 4 GiB. An empty batch does nothing.
    ///
    /// # Errors
    /// A key or value of invalid length rejects the batch and changes nothing. After any other error the engine must
    /// not be used again; a restart finds the batch applied either completely or not at all.
    fn apply(&self, batch: Batch) -> Result<(), EngineError>;

    /// Returns the values of `keys`, all from the same state between two batches (R3).
    fn get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError>;

    /// Like [`Engine::get`] for `always` followed by `keys`, but stops once the values of `keys` total at least
    /// `max_bytes`, which bounds the memory of a large read. Fewer values than keys means that the rest were skipped.
    /// The first of `keys` is always read.
    ///
    /// The default implementation reads everything and then truncates the result.
    fn get_within(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        max_bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        let all: Vec<&[u8]> = always.iter().chain(keys).copied().collect();
        let mut values = self.get(&all)?.into_iter();
        common::read_within(always, keys, max_bytes, |_| Ok(values.next().flatten()))
    }

    /// Like [`Engine::get_within`], for rows that are not worth caching, such as those that a write replaces.
    fn get_once(
        &self,
        keys: &[&[u8]],
        max_bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.get_within(&[], keys, max_bytes)
    }

    /// Like [`Engine::get_within`], but reads only from memory and never waits for the disk. Returns `None` on any
    /// cache miss.
    ///
    /// An engine that cannot tell which rows are in memory always returns `None`.
    fn get_cached(
        &self,
        _always: &[&[u8]],
        _keys: &[&[u8]],
        _max_bytes: usize,
    ) -> Result<Option<Vec<Option<Bytes>>>, EngineError> {
        Ok(None)
    }

    /// Looks up each key without waiting for the disk. The result for a key is `None` if only [`Engine::get`] can tell,
    /// and `Some(None)` if the key does not exist. All known results come from the same state.
    ///
    /// This may search more than [`Engine::get_cached`], such as filters, and it caches nothing.
    fn peek(&self, keys: &[&[u8]]) -> Result<Vec<Option<Option<Bytes>>>, EngineError> {
        Ok(match self.get_cached(&[], keys, usize::MAX)? {
            Some(values) => values.into_iter().map(Some).collect(),
            None => vec![None; keys.len()],
        })
    }

    /// Returns up to `limit` rows of `range` in key order, all from the same state. See [`View::rows`].
    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError>;

    /// Opens `ranges` for a short read. Unlike a view, a reader may block writers until it is dropped.
    fn reader(&self, ranges: &[Range<Bytes>]) -> Box<dyn Reader + '_>;

    /// Takes a snapshot view of `range` between two batches. A node holds only a few groups' views at once (E2). The
    /// engine is responsible for bounding their memory.
    fn view(&self, range: Range<Bytes>) -> Result<Arc<dyn View>, EngineError>;

    /// Removes every key in `range`. This is not atomic: a crash may leave some keys, and the caller must retry. Use it
    /// only on ranges that no shard record refers to any more (E3).
    fn delete_range(&self, range: Range<Bytes>) -> Result<(), EngineError>;

    /// Like [`Engine::delete_range`], but calls `pause` after each chunk, while it holds no lock or snapshot.
    fn delete_range_paced(
        &self,
        range: Range<Bytes>,
        pause: &mut dyn FnMut(),
    ) -> Result<(), EngineError> {
        self.delete_range(range).inspect(|()| pause())
    }

    /// Makes compactions share `budget`, if the engine can slow them down. Only the first call has an effect.
    fn share_budget(&self, _budget: Arc<dyn CpuBudget>) {}

    /// Returns once all earlier batches would survive a power loss, as far as the engine can guarantee. See
    /// [`Engine::is_crash_safe`] for whether to rely on that (E1).
    fn make_durable(&self) -> Result<(), EngineError>;

    /// The disk space that compactions hold only until they have finished. Blocks on the disk.
    fn compaction_bytes(&self) -> u64 {
        0
    }

    /// Whether everything made durable survives a kill or a power loss, so that the log may be purged (E1). Return true
    /// only if the crash suite has demonstrated it.
    fn is_crash_safe(&self) -> bool {
        false
    }

    /// Bytes of memory held by batches that are not yet written to disk; zero for an engine without a write buffer.
    /// `apply` has no backpressure, so bulk writers must call [`Engine::wait_for_backlog`] first.
    fn backlog(&self) -> usize {
        0
    }

    /// Does not block.
    fn write_credit(&self) -> WriteCredit {
        WriteCredit::UNLIMITED
    }

    /// Blocks until [`WriteCredit`] covers the writes so far, or for [`MAX_CREDIT_WAIT`].
    fn wait_for_credit(&self) {}

    /// Blocks until the backlog is within the given limit or the engine has failed.
    fn wait_for_backlog(&self, _max_bytes: usize) {}

    /// Registers a callback for a permanent failure, which may occur while no call is in progress.
    ///
    /// An engine that returns every failure to a caller need not implement it.
    fn on_failure(&self, _callback: OnFailure) {}

    /// The corruption that failed reads and [`Engine::scrub`] have revealed, or that was mended. Does not block.
    ///
    /// After opening an engine, the caller must give up all data in the holes of mended files, make that durable, and
    /// call [`Engine::forget_mended`]. An engine that cannot locate corruption reports none.
    fn damage(&self) -> Vec<Damage> {
        Vec::new()
    }

    fn forget_mended(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Verifies the oldest file with an id in `files`, and returns the ids that remain, or `None` at the end of the pass.
    ///
    /// Start a pass with `0..u64::MAX`. It leaves newer files to the next one, so it ends however fast they are written.
    fn scrub(&self, _files: Range<u64>) -> Option<Range<u64>> {
        None
    }

    /// Samples the speed of lookups without blocking. Call it once a second, from one place.
    fn sample_lookups(&self) -> LookupTimes {
        LookupTimes::default()
    }

    /// Returns statistics for the whole engine without blocking.
    fn stats(&self) -> EngineStats;
}
