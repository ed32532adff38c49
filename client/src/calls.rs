//! Request builders and their wire encoding, one module per kind of call. Routing and retries are in `client`.
//!
//! To add a call, copy `calls/incr.rs`, which also defines its `Client` and `Session` methods, and declare it here.
//!
//! A call with an invalid key or value is rejected before the first attempt. A malformed reply, such as a missing
//! receipt or a checksum mismatch, is an `Internal` error. It is not retried, because that would hide corruption.

use std::time::Duration;

use annulus_proto::calls::KvRequest as _;
use annulus_proto::convert::{ConvertError, Header, SnapshotToken};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::{Error, Fence, Receipt, limits, token_of};

use crate::explain::Observation;
use crate::retry::Access;
use crate::routes::Selector;

/// Implements `IntoFuture` and `deadline` for the builder `$call`, which needs the fields `client` and `deadline`.
macro_rules! awaitable {
    ($($call:ident => $output:ty),* $(,)?) => {$(
        impl $call {
            /// Sets the deadline of this call, including retries. Capped at 60 s.
            pub fn deadline(mut self, deadline: std::time::Duration) -> Self {
                self.deadline = Some(deadline);
                self
            }
        }

        impl IntoFuture for $call {
            type Output = Result<$output, crate::Error>;
            type IntoFuture =
                futures_util::future::BoxFuture<'static, Result<$output, crate::Error>>;

            /// Dropping the future cancels the call. A cancelled mutation may still be applied.
            fn into_future(self) -> Self::IntoFuture {
                Box::pin(async move { self.client.run(&self, self.deadline).await })
            }
        }
    )*};
}

/// Implements `fence` for the builder `$call`, which needs the field `fence`.
macro_rules! fenceable {
    ($($call:ident),+) => {$(
        impl $call {
            /// Applies the mutation only while a lock is held. Otherwise the call fails with
            /// [`ErrorKind::Fenced`](crate::ErrorKind::Fenced). The write is cheapest if it has the lock's `{tag}`.
            pub fn fence(mut self, fence: annulus_types::Fence) -> Self {
                self.fence = Some(fence);
                self
            }
        }
    )+};
}

mod advance;
mod append;
mod batch;
mod expire;
mod incr;
pub(crate) mod lease;
mod lease_lookup;
mod multi;
mod put_many;
mod read;
mod scan_slices;
mod snapshot_ref;
mod status;
mod txn;
mod txn_error;
mod txn_get;
pub(crate) mod txn_item;
mod write;
mod writer;

pub use append::{Append, Appended};
pub use batch::{Batch, BatchWritten};
pub use expire::Expire;
pub use incr::{Counted, Incr};
pub use lease_lookup::ListedLease;
pub(crate) use multi::CountValues;
pub use multi::{KeyError, MultiGet};
pub use put_many::{PutFailure, PutMany, PutManyError};
pub(crate) use read::selector_for;
pub use read::{Found, Get};
pub use status::{OpReport, OpStatus};
pub use txn::{Committed, Txn, TxnResult};
pub use txn_error::TxnError;
pub use txn_get::TxnGet;
pub use write::{Cas, Delete, Put, Written};

pub(crate) use scan_slices::{ScanSlices, SlicesRead};
pub(crate) use snapshot_ref::SnapshotRef;
pub(crate) use status::StatusQuery;
pub(crate) use txn::{check_range, is_mutation, needs_newer_node};
pub(crate) use writer::{CloseWriter, OpenWriter};

/// Space reserved in a message for everything but the value: key, header, lengths and receipt.
const MESSAGE_OVERHEAD_BYTES: usize = 128 * 1024;

/// The interface between a call and the retry loop in `client`. The message determines the shard and whether the call
/// is a mutation.
pub(crate) trait Call: Sync {
    type Output: Send;

    /// Whether a healthy node can need longer than a normal attempt allows. Each retry then gets more time.
    const MAY_BE_SLOW: bool = false;
    /// Whether the caller must learn of an unknown outcome, even if the call is not a mutation.
    const REPORTS_UNKNOWN_OUTCOME: bool = false;
    /// Whether the call is made for another caller.
    const IS_FORWARDED: bool = false;

