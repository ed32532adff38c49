//! Batches: the unit that one write and one sync make durable.
//!
//! The header (head) and the list of affected replicas (manifest) are stored at both ends of a batch, so either end
//! gives the batch's extent and replicas if the other is unreadable.
//!
//! Invariants:
//! - L2: a batch fills whole blocks and is valid only as a whole. Tags and checksums cover every byte, including the
//!   padding.
//! - L4: a manifest can be read even if the records are corrupt.

use std::collections::BTreeMap;

use bytes::BufMut;

use super::record::{
    Change, Frames, Record, put_id, put_state, put_stream, take_id, take_state, take_stream,
};
use super::{
    BLOCK, BLOCK_CONTENT, Cursor, HEADER_BYTES, Header, Location, MAX_OFFSET, Position,
    SECTOR_CONTENT, content, content_at, record, sectors_of, slice, tag_sectors,
};
use crate::{EntryId, LogState, StreamId};

pub(super) const HEAD_BYTES: u64 = 64;
const SEAL_BYTES: u64 = 20;
const ITEM_BYTES: u64 = 160;
const COUNTS_BYTES: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    First,
    Last,
}

impl End {
    fn magic(self) -> [u8; 4] {
        match self {
            Self::First => *b"AWB<",
            Self::Last => *b"AWB>",
        }
    }
}

/// The fixed-size batch header, stored at both ends of the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    /// File offset of the start of the batch.
    pub(crate) offset: u64,
    blocks: u32,
    /// The position up to which the log was durable when the batch was written.
    pub(crate) mark: Position,
    manifest_bytes: u32,
    manifest_crc: u32,
    pub(super) records_bytes: u64,
    /// The checksum of the records and the padding.
    body_crc: u32,
}

impl Head {
    pub(crate) fn end(&self) -> u64 {
        self.offset + u64::from(self.blocks) * BLOCK
    }

    /// Offset of the first record, not counting sector tags.
    pub(super) fn records_at(&self) -> u64 {
        content_at(self.offset) + HEAD_BYTES + u64::from(self.manifest_bytes)
    }

    /// Reads the header copy at the start of a batch that begins at `offset`.
    pub(crate) fn first(header: &Header, data: &[u8], offset: u64) -> Option<Self> {
        let bytes = read(header, data, content_at(offset), HEAD_BYTES)?;
        Self::decode(header, &bytes, End::First).filter(|head| head.offset == offset)
    }

    /// Reads the header copy at the end of a batch whose last block starts at `block`.
    pub(crate) fn last(header: &Header, data: &[u8], block: u64) -> Option<Self> {
        let end = block + BLOCK;
        let bytes = read(header, data, content_at(end) - HEAD_BYTES, HEAD_BYTES)?;
        Self::decode(header, &bytes, End::Last)
            .filter(|head| head.offset >= HEADER_BYTES && head.end() == end)
    }

    /// Reads the first intact copy of the manifest.
    pub(crate) fn manifest(&self, header: &Header, data: &[u8]) -> Option<Manifest> {
        let len = u64::from(self.manifest_bytes);
        let first = content_at(self.offset) + HEAD_BYTES;
        let last = content_at(self.end()) - HEAD_BYTES - len;
        [first, last].into_iter().find_map(|at| {
            let bytes = read(header, data, at, len)?;
            let intact = header.salt.crc(&bytes) == self.manifest_crc;
            if intact { Manifest::decode(&bytes) } else { None }
        })
    }

    /// Encodes the header, ending in its checksum. A [`Seal`] identifies the batch by the first copy's checksum.
    fn encode(&self, header: &Header, end: End) -> Vec<u8> {
        let mut out: Vec<u8> = Vec::with_capacity(HEAD_BYTES as usize);
        out.extend_from_slice(&end.magic());
        out.put_u64_le(header.number);
        out.put_u64_le(self.offset);
        out.put_u32_le(self.blocks);
        out.put_u64_le(self.mark.segment);
        out.put_u64_le(self.mark.offset);
        out.put_u32_le(self.manifest_bytes);
        out.put_u32_le(self.manifest_crc);
        out.put_u64_le(self.records_bytes);
        out.put_u32_le(self.body_crc);
        let crc = header.salt.crc(&out);
        out.put_u32_le(crc);
        out
    }

    fn checksum(&self, header: &Header) -> u32 {
        let bytes = self.encode(header, End::First);
        bytes.last_chunk::<4>().map_or(0, |crc| u32::from_le_bytes(*crc))
    }

