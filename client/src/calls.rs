//! The calls: builders that are sent when they are awaited, and what each of them puts on the wire
//! and reads from it. Which node gets it, and when again, is not decided here.
//!
//! Failure: a call whose key or value cannot be sent at all is refused before the first attempt.
//! An answer that cannot be used (no receipt, a value that does not match its checksum) is an
//! `Internal` error that says so; it is not asked for again, because damage wants to be
//! seen.

use std::time::Duration;

use annulus_proto::calls::{Effect, KvRequest as _, Routing};
use annulus_proto::convert::{ConvertError, Header};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::{Error, Receipt, limits};

use crate::retry::Access;
use crate::routes::Want;

/// Makes the builder `$call`, which has the fields `client` and `deadline`, a future of `$output`.
macro_rules! awaitable {
    ($($call:ident => $output:ident),* $(,)?) => {$(
        impl $call {
            /// The deadline of this call, all attempts included; at most 60 s.
            pub fn deadline(mut self, deadline: std::time::Duration) -> Self {
                self.deadline = Some(deadline);
                self
            }
        }

        impl IntoFuture for $call {
            type Output = Result<$output, crate::Error>;
            type IntoFuture =
                futures_util::future::BoxFuture<'static, Result<$output, crate::Error>>;

            /// Dropping the future gives the call up; whether it is applied is then not known.
            fn into_future(self) -> Self::IntoFuture {
                Box::pin(async move { self.client.run(&self, self.deadline).await })
            }
        }
    )*};
}

mod batch;
mod forwarded;
mod incr;
mod multi;
mod read;
mod status;
mod write;
mod writer;

pub use batch::{Batch, BatchWritten};
pub use incr::{Counted, Incr};
pub use multi::{KeyError, MultiGet};
pub use read::{Found, Get};
pub use status::{OpReport, OpStatus};
pub use write::{Cas, Delete, Put, Written};

pub(crate) use status::Question;
pub(crate) use writer::{CloseWriter, OpenWriter};

/// Room that a message needs besides key and value: header, lengths, receipt.
const MESSAGE_REST_BYTES: usize = 128 * 1024;

/// A call as the retry loop in `client` sees it. Its shard and whether it is a mutation follow from its message.
pub(crate) trait Call: Sync {
    type Output: Send;

    /// Rejects a call that cannot be sent.
    fn check(&self) -> Result<(), Error> {
        Ok(())
    }
    /// Which replica to ask, if the table of calls allows a choice. `turn` counts the client's calls.
    fn want(&self, _turn: usize) -> Want {
        Want::Leader
    }
    /// Adds the call's own fields to the client's header.
    fn header(&self, header: Header) -> Header {
        header
    }
    /// The operation id that a forwarded call came with.
    fn op(&self) -> Option<v1::OpId> {
        None
    }
    /// The wire message, without a header.
    fn message(&self) -> Message;
    /// Decodes the answer.
    fn open(&self, answer: Answer, attempts: u32) -> Result<Self::Output, ConvertError>;
    fn receipt(output: &Self::Output) -> &Receipt;
}

/// A call with its wire message, which is built once for all attempts.
pub(crate) struct Prepared<'a, C> {
    pub(crate) call: &'a C,
    pub(crate) message: Message,
    pub(crate) access: Access,
}

impl<'a, C: Call> Prepared<'a, C> {
    pub(crate) fn new(call: &'a C) -> Self {
        let message = call.message();
        let access = match message.spec().effect {
            Effect::Read | Effect::Control => Access::Read,
            _ if call.op().is_some() => Access::Named,
            _ => Access::Write,
        };
        Self { call, message, access }
    }

    pub(crate) fn want(&self, turn: usize) -> Want {
        match self.message.spec().routing {
            Routing::Consistency => self.call.want(turn),
            _ => Want::Leader,
        }
    }

