//! Ends a lease that was not kept alive, and purges its keys in the home shard like `purge_lease`. It has no RPC.
//!
//! Renewals exist only in the leader's memory, and a later leader may have renewed the lease. The operation therefore
//! counts only in an entry of the leadership that decided on it.
//!
//! ```text
//! kind u8 | lease token u32 | lease revision u64 | term u64 | leader u64
//! ```

use annulus_types::{ReplicaId, Revision};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Operation, Scope};
use crate::outcome::{Outcome, Undecodable};
use crate::stored::LeaseKey;
use crate::txn::{RowKey, Txn};

pub(super) const KIND: u8 = 23;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndLease {
    pub lease: LeaseKey,
    pub term: u64,
    pub leader: ReplicaId,
}

impl Operation for EndLease {
    const MIN_VERSION: u16 = 3;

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

    fn apply(self, txn: &mut Txn<'_>, keys: &[RowKey]) -> Outcome {
        if txn.leadership != (self.term, self.leader) {
            return Outcome::NotHere;
        }
        if txn.leases.get(self.lease).is_some() {
            txn.set_lease(self.lease, None);
        }
        txn.purge_lease(self.lease, keys);
        txn.done(Revision(0))
    }
}