    /// Rejects a call that cannot be sent.
    fn check(&self) -> Result<(), Error> {
        Ok(())
    }
    /// Chooses which replicas may serve the call, unless it must go to the leader. `turn` is a round-robin counter.
    fn selector(&self, _turn: usize) -> Selector {
        Selector::Leader
    }
    /// Adds the call's own fields to the client's header.
    fn header(&self, header: Header) -> Header {
        Header { fence: self.fence().cloned(), ..header }
    }
    /// The lock that a mutation depends on.
    fn fence(&self) -> Option<&Fence> {
        None
    }
    /// The snapshot that the call reads, which decides its node.
    fn snapshot(&self) -> Option<&SnapshotToken> {
        None
    }
    /// For a forwarded call, the operation id that its original caller assigned.
    fn op(&self) -> Option<v1::OpId> {
        None
    }
    /// The wire message, without a header.
    fn message(&self) -> Message;
    /// Converts the node's reply to the call's result.
    fn decode(&self, answer: Answer, attempts: u32) -> Result<Self::Output, ConvertError>;
    fn receipt(output: &Self::Output) -> &Receipt;
    /// The receipts of all shards that served the call, for the session.
    fn receipts(output: &Self::Output) -> impl Iterator<Item = &Receipt> {
        std::iter::once(Self::receipt(output))
    }
    /// Whether a transaction's result is unusable without the receipt of every shard.
    fn needs_all_receipts(&self) -> bool {
        true
    }
}

/// A call with its wire message, which is built once for all attempts.
pub(crate) struct Prepared<'a, C> {
    pub(crate) call: &'a C,
    pub(crate) message: Message,
    pub(crate) access: Access,
    pub(crate) observation: Option<Box<Observation>>,
    pub(crate) is_urgent: bool,
}

impl<'a, C: Call> Prepared<'a, C> {
    pub(crate) fn new(call: &'a C) -> Self {
        let message = call.message();
        let access = match (message.spec().effect.is_mutation(), call.op()) {
            (true, None) if !is_mutation(&message) => Access::Read,
            // Such a call is safe to retry, like a mutation with an id.
            (false, _) if C::REPORTS_UNKNOWN_OUTCOME && message.spec().effect.uses_log() => {
                Access::WriteWithId
            }
            (false, _) => Access::Read,
            (true, None) => Access::Write,
            (true, Some(_)) => Access::WriteWithId,
        };
        Self { call, message, access, observation: None, is_urgent: false }
    }

    pub(crate) fn selector(&self, turn: usize) -> Selector {
        if let Some(snapshot) = self.call.snapshot() {
            return Selector::Keeper(snapshot.node_of(self.message.token()));
        }
        let needs_leader = self.message.spec().routing.needs_leader();
        if needs_leader { Selector::Leader } else { self.call.selector(turn) }
    }

    /// See [`Call::MAY_BE_SLOW`]. A transaction is recognized by its message, so that a forwarded one counts too.
    pub(crate) fn may_be_slow(&self) -> bool {
        C::MAY_BE_SLOW
            || matches!(self.message, Message::Txn(_) | Message::TxnGet(_) | Message::TxnStep(_))
    }

    /// Reconstructs the lost reply of an applied mutation from the reply to a status request. The result carries the
    /// status request's receipt, with the mutation's revision. Returns `None` if the caller needs more than that.
    pub(crate) fn recover(&self, status: &OpReport, attempts: u32) -> Option<C::Output> {
        let receipt = Receipt { revision: status.revision, ..status.receipt.clone() };
        let (receipt, version) = (Some((&receipt).into()), status.version.0);
        let answer = match &self.message {
            Message::Put(_) | Message::Delete(_) | Message::Cas(_) | Message::Expire(_) => {
                Answer::Written(v1::WriteReply { receipt, version })
            }
            Message::Incr(_) | Message::IncrWithTtl(_) | Message::Append(_) => {
                let result = v1::IncrResult::Done.into();
                Answer::Counted(v1::IncrReply { receipt, result, value: status.value?, version })
            }
            Message::Batch(batch) => {
                let put = i32::from(v1::BatchKind::Put);
                let versions =
                    batch.kinds.iter().map(|kind| if *kind == put { version } else { 0 });
                Answer::BatchWritten(v1::BatchReply { receipt, versions: versions.collect() })
            }
            Message::Purge(_) => {
                Answer::Purged(v1::PurgeReply { receipt, deleted: status.value?.try_into().ok()? })
            }
            Message::Txn(txn) => {
                let home = self.message.token();
                let has_others = txn.items.iter().any(|item| token_of(&item.key) != home);
                if txn.results || (has_others && self.call.needs_all_receipts()) {
                    return None;
                }
                let receipts = receipt.iter().cloned().collect();
                Answer::Transacted(v1::TxnReply {
                    receipt,
                    receipts,
                    committed: true,
                    ..Default::default()
                })
            }
            Message::Get(_)
            | Message::TxnGet(_)
            | Message::TxnStep(_)
            | Message::ScanSlices(_)
            | Message::Advance(_)
            | Message::OpenWriter(_)
            | Message::CloseWriter(_)
            | Message::GrantLease(_)
            | Message::KeepAlive(_)
            | Message::InspectLease(_)
            | Message::RevokeLease(_)
            | Message::ListLeases(_)
            | Message::GetKeyLease(_)
            | Message::OpenSnapshot(_)
            | Message::OpStatus(_) => return None,
        };
        self.call.decode(answer, attempts).ok()
    }
}

