//! The storage engine of a simulated machine: in-memory rows that survive restarts, like the files of a disk engine.
//!
//! A process kill loses the last few batches, and a power failure may lose more. Only a suffix is ever lost, and never
//! a batch applied before the last [`Engine::make_durable`]. The default engine behaves the same way, as
//! `annulus-harness power` verifies.
//!
//! A bad block makes the reads in its hole fail. Once a read, the scrubber or a compaction has found it, the next start
//! mends it: every key in the hole returns to its previous value, or disappears if it had none (E7).

mod cold_reads;
mod holes;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use annulus_engine::{
    Batch, Change, Damage, Engine, EngineError, EngineStats, LookupTimes, MemoryEngine, Reader,
    Row, Rows, View, key,
};
use annulus_harness::workloads::{append, lease};
use annulus_runtime::Random;
use annulus_simulated::SimDisk;
use bytes::Bytes;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::Notify;

pub(crate) use self::cold_reads::COLD_PREFIX;
use self::cold_reads::ColdReads;
use self::holes::{Checked, Holes};
use crate::Bug;

/// Maximum number of batches lost in a process kill. Models the engine's write buffer.
const MAX_BUFFERED_BATCHES: u64 = 8;

#[derive(Default)]
struct State {
    /// Incremented whenever a process exits, which invalidates its engine handle.
    process: u64,
    durable: BTreeMap<Bytes, Bytes>,
    /// The value that each durable row had before it was last overwritten or deleted, as in an older table.
    older: BTreeMap<Bytes, Bytes>,
    holes: Holes,
    cold_reads: ColdReads,
    /// Whether a compaction has met a hole or the disk has run out, which fails all writes of the current process.
    has_failed: bool,
    /// Batches applied since the last sync, in order.
    since: Vec<Batch>,
    /// While set, syncs fail and notify this.
    failing_syncs: Option<Arc<Notify>>,
    /// The disk whose space the rows use. Without one, they never run out of space.
    disk: Option<SimDisk>,
}

impl State {
    fn settle(&mut self) {
        for change in self.since.drain(..).flat_map(|batch| batch.changes) {
            let replaced = match change {
                Change::Put(key, value) => {
                    self.durable.insert(key.clone(), value).map(|it| (key, it))
                }
                Change::Delete(key) => self.durable.remove_entry(&key),
            };
            self.older.extend(replaced);
        }
    }

    fn mend(&mut self) {
        for hole in self.holes.mend() {
            self.settle();
            self.durable.retain(|key, _| !hole.contains(key));
            self.durable.extend(self.older.extract_if(hole, |_, _| true));
        }
    }
}

/// The engine state that survives between processes.
pub(crate) struct EngineDisk {
    state: Arc<Mutex<State>>,
    random: Random,
    bug: Option<Bug>,
}

impl EngineDisk {
    pub(crate) fn new(random: Random, bug: Option<Bug>) -> Self {
        Self { state: Arc::default(), random, bug }
    }

    /// Makes the rows use the space of `disk`, until the next wipe. Each row counts twice, as in a journal and a table,
    /// and returns its space as soon as it is deleted.
    pub(crate) fn store_on(&self, disk: SimDisk) {
        self.state.lock().disk = Some(disk);
    }

    /// Fails all further syncs of the current process. The result is notified when one has failed.
    pub(crate) fn fail_syncs(&self) -> Arc<Notify> {
        Arc::clone(self.state.lock().failing_syncs.insert(Arc::default()))
    }

