//! The on-disk format, as pure functions over bytes. This module covers segment headers and sector tags; see also
//! [`batch`], [`record`] and [`segment_index`]. The crate documentation describes every field.
//!
//! This module does no I/O, and leaves the interpretation of a failed check to `recovery`.
//!
//! Invariants:
//! - L2: nothing decodes under another segment's number or salt.
//! - L3: no tag is zero, and the tags of two consecutive uses of a file differ in every sector.
//! - Decoding rejects any input that encoding did not produce, and never panics.

pub(crate) mod batch;
pub(crate) mod record;
pub(crate) mod segment_index;

use crc32fast::Hasher;

/// The version of a new log, and the oldest supported one. Any format change requires a new version.
pub(crate) const OLDEST_VERSION: u8 = 1;
/// The newest supported version. Its layout equals version 1; see [`crate::GroupLog::upgrade_version`].
pub(crate) const NEWEST_VERSION: u8 = 2;

/// The disk's atomic write unit, in bytes.
pub(crate) const SECTOR: u64 = 512;
/// Size of the tag at the end of every sector of a batch.
pub(crate) const TAG: u64 = 4;
pub(crate) const SECTOR_CONTENT: u64 = SECTOR - TAG;
/// Batches are aligned to this many bytes.
pub(crate) const BLOCK: u64 = 4096;
pub(crate) const BLOCK_CONTENT: u64 = BLOCK / SECTOR * SECTOR_CONTENT;
/// Size of the two copies of a segment's header, one block each.
pub(crate) const HEADER_BYTES: u64 = 2 * BLOCK;
/// No segment is this long, because its sector tags would repeat.
const MAX_OFFSET: u64 = SECTOR << 31;

const MAGIC: [u8; 8] = *b"ANNULWAL";
const HEADER_CRC_BYTES: usize = 33;

// Offsets are u64 on disk and usize in memory. This makes the casts lossless.
const _: () = assert!(usize::BITS == 64);

/// A position in the log. Positions are totally ordered across segments and across restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The segment number; 0 sorts before the first segment.
    pub segment: u64,
    pub offset: u64,
}

/// The location of a record on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) segment: u64,
    /// Offset in the file's content, which does not count the 4-byte tag at the end of each sector.
    pub(crate) at: u64,
    /// Length of the whole record, excluding tags.
    pub(crate) len: u32,
}

/// A segment's random number, which distinguishes the uses of a recycled file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Salt(u64);

impl Salt {
    /// Derives a non-zero salt from random bits, such that every sector's tag differs from that under `previous_salt`.
    pub(crate) fn from_random(random: u64, previous_salt: Option<Self>) -> Self {
        let salt = Self(random | 1);
        match previous_salt {
            Some(previous_salt) if previous_salt.tag_key() == salt.tag_key() => {
                Self(salt.0 ^ (1 << 32))
            }
            _ => salt,
        }
    }

    /// The value from which sector tags are derived. Its top bit is set, so that no tag looks like a zeroed sector.
    fn tag_key(self) -> u32 {
        (self.0 >> 32) as u32 | (1 << 31)
    }

    /// The marker that shows that the sector at `offset` was written. A segment has fewer than 2^31 sectors.
    fn tag(self, offset: u64) -> [u8; TAG as usize] {
        (self.tag_key() ^ (offset / SECTOR) as u32).to_le_bytes()
    }

    /// A checksum seeded with the salt, so that user data cannot forge it.
    pub(crate) fn crc(self, bytes: &[u8]) -> u32 {
        let mut hasher = Hasher::new();
        hasher.update(&self.0.to_le_bytes());
        hasher.update(bytes);
        hasher.finalize()
    }
}

/// A segment header, which identifies one use of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// The format version, from [`OLDEST_VERSION`] to [`NEWEST_VERSION`].
    pub(crate) version: u8,
    pub(crate) number: u64,
    pub(crate) salt: Salt,
    /// The salt of the file's previous use, if it was recycled.
    pub(crate) previous_salt: Option<Salt>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadHeader {
    Unreadable,
    /// A valid header with an unsupported format version.
    Version(u8),
}

