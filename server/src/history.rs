//! A shard's history of changes, from which watches are served.
//!
//! The log does not say which conditions held or which keys expired, so apply records the changes themselves, in the
//! entry's batch. It records only keys under a *subscribed* prefix. `commit` encodes the changes of a revision,
//! `pack` puts small commits into one row, and `subscriptions` has the prefixes. One more row describes the whole:
//!
//! ```text
//! history head   version u8 = 1 | trimmed u64 | first revision u64 (0: no rows) | its time ms u64 | bytes u64
//! ```
//!
//! # Trimming
//!
//! Rows are kept for an hour, or for as little as 30 s while the history is too large. Trimming reads the engine, so it
//! waits until it can remove a second's rows or a sixteenth of the size limit at once. While a disk is nearly full, the
//! leader also proposes `TrimHistory` (see `watch::trimmer`), which removes older rows whatever the history's size.
//!
//! # Invariants
//!
//! - Every change under a subscribed prefix is stored if its revision is above both `trimmed` and the subscription's
//!   `since`.
//! - No row is removed before it is 30 s old.
//! - If the last row is a pack, it is open. The head does not count its bytes, and so changes only once per row.
//! - The rows depend only on the log. All limits are fixed for a state machine version (W8).
//! - A shard that never had a subscription has none of these rows.

mod commit;
mod pack;
mod subscriptions;

use std::ops::Range;
use std::sync::Arc;

use annulus_engine::key::{self, Prefix, Table};
use annulus_engine::{Batch, Engine, EngineError, Reader};
use annulus_types::Revision;
use annulus_types::features::PACKED_HISTORY_VERSION;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;

pub use self::commit::{Change, Commit, Event};
use self::pack::Pack;
pub use self::subscriptions::{SUBSCRIPTION_MS, Subscription, Subscriptions};
use crate::stored::{ShardHead, unreadable};

const KEEP_MS: u64 = 60 * 60 * 1_000;
/// Carries watchers through bursts and elections.
const MIN_KEEP_MS: u64 = 30_000;
const TRIM_DELAY_MS: u64 = 1_000;
const MAX_BYTES_PER_MICRO_SLICE: u64 = 2 * 1024 * 1024;
/// The size of a row besides its value, for the size limit.
const ROW_OVERHEAD_BYTES: u64 = 32;
const HEAD_VERSION: u8 = 1;

/// Part of a shard's history, with the metadata from the same state (R3).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryRead {
    pub head: ShardHead,
    pub shard_time_ms: u64,
    /// The history up to this revision is incomplete.
    pub trimmed: Revision,
    pub subscriptions: Arc<Subscriptions>,
    /// The changes under all subscribed prefixes, oldest first.
    pub commits: Vec<Arc<Commit>>,
    /// The read is complete up to this revision. It is the shard's revision unless the size limit was reached.
    pub through: Revision,
}

impl HistoryRead {
    /// Whether the shard has all changes under `prefix` that follow revision `after`.
    #[must_use]
    pub fn covers(&self, prefix: &[u8], after: Revision) -> bool {
        after >= self.trimmed
            && self.subscriptions.since(prefix).is_some_and(|since| since <= after)
    }
}

/// The stored metadata of a shard's history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HistoryHead {
    pub(crate) trimmed: Revision,
    /// The revision and time of the oldest row. Reads start there, to skip the tombstones before it.
    pub(crate) first: Option<(Revision, u64)>,
    pub(crate) bytes: u64,
}

impl HistoryHead {
    pub(crate) fn key(prefix: Prefix) -> Bytes {
        key::table_row(prefix, Table::HistoryHead, &[])
    }

    /// Whether the oldest row begins no later than `through`, and is old enough for [`History::trim`].
    pub(crate) fn can_trim(&self, through: Revision, now_ms: u64) -> bool {
        self.first.is_some_and(|(first, first_ms)| {
            first <= through && first_ms.saturating_add(MIN_KEEP_MS + TRIM_DELAY_MS) <= now_ms
        })
    }

