//! A shard's intents and commit records: the replicated state of the transactions in progress.
//!
//! Both are rows in the shard's data range, so snapshots, digests and splits carry them. They are also kept in memory,
//! where readers and the leader follow them through an `IntentFeed`.
//!
//! # Invariants
//!
//! - The keys of an intent do not change, expire or lose their lease until it is finished (T1).
//! - A finished intent stays in memory until its entry is visible. Readers therefore wait for its writes (T4), and no
//!   later operation of that entry overtakes those that wait for the token.
//! - A token has one exclusive intent or only shared ones. Once an operation has met the shared ones, the token is
//!   *closed*: nobody joins until all have left, so guards cannot starve a writer (T3).

mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_engine::key::{self, Prefix, Table};
use annulus_engine::{Batch, Engine, EngineError};
use annulus_types::{Token, token_of};
use bytes::{Buf as _, Bytes};
use prost::Message as _;
use tokio::sync::watch;

pub use self::rows::{Attempt, CommitRecord, Marker, Part};
pub(crate) use self::rows::{Intent, guarded_range};
use crate::stored::for_each_table_row;

/// Changing this requires a new state machine version (W8).
const MAX_SHARERS: usize = 256;
/// The memory that an intent counts as for each of its keys, besides its encoding.
const KEY_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct InProgress {
    /// By token, and then by attempt id if the intent is shared, or else 0.
    pub(crate) intents: BTreeMap<(Token, u64), Arc<Intent>>,
    /// By attempt id.
    pub(crate) records: BTreeMap<u64, CommitRecord>,
}

impl InProgress {
    /// The intent that writes `key`, with its token.
    pub(crate) fn writer_of(&self, key: &[u8]) -> Option<(Token, &Arc<Intent>)> {
        if self.intents.is_empty() {
            return None;
        }
        let token = token_of(key);
        let intent = self.intents.get(&(token, 0))?;
        intent.part.items.iter().any(|item| item.key == key).then_some((token, intent))
    }

    pub(crate) fn holders(&self, token: Token) -> impl Iterator<Item = &Arc<Intent>> {
        self.intents.range((token, 0)..=(token, u64::MAX)).map(|(_, intent)| intent)
    }
}

/// Notifies of removals only. It is closed once the shard was replaced or has left its group.
pub(crate) type IntentFeed = watch::Receiver<InProgress>;

/// The state machine's side of a shard's transactions.
#[derive(Debug, Default)]
pub(crate) struct IntentTable {
    shared: watch::Sender<InProgress>,
    /// The tokens that are locked only until the end of the current entry.
    releasing: BTreeSet<Token>,
    closed: BTreeSet<Token>,
    bytes: usize,
}

fn size_of(intent: &Intent) -> usize {
    intent.encoded_len() + KEY_OVERHEAD_BYTES * intent.part.keys().count()
}

fn sharer_of(intent: &Intent) -> u64 {
    if intent.is_shared { intent.attempt.id } else { 0 }
}

fn row_of(prefix: Prefix, token: Token, intent: &Intent) -> Bytes {
    let id = intent.attempt.id.to_be_bytes();
    let name = [&token.0.to_be_bytes()[..], if intent.is_shared { &id } else { &[] }].concat();
    key::table_row(prefix, Table::Intents, &name)
}

fn closing_row(prefix: Prefix, token: Token) -> Bytes {
    key::table_row(prefix, Table::Intents, &[&token.0.to_be_bytes()[..], &[0]].concat())
}

impl IntentTable {
    pub(crate) fn load(engine: &dyn Engine, prefix: Prefix) -> Result<Self, EngineError> {
        let (mut stored, mut closed) = (InProgress::default(), BTreeSet::new());
        for_each_table_row(engine, prefix, Table::Intents, |mut name, row| {
            let token = Token(name.try_get_u32()?);
            if name.remaining() == 1 {
                closed.insert(token);
                return rows::decode(row);
            }
            let intent: Intent = rows::decode(row)?;
            stored.intents.insert((token, sharer_of(&intent)), Arc::new(intent));
            Ok(())
        })?;
        for_each_table_row(engine, prefix, Table::CommitRecords, |mut name, row| {
            stored.records.insert(name.try_get_u64()?, rows::decode(row)?);
            Ok(())
        })?;
        let bytes = stored.intents.values().map(|intent| size_of(intent)).sum();
        Ok(Self { shared: watch::Sender::new(stored), releasing: BTreeSet::new(), closed, bytes })
    }

    pub(crate) fn feed(&self) -> IntentFeed {
        self.shared.subscribe()
    }

