//! The in-memory index: tracks whether each live entry is in memory, on disk or both. It reflects all *queued*
//! operations, durable or not.
//!
//! Live operations and recovery apply changes through the same code. A change that contradicts the log so far is
//! rejected, and recovery treats a rejection as corruption.
//!
//! Invariants:
//! - The entries of a log are consecutive, and each refers to its predecessor (L1).
//! - An entry that is not yet durable is in memory.
//! - The hard state's membership entry (L6) is the last one in `Entries::memberships`.
//! - [`Index::oldest_needed`] never passes a segment with a live entry, or with an entry dropped by a reset that no
//!   purge has confirmed (L7).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;

use crate::format::Location;
use crate::format::record::Change;
use crate::ledger::{Ledger, index_of};
use crate::slots::Slots;
use crate::{EntryId, StreamId};

/// The memory that a cached payload needs besides its bytes: its handle and its place in the eviction queue, their spare
/// capacity, and its reference count. Under a light load, this is more than the payload of a typical entry.
pub(crate) const PAYLOAD_OVERHEAD_BYTES: usize = 160;

#[derive(Debug)]
pub(crate) enum Source {
    Memory(Bytes),
    Disk(Location),
}

#[derive(Debug)]
pub(crate) struct SelectedEntry {
    pub(crate) id: EntryId,
    pub(crate) membership: bool,
    pub(crate) source: Source,
}

#[derive(Debug, Default)]
struct Entries {
    /// The id preceding the first stored entry, or the log's last id if no entries are stored.
    before: Option<EntryId>,
    slots: Slots,
    /// Membership entries, oldest first: the latest one at or below `before`, then all stored ones. A truncation falls
    /// back to these.
    memberships: VecDeque<EntryId>,
    /// The oldest segment with log entries that a reset dropped. It is kept until a purge confirms the reset (L7).
    kept_from: Option<u64>,
}

impl Entries {
    /// The position of a log entry among the stored ones.
    fn find(&self, id: EntryId) -> Option<usize> {
        self.slots.find(id.index).filter(|nth| self.slots.id(*nth) == id)
    }

    /// The size of an entry: its record length once it is durable, otherwise its payload length.
    fn bytes(&self, nth: usize) -> u64 {
        let record = self.slots.location(nth).map(|location| u64::from(location.len));
        record.or_else(|| Some(self.slots.payload(nth)?.len() as u64)).unwrap_or(0)
    }

    fn oldest_segment(&self) -> Option<u64> {
        // Entries become durable in order, so the first one is in the oldest segment.
        let first = self.slots.first().and_then(|_| self.slots.location(0));
        let first = first.map(|location| location.segment);
        first.into_iter().chain(self.kept_from).min()
    }

    fn is_membership(&self, index: u64) -> bool {
        self.memberships.binary_search_by_key(&index, |id| id.index).is_ok()
    }

    /// The latest membership entry at or below `index`, which must not be below `before`.
    fn membership_up_to(&self, index: Option<u64>) -> Option<EntryId> {
        self.memberships.iter().rev().find(|id| Some(id.index) <= index).copied()
    }

    /// Sets the latest membership entry and prunes the list. Call this after updating `before`.
    fn set_membership(&mut self, newest: Option<EntryId>) {
        self.memberships.retain(|id| Some(id.index) < index_of(newest));
        // The entry is missing from the list if its segment has been deleted.
        self.memberships.extend(newest);
        let before = index_of(self.before);
        while self.memberships.get(1).is_some_and(|id| Some(id.index) <= before) {
            self.memberships.pop_front();
        }
    }
}

/// Accounting for payloads in memory. The oldest durable payloads are evicted first.
#[derive(Debug)]
struct PayloadCache {
    limit: usize,
    bytes: usize,
    payloads: usize,
    /// The eviction queue: entries in the order they became durable. Some may since have been dropped.
    order: VecDeque<(StreamId, EntryId)>,
}

impl PayloadCache {
    fn is_over_limit(&self) -> bool {
        self.bytes + self.payloads * PAYLOAD_OVERHEAD_BYTES > self.limit
    }

