//! Ends a lease that was not kept alive, and purges its keys in the home shard like `purge_lease`. It has no RPC.
//!
//! Renewals exist only in the leader's memory, and a later leader may have renewed the lease. The operation therefore
//! counts only in an entry of the leadership that decided on it.
//!
//! ```text
//! kind u8 | lease token u32 | lease revision u64 | term u64 | leader u64
//! ```

use annulus_types::features::LEASE_VERSION;
use annulus_types::{ReplicaId, Revision};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};
use crate::stored::LeaseKey;

pub(super) const KIND: u8 = 23;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndLease {
    pub lease: LeaseKey,
    pub term: u64,
    pub leader: ReplicaId,
}

impl Operation for EndLease {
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
        out.put_u64(self.term);
        out.put_u64(self.leader.0);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self {
            lease: LeaseKey::decode(input)?,
            term: input.try_get_u64()?,
            leader: ReplicaId(input.try_get_u64()?),
        })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        if editor.leadership != (self.term, self.leader) {
            return Outcome::NotHere;
        }
        if editor.leases.get(self.lease).is_some() {
            editor.set_lease(self.lease, None);
        }
        editor.purge_lease(self.lease, keys);
        editor.done(Revision(0))
    }
}
