//! Sets or removes the TTL of a key. The deadline is part of the value's row, so each replica rewrites that row under
//! a new version, but the value stays out of the log.
//!
//! ```text
//! kind u8 | namespace u32 | ttl ms u64 (0: none) | expect | key
//! ```

use std::num::NonZeroU64;

use annulus_proto::v1;
use annulus_types::features::EXPIRE_VERSION;
use annulus_types::{Error, NamespaceId, Revision};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::fields::{Expect, check_ttl, put_key, take_key, write_reply};
use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expire {
    pub namespace: NamespaceId,
    pub key: Bytes,
    pub ttl_ms: Option<NonZeroU64>,
    pub expect: Expect,
}

pub(super) fn validate(
    request: v1::ExpireRequest,
    Origin { namespace, .. }: Origin,
) -> Result<Work, Error> {
    let expect = request.expected_version.map(Revision).map_or(Expect::Present, Expect::Version);
    let op = Expire {
        namespace,
        key: request.key,
        ttl_ms: check_ttl("ttl_ms", request.ttl_ms)?,
        expect,
    };
    Ok(Work::propose::<v1::ExpireRequest>(Op::Expire(op), None, write_reply))
}

impl Operation for Expire {
    const MIN_VERSION: u16 = EXPIRE_VERSION;

    fn scope(&self) -> Scope<'_> {
        Scope::Key(self.namespace, &self.key)
    }

    fn grows(&self) -> bool {
        true
    }

    fn payload_bytes(&self) -> usize {
        self.key.len()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.namespace.0);
        out.put_u64(self.ttl_ms.map_or(0, NonZeroU64::get));
        self.expect.encode(out);
        put_key(out, &self.key);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self {
            namespace: NamespaceId(input.try_get_u32()?),
            ttl_ms: NonZeroU64::new(input.try_get_u64()?),
            expect: Expect::decode(input)?,
            key: take_key(input)?,
        })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        match (self.expect.violation(editor.get(&keys[0])), editor.old_value.take()) {
            (Some(failure), _) => failure,
            (None, None) => Outcome::PreconditionFailed { current: None },
            (None, Some(old)) if old.lease.is_some() => Outcome::HasLease,
            (None, Some(old)) if old.deadline_ms == 0 && self.ttl_ms.is_none() => {
                editor.done(old.revision)
            }
            (None, Some(old)) => {
                let version = editor.advance_revision();
                editor.set(&keys[0], old.crc, old.value, editor.deadline_ms(self.ttl_ms));
                editor.done(version)
            }
        }
    }
}
