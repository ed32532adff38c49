//! Reads a key together with its lease. `kv::lease_lookup` executes it.

use annulus_proto::v1;
use annulus_types::Error;

use super::list_leases::LeaseLookup;
use super::{Origin, Scan, Work};

pub(super) fn validate(request: v1::GetKeyLeaseRequest, _: Origin) -> Result<Work, Error> {
    Ok(Work::Scan(Box::new(Scan::Leases(LeaseLookup::Key(request.key)))))
}