    /// The size of all intents. It is the same on every replica.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_locked(&self, token: Token) -> bool {
        self.releasing.contains(&token)
            || (self.bytes > 0 && self.shared.borrow().holders(token).next().is_some())
    }

    /// Whether `token` is locked, but only by shared intents.
    pub(crate) fn is_only_shared(&self, token: Token) -> bool {
        !self.releasing.contains(&token)
            && self.shared.borrow().holders(token).next().is_some_and(|it| it.is_shared)
    }

    /// Whether `token` has shared intents, and one more may join them.
    pub(crate) fn admits_sharer(&self, token: Token) -> bool {
        self.is_only_shared(token)
            && !self.closed.contains(&token)
            && self.shared.borrow().holders(token).count() < MAX_SHARERS
    }

    /// The unfinished intents on `token`.
    pub(crate) fn holders(&self, token: Token) -> Vec<Arc<Intent>> {
        let in_progress = self.shared.borrow();
        in_progress.holders(token).filter(|it| self.is_unfinished(token, it)).cloned().collect()
    }

    /// The unfinished intent on `token` that belongs to this attempt.
    pub(crate) fn held_by(&self, token: Token, attempt: u64) -> Option<Arc<Intent>> {
        let intents = &self.shared.borrow().intents;
        let intent = intents.get(&(token, attempt)).or_else(|| intents.get(&(token, 0)))?;
        (intent.attempt.id == attempt && self.is_unfinished(token, intent))
            .then(|| Arc::clone(intent))
    }

    /// A shared intent has no writes that readers could wait for, so it leaves memory as soon as it is finished.
    fn is_unfinished(&self, token: Token, intent: &Intent) -> bool {
        intent.is_shared || !self.releasing.contains(&token)
    }

    /// Lets no further intent join the shared ones on `token`, if there are any.
    pub(crate) fn close(&mut self, prefix: Prefix, token: Token, batch: &mut Batch) {
        let is_shared = self.shared.borrow().holders(token).next().is_some_and(|it| it.is_shared);
        if is_shared && self.closed.insert(token) {
            batch.put(closing_row(prefix, token), rows::encode(&()));
        }
    }

    /// Stores an intent on a token that is not locked, or that admits it as a sharer.
    pub(crate) fn lock(
        &mut self,
        prefix: Prefix,
        token: Token,
        intent: &Intent,
        batch: &mut Batch,
    ) {
        let row = rows::encode(intent);
        // The original shares the buffer of the whole log entry.
        let copy = rows::decode(row.clone()).expect("the row was just encoded");
        batch.put(row_of(prefix, token, intent), row);
        self.bytes += size_of(intent);
        let name = (token, sharer_of(intent));
        self.shared.send_if_modified(|it| it.intents.insert(name, Arc::new(copy)).is_some());
    }

    pub(crate) fn unlock(
        &mut self,
        prefix: Prefix,
        token: Token,
        intent: &Intent,
        batch: &mut Batch,
    ) {
        batch.delete(row_of(prefix, token, intent));
        if intent.is_shared {
            self.bytes -= size_of(intent);
            self.shared.send_modify(|it| drop(it.intents.remove(&(token, intent.attempt.id))));
            // An open token has no waiting operation that a later one could overtake.
            if self.shared.borrow().holders(token).next().is_some() || !self.closed.remove(&token) {
                return;
            }
            batch.delete(closing_row(prefix, token));
        }
        self.releasing.insert(token);
    }

    /// Defers the remaining operations of this entry on `token`.
    pub(crate) fn lock_for_entry(&mut self, token: Token) {
        // An exclusive intent does that already, and must outlast the entry.
        if !self.shared.borrow().intents.contains_key(&(token, 0)) {
            self.releasing.insert(token);
        }
    }

    /// Frees the tokens that the entry has unlocked. Call this once its batch is visible.
    pub(crate) fn publish(&mut self) {
        if self.releasing.is_empty() {
            return;
        }
        self.shared.send_modify(|shared| {
            for token in std::mem::take(&mut self.releasing) {
                self.bytes -=
                    shared.intents.remove(&(token, 0)).map_or(0, |intent| size_of(&intent));
            }
        });
    }

    pub(crate) fn has_records(&self) -> bool {
        !self.shared.borrow().records.is_empty()
    }

    pub(crate) fn has_record(&self, attempt: u64) -> bool {
        self.shared.borrow().records.contains_key(&attempt)
    }

    /// The revision of the intent on `token` that the attempt has committed.
    pub(crate) fn committed(&self, attempt: u64, token: u32) -> Option<u64> {
        self.shared.borrow().records.get(&attempt)?.intents.get(&token).copied()
    }

    /// Stores the commit record of an attempt, or deletes it if `record` is `None`.
    pub(crate) fn set_record(
        &mut self,
        prefix: Prefix,
        attempt: u64,
        record: Option<CommitRecord>,
        batch: &mut Batch,
    ) {
        let name = key::table_row(prefix, Table::CommitRecords, &attempt.to_be_bytes());
        self.shared.send_if_modified(|shared| match record {
            Some(record) => {
                batch.put(name, rows::encode(&record));
                shared.records.insert(attempt, record).is_some()
            }
            None => {
                batch.delete(name);
                shared.records.remove(&attempt).is_some() && shared.records.is_empty()
            }
        });
    }
}