    pub(super) fn decode(header: &Header, bytes: &[u8], end: End) -> Option<Self> {
        let mut cursor = Cursor(bytes);
        if cursor.array::<4>()? != end.magic() || cursor.u64()? != header.number {
            return None;
        }
        let head = Self {
            offset: cursor.u64()?,
            blocks: cursor.u32()?,
            mark: Position { segment: cursor.u64()?, offset: cursor.u64()? },
            manifest_bytes: cursor.u32()?,
            manifest_crc: cursor.u32()?,
            records_bytes: cursor.u64()?,
            body_crc: cursor.u32()?,
        };
        (head.encode(header, end) == bytes && head.is_possible()).then_some(head)
    }

    /// Whether the offsets fit into a segment, and the lengths into the batch.
    fn is_possible(&self) -> bool {
        let ends = 2 * (HEAD_BYTES + u64::from(self.manifest_bytes));
        self.offset.max(self.mark.offset) <= MAX_OFFSET
            && self.records_bytes.saturating_add(ends) <= u64::from(self.blocks) * BLOCK_CONTENT
    }
}

/// Records permanently where an older segment ends (L2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Seal {
    pub(crate) segment: u64,
    /// Bytes at or after this offset are ignored.
    pub(crate) end: u64,
    /// The checksum of the batch that ends at `end`, or 0 if the whole segment is superseded.
    pub(crate) checksum: u32,
}

impl Seal {
    /// A seal that marks a whole segment as superseded. Its records are rewritten into the new segment.
    pub(crate) fn void(segment: u64) -> Self {
        Self { segment, end: HEADER_BYTES, checksum: 0 }
    }

    pub(crate) fn is_void(&self) -> bool {
        self.end <= HEADER_BYTES
    }

    pub(super) fn put_all(out: &mut Vec<u8>, seals: &[Self]) {
        out.put_u32_le(seals.len() as u32);
        for seal in seals {
            out.put_u64_le(seal.segment);
            out.put_u64_le(seal.end);
            out.put_u32_le(seal.checksum);
        }
    }

    pub(super) fn take_all(cursor: &mut Cursor<'_>) -> Option<Vec<Self>> {
        let count = cursor.u32()?;
        let take = |_| {
            let seal = Self { segment: cursor.u64()?, end: cursor.u64()?, checksum: cursor.u32()? };
            (seal.end <= MAX_OFFSET).then_some(seal)
        };
        (0..count).map(take).collect()
    }
}

/// A summary of one replica's records in a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub(crate) stream: StreamId,
    /// Whether the batch has a record that the replica cannot lose (see [`Change::is_vital`]).
    pub(crate) vital: bool,
    /// The replica's first entry in the batch.
    pub(crate) first: Option<EntryId>,
    /// The replica's hard state after the batch.
    pub(crate) state: LogState,
}

/// The replicas that a batch affects (L4) and the segments that it seals (L2).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) seals: Vec<Seal>,
    pub(crate) items: Vec<Item>,
}

impl Manifest {
    /// Builds the manifest for `records`. The caller fills in the seals and each replica's hard state.
    pub(crate) fn describe(records: &[Record]) -> Self {
        let mut items = BTreeMap::new();
        for Record { stream, change, .. } in records {
            let item = items.entry(*stream).or_insert_with(|| Item {
                stream: *stream,
                vital: false,
                first: None,
                state: LogState::default(),
            });
            item.vital |= change.is_vital();
            if let Change::Entry { id, .. } = change {
                item.first.get_or_insert(*id);
            }
        }
        Self { seals: Vec::new(), items: items.into_values().collect() }
    }

    fn encoded_len(&self) -> u64 {
        COUNTS_BYTES + self.seals.len() as u64 * SEAL_BYTES + self.items.len() as u64 * ITEM_BYTES
    }

