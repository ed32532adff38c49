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
//! first opens a *writer*. This is a separate operation that takes a revision, and that revision is the writer's unique
//! id. Mutations from unknown writers are rejected, so it is always safe to drop a whole writer: none of its mutations
//! in flight can be applied afterwards. If the reply to an open is lost, only an idle writer remains. The first
//! mutation cannot open the writer implicitly, because its own retry would have no id.
//!
//! A writer is removed only when it is closed or has been idle for ten minutes of shard time. A full table rejects
//! *new* writers, because evicting an old one would fail mutations that its client is still waiting for.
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
//! - A mutation is executed at most once. Nothing else touches the table between [`Verdict::Fresh`] and
//!   [`Writers::record`].
//! - The table is deterministic: it uses shard time (W5), orders by id, and its limits are fixed for a state machine
//!   version.
//! - Replays and rejections change only the writer's last-used time.
//! - A writer has at most [`WRITER_WINDOW`] outcomes and as many blocked numbers.
//!
//! # Rows
//!
//! Each writer is one row in part 1 of the shard's record, keyed by its id:
//!
//! ```text
//! writer   version u8 = 1 | last used ms u64 | lowest unacked u64 | slots u32 | slot..., ordered by seq
//!          version u8 = 2 | owner 16 bytes | the fields of version 1
//! slot     seq u64 | 0 u8: blocked
//!          seq u64 | 1 u8 | hash 16 bytes | length u8 | outcome
//! ```
//!
//! Integers are big-endian, and outcomes are encoded as in [`crate::outcome`]. An entry writes a writer's row at most
//! once.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::limits::{SHARD_RESULT_BYTES, SHARD_WRITERS, WRITER_IDLE, WRITER_WINDOW};
use annulus_types::{Owner, Revision};
use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};

use crate::outcome::{Outcome, Undecodable};
use crate::stored::{may_use, take_owner};
use crate::weaken::{Weaken, Weakened};

/// Identifies a mutation within its shard (W3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpId {
    /// The id of the writer (client session), which is the revision at which it was opened.
    pub writer: Revision,
    /// The mutation's sequence number within the writer, starting at 1.
    pub seq: u64,
    /// The client has received the replies to all lower sequence numbers and will not retry them.
    pub lowest_unacked: u64,
}

const IDLE_MS: u64 = WRITER_IDLE.as_millis() as u64;

const ROW_VERSION: u8 = 1;
const OWNED_ROW_VERSION: u8 = 2;
const BLOCKED: u8 = 0;
const RESULT: u8 = 1;

/// The size of a writer's row without its owner and its per-sequence-number slots.
const ROW_HEADER_BYTES: usize = 21;

/// Distinguishes different requests with the same operation id. It is murmur3 (x64, 128 bits, seed 0).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHash(u128);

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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

/// The stored state of one sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slot {
    Result { hash: RequestHash, outcome: Outcome },
    Blocked,
}

impl Slot {
    /// The encoded size.
    fn bytes(&self) -> u64 {
        match self {
            Self::Result { outcome, .. } => 26 + outcome.encoded_len() as u64,
            Self::Blocked => 9,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Writer {
    owner: Option<Owner>,
    last_used_ms: u64,
    lowest_unacked: u64,
    slots: BTreeMap<u64, Slot>,
}

/// The table rejects new writers once it reaches one of these limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Limits {
    writers: usize,
    result_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { writers: SHARD_WRITERS, result_bytes: SHARD_RESULT_BYTES }
    }
}

/// The writers (client sessions) of one shard, with the stored outcomes of their mutations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writers {
    writers: BTreeMap<Revision, Writer>,
    /// Writers in expiry order: by last use, then by id.
    by_use: BTreeSet<(u64, Revision)>,
    /// The encoded size of all stored outcomes and blocked sequence numbers.
    result_bytes: u64,
    /// Writers whose rows must be written or deleted.
    changed: BTreeSet<Revision>,
    limits: Limits,
    weakened: Weakened,
}

impl Writers {
    /// Opens a writer, whose `id` must be a new revision. Returns `false` if the table is full.
    #[must_use]
    pub fn open(&mut self, id: Revision, now_ms: u64, owner: Option<Owner>) -> bool {
        let Limits { writers, result_bytes } = self.limits;
        if self.writers.len() >= writers || self.result_bytes >= result_bytes {
            return false;
        }
        let opened =
            Writer { owner, last_used_ms: now_ms, lowest_unacked: 1, slots: BTreeMap::new() };
        let old = self.writers.insert(id, opened);
        assert!(old.is_none(), "writer {id} was opened twice");
        self.by_use.insert((now_ms, id));
        self.changed.insert(id);
        true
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
        self.result_bytes -= removed.slots.values().map(Slot::bytes).sum::<u64>();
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

    /// Decides how to handle a mutation. After [`Verdict::Fresh`], the caller must execute it and record its outcome
    /// before any other use of the table.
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
        if writer.lowest_unacked < id.lowest_unacked {
            writer.lowest_unacked = id.lowest_unacked;
            let slots = writer.slots.split_off(&id.lowest_unacked);
            let settled = std::mem::replace(&mut writer.slots, slots);
            self.result_bytes -= settled.values().map(Slot::bytes).sum::<u64>();
        }
        let result = Slot::Result { hash, outcome };
        self.result_bytes += result.bytes();
        if let Some(old) = writer.slots.insert(id.seq, result) {
            self.result_bytes -= old.bytes();
        }
        self.changed.insert(id.writer);
    }