/// The error for a reply that belongs to a different kind of call.
pub(crate) fn unexpected_answer(answer: &Answer) -> ConvertError {
    ConvertError { field: "answer", problem: format!("unexpected reply type: {answer:?}") }
}

pub(crate) fn receipt(wire: Option<v1::Receipt>) -> Result<Receipt, ConvertError> {
    let missing = || ConvertError { field: "receipt", problem: "missing".to_owned() };
    Receipt::try_from(wire.ok_or_else(missing)?)
}

/// Rejects a reply that does not have one entry per key.
fn check_count(field: &'static str, actual: usize, expected: usize) -> Result<(), ConvertError> {
    if actual != expected {
        return Err(ConvertError { field, problem: format!("expected {expected}, got {actual}") });
    }
    Ok(())
}

/// Converts a TTL to milliseconds, rounding up so that a key never expires early.
pub(crate) fn ttl_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

fn check_ttl(field: &str, ttl: Option<Duration>) -> Result<(), Error> {
    let max = limits::MAX_TTL_MS;
    match ttl.map(ttl_ms) {
        Some(millis) if millis == 0 || millis > max => {
            Err(Error::bad_request(field, format!("must be 1 to {max} ms, got {millis}")))
        }
        _ => Ok(()),
    }
}

/// The remaining TTL at the time in the receipt. A `deadline_ms` of 0 means that the key does not expire.
pub(crate) fn expires_in(deadline_ms: u64, receipt: &Receipt) -> Option<Duration> {
    let left_ms = deadline_ms.saturating_sub(receipt.shard_time_ms);
    (deadline_ms != 0).then(|| Duration::from_millis(left_ms))
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    if key.is_empty() || key.len() > limits::KEY_BYTES {
        let message = format!("must be 1 to {} bytes, got {}", limits::KEY_BYTES, key.len());
        return Err(Error::bad_request("key", message));
    }
    Ok(())
}

/// The cluster enforces the value size limit. This only rejects values above the decode limit, which would abort the
/// call without a reply and leave its outcome unknown.
fn check_value(value: &[u8]) -> Result<(), Error> {
    let max = limits::DECODE_BYTES - MESSAGE_OVERHEAD_BYTES;
    if value.len() > max {
        return Err(Error::bad_request(
            "value",
            format!("must be at most {max} bytes, got {}", value.len()),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use annulus_types::{
        Epoch, ErrorKind, Mode, NodeId, ReplicaId, Revision, Role, ServedBy, ShardId, TableVersion,
    };

    use super::*;

    #[test]
    fn ttl_is_rounded_up_and_range_checked() {
        let ms = Duration::from_millis;
        for (ttl, millis) in [(Duration::from_nanos(1), 1), (ms(30_000), 30_000)] {
            assert_eq!(ttl_ms(ttl), millis);
        }
        assert_eq!(ttl_ms(ms(7) + Duration::from_nanos(1)), 8);
        for good in [None, Some(ms(1)), Some(ms(limits::MAX_TTL_MS))] {
            assert_eq!(check_ttl("ttl_ms", good), Ok(()), "{good:?}");
        }
        for bad in [Duration::ZERO, ms(limits::MAX_TTL_MS + 1), Duration::MAX] {
            let refused = check_ttl("ttl_ms", Some(bad)).unwrap_err().kind;
            let ErrorKind::BadRequest { field, message } = &refused else { panic!("{refused:?}") };
            assert_eq!(field, "ttl_ms");
            assert!(message.contains("3155760000000"), "{message}");
        }
    }

    #[test]
    fn remaining_ttl_is_measured_at_the_time_in_the_receipt_and_is_never_negative() {
        let receipt = Receipt {
            mode: Mode::Any,
            shard: ShardId(1),
            epoch: Epoch(1),
            node: NodeId(1),
            replica: ReplicaId(1),
            role: Role::Follower,
            served_by: ServedBy::Local,
            term: 1,
            revision: Revision(1),
            staleness_bound_us: None,
            shard_time_ms: 500,
            table_version: TableVersion(1),
        };
        let ms = |left| Some(Duration::from_millis(left));
        assert_eq!(expires_in(0, &receipt), None);
        assert_eq!(expires_in(730, &receipt), ms(230));
        assert_eq!(expires_in(400, &receipt), ms(0), "the key is overdue but not yet deleted");
    }
}