    fn hold(&mut self, payload: &Bytes) {
        self.bytes += payload.len();
        self.payloads += 1;
    }

    fn release(&mut self, dropped: impl IntoIterator<Item = Bytes>) {
        for payload in dropped {
            self.bytes -= payload.len();
            self.payloads -= 1;
        }
    }
}

#[derive(Debug)]
pub(crate) struct Index {
    pub(crate) ledger: Ledger,
    logs: BTreeMap<StreamId, Entries>,
    tail: PayloadCache,
}

impl Index {
    pub(crate) fn new(tail_bytes: usize) -> Self {
        let tail =
            PayloadCache { limit: tail_bytes, bytes: 0, payloads: 0, order: VecDeque::new() };
        Self { ledger: Ledger::default(), logs: BTreeMap::new(), tail }
    }

    /// Applies a change. A queued entry comes with its payload, and a recovered entry with its location.
    ///
    /// # Errors
    /// Describes how the change contradicts the log so far. The index is then unchanged.
    pub(crate) fn apply(
        &mut self,
        stream: StreamId,
        change: &Change,
        payload: Option<Bytes>,
        location: Option<Location>,
    ) -> Result<(), String> {
        if self.ledger.tombstones.contains(&stream) {
            return Ok(());
        }
        let begins = matches!(
            change,
            Change::Create | Change::Destroy | Change::Damaged(_) | Change::State(_)
        );
        if !begins && !self.ledger.streams.contains_key(&stream) {
            return Err("a record of a replica whose birth is not in the log".to_owned());
        }
        if !self.ledger.damage.contains_key(&stream) {
            self.apply_to_entries(stream, change, payload, location)?;
        }
        self.ledger.apply(stream, change);
        Ok(())
    }

    fn apply_to_entries(
        &mut self,
        stream: StreamId,
        change: &Change,
        payload: Option<Bytes>,
        location: Option<Location>,
    ) -> Result<(), String> {
        let last = self.ledger.last(stream);
        match change {
            Change::Vote(_) | Change::Committed(_) => {}
            Change::Create => {
                self.logs.entry(stream).or_default();
            }
            Change::Destroy | Change::Damaged(_) => {
                self.tail.release(self.logs.remove(&stream).unwrap_or_default().slots.clear());
            }
            Change::Entry { id, prev, membership } => {
                let next = prev.is_none_or(|prev| prev.index.checked_add(1) == Some(id.index));
                if *prev != last || !next {
                    return Err(follows(*id, *prev, last));
                }
                if let Some(payload) = &payload {
                    self.tail.hold(payload);
                }
                let entries = self.logs.entry(stream).or_default();
                entries.slots.push(*id, location, payload);
                if *membership {
                    entries.memberships.push_back(*id);
                }
            }
            Change::Truncate { after, membership } => {
                self.truncate(stream, *after);
                self.logs.entry(stream).or_default().set_membership(*membership);
            }
            Change::Purge { upto, membership } => {
                self.purge(stream, *upto);
                let entries = self.logs.entry(stream).or_default();
                if Some(upto.index) >= index_of(entries.before) {
                    entries.kept_from = None;
                }
                entries.set_membership(*membership);
            }
            Change::Reset { after, membership } => {
                let entries = self.logs.entry(stream).or_default();
                entries.kept_from = entries.oldest_segment();
                entries.before = Some(*after);
                entries.set_membership(*membership);
                self.tail.release(entries.slots.clear());
            }
            Change::State(state) if !self.ledger.streams.contains_key(&stream) => {
                // All earlier segments were deleted, so none of their entries were needed.
                let memberships = state.membership.into_iter().collect();
                let entries = Entries { before: state.last, memberships, ..Entries::default() };
                self.logs.insert(stream, entries);
            }
            Change::State(state) => {
                if last != state.last {
                    let (read, reported) = (show(last), show(state.last));
                    return Err(format!("the log ends at {read}, a later segment says {reported}"));
                }
                if let Some(upto) = state.purged {
                    self.purge(stream, upto);
                }
                self.logs.entry(stream).or_default().set_membership(state.membership);
            }
        }
        Ok(())
    }

