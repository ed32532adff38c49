//! Compare-and-swap: sets a key if it has the expected version.
//!
//! ```text
//! kind u8 | namespace u32 | [ttl] | expect | key | value crc u32 | value
//! ```

use std::num::NonZeroU64;

use annulus_proto::v1;
use annulus_types::{Error, NamespaceId, Revision};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::fields::{
    Expect, check_ttl, check_value, put_key, put_ttl, take_key, take_ttl, write_reply,
};
use super::{Op, Operation, Origin, Scope, Work, leased};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 3;
pub(super) const KIND_WITH_TTL: u8 = 12;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cas {
    pub namespace: NamespaceId,
    pub key: Bytes,
    pub expect: Expect,
    pub crc: u32,
    pub value: Bytes,
    pub ttl_ms: Option<NonZeroU64>,
}

pub(super) fn validate(
    request: v1::CasRequest,
    Origin { namespace, cluster }: Origin,
) -> Result<Work, Error> {
    let crc = check_value(["value", "value_crc32"], &request.value, request.value_crc32)?;
    let ttl_ms = check_ttl("ttl_ms", request.ttl_ms)?;
    let expect = request.expected_version.map(Revision).map_or(Expect::Absent, Expect::Version);
    let op = Cas { namespace, key: request.key, expect, crc, value: request.value, ttl_ms };
    let op = leased::attach(Op::Cas(op), &request.lease, ttl_ms, cluster)?;
    Ok(Work::propose::<v1::CasRequest>(op, None, write_reply))
}

impl Operation for Cas {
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
        self.expect.encode(out);
        put_key(out, &self.key);
        out.put_u32(self.crc);
        out.put_slice(&self.value);
    }

    fn decode(kind: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self {
            namespace: NamespaceId(input.try_get_u32()?),
            ttl_ms: take_ttl(input, kind == KIND_WITH_TTL)?,
            expect: Expect::decode(input)?,
            key: take_key(input)?,
            crc: input.try_get_u32()?,
            value: std::mem::take(input),
        })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        if let Some(failure) = self.expect.violation(editor.get(&keys[0])) {
            return failure;
        }
        let version = editor.advance_revision();
        editor.set(&keys[0], self.crc, self.value, editor.deadline_ms(self.ttl_ms));
        editor.done(version)
    }
}
