//! Atomic counter increments.

use std::time::Duration;

use annulus_proto::convert::{ConvertError, IncrResult, incr_result_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::counter::check_bounds;
use annulus_types::{Error, Fence, Receipt, Revision};
use bytes::Bytes;

use super::{Call, check_key, check_ttl, receipt, ttl_ms, unexpected_answer};
use crate::client::Client;
use crate::session::Session;

impl Client {
    /// Atomically adds `delta` to the decimal integer stored at `key`. A missing key counts as 0, and an existing key
    /// keeps its TTL.
    ///
    /// Nothing changes if the value is not a number, or if the sum overflows an `i64` or violates [`Incr::min`] or
    /// [`Incr::max`]. [`Counted::result`] reports these cases; they are not errors.
    pub fn incr(&self, key: impl Into<Bytes>, delta: i64) -> Incr {
        Incr {
            client: self.clone(),
            deadline: None,
            key: key.into(),
            delta,
            min: None,
            max: None,
            ttl: None,
            fence: None,
        }
    }
}

impl Session {
    /// See [`Client::incr`].
    pub fn incr(&self, key: impl Into<Bytes>, delta: i64) -> Incr {
        self.client.incr(key, delta)
    }
}

/// The result of an [`Incr`]. Check `result`, because a rejected increment is not an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counted {
    /// Whether the increment was applied, and if not, why.
    pub result: IncrResult,
    /// The key's value: the sum if the increment was applied, the unchanged number if the sum was out of bounds, or 0
    /// if the key does not hold a number.
    pub value: i64,
    /// The key's new version, or 0 if nothing changed.
    pub version: Revision,
    /// Where and how the call was served. Includes the shard's revision after the increment.
    pub receipt: Receipt,
    /// The number of attempts, including the successful one.
    pub attempts: u32,
}

impl Counted {
    /// Returns the new value if the increment was applied.
    #[must_use]
    pub fn sum(&self) -> Option<i64> {
        (self.result == IncrResult::Done).then_some(self.value)
    }
}

/// An atomic increment, created by [`Client::incr`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Incr {
    client: Client,
    deadline: Option<Duration>,
    key: Bytes,
    delta: i64,
    min: Option<i64>,
    max: Option<i64>,
    ttl: Option<Duration>,
    fence: Option<Fence>,
}

awaitable!(Incr => Counted);
fenceable!(Incr);

impl Incr {
    /// Makes the key expire after `ttl`, unless it already has a TTL or a lease. Later increments therefore do not
    /// extend its life, which suits a rate limiter with a fixed window.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Applies the increment only if the sum is at least `min`.
    pub fn min(mut self, min: i64) -> Self {
        self.min = Some(min);
        self
    }

    /// Applies the increment only if the sum is at most `max`.
    pub fn max(mut self, max: i64) -> Self {
        self.max = Some(max);
        self
    }
}

impl Call for Incr {
    type Output = Counted;

    fn check(&self) -> Result<(), Error> {
        check_key(&self.key)?;
        check_ttl("ttl_ms", self.ttl)?;
        check_bounds(self.min, self.max)
    }

    fn fence(&self) -> Option<&Fence> {
        self.fence.as_ref()
    }

    fn message(&self) -> Message {
        let Self { delta, min, max, .. } = *self;
        let (header, key) = (None, self.key.clone());
        match self.ttl.map(ttl_ms) {
            None => Message::Incr(v1::IncrRequest { header, key, delta, min, max }),
            Some(ttl_ms) => Message::IncrWithTtl(v1::IncrWithTtlRequest {
                header,
                key,
                delta,
                min,
                max,
                ttl_ms,
            }),
        }
    }

    fn decode(&self, answer: Answer, attempts: u32) -> Result<Counted, ConvertError> {
        let Answer::Counted(reply) = answer else { return Err(unexpected_answer(&answer)) };
        Ok(Counted {
            result: incr_result_of(reply.result)?,
            value: reply.value,
            version: Revision(reply.version),
            receipt: receipt(reply.receipt)?,
            attempts,
        })
    }

    fn receipt(output: &Counted) -> &Receipt {
        &output.receipt
    }
}