    fn encode(&self) -> Bytes {
        let (first, first_ms) = self.first.unwrap_or_default();
        let mut out = BytesMut::with_capacity(33);
        out.put_u8(HEAD_VERSION);
        for number in [self.trimmed.0, first.0, first_ms, self.bytes] {
            out.put_u64(number);
        }
        out.freeze()
    }

    fn decode(mut row: Bytes) -> Result<Self, EngineError> {
        if row.len() != 33 || row.get_u8() != HEAD_VERSION {
            return Err(unreadable("invalid history head"));
        }
        let (trimmed, first) = (Revision(row.get_u64()), Revision(row.get_u64()));
        let first = (first.0 != 0).then_some((first, row.get_u64()));
        Ok(Self { trimmed, first, bytes: row.get_u64() })
    }
}

/// The facts about a shard's history that are known without the engine.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HistorySummary {
    pub(crate) head: HistoryHead,
    /// Whether the empty prefix is subscribed, as it is by a backup logger.
    pub(crate) records_all_keys: bool,
}

/// The engine keys that [`read_metadata`] reads.
pub(crate) fn metadata_ranges(prefix: Prefix) -> [Range<Bytes>; 2] {
    [Table::HistoryHead, Table::Subscriptions].map(|table| key::table_range(prefix, table, &[]))
}

pub(crate) fn read_metadata(
    reader: &dyn Reader,
    prefix: Prefix,
) -> Result<(HistoryHead, Subscriptions), EngineError> {
    let head = reader.get(&HistoryHead::key(prefix))?.map(HistoryHead::decode).transpose()?;
    Ok((head.unwrap_or_default(), Subscriptions::read(reader, prefix)?))
}

/// The engine keys of the history rows from `first` on.
pub(crate) fn rows_from(prefix: Prefix, first: Revision) -> Range<Bytes> {
    commit::row_key(prefix, first)..key::table_range(prefix, Table::History, &[]).end
}

/// The stored commits from revision `next` on. The oldest row begins at `first`.
pub(crate) fn commits_from(
    reader: &dyn Reader,
    prefix: Prefix,
    first: Revision,
    next: Revision,
) -> impl Iterator<Item = Result<Arc<Commit>, EngineError>> {
    let later = rows_from(prefix, next.max(first));
    let earlier = commit::row_key(prefix, first)..later.start.clone();
    let mut rows = reader.rows(later, false).peekable();
    let begins_row = matches!(rows.peek(), Some(Ok((name, _))) if *name == earlier.end);
    // The row before `next` may be a pack that reaches beyond it.
    let before = if begins_row { None } else { reader.rows(earlier, true).next() };
    let rows = before.into_iter().chain(rows);
    rows.flat_map(move |row| {
        match row.and_then(|(name, row)| pack::unpack(&name, row).map_err(unreadable)) {
            Ok(commits) => (commits.into_iter().filter(|(revision, _)| *revision >= next))
                .map(|(revision, row)| {
                    Commit::read(revision, row).map(Arc::new).map_err(unreadable)
                })
                .collect(),
            Err(error) => vec![Err(error)],
        }
    })
}

/// The cleanup work that one log entry may still do.
pub(crate) struct Allowance {
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
}

/// The state machine's side of a shard's history.
#[derive(Debug, Default)]
pub(crate) struct History {
    head: HistoryHead,
    is_head_changed: bool,
    open_pack: Option<Pack>,
    is_pack_changed: bool,
    subscriptions: Arc<Subscriptions>,
    /// The encoded commit of the current revision.
    pending: BytesMut,
    /// The commits since [`History::take_news`]; `None` if nothing has happened that concerns a watcher.
    news: Option<Vec<(Revision, Bytes)>>,
    summary: Arc<Mutex<HistorySummary>>,
}

impl History {
    pub(crate) fn load(engine: &dyn Engine, prefix: Prefix) -> Result<Self, EngineError> {
        let (head, subscriptions) =
            read_metadata(&*engine.reader(&metadata_ranges(prefix)), prefix)?;
        let mut open_pack = None;
        if let Some((first, _)) = head.first {
            let range = rows_from(prefix, first);
            let last = engine.reader(std::slice::from_ref(&range)).rows(range, true).next();
            if let Some((name, row)) = last.transpose()? {
                open_pack = Pack::reopen(&name, &row).map_err(unreadable)?;
            }
        }
        let history =
            Self { head, open_pack, subscriptions: Arc::new(subscriptions), ..Self::default() };
        history.update_summary();
        Ok(history)
    }

