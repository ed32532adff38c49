//! The outcome of an operation. It is returned to the proposer and, for a mutation with an operation id, stored with
//! that id (W3). Pure.
//!
//! ```text
//! outcome     0 u8: done | version u64 | point
//!             1 u8: precondition failed | exists u8 | current version u64
//!             2 u8: the shard is not in this group, or does not own the key
//!             3 u8: the operation id was used for another request, or is settled
//!             4 u8: unknown writer
//!             5 u8: the operation id is outside the writer's window
//!             6 u8: the writer table is full
//!             7 u8: incremented or purged | number i64 | point
//!             8 u8: out of bounds | number i64 | point
//!             9 u8: the value is not a number | point
//!             10 u8: status | point | status
//!             11 u8: fenced
//!             12 u8: the writer or lease has another owner
//!             13 u8: the lease has ended
//!             14 u8: the lease table is full
//!             15 u8: the writer table is full, and no writer is idle
//!             16 u8: the stored outcomes are at their limit, and no writer is idle
//!             17 u8: transacted | point | message Report
//!             18 u8: blocked | flags u8 (2: takes a lock, 1: holds locks) | token u32
//!             19 u8: conflict | point
//!             20 u8: the transaction has committed, but is not finished
//!             21 u8: the intents are at their limit
//!             22 u8: the key has a lease
//!             23 u8: the request ids are at their limit
//!             24 u8: the request id is older than a restore
//! point       revision u64 | epoch u64 | shard time ms u64
//! status      0 u8: applied | version u64 | revision u64 | has number u8 | number i64
//!             1 u8: the condition failed
//!             2 u8: not applied
//!             3 u8: settled, the outcome is no longer stored
//!             4 u8: the writer was closed or has expired
//! ```
//!
//! Integers are big-endian. Outcomes are stored in writer tables, so a new layout needs a new kind.

mod report;

use std::sync::Arc;

use annulus_types::{Epoch, Revision, Token};
use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use prost::Message as _;

pub use self::report::Report;

/// Stored bytes that cannot be decoded, with the name of the part that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode {0}")]
pub struct Undecodable(pub &'static str);

impl From<TryGetError> for Undecodable {
    fn from(_: TryGetError) -> Self {
        Self("a truncated record")
    }
}

impl From<prost::DecodeError> for Undecodable {
    fn from(_: prost::DecodeError) -> Self {
        Self("a protobuf message")
    }
}

/// The state of a shard right after an operation, as reported in the receipt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Point {
    /// The shard's revision, including the operation's own change.
    pub revision: Revision,
    pub epoch: Epoch,
    pub shard_time_ms: u64,
}

/// The status of a mutation, as returned by `OpStatus`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MutationStatus {
    /// The mutation took effect, or had nothing to change.
    Applied {
        /// The key's version after the mutation, as in [`Outcome::Done`].
        version: Revision,
        /// The shard's revision after the mutation.
        revision: Revision,
        /// The sum of an increment, or the number of keys that a purge deleted.
        number: Option<i64>,
    },
    /// The mutation's condition failed, and nothing changed.
    Failed,
    /// The mutation was not applied, and will be rejected from now on.
    NotApplied,
    /// The client acknowledged the outcome, so it is no longer stored.
    Settled,
    /// The writer (client session) was closed, expired or evicted. The mutation can no longer be applied, but may have been.
    WriterExpired,
}

