//! Increments a counter and creates the key `counter/NUMBER` under the same revision.
//!
//! The counter has a complete tag, so both keys are in one shard. It outlives the appended keys, so a drained queue
//! reuses no number. `shards::sequence` chooses the new key, and the counter is set to its number. An append never
//! replaces a key: if the chosen one exists, it fails and changes nothing.
//!
//! ```text
//! kind u8 | namespace u32 | ttl ms u64 (0: none) | counter key | value crc u32 | value
//! ```

use std::num::NonZeroU64;

use annulus_proto::v1;
use annulus_types::counter::parse_number;
use annulus_types::features::APPEND_VERSION;
use annulus_types::limits::{APPEND_DIGITS, KEY_BYTES};
use annulus_types::{Error, NamespaceId, routing_key};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::fields::{check_ttl, check_value, put_key, take_key};
use super::{Expect, Incr, Op, Operation, Origin, Scope, Work, incr};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 19;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    pub namespace: NamespaceId,
    /// The prefix without its final slash.
    pub counter: Bytes,
    pub crc: u32,
    pub value: Bytes,
    pub ttl_ms: Option<NonZeroU64>,
}

pub(super) fn validate(
    request: v1::AppendValueRequest,
    Origin { namespace, .. }: Origin,
) -> Result<Work, Error> {
    let v1::AppendValueRequest { prefix, value, value_crc32, ttl_ms, .. } = request;
    let max_bytes = KEY_BYTES - APPEND_DIGITS;
    if prefix.len() > max_bytes {
        let message = format!("must have at most {max_bytes} bytes, has {}", prefix.len());
        return Err(Error::bad_request("prefix", message));
    }
    let counter =
        prefix.strip_suffix(b"/").filter(|counter| routing_key(counter).len() < counter.len());
    let Some(counter) = counter.map(|counter| prefix.slice_ref(counter)) else {
        return Err(Error::bad_request(
            "prefix",
            "must contain a {tag} and end in a slash, such as {jobs}/",
        ));
    };
    let crc = check_value(["value", "value_crc32"], &value, value_crc32)?;
    let op = Append { namespace, counter, crc, value, ttl_ms: check_ttl("ttl_ms", ttl_ms)? };
    Ok(Work::propose::<v1::AppendValueRequest>(Op::Append(op), None, incr::reply))
}

impl Operation for Append {
    const MIN_VERSION: u16 = APPEND_VERSION;

    fn scope(&self) -> Scope<'_> {
        Scope::Key(self.namespace, &self.counter)
    }

    fn reads_number(&self) -> bool {
        true
    }

    fn grows(&self) -> bool {
        true
    }

    fn payload_bytes(&self) -> usize {
        self.counter.len() + self.value.len()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.namespace.0);
        out.put_u64(self.ttl_ms.map_or(0, NonZeroU64::get));
        put_key(out, &self.counter);
        out.put_u32(self.crc);
        out.put_slice(&self.value);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self {
            namespace: NamespaceId(input.try_get_u32()?),
            ttl_ms: NonZeroU64::new(input.try_get_u64()?),
            counter: take_key(input)?,
            crc: input.try_get_u32()?,
            value: std::mem::take(input),
        })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let [counter, next] = keys else {
            return match editor.get(&keys[0]).and_then(|state| state.number) {
                Some(number) => Outcome::OutOfBounds { number, at: editor.point() },
                None => Outcome::NotANumber { at: editor.point() },
            };
        };
        if let Some(failure) = Expect::Absent.violation(editor.get(next)) {
            return failure;
        }
        let Self { namespace, counter: key, crc, value, ttl_ms } = self;
        let number = parse_number(&next.bytes[next.bytes.len() - APPEND_DIGITS..]);
        let last = editor.get(counter).and_then(|state| state.number).unwrap_or(0);
        let delta = number.expect("an appended key ends in its number") - last;
        let outcome =
            Incr { namespace, key, delta, min: None, max: None }.add(editor, counter, None);
        editor.set(next, crc, value, editor.deadline_ms(ttl_ms));
        outcome
    }
}
