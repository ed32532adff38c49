//! The rights that each call needs. The caller's rights come from the current policy, so a revocation also applies to
//! streams that are already open.
//!
//! # Invariants
//!
//! - A call is refused as a whole if one of its keys is not permitted, and nothing is applied (W4).
//! - A write whose result depends on the stored state also needs read access.
//! - A range must be permitted entirely. Page tokens and `next_key` stay within the range, so they need no check.
//! - The keys of a lease are not known before they are read, so `lease_lookup` checks them.

use annulus_auth::{Access, Caller, Requirement};
use annulus_proto::calls::KvRequest;
use annulus_proto::convert::range_of;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::Error;
use bytes::Bytes;

use crate::intents::guarded_range;

/// A request that names the rights that it needs.
pub(super) trait Restricted: KvRequest {
    fn authorize(&self, caller: &Caller) -> Result<(), Error>;
}

impl Restricted for Call {
    fn authorize(&self, caller: &Caller) -> Result<(), Error> {
        let name = self.spec().name;
        let key = |access, key: &[u8]| caller.check_key(name, access, key);
        let keys = |access, keys: &[Bytes]| keys.iter().try_for_each(|one| key(access, one));
        match self {
            Self::Get(get) => key(Access::Read, &get.key),
            Self::GetKeyLease(get) => key(Access::Read, &get.key),
            Self::ScanSlices(scan) => check_range(caller, name, Access::Read, &scan.range),
            Self::Put(put) => key(Access::Write, &put.key),
            Self::Delete(delete) => match delete.expected_version {
                Some(_) => key(Access::ReadWrite, &delete.key),
                None => key(Access::Write, &delete.key),
            },
            Self::Cas(cas) => key(Access::ReadWrite, &cas.key),
            Self::Incr(incr) => key(Access::ReadWrite, &incr.key),
            Self::IncrWithTtl(incr) => key(Access::ReadWrite, &incr.key),
            // The counter is a prefix of the new key, so a grant that covers it covers both.
            Self::Append(append) => {
                key(Access::ReadWrite, append.prefix.strip_suffix(b"/").unwrap_or(&append.prefix))
            }
            Self::Batch(batch) => {
                keys(Access::Write, &batch.keys)?;
                keys(Access::Read, &batch.guard_keys)
            }
            Self::Txn(txn) => {
                txn.guards.iter().try_for_each(|guard| match guard.kind() {
                    v1::GuardKind::NoOtherKeys => {
                        caller.check_range(name, Access::Read, &guarded_range(guard))
                    }
                    _ => key(Access::Read, &guard.key),
                })?;
                txn.items.iter().try_for_each(|item| {
                    let reads = txn.results || item.kind() == v1::TxnKind::Incr;
                    key(if reads { Access::ReadWrite } else { Access::Write }, &item.key)
                })
            }
            Self::TxnGet(get) => keys(Access::Read, &get.keys),
            // `admit` requires a node, even without a policy.
            Self::TxnStep(_) => Ok(()),
            Self::Expire(expire) => key(Access::ReadWrite, &expire.key),
            Self::Purge(purge) => keys(Access::ReadWrite, &purge.keys),
            Self::OpenSnapshot(_) => caller.check(name, Requirement::AnyRead),
            Self::Advance(_) => caller.check(name, Requirement::WriteAll),
            // Whether a page is refused tells on which side of the cursor an unreadable key is.
            Self::ListLeases(v1::ListLeasesRequest { keys_of, cursor: Some(cursor), .. })
                if !keys_of.is_empty() && !cursor.after.is_empty() =>
            {
                caller.check(name, Requirement::AnyWrite)?;
                key(Access::Read, &cursor.after)
            }
            // The shard checks who owns the writer or the lease.
            Self::OpenWriter(_)
            | Self::CloseWriter(_)
            | Self::OpStatus(_)
            | Self::GrantLease(_)
            | Self::KeepAlive(_)
            | Self::InspectLease(_)
            | Self::ListLeases(_)
            | Self::RevokeLease(_) => caller.check(name, Requirement::AnyWrite),
        }
    }
}

impl Restricted for v1::MultiGetRequest {
    fn authorize(&self, caller: &Caller) -> Result<(), Error> {
        self.keys.iter().try_for_each(|key| caller.check_key(self.spec().name, Access::Read, key))
    }
}

impl Restricted for v1::ScanRequest {
    fn authorize(&self, caller: &Caller) -> Result<(), Error> {
        check_range(caller, self.spec().name, Access::Read, &self.range)
    }
}

impl Restricted for v1::CountRequest {
    fn authorize(&self, caller: &Caller) -> Result<(), Error> {
        check_range(caller, self.spec().name, Access::Read, &self.range)
    }
}

impl Restricted for v1::DeleteRangeRequest {
    fn authorize(&self, caller: &Caller) -> Result<(), Error> {
        check_range(caller, self.spec().name, Access::ReadWrite, &self.range)
    }
}

impl Restricted for v1::CloseSnapshotRequest {
    fn authorize(&self, caller: &Caller) -> Result<(), Error> {
        caller.check(self.spec().name, Requirement::AnyRead)
    }
}

fn check_range(
    caller: &Caller,
    name: &str,
    access: Access,
    range: &Option<v1::KeyRange>,
) -> Result<(), Error> {
    caller.check_range(name, access, &range_of(range.clone())?)
}
