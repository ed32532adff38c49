//! An increment that gives its key a TTL, unless the key has a TTL or a lease. Later increments therefore do not extend
//! the TTL, which makes the key a fixed window for a rate limiter.
//!
//! ```text
//! kind u8 | ttl | the fields of an increment
//! ```

use std::num::NonZeroU64;

use annulus_proto::v1;
use annulus_types::Error;
use annulus_types::features::INCR_WITH_TTL_VERSION;
use bytes::{BufMut as _, Bytes, BytesMut};

use super::fields::{check_ttl, put_ttl, take_ttl};
use super::{Incr, Op, Operation, Origin, Scope, Work, incr};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 18;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IncrWithTtl {
    pub incr: Incr,
    /// Never `None`.
    pub ttl_ms: Option<NonZeroU64>,
}

pub(super) fn validate(
    request: v1::IncrWithTtlRequest,
    Origin { namespace, .. }: Origin,
) -> Result<Work, Error> {
    let v1::IncrWithTtlRequest { key, delta, min, max, ttl_ms, .. } = request;
    let incr = Incr { namespace, key, delta, min, max }.checked()?;
    let op = IncrWithTtl { incr, ttl_ms: check_ttl("ttl_ms", Some(ttl_ms))? };
    Ok(Work::propose::<v1::IncrWithTtlRequest>(Op::IncrWithTtl(op), None, incr::reply))
}

impl Operation for IncrWithTtl {
    const MIN_VERSION: u16 = INCR_WITH_TTL_VERSION;

    fn scope(&self) -> Scope<'_> {
        self.incr.scope()
    }

    fn reads_number(&self) -> bool {
        true
    }

    fn grows(&self) -> bool {
        true
    }

    fn payload_bytes(&self) -> usize {
        self.incr.payload_bytes()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        put_ttl(out, self.ttl_ms);
        self.incr.encode_fields(out);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self { ttl_ms: take_ttl(input, true)?, incr: Incr::decode(incr::KIND, input)? })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        self.incr.add(editor, &keys[0], self.ttl_ms)
    }
}