    /// The size of the rows, apart from the open pack.
    pub(crate) fn bytes(&self) -> u64 {
        self.head.bytes
    }

    /// A summary that follows the history as entries are applied.
    pub(crate) fn summary(&self) -> Arc<Mutex<HistorySummary>> {
        Arc::clone(&self.summary)
    }

    fn update_summary(&self) {
        let records_all_keys = self.subscriptions.since(b"").is_some();
        *self.summary.lock() = HistorySummary { head: self.head, records_all_keys };
    }

    pub(crate) fn trimmed(&self) -> Revision {
        self.head.trimmed
    }

    pub(crate) fn subscriptions(&self) -> &Arc<Subscriptions> {
        &self.subscriptions
    }

    pub(crate) fn take_news(&mut self) -> Option<Vec<(Revision, Bytes)>> {
        self.news.take()
    }

    /// Adds or renews a subscription, and returns the revision after which its history is recorded.
    pub(crate) fn subscribe(
        &mut self,
        shard: &ShardHead,
        watched: &[u8],
        now_ms: u64,
        batch: &mut Batch,
    ) -> Revision {
        self.news.get_or_insert_default();
        Arc::make_mut(&mut self.subscriptions).add(shard, watched, now_ms, batch)
    }

    /// Adds a change to the current revision if its key is watched.
    pub(crate) fn record(&mut self, user_key: &[u8], now_ms: u64, change: impl FnOnce() -> Change) {
        if self.subscriptions.matches(user_key) {
            commit::push_event(&mut self.pending, now_ms, user_key, &change());
        }
    }

    /// Removes and returns the commit of the current revision, if it has any recorded changes.
    pub(crate) fn take_pending(&mut self) -> Option<Bytes> {
        (!self.pending.is_empty()).then(|| std::mem::take(&mut self.pending).freeze())
    }

    /// Adds the commit of the shard's current revision. `version` is the state machine version of the log entry.
    pub(crate) fn append(
        &mut self,
        shard: &ShardHead,
        now_ms: u64,
        version: u16,
        row: Bytes,
        batch: &mut Batch,
    ) {
        let is_packed = version >= PACKED_HISTORY_VERSION && row.len() <= pack::MAX_COMMIT_BYTES;
        if let Some(closed) =
            self.open_pack.take_if(|pack| !is_packed || !pack.accepts(&row, now_ms))
        {
            self.head.bytes += closed.row.len() as u64 + ROW_OVERHEAD_BYTES;
            if std::mem::take(&mut self.is_pack_changed) {
                batch.put(commit::row_key(shard.prefix, closed.first), closed.row);
            }
        }
        self.is_head_changed |= self.open_pack.is_none();
        if is_packed {
            let pack = self.open_pack.get_or_insert_with(|| Pack::new(shard.revision, now_ms));
            pack.push(shard.revision, &row);
            self.is_pack_changed = true;
            self.head.first.get_or_insert((pack.first, pack.closing_ms));
        } else {
            self.head.first.get_or_insert((shard.revision, now_ms));
            self.head.bytes += row.len() as u64 + ROW_OVERHEAD_BYTES;
            batch.put(commit::row_key(shard.prefix, shard.revision), row.clone());
        }
        self.news.get_or_insert_default().push((shard.revision, row));
    }

    /// Invalidates all cursors below `revision`, because the keys may have changed without history.
    pub(crate) fn skip_to(&mut self, revision: Revision) {
        // Without subscriptions no cursor is valid, and a later subscription starts no lower than `revision`.
        if !self.subscriptions.is_empty() {
            self.head.trimmed = revision;
            self.is_head_changed = true;
            self.news.get_or_insert_default();
        }
    }