    fn truncate(&mut self, stream: StreamId, after: Option<EntryId>) {
        let entries = self.logs.entry(stream).or_default();
        while entries.slots.last().is_some_and(|id| Some(id.index) > index_of(after)) {
            self.tail.release(entries.slots.pop_back());
        }
        if index_of(after) < index_of(entries.before) {
            // Only during recovery: the truncation point is in a deleted segment or below the purge point.
            let purged = self.ledger.streams.get(&stream).and_then(|state| state.purged);
            let below = index_of(after) < index_of(purged);
            entries.before = if below { purged } else { after };
        }
    }

    fn purge(&mut self, stream: StreamId, upto: EntryId) {
        let entries = self.logs.entry(stream).or_default();
        self.tail.release(entries.slots.purge(upto.index));
        if index_of(entries.before) < Some(upto.index) {
            entries.before = Some(upto);
        }
    }

    /// The latest membership change that remains after truncating the log entries after `after`.
    pub(crate) fn membership_after_truncate(
        &self,
        stream: StreamId,
        after: Option<EntryId>,
    ) -> Option<EntryId> {
        let entries = self.logs.get(&stream)?;
        entries.membership_up_to(index_of(after).max(index_of(entries.before)))
    }

    /// The latest membership entry that remains after purging up to `upto`.
    pub(crate) fn membership_after_purge(
        &self,
        stream: StreamId,
        upto: EntryId,
    ) -> Option<EntryId> {
        let state = self.ledger.streams.get(&stream)?;
        if Some(upto.index) <= index_of(state.last) {
            // `upto` is in this log, so every earlier membership change stays valid.
            state.membership
        } else {
            self.membership_after_reset(stream, upto)
        }
    }

    /// The latest membership change that remains when the log is discarded and continues after `after`, an entry that
    /// it does not hold. Changes not known to be committed are excluded: they may come from a deposed leader, and a
    /// checkpoint at `after` would then not contain them.
    pub(crate) fn membership_after_reset(
        &self,
        stream: StreamId,
        after: EntryId,
    ) -> Option<EntryId> {
        let entries = self.logs.get(&stream)?;
        let committed = self.ledger.streams.get(&stream)?.committed;
        let last_certain = index_of(committed).max(index_of(entries.before));
        entries.membership_up_to(last_certain.min(Some(after.index)))
    }

    /// The stored membership entries, oldest first.
    pub(crate) fn memberships(&self, stream: StreamId) -> Vec<EntryId> {
        let Some(entries) = self.logs.get(&stream) else { return Vec::new() };
        let before = index_of(entries.before);
        entries.memberships.iter().filter(|id| Some(id.index) > before).copied().collect()
    }

    pub(crate) fn mark_durable(&mut self, stream: StreamId, id: EntryId, location: Location) {
        let Some(entries) = self.logs.get_mut(&stream) else { return };
        let Some(nth) = entries.find(id) else { return };
        entries.slots.mark_durable(nth, location);
        if entries.slots.payload(nth).is_some() {
            self.tail.order.push_back((stream, id));
        }
    }

    /// Evicts the oldest durable payloads until the cache is within its limit.
    pub(crate) fn evict(&mut self) {
        while self.tail.is_over_limit() {
            let Some((stream, id)) = self.tail.order.pop_front() else { break };
            let Some(entries) = self.logs.get_mut(&stream) else { continue };
            // An entry that was truncated and appended again may not be durable yet.
            let durable = entries.find(id).filter(|nth| entries.slots.location(*nth).is_some());
            if let Some(nth) = durable {
                self.tail.release(entries.slots.drop_payload(nth));
            }
        }
        // Purged and truncated entries leave stale ids in the eviction queue.
        if self.tail.order.len() > 2 * self.tail.payloads + 1024 {
            let logs = &self.logs;
            self.tail.order.retain(|(stream, id)| {
                let stored = logs.get(stream).and_then(|it| it.slots.payload(it.find(*id)?));
                stored.is_some()
            });
        }
    }

