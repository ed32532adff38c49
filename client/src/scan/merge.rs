//! Merges the partitions of a scan. Pure: the caller sends the requests and passes in the replies.
//!
//! Each partition has a cursor with the entries read so far and the range that remains. The *frontier* is the first
//! position that some cursor has not read yet. Entries before it are complete and move to the output; the others stay
//! buffered. Each round refills all cursors that are running low, so that one round trip serves many of them.
//!
//! # Invariants
//!
//! - A cursor never reads a key twice, and each key belongs to one cursor. Only common prefixes need deduplication.
//! - The cursor at the frontier always gets room for its next entry, so every round makes progress.
//! - The buffers hold about [`BUFFER_BYTES`], plus [`MIN_READ_BYTES`] per cursor, however large the values are.

use std::cmp::Ordering;
use std::collections::VecDeque;

use annulus_proto::v1::{ScanEntry, ScanSlicesRequest};
use annulus_types::limits::SCAN_REPLY_BYTES;
use annulus_types::{KeyRange, token_of};
use bytes::Bytes;

use super::Partition;

const BUFFER_BYTES: usize = 8 * 1024 * 1024;
/// Room for an entry with the longest key and no value.
const MIN_READ_BYTES: usize = 8 * 1024;
/// A page ends with the entry that reaches this size, which keeps it below gRPC's usual limit of 4 MiB.
const PAGE_BYTES: usize = 2 * 1024 * 1024;
/// The number of partitions that an unordered scan reads at once.
const READ_AHEAD: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Ascending = 0,
    Descending = 1,
    /// One partition after another, each in ascending order.
    ByPartition = 2,
}

struct Cursor {
    partition: Partition,
    /// `None` once the partition has been read completely.
    remaining: Option<KeyRange>,
    /// The size of the first entry in `remaining`, or 0 if unknown.
    next_bytes: usize,
    entries: VecDeque<ScanEntry>,
    bytes: usize,
    /// The cursor is refilled once `bytes` has fallen to this level.
    low_water: usize,
}

pub(super) struct Merge {
    order: Order,
    cursors: VecDeque<Cursor>,
    output: VecDeque<ScanEntry>,
    output_bytes: usize,
    /// The last common prefix that went to the output.
    last_prefix: Option<Bytes>,
}

impl Merge {
    /// Starts a scan, or continues it after the entry `last`.
    pub(super) fn new(
        partitions: &[Partition],
        range: &KeyRange,
        order: Order,
        last: Option<&ScanEntry>,
    ) -> Self {
        let remaining = |partition: &Partition| {
            let Some(last) = last else { return Some(range.clone()) };
            let slice = u32::from(token_of(&last.key).micro_slice());
            match order {
                Order::ByPartition if slice >= partition.first + partition.slices => None,
                Order::ByPartition if slice < partition.first => Some(range.clone()),
                _ => {
                    Some(range.clone().after(&last.key, last.is_prefix, order == Order::Descending))
                }
            }
        };
        let cursors = partitions.iter().filter_map(|partition| {
            let remaining = Some(remaining(partition).filter(|range| !range.is_empty())?);
            let (partition, entries) = (*partition, VecDeque::new());
            Some(Cursor { partition, remaining, next_bytes: 0, entries, bytes: 0, low_water: 0 })
        });
        let (cursors, output) = (cursors.collect(), VecDeque::new());
        Self { order, cursors, output, output_bytes: 0, last_prefix: None }
    }

