//! The node's single log writer. It takes the queue, encodes it as one batch, writes it, syncs it and runs the
//! completions, strictly in that order.
//!
//! The writer owns the segments and the hard state *as written*. The queue and the index are shared with the handles
//! (`shared`). The caller provides the thread for [`Writer::run`], or drives the writer with [`Writer::step`].
//!
//! Invariants:
//! - L2: only one batch is in flight, so everything before it is durable. A new segment's first batch seals the older
//!   segments.
//! - A segment's format version is never lower than that of an older segment.
//! - L6: a new segment starts with the current hard state of all replicas.
//! - L8, L9: completions run in queue order, after the batch is synced.
//! - N1: the durable position is published after the sync and before the completions.
//! - Segments are removed oldest first, and only when the *durable* state no longer needs them.
//!
//! After any failed file operation, nothing is acknowledged again. The failed batch and all pending and later
//! operations complete with the error, and the writer exits.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::format::batch::{self, Manifest, Seal};
use crate::format::record::{Change, Frames, Record};
use crate::format::segment_index::SegmentIndex;
use crate::format::{HEADER_BYTES, Location, OLDEST_VERSION, Position};
use crate::ledger::Ledger;
use crate::recovery::{Resume, Rewrite, Void};
use crate::segment::{ReadError, Segment, Store, failed};
use crate::shared::{Request, Shared};
use crate::weaken::{Weaken, Weakened};
use crate::{Completion, WalError};

/// Number of obsolete segments kept for recycling. Any others are removed.
const MAX_RECYCLABLE: usize = 1;
/// One step removes at most this many segments, so that purging a long log does not look like a hung disk.
const MAX_REMOVALS: usize = 16;
/// A new segment takes at most this fraction of the free space (1/16), but does not shrink below `SHORT_SEGMENT_BYTES`.
const FREE_SPACE_DIVISOR: u64 = 16;
const SHORT_SEGMENT_BYTES: u64 = 256 << 10;

/// Writes the log. Each [`crate::Wal`] has exactly one writer.
pub struct Writer {
    shared: Arc<Shared>,
    store: Store,
    /// The size of a segment, unless a batch needs a larger one or the disk is nearly full.
    segment_bytes: u64,
    /// The hard state as written.
    ledger: Ledger,
    /// All segments except the active one.
    sealed: BTreeMap<u64, Arc<Segment>>,
    /// The active segment; `None` until the first batch after opening.
    current: Option<Arc<Segment>>,
    segment_index: SegmentIndex,
    /// The durable end of the log. If it is in the active segment, the next batch is written here.
    durable: Position,
    /// The end positions of older segments, to be recorded in the next segment's first batch.
    seals: Vec<Seal>,
    next_number: u64,
    /// The format version for new segments. Never decreases.
    version: u8,
    /// The durable state needs no segment below this number.
    needed_from: u64,
    weakened: Weakened,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").field("durable", &self.durable).finish_non_exhaustive()
    }
}

impl Writer {
    /// Resumes after recovery, and rewrites the records that are not known to be durable (L2). `found` holds the
    /// recovered segments.
    pub(crate) fn begin(
        shared: Arc<Shared>,
        store: Store,
        segment_bytes: u64,
        resume: Resume,
        found: BTreeMap<u64, Arc<Segment>>,
        weakened: Weakened,
    ) -> Result<Self, WalError> {
        let Some(next_number) = resume.newest.checked_add(1) else {
            let reason = "segment numbers are exhausted".to_owned();
            return Err(WalError::Failed { action: "start a segment", reason });
        };
        let known = found.values().map(|segment| segment.header.version).max();
        let version = known.filter(|_| !weakened.is(Weaken::ForgetVersion));
        let rewrites = load(&resume.rewrites, &found)?;
        for (number, segment) in &found {
            segment.close(resume.ends.get(number).copied().unwrap_or(HEADER_BYTES));
        }
        let mut writer = Self {
            shared,
            store,
            segment_bytes,
            ledger: resume.ledger,
            sealed: found,
            current: None,
            segment_index: SegmentIndex::default(),
            durable: resume.mark,
            seals: resume.seals,
            next_number,
            version: version.unwrap_or(OLDEST_VERSION),
            needed_from: 0,
            weakened,
        };
        let locations = writer.commit(&rewrites)?;
        writer.mark_durable(&rewrites, &locations);
        for Void { number, has_damage } in resume.void {
            writer.sealed.remove(&number);
            if has_damage {
                writer.shared.forget_segment(number);
                writer.store.quarantine(number)?;
            } else {
                writer.remove(number)?;
            }
        }
        Ok(writer)
    }

