//! Takes a `PipelineRequest` apart in place, so that only one call at a time is decoded, and a shed call not at all.

use annulus_proto::codec::decode_request;
use annulus_proto::v1;
use annulus_types::limits::PIPELINE_MESSAGE_CALLS;
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use crate::intake::wire::{
    CALL, FIELD_BYTES, HEADER, ID, SECTION, count_fields, next_field, too_many_calls,
};

/// The fields of a `PipelineCall` from this number on are the variants of its request.
const FIRST_REQUEST_TAG: u64 = 10;
/// The field of a `PipelineCall` that holds a put.
const PUT_TAG: u64 = 10;
/// The fields of a call up to this size are not worth counting.
const SHORT_CALL_BYTES: usize = 256;

/// Takes the next field with this `tag`.
fn next<'a>(tag: u64, bytes: &mut &'a [u8]) -> Result<Option<&'a [u8]>, Status> {
    while let Some((head, content)) = next_field(bytes)? {
        if head.tag == tag {
            return Ok(Some(content));
        }
    }
    Ok(None)
}

pub(super) fn next_section<'a>(message: &mut &'a [u8]) -> Result<Option<&'a [u8]>, Status> {
    next(SECTION, message)
}

pub(super) fn next_call<'a>(section: &mut &'a [u8]) -> Result<Option<&'a [u8]>, Status> {
    next(CALL, section)
}

/// Rejects a message with too many calls or sections, before any of them runs.
pub(super) fn check_size(mut message: &[u8]) -> Result<(), Status> {
    // Each takes at least two bytes.
    if message.len() <= 2 * PIPELINE_MESSAGE_CALLS {
        return Ok(());
    }
    let mut count = 0;
    while let Some(mut section) = next_section(&mut message)? {
        let before = count;
        while count <= PIPELINE_MESSAGE_CALLS && next_call(&mut section)?.is_some() {
            count += 1;
        }
        count = count.max(before + 1);
        if count > PIPELINE_MESSAGE_CALLS {
            return Err(too_many_calls());
        }
    }
    Ok(())
}

pub(super) fn header_of(mut section: &[u8]) -> Result<Option<v1::RequestHeader>, Status> {
    let mut header: Option<v1::RequestHeader> = None;
    while let Some(part) = next(HEADER, &mut section)? {
        header
            .get_or_insert_default()
            .merge(part)
            .map_err(|error| Status::internal(error.to_string()))?;
    }
    Ok(header)
}

/// Returns the id of a call, and the tag of its request.
pub(super) fn peek(mut call: &[u8]) -> Result<(u64, u64), Status> {
    let (mut id, mut tag) = (0, 0);
    while let Some((head, _)) = next_field(&mut call)? {
        match head.tag {
            ID => id = head.number,
            FIRST_REQUEST_TAG.. => tag = head.tag,
            _ => {}
        }
    }
    Ok((id, tag))
}

/// A call, and the memory that it takes.
pub(super) struct Decoded {
    pub(super) call: v1::PipelineCall,
    /// The buffer that it keeps while it waits.
    pub(super) buffer_bytes: usize,
    pub(super) list_bytes: usize,
}

/// Decodes `call`, which is a part of `message`.
pub(super) fn decode(message: &Bytes, call: &[u8]) -> Result<Decoded, Status> {
    let (mut rest, mut fields) = (call, 0);
    while call.len() > SHORT_CALL_BYTES
        && let Some((head, request)) = next_field(&mut rest)?
    {
        if head.tag >= FIRST_REQUEST_TAG {
            fields = count_fields(request, fields)?;
        }
    }
    // A call that waits must not keep much more than itself in memory.
    let (call, buffer_bytes) = if 2 * call.len() > message.len() {
        (message.slice_ref(call), message.len())
    } else if peek(call).is_ok_and(|(_, tag)| tag == PUT_TAG) {
        // A put waits only in its encoded form, which admission copies out of the message.
        (message.slice_ref(call), call.len())
    } else {
        (Bytes::copy_from_slice(call), call.len())
    };
    Ok(Decoded { call: decode_request(call)?, buffer_bytes, list_bytes: fields * FIELD_BYTES })
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1::pipeline_call::Call;

    use super::*;

    /// Whether the decoded call points into a message of many calls.
    fn shares_message(call: Call) -> bool {
        let call = v1::PipelineCall { call: Some(call), ..Default::default() };
        let message = Bytes::from(call.encode_to_vec().repeat(8));
        let decoded = decode(&message, &message[..call.encoded_len()]).unwrap();
        assert_eq!(decoded.call, call);
        !message.is_unique()
    }

    #[test]
    fn put_is_decoded_in_place_and_get_is_copied() {
        let put = v1::PutRequest { key: "k".into(), ..Default::default() };
        let get = v1::GetRequest { key: "k".into(), ..Default::default() };
        assert!(shares_message(Call::Put(put)));
        assert!(!shares_message(Call::Get(get)));
    }
}