    /// Reconstructs the lost answer of an applied mutation from its status. The receipt is that of the status
    /// request, at the revision of the mutation.
    pub(crate) fn recover(&self, status: &OpReport, attempts: u32) -> Option<C::Output> {
        let receipt = Receipt { revision: status.revision, ..status.receipt.clone() };
        let (receipt, version) = (Some((&receipt).into()), status.version.0);
        let answer = match &self.message {
            Message::Put(_) | Message::Delete(_) | Message::Cas(_) => {
                Answer::Written(v1::WriteReply { receipt, version })
            }
            Message::Incr(_) => {
                let result = v1::IncrResult::Done.into();
                Answer::Counted(v1::IncrReply { receipt, result, value: status.value?, version })
            }
            Message::Batch(batch) => {
                let put = i32::from(v1::BatchKind::Put);
                let versions =
                    batch.kinds.iter().map(|kind| if *kind == put { version } else { 0 });
                Answer::BatchWritten(v1::BatchReply { receipt, versions: versions.collect() })
            }
            Message::Get(_)
            | Message::OpenWriter(_)
            | Message::CloseWriter(_)
            | Message::OpStatus(_) => return None,
        };
        self.call.open(answer, attempts).ok()
    }
}

/// What says something to another kind of call.
fn unfitting(answer: &Answer) -> ConvertError {
    ConvertError { field: "answer", problem: format!("of another kind: {answer:?}") }
}

fn receipt(wire: Option<v1::Receipt>) -> Result<Receipt, ConvertError> {
    let missing = || ConvertError { field: "receipt", problem: "missing".to_owned() };
    Receipt::try_from(wire.ok_or_else(missing)?)
}

/// A time to live in the wire's unit. Rounded up: nothing ends before its time.
fn ttl_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

fn check_ttl(field: &str, ttl: Option<Duration>) -> Result<(), Error> {
    let most = limits::TTL_MS_MOST;
    match ttl.map(ttl_ms) {
        Some(told) if told == 0 || told > most => {
            Err(Error::bad_request(field, format!("1 to {most} ms, got {told}")))
        }
        _ => Ok(()),
    }
}

/// What is left until a deadline, at the state that a receipt tells of; 0 on the wire is none.
pub(crate) fn expires_in(deadline_ms: u64, receipt: &Receipt) -> Option<Duration> {
    let left_ms = deadline_ms.saturating_sub(receipt.shard_time_ms);
    (deadline_ms != 0).then(|| Duration::from_millis(left_ms))
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    if key.is_empty() || key.len() > limits::KEY_BYTES {
        let message = format!("1 to {} bytes, got {}", limits::KEY_BYTES, key.len());
        return Err(Error::bad_request("key", message));
    }
    Ok(())
}

/// The limit of a value is the cluster's to judge. But a message beyond the decode limit would
/// break the call without an answer, and that would leave the outcome unknown.
fn check_value(value: &[u8]) -> Result<(), Error> {
    let most = limits::DECODE_BYTES - MESSAGE_REST_BYTES;
    if value.len() > most {
        return Err(Error::bad_request(
            "value",
            format!("at most {most} bytes, got {}", value.len()),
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
    fn a_time_to_live_is_rounded_up_and_has_limits() {
        let ms = Duration::from_millis;
        for (ttl, told) in [(Duration::from_nanos(1), 1), (ms(30_000), 30_000)] {
            assert_eq!(ttl_ms(ttl), told);
        }
        assert_eq!(ttl_ms(ms(7) + Duration::from_nanos(1)), 8);
        for good in [None, Some(ms(1)), Some(ms(limits::TTL_MS_MOST))] {
            assert_eq!(check_ttl("ttl_ms", good), Ok(()), "{good:?}");
        }
        for bad in [Duration::ZERO, ms(limits::TTL_MS_MOST + 1), Duration::MAX] {
            let refused = check_ttl("ttl_ms", Some(bad)).unwrap_err().kind;
            let ErrorKind::BadRequest { field, message } = &refused else { panic!("{refused:?}") };
            assert_eq!(field, "ttl_ms");
            assert!(message.contains("3155760000000"), "{message}");
        }
    }

    #[test]
    fn what_is_left_is_told_at_the_time_of_the_receipt_and_never_below_nothing() {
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
        assert_eq!(expires_in(400, &receipt), ms(0), "its time is over and it is there");
    }
}
