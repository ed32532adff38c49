//! The public handles: [`Wal`] for the node and [`GroupLog`] for one replica.
//!
//! They turn calls into changes to the shared state. Once the log is open, their only I/O is reading old entries.
//!
//! After the writer fails, every operation completes with its error. If an entry fails verification when it is read
//! back, its replica is marked corrupt and the mark is written to the log.

mod scrub;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::task::Waker;

use annulus_runtime::{Disk, wake_after_round};
use bytes::Bytes;

use crate::format::record::{Change, Record};
use crate::format::{BLOCK, Location, NEWEST_VERSION, Position, file_name, sectors_of};
use crate::index::{Index, SelectedEntry, Source};
use crate::recovery::{Files as _, Scanner, UNREADABLE_LEN};
use crate::segment::{ReadError, Segment, Store};
use crate::shared::{Hook, Request, Shared, State};
use crate::weaken::Weakened;
use crate::writer::Writer;
use crate::{
    Completion, Damage, Entry, EntryId, LogState, Options, StreamId, Vote, WalError, WalStats,
};

/// Maximum size of an entry's payload. On-disk lengths are 32 bits.
const MAX_PAYLOAD_BYTES: usize = 1 << 30;

/// The write-ahead log of a node. Clones are cheap and share the same log.
#[derive(Clone)]
pub struct Wal {
    shared: Arc<Shared>,
    recovered_end: Position,
}

impl std::fmt::Debug for Wal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal").field("newest_segment", &self.newest_segment()).finish()
    }
}

