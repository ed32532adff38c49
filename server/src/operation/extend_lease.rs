//! Moves the stored limit of a lease, so that its leader can keep renewing it in memory. It has no RPC.
//!
//! ```text
//! kind u8 | lease token u32 | lease revision u64
//! ```

use annulus_types::Revision;
use annulus_types::features::LEASE_VERSION;
use bytes::{BufMut as _, Bytes, BytesMut};

use super::{Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::lease_table::{Lease, LeaseKey};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 22;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtendLease {
    pub lease: LeaseKey,
}

impl Operation for ExtendLease {
    const MIN_VERSION: u16 = LEASE_VERSION;

    fn scope(&self) -> Scope<'_> {
        Scope::Shard(self.lease.token)
    }

    fn grows(&self) -> bool {
        false
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_slice(&self.lease.encode());
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self { lease: LeaseKey::decode(input)? })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        let Some(Lease { ttl_ms, owner, .. }) = editor.leases.get(self.lease) else {
            return Outcome::LeaseEnded;
        };
        editor.set_lease(self.lease, Some(Lease::starting(editor.shard_time_ms, ttl_ms, owner)));
        editor.done(Revision(0))
    }
}
