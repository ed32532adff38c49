//! Wraps a put or compare-and-swap, and attaches its key to a lease.
//!
//! Only the lease's home shard knows whether it has ended. Elsewhere the leader asks before it proposes the write, and
//! a write that arrives too late is purged like the other keys of the lease.
//!
//! ```text
//! kind u8 | lease token u32 | lease revision u64 | encoded put or compare-and-swap without a TTL
//! ```

use std::num::NonZeroU64;

use annulus_types::features::LEASE_VERSION;
use annulus_types::{ClusterId, Error, LeaseId};
use bytes::{BufMut as _, Bytes, BytesMut};

use super::{Cas, Expect, Op, Operation, Put, Scope, cas, put};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};
use crate::stored::LeaseKey;

pub(super) const KIND: u8 = 17;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leased {
    pub lease: LeaseKey,
    /// A put or compare-and-swap without a TTL.
    pub op: Box<Op>,
}

/// Validates the `lease` field of a put or compare-and-swap, and wraps `op` unless the field is empty.
pub(super) fn attach(
    op: Op,
    lease: &str,
    ttl_ms: Option<NonZeroU64>,
    cluster: ClusterId,
) -> Result<Op, Error> {
    if lease.is_empty() {
        return Ok(op);
    }
    let id: LeaseId = lease.parse()?;
    if ttl_ms.is_some() {
        return Err(Error::bad_request(
            "ttl_ms",
            "cannot be combined with a lease; omit one of them",
        ));
    }
    if !id.belongs_to(cluster) {
        return Err(Error::lease_ended());
    }
    Ok(Op::Leased(Leased { lease: id.into(), op: Box::new(op) }))
}

impl Operation for Leased {
    const MIN_VERSION: u16 = LEASE_VERSION;

    fn scope(&self) -> Scope<'_> {
        self.op.scope()
    }

    fn grows(&self) -> bool {
        true
    }

    fn payload_bytes(&self) -> usize {
        self.op.max_encoded_bytes()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_slice(&self.lease.encode());
        self.op.encode_into(out);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        let lease = LeaseKey::decode(input)?;
        if !matches!(input.first(), Some(&(put::KIND | cas::KIND))) {
            return Err(Undecodable("leased mutation"));
        }
        Ok(Self { lease, op: Box::new(Op::decode(std::mem::take(input))?) })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let (expect, crc, value) = match *self.op {
            Op::Put(Put { crc, value, .. }) => (Expect::Anything, crc, value),
            Op::Cas(Cas { expect, crc, value, .. }) => (expect, crc, value),
            _ => return Outcome::NotHere,
        };
        if editor.head.owns(self.lease.token) && editor.leases.get(self.lease).is_none() {
            return Outcome::LeaseEnded;
        }
        if let Some(failure) = expect.violation(editor.get(&keys[0])) {
            return failure;
        }
        let version = editor.advance_revision();
        editor.set_with_lease(&keys[0], crc, value, 0, Some(self.lease));
        editor.done(version)
    }
}
