//! Lets the leader read the old rows of puts for all replicas (W9).
//!
//! A put needs the length, deadline and lease of the row that it replaces. While a group's puts often miss the key
//! cache, its leader looks these up before it proposes an entry, and sends them as *hints*. The caches of replicas
//! differ, so it also sends what its own cache knows. There is one hint per operation, with big-endian integers:
//!
//! ```text
//! 0 u8: no hint
//! 1 u8: the key does not exist
//! 2 u8 | value length u32
//! 3 u8 | value length u32 | deadline ms u64
//! 4 u8 | value length u32 | lease token u32 | lease revision u64
//! ```
//!
//! # Invariants
//!
//! - An entry has the same result with and without correct hints. Malformed hints are ignored.
//! - Only a plain put sees a hint, so a corrupt leader cannot decide a condition for the others. A key that any other
//!   operation needs is loaded as usual, and a hint never enters the key cache.
//! - An entry with an append or a range guard uses no hints, because those search all keys that it has loaded.

use std::sync::Arc;

use annulus_engine::EngineError;
use annulus_raft::Operation;
use annulus_raft::machine::HintLookup;
use annulus_types::Revision;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::ShardMachine;
use super::load::{key_state_of, peek_rows, read_rows, row_key};
use super::phantoms::part_with_ranges;
use crate::editor::KeyState;
use crate::operation::{Identified, Op, Owned, Requested};
use crate::outcome::Undecodable;
use crate::stored::LeaseKey;

const UNKNOWN: u8 = 0;
const ABSENT: u8 = 1;
const PLAIN: u8 = 2;
const WITH_DEADLINE: u8 = 3;
const WITH_LEASE: u8 = 4;

/// The most keys that are looked up in the engine's memory on a runtime thread.
const MAX_PEEKED_KEYS: usize = 256;
/// A lookup checks its time after this many reads, which the engine performs together.
const KEYS_PER_READ: usize = 32;
/// The miss rate covers about this many puts.
const RECENT_PUTS: u32 = 256;

/// The state of a put's key before the entry, if it is known. A decoded hint has no version and no number.
pub(super) type Hint = Option<Option<KeyState>>;

/// How often the recent puts of a group missed the key cache.
#[derive(Default)]
pub(super) struct MissRate {
    puts: u32,
    misses: u32,
}

impl MissRate {
    pub(super) fn record(&mut self, is_miss: bool) {
        if self.puts == RECENT_PUTS {
            (self.puts, self.misses) = (self.puts / 2, self.misses / 2);
        }
        self.puts += 1;
        self.misses += u32::from(is_miss);
    }

    /// Whether the leader sends hints. They cost it a little for every put, and save two reads for every miss.
    fn wants_hints(&self) -> bool {
        self.misses * 16 > self.puts
    }
}

/// A put whose key is not in the key cache.
struct MissedPut {
    row_key: Bytes,
    /// The position of the operation in the entry.
    position: usize,
}

impl AsRef<[u8]> for MissedPut {
    fn as_ref(&self) -> &[u8] {
        &self.row_key
    }
}

impl ShardMachine {
    /// Looks up the hints for `operations` as far as that needs no disk. A failed read is left for apply to report.
    pub(super) fn start_lookup(&self, operations: &[Operation]) -> Option<HintLookup> {
        let (mut hints, mut missed) = self.cached_hints(operations)?;
        // Sorted lookups have better locality in the engine.
        missed.sort_unstable_by(|one, other| one.row_key.cmp(&other.row_key));
        let first = &missed[..missed.len().min(MAX_PEEKED_KEYS)];
        let peeked = peek_rows(self.shards.engine.as_ref(), first, fill(&mut hints)).ok()?;
        if peeked == missed.len() {
            return encode(&hints).map(HintLookup::Done);
        }
        let engine = Arc::clone(&self.shards.engine);
        Some(HintLookup::Blocking(Box::new(move |has_time: &dyn Fn() -> bool| {
            for puts in missed[peeked..].chunks(KEYS_PER_READ).take_while(|_| has_time()) {
                read_rows(engine.as_ref(), puts, fill(&mut hints)).ok()?;
            }
            encode(&hints)
        })))
    }