    pub(crate) fn cold_reads(&self) -> MappedMutexGuard<'_, ColdReads> {
        MutexGuard::map(self.state.lock(), |state| &mut state.cold_reads)
    }

    pub(crate) fn holes(&self) -> Holes {
        self.state.lock().holes.clone()
    }

    /// Flushes the engine, and corrupts a block of rows within `range`. Returns its hole, unless there are no rows.
    pub(crate) fn add_hole(&self, range: Range<Bytes>) -> Option<Range<Bytes>> {
        let mut state = self.state.lock();
        state.settle();
        let keys: Vec<&Bytes> = state.durable.range(range).map(|(key, _)| key).collect();
        let mut ends = [0; 2].map(|_| self.random.below(keys.len().max(1) as u64) as usize);
        ends.sort_unstable();
        let hole = (*keys.get(ends[0])?).clone()..key::after(keys[ends[1]]);
        state.holes.add(hole.clone());
        Some(hole)
    }

    /// Lets a compaction meet the holes. The caller must kill the process, as the node's failure handler would.
    pub(crate) fn fail_compaction(&self) {
        let mut state = self.state.lock();
        state.holes.find_all();
        state.has_failed = true;
    }

    pub(crate) fn kill(&self) {
        let mut state = self.state.lock();
        state.process += 1;
        state.failing_syncs = None;
        let lost = self.random.below(MAX_BUFFERED_BATCHES + 1) as usize;
        let kept = state.since.len().saturating_sub(lost);
        state.since.truncate(kept);
    }

    pub(crate) fn crash(&self) {
        let mut state = self.state.lock();
        state.process += 1;
        state.failing_syncs = None;
        let kept = self.random.below(state.since.len() as u64 + 1) as usize;
        state.since.truncate(kept);
        state.settle();
    }

    /// Discards all data, as when the data directory is wiped.
    pub(crate) fn wipe(&self) {
        let mut state = self.state.lock();
        *state = State { process: state.process + 1, ..State::default() };
    }

    /// Opens the engine for a new process.
    pub(crate) fn open(&self) -> Arc<dyn Engine> {
        let mut state = self.state.lock();
        state.has_failed = false;
        state.mend();
        if self.bug == Some(Bug::HoleIsIgnored) {
            state.holes.forget_mended();
        }
        let rows = MemoryEngine::new();
        let durable = state.durable.iter();
        let durable = durable.map(|(key, value)| Change::Put(key.clone(), value.clone()));
        let batches = [Batch { changes: durable.collect() }].into_iter().chain(state.since.clone());
        for batch in batches {
            rows.apply(batch).expect("the batch was applied successfully before");
        }
        let (process, holes, bug) = (state.process, state.holes.clone(), self.bug);
        Arc::new(EngineHandle { state: Arc::clone(&self.state), process, rows, holes, bug })
    }
}

/// The storage engine as one process sees it: a handle to the machine's [`EngineDisk`].
struct EngineHandle {
    state: Arc<Mutex<State>>,
    process: u64,
    rows: MemoryEngine,
    holes: Holes,
    bug: Option<Bug>,
}

/// Whether an engine with a planted bug ignores a change.
fn is_dropped(bug: Bug, change: &Change) -> bool {
    let has_prefix = |row: &[u8], prefix: &str| {
        key::user_key(row).is_some_and(|key| key.starts_with(prefix.as_bytes()))
    };
    match (bug, change) {
        (Bug::HistoryIsLost, Change::Put(row, _)) => {
            let history = (key::Table::History as u32).to_be_bytes();
            key::is_reserved(row) && row[key::PREFIX_BYTES..].starts_with(&history)
        }
        (Bug::LeasedKeyStays, Change::Delete(row)) => has_prefix(row, lease::PREFIX),
        (Bug::AppendLosesKey, Change::Put(row, _)) => {
            has_prefix(row, append::PREFIX) && row.ends_with(b"00001")
        }
        _ => false,
    }
}

/// A reader with a planted bug: it treats the start of a range as exclusive.
struct ExclusiveStart<'a>(Box<dyn Reader + 'a>);

impl Reader for ExclusiveStart<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get(key)
    }

    fn rows(&self, range: Range<Bytes>, reverse: bool) -> Rows<'_> {
        self.0.rows(key::after(&range.start)..range.end, reverse)
    }
}

impl fmt::Debug for EngineHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EngineHandle").finish_non_exhaustive()
    }
}

impl EngineHandle {
    /// Runs `change` on the surviving state, or fails if this handle's process has exited or its engine has failed.
    fn if_alive<T>(&self, change: impl FnOnce(&mut State) -> T) -> Result<T, EngineError> {
        let mut state = self.state.lock();
        if state.process == self.process && !state.has_failed {
            return Ok(change(&mut state));
        }
        Err(EngineError::Failed { action: "write", reason: "the engine has stopped".to_owned() })
    }
}

impl Engine for EngineHandle {
    fn apply(&self, mut batch: Batch) -> Result<(), EngineError> {
        if let Some(bug) = self.bug {
            batch.changes.retain(|change| !is_dropped(bug, change));
        }
        self.if_alive(|state| {
            self.rows.apply(batch.clone())?;
            if let Some(disk) = &state.disk
                && let Err(error) = disk.set_external_bytes(2 * self.rows.stats().bytes)
            {
                state.has_failed = true;
                return Err(EngineError::Failed { action: "write", reason: error.to_string() });
            }
            state.since.push(batch);
            Ok(())
        })?
    }

