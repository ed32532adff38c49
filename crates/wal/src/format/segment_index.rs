//! Segment indexes: the batches of a full segment without their payloads, so that recovery can skip the segment.
//!
//! A segment index is only a cache. It is never synced, and the segment is read instead if it is missing or invalid.
//!
//! ```text
//!  version u8 = 1
//!  for each batch    its first head, 64 bytes
//!                    seals: count u32, then each as in a manifest
//!                    records: count u32, then each: bytes of the whole record u32, group u64, replica u64, kind u8,
//!                    body without payload
//!  crc* of all preceding bytes u32
//! ```
//!
//! Invariant (L2): an index decodes only under its segment's number and salt, and only if its batches are contiguous
//! and end with the batch that the seal identifies.

use bytes::BufMut;

use super::batch::{Batch, Encoded, End, HEAD_BYTES, Head, LocatedRecord, Manifest, Seal};
use super::record::{Change, Record, put_stream, take_stream};
use super::{Cursor, HEADER_BYTES, Header, Location};

const VERSION: u8 = 1;

pub(crate) fn file_name(number: u64) -> String {
    format!("{number:020}.outline")
}

/// Parses the segment number from an index's file name. Returns `None` for other files.
pub(crate) fn parse_file_name(name: &str) -> Option<u64> {
    let number = name.strip_suffix(".outline")?.parse().ok()?;
    (file_name(number) == name).then_some(number)
}

/// Builds the index of the active segment.
#[derive(Debug)]
pub(crate) struct SegmentIndex(Vec<u8>);

impl Default for SegmentIndex {
    fn default() -> Self {
        Self(vec![VERSION])
    }
}

impl SegmentIndex {
    /// Appends a batch, given the seals and records that it was encoded from.
    pub(crate) fn push<'a>(
        &mut self,
        batch: &Encoded,
        seals: &[Seal],
        records: impl Iterator<Item = &'a Record>,
    ) {
        let out = &mut self.0;
        out.extend_from_slice(&batch.bytes[..HEAD_BYTES as usize]);
        Seal::put_all(out, seals);
        out.put_u32_le(batch.locations.len() as u32);
        for (record, location) in records.zip(&batch.locations) {
            out.put_u32_le(location.len);
            put_stream(out, record.stream);
            record.change.encode(out);
        }
    }

    pub(crate) fn finish(mut self, header: &Header) -> Vec<u8> {
        let crc = header.salt.crc(&self.0);
        self.0.put_u32_le(crc);
        self.0
    }
}

/// Decodes a full segment's batches from its index. The index does not store each batch's list of replicas.
pub(crate) fn decode(header: &Header, seal: &Seal, bytes: &[u8]) -> Option<Vec<Batch>> {
    let (body, crc) = bytes.split_last_chunk()?;
    let mut cursor = Cursor(body);
    if header.salt.crc(body) != u32::from_le_bytes(*crc) || cursor.u8()? != VERSION {
        return None;
    }
    let (mut batches, mut end) = (Vec::new(), HEADER_BYTES);
    while !cursor.0.is_empty() {
        let batch = take_batch(header, &mut cursor).filter(|batch| batch.head.offset == end)?;
        end = batch.head.end();
        batches.push(batch);
    }
    (end == seal.end && batches.last()?.checksum == seal.checksum).then_some(batches)
}

fn take_batch(header: &Header, cursor: &mut Cursor<'_>) -> Option<Batch> {
    let first = cursor.array::<{ HEAD_BYTES as usize }>()?;
    let head = Head::decode(header, &first, End::First)?;
    let manifest = Manifest { seals: Seal::take_all(cursor)?, items: Vec::new() };
    let (mut records, mut at) = (Vec::new(), head.records_at());
    for _ in 0..cursor.u32()? {
        let location = Location { segment: header.number, at, len: cursor.u32()? };
        let stream = take_stream(cursor)?;
        records.push(LocatedRecord {
            stream,
            change: Change::decode(cursor.u8()?, cursor)?,
            location,
        });
        at += u64::from(location.len);
    }
    let checksum = u32::from_le_bytes(*first.last_chunk()?);
    let is_complete = at == head.records_at() + head.records_bytes;
    is_complete.then_some(Batch { head, checksum, manifest, records })
}