/// The result of applying an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation took effect, or had nothing to change.
    Done {
        /// The key's new version, or 0 if it does not exist. For a batch, the version of every key that it set. For
        /// `OpenWriter` it is the writer's id, or 0 before state machine version 7, where `revision` is that id.
        version: Revision,
        /// The shard's revision after the operation.
        revision: Revision,
        epoch: Epoch,
        shard_time_ms: u64,
    },
    /// A precondition does not hold. A batch reports the first one that failed.
    PreconditionFailed {
        /// The key's version, or `None` if it does not exist.
        current: Option<Revision>,
    },
    /// The shard is not in this group, or does not own the key.
    NotHere,
    /// The operation id was used for another request, was already acknowledged, or was blocked by a status query.
    OpIdReused,
    /// The writer (client session) was closed, has expired or was never opened.
    WriterExpired,
    /// The sequence number is outside the range that the writer (client session) may currently use.
    OutsideWindow,
    /// The shard cannot hold more writers (client sessions). Only up to state machine version 3.
    WritersFull,
    /// The shard cannot hold more writers, and all that could make room were used too recently.
    WritersActive,
    /// The shard cannot store more outcomes, and its writers were used too recently to make room.
    ResultsFull,
    /// An increment or a purge succeeded.
    Counted {
        /// The sum, or the number of purged keys.
        number: i64,
        /// The shard's state afterwards. For an increment, its revision is also the key's new version.
        at: Point,
    },
    /// The sum would be out of bounds or overflow an `i64`.
    OutOfBounds {
        /// The unchanged number.
        number: i64,
        at: Point,
    },
    /// The key's value is not a number.
    NotANumber { at: Point },
    /// The result of a status query about another mutation.
    Status { status: MutationStatus, at: Point },
    /// The lock of the mutation's fence does not have the fencing token as its version.
    Fenced,
    /// The writer (client session) or lease belongs to another user.
    Forbidden,
    /// The lease belongs to this shard and has ended.
    LeaseEnded,
    /// The shard cannot hold more leases.
    LeasesFull,
    /// A transaction or a `Prepare` was evaluated.
    Transacted { report: Arc<Report>, at: Point },
    /// The token is locked, and the leader proposes the operation again once it is free. Operations that would lock it
    /// again go last. An attempt that holds other locks does not wait for a slow lock, and gets this as its reply (T3).
    Blocked { takes_lock: bool, holds_locks: bool, token: Token },
    /// The token is locked by an attempt with a higher priority (T3).
    Conflict { at: Point },
    /// The transaction has committed, but a participant may not have its writes yet (T4).
    Unfinished,
    /// The group cannot hold more intents.
    IntentsFull,
    /// The key's lease decides when it ends, so it cannot have a TTL.
    HasLease,
    /// The shard cannot store more request ids for now.
    RequestIdsFull,
    /// The request id was used before a restore, which may have undone its write.
    HistoryLost,
}

const DONE: u8 = 0;
const PRECONDITION_FAILED: u8 = 1;
const NOT_HERE: u8 = 2;
const OP_ID_REUSED: u8 = 3;
const WRITER_EXPIRED: u8 = 4;
const OUTSIDE_WINDOW: u8 = 5;
const WRITERS_FULL: u8 = 6;
const COUNTED: u8 = 7;
const OUT_OF_BOUNDS: u8 = 8;
const NOT_A_NUMBER: u8 = 9;
const STATUS: u8 = 10;
const FENCED: u8 = 11;
const FORBIDDEN: u8 = 12;
const LEASE_ENDED: u8 = 13;
const LEASES_FULL: u8 = 14;
const WRITERS_ACTIVE: u8 = 15;
const RESULTS_FULL: u8 = 16;
const TRANSACTED: u8 = 17;
pub(crate) const BLOCKED: u8 = 18;
const CONFLICT: u8 = 19;
const UNFINISHED: u8 = 20;
const INTENTS_FULL: u8 = 21;
const HAS_LEASE: u8 = 22;
const REQUEST_IDS_FULL: u8 = 23;
const HISTORY_LOST: u8 = 24;

const POINT_BYTES: usize = 24;

impl Point {
    fn encode_into(self, out: &mut BytesMut) {
        out.put_u64(self.revision.0);
        out.put_u64(self.epoch.0);
        out.put_u64(self.shard_time_ms);
    }

    fn take(bytes: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self {
            revision: Revision(bytes.try_get_u64()?),
            epoch: Epoch(bytes.try_get_u64()?),
            shard_time_ms: bytes.try_get_u64()?,
        })
    }
}

impl MutationStatus {
    fn encode_into(self, out: &mut BytesMut) {
        match self {
            Self::Applied { version, revision, number } => {
                out.put_u8(0);
                out.put_u64(version.0);
                out.put_u64(revision.0);
                out.put_u8(u8::from(number.is_some()));
                out.put_i64(number.unwrap_or_default());
            }
            Self::Failed => out.put_u8(1),
            Self::NotApplied => out.put_u8(2),
            Self::Settled => out.put_u8(3),
            Self::WriterExpired => out.put_u8(4),
        }
    }

