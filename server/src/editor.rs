//! An operation's access to its shard while an entry is applied. Pure: the keys of the entry are loaded beforehand,
//! and changes go into the entry's engine batch.
//!
//! # Invariants
//!
//! - A mutation that changes anything takes exactly one revision, and so does each key that expires (W1).
//! - Setting or removing a key also updates the shard's counts, the usage of its prefix, the indexes of deadlines and
//!   leased keys, and the history.
//! - A key is visible until an entry expires it, and never expires before its TTL has passed (W5).

mod keys;

use std::num::NonZeroU64;

use annulus_engine::Batch;
use annulus_engine::key::DATA_HEADER;
use annulus_types::counter::parse_number;
use annulus_types::features::LEASED_PUT_VERSION;
use annulus_types::{Owner, ReplicaId, Revision, Token};
use bytes::Bytes;

pub(crate) use self::keys::{Fingerprint, KeyState, KeyStates, RowKey, StateSource};
use crate::expiry::{DueKey, ExpiryIndex};
use crate::history::{Change, History};
use crate::intents::{Attempt, IntentTable};
use crate::lease_table::{Lease, LeaseTable};
use crate::outcome::{Outcome, Point};
use crate::removals::Removals;
use crate::request_ids::RequestIds;
use crate::stored::{LeaseKey, ShardHead, Value};
use crate::usage::UsageTable;
use crate::weaken::{Weaken, Weakened};
use crate::writers::{WriterIds, Writers};

/// The length of the user's key within an engine key.
fn key_bytes(row_key: &Bytes) -> u64 {
    row_key.len().saturating_sub(DATA_HEADER) as u64
}

/// Reads and changes one shard on behalf of one operation.
pub(crate) struct ShardEditor<'a> {
    pub(crate) head: &'a mut ShardHead,
    pub(crate) writers: &'a mut Writers,
    pub(crate) writer_ids: &'a mut WriterIds,
    pub(crate) request_ids: &'a mut RequestIds,
    pub(crate) deadlines: &'a mut ExpiryIndex,
    pub(crate) history: &'a mut History,
    pub(crate) leases: &'a mut LeaseTable,
    pub(crate) intents: &'a mut IntentTable,
    pub(crate) usage: &'a mut UsageTable,
    /// The stored value of the key whose TTL the operation changes.
    pub(crate) old_value: Option<Value>,
    /// The position of a range guard of the operation that does not hold.
    pub(crate) phantom: Option<usize>,
    pub(crate) removals: &'a Removals,
    pub(crate) states: &'a mut KeyStates,
    pub(crate) batch: &'a mut Batch,
    pub(crate) shard_time_ms: u64,
    /// The state machine version of the log entry.
    pub(crate) version: u16,
    /// The user on whose behalf the operation runs; `None` if ownership does not apply.
    pub(crate) caller: Option<Owner>,
    /// The term and the leader of the log entry.
    pub(crate) leadership: (u64, ReplicaId),
    pub(crate) weakened: Weakened,
}