    /// Looks up a sequence number, and blocks it for good if it has no outcome. Does not delay the writer's expiry.
    pub fn status(&mut self, id: Revision, seq: u64) -> Lookup {
        let Some(writer) = self.writers.get_mut(&id) else { return Lookup::UnknownWriter };
        if seq < writer.lowest_unacked {
            return Lookup::Settled;
        }
        match writer.slots.get(&seq) {
            Some(Slot::Result { outcome, .. }) => return Lookup::Executed(*outcome),
            Some(Slot::Blocked) => return Lookup::NotApplied,
            None => {}
        }
        if writer.blocked_count() >= WRITER_WINDOW {
            return Lookup::TooManyBlocked;
        }
        let blocked = Slot::Blocked;
        self.result_bytes += blocked.bytes();
        writer.slots.insert(seq, blocked);
        self.changed.insert(id);
        Lookup::NotApplied
    }

    /// Returns the rows that changed since the last call. `None` means that the writer was removed.
    pub fn take_changed(&mut self) -> Vec<(Revision, Option<Bytes>)> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        changed.map(|id| (id, self.writers.get(&id).map(Writer::encode))).collect()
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
        self.result_bytes += writer.slots.values().map(Slot::bytes).sum::<u64>();
        self.writers.insert(id, writer);
        Ok(())
    }

    /// Disables a safety rule.
    #[cfg(test)]
    pub(crate) fn weaken(&mut self, rule: Weaken) {
        self.weakened = Weakened::by(rule);
    }
}

impl Writer {
    fn check(&self, id: &OpId, hash: RequestHash) -> Verdict {
        if id.seq < self.lowest_unacked {
            return Verdict::Rejected(Rejection::OpIdReused);
        }
        match self.slots.get(&id.seq) {
            Some(Slot::Result { hash: first, outcome }) if *first == hash => {
                Verdict::Replay(*outcome)
            }
            Some(_) => Verdict::Rejected(Rejection::OpIdReused),
            None => {
                let lowest = self.lowest_unacked.max(id.lowest_unacked);
                let is_inside = id.seq >= lowest && id.seq - lowest < WRITER_WINDOW;
                if is_inside { Verdict::Fresh } else { Verdict::Rejected(Rejection::OutsideWindow) }
            }
        }
    }

    fn blocked_count(&self) -> u64 {
        self.slots.values().filter(|slot| matches!(slot, Slot::Blocked)).count() as u64
    }

    fn encode(&self) -> Bytes {
        let slot_bytes: u64 = self.slots.values().map(Slot::bytes).sum();
        let header_bytes = ROW_HEADER_BYTES + self.owner.map_or(0, |owner| owner.0.len());
        let mut out =
            BytesMut::with_capacity(header_bytes + usize::try_from(slot_bytes).unwrap_or(0));
        out.put_u8(if self.owner.is_some() { OWNED_ROW_VERSION } else { ROW_VERSION });
        if let Some(owner) = self.owner {
            out.put_slice(&owner.0);
        }
        out.put_u64(self.last_used_ms);
        out.put_u64(self.lowest_unacked);
        // There are at most `2 * WRITER_WINDOW` slots.
        out.put_u32(u32::try_from(self.slots.len()).unwrap_or(u32::MAX));
        for (seq, slot) in &self.slots {
            out.put_u64(*seq);
            match slot {
                Slot::Blocked => out.put_u8(BLOCKED),
                Slot::Result { hash, outcome } => {
                    out.put_u8(RESULT);
                    out.put_u128(hash.0);
                    // The longest outcome has 51 bytes.
                    out.put_u8(u8::try_from(outcome.encoded_len()).unwrap_or(u8::MAX));
                    outcome.encode_into(&mut out);
                }
            }
        }
        out.freeze()
    }

    fn decode(mut bytes: Bytes) -> Result<Self, Undecodable> {
        let short = |_: TryGetError| Undecodable("writer");
        let owner = match bytes.try_get_u8().map_err(short)? {
            ROW_VERSION => None,
            OWNED_ROW_VERSION => Some(take_owner(&mut bytes)?),
            _ => return Err(Undecodable("writer version")),
        };
        let last_used_ms = bytes.try_get_u64().map_err(short)?;
        let lowest_unacked = bytes.try_get_u64().map_err(short)?;
        let mut slots = BTreeMap::new();
        for _ in 0..bytes.try_get_u32().map_err(short)? {
            let seq = bytes.try_get_u64().map_err(short)?;
            let slot = match bytes.try_get_u8().map_err(short)? {
                BLOCKED => Slot::Blocked,
                RESULT => {
                    let hash = RequestHash(bytes.try_get_u128().map_err(short)?);
                    let length = usize::from(bytes.try_get_u8().map_err(short)?);
                    if bytes.len() < length {
                        return Err(Undecodable("writer"));
                    }
                    Slot::Result { hash, outcome: Outcome::decode(bytes.split_to(length))? }
                }
                _ => return Err(Undecodable("writer slot kind")),
            };
            if slots.insert(seq, slot).is_some() {
                return Err(Undecodable("duplicate sequence number in a writer row"));
            }
        }
        if bytes.has_remaining() {
            return Err(Undecodable("writer"));
        }
        Ok(Self { owner, last_used_ms, lowest_unacked, slots })
    }
}

#[cfg(test)]
mod tests;
