//! Appends to a numbered sequence of keys.

use std::time::Duration;

use annulus_proto::convert::{ConvertError, IncrResult, incr_result_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::limits::APPEND_DIGITS;
use annulus_types::{Error, Fence, Receipt, Revision};
use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{Call, check_key, check_ttl, check_value, receipt, ttl_ms, unexpected_answer};
use crate::client::Client;
use crate::session::Session;

impl Client {
    /// Stores `value` under `prefix` plus the next number in 20 digits, so that a scan returns values in the order in
    /// which they were appended. Numbers start at 1 and have no gaps.
    ///
    /// The prefix must contain a `{tag}` and end in `/`, such as `{jobs}/`. The last number is kept in the key without
    /// that slash, so a number is not reused after its key is deleted. If that key is missing or the next number is
    /// taken, as after an import, numbering continues after the highest entry. That needs state machine version 4.
    pub fn append(&self, prefix: impl Into<Bytes>, value: impl Into<Bytes>) -> Append {
        let (prefix, value) = (prefix.into(), value.into());
        Append { client: self.clone(), deadline: None, prefix, value, ttl: None, fence: None }
    }
}

impl Session {
    /// See [`Client::append`].
    pub fn append(&self, prefix: impl Into<Bytes>, value: impl Into<Bytes>) -> Append {
        self.client.append(prefix, value)
    }
}

/// The result of a successful [`Append`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Appended {
    /// The new key.
    pub key: Bytes,
    /// The number at the end of the key.
    pub number: u64,
    /// The key's version.
    pub version: Revision,
    /// Where and how the call was served.
    pub receipt: Receipt,
}

/// An append, created by [`Client::append`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Append {
    client: Client,
    deadline: Option<Duration>,
    prefix: Bytes,
    value: Bytes,
    ttl: Option<Duration>,
    fence: Option<Fence>,
}

fenceable!(Append);

impl Append {
    /// Makes the new key expire after `ttl`. See [`Put::ttl`](super::Put::ttl).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets the deadline of this call, including retries. Capped at 60 s.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for Append {
    type Output = Result<Appended, crate::Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    /// Dropping the future cancels the call. A cancelled append may still be applied.
    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (appended, is_done) = self.client.run(&self, self.deadline).await?;
            // The request names neither the new key nor the counter.
            self.client.caches().invalidate(&appended.key);
            self.client.caches().invalidate(&self.prefix[..self.prefix.len() - 1]);
            is_done.then_some(appended).ok_or_else(|| {
                let message = "the key without the final slash must be absent or hold the last number of this \
                               sequence; delete it or choose another prefix";
                crate::Error::bad_request("prefix", message)
            })
        })
    }
}

impl Call for Append {
    /// The result, and whether the counter allowed the append.
    type Output = (Appended, bool);

    fn check(&self) -> Result<(), Error> {
        check_key(&self.prefix)?;
        check_value(&self.value)?;
        check_ttl("ttl_ms", self.ttl)
    }

    fn fence(&self) -> Option<&Fence> {
        self.fence.as_ref()
    }

    fn message(&self) -> Message {
        Message::Append(v1::AppendValueRequest {
            header: None,
            prefix: self.prefix.clone(),
            value: self.value.clone(),
            value_crc32: Some(crc32fast::hash(&self.value)),
            ttl_ms: self.ttl.map(ttl_ms),
        })
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<Self::Output, ConvertError> {
        let Answer::Counted(reply) = answer else { return Err(unexpected_answer(&answer)) };
        let number = reply.value.unsigned_abs();
        let key =
            [&self.prefix[..], format!("{number:0APPEND_DIGITS$}").as_bytes()].concat().into();
        let (version, receipt) = (Revision(reply.version), receipt(reply.receipt)?);
        let is_done = incr_result_of(reply.result)? == IncrResult::Done;
        Ok((Appended { key, number, version, receipt }, is_done))
    }

    fn receipt((appended, _): &Self::Output) -> &Receipt {
        &appended.receipt
    }
}