    /// The next round of requests with their cursors, or `None` if a page of up to `limit` entries is ready.
    pub(super) fn requests(&self, limit: u64) -> Option<Vec<(usize, ScanSlicesRequest)>> {
        let wanted = limit.saturating_sub(self.output.len() as u64);
        if wanted == 0 || self.output_bytes >= PAGE_BYTES || self.cursors.is_empty() {
            return None;
        }
        let is_merged = self.order != Order::ByPartition;
        let cursors = self.cursors.iter().take(if is_merged { usize::MAX } else { READ_AHEAD });
        let low = cursors.enumerate().filter(|(_, cursor)| cursor.bytes <= cursor.low_water);
        let mut low: Vec<_> = low
            .filter_map(|(index, cursor)| Some((index, cursor, cursor.remaining.as_ref()?)))
            .collect();
        low.sort_by(|a, b| self.compare(a.2, b.2));

        // Half of the free space is held back for a cursor that turns out to have most of the keys.
        let buffered: usize = self.cursors.iter().map(|cursor| cursor.bytes).sum();
        let mut room = BUFFER_BYTES.saturating_sub(buffered) / 2;
        let share = (room / low.len()).clamp(MIN_READ_BYTES, SCAN_REPLY_BYTES);
        // Hashing spreads keys evenly, so twice the average per cursor plus a few is usually enough.
        let likely = (wanted / low.len() as u64).saturating_mul(2).saturating_add(5);
        let limit = if is_merged { wanted.min(likely) } else { wanted };
        let (limit, reverse) = (u32::try_from(limit).unwrap_or(0), self.order == Order::Descending);

        let mut requests = Vec::new();
        for (index, cursor, range) in low {
            if cursor.next_bytes > share.max(room) && !requests.is_empty() {
                continue;
            }
            let max_bytes = share.max(cursor.next_bytes);
            room = room.saturating_sub(max_bytes);
            let (max_bytes, request) = (max_bytes as u32, cursor.partition.request(range));
            requests.push((index, ScanSlicesRequest { reverse, limit, max_bytes, ..request }));
        }
        Some(requests)
    }

    /// Records the reply for a cursor.
    pub(super) fn fill(
        &mut self,
        cursor: usize,
        entries: Vec<ScanEntry>,
        remaining: Option<KeyRange>,
        next_bytes: usize,
    ) {
        let cursor = &mut self.cursors[cursor];
        cursor.bytes += entries.iter().map(ScanEntry::size).sum::<usize>();
        cursor.entries.extend(entries);
        (cursor.remaining, cursor.next_bytes) = (remaining, next_bytes);
        cursor.low_water = cursor.bytes / 2;
    }

    /// Ends a round: moves the entries before the frontier to the output.
    pub(super) fn advance(&mut self) {
        let mut complete = Vec::new();
        if self.order == Order::ByPartition {
            for cursor in &mut self.cursors {
                complete.extend(cursor.take(cursor.entries.len()));
                if cursor.remaining.is_some() {
                    break;
                }
            }
        } else {
            let unread = self.cursors.iter().filter_map(|cursor| cursor.remaining.as_ref());
            let frontier = unread.min_by(|a, b| self.compare(a, b)).cloned();
            let reverse = self.order == Order::Descending;
            let is_complete = |entry: &ScanEntry| match &frontier {
                None => true,
                Some(unread) if reverse => unread.end().is_some_and(|end| entry.key >= *end),
                Some(unread) => entry.key < *unread.start(),
            };
            for cursor in &mut self.cursors {
                complete.extend(cursor.take(cursor.entries.partition_point(is_complete)));
            }
            // The stable sort merges the sorted runs instead of starting from scratch.
            complete.sort_by(|a, b| if reverse { b.key.cmp(&a.key) } else { a.key.cmp(&b.key) });
        }
        self.cursors.retain(|cursor| cursor.remaining.is_some() || !cursor.entries.is_empty());
        for entry in complete {
            if entry.is_prefix
                && self.last_prefix.replace(entry.key.clone()) == Some(entry.key.clone())
            {
                continue;
            }
            self.output_bytes += entry.size();
            self.output.push_back(entry);
        }
    }

    /// Removes a page of up to `limit` entries from the output.
    pub(super) fn take_page(&mut self, limit: u64) -> Vec<ScanEntry> {
        let (mut page, mut bytes) = (Vec::new(), 0);
        while bytes < PAGE_BYTES
            && (page.len() as u64) < limit
            && let Some(entry) = self.output.pop_front()
        {
            bytes += entry.size();
            page.push(entry);
        }
        self.output_bytes -= bytes;
        page
    }

    pub(super) fn has_output(&self) -> bool {
        !self.output.is_empty()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.cursors.is_empty() && self.output.is_empty()
    }

    /// Orders remaining ranges by how soon the scan needs them.
    fn compare(&self, a: &KeyRange, b: &KeyRange) -> Ordering {
        match self.order {
            Order::Ascending => a.start().cmp(b.start()),
            Order::Descending => (b.end().is_none(), b.end()).cmp(&(a.end().is_none(), a.end())),
            Order::ByPartition => Ordering::Equal,
        }
    }
}

impl Cursor {
    fn take(&mut self, count: usize) -> impl Iterator<Item = ScanEntry> {
        self.bytes -= self.entries.iter().take(count).map(ScanEntry::size).sum::<usize>();
        self.entries.drain(..count)
    }
}
