//! Sets a key. Without a TTL the key never expires, even if it had a TTL before.
//!
//! ```text
//! kind u8 | namespace u32 | [ttl] | key | value crc u32 | value
//! ```

use std::num::NonZeroU64;

use annulus_proto::v1;
use annulus_types::{Error, NamespaceId};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::fields::{check_ttl, check_value, put_key, put_ttl, take_key, take_ttl, write_reply};
use super::{Op, Operation, Origin, Scope, Work, leased};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 1;
pub(super) const KIND_WITH_TTL: u8 = 11;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Put {
    pub namespace: NamespaceId,
    pub key: Bytes,
    pub crc: u32,
    pub value: Bytes,
    pub ttl_ms: Option<NonZeroU64>,
}

pub(super) fn validate(
    request: v1::PutRequest,
    Origin { namespace, cluster }: Origin,
) -> Result<Work, Error> {
    let crc = check_value(["value", "value_crc32"], &request.value, request.value_crc32)?;
    let ttl_ms = check_ttl("ttl_ms", request.ttl_ms)?;
    let op = Put { namespace, key: request.key, crc, value: request.value, ttl_ms };
    let op = leased::attach(Op::Put(op), &request.lease, ttl_ms, cluster)?;
    Ok(Work::propose::<v1::PutRequest>(op, None, write_reply))
}

impl Operation for Put {
    fn scope(&self) -> Scope<'_> {
        Scope::Key(self.namespace, &self.key)
    }

    fn grows(&self) -> bool {
        true
    }

    fn payload_bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(if self.ttl_ms.is_some() { KIND_WITH_TTL } else { KIND });
        out.put_u32(self.namespace.0);
        put_ttl(out, self.ttl_ms);
        put_key(out, &self.key);
        out.put_u32(self.crc);
        out.put_slice(&self.value);
    }

    fn decode(kind: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self {
            namespace: NamespaceId(input.try_get_u32()?),
            ttl_ms: take_ttl(input, kind == KIND_WITH_TTL)?,
            key: take_key(input)?,
            crc: input.try_get_u32()?,
            value: std::mem::take(input),
        })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let version = editor.advance_revision();
        editor.set(&keys[0], self.crc, self.value, editor.deadline_ms(self.ttl_ms));
        editor.done(version)
    }
}