impl Wal {
    /// Recovers the log in `dir`, creating the directory if needed, and starts a new segment. Blocks until everything
    /// recovered is durable. `salt` must return 64 random bits for each new segment.
    ///
    /// Corruption is not an error; see [`Wal::damage`].
    ///
    /// # Errors
    /// On an I/O error, or if a segment has the format of a newer release.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        salt: impl FnMut() -> u64 + Send + 'static,
    ) -> Result<(Self, Writer), WalError> {
        Self::open_weakened(disk, dir, &options, salt, Weakened::default())
    }

    pub(crate) fn open_weakened(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: &Options,
        salt: impl FnMut() -> u64 + Send + 'static,
        weakened: Weakened,
    ) -> Result<(Self, Writer), WalError> {
        let store = Store::open(disk, dir, Box::new(salt), weakened)?;
        store.prefetch_indexes()?;
        let mut scanner = Scanner::new(weakened);
        let mut found = BTreeMap::new();
        let mut read_bytes = 0;
        for number in store.numbers()? {
            if read_bytes >= options.checked_bytes
                && let Some((header, len)) = scanner.add_from_index(number, &store)
            {
                found.insert(number, Arc::new(store.found(header, len)));
                continue;
            }
            let data = store.segment(number)?;
            let len = data.len() as u64;
            read_bytes += len;
            let header = scanner.add(number, data).map_err(|error| WalError::Failed {
                action: "read a segment",
                reason: error.to_string(),
            })?;
            if let Some(header) = header {
                found.insert(number, Arc::new(store.found(header, len)));
            }
        }
        let index = Index::new(options.tail_bytes);
        let (index, resume) = scanner.finish(index, &store)?;
        let recovered_end = resume.end;
        let shared = Arc::new(Shared::new(index, &found));
        shared.state.lock().corrupt_segment = resume.corrupt_segment;
        let segment_bytes = options.segment_bytes.next_multiple_of(BLOCK);
        let writer =
            Writer::begin(Arc::clone(&shared), store, segment_bytes, resume, found, weakened)?;
        Ok((Self { shared, recovered_end }, writer))
    }

    /// All existing replicas, including corrupt ones.
    #[must_use]
    pub fn streams(&self) -> Vec<StreamId> {
        self.shared.state.lock().index.ledger.streams.keys().copied().collect()
    }

    #[must_use]
    pub fn tombstones(&self) -> Vec<StreamId> {
        self.shared.state.lock().index.ledger.tombstones.iter().copied().collect()
    }

    /// The corruption that makes this replica's log unusable, if any. The replica must then stop with an error and be
    /// replaced (L5). An unknown replica also counts as corrupt if the record of its creation may have been lost.
    #[must_use]
    pub fn damage(&self, stream: StreamId) -> Option<Damage> {
        let state = self.shared.state.lock();
        let ledger = &state.index.ledger;
        let known = ledger.streams.contains_key(&stream) || ledger.tombstones.contains(&stream);
        let concerns = if known { stream } else { StreamId::NODE };
        ledger.damage.get(&concerns).cloned()
    }

    /// Creates a replica with an empty log, unless it already exists. [`Wal::log`] works immediately, and `done` is
    /// called when the creation is durable.
    pub fn create(&self, stream: StreamId, done: Completion) {
        self.shared.submit(false, Some(done), |state| match state.check(stream) {
            Err(WalError::Unknown) => state.apply_changes(stream, [(Change::Create, Bytes::new())]),
            other => other.map(|()| Vec::new()),
        });
    }

    /// Permanently destroys a replica and leaves a tombstone, even if the replica is unknown (H4).
    pub fn destroy(&self, stream: StreamId, done: Completion) {
        self.shared.submit(false, Some(done), |state| match state.check(stream) {
            Err(WalError::Destroyed) => Ok(Vec::new()),
            _ => state.apply_changes(stream, [(Change::Destroy, Bytes::new())]),
        });
    }

    /// Returns the handle to a replica's log.
    ///
    /// # Errors
    /// If the replica was never created, was destroyed, or is corrupt.
    pub fn log(&self, stream: StreamId) -> Result<GroupLog, WalError> {
        self.shared.state.lock().check(stream)?;
        Ok(GroupLog { shared: Arc::clone(&self.shared), stream })
    }

    /// Reports every later sync of a batch to `timer`. Only the first call has an effect.
    pub fn time_syncs(&self, timer: Arc<dyn crate::SyncTimer>) {
        self.shared.sync_timer.get_or_init(|| timer);
    }

    /// An opaque number for the batch that [`Writer::run`](crate::Writer::run) is writing, or `None` while it is idle.
    /// A value that stays the same for long indicates a hung disk.
    #[must_use]
    pub fn current_batch(&self) -> Option<u64> {
        self.shared.current_batch()
    }

    /// The number of the active segment, whose creation is durable. It only increases, even across restarts.
    #[must_use]
    pub fn newest_segment(&self) -> u64 {
        self.shared.state.lock().newest_segment
    }

    /// The end of the last synced batch. It only increases, even across restarts, and already includes a batch when
    /// that batch's completions run.
    #[must_use]
    pub fn durable_position(&self) -> Position {
        self.shared.state.lock().durable
    }

    /// The end of the log as [`Wal::open`] found it, before it started a new segment. For a new log this is the minimum
    /// position.
    ///
    /// Unless the log was rolled back, this is never below a position that [`Wal::durable_position`] returned in any
    /// earlier run. Let such a position be the end of batch B in segment S:
    ///
    /// - B was synced, so S's header and all of S up to B survive any kill or power loss. That data is never
    ///   overwritten or discarded as torn, because a torn batch was never synced and so comes after B (L3).
    /// - If S is the newest valid segment, it is read up to its last intact or corrupt batch. A corrupt batch extends
    ///   to its recorded end or, if that is unreadable, to the next batch or the end of the file. Both cover B. A
    ///   segment without a readable header extends to the end of its file.
    /// - Otherwise a newer segment is valid. Even without an intact batch it extends to the end of its header, which is
    ///   beyond any position in S. A seal that shortens S because its tail was rewritten is therefore harmless.
    /// - A segment is removed, recycled or quarantined only after a batch in a newer segment is durable, so the
    ///   previous case then applies. An uninitialised file that recovery ignores never held a batch.
    ///
    /// A log that was rolled back to an earlier state ends where it ended then, unless it has been opened since,
    /// because every open starts a new segment.
    #[must_use]
    pub fn recovered_end(&self) -> Position {
        self.recovered_end
    }

    #[must_use]
    pub fn stats(&self) -> WalStats {
        let state = self.shared.state.lock();
        let mut stats = state.stats.clone();
        stats.segments = state.segments.len() as u64;
        stats.entries = state.index.entries() as u64;
        stats.bytes_on_disk = state.segments.values().map(|segment| segment.len).sum();
        stats
    }

    /// The oldest segment that can be kept if the log must fit in `bytes`, or `None` if it already fits.
    #[must_use]
    pub fn oldest_segment_within(&self, bytes: u64) -> Option<u64> {
        let state = self.shared.state.lock();
        let mut sum = 0_u64;
        let mut newest_first = state.segments.iter().rev();
        let too_much = newest_first.find(|(_, segment)| {
            sum += segment.len;
            sum > bytes
        });
        // The active segment is always kept.
        too_much.map(|(number, _)| (number + 1).min(state.newest_segment))
    }

    /// Rejects new operations. The writer exits after writing the queue.
    pub fn close(&self) {
        let mut state = self.shared.state.lock();
        state.closed = true;
        self.shared.wake_writer(state.hook.clone(), state);
    }

    /// Calls `hook` whenever work arrives for an idle writer, and when the log is closed. This is for callers that
    /// drive the writer with [`Writer::step`] instead of [`Writer::run`].
    pub fn on_work(&self, hook: Box<dyn Fn() + Send + Sync>) {
        let hook: Hook = Arc::from(hook);
        let mut state = self.shared.state.lock();
        state.hook = Some(Arc::clone(&hook));
        if state.urgent {
            drop(state);
            hook();
        }
    }
}