    /// Adds the open pack and the history head to the engine batch if they have changed.
    pub(crate) fn store(&mut self, prefix: Prefix, batch: &mut Batch) {
        if self.news.is_some() {
            self.update_summary();
        }
        if std::mem::take(&mut self.is_pack_changed)
            && let Some(pack) = &self.open_pack
        {
            batch.put(commit::row_key(prefix, pack.first), pack.row.clone());
        }
        if std::mem::take(&mut self.is_head_changed) {
            batch.put(HistoryHead::key(prefix), self.head.encode());
        }
    }

    /// When [`History::expire`] next has work, on the shard's replicated clock.
    pub(crate) fn next_expiry_ms(&self, shard: &ShardHead) -> Option<u64> {
        [self.trim_at_ms(shard), self.subscriptions.next_expiry_ms()].into_iter().flatten().min()
    }

    /// Removes expired subscriptions and old rows. Call this before the log entry adds rows.
    ///
    /// The rows up to revision `released`, which may be 0, are kept only for the minimum time.
    pub(crate) fn expire(
        &mut self,
        engine: &dyn Engine,
        shard: &ShardHead,
        now_ms: u64,
        released: Revision,
        allowance: &mut Allowance,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let is_due = |at_ms: Option<u64>| at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        if is_due(self.subscriptions.next_expiry_ms()) {
            Arc::make_mut(&mut self.subscriptions).expire(shard.prefix, now_ms, batch);
            self.news.get_or_insert_default();
        }
        let has_old_rows = is_due(self.trim_at_ms(shard)) || self.head.can_trim(released, now_ms);
        if has_old_rows && !allowance.is_used_up() {
            annulus_runtime::blocking::in_place(|| {
                self.trim(engine, shard, now_ms, released, allowance, batch)
            })?;
        }
        Ok(())
    }

    fn trim_at_ms(&self, shard: &ShardHead) -> Option<u64> {
        let (_, first_ms) = self.head.first?;
        Some(first_ms.saturating_add(self.keep_ms(max_bytes(shard)) + TRIM_DELAY_MS))
    }

    fn keep_ms(&self, max_bytes: u64) -> u64 {
        if self.head.bytes > max_bytes { MIN_KEEP_MS } else { KEEP_MS }
    }

    fn trim(
        &mut self,
        engine: &dyn Engine,
        shard: &ShardHead,
        now_ms: u64,
        released: Revision,
        allowance: &mut Allowance,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let Some((first, _)) = self.head.first.take() else { return Ok(()) };
        let (range, target_bytes) = (rows_from(shard.prefix, first), max_bytes(shard) / 16 * 15);
        self.is_head_changed = true;
        self.news.get_or_insert_default();
        let reader = engine.reader(std::slice::from_ref(&range));
        for row in reader.rows(range, false) {
            let (name, row) = row?;
            let revision = commit::revision_of(&name).map_err(unreadable)?;
            let time_ms = pack::time_ms_of(&row).map_err(unreadable)?;
            let commits = pack::unpack(&name, row.clone()).map_err(unreadable)?;
            let last = commits.last().map_or(revision, |(last, _)| *last);
            let keep_ms = if last <= released { MIN_KEEP_MS } else { self.keep_ms(target_bytes) };
            if allowance.is_used_up() || time_ms.saturating_add(keep_ms) > now_ms {
                self.head.first = Some((revision, time_ms));
                break;
            }
            allowance.rows -= 1;
            allowance.bytes = allowance.bytes.saturating_sub(row.len());
            if self.open_pack.take_if(|pack| pack.first == revision).is_none() {
                self.head.bytes =
                    self.head.bytes.saturating_sub(row.len() as u64 + ROW_OVERHEAD_BYTES);
            }
            self.head.trimmed = self.head.trimmed.max(last);
            // The name may share a buffer with the value, which the batch would then keep in memory.
            batch.delete(commit::row_key(shard.prefix, revision));
        }
        Ok(())
    }
}

impl Allowance {
    fn is_used_up(&self) -> bool {
        self.rows == 0 || self.bytes == 0
    }
}

fn max_bytes(shard: &ShardHead) -> u64 {
    u64::from(shard.count) * MAX_BYTES_PER_MICRO_SLICE
}
