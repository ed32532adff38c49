//! Creates a lease. This increments the shard's revision, which becomes part of the lease's id.
//!
//! ```text
//! kind u8 | token u32 | ttl ms u64
//! ```

use annulus_proto::v1;
use annulus_types::features::LEASE_VERSION;
use annulus_types::limits::{MAX_LEASE_TTL_MS, MIN_LEASE_TTL_MS};
use annulus_types::{Error, LeaseId, Revision, Token};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::lease_table::{Lease, LeaseKey};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 21;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrantLease {
    pub token: Token,
    pub ttl_ms: u64,
}

pub(super) fn validate(
    request: v1::GrantLeaseRequest,
    Origin { cluster, .. }: Origin,
) -> Result<Work, Error> {
    let (token, ttl_ms) = (Token(request.token), request.ttl_ms);
    if !(MIN_LEASE_TTL_MS..=MAX_LEASE_TTL_MS).contains(&ttl_ms) {
        let message = format!("must be {MIN_LEASE_TTL_MS} to {MAX_LEASE_TTL_MS} ms, got {ttl_ms}");
        return Err(Error::bad_request("ttl_ms", message));
    }
    let op = Op::GrantLease(GrantLease { token, ttl_ms });
    Ok(Work::propose::<v1::GrantLeaseRequest>(op, None, move |outcome, receipt| {
        let Outcome::Done { revision, .. } = outcome else { return None };
        let lease = LeaseId::new(cluster, token, revision).to_string();
        Some(v1::LeaseReply {
            receipt,
            lease,
            alive: true,
            ttl_ms,
            remaining_ms: ttl_ms,
            ..Default::default()
        })
    }))
}

impl Operation for GrantLease {
    const MIN_VERSION: u16 = LEASE_VERSION;

    fn scope(&self) -> Scope<'_> {
        Scope::Shard(self.token)
    }

    fn grows(&self) -> bool {
        true
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.token.0);
        out.put_u64(self.ttl_ms);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self { token: Token(input.try_get_u32()?), ttl_ms: input.try_get_u64()? })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        if editor.leases.is_full() {
            return Outcome::LeasesFull;
        }
        let id = LeaseKey { token: self.token, revision: editor.advance_revision() };
        editor
            .set_lease(id, Some(Lease::starting(editor.shard_time_ms, self.ttl_ms, editor.caller)));
        editor.done(Revision(0))
    }
}
