//! Reads a key range from a few micro-slices of one shard. `kv::scan` executes it.

use annulus_proto::convert::range_of;
use annulus_proto::v1;
use annulus_types::limits::{SCAN_REPLY_BYTES, SCAN_SLICES};
use annulus_types::{Error, KeyRange, NamespaceId, Token};
use bytes::Bytes;

use super::{Origin, Scan, Work};

/// A valid `ScanSlicesRequest`.
#[derive(Clone, Debug)]
pub(crate) struct SliceScan {
    pub(crate) namespace: NamespaceId,
    /// A token in the first micro-slice.
    pub(crate) token: Token,
    pub(crate) slices: u16,
    pub(crate) range: KeyRange,
    pub(crate) reverse: bool,
    pub(crate) keys_only: bool,
    pub(crate) count_only: bool,
    pub(crate) delimiter: Bytes,
    pub(crate) limit: u64,
    pub(crate) max_bytes: usize,
}

pub(crate) fn validate(
    request: v1::ScanSlicesRequest,
    Origin { namespace, .. }: Origin,
) -> Result<Work, Error> {
    let slices = u16::try_from(request.slices).ok().filter(|slices| *slices <= SCAN_SLICES);
    let slices = slices.ok_or_else(|| {
        let message = format!("must be at most {SCAN_SLICES}, got {}", request.slices);
        Error::bad_request("slices", message)
    })?;
    Ok(Work::Scan(Box::new(Scan::Slices(SliceScan {
        namespace,
        token: Token(request.token),
        slices,
        range: range_of(request.range)?,
        reverse: request.reverse,
        keys_only: request.keys_only || request.count_only,
        count_only: request.count_only,
        delimiter: request.delimiter,
        limit: if request.limit == 0 { u64::MAX } else { request.limit.into() },
        max_bytes: SCAN_REPLY_BYTES.min(request.max_bytes as usize),
    }))))
}