    fn encode(&self) -> Vec<u8> {
        let mut out: Vec<u8> = Vec::with_capacity(self.encoded_len() as usize);
        Seal::put_all(&mut out, &self.seals);
        out.put_u32_le(self.items.len() as u32);
        for item in &self.items {
            put_stream(&mut out, item.stream);
            out.put_u8(u8::from(item.vital));
            put_id(&mut out, item.first);
            put_state(&mut out, &item.state);
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut cursor = Cursor(bytes);
        let mut manifest = Self { seals: Seal::take_all(&mut cursor)?, items: Vec::new() };
        for _ in 0..cursor.u32()? {
            manifest.items.push(Item {
                stream: take_stream(&mut cursor)?,
                vital: cursor.flag()?,
                first: take_id(&mut cursor)?,
                state: take_state(&mut cursor)?,
            });
        }
        cursor.0.is_empty().then_some(manifest)
    }
}

/// The on-disk size of a batch, including tags and padding.
pub(crate) fn len(manifest: &Manifest, frames: &Frames) -> u64 {
    let content = 2 * HEAD_BYTES + 2 * manifest.encoded_len() + frames.bytes.len() as u64;
    content.div_ceil(BLOCK_CONTENT) * BLOCK
}

#[derive(Debug)]
pub(crate) struct Encoded {
    pub(crate) bytes: Vec<u8>,
    pub(crate) checksum: u32,
    pub(crate) locations: Vec<Location>,
}

/// Encodes a batch for file offset `offset`. [`Frames::stamp`] must have been called for the same segment.
pub(crate) fn encode(
    header: &Header,
    offset: u64,
    mark: Position,
    manifest: &Manifest,
    frames: &Frames,
) -> Encoded {
    let blocks = len(manifest, frames) / BLOCK;
    let manifest_bytes = manifest.encode();
    let ends = HEAD_BYTES as usize + manifest_bytes.len();

    let mut stream: Vec<u8> = Vec::with_capacity((blocks * BLOCK_CONTENT) as usize);
    // Reserve space for the header, which needs the checksum of the body.
    stream.put_bytes(0, HEAD_BYTES as usize);
    stream.extend_from_slice(&manifest_bytes);
    stream.extend_from_slice(&frames.bytes);
    stream.resize((blocks * BLOCK_CONTENT) as usize - ends, 0);
    let head = Head {
        offset,
        blocks: blocks as u32,
        mark,
        manifest_bytes: manifest_bytes.len() as u32,
        manifest_crc: header.salt.crc(&manifest_bytes),
        records_bytes: frames.bytes.len() as u64,
        body_crc: header.salt.crc(&stream[ends..]),
    };
    stream[..HEAD_BYTES as usize].copy_from_slice(&head.encode(header, End::First));
    stream.extend_from_slice(&manifest_bytes);
    stream.extend_from_slice(&head.encode(header, End::Last));

    let records_at = head.records_at();
    let location = |range: std::ops::Range<usize>| Location {
        segment: header.number,
        at: records_at + range.start as u64,
        len: range.len() as u32,
    };
    Encoded {
        bytes: tag_sectors(&stream, offset, header.salt),
        checksum: head.checksum(header),
        locations: frames.ranges().map(location).collect(),
    }
}

#[derive(Debug)]
pub(crate) struct LocatedRecord {
    pub(crate) stream: StreamId,
    pub(crate) change: Change,
    pub(crate) location: Location,
}

/// An intact, decoded batch. Payloads are not loaded.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) head: Head,
    pub(crate) checksum: u32,
    pub(crate) manifest: Manifest,
    pub(crate) records: Vec<LocatedRecord>,
}

impl Batch {
    /// Drops the manifest and the records, keeping only the header and the checksum.
    pub(crate) fn without_records(self) -> Self {
        Self { manifest: Manifest::default(), records: Vec::new(), ..self }
    }

    /// Decodes the batch at `offset`, if every byte of it is intact.
    pub(crate) fn read(header: &Header, data: &[u8], offset: u64) -> Option<Self> {
        let head = Head::first(header, data, offset)?;
        let room = u64::from(head.blocks) * BLOCK_CONTENT;
        let stream = read(header, data, content_at(offset), room)?;

        let (first, rest) = stream.split_at_checked(HEAD_BYTES as usize)?;
        let (rest, last) = rest.split_last_chunk::<{ HEAD_BYTES as usize }>()?;
        let (manifest_bytes, rest) = rest.split_at_checked(head.manifest_bytes as usize)?;
        let body_len = rest.len().checked_sub(manifest_bytes.len())?;
        let (body, again) = rest.split_at_checked(body_len)?;
        let intact = manifest_bytes == again
            && header.salt.crc(manifest_bytes) == head.manifest_crc
            && header.salt.crc(body) == head.body_crc
            && Head::decode(header, last, End::Last)? == head;
        if !intact {
            return None;
        }

        let checksum = first.last_chunk::<4>().map(|crc| u32::from_le_bytes(*crc))?;
        let manifest = Manifest::decode(manifest_bytes)?;
        let mut frames = body.get(..head.records_bytes as usize)?;
        let mut at = head.records_at();
        let mut records = Vec::new();
        while !frames.is_empty() {
            let found = record::decode(frames, header.number, header.salt)?;
            let location = Location { segment: header.number, at, len: found.len as u32 };
            records.push(LocatedRecord { stream: found.stream, change: found.change, location });
            frames = frames.get(found.len..)?;
            at += found.len as u64;
        }
        Some(Self { head, checksum, manifest, records })
    }
}

/// Extracts content from a segment's bytes. Returns `None` if a sector tag is wrong.
fn read(header: &Header, data: &[u8], at: u64, len: u64) -> Option<Vec<u8>> {
    let sectors = sectors_of(at, len);
    content(slice(data, sectors.start, sectors.end - sectors.start)?, at, len, header.salt)
}

// Each copy of the batch header fits in one sector, so it is written atomically.
const _: () = assert!(HEAD_BYTES <= SECTOR_CONTENT);