    fn get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.holes.check_keys(keys)?;
        self.rows.get(keys)
    }

    fn get_within(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        max_bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.holes.check_keys(always).and_then(|()| self.holes.check_keys(keys))?;
        self.state.lock().cold_reads.record(keys);
        self.rows.get_within(always, keys, max_bytes)
    }

    fn get_cached(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        max_bytes: usize,
    ) -> Result<Option<Vec<Option<Bytes>>>, EngineError> {
        // A bad block is in no cache, so the caller falls back to a read that fails.
        Ok(self.get_within(always, keys, max_bytes).ok())
    }

    /// Half of the keys need the disk, so that a leader looks up hints in both ways (W9).
    fn peek(&self, keys: &[&[u8]]) -> Result<Vec<Option<Option<Bytes>>>, EngineError> {
        let in_memory = |key: &&[u8]| {
            let is_known = key.last().is_some_and(|byte| byte.is_multiple_of(2));
            if is_known { Engine::get(self, &[*key]).ok()?.pop() } else { None }
        };
        Ok(keys.iter().map(in_memory).collect())
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        self.holes.check_page(&range, limit, self.rows.rows(range.clone(), limit)?)
    }

    fn reader(&self, ranges: &[Range<Bytes>]) -> Box<dyn Reader + '_> {
        let reader = Box::new(Checked(self.rows.reader(ranges), self.holes.clone()));
        if self.bug == Some(Bug::ScanSkipsStart) {
            Box::new(ExclusiveStart(reader))
        } else {
            reader
        }
    }

    fn view(&self, range: Range<Bytes>) -> Result<Arc<dyn View>, EngineError> {
        Ok(Arc::new(Checked((self.rows.view(range.clone())?, range), self.holes.clone())))
    }

    fn delete_range(&self, range: Range<Bytes>) -> Result<(), EngineError> {
        let mut batch = Batch::default();
        for (key, _) in self.rows(range, usize::MAX)? {
            batch.delete(key);
        }
        self.apply(batch)
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        self.if_alive(|state| {
            if let Some(failed) = &state.failing_syncs {
                failed.notify_one();
                let reason = "the power is failing".to_owned();
                return Err(EngineError::Failed { action: "sync", reason });
            }
            state.settle();
            Ok(())
        })?
    }

    fn is_crash_safe(&self) -> bool {
        true
    }

    fn damage(&self) -> Vec<Damage> {
        self.holes.known()
    }

    fn forget_mended(&self) -> Result<(), EngineError> {
        self.if_alive(|state| state.holes.forget_mended())
    }

    fn scrub(&self, _files: Range<u64>) -> Option<Range<u64>> {
        self.holes.find_all();
        None
    }

    fn sample_lookups(&self) -> LookupTimes {
        self.state.lock().cold_reads.sample()
    }

    fn stats(&self) -> EngineStats {
        self.rows.stats()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(engine: &dyn Engine, key: u64) {
        let mut batch = Batch::default();
        batch.put(key.to_be_bytes().to_vec(), "value");
        engine.apply(batch).unwrap();
    }

    fn held(engine: &dyn Engine) -> usize {
        engine.rows(Bytes::new()..Bytes::from_static(&[255]), usize::MAX).unwrap().len()
    }

    #[test]
    fn crashes_lose_only_a_suffix_of_unsynced_batches() {
        for seed in 0..100 {
            let disk = EngineDisk::new(Random::seeded(seed), None);
            let first = disk.open();
            (0..10).for_each(|key| put(first.as_ref(), key));
            first.make_durable().unwrap();
            (10..40).for_each(|key| put(first.as_ref(), key));
            disk.kill();
            let after_kill = held(disk.open().as_ref());
            assert!((32..=40).contains(&after_kill), "{after_kill}");
            disk.crash();
            let second = disk.open();
            let after_cut = held(second.as_ref());
            assert!((10..=after_kill).contains(&after_cut), "{after_cut}");
            let last = second.get(&[&(after_cut as u64 - 1).to_be_bytes()]).unwrap();
            assert!(last[0].is_some(), "the surviving batches must be a prefix");
            assert!(first.apply(Batch::default()).is_err(), "a dead process must not write");
            disk.wipe();
            assert_eq!(held(disk.open().as_ref()), 0);
        }
    }
}
