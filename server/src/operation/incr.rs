//! Adds to the decimal number in a key. A missing key counts as 0. The key keeps its expiry time or lease.
//!
//! ```text
//! kind u8 | namespace u32 | delta i64 | bounds u8 | [min i64] | [max i64] | key
//! bounds  bit 0: min follows | bit 1: max follows
//! ```

use std::num::NonZeroU64;

use annulus_proto::v1;
use annulus_types::counter::{check_bounds, sum_within};
use annulus_types::{Error, NamespaceId};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::fields::{put_key, take_key};
use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{KeyState, RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 9;
const HAS_MIN: u8 = 1;
const HAS_MAX: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incr {
    pub namespace: NamespaceId,
    pub key: Bytes,
    pub delta: i64,
    /// Inclusive lower bound on the sum.
    pub min: Option<i64>,
    /// Inclusive upper bound on the sum.
    pub max: Option<i64>,
}

pub(super) fn validate(
    request: v1::IncrRequest,
    Origin { namespace, .. }: Origin,
) -> Result<Work, Error> {
    let v1::IncrRequest { key, delta, min, max, .. } = request;
    let op = Incr { namespace, key, delta, min, max }.checked()?;
    Ok(Work::propose::<v1::IncrRequest>(Op::Incr(op), None, reply))
}

pub(super) fn reply(outcome: Outcome, receipt: Option<v1::Receipt>) -> Option<v1::IncrReply> {
    let (result, value, version) = match outcome {
        Outcome::Counted { number, at } => (v1::IncrResult::Done, number, at.revision.0),
        Outcome::OutOfBounds { number, .. } => (v1::IncrResult::OutOfBounds, number, 0),
        Outcome::NotANumber { .. } => (v1::IncrResult::NotANumber, 0, 0),
        _ => return None,
    };
    Some(v1::IncrReply { receipt, result: result.into(), value, version })
}

impl Operation for Incr {
    fn scope(&self) -> Scope<'_> {
        Scope::Key(self.namespace, &self.key)
    }

    fn reads_number(&self) -> bool {
        true
    }

    fn grows(&self) -> bool {
        true
    }

    fn payload_bytes(&self) -> usize {
        self.key.len()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        self.encode_fields(out);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        let namespace = NamespaceId(input.try_get_u32()?);
        let delta = input.try_get_i64()?;
        let bounds = input.try_get_u8()?;
        if bounds & !(HAS_MIN | HAS_MAX) != 0 {
            return Err(Undecodable("bounds"));
        }
        let mut bound = |flag: u8| (bounds & flag != 0).then(|| input.try_get_i64()).transpose();
        let (min, max) = (bound(HAS_MIN)?, bound(HAS_MAX)?);
        Ok(Self { namespace, key: take_key(input)?, delta, min, max })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        self.add(editor, &keys[0], None)
    }
}

impl Incr {
    pub(super) fn checked(self) -> Result<Self, Error> {
        check_bounds(self.min, self.max).map(|()| self)
    }

    pub(super) fn encode_fields(&self, out: &mut BytesMut) {
        out.put_u32(self.namespace.0);
        out.put_i64(self.delta);
        out.put_u8(self.min.map_or(0, |_| HAS_MIN) | self.max.map_or(0, |_| HAS_MAX));
        for bound in [self.min, self.max].into_iter().flatten() {
            out.put_i64(bound);
        }
        put_key(out, &self.key);
    }

    /// Stores the sum. `ttl_ms` applies only if the key has neither a deadline nor a lease.
    pub(super) fn add(
        &self,
        editor: &mut ShardEditor<'_>,
        key: &RowKey,
        ttl_ms: Option<NonZeroU64>,
    ) -> Outcome {
        let (number, deadline_ms, lease) = match editor.get(key) {
            None => (0, 0, None),
            Some(KeyState { number: Some(number), deadline_ms, lease, .. }) => {
                (number, deadline_ms, lease)
            }
            Some(_) => return Outcome::NotANumber { at: editor.point() },
        };
        let Some(sum) = sum_within(number, self.delta, self.min, self.max) else {
            return Outcome::OutOfBounds { number, at: editor.point() };
        };
        let text = Bytes::from(sum.to_string());
        editor.advance_revision();
        let is_permanent = deadline_ms == 0 && lease.is_none();
        let deadline_ms = if is_permanent { editor.deadline_ms(ttl_ms) } else { deadline_ms };
        editor.set_with_lease(key, crc32fast::hash(&text), text, deadline_ms, lease);
        Outcome::Counted { number: sum, at: editor.point() }
    }
}
