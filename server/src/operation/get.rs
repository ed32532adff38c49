//! Reads one key. `kv::read` executes it.

use annulus_proto::v1;
use annulus_types::{Error, Receipt};

use super::{Origin, Work};
use crate::stored::Value;

pub(super) fn validate(request: v1::GetRequest, _: Origin) -> Result<Work, Error> {
    Ok(Work::Read(request.key))
}

pub(crate) fn reply(receipt: &Receipt, value: Option<Value>) -> v1::GetReply {
    let receipt = Some(receipt.into());
    let Some(Value { revision, deadline_ms, crc, value, .. }) = value else {
        return v1::GetReply { receipt, ..Default::default() };
    };
    v1::GetReply { receipt, found: true, value, version: revision.0, value_crc32: crc, deadline_ms }
}