/// The log of one replica. Clones are cheap and share the same log.
#[derive(Clone)]
pub struct GroupLog {
    shared: Arc<Shared>,
    stream: StreamId,
}

impl std::fmt::Debug for GroupLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupLog").field("stream", &self.stream).finish_non_exhaustive()
    }
}

impl GroupLog {
    /// Appends entries with consecutive indexes. They are readable on return, and durable when `done` is called.
    pub fn append(&self, entries: Vec<Entry>, done: Completion) {
        self.submit(true, Some(done), |state| {
            let mut prev = state.index.ledger.last(self.stream);
            let mut changes = Vec::with_capacity(entries.len());
            for Entry { id, membership, payload } in entries {
                let next = prev.is_none_or(|prev| prev.index.checked_add(1) == Some(id.index));
                if !next || payload.len() > MAX_PAYLOAD_BYTES {
                    let predecessor =
                        prev.map_or_else(|| "nothing".to_owned(), |prev| prev.to_string());
                    let bytes = payload.len();
                    let reason = format!(
                        "entry {id} of {bytes} bytes cannot follow {predecessor}: indexes must be \
                        consecutive and a payload at most 1 GiB"
                    );
                    return Err(WalError::Rejected { reason });
                }
                changes.push((Change::Entry { id, prev, membership }, payload));
                prev = Some(id);
            }
            state.has_entries = true;
            state.apply_changes(self.stream, changes)
        });
        // The entries of other groups that are ready to run then share the sync.
        wake_after_round(&Waker::from(Arc::clone(&self.shared)));
    }

    /// Saves a vote. The vote must not be sent to other nodes until `done` is called.
    pub fn save_vote(&self, vote: Vote, done: Completion) {
        self.change(false, Some(done), |_| Change::Vote(vote));
    }

    /// Saves a hint of the commit index. It is written with the next batch and does not trigger one.
    pub fn save_committed(&self, committed: EntryId) {
        self.change(true, None, |_| Change::Committed(committed));
    }

    /// Drops all entries after `after`, or all unpurged entries for `None`. Takes effect immediately and is written
    /// with the next batch, so it is durable no later than the next append.
    pub fn truncate_after(&self, after: Option<EntryId>) {
        self.change(true, None, |index| {
            let membership = index.membership_after_truncate(self.stream, after);
            Change::Truncate { after, membership }
        });
    }

    /// Drops all entries up to and including `upto`, effective immediately. If the log ends earlier, it continues after
    /// `upto`. The caller must first have a durable checkpoint that covers them (E1).
    pub fn purge(&self, upto: EntryId) {
        self.change(false, None, |index| {
            let membership = index.membership_after_purge(self.stream, upto);
            Change::Purge { upto, membership }
        });
    }

    /// Drops all entries and continues the log after `after`, which it does not hold (L7). The dropped entries stay on
    /// disk until a purge at or above `after`.
    pub fn reset(&self, after: EntryId, done: Completion) {
        self.change(false, Some(done), |index| {
            let membership = index.membership_after_reset(self.stream, after);
            Change::Reset { after, membership }
        });
    }

    /// Upgrades the node's whole log to the newest format version, starting a new segment if necessary. Older releases
    /// then refuse to open the directory and report why. Call this before writing data that they could read but would
    /// misinterpret. `done` is called when the upgrade is durable.
    pub fn upgrade_version(&self, done: Completion) {
        self.submit(false, Some(done), |state| {
            state.version = NEWEST_VERSION;
            Ok(Vec::new())
        });
    }

