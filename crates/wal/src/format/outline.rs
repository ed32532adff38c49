//! Outlines: the batches of a full segment without their payloads, so that a start need not read them.
//!
//! An outline is a cache. It is never synced, and the segment is read in its place when it is missing or wrong.
//!
//! ```text
//!  version u8 = 1
//!  for each batch    its first head, 64 bytes
//!                    seals: count u32, then each as in a manifest
//!                    records: count u32, then each: bytes of the whole record u32, group u64, replica u64, kind u8,
//!                    body without payload
//!  crc* of all before u32
//! ```
//!
//! Invariant (L2): an outline decodes only under its segment's number and salt, and only if its batches fill the
//! segment up to exactly the batch that the seal names.

use bytes::BufMut;

use super::batch::{Batch, Encoded, End, HEAD_BYTES, Head, Manifest, Placed, Seal};
use super::record::{Change, Record, put_stream, take_stream};
use super::{Cursor, HEADER_BYTES, Header, Place};

const VERSION: u8 = 1;

/// The name of the file with a segment's outline.
pub(crate) fn file_name(number: u64) -> String {
    format!("{number:020}.outline")
}

/// The segment's number in such a name; `None` for other files.
pub(crate) fn parse_file_name(name: &str) -> Option<u64> {
    let number = name.strip_suffix(".outline")?.parse().ok()?;
    (file_name(number) == name).then_some(number)
}

/// The outline of the segment that is being written.
#[derive(Debug)]
pub(crate) struct Outline(Vec<u8>);

impl Default for Outline {
    fn default() -> Self {
        Self(vec![VERSION])
    }
}

impl Outline {
    /// Adds the next batch, with the seals and records that it was made of.
    pub(crate) fn push<'a>(
        &mut self,
        batch: &Encoded,
        seals: &[Seal],
        records: impl Iterator<Item = &'a Record>,
    ) {
        let out = &mut self.0;
        out.extend_from_slice(&batch.bytes[..HEAD_BYTES as usize]);
        Seal::put_all(out, seals);
        out.put_u32_le(batch.places.len() as u32);
        for (record, place) in records.zip(&batch.places) {
            out.put_u32_le(place.len);
            put_stream(out, record.stream);
            record.change.encode(out);
        }
    }

    /// The bytes of its file.
    pub(crate) fn finish(mut self, header: &Header) -> Vec<u8> {
        let crc = header.salt.crc(&self.0);
        self.0.put_u32_le(crc);
        self.0
    }
}

/// The batches of a sealed segment. Their manifests hold seals only.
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
        let place = Place { segment: header.number, at, len: cursor.u32()? };
        let stream = take_stream(cursor)?;
        records.push(Placed { stream, change: Change::decode(cursor.u8()?, cursor)?, place });
        at += u64::from(place.len);
    }
    Some(Batch { head, checksum: u32::from_le_bytes(*first.last_chunk()?), manifest, records })
}
