//! A shard's table of writers (client sessions), which makes a retried mutation take effect once (W3). Pure.
//!
//! # The problem
//!
//! A mutation that times out may have been applied, may be lost, or may still be in flight: in the network, in the
//! leader's queue, or in the log of a deposed leader. The client can only retry, and the retry must not apply it twice.
//! Mutations therefore carry an operation id, and the shard stores their outcomes by id.
//!
//! # Writers
//!
//! Outcomes cannot be stored forever, and a forgotten mutation must not be mistaken for a new one. A client therefore
//! first opens a *writer*. This is a separate operation that takes a revision, and gives the writer a unique id
//! (`ids`). Mutations from unknown writers are rejected, so it is always safe to drop a whole writer: none of its mutations
//! in flight can be applied afterwards. If the reply to an open is lost, only an idle writer remains. The first
//! mutation cannot open the writer implicitly, because its own retry would have no id.
//!
//! # Limits
//!
//! A writer is removed when it is closed or has been idle for ten minutes of shard time. A table is full at
//! [`SHARD_WRITERS`] writers or [`SHARD_RESULT_BYTES`] of encoded outcomes, and up to state machine version 3 it then
//! rejects new writers. From `WRITER_EVICTION_VERSION`, further writers take places that the group shares, and outcomes
//! are limited to `MAX_SLOTS`. If there is no room for a writer or an outcome, the least recently used writer is
//! evicted.
//!
//! Eviction is as safe as expiry, but a client that still waits for an outcome could no longer learn it. A writer that
//! was used within [`WRITER_MIN_IDLE`] is therefore never evicted, and the new writer or mutation is rejected instead.
//!
//! # Sequence numbers
//!
//! A writer numbers its mutations from 1. Each mutation also carries `lowest_unacked`: the client has received the
//! replies to all lower numbers. The table keeps the highest `lowest_unacked` of any executed mutation.
//!
//! - A number below it is *settled*: its outcome is dropped, and a mutation with that number is rejected.
//! - A number with a stored outcome is a retry and gets that outcome. The outcome is stored with a hash of the request,
//!   so a different request with the same number is rejected.
//! - Any other number is executed if it is within [`WRITER_WINDOW`], which bounds the stored outcomes.
//!
//! Failed conditions are stored too, because a retry must not succeed where the original failed.
//!
//! # Status queries
//!
//! The status "not applied" is useful only if it stays true. A status query therefore goes through the log. If it finds
//! no outcome, it blocks the sequence number, and a mutation that arrives later with that number is rejected. A writer
//! can have at most [`WRITER_WINDOW`] blocked numbers. Queries that would exceed this are rejected.
//!
//! # Owners
//!
//! Writer ids are guessable, so a writer belongs to the user who opened it. Another user's mutations, status queries
//! and closes are refused without any effect. The owner is not part of the request hash, so a retry is still recognised
//! after authentication was turned on or off.
//!
//! # Invariants
//!
//! - A mutation is executed at most once. Nothing else touches its writer between [`Verdict::Fresh`] and
//!   [`Writers::record`].
//! - The table is deterministic: it uses shard time (W5), orders by id, and its limits are fixed for a state machine
//!   version.
//! - Replays and rejections change only the writer's last-used time.
//! - A writer has at most [`WRITER_WINDOW`] outcomes and as many blocked numbers.
//! - Each writer is one row, which an entry writes at most once.

mod ids;
mod writer;

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::limits::{
    SHARD_RESULT_BYTES, SHARD_WRITERS, WRITER_IDLE, WRITER_MIN_IDLE, WRITER_WINDOW,
};
use annulus_types::{Owner, Revision};
use bytes::Bytes;

pub(crate) use self::ids::WriterIds;
use self::writer::{Slot, Writer};
use crate::outcome::{Outcome, Undecodable};
use crate::stored::may_use;
use crate::weaken::{Weaken, Weakened};

/// Identifies a mutation within its shard (W3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpId {
    /// The id of the writer (client session).
    pub writer: Revision,
    /// The mutation's sequence number within the writer, starting at 1.
    pub seq: u64,
    /// The client has received the replies to all lower sequence numbers and will not retry them.
    pub lowest_unacked: u64,
}

const IDLE_MS: u64 = WRITER_IDLE.as_millis() as u64;
const MIN_IDLE_MS: u64 = WRITER_MIN_IDLE.as_millis() as u64;
/// The limit on outcomes and blocked numbers from `WRITER_EVICTION_VERSION`. Each counts as 256 bytes, because a slot
/// and its share of spare capacity take far more memory than its encoding.
const MAX_SLOTS: usize = (SHARD_RESULT_BYTES / 256) as usize;
/// The most writers that one operation evicts to make room for outcomes.
const MAX_EVICTIONS: usize = 64;

/// Distinguishes different requests with the same operation id. It is murmur3 (x64, 128 bits, seed 0).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHash(pub(crate) u128);

