//! A shard's table of request ids, which lets any caller repeat a mutation without a writer (W3).
//!
//! The table is in the engine, so that ids take no memory and cannot crowd out writers. Shard time is divided into
//! *periods*. A mutation is looked up in the current and the previous one, and older periods are trimmed.
//!
//! ```text
//! key suffix                         value
//! none                               version u8 = 1 | next trim ms u64 | periods u32 | (period u32 | bytes u64)...
//!                                    | the suffix of the last trimmed row of the first period, if any
//!                                    version u8 = 2 | generation u32 | last token u32 | marker balance i64
//!                                    | the fields of version 1
//! period u32 | token u32 | id u128   version u8 = 1 | request hash u128 | outcome
//!                                    version u8 = 2 | owner 16 bytes | the fields of version 1
//!                                    version u8 = 3 | generation u32 | a row of version 1 or 2
//! ```
//!
//! Each restore starts a new *generation*. A field that a layout lacks is 0. A [marker](crate::intents::Marker) is a row
//! like any other, whose outcome is `OpIdReused`. It cannot be refused, so it counts towards the budget of its home.
//!
//! # Invariants
//!
//! - A row is written in the batch of its mutation, and is kept for at least one period. A full period rejects new ids.
//! - A row of an earlier generation is neither executed again nor acknowledged, because its write may have been undone.
//! - The rows depend only on the log. All limits are fixed for a state machine version (W8).
//! - A shard without ids has no rows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_engine::key::{self, Prefix, TABLE_HEADER, Table};
use annulus_engine::{Batch, Engine, EngineError};
use annulus_runtime::blocking::in_place;
use annulus_types::features::ID_PACING_VERSION;
use annulus_types::{Error, ErrorKind, MayHaveApplied, Owner, Token};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::history::Allowance;
use crate::outcome::{Outcome, Undecodable};
use crate::stored::{may_use, take_owner, unreadable};
use crate::writers::RequestHash;

pub(crate) const PERIOD_MS: u64 = 10 * 60 * 1_000;
/// The part of a period's budget that is available from its start.
const BURST_BYTES: u64 = 64 * 1024 * 1024;
/// The part that is released evenly over the period, so that a shard is slowed down but never shut.
const PACED_BYTES: u64 = 64 * 1024 * 1024;
/// The routing key that got the previous id leaves this much of the paced part to other keys.
const RESERVED_BYTES: u64 = 64 * 1024;
/// The size of a row besides its value.
const ROW_OVERHEAD_BYTES: u64 = 32;
const MARKER_BYTES: i64 = 50;
/// The periods of all shards end at about the same time, so trimming is spread over this time, in steps.
const TRIM_SPAN_MS: u64 = PERIOD_MS / 2;
const TRIM_INTERVAL_MS: u64 = 1_000;
const MIN_TRIM_BYTES: u64 = 8 * 1024;
const HEAD_VERSION: u8 = 1;
const GENERATION_HEAD_VERSION: u8 = 2;
const ROW_VERSION: u8 = 1;
const OWNED_ROW_VERSION: u8 = 2;
const GENERATION_ROW_VERSION: u8 = 3;

/// The request id that stands for a caller's text. It must stay the same in all releases.
#[must_use]
pub fn id_of_text(text: &[u8]) -> u128 {
    RequestHash::of(text).0
}

/// Makes the error of one attempt describe all attempts with its request id, of which this node may know nothing.
///
/// Only a stored failure, or input that no attempt could have passed with, proves that none was applied. After
/// `OpIdReused`, the same steps may have committed in another order.
#[must_use]
pub fn across_attempts(error: Error) -> Error {
    let covers_all = match &error.kind {
        ErrorKind::PreconditionFailed { .. } | ErrorKind::Fenced { .. } => true,
        kind @ ErrorKind::BadRequest { .. } => !kind.is_prefix_full() && !kind.is_lease_ended(),
        _ => false,
    };
    if covers_all || error.may_have_applied != MayHaveApplied::No {
        return error;
    }
    Error { may_have_applied: MayHaveApplied::Unknown, ..error }
}

/// The row of a mutation that was executed.
pub(crate) struct Executed {
    pub(crate) generation: u32,
    pub(crate) owner: Option<Owner>,
    pub(crate) hash: RequestHash,
    pub(crate) outcome: Outcome,
}

impl Executed {
    /// The outcome of a later mutation with the same id.
    pub(crate) fn answer(
        self,
        caller: Option<Owner>,
        hash: RequestHash,
        generation: u32,
    ) -> Outcome {
        if !may_use(self.owner, caller) {
            Outcome::Forbidden
        } else if self.hash != hash {
            Outcome::OpIdReused
        } else if self.generation != generation {
            Outcome::HistoryLost
        } else {
            self.outcome
        }
    }

    fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(38 + self.outcome.encoded_len());
        if self.generation > 0 {
            out.put_u8(GENERATION_ROW_VERSION);
            out.put_u32(self.generation);
        }
        out.put_u8(if self.owner.is_some() { OWNED_ROW_VERSION } else { ROW_VERSION });
        if let Some(owner) = self.owner {
            out.put_slice(&owner.0);
        }
        out.put_u128(self.hash.0);
        self.outcome.encode_into(&mut out);
        out.freeze()
    }

    pub(crate) fn decode(mut row: Bytes) -> Result<Self, Undecodable> {
        let (mut version, mut generation) = (row.try_get_u8()?, 0);
        if version == GENERATION_ROW_VERSION {
            generation = row.try_get_u32()?;
            version = row.try_get_u8()?;
        }
        let owner = match version {
            ROW_VERSION => None,
            OWNED_ROW_VERSION => Some(take_owner(&mut row)?),
            _ => return Err(Undecodable("request id version")),
        };
        let hash = RequestHash(row.try_get_u128()?);
        Ok(Self { generation, owner, hash, outcome: Outcome::decode(row)? })
    }
}

/// The state machine's side of the table, which is its head row.
#[derive(Debug, Default)]
pub(crate) struct RequestIds {
    /// The size of the rows of each period that has any.
    periods: BTreeMap<u32, u64>,
    next_trim_ms: u64,
    /// Trimming continues after this key suffix, to skip the tombstones before it. Empty at the start of a period.
    trimmed: Bytes,
    generation: u32,
    /// The routing key's hash in the newest row.
    last_token: Token,
    /// For the newest period, the size of the markers that its ids have caused, minus that of the markers among its rows.
    marker_balance: i64,
    is_changed: bool,
    size: Arc<AtomicU64>,
}

fn period_of(shard_time_ms: u64) -> u32 {
    u32::try_from(shard_time_ms / PERIOD_MS).unwrap_or(u32::MAX)
}

/// When no lookup reads `period` any more.
fn unused_from_ms(period: u32) -> u64 {
    (u64::from(period) + 2) * PERIOD_MS
}

fn row_key(prefix: Prefix, period: u32, token: Token, id: u128) -> Bytes {
    let mut suffix = [0; 24];
    let mut out = &mut suffix[..];
    out.put_u32(period);
    out.put_u32(token.0);
    out.put_u128(id);
    key::table_row(prefix, Table::RequestIds, &suffix)
}

fn head_key(prefix: Prefix) -> Bytes {
    key::table_row(prefix, Table::RequestIds, &[])
}

impl RequestIds {
    pub(crate) fn load(engine: &dyn Engine, prefix: Prefix) -> Result<Self, EngineError> {
        let Some(row) = engine.get(&[&head_key(prefix)])?.pop().flatten() else {
            return Ok(Self::default());
        };
        let ids = Self::decode(row).map_err(unreadable)?;
        ids.size.store(ids.bytes(), Ordering::Relaxed);
        Ok(ids)
    }

    fn decode(mut row: Bytes) -> Result<Self, Undecodable> {
        let (generation, last_token, marker_balance) = match row.try_get_u8()? {
            HEAD_VERSION => (0, Token(0), 0),
            GENERATION_HEAD_VERSION => {
                (row.try_get_u32()?, Token(row.try_get_u32()?), row.try_get_i64()?)
            }
            _ => return Err(Undecodable("request id head version")),
        };
        let (next_trim_ms, mut periods) = (row.try_get_u64()?, BTreeMap::new());
        for _ in 0..row.try_get_u32()? {
            periods.insert(row.try_get_u32()?, row.try_get_u64()?);
        }
        let trimmed = Bytes::copy_from_slice(&row);
        Ok(Self {
            periods,
            next_trim_ms,
            trimmed,
            generation,
            last_token,
            marker_balance,
            ..Self::default()
        })
    }

    /// Adds the head to the engine batch if it has changed.
    pub(crate) fn store(&mut self, prefix: Prefix, batch: &mut Batch) {
        if !std::mem::take(&mut self.is_changed) {
            return;
        }
        self.size.store(self.bytes(), Ordering::Relaxed);
        if self.periods.is_empty() {
            // This is the state of a replica that finds no head.
            *self = Self { size: self.size(), ..Self::default() };
            return batch.delete(head_key(prefix));
        }
        let mut row = BytesMut::with_capacity(29 + 12 * self.periods.len() + self.trimmed.len());
        if self.generation == 0 && self.last_token == Token(0) && self.marker_balance == 0 {
            row.put_u8(HEAD_VERSION);
        } else {
            row.put_u8(GENERATION_HEAD_VERSION);
            row.put_u32(self.generation);
            row.put_u32(self.last_token.0);
            row.put_i64(self.marker_balance);
        }
        row.put_u64(self.next_trim_ms);
        row.put_u32(self.periods.len() as u32);
        for (period, bytes) in &self.periods {
            row.put_u32(*period);
            row.put_u64(*bytes);
        }
        row.put_slice(&self.trimmed);
        batch.put(head_key(prefix), row.freeze());
    }

    /// The size of the rows.
    pub(crate) fn bytes(&self) -> u64 {
        self.periods.values().sum()
    }

