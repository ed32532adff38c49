//! Validation and encoding of the fields that several operations share.
//!
//! ```text
//! key     length u16 | bytes
//! expect  0 u8: anything | 1 u8: absent | 2 u8, version u64 | 3 u8: present
//! ttl     milliseconds u64, never 0; present only if the kind byte says so
//! message length varint | protobuf
//! ```

use std::num::NonZeroU64;
use std::ops::RangeInclusive;

use annulus_proto::v1;
use annulus_types::limits::{MAX_TTL_MS, VALUE_BYTES};
use annulus_types::{Error, Revision};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::editor::KeyState;
use crate::outcome::{Outcome, Undecodable};

/// A precondition on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    Anything,
    Absent,
    Version(Revision),
    Present,
}

impl Expect {
    /// Returns the failure if the precondition does not hold.
    pub(super) fn violation(self, found: Option<KeyState>) -> Option<Outcome> {
        let current = found.map(|state| state.version);
        let holds = match self {
            Self::Anything => true,
            Self::Absent => current.is_none(),
            Self::Version(version) => current == Some(version),
            Self::Present => current.is_some(),
        };
        (!holds).then_some(Outcome::PreconditionFailed { current })
    }

    pub(super) fn encode(self, out: &mut BytesMut) {
        match self {
            Self::Anything => out.put_u8(0),
            Self::Absent => out.put_u8(1),
            Self::Version(version) => {
                out.put_u8(2);
                out.put_u64(version.0);
            }
            Self::Present => out.put_u8(3),
        }
    }

    pub(super) fn decode(input: &mut Bytes) -> Result<Self, Undecodable> {
        match input.try_get_u8()? {
            0 => Ok(Self::Anything),
            1 => Ok(Self::Absent),
            2 => Ok(Self::Version(Revision(input.try_get_u64()?))),
            3 => Ok(Self::Present),
            _ => Err(Undecodable("expected version")),
        }
    }
}

/// Checks the size of a value and the client's checksum, if it sent one. Returns the checksum.
pub(super) fn check_value(
    [field, crc_field]: [&str; 2],
    value: &[u8],
    expected_crc: Option<u32>,
) -> Result<u32, Error> {
    if value.len() > VALUE_BYTES {
        let message = format!("must have at most {VALUE_BYTES} bytes, has {}", value.len());
        return Err(Error::bad_request(field, message));
    }
    let crc = crc32fast::hash(value);
    match expected_crc {
        Some(expected) if expected != crc => {
            let message = format!("the value's checksum is {crc:08x}, not {expected:08x}");
            Err(Error::bad_request(crc_field, message))
        }
        _ => Ok(crc),
    }
}

pub(super) fn check_ttl(field: &str, ttl_ms: Option<u64>) -> Result<Option<NonZeroU64>, Error> {
    match ttl_ms {
        Some(ms) if ms == 0 || ms > MAX_TTL_MS => {
            Err(Error::bad_request(field, format!("must be 1 to {MAX_TTL_MS} ms, got {ms}")))
        }
        _ => Ok(ttl_ms.and_then(NonZeroU64::new)),
    }
}

pub(super) fn check_count(
    field: &str,
    count: usize,
    allowed: RangeInclusive<usize>,
) -> Result<(), Error> {
    if allowed.contains(&count) {
        return Ok(());
    }
    let (min, max) = allowed.into_inner();
    Err(Error::bad_request(field, format!("must have {min} to {max} elements, has {count}")))
}

pub(super) fn put_message(out: &mut BytesMut, message: &impl prost::Message) {
    message.encode_length_delimited(out).expect("the buffer grows as needed");
}

/// Implements the encoding of an `Operation` that is a protobuf message.
macro_rules! message_codec {
    ($kind:expr) => {
        fn payload_bytes(&self) -> usize {
            prost::Message::encoded_len(self)
        }

        fn encode(&self, out: &mut bytes::BytesMut) {
            out.extend_from_slice(&[$kind]);
            super::fields::put_message(out, self);
        }

        fn decode(_: u8, input: &mut bytes::Bytes) -> Result<Self, crate::outcome::Undecodable> {
            Ok(prost::Message::decode_length_delimited(input)?)
        }
    };
}
pub(super) use message_codec;

pub(super) fn put_key(out: &mut BytesMut, key: &[u8]) {
    // Keys have at most 4 KiB.
    out.put_u16(u16::try_from(key.len()).unwrap_or(u16::MAX));
    out.put_slice(key);
}

pub(super) fn take_key(input: &mut Bytes) -> Result<Bytes, Undecodable> {
    let length = input.try_get_u16()?;
    take(input, length.into())
}

pub(super) fn take(input: &mut Bytes, length: usize) -> Result<Bytes, Undecodable> {
    if input.len() < length { Err(Undecodable("operation")) } else { Ok(input.split_to(length)) }
}

pub(super) fn put_ttl(out: &mut BytesMut, ttl_ms: Option<NonZeroU64>) {
    if let Some(ttl_ms) = ttl_ms {
        out.put_u64(ttl_ms.get());
    }
}

pub(super) fn take_ttl(
    input: &mut Bytes,
    present: bool,
) -> Result<Option<NonZeroU64>, Undecodable> {
    if !present {
        return Ok(None);
    }
    NonZeroU64::new(input.try_get_u64()?).map(Some).ok_or(Undecodable("time to live"))
}

/// The reply to a put, delete or compare-and-swap.
pub(super) fn write_reply(
    outcome: Outcome,
    receipt: Option<v1::Receipt>,
) -> Option<v1::WriteReply> {
    let Outcome::Done { version, .. } = outcome else { return None };
    Some(v1::WriteReply { receipt, version: version.0 })
}