impl RequestHash {
    /// The hash of an encoded mutation.
    #[must_use]
    pub fn of(request: &[u8]) -> Self {
        let mut reader = request;
        // Reading from a slice cannot fail.
        Self(murmur3::murmur3_x64_128(&mut reader, 0).unwrap_or_default())
    }
}

/// How to handle a mutation with an operation id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Execute the mutation and [record](Writers::record) its outcome.
    Fresh,
    /// The mutation is a retry. Return its original outcome.
    Replay(Outcome),
    /// Do not execute the mutation.
    Rejected(Rejection),
}

/// Why the writer table rejects a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The sequence number was used by another request, blocked by a status query, or already acknowledged.
    OpIdReused,
    /// The writer is not in the table.
    WriterExpired,
    /// The sequence number is outside the window that starts at `lowest_unacked`.
    OutsideWindow,
}

/// The result of looking up a sequence number in the writer table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The mutation was executed with this outcome.
    Executed(Outcome),
    /// The mutation was not executed and never will be.
    NotApplied,
    /// The client acknowledged the outcome, so it is no longer stored.
    Settled,
    /// The writer is not in the table.
    UnknownWriter,
    /// There is no outcome, and status queries have already blocked too many of this writer's sequence numbers.
    TooManyBlocked,
}

/// The writers (client sessions) of one shard, with the stored outcomes of their mutations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writers {
    writers: BTreeMap<Revision, Writer>,
    /// Writers in expiry order: by last use, then by id.
    by_use: BTreeSet<(u64, Revision)>,
    /// The encoded size of all stored outcomes and blocked sequence numbers.
    result_bytes: u64,
    /// Their number.
    slots: usize,
    /// Writers whose rows must be written or deleted.
    changed: BTreeSet<Revision>,
    weakened: Weakened,
}

impl Writers {
    /// The number of writers.
    #[must_use]
    pub fn count(&self) -> usize {
        self.writers.len()
    }