    /// Blocks and writes batches until the log is closed and drained, or until an error occurs.
    pub fn run(mut self) {
        self.store.start_preallocating();
        self.preallocate_next();
        let mut batch = 0;
        while self.shared.wait_for_work() {
            batch += 1;
            self.shared.set_busy(Some(batch));
            if let Err(error) = self.step() {
                tracing::error!(%error, "the log writer stopped after an error");
                return;
            }
            self.shared.set_busy(None);
        }
    }

    /// Reports the start of a sync that never ends. A simulation needs this, because it cannot block in [`Self::step`].
    pub fn simulate_hung_sync(&self) {
        if let Some(timer) = self.shared.sync_timer.get() {
            timer.started();
        }
    }

    /// Writes the queue as one batch and returns the number of records, or 0 if every queued operation can wait.
    ///
    /// # Errors
    /// The first failure is returned by this call and by every later one.
    pub fn step(&mut self) -> Result<usize, WalError> {
        let mut records = Vec::new();
        let mut completions = Vec::new();
        let (requests, version) = self.shared.take()?;
        for Request { records: requested, done } in requests {
            records.extend(requested);
            completions.extend(done);
        }
        if self.weakened.is(Weaken::CompleteBeforeSync) {
            complete(completions.drain(..), &Ok(()));
        }
        let mut outcome = self.write(&records, version);
        if let Err(error) = &outcome {
            // Fail the queued operations after those of the failed batch, to keep completions in order.
            completions.extend(self.shared.fail(error));
        }
        complete(completions.into_iter(), &outcome);
        if outcome.is_ok() {
            outcome = self.reclaim();
            if let Err(error) = &outcome {
                complete(self.shared.fail(error).into_iter(), &outcome);
            }
        }
        outcome.map(|()| records.len())
    }

    /// Writes the records to a segment with at least format version `version`.
    fn write(&mut self, records: &[Record], version: u8) -> Result<(), WalError> {
        if records.is_empty() && version <= self.version {
            // A request without records only waits for earlier requests, which are already durable.
            return Ok(());
        }
        self.version = self.version.max(version);
        let locations = self.commit(records)?;
        self.mark_durable(records, &locations);
        Ok(())
    }

    /// Writes and syncs the records as one batch, and returns their locations.
    fn commit(&mut self, records: &[Record]) -> Result<Vec<Location>, WalError> {
        let mut manifest = Manifest::describe(records);
        let mut frames = Frames::of(records);
        let mut hard_state = Vec::new();
        let len = batch::len(&manifest, &frames);
        let fits = |segment: &Arc<Segment>| {
            segment.header.version == self.version && self.durable.offset + len <= segment.len
        };
        let segment = match self.current.clone().filter(fits) {
            Some(segment) => segment,
            None => {
                if !self.weakened.is(Weaken::OmitHardState) {
                    hard_state = self.ledger.records();
                }
                let all = [&hard_state[..], records].concat();
                manifest = Manifest::describe(&all);
                manifest.seals.clone_from(&self.seals);
                frames = Frames::of(&all);
                self.roll(HEADER_BYTES + batch::len(&manifest, &frames))?
            }
        };
        let header = &segment.header;
        let offset =
            if self.durable.segment == header.number { self.durable.offset } else { HEADER_BYTES };

        for record in records {
            self.ledger.apply(record.stream, &record.change);
        }
        for item in &mut manifest.items {
            item.state = self.ledger.streams.get(&item.stream).cloned().unwrap_or_default();
        }
        frames.stamp(header.number, header.salt);
        let mut written = batch::encode(header, offset, self.durable, &manifest, &frames);
        let end = offset + written.bytes.len() as u64;
        let position = Position { segment: header.number, offset: end };
        if self.weakened.is(Weaken::PublishBeforeSync) {
            self.shared.set_durable(position);
        }
        let file = segment.file().map_err(failed("open a segment"))?;
        file.write_all_at(&written.bytes, offset).map_err(failed("write a batch"))?;
        let timer = self.shared.sync_timer.get().inspect(|timer| timer.started());
        let synced = self.store.sync(&*file);
        if let Some(timer) = timer {
            timer.finished();
        }
        synced?;

        self.segment_index.push(&written, &manifest.seals, hard_state.iter().chain(records));
        self.durable = position;
        self.shared.set_durable(position);
        self.seals = vec![Seal { segment: header.number, end, checksum: written.checksum }];
        self.shared.count(|stats| {
            stats.batches += 1;
            stats.records += records.len() as u64;
            stats.bytes_written += written.bytes.len() as u64;
            stats.syncs = self.store.syncs;
        });
        Ok(written.locations.split_off(hard_state.len()))
    }