    /// Reads consecutive entries from `range.start`, up to about `max_bytes`, but at least one if the first is stored.
    /// May block on disk I/O.
    ///
    /// # Errors
    /// If the log is unusable, on an I/O error, or if an entry fails verification. The last case marks the replica
    /// corrupt.
    pub fn entries(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<Entry>, WalError> {
        let (selected, segments) = {
            let state = self.shared.state.lock();
            state.check(self.stream)?;
            let selected = state.index.select(self.stream, range, max_bytes);
            let mut segments = BTreeMap::new();
            for SelectedEntry { source, .. } in &selected {
                if let Source::Disk(location) = source
                    && let Some(segment) = state.segments.get(&location.segment)
                {
                    segments.insert(location.segment, Arc::clone(segment));
                }
            }
            (selected, segments)
        };
        let mut entries = Vec::with_capacity(selected.len());
        for SelectedEntry { id, membership, source } in selected {
            let payload = match source {
                Source::Memory(payload) => Some(payload),
                Source::Disk(location) => {
                    self.read(segments.get(&location.segment), id, location)?
                }
            };
            let Some(payload) = payload else { break };
            entries.push(Entry { id, membership, payload });
        }
        Ok(entries)
    }

    /// Reads an entry's payload from disk. Returns `None` if the entry has since been dropped.
    fn read(
        &self,
        segment: Option<&Arc<Segment>>,
        id: EntryId,
        location: Location,
    ) -> Result<Option<Bytes>, WalError> {
        let read = segment.map(|segment| segment.read(self.stream, id, location));
        match read.unwrap_or(Err(ReadError::Wrong)) {
            Ok(payload) => Ok(Some(payload)),
            Err(ReadError::Disk(error)) => {
                Err(WalError::Failed { action: "read an entry", reason: error.to_string() })
            }
            Err(ReadError::Wrong) => {
                let mut state = self.shared.state.lock();
                if state.index.is_at(self.stream, id, location) {
                    return Err(self.damaged(&mut state, id, location));
                }
                // The entry was purged or truncated concurrently, and its segment was recycled.
                Ok(None)
            }
        }
    }

    /// Whether recovery found the entry in a corrupt batch, so that reading it would mark the replica corrupt.
    #[must_use]
    pub fn is_unreadable(&self, index: u64) -> bool {
        let selected = self.shared.state.lock().index.select(self.stream, index..index + 1, 0);
        selected.iter().any(|it| matches!(it.source, Source::Disk(at) if at.len == UNREADABLE_LEN))
    }

    /// The id of the entry at `index`, if it is stored or is the last purged entry.
    #[must_use]
    pub fn id_at(&self, index: u64) -> Option<EntryId> {
        self.shared.state.lock().index.id_at(self.stream, index)
    }

    /// The hard state, including changes that are queued but not yet durable.
    #[must_use]
    pub fn state(&self) -> LogState {
        let state = self.shared.state.lock();
        state.index.ledger.streams.get(&self.stream).cloned().unwrap_or_default()
    }

    /// Whether the stored entries total more than `bytes`, including record overhead for written entries. Holds the
    /// log's lock, but stops as soon as the limit is exceeded.
    #[must_use]
    pub fn is_larger_than(&self, bytes: u64) -> bool {
        self.shared.state.lock().index.is_larger_than(self.stream, bytes)
    }

    /// Whether entries dropped by [`Self::reset`] are still on disk, waiting for a purge to confirm the reset (L7).
    #[must_use]
    pub fn keeps_dropped(&self) -> bool {
        self.shared.state.lock().index.keeps_dropped(self.stream)
    }

    /// The index of the last entry in a segment older than `segment`.
    #[must_use]
    pub fn last_below(&self, segment: u64) -> Option<u64> {
        self.shared.state.lock().index.last_below(self.stream, segment)
    }

    /// The stored membership changes, oldest first. [`LogState::membership`] is the last of them or, if there are none,
    /// an entry that has been dropped.
    #[must_use]
    pub fn memberships(&self) -> Vec<EntryId> {
        self.shared.state.lock().index.memberships(self.stream)
    }

    /// The latest membership change before the first stored entry.
    #[cfg(test)]
    pub(crate) fn membership_below(&self) -> Option<EntryId> {
        self.shared.state.lock().index.membership_after_truncate(self.stream, None)
    }

    #[cfg(test)]
    pub(crate) fn tail(&self) -> (usize, usize, usize) {
        self.shared.state.lock().index.tail()
    }

    fn change(
        &self,
        can_wait: bool,
        done: Option<Completion>,
        change: impl FnOnce(&Index) -> Change,
    ) {
        self.submit(can_wait, done, |state| {
            let change = change(&state.index);
            state.apply_changes(self.stream, [(change, Bytes::new())])
        });
    }

    fn submit(
        &self,
        can_wait: bool,
        done: Option<Completion>,
        prepare: impl FnOnce(&mut State) -> Result<Vec<Record>, WalError>,
    ) {
        self.shared.submit(can_wait, done, |state| {
            state.check(self.stream)?;
            prepare(state)
        });
    }

    /// Marks the replica corrupt because an acknowledged entry is unreadable, and queues a record of that.
    fn damaged(&self, state: &mut State, id: EntryId, location: Location) -> WalError {
        let damage = Damage {
            file: file_name(location.segment),
            offset: sectors_of(location.at, 1).start,
            reason: format!("entry {id} fails its check"),
        };
        let Damage { file, offset, reason } = &damage;
        tracing::error!(stream = %self.stream, %file, offset, %reason, "the log is corrupt");
        let change = Change::Damaged(damage.clone());
        if let Ok(records) = state.apply_changes(self.stream, [(change, Bytes::new())]) {
            state.queue.push(Request { records, done: None });
        }
        WalError::damaged(damage)
    }
}