    /// Whether the writers or their outcomes have reached the limits that apply before `WRITER_EVICTION_VERSION`.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.count() >= SHARD_WRITERS || self.result_bytes >= SHARD_RESULT_BYTES
    }

    /// Opens a writer, whose `id` must be new. The caller checks the limits.
    pub fn open(&mut self, id: Revision, now_ms: u64, owner: Option<Owner>) {
        let old = self.writers.insert(id, Writer::new(owner, now_ms));
        assert!(old.is_none(), "writer {id} was opened twice");
        self.by_use.insert((now_ms, id));
        self.changed.insert(id);
    }

    /// How long the least recently used writer has been idle.
    #[must_use]
    pub fn longest_idle_ms(&self, now_ms: u64) -> u64 {
        self.by_use.first().map_or(0, |(used, _)| now_ms.saturating_sub(*used))
    }

    /// Removes the least recently used writer other than `spared`, unless it was used within [`WRITER_MIN_IDLE`].
    /// Returns whether it did.
    pub fn evict(&mut self, now_ms: u64, spared: Option<Revision>) -> bool {
        let idlest = self.by_use.iter().copied().find(|(_, id)| Some(*id) != spared);
        idlest
            .is_some_and(|(used, id)| now_ms.saturating_sub(used) >= MIN_IDLE_MS && self.close(id))
    }

    /// Only the results of transactions are large enough to reach the size limit first.
    fn has_result_room(&self) -> bool {
        self.slots < MAX_SLOTS && self.result_bytes < SHARD_RESULT_BYTES
    }

    /// Evicts writers other than `spared` while the outcomes are at their limit. Returns whether they are below it.
    pub fn make_result_room(&mut self, now_ms: u64, spared: Option<Revision>) -> bool {
        for _ in 0..MAX_EVICTIONS {
            if self.has_result_room() || !self.evict(now_ms, spared) {
                break;
            }
        }
        self.has_result_room()
    }

    /// Makes room for the outcome or block of `id`, and returns whether there is room. A writer's two lowest
    /// unacknowledged numbers always have room, so that it can go on and acknowledge what it has stored.
    pub fn make_slot_room(&mut self, id: &OpId, now_ms: u64) -> bool {
        let needs_none = |writer: &Writer| {
            let lowest = writer.lowest_unacked.max(id.lowest_unacked);
            id.seq.saturating_sub(lowest) < 2 || writer.slot(id.seq).is_some()
        };
        self.has_result_room()
            || self.writers.get(&id.writer).is_none_or(needs_none)
            || self.make_result_room(now_ms, Some(id.writer))
    }

    /// Whether the writer exists and belongs to a user other than `caller`.
    #[must_use]
    pub fn forbids(&self, id: Revision, caller: Option<Owner>) -> bool {
        caller.is_some() && self.writers.get(&id).is_some_and(|it| !may_use(it.owner, caller))
    }

    /// Removes a writer. Returns whether it existed.
    pub fn close(&mut self, id: Revision) -> bool {
        let Some(removed) = self.writers.remove(&id) else { return false };
        self.by_use.remove(&(removed.last_used_ms, id));
        self.result_bytes -= removed.slot_bytes();
        self.slots -= removed.slots.len();
        self.changed.insert(id);
        true
    }

    /// When the least recently used writer expires, on the shard's replicated clock.
    #[must_use]
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.by_use.first().map(|(used, _)| used.saturating_add(IDLE_MS))
    }

    /// Removes up to `max_writers` expired writers and returns them in expiry order.
    pub fn expire(&mut self, now_ms: u64, max_writers: usize) -> Vec<Revision> {
        let mut removed = Vec::new();
        while removed.len() < max_writers
            && let Some(&(used, id)) = self.by_use.first()
            && used.saturating_add(IDLE_MS) <= now_ms
        {
            self.close(id);
            removed.push(id);
        }
        removed
    }

    /// Decides how to handle a mutation. After [`Verdict::Fresh`], the caller must either reject it, or execute it
    /// and record its outcome before any other use of the writer.
    pub fn admit(&mut self, id: &OpId, hash: RequestHash, now_ms: u64) -> Verdict {
        let Some(writer) = self.writers.get_mut(&id.writer) else {
            return Verdict::Rejected(Rejection::WriterExpired);
        };
        let verdict = writer.check(id, hash);
        if writer.last_used_ms < now_ms {
            self.by_use.remove(&(writer.last_used_ms, id.writer));
            self.by_use.insert((now_ms, id.writer));
            writer.last_used_ms = now_ms;
            self.changed.insert(id.writer);
        }
        if self.weakened.is(Weaken::NoDeduplication) { Verdict::Fresh } else { verdict }
    }

    /// Stores the outcome of a mutation that was just executed, and drops the outcomes that it acknowledges.
    pub fn record(&mut self, id: &OpId, hash: RequestHash, outcome: Outcome) {
        let Some(writer) = self.writers.get_mut(&id.writer) else { return };
        self.slots -= writer.slots.len();
        self.result_bytes -= writer.settle(id.lowest_unacked);
        let result = Slot::Result { hash, outcome };
        self.result_bytes += result.bytes();
        if let Some(old) = writer.set(id.seq, result) {
            self.result_bytes -= old.bytes();
        }
        self.slots += writer.slots.len();
        self.changed.insert(id.writer);
    }

    /// Looks up a sequence number, and blocks it for good if it has no outcome. Does not delay the writer's expiry.
    pub fn status(&mut self, id: Revision, seq: u64) -> Lookup {
        let Some(writer) = self.writers.get_mut(&id) else { return Lookup::UnknownWriter };
        if seq < writer.lowest_unacked {
            return Lookup::Settled;
        }
        match writer.slot(seq) {
            Some(Slot::Result { outcome, .. }) => return Lookup::Executed(outcome.clone()),
            Some(Slot::Blocked) => return Lookup::NotApplied,
            None => {}
        }
        if writer.blocked_count() >= WRITER_WINDOW {
            return Lookup::TooManyBlocked;
        }
        let blocked = Slot::Blocked;
        self.result_bytes += blocked.bytes();
        self.slots += 1;
        writer.set(seq, blocked);
        self.changed.insert(id);
        Lookup::NotApplied
    }

    /// Returns the next row that has changed since it was last returned. A row of `None` means that the writer was
    /// removed.
    pub fn pop_changed(&mut self) -> Option<(Revision, Option<Bytes>)> {
        let id = self.changed.pop_first()?;
        Some((id, self.writers.get(&id).map(Writer::encode)))
    }

    /// Returns all rows that have changed.
    #[cfg(test)]
    pub(crate) fn take_changed(&mut self) -> Vec<(Revision, Option<Bytes>)> {
        std::iter::from_fn(|| self.pop_changed()).collect()
    }

    /// The encoded rows of all writers, ordered by id.
    pub fn rows(&self) -> impl Iterator<Item = (Revision, Bytes)> {
        self.writers.iter().map(|(id, writer)| (*id, writer.encode()))
    }

    /// Loads a writer from its row. Fails if the row is corrupt or the writer already exists.
    pub fn restore(&mut self, id: Revision, row: Bytes) -> Result<(), Undecodable> {
        let writer = Writer::decode(row)?;
        if self.writers.contains_key(&id) {
            return Err(Undecodable("duplicate writer row"));
        }
        self.by_use.insert((writer.last_used_ms, id));
        self.result_bytes += writer.slot_bytes();
        self.slots += writer.slots.len();
        self.writers.insert(id, writer);
        Ok(())
    }

    /// Pretends that the stored outcomes have reached their limit.
    #[cfg(test)]
    pub(crate) fn fill_results(&mut self) {
        (self.result_bytes, self.slots) = (SHARD_RESULT_BYTES, MAX_SLOTS);
    }

    /// Disables a safety rule.
    #[cfg(test)]
    pub(crate) fn weaken(&mut self, rule: Weaken) {
        self.weakened = Weakened::by(rule);
    }
}

#[cfg(test)]
mod tests;