    /// The hints that the key cache has and the puts that it misses, or `None` if the entry gets no hints.
    fn cached_hints(&self, operations: &[Operation]) -> Option<(Vec<Hint>, Vec<MissedPut>)> {
        // Apply holds the lock while it reads from disk, and its entry would make the hints stale.
        let applied = self.applied.try_lock().filter(|applied| applied.misses.wants_hints())?;
        let (mut hints, mut missed) = (vec![None; operations.len()], Vec::new());
        for (position, Operation { shard, body }) in operations.iter().enumerate() {
            match (unwrapped(body.clone()), applied.states.get(shard)) {
                (Some(Op::Put(put)), Some(state)) => {
                    let key = row_key(state.head.prefix, put.namespace, &put.key);
                    match self.shards.cached_state(&key, false) {
                        Some(cached) => hints[position] = Some(Some(cached)),
                        None => missed.push(MissedPut { row_key: key.bytes, position }),
                    }
                }
                (Some(op), _) if searches_keys(&op) => return None,
                _ => {}
            }
        }
        Some((hints, missed))
    }
}

/// Returns a function that turns the old row of a put into its hint.
fn fill(hints: &mut [Hint]) -> impl FnMut(&MissedPut, Option<Bytes>) -> Result<(), EngineError> {
    move |put, stored| {
        hints[put.position] = Some(key_state_of(stored, false)?);
        Ok(())
    }
}

/// An operation without its user and its operation id.
fn unwrapped(mut encoded: Bytes) -> Option<Op> {
    loop {
        match Op::decode(encoded).ok()? {
            Op::Owned(Owned { body, .. })
            | Op::Identified(Identified { body, .. })
            | Op::Requested(Requested { body, .. }) => encoded = body,
            op => return Some(op),
        }
    }
}

/// Whether `op` searches the keys that its entry has loaded.
pub(super) fn searches_keys(op: &Op) -> bool {
    matches!(op.unfenced(), Op::Append(_)) || part_with_ranges(op).is_some()
}

/// Returns `None` if no hint is known.
fn encode(hints: &[Hint]) -> Option<Bytes> {
    if hints.iter().all(Option::is_none) {
        return None;
    }
    let mut out = BytesMut::with_capacity(5 * hints.len());
    for hint in hints {
        let Some(Some(KeyState { value_bytes, deadline_ms, lease, .. })) = *hint else {
            out.put_u8(if hint.is_some() { ABSENT } else { UNKNOWN });
            continue;
        };
        let value_bytes = u32::try_from(value_bytes).ok()?;
        if let Some(lease) = lease {
            out.put_u8(WITH_LEASE);
            out.put_u32(value_bytes);
            out.put_slice(&lease.encode());
        } else if deadline_ms != 0 {
            out.put_u8(WITH_DEADLINE);
            out.put_u32(value_bytes);
            out.put_u64(deadline_ms);
        } else {
            out.put_u8(PLAIN);
            out.put_u32(value_bytes);
        }
    }
    Some(out.freeze())
}

/// Fails unless `input` has exactly `count` hints.
pub(super) fn decode(mut input: &[u8], count: usize) -> Result<Vec<Hint>, Undecodable> {
    let mut hints = Vec::with_capacity(count);
    for _ in 0..count {
        hints.push(match input.try_get_u8()? {
            UNKNOWN => None,
            ABSENT => Some(None),
            kind @ (PLAIN | WITH_DEADLINE | WITH_LEASE) => Some(Some(KeyState {
                version: Revision(0),
                value_bytes: input.try_get_u32()?.into(),
                number: None,
                deadline_ms: if kind == WITH_DEADLINE { input.try_get_u64()? } else { 0 },
                lease: if kind == WITH_LEASE { Some(LeaseKey::decode(&mut input)?) } else { None },
            })),
            _ => return Err(Undecodable("hint kind")),
        });
    }
    if input.is_empty() { Ok(hints) } else { Err(Undecodable("hints")) }
}
