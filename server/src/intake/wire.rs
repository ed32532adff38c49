//! Looks into protobuf messages without decoding them, which would take up to a hundred times their size.

use annulus_proto::codec::too_many_fields;
use annulus_proto::convert::standard_status_of;
use annulus_types::Error;
use annulus_types::limits::{CALL_FIELDS, PIPELINE_MESSAGE_CALLS};
use tonic::Status;

/// The field numbers of `PipelineRequest.sections`, `PipelineSection.header` and `calls`, and `PipelineCall.id`.
pub(crate) const SECTION: u64 = 1;
pub(crate) const HEADER: u64 = 1;
pub(crate) const CALL: u64 = 2;
pub(crate) const ID: u64 = 1;
/// The approximate memory of a decoded field, with the copies that a call makes of it.
pub(crate) const FIELD_BYTES: usize = 128;
/// A key and a number, of at most ten bytes each.
const MAX_HEAD_BYTES: usize = 20;

/// The start of a field.
#[derive(Clone, Copy)]
pub(crate) struct Head {
    pub(crate) tag: u64,
    /// The value of a varint field.
    pub(crate) number: u64,
    /// The size of the content that follows.
    length: usize,
}

#[inline]
fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..70).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Returns `None` if the head is incomplete or malformed. That includes groups, which proto3 does not have.
#[inline]
fn head(bytes: &mut &[u8]) -> Option<Head> {
    let key = varint(bytes)?;
    let (number, length) = match key & 7 {
        0 => (varint(bytes)?, 0),
        1 => (0, 8),
        2 => (0, usize::try_from(varint(bytes)?).ok()?),
        5 => (0, 4),
        _ => return None,
    };
    Some(Head { tag: key >> 3, number, length })
}

/// Takes the next field of a message, with its content.
#[inline]
pub(crate) fn next_field<'a>(bytes: &mut &'a [u8]) -> Result<Option<(Head, &'a [u8])>, Status> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let field = head(bytes).and_then(|head| Some((head, bytes.split_off(..head.length)?)));
    field.map(Some).ok_or_else(malformed)
}

/// Adds the top-level fields of a request to `count`, which must stay within [`CALL_FIELDS`].
pub(crate) fn count_fields(mut request: &[u8], mut count: usize) -> Result<usize, Status> {
    while next_field(&mut request)?.is_some() {
        count += 1;
        if count > CALL_FIELDS {
            return Err(too_many_fields(CALL_FIELDS));
        }
    }
    Ok(count)
}

fn malformed() -> Status {
    Status::internal("failed to decode Protobuf message: a field is malformed or incomplete")
}

pub(crate) fn too_many_calls() -> Status {
    let reason = format!("a message has more than {PIPELINE_MESSAGE_CALLS}; send smaller messages");
    standard_status_of(&Error::bad_request("calls", reason))
}

/// Finds the call ids of a `PipelineRequest` that arrives in pieces and is not kept.
#[derive(Default)]
pub(super) struct Skimmer {
    offset: usize,
    /// The offsets at which the current section and call end.
    ends: Vec<usize>,
    skip_to: usize,
    head: Vec<u8>,
    id: u64,
    calls: usize,
}

impl Skimmer {
    /// Adds the id of each call that ends within `bytes` to `ids`.
    pub(super) fn feed(&mut self, mut bytes: &[u8], ids: &mut Vec<u64>) -> Result<(), Status> {
        while let Some(byte) = bytes.first() {
            let skipped = self.skip_to.saturating_sub(self.offset).min(bytes.len());
            self.offset += skipped.max(1);
            bytes = &bytes[skipped.max(1)..];
            if skipped == 0 {
                self.head.push(*byte);
                match head(&mut &self.head[..]) {
                    Some(head) => self.start_field(head)?,
                    None if self.head.len() < MAX_HEAD_BYTES => continue,
                    None => return Err(malformed()),
                }
            }
            while self.ends.pop_if(|end| *end == self.offset).is_some() {
                if self.ends.len() == 1 {
                    ids.push(std::mem::take(&mut self.id));
                    self.calls += 1;
                }
            }
        }
        if self.calls > PIPELINE_MESSAGE_CALLS { Err(too_many_calls()) } else { Ok(()) }
    }

    fn start_field(&mut self, head: Head) -> Result<(), Status> {
        self.head.clear();
        let end = self.offset.saturating_add(head.length);
        if self.ends.last().is_some_and(|outer| end > *outer) {
            return Err(malformed());
        }
        match (self.ends.len(), head.tag) {
            (0, SECTION) | (1, CALL) => self.ends.push(end),
            (2, ID) => (self.id, self.skip_to) = (head.number, end),
            _ => self.skip_to = end,
        }
        Ok(())
    }
}
