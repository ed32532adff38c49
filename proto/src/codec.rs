//! The codec of the services that clients call. It bounds the number of fields in a request.
//!
//! An empty list item takes two bytes on the wire, but up to several hundred once it is decoded. A limit on the size of
//! a message therefore does not bound its memory. prost has no limit of its own, so we count its reads.

use std::marker::PhantomData;

use annulus_types::Error;
use annulus_types::limits::REQUEST_FIELDS;
use bytes::{Buf, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic_prost::{ProstCodec, ProstEncoder};

use crate::convert::standard_status_of;

/// A field is read as a tag, and then a number or a length. Every read consumes at least one byte.
const MAX_READS: usize = 2 * REQUEST_FIELDS;
/// prost reads a number near the end of a message byte by byte, and would panic if the rest vanished meanwhile.
const MAX_VARINT_BYTES: usize = 10;

/// Decodes requests of type `U`, and encodes replies of type `T`.
#[derive(Default)]
pub(crate) struct ServerCodec<T, U>(PhantomData<(T, U)>);

impl<T: Message + Send + 'static, U: Message + Default + Send + 'static> Codec
    for ServerCodec<T, U>
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::new().encoder()
    }

    fn decoder(&mut self) -> Self {
        Self(PhantomData)
    }
}

impl<T, U: Message + Default> Decoder for ServerCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode_request(bytes).map(Some)
    }
}

/// Decodes a request, unless it has more than [`REQUEST_FIELDS`] fields.
pub fn decode_request<U: Message + Default>(bytes: impl Buf) -> Result<U, Status> {
    let decoded = if bytes.remaining() <= MAX_READS {
        U::decode(bytes)
    } else {
        let mut counted = Counted { bytes, reads: 0 };
        let decoded = U::decode(&mut counted);
        if counted.reads > MAX_READS {
            return Err(too_many_fields(REQUEST_FIELDS));
        }
        decoded
    };
    decoded.map_err(|error| Status::internal(error.to_string()))
}

/// The error for a request with more than `limit` fields.
#[must_use]
pub fn too_many_fields(limit: usize) -> Status {
    let reason = format!("has more than {limit} fields and list items; send smaller requests");
    standard_status_of(&Error::bad_request("request", reason))
}

/// A buffer that ends after [`MAX_READS`] reads.
struct Counted<B> {
    bytes: B,
    reads: usize,
}

impl<B: Buf> Buf for Counted<B> {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        self.reads += 1;
        if self.reads > MAX_READS && self.remaining() > MAX_VARINT_BYTES {
            self.bytes.advance(self.remaining());
        }
    }

    fn copy_to_bytes(&mut self, length: usize) -> Bytes {
        self.bytes.copy_to_bytes(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    /// The cut must stop prost without a panic, whichever read it follows.
    #[test]
    fn buffer_can_end_at_any_read() {
        let batch = v1::BatchRequest {
            header: Some(v1::RequestHeader::default()),
            keys: vec!["key".into(); 3],
            value_crc32s: vec![u32::MAX; 3],
            ttls_ms: vec![u64::MAX; 3],
            ..Default::default()
        };
        let call = Some(v1::pipeline_call::Call::Batch(batch));
        let calls = vec![v1::PipelineCall { id: u64::MAX, call, ..Default::default() }; 3];
        let sections = vec![v1::PipelineSection { header: None, calls }];
        let request = v1::PipelineRequest { sections };
        let (bytes, mut complete) = (request.encode_to_vec(), 0);
        for left in 0..bytes.len() {
            let mut counted = Counted { bytes: &bytes[..], reads: MAX_READS - left };
            let decoded = v1::PipelineRequest::decode(&mut counted);
            if counted.reads <= MAX_READS {
                assert_eq!(decoded.unwrap(), request);
                complete += 1;
            } else if left < 20 {
                assert!(decoded.is_err());
            }
        }
        assert!((1..bytes.len() - 20).contains(&complete));
    }
}