impl Header {
    /// Encodes the header as one block.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut block = Vec::with_capacity(BLOCK as usize);
        block.extend_from_slice(&MAGIC);
        block.push(self.version);
        for field in [self.number, self.salt.0, self.previous_salt.map_or(0, |salt| salt.0)] {
            block.extend_from_slice(&field.to_le_bytes());
        }
        let crc = crc32fast::hash(&block);
        block.extend_from_slice(&crc.to_le_bytes());
        block.resize(BLOCK as usize, 0);
        block
    }

    pub(crate) fn decode(block: &[u8]) -> Result<Self, BadHeader> {
        let mut cursor = Cursor(block);
        let (Some(magic), Some(version)) = (cursor.array::<8>(), cursor.u8()) else {
            return Err(BadHeader::Unreadable);
        };
        let (Some(number), Some(salt), Some(previous_salt), Some(crc)) =
            (cursor.u64(), cursor.u64(), cursor.u64(), cursor.u32())
        else {
            return Err(BadHeader::Unreadable);
        };
        if magic != MAGIC || crc != crc32fast::hash(&block[..HEADER_CRC_BYTES]) {
            return Err(BadHeader::Unreadable);
        }
        if !(OLDEST_VERSION..=NEWEST_VERSION).contains(&version) {
            return Err(BadHeader::Version(version));
        }
        let previous_salt = (previous_salt != 0).then_some(Salt(previous_salt));
        let header = Self { version, number, salt: Salt(salt), previous_salt };
        if salt == 0 || header.encode() != block {
            return Err(BadHeader::Unreadable);
        }
        Ok(header)
    }
}

pub(crate) fn file_name(number: u64) -> String {
    format!("{number:020}.wal")
}

/// Parses the number from a segment's file name. Returns `None` for other files.
pub(crate) fn parse_file_name(name: &str) -> Option<u64> {
    let number = name.strip_suffix(".wal")?.parse().ok()?;
    (file_name(number) == name).then_some(number)
}

/// Converts a sector-aligned file offset to an offset that does not count the sector tags.
pub(crate) fn content_at(offset: u64) -> u64 {
    offset / SECTOR * SECTOR_CONTENT
}

/// The file range of the sectors that hold `len` bytes at `at`, an offset that does not count the sector tags.
pub(crate) fn sectors_of(at: u64, len: u64) -> std::ops::Range<u64> {
    at / SECTOR_CONTENT * SECTOR..(at + len).div_ceil(SECTOR_CONTENT) * SECTOR
}

/// Splits content into tagged sectors for file offset `offset`. The content must fill whole sectors.
fn tag_sectors(content: &[u8], offset: u64, salt: Salt) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(content.len() / SECTOR_CONTENT as usize * SECTOR as usize);
    for sector in content.chunks(SECTOR_CONTENT as usize) {
        let tag = salt.tag(offset + bytes.len() as u64);
        bytes.extend_from_slice(sector);
        bytes.extend_from_slice(&tag);
    }
    bytes
}

/// Strips the tags from whole sectors read at file offset `offset`. Returns `None` if any tag is wrong.
fn untag_sectors(bytes: &[u8], offset: u64, salt: Salt) -> Option<Vec<u8>> {
    let mut content = Vec::with_capacity(bytes.len() / SECTOR as usize * SECTOR_CONTENT as usize);
    for (nth, sector) in bytes.chunks(SECTOR as usize).enumerate() {
        let (room, tag) = sector.split_at_checked(SECTOR_CONTENT as usize)?;
        if tag != salt.tag(offset + nth as u64 * SECTOR) {
            return None;
        }
        content.extend_from_slice(room);
    }
    Some(content)
}

/// Extracts `len` content bytes at content offset `at`. `sectors` must be the range given by [`sectors_of`].
pub(crate) fn content(sectors: &[u8], at: u64, len: u64, salt: Salt) -> Option<Vec<u8>> {
    let start = (at % SECTOR_CONTENT) as usize;
    let mut content = untag_sectors(sectors, sectors_of(at, len).start, salt)?;
    if content.len() < start + len as usize {
        return None;
    }
    content.truncate(start + len as usize);
    content.drain(..start);
    Some(content)
}

/// Whether the sector at `offset` was never written since the file was created or last recycled (L3).
pub(crate) fn is_unwritten(sector: &[u8], offset: u64, previous_salt: Option<Salt>) -> bool {
    sector.iter().all(|byte| *byte == 0)
        || previous_salt.is_some_and(|salt| sector.ends_with(&salt.tag(offset)))
}

pub(crate) fn slice(data: &[u8], offset: u64, len: u64) -> Option<&[u8]> {
    data.get(offset as usize..)?.get(..len as usize)
}

/// Reads values from the front of a slice. Each method returns `None` at the end of the input.
struct Cursor<'a>(&'a [u8]);

impl Cursor<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*array)
    }

    fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn flag(&mut self) -> Option<bool> {
        match self.u8()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    /// A length-prefixed UTF-8 string.
    fn text(&mut self) -> Option<String> {
        let len = usize::from(self.u16()?);
        let (text, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        String::from_utf8(text.to_vec()).ok()
    }
}