    fn take(bytes: &mut Bytes) -> Result<Self, Undecodable> {
        match bytes.try_get_u8()? {
            0 => {
                let version = Revision(bytes.try_get_u64()?);
                let revision = Revision(bytes.try_get_u64()?);
                let has_number = bytes.try_get_u8()? == 1;
                let number = bytes.try_get_i64()?;
                Ok(Self::Applied { version, revision, number: has_number.then_some(number) })
            }
            1 => Ok(Self::Failed),
            2 => Ok(Self::NotApplied),
            3 => Ok(Self::Settled),
            4 => Ok(Self::WriterExpired),
            _ => Err(Undecodable("mutation status")),
        }
    }
}

impl Outcome {
    #[must_use]
    pub fn done(version: Revision, at: Point) -> Self {
        let Point { revision, epoch, shard_time_ms } = at;
        Self::Done { version, revision, epoch, shard_time_ms }
    }

    /// The id of the attempt, if this is the outcome of a committed transaction.
    pub(crate) fn committed_by(&self) -> Option<u64> {
        let Self::Transacted { report, .. } = self else { return None };
        report.failure.is_none().then_some(report.attempt)
    }

    /// The state of the shard for the receipt. `None` if the operation was rejected.
    pub(crate) fn point(&self) -> Option<Point> {
        match *self {
            Self::Done { revision, epoch, shard_time_ms, .. } => {
                Some(Point { revision, epoch, shard_time_ms })
            }
            Self::Counted { at, .. }
            | Self::OutOfBounds { at, .. }
            | Self::NotANumber { at }
            | Self::Transacted { at, .. }
            | Self::Conflict { at }
            | Self::Status { at, .. } => Some(at),
            Self::PreconditionFailed { .. }
            | Self::NotHere
            | Self::OpIdReused
            | Self::WriterExpired
            | Self::OutsideWindow
            | Self::WritersFull
            | Self::WritersActive
            | Self::ResultsFull
            | Self::Fenced
            | Self::Forbidden
            | Self::LeaseEnded
            | Self::LeasesFull
            | Self::Blocked { .. }
            | Self::Unfinished
            | Self::IntentsFull
            | Self::RequestIdsFull
            | Self::HistoryLost
            | Self::HasLease => None,
        }
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.encoded_len());
        self.encode_into(&mut out);
        out.freeze()
    }

    #[must_use]
    pub fn encoded_len(&self) -> usize {
        1 + match self {
            Self::Done { .. } | Self::Counted { .. } | Self::OutOfBounds { .. } => 8 + POINT_BYTES,
            Self::PreconditionFailed { .. } => 9,
            Self::NotHere
            | Self::OpIdReused
            | Self::WriterExpired
            | Self::OutsideWindow
            | Self::WritersFull
            | Self::WritersActive
            | Self::ResultsFull
            | Self::Fenced
            | Self::Forbidden
            | Self::LeaseEnded
            | Self::LeasesFull
            | Self::Unfinished
            | Self::IntentsFull
            | Self::RequestIdsFull
            | Self::HistoryLost
            | Self::HasLease => 0,
            Self::Blocked { .. } => 5,
            Self::Transacted { report, .. } => {
                let length = report.encoded_len();
                POINT_BYTES + prost::length_delimiter_len(length) + length
            }
            Self::NotANumber { .. } | Self::Conflict { .. } => POINT_BYTES,
            Self::Status { status: MutationStatus::Applied { .. }, .. } => POINT_BYTES + 26,
            Self::Status { .. } => POINT_BYTES + 1,
        }
    }

    /// Appends the encoding to `out`.
    pub(crate) fn encode_into(&self, out: &mut BytesMut) {
        match *self {
            Self::Done { version, revision, epoch, shard_time_ms } => {
                out.put_u8(DONE);
                out.put_u64(version.0);
                Point { revision, epoch, shard_time_ms }.encode_into(out);
            }
            Self::PreconditionFailed { current } => {
                out.put_u8(PRECONDITION_FAILED);
                out.put_u8(u8::from(current.is_some()));
                out.put_u64(current.unwrap_or_default().0);
            }
            Self::NotHere => out.put_u8(NOT_HERE),
            Self::OpIdReused => out.put_u8(OP_ID_REUSED),
            Self::WriterExpired => out.put_u8(WRITER_EXPIRED),
            Self::OutsideWindow => out.put_u8(OUTSIDE_WINDOW),
            Self::WritersFull => out.put_u8(WRITERS_FULL),
            Self::WritersActive => out.put_u8(WRITERS_ACTIVE),
            Self::ResultsFull => out.put_u8(RESULTS_FULL),
            Self::Fenced => out.put_u8(FENCED),
            Self::Forbidden => out.put_u8(FORBIDDEN),
            Self::LeaseEnded => out.put_u8(LEASE_ENDED),
            Self::LeasesFull => out.put_u8(LEASES_FULL),
            Self::Unfinished => out.put_u8(UNFINISHED),
            Self::IntentsFull => out.put_u8(INTENTS_FULL),
            Self::HasLease => out.put_u8(HAS_LEASE),
            Self::RequestIdsFull => out.put_u8(REQUEST_IDS_FULL),
            Self::HistoryLost => out.put_u8(HISTORY_LOST),
            Self::Transacted { ref report, at } => {
                out.put_u8(TRANSACTED);
                at.encode_into(out);
                report.encode_length_delimited(out).expect("the buffer grows as needed");
            }
            Self::Blocked { takes_lock, holds_locks, token } => {
                out.put_slice(&[BLOCKED, 2 * u8::from(takes_lock) + u8::from(holds_locks)]);
                out.put_u32(token.0);
            }
            Self::Conflict { at } => {
                out.put_u8(CONFLICT);
                at.encode_into(out);
            }
            Self::Counted { number, at } => {
                out.put_u8(COUNTED);
                out.put_i64(number);
                at.encode_into(out);
            }
            Self::OutOfBounds { number, at } => {
                out.put_u8(OUT_OF_BOUNDS);
                out.put_i64(number);
                at.encode_into(out);
            }
            Self::NotANumber { at } => {
                out.put_u8(NOT_A_NUMBER);
                at.encode_into(out);
            }
            Self::Status { status, at } => {
                out.put_u8(STATUS);
                at.encode_into(out);
                status.encode_into(out);
            }
        }
    }

    /// Fails on truncated input, trailing bytes and unknown kinds.
    pub fn decode(mut bytes: Bytes) -> Result<Self, Undecodable> {
        let outcome = match bytes.try_get_u8()? {
            DONE => {
                let version = Revision(bytes.try_get_u64()?);
                Self::done(version, Point::take(&mut bytes)?)
            }
            PRECONDITION_FAILED => {
                let exists = bytes.try_get_u8()? == 1;
                let version = Revision(bytes.try_get_u64()?);
                Self::PreconditionFailed { current: exists.then_some(version) }
            }
            NOT_HERE => Self::NotHere,
            OP_ID_REUSED => Self::OpIdReused,
            WRITER_EXPIRED => Self::WriterExpired,
            OUTSIDE_WINDOW => Self::OutsideWindow,
            WRITERS_FULL => Self::WritersFull,
            WRITERS_ACTIVE => Self::WritersActive,
            RESULTS_FULL => Self::ResultsFull,
            FENCED => Self::Fenced,
            FORBIDDEN => Self::Forbidden,
            LEASE_ENDED => Self::LeaseEnded,
            LEASES_FULL => Self::LeasesFull,
            UNFINISHED => Self::Unfinished,
            INTENTS_FULL => Self::IntentsFull,
            HAS_LEASE => Self::HasLease,
            REQUEST_IDS_FULL => Self::RequestIdsFull,
            HISTORY_LOST => Self::HistoryLost,
            TRANSACTED => Self::Transacted {
                at: Point::take(&mut bytes)?,
                report: Arc::new(Report::decode_length_delimited(&mut bytes)?),
            },
            BLOCKED => {
                let (flags, token) = (bytes.try_get_u8()?, Token(bytes.try_get_u32()?));
                Self::Blocked { takes_lock: flags & 2 != 0, holds_locks: flags & 1 != 0, token }
            }
            CONFLICT => Self::Conflict { at: Point::take(&mut bytes)? },
            COUNTED => {
                let number = bytes.try_get_i64()?;
                Self::Counted { number, at: Point::take(&mut bytes)? }
            }
            OUT_OF_BOUNDS => {
                let number = bytes.try_get_i64()?;
                Self::OutOfBounds { number, at: Point::take(&mut bytes)? }
            }
            NOT_A_NUMBER => Self::NotANumber { at: Point::take(&mut bytes)? },
            STATUS => {
                let at = Point::take(&mut bytes)?;
                Self::Status { status: MutationStatus::take(&mut bytes)?, at }
            }
            _ => return Err(Undecodable("outcome kind")),
        };
        if bytes.has_remaining() { Err(Undecodable("outcome")) } else { Ok(outcome) }
    }
}
