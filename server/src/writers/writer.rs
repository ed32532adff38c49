//! One writer's stored outcomes, and its row in part 1 of the shard's record, keyed by its id:
//!
//! ```text
//! writer   version u8 = 1 | last used ms u64 | lowest unacked u64 | slots u32 | slot..., ordered by seq
//!          version u8 = 2 | owner 16 bytes | the fields of version 1
//! slot     seq u64 | 0 u8: blocked
//!          seq u64 | 1 u8 | hash 16 bytes | length u8 | outcome
//!          seq u64 | 2 u8 | hash 16 bytes | length u16 | outcome of more than 255 bytes
//! ```
//!
//! Integers are big-endian, and outcomes are encoded as in [`crate::outcome`].

use std::collections::VecDeque;

use annulus_types::Owner;
use annulus_types::limits::WRITER_WINDOW;
use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};

use super::{OpId, Rejection, RequestHash, Verdict};
use crate::outcome::{Outcome, Undecodable};
use crate::stored::take_owner;

const ROW_VERSION: u8 = 1;
const OWNED_ROW_VERSION: u8 = 2;
const BLOCKED: u8 = 0;
const RESULT: u8 = 1;
const LONG_RESULT: u8 = 2;

/// The size of a writer's row without its owner and its per-sequence-number slots.
pub(super) const ROW_HEADER_BYTES: usize = 21;

/// The stored state of one sequence number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Slot {
    Result { hash: RequestHash, outcome: Outcome },
    Blocked,
}

impl Slot {
    /// The encoded size.
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Result { outcome, .. } => {
                let length = outcome.encoded_len() as u64;
                26 + length + u64::from(length > 255)
            }
            Self::Blocked => 9,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Writer {
    pub(super) owner: Option<Owner>,
    pub(super) last_used_ms: u64,
    pub(super) lowest_unacked: u64,
    /// Ordered by sequence number. Most writers have one slot, for which a map would allocate 1 KiB.
    pub(super) slots: VecDeque<(u64, Slot)>,
}

impl Writer {
    pub(super) fn new(owner: Option<Owner>, now_ms: u64) -> Self {
        Self { owner, last_used_ms: now_ms, lowest_unacked: 1, slots: VecDeque::new() }
    }

    fn find(&self, seq: u64) -> Result<usize, usize> {
        self.slots.binary_search_by_key(&seq, |(seq, _)| *seq)
    }

    pub(super) fn slot(&self, seq: u64) -> Option<&Slot> {
        self.find(seq).ok().map(|index| &self.slots[index].1)
    }

    /// Stores a slot and returns the one that it replaces.
    pub(super) fn set(&mut self, seq: u64, slot: Slot) -> Option<Slot> {
        match self.find(seq) {
            Ok(index) => Some(std::mem::replace(&mut self.slots[index].1, slot)),
            Err(index) => {
                self.slots.reserve_exact(usize::from(self.slots.is_empty()));
                self.slots.insert(index, (seq, slot));
                None
            }
        }
    }

    /// Drops the slots below `lowest_unacked` and returns their encoded size.
    pub(super) fn settle(&mut self, lowest_unacked: u64) -> u64 {
        self.lowest_unacked = self.lowest_unacked.max(lowest_unacked);
        let settled = self.slots.partition_point(|(seq, _)| *seq < lowest_unacked);
        let bytes = self.slots.drain(..settled).map(|(_, slot)| slot.bytes()).sum();
        let needed = self.slots.len() + 1;
        if self.slots.capacity() > 4 * needed {
            self.slots.shrink_to(2 * needed);
        }
        bytes
    }

    /// The encoded size of all slots.
    pub(super) fn slot_bytes(&self) -> u64 {
        self.slots.iter().map(|(_, slot)| slot.bytes()).sum()
    }

    pub(super) fn check(&self, id: &OpId, hash: RequestHash) -> Verdict {
        if id.seq < self.lowest_unacked {
            return Verdict::Rejected(Rejection::OpIdReused);
        }
        match self.slot(id.seq) {
            Some(Slot::Result { hash: first, outcome }) if *first == hash => {
                Verdict::Replay(outcome.clone())
            }
            Some(_) => Verdict::Rejected(Rejection::OpIdReused),
            None => {
                let lowest = self.lowest_unacked.max(id.lowest_unacked);
                let is_inside = id.seq >= lowest && id.seq - lowest < WRITER_WINDOW;
                if is_inside { Verdict::Fresh } else { Verdict::Rejected(Rejection::OutsideWindow) }
            }
        }
    }

    pub(super) fn blocked_count(&self) -> u64 {
        self.slots.iter().filter(|(_, slot)| matches!(slot, Slot::Blocked)).count() as u64
    }

    pub(super) fn encode(&self) -> Bytes {
        let slot_bytes = self.slot_bytes();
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
                    // The longest outcome has about 2 KiB.
                    let length = outcome.encoded_len() as u64;
                    let (kind, length_bytes) =
                        if length > 255 { (LONG_RESULT, 2) } else { (RESULT, 1) };
                    out.put_u8(kind);
                    out.put_u128(hash.0);
                    out.put_uint(length, length_bytes);
                    outcome.encode_into(&mut out);
                }
            }
        }
        out.freeze()
    }

    pub(super) fn decode(mut bytes: Bytes) -> Result<Self, Undecodable> {
        let short = |_: TryGetError| Undecodable("writer");
        let owner = match bytes.try_get_u8().map_err(short)? {
            ROW_VERSION => None,
            OWNED_ROW_VERSION => Some(take_owner(&mut bytes)?),
            _ => return Err(Undecodable("writer version")),
        };
        let last_used_ms = bytes.try_get_u64().map_err(short)?;
        let lowest_unacked = bytes.try_get_u64().map_err(short)?;
        let mut writer = Self { lowest_unacked, ..Self::new(owner, last_used_ms) };
        for _ in 0..bytes.try_get_u32().map_err(short)? {
            let seq = bytes.try_get_u64().map_err(short)?;
            let slot = match bytes.try_get_u8().map_err(short)? {
                BLOCKED => Slot::Blocked,
                kind @ (RESULT | LONG_RESULT) => {
                    let hash = RequestHash(bytes.try_get_u128().map_err(short)?);
                    let length_bytes = if kind == RESULT { 1 } else { 2 };
                    let length = bytes.try_get_uint(length_bytes).map_err(short)? as usize;
                    if bytes.len() < length {
                        return Err(Undecodable("writer"));
                    }
                    Slot::Result { hash, outcome: Outcome::decode(bytes.split_to(length))? }
                }
                _ => return Err(Undecodable("writer slot kind")),
            };
            if writer.set(seq, slot).is_some() {
                return Err(Undecodable("duplicate sequence number in a writer row"));
            }
        }
        if bytes.has_remaining() {
            return Err(Undecodable("writer"));
        }
        Ok(writer)
    }
}