    /// Requests preallocation of the next segment, unless an old one can be recycled.
    fn preallocate_next(&mut self) {
        if self.sealed.range(..self.needed_from).next().is_none() {
            self.store.preallocate(self.next_segment_bytes());
        }
    }

    /// Segments shrink with the free space, so that a nearly full disk still has room for starts and deletions.
    fn next_segment_bytes(&self) -> u64 {
        let limit = (self.store.free_bytes() / FREE_SPACE_DIVISOR).max(SHORT_SEGMENT_BYTES);
        // A power of two rarely changes, so short segments are recycled too.
        if limit < self.segment_bytes { 1 << limit.ilog2() } else { self.segment_bytes }
    }

    fn roll(&mut self, len: u64) -> Result<Arc<Segment>, WalError> {
        let number = self.next_number;
        let len = len.max(self.next_segment_bytes());
        let segment = match self.sealed.first_entry() {
            Some(oldest) if *oldest.key() < self.needed_from && oldest.get().len == len => {
                let (old, segment) = oldest.remove_entry();
                self.shared.forget_segment(old);
                self.shared.count(|stats| stats.recycled += 1);
                self.store.recycle(&segment, self.version, number)?
            }
            Some(oldest) if *oldest.key() < self.needed_from && len < self.segment_bytes => {
                // The new segment may fit only in the space of the obsolete one.
                let (old, _) = oldest.remove_entry();
                self.remove(old)?;
                self.store.create(self.version, number, len)?
            }
            _ => self.store.create(self.version, number, len)?,
        };
        self.preallocate_next();
        let segment = Arc::new(segment);
        self.next_number = number.saturating_add(1);
        if let Some(full) = self.current.replace(Arc::clone(&segment)) {
            full.close(self.durable.offset);
            self.store.write_index(&full.header, std::mem::take(&mut self.segment_index));
            self.sealed.insert(self.durable.segment, full);
        }
        self.shared.add_segment(&segment);
        Ok(segment)
    }

    /// Records the entries' locations in the index, and updates which segments are still needed.
    fn mark_durable(&mut self, records: &[Record], locations: &[Location]) {
        let mut state = self.shared.state.lock();
        for (record, location) in records.iter().zip(locations) {
            if let Change::Entry { id, .. } = record.change {
                state.index.mark_durable(record.stream, id, *location);
            }
        }
        state.index.evict();
        // The in-memory index is ahead of the disk, so a segment that a queued change frees is needed until that change
        // is durable. An obsolete segment never becomes needed again.
        let mut pending = state.queue.iter().flat_map(|request| &request.records);
        if !pending.any(|record| record.change.releases()) {
            self.needed_from = state.index.oldest_needed();
        }
    }

    /// Removes obsolete segments, except those kept for recycling. Leaves the rest to the next step if writes wait.
    fn reclaim(&mut self) -> Result<(), WalError> {
        // Keep no segment for recycling while one is corrupt, or the next recovery could read the corrupt one.
        let spares =
            if self.shared.state.lock().corrupt_segment.is_some() { 0 } else { MAX_RECYCLABLE };
        let mut removed = 0;
        while self.sealed.range(..self.needed_from).nth(spares).is_some() {
            let Some((number, _)) = self.sealed.pop_first() else { break };
            self.remove(number)?;
            removed += 1;
            let mut state = self.shared.state.lock();
            if state.urgent || removed == MAX_REMOVALS {
                state.urgent |= !state.closed;
                self.shared.wake_writer(state.hook.clone(), state);
                break;
            }
        }
        Ok(())
    }

    fn remove(&self, number: u64) -> Result<(), WalError> {
        self.shared.forget_segment(number);
        self.store.remove(number)
    }
}

impl Drop for Writer {
    /// Fails all pending operations, so that none waits forever.
    fn drop(&mut self) {
        let error = WalError::Closed;
        complete(self.shared.fail(&error).into_iter(), &Err(error));
    }
}

fn complete(completions: impl Iterator<Item = Completion>, outcome: &Result<(), WalError>) {
    for done in completions {
        done(outcome.clone());
    }
}

fn load(
    rewrites: &[Rewrite],
    found: &BTreeMap<u64, Arc<Segment>>,
) -> Result<Vec<Record>, WalError> {
    let mut records = Vec::new();
    for Rewrite { stream, change, payload } in rewrites {
        let mut record = Record::new(*stream, change.clone());
        if let (Change::Entry { id, .. }, Some(location)) = (change, payload) {
            let read = match found.get(&location.segment) {
                Some(segment) => segment.read(*stream, *id, *location),
                None => Err(ReadError::Wrong),
            };
            record.payload = read.map_err(|error| WalError::Failed {
                action: "read an entry to rewrite it",
                reason: error.to_string(),
            })?;
        }
        records.push(record);
    }
    Ok(records)
}
