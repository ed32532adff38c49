//! Opens a snapshot. `kv::snapshot` executes it.

use annulus_proto::v1;
use annulus_types::Error;
use annulus_types::limits::{DEFAULT_SNAPSHOT_TTL_MS, MAX_SNAPSHOT_TTL_MS};

use super::{Origin, Work};

pub(super) fn validate(request: v1::OpenSnapshotRequest, _: Origin) -> Result<Work, Error> {
    match request.ttl_ms {
        0 => Ok(Work::OpenSnapshot { ttl_ms: DEFAULT_SNAPSHOT_TTL_MS }),
        ttl_ms @ ..=MAX_SNAPSHOT_TTL_MS => Ok(Work::OpenSnapshot { ttl_ms }),
        ttl_ms => {
            let message = format!(
                "must be at most {MAX_SNAPSHOT_TTL_MS} ms, got {ttl_ms}; for longer reads, use `kvctl export --snapshot`"
            );
            Err(Error::bad_request("ttl_ms", message))
        }
    }
}