    /// A size that follows the table as entries are applied.
    pub(crate) fn size(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.size)
    }

    /// The engine keys under which an earlier mutation with this id may be stored.
    pub(crate) fn keys_of(
        &self,
        prefix: Prefix,
        token: Token,
        id: u128,
        now_ms: u64,
    ) -> Vec<Bytes> {
        let current = period_of(now_ms);
        let live = self.periods.range(current.saturating_sub(1)..);
        live.map(|(period, _)| row_key(prefix, *period, token, id)).collect()
    }

    pub(crate) fn generation(&self) -> u32 {
        self.generation
    }

    /// Marks all rows as older than a restore.
    pub(crate) fn start_generation(&mut self) {
        if !self.periods.is_empty() {
            self.generation = self.generation.wrapping_add(1);
            self.is_changed = true;
        }
    }

    /// Whether a new id for `token` must be refused, in an entry of this state machine version.
    pub(crate) fn is_full(&self, token: Token, now_ms: u64, version: u16) -> bool {
        let mut limit = BURST_BYTES;
        if version >= ID_PACING_VERSION {
            let released = PACED_BYTES * (now_ms % PERIOD_MS) / PERIOD_MS;
            let reserved = if token == self.last_token { RESERVED_BYTES } else { 0 };
            limit += released.saturating_sub(reserved);
        }
        self.spent(now_ms) >= limit
    }

    /// How much of the current period's budget is used.
    pub(crate) fn spent(&self, now_ms: u64) -> u64 {
        let bytes = self.periods.get(&period_of(now_ms));
        bytes.map_or(0, |bytes| bytes.saturating_add_signed(self.marker_balance))
    }

    /// Counts a mutation that was just executed, and returns the engine key and row to store for it.
    pub(crate) fn record(
        &mut self,
        prefix: Prefix,
        (token, id): (Token, u128),
        now_ms: u64,
        executed: &Executed,
    ) -> (Bytes, Bytes) {
        let (period, row) = (period_of(now_ms), executed.encode());
        if !self.periods.contains_key(&period) {
            self.marker_balance = 0;
        }
        *self.periods.entry(period).or_default() += row.len() as u64 + ROW_OVERHEAD_BYTES;
        self.is_changed = true;
        (row_key(prefix, period, token, id), row)
    }

    /// Notes that the row just recorded is an id of `token`, whose mutation leaves this many markers.
    pub(crate) fn note_id(&mut self, token: Token, markers: usize) {
        self.last_token = token;
        self.marker_balance += MARKER_BYTES * markers as i64;
    }

    /// Notes that the row just recorded is a marker.
    pub(crate) fn note_marker(&mut self) {
        self.marker_balance -= MARKER_BYTES;
    }

    /// When [`Self::expire`] next has work, on the shard's replicated clock.
    pub(crate) fn next_expiry_ms(&self) -> Option<u64> {
        let (first, _) = self.periods.first_key_value()?;
        Some(unused_from_ms(*first).max(self.next_trim_ms))
    }

    /// Takes the next step in trimming the oldest period, if one is due.
    pub(crate) fn expire(
        &mut self,
        engine: &dyn Engine,
        prefix: Prefix,
        now_ms: u64,
        allowance: &mut Allowance,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        if allowance.rows == 0 || self.next_expiry_ms().is_none_or(|due_ms| due_ms > now_ms) {
            return Ok(());
        }
        in_place(|| self.trim(engine, prefix, now_ms, allowance, batch))
    }

    fn trim(
        &mut self,
        engine: &dyn Engine,
        prefix: Prefix,
        now_ms: u64,
        allowance: &mut Allowance,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let mut oldest = self.periods.first_entry().expect("a trim is due");
        let (period, bytes) = (*oldest.key(), oldest.get_mut());
        let left_ms = (unused_from_ms(period) + TRIM_SPAN_MS).saturating_sub(now_ms);
        let mut step_bytes = (*bytes / (left_ms / TRIM_INTERVAL_MS).max(1)).max(MIN_TRIM_BYTES);
        let mut range = key::table_range(prefix, Table::RequestIds, &period.to_be_bytes());
        if !self.trimmed.is_empty() {
            range.start = key::after(&key::table_row(prefix, Table::RequestIds, &self.trimmed));
        }
        self.is_changed = true;
        let reader = engine.reader(std::slice::from_ref(&range));
        for row in reader.rows(range, false) {
            if step_bytes == 0 {
                self.next_trim_ms = now_ms + TRIM_INTERVAL_MS;
            }
            if step_bytes == 0 || allowance.rows == 0 {
                return Ok(());
            }
            let (name, row) = row?;
            // The name may share a buffer with the value, which the batch would then keep in memory.
            let name = Bytes::copy_from_slice(&name);
            let row_bytes = row.len() as u64 + ROW_OVERHEAD_BYTES;
            *bytes = bytes.saturating_sub(row_bytes);
            step_bytes = step_bytes.saturating_sub(row_bytes);
            allowance.rows -= 1;
            self.trimmed = name.slice(TABLE_HEADER..);
            batch.delete(name);
        }
        oldest.remove();
        self.trimmed = Bytes::new();
        Ok(())
    }

    /// Pretends that the current period has used up its burst.
    #[cfg(test)]
    pub(crate) fn fill(&mut self, now_ms: u64) {
        self.periods.insert(period_of(now_ms), BURST_BYTES);
    }
}
