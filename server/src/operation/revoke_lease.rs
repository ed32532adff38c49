//! Ends a lease at its owner's request, and purges its keys in the home shard like `purge_lease`. Revoking a lease that
//! has ended succeeds.
//!
//! ```text
//! kind u8 | lease token u32 | lease revision u64
//! ```

use annulus_proto::v1;
use annulus_types::features::LEASE_VERSION;
use annulus_types::{Error, LeaseId, Revision};
use bytes::{BufMut as _, Bytes, BytesMut};

use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};
use crate::stored::{LeaseKey, may_use};

pub(super) const KIND: u8 = 24;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevokeLease {
    pub lease: LeaseKey,
}

pub(super) fn validate(
    request: v1::RevokeLeaseRequest,
    Origin { cluster, .. }: Origin,
) -> Result<Work, Error> {
    let id: LeaseId = request.lease.parse()?;
    // A lease of another cluster counts as ended. No lease has revision 0.
    let revision = if id.belongs_to(cluster) { id.revision() } else { Revision(0) };
    let op = Op::RevokeLease(RevokeLease { lease: LeaseKey { token: id.token(), revision } });
    Ok(Work::propose::<v1::RevokeLeaseRequest>(op, None, move |outcome, receipt| {
        let reply = v1::LeaseReply { receipt, lease: id.to_string(), ..Default::default() };
        matches!(outcome, Outcome::Done { .. }).then_some(reply)
    }))
}

impl Operation for RevokeLease {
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

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let lease = editor.leases.get(self.lease);
        if lease.is_some_and(|lease| !may_use(lease.owner, editor.caller)) {
            return Outcome::Forbidden;
        }
        // A lock's key must go with its release, or its fence would still hold.
        if let Some(blocked) = keys.iter().find_map(|key| editor.obstacle(key.token, None, false)) {
            return blocked;
        }
        if lease.is_some() {
            editor.set_lease(self.lease, None);
        }
        editor.purge_lease(self.lease, keys);
        editor.done(Revision(0))
    }
}
