//! Assigns sequence numbers to mutations and tracks which are acknowledged. Pure: the caller opens and closes the
//! writers.
//!
//! A shard deduplicates mutations by writer and sequence number (W3). A client has one open writer per shard. Each
//! mutation carries `lowest_unacked`, which lets the shard discard the results of lower numbers. A number therefore
//! stays *open* until its call has a result.
//!
//! If a call ends with an unknown outcome, the caller gets its id and may look it up later, so the shard must keep the
//! result. The writer is then *retired*: it takes no new mutations, those in flight keep their `lowest_unacked`, and
//! the next call opens a new writer. The old one stays until it expires or is evicted. This is cheap as long as
//! unknown outcomes are rare.
//!
//! A dropped call has no result either, but nobody holds its id. Its number is acknowledged as usual, and the shard
//! rejects the mutation if it arrives after that.
//!
//! Calls wait when the window ([`WRITER_WINDOW`] numbers from the lowest open one) is full. A second writer would not
//! help: the shard is the bottleneck by then, and each writer takes space in its table.
//!
//! # Invariants
//!
//! - A writer assigns each number once, in order, starting at 1.
//! - Every ticket satisfies `lowest_unacked <= seq < lowest_unacked + window`.
//! - `lowest_unacked` never passes a number that is open or has an unknown outcome.
//! - One call opens a shard's writer while the others wait for it to succeed, fail or time out. A duplicate open only
//!   costs an idle writer, and the later writer is used.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::limits::WRITER_WINDOW;
use annulus_types::{Revision, ShardId, Token};

/// A sequence number reserved for one mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ticket {
    /// The shard that the writer was opened in.
    pub(crate) shard: ShardId,
    pub(crate) writer: Revision,
    pub(crate) seq: u64,
    /// The client has the results of all sequence numbers below this one. Retries reuse the value, which stays true and
    /// keeps `seq` within the window.
    pub(crate) lowest_unacked: u64,
}

/// The next step for a call that wants to send a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Send the mutation with this sequence number.
    Go(Ticket),
    /// Wait, because another call is opening a writer or too many sequence numbers are unacknowledged.
    Wait,
    /// Open a writer, then call [`Writers::opened`] or [`Writers::not_opened`].
    Open,
}

/// How the call that reserved a sequence number ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The call has a result or was dropped.
    Settled,
    /// The outcome is unknown, and the caller may look it up later.
    InDoubt,
    /// The shard no longer knows the writer.
    Expired,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Slot {
    Opening,
    Open(Writer),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Writer {
    id: Revision,
    /// A key hash that belongs to the writer's shard, used to route the close request.
    token: Token,
    next_seq: u64,
    open: BTreeSet<u64>,
}

impl Writer {
    fn lowest_unacked(&self) -> u64 {
        self.open.first().copied().unwrap_or(self.next_seq)
    }
}

/// The client's current writer (deduplication session) in each shard.
#[derive(Debug)]
pub(crate) struct Writers {
    slots: BTreeMap<ShardId, Slot>,
    window: u64,
}

impl Default for Writers {
    fn default() -> Self {
        Self { slots: BTreeMap::new(), window: WRITER_WINDOW }
    }
}

impl Writers {
    /// Tries to reserve a sequence number for a mutation in `shard`.
    pub(crate) fn admit(&mut self, shard: ShardId) -> Admission {
        match self.slots.get_mut(&shard) {
            None => {
                self.slots.insert(shard, Slot::Opening);
                Admission::Open
            }
            Some(Slot::Opening) => Admission::Wait,
            Some(Slot::Open(writer)) => {
                let (seq, lowest_unacked) = (writer.next_seq, writer.lowest_unacked());
                if seq - lowest_unacked >= self.window {
                    return Admission::Wait;
                }
                writer.next_seq += 1;
                writer.open.insert(seq);
                Admission::Go(Ticket { shard, writer: writer.id, seq, lowest_unacked })
            }
        }
    }

    /// Registers a writer that was requested for shard `asked` and opened in shard `opened`. Returns the first ticket,
    /// so that the call that opened the writer goes first.
    ///
    /// The shards differ if the routes are stale. Later calls for `asked` then open more writers until the routes are
    /// refreshed, which only costs idle writers.
    pub(crate) fn opened(
        &mut self,
        asked: ShardId,
        opened: ShardId,
        id: Revision,
        token: Token,
    ) -> Ticket {
        self.not_opened(asked);
        let writer = Writer { id, token, next_seq: 2, open: BTreeSet::from([1]) };
        // This replaces any previous writer of the shard, which then takes no new mutations.
        self.slots.insert(opened, Slot::Open(writer));
        Ticket { shard: opened, writer: id, seq: 1, lowest_unacked: 1 }
    }

    /// Describes what a call waits for after [`Admission::Wait`].
    pub(crate) fn obstacle(&self, shard: ShardId) -> String {
        let limit = match self.slots.get(&shard) {
            Some(Slot::Open(_)) => format!(
                ", which is at its limit of {} unacknowledged writes; keep fewer writes in flight",
                self.window
            ),
            Some(Slot::Opening) | None => String::new(),
        };
        format!("waiting for the shard's writer{limit}")
    }

    /// Abandons the attempt to open a writer for `shard`, so that another call can try.
    pub(crate) fn not_opened(&mut self, shard: ShardId) {
        if self.slots.get(&shard) == Some(&Slot::Opening) {
            self.slots.remove(&shard);
        }
    }

    /// Releases a sequence number and returns whether waiting calls may proceed. Ignores tickets of replaced writers.
    pub(crate) fn finish(&mut self, ticket: &Ticket, fate: Fate) -> bool {
        let Some(Slot::Open(writer)) = self.slots.get_mut(&ticket.shard) else { return false };
        if writer.id != ticket.writer {
            return false;
        }
        match fate {
            Fate::Settled => {
                let before = writer.lowest_unacked();
                writer.open.remove(&ticket.seq);
                writer.lowest_unacked() > before
            }
            Fate::InDoubt | Fate::Expired => {
                self.slots.remove(&ticket.shard);
                true
            }
        }
    }

    /// Removes the writers with no mutation in flight, and returns the key hash and id needed to close each one.
    pub(crate) fn take_idle(&mut self) -> Vec<(Token, Revision)> {
        let mut idle = Vec::new();
        self.slots.retain(|_, slot| match slot {
            Slot::Open(writer) if writer.open.is_empty() => {
                idle.push((writer.token, writer.id));
                false
            }
            Slot::Open(_) | Slot::Opening => true,
        });
        idle
    }
}

#[cfg(test)]
mod tests;