impl ShardEditor<'_> {
    pub(crate) fn get(&self, key: &RowKey) -> Option<KeyState> {
        self.states.get(key)
    }

    /// Increments the shard's revision. A mutation calls this once, before its first change.
    pub(crate) fn advance_revision(&mut self) -> Revision {
        self.head.revision.0 += 1;
        self.head.revision
    }

    /// Sets a key at the current revision, and detaches it from any lease.
    pub(crate) fn set(&mut self, key: &RowKey, crc: u32, value: Bytes, deadline_ms: u64) {
        self.set_with_lease(key, crc, value, deadline_ms, None);
    }

    /// Sets a key at the current revision. A key with a lease must have no deadline.
    pub(crate) fn set_with_lease(
        &mut self,
        key: &RowKey,
        crc: u32,
        value: Bytes,
        deadline_ms: u64,
        lease: Option<LeaseKey>,
    ) {
        let old = self.get(key);
        self.unindex(&key.bytes, old);
        self.leases.reattach(
            self.head.prefix,
            &key.bytes,
            old.and_then(|old| old.lease),
            lease,
            self.batch,
        );
        let has_lease = lease.is_some() && self.version >= LEASED_PUT_VERSION;
        let change = || Change::Put { value: value.clone(), crc, deadline_ms, has_lease };
        self.history.record(&key.bytes[DATA_HEADER..], self.shard_time_ms, change);
        let (version, value_bytes) = (self.head.revision, value.len() as u64);
        self.head.keys += 1;
        self.head.bytes += value_bytes + key_bytes(&key.bytes);
        self.usage.adjust(&key.bytes, old.map(|old| old.value_bytes), Some(value_bytes));
        if deadline_ms != 0 {
            self.deadlines.set(&key.bytes, deadline_ms, value_bytes, self.batch);
        }
        let state =
            KeyState { version, value_bytes, number: parse_number(&value), deadline_ms, lease };
        let stored = Value { revision: version, deadline_ms, lease, crc, value };
        self.batch.put(key.bytes.clone(), stored.encode());
        self.states.set(key, Some(state), StateSource::Change);
    }

    pub(crate) fn remove(&mut self, key: &RowKey) {
        self.remove_row(key, self.get(key), Change::Delete);
    }

    /// The outcome of an operation that cannot run because `token` is locked. An attempt that `holds` other locks waits
    /// only for lower priorities (T3).
    pub(crate) fn obstacle(
        &mut self,
        token: Token,
        holds: Option<Attempt>,
        takes_lock: bool,
    ) -> Option<Outcome> {
        if !self.intents.is_locked(token) {
            return None;
        }
        self.intents.close(self.head.prefix, token, self.batch);
        let is_outranked = |own| self.intents.holders(token).iter().any(|it| own < it.attempt);
        Some(if holds.is_some_and(is_outranked) {
            Outcome::Conflict { at: self.point() }
        } else {
            Outcome::Blocked { takes_lock, holds_locks: holds.is_some(), token }
        })
    }

    /// Whether the key's TTL has passed, although it has not been removed.
    pub(crate) fn is_overdue(&self, key: &RowKey) -> bool {
        self.get(key).is_some_and(|state| (1..=self.shard_time_ms).contains(&state.deadline_ms))
    }

    /// The stored outcome of a mutation, unless it is a transaction that has yet to reach all participants (T4).
    pub(crate) fn replay(&self, stored: Outcome) -> Outcome {
        let is_unfinished =
            stored.committed_by().is_some_and(|attempt| self.intents.has_record(attempt));
        if is_unfinished { Outcome::Unfinished } else { stored }
    }

    /// Suspends or resumes the expiry of keys, which keep their deadlines (T1).
    pub(crate) fn set_expiring<'k>(
        &mut self,
        keys: impl IntoIterator<Item = &'k RowKey>,
        expires: bool,
    ) {
        for key in keys {
            let Some(state) = self.get(key).filter(|state| state.deadline_ms != 0) else {
                continue;
            };
            if expires {
                self.deadlines.set(&key.bytes, state.deadline_ms, state.value_bytes, self.batch);
            } else {
                self.deadlines.clear(&key.bytes, state.deadline_ms, self.batch);
            }
        }
    }

    /// Stores a lease whose home is this shard, or ends it if `lease` is `None`.
    pub(crate) fn set_lease(&mut self, id: LeaseKey, lease: Option<Lease>) {
        self.leases.set(self.head.prefix, id, lease, self.batch);
    }

    /// Deletes those of `keys` that are still attached to an ended lease, under one revision. Returns their number.
    /// Locked keys are left to a later purge (T1).
    pub(crate) fn purge_lease(&mut self, lease: LeaseKey, keys: &[RowKey]) -> i64 {
        let mut deleted = 0;
        for key in keys {
            let state = self.get(key);
            if state.is_some_and(|state| state.lease == Some(lease))
                && !self.intents.is_locked(key.token)
            {
                if deleted == 0 {
                    self.advance_revision();
                }
                self.remove_row(key, state, Change::Expire);
                deleted += 1;
            }
        }
        deleted
    }

    /// Writes the history row of the current revision, if a watched key has changed. Call this after each operation.
    pub(crate) fn finish(&mut self) {
        let Some(row) = self.history.take_pending() else { return };
        if !(self.weakened.is(Weaken::SkipHistoryRow) && self.head.revision.0.is_multiple_of(7)) {
            self.history.append(self.head, self.shard_time_ms, self.version, row, self.batch);
        }
    }

    /// Deletes an expired key. Its row in the expiry index has all the metadata, so the key is not read.
    pub(crate) fn expire(&mut self, due: DueKey) {
        let DueKey { deadline_ms, row_key, bytes } = due;
        self.advance_revision();
        let state = KeyState {
            version: Revision(0),
            value_bytes: bytes,
            number: None,
            deadline_ms,
            lease: None,
        };
        self.remove_row(&RowKey::indexed(row_key), Some(state), Change::Expire);
        self.finish();
    }

    /// The expiry time of a key that is set now, or 0 without a TTL. The shard's clock is truncated to milliseconds, so
    /// 1 ms is added to keep the key from expiring early.
    pub(crate) fn deadline_ms(&self, ttl_ms: Option<NonZeroU64>) -> u64 {
        ttl_ms.map_or(0, |ttl_ms| self.shard_time_ms.saturating_add(ttl_ms.get()).saturating_add(1))
    }

    pub(crate) fn point(&self) -> Point {
        let ShardHead { revision, epoch, .. } = *self.head;
        Point { revision, epoch, shard_time_ms: self.shard_time_ms }
    }

    pub(crate) fn done(&self, version: Revision) -> Outcome {
        Outcome::done(version, self.point())
    }

    fn remove_row(&mut self, key: &RowKey, old: Option<KeyState>, change: Change) {
        let row_key = &key.bytes;
        self.unindex(row_key, old);
        self.usage.adjust(row_key, old.map(|old| old.value_bytes), None);
        self.leases.reattach(
            self.head.prefix,
            row_key,
            old.and_then(|old| old.lease),
            None,
            self.batch,
        );
        self.history.record(&row_key[DATA_HEADER..], self.shard_time_ms, || change);
        self.removals.record(&row_key[DATA_HEADER..], self.head.revision);
        self.batch.delete(row_key.clone());
        self.states.set(key, None, StateSource::Change);
    }

    /// Removes the old value of a key from the shard's key and byte counts and from its expiry index.
    fn unindex(&mut self, row_key: &Bytes, old: Option<KeyState>) {
        let Some(old) = old else { return };
        self.head.bytes = self.head.bytes.saturating_sub(old.value_bytes + key_bytes(row_key));
        self.head.keys = self.head.keys.saturating_sub(1);
        if old.deadline_ms != 0 {
            self.deadlines.clear(row_key, old.deadline_ms, self.batch);
        }
    }
}
