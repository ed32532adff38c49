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

mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_engine::key::{self, Prefix, Table};
use annulus_engine::{Batch, Engine, EngineError};
use annulus_types::{Token, token_of};
use bytes::Buf as _;
use prost::Message as _;
use tokio::sync::watch;

pub(crate) use self::rows::Intent;
pub use self::rows::{Attempt, CommitRecord, Part};
use crate::stored::for_each_table_row;

/// The first state machine version with transactions.
pub const MIN_VERSION: u16 = 4;
/// The memory that an intent counts as for each of its keys, besides its encoding.
const KEY_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct InProgress {
    pub(crate) intents: BTreeMap<Token, Arc<Intent>>,
    /// By attempt id.
    pub(crate) records: BTreeMap<u64, CommitRecord>,
}

impl InProgress {
    /// The intent that writes `key`, with its token.
    pub(crate) fn writer_of(&self, key: &[u8]) -> Option<(&Token, &Arc<Intent>)> {
        if self.intents.is_empty() {
            return None;
        }
        let found = self.intents.get_key_value(&token_of(key));
        found.filter(|(_, intent)| intent.part.items.iter().any(|item| item.key == key))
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
    bytes: usize,
}

fn size_of(intent: &Intent) -> usize {
    intent.encoded_len() + KEY_OVERHEAD_BYTES * intent.part.keys().count()
}

impl IntentTable {
    pub(crate) fn load(engine: &dyn Engine, prefix: Prefix) -> Result<Self, EngineError> {
        let mut stored = InProgress::default();
        for_each_table_row(engine, prefix, Table::Intents, |mut name, row| {
            stored.intents.insert(Token(name.try_get_u32()?), Arc::new(rows::decode(row)?));
            Ok(())
        })?;
        for_each_table_row(engine, prefix, Table::CommitRecords, |mut name, row| {
            stored.records.insert(name.try_get_u64()?, rows::decode(row)?);
            Ok(())
        })?;
        let bytes = stored.intents.values().map(|intent| size_of(intent)).sum();
        Ok(Self { shared: watch::Sender::new(stored), releasing: BTreeSet::new(), bytes })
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
            || (self.bytes > 0 && self.shared.borrow().intents.contains_key(&token))
    }

    /// The unfinished intent on `token`.
    pub(crate) fn get(&self, token: Token) -> Option<Arc<Intent>> {
        self.shared
            .borrow()
            .intents
            .get(&token)
            .filter(|_| !self.releasing.contains(&token))
            .cloned()
    }

    /// The unfinished intent on `token`, if it belongs to this attempt.
    pub(crate) fn held_by(&self, token: Token, attempt: u64) -> Option<Arc<Intent>> {
        self.get(token).filter(|intent| intent.attempt.id == attempt)
    }

    /// Stores an intent on a token that is not locked.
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
        batch.put(key::table_row(prefix, Table::Intents, &token.0.to_be_bytes()), row);
        self.bytes += size_of(intent);
        self.shared.send_if_modified(|it| it.intents.insert(token, Arc::new(copy)).is_some());
    }

    pub(crate) fn unlock(&mut self, prefix: Prefix, token: Token, batch: &mut Batch) {
        batch.delete(key::table_row(prefix, Table::Intents, &token.0.to_be_bytes()));
        self.lock_for_entry(token);
    }

    /// Defers the remaining operations of this entry on a token without an unfinished intent.
    pub(crate) fn lock_for_entry(&mut self, token: Token) {
        self.releasing.insert(token);
    }

    /// Frees the tokens that the entry has unlocked. Call this once its batch is visible.
    pub(crate) fn publish(&mut self) {
        if self.releasing.is_empty() {
            return;
        }
        self.shared.send_modify(|shared| {
            for token in std::mem::take(&mut self.releasing) {
                self.bytes -= shared.intents.remove(&token).map_or(0, |intent| size_of(&intent));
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
