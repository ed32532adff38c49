//! Restarts the TTL of a lease. The leader of its home shard answers from memory.

use annulus_proto::v1;
use annulus_types::Error;

use super::{Origin, Work};

pub(super) fn validate(request: v1::KeepAliveRequest, _: Origin) -> Result<Work, Error> {
    Ok(Work::Lease { lease: request.lease.parse()?, renew: true })
}