    /// The oldest segment that must be kept, or `u64::MAX` if none is needed. A corrupt replica keeps all segments.
    pub(crate) fn oldest_needed(&self) -> u64 {
        if self.ledger.damage.keys().any(|stream| *stream != StreamId::NODE) {
            return 0;
        }
        self.logs.values().filter_map(Entries::oldest_segment).min().unwrap_or(u64::MAX)
    }

    /// Finds logs that lack entries directly after their purge point, and describes each gap.
    pub(crate) fn gaps(&self) -> Vec<(StreamId, String)> {
        let gap = |(stream, entries): (&StreamId, &Entries)| {
            let purged = self.ledger.streams.get(stream)?.purged;
            let (stored, dropped) = (show(entries.before), show(purged));
            let reason =
                format!("entries are missing: held after {stored}, dropped up to {dropped}");
            (entries.before != purged).then_some((*stream, reason))
        };
        self.logs.iter().filter_map(gap).collect()
    }

    pub(crate) fn id_at(&self, stream: StreamId, index: u64) -> Option<EntryId> {
        let entries = self.logs.get(&stream)?;
        match entries.slots.find(index) {
            Some(nth) => Some(entries.slots.id(nth)),
            None => entries.before.filter(|before| before.index == index),
        }
    }

    pub(crate) fn entries(&self) -> usize {
        self.logs.values().map(|entries| entries.slots.len()).sum()
    }

    pub(crate) fn keeps_dropped(&self, stream: StreamId) -> bool {
        self.logs.get(&stream).is_some_and(|entries| entries.kept_from.is_some())
    }

    pub(crate) fn last_below(&self, stream: StreamId, segment: u64) -> Option<u64> {
        self.logs.get(&stream)?.slots.last_below(segment).map(|id| id.index)
    }

    /// Whether the stored entries total more than `bytes`. Stops as soon as the limit is exceeded.
    pub(crate) fn is_larger_than(&self, stream: StreamId, bytes: u64) -> bool {
        let Some(entries) = self.logs.get(&stream) else { return false };
        let mut sum = 0_u64;
        (0..entries.slots.len()).any(|nth| {
            sum = sum.saturating_add(entries.bytes(nth));
            sum > bytes
        })
    }

    /// Whether the log entry is still stored at this disk location.
    pub(crate) fn is_at(&self, stream: StreamId, id: EntryId, location: Location) -> bool {
        let stored = self.logs.get(&stream).and_then(|it| it.slots.location(it.find(id)?));
        stored == Some(location)
    }

    /// Selects consecutive entries from `range.start`, up to `max_bytes` but at least one.
    pub(crate) fn select(
        &self,
        stream: StreamId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Vec<SelectedEntry> {
        let Some(entries) = self.logs.get(&stream) else { return Vec::new() };
        let slots = &entries.slots;
        let Some(first) = slots.find(range.start) else { return Vec::new() };
        let mut selected = Vec::new();
        let mut bytes = 0_usize;
        for nth in first..slots.len() {
            let id = slots.id(nth);
            if id.index >= range.end {
                break;
            }
            let (len, source) = match (slots.payload(nth), slots.location(nth)) {
                (Some(payload), _) => (payload.len(), Source::Memory(payload.clone())),
                (None, Some(location)) => (location.len as usize, Source::Disk(location)),
                (None, None) => break,
            };
            bytes = bytes.saturating_add(len);
            if bytes > max_bytes && !selected.is_empty() {
                break;
            }
            selected.push(SelectedEntry {
                id,
                membership: entries.is_membership(id.index),
                source,
            });
        }
        selected
    }

    /// The number and total size of the payloads in memory, and the length of the eviction queue.
    #[cfg(test)]
    pub(crate) fn tail(&self) -> (usize, usize, usize) {
        (self.tail.payloads, self.tail.bytes, self.tail.order.len())
    }
}

fn follows(id: EntryId, prev: Option<EntryId>, last: Option<EntryId>) -> String {
    format!("entry {id} wants to follow {}, the log ends at {}", show(prev), show(last))
}

fn show(id: Option<EntryId>) -> String {
    id.map_or_else(|| "nothing".to_owned(), |id| id.to_string())
}
