//! Recovery: classifies batches as valid, torn or corrupt, and rebuilds the log's state. It takes file contents,
//! returns an index and a [`Resume`], and writes nothing.
//!
//! The first pass scans segments newest first ([`Scanner::add`]), because the durable marks (L3) and seals (L2) of
//! later batches determine how earlier ones are classified. The second pass replays everything valid, oldest first
//! ([`Scanner::finish`]). Records from the first pass are cached up to a limit; the remaining segments are reread one
//! at a time. A segment that is sealed and known to be durable may be read from its index instead
//! ([`Scanner::add_from_index`]).
//!
//! Invariants:
//! - L2: bytes at or after a seal are ignored. A file without a header is ignored only if no mark or seal refers to it
//!   and it provably never had a header. Records above the highest durable mark are returned for rewriting.
//! - L3: a batch is discarded as torn only if no durable mark covers it and one of its sectors was provably never
//!   written. The rest of its segment is discarded with it.
//! - L4: any other failed check is corruption. It affects the replicas listed in a readable manifest, or otherwise all
//!   replicas. The hard state in a readable manifest, especially the votes, is still applied. If a durable batch
//!   only appended one leader's entries to a log, the manifest also gives their ids, and that log stays usable.
//!
//! Corruption is reported as a result, not as an error, and stops only the affected replicas. A header with an unknown
//! version stops the node.

mod parts;
mod replay;

use std::collections::{BTreeMap, BTreeSet};

use self::parts::{Part, examine, scan};
use self::replay::Replay;
use crate::format::batch::{Batch, Seal};
use crate::format::record::Change;
use crate::format::{
    BLOCK, BadHeader, HEADER_BYTES, Header, Location, NEWEST_VERSION, Position, file_name,
    segment_index,
};
use crate::index::Index;
use crate::ledger::Ledger;
use crate::weaken::{Weaken, Weakened};
use crate::{Damage, StreamId, WalError};

/// Recovery copies a last segment of at most this many bytes into the new one, so that the old file can be removed.
const MAX_REWRITE_BYTES: u64 = 1 << 20;

/// Maximum number of records cached from the first pass, about 20 MB. Small in tests, to exercise both paths.
const MAX_CACHED_RECORDS: usize = if cfg!(test) { 12 } else { 100_000 };

/// The length in the location of an entry that is known only from a manifest. No record is this short.
pub(crate) const UNREADABLE_LEN: u32 = 1;

pub(crate) trait Files {
    fn segment(&self, number: u64) -> Result<Vec<u8>, WalError>;
    /// Reads a segment's header blocks and file length, or returns `None` on any error.
    fn header(&self, number: u64) -> Option<(Vec<u8>, u64)>;
    /// Reads a segment's index, or returns `None` on any error.
    fn segment_index(&self, number: u64) -> Option<Vec<u8>>;
}

/// Loads the batch list of a full segment from its index, if the index is valid.
fn indexed(files: &impl Files, header: &Header, seal: &Seal) -> Option<Vec<Part>> {
    let batches = segment_index::decode(header, seal, &files.segment_index(header.number)?)?;
    Some(batches.into_iter().map(Part::Intact).collect())
}

#[derive(Debug)]
struct Recovered {
    header: Header,
    /// Only the last batch, if the records were dropped and can be reread from the index.
    parts: Vec<Part>,
    /// Whether the records of the intact batches were dropped to save memory and must be reread.
    records_dropped: bool,
    /// The segment's recorded end, if its batches were loaded from its index.
    index_seal: Option<Seal>,
    /// The number of bytes scanned. The file may be shorter.
    until: u64,
}

impl Recovered {
    /// Visits each batch or unreadable region of the segment. A batch that fails on rereading is treated as corrupt.
    fn visit(&self, files: &impl Files, mut visit: impl FnMut(&Part)) -> Result<(), WalError> {
        if !self.records_dropped {
            self.parts.iter().for_each(visit);
        } else if let Some(parts) =
            self.index_seal.and_then(|seal| indexed(files, &self.header, &seal))
        {
            parts.iter().for_each(visit);
        } else {
            let data = files.segment(self.header.number)?;
            if self.index_seal.is_some() {
                scan(&self.header, &data, self.until).iter().for_each(visit);
                return Ok(());
            }
            for part in &self.parts {
                visit(self.read(&data, part).as_ref().unwrap_or(part));
            }
        }
        Ok(())
    }

    fn read(&self, data: &[u8], part: &Part) -> Option<Part> {
        let Part::Intact(batch) = part else { return None };
        let offset = batch.head.offset;
        Some(match Batch::read(&self.header, data, offset) {
            Some(batch) => Part::Intact(batch),
            None => Part::Bad(examine(&self.header, data, offset, self.until)),
        })
    }
}

enum HeaderState {
    Valid(Header),
    Uninitialised,
    Unreadable,
}

fn read_header(number: u64, data: &[u8]) -> Result<HeaderState, UnknownVersion> {
    let mut uninitialised = true;
    for copy in 0..HEADER_BYTES / BLOCK {
        let start = (copy * BLOCK) as usize;
        let mut block: Vec<u8> = data.iter().skip(start).take(BLOCK as usize).copied().collect();
        // The file may be short if power was lost during its creation.
        block.resize(BLOCK as usize, 0);
        match Header::decode(&block) {
            Ok(header) if header.number == number => return Ok(HeaderState::Valid(header)),
            Ok(header) if header.number < number => {}
            Err(BadHeader::Version(version)) => {
                return Err(UnknownVersion { file: file_name(number), version });
            }
            Ok(_) | Err(BadHeader::Unreadable) => {
                uninitialised &= block.iter().all(|byte| *byte == 0);
            }
        }
    }
    Ok(if uninitialised { HeaderState::Uninitialised } else { HeaderState::Unreadable })
}

/// Whether a full segment has a valid header and only intact batches up to `end`.
pub(crate) fn is_intact(header: &Header, data: &[u8], end: u64) -> bool {
    data.len() as u64 >= end
        && matches!(read_header(header.number, data), Ok(HeaderState::Valid(_)))
        && scan(header, data, end).iter().all(|part| matches!(part, Part::Intact(_)))
}

/// A segment written by a newer release.
#[derive(Debug, thiserror::Error)]
#[error(
    "{file} has format version {version}, but this release supports at most version {NEWEST_VERSION}: open the \
        directory with the newer release that wrote it"
)]
pub(crate) struct UnknownVersion {
    file: String,
    version: u8,
}

/// A record that may not be durable and must be written again, and the location of its payload if it has one.
#[derive(Debug)]
pub(crate) struct Rewrite {
    pub(crate) stream: StreamId,
    pub(crate) change: Change,
    pub(crate) payload: Option<Location>,
}

/// A segment that becomes obsolete once the next one is durable. It must be removed before any newer segment, because
/// the record that marks it as superseded is stored in a newer one.
#[derive(Debug)]
pub(crate) struct Void {
    pub(crate) number: u64,
    pub(crate) has_damage: bool,
}

#[derive(Debug)]
pub(crate) struct Resume {
    /// The hard state at the last position known to be durable. Applying `rewrites` to it gives the recovered state.
    pub(crate) ledger: Ledger,
    pub(crate) rewrites: Vec<Rewrite>,
    pub(crate) mark: Position,
    pub(crate) seals: Vec<Seal>,
    /// The end offset of each recovered segment's content.
    pub(crate) ends: BTreeMap<u64, u64>,
    pub(crate) void: Vec<Void>,
    /// The highest segment number ever used.
    pub(crate) newest: u64,
    /// The end of the log (see [`crate::Wal::recovered_end`]).
    pub(crate) end: Position,
    /// The newest segment with a corrupt batch whose manifest is readable.
    pub(crate) corrupt_segment: Option<u64>,
}

/// The first pass of recovery, which scans segments newest first.
#[derive(Debug)]
pub(crate) struct Scanner {
    weakened: Weakened,
    segments: Vec<Recovered>,
    cached_records: usize,
    seals: BTreeMap<u64, Seal>,
    /// Segments that a later batch refers to as durable or complete, and that must therefore have content.
    named: BTreeSet<u64>,
    mark: Position,
    /// Files that never got a header, and segments that a later batch marks as superseded.
    void: Vec<u64>,
    newest: u64,
    /// The end of the newest segment that is valid or has lost its header.
    end: Position,
    /// Corruption that may affect any replica created up to the given segment.
    lost: Vec<(u64, Damage)>,
}

impl Scanner {
    pub(crate) fn new(weakened: Weakened) -> Self {
        Self {
            weakened,
            segments: Vec::new(),
            cached_records: 0,
            seals: BTreeMap::new(),
            named: BTreeSet::new(),
            mark: Position::default(),
            void: Vec::new(),
            newest: 0,
            end: Position::default(),
            lost: Vec::new(),
        }
    }

    /// Scans one file, and returns its header if it is a valid segment. Call this in descending order of number.
    ///
    /// # Errors
    /// If the file was written by a newer release.
    pub(crate) fn add(
        &mut self,
        number: u64,
        data: Vec<u8>,
    ) -> Result<Option<Header>, UnknownVersion> {
        self.newest = self.newest.max(number);
        let seal = self.seals.get(&number).copied();
        if seal.is_some_and(|seal| seal.is_void()) {
            self.void.push(number);
            return Ok(None);
        }
        let header = match read_header(number, &data)? {
            HeaderState::Valid(header) => header,
            HeaderState::Uninitialised if !self.named.contains(&number) => {
                self.void.push(number);
                return Ok(None);
            }
            HeaderState::Uninitialised | HeaderState::Unreadable => {
                self.record_loss(number, 0, "both copies of the segment's header are unreadable");
                self.extend_end(number, data.len() as u64);
                return Ok(None);
            }
        };

        // If the file is shorter than its recorded end, the missing part counts as corruption.
        let until = seal.map_or(data.len() as u64 / BLOCK * BLOCK, |seal| seal.end);
        let mut parts = scan(&header, &data, until);
        if let Some(seal) = seal {
            self.verify_seal(&seal, &parts);
        }
        self.discard_torn(number, seal, &mut parts);
        self.keep(header, parts, until, None);
        Ok(Some(header))
    }

    /// Like [`Scanner::add`], but reads the segment's index instead of its batches, and also returns the file length.
    /// Returns `None` without changing anything unless the segment is complete, is known to be durable, and has a valid
    /// header and index.
    pub(crate) fn add_from_index(
        &mut self,
        number: u64,
        files: &impl Files,
    ) -> Option<(Header, u64)> {
        let is_durable = |seal: &Seal| self.mark >= Position { segment: number, offset: seal.end };
        let seal = self.seals.get(&number).copied().filter(is_durable)?;
        let (blocks, len) = files.header(number).filter(|(_, len)| *len >= seal.end)?;
        let Ok(HeaderState::Valid(header)) = read_header(number, &blocks) else { return None };
        self.keep(header, indexed(files, &header, &seal)?, seal.end, Some(seal));
        Some((header, len))
    }

    /// Adds a valid segment, and collects what its batches record about the durability and ends of older segments.
    fn keep(&mut self, header: Header, mut parts: Vec<Part>, until: u64, index_seal: Option<Seal>) {
        self.extend_end(header.number, parts.last().map_or(HEADER_BYTES, Part::end));
        for part in &parts {
            self.named.extend(part.mark().map(|mark| mark.segment));
            for seal in part.manifest().into_iter().flat_map(|manifest| &manifest.seals) {
                if !seal.is_void() {
                    self.named.insert(seal.segment);
                }
                self.seals.entry(seal.segment).or_insert(*seal);
            }
        }
        let records = |part: &Part| match part {
            Part::Intact(batch) => batch.records.len(),
            Part::Bad(_) => 0,
        };
        let records = parts.iter().map(records).sum::<usize>();
        let records_dropped = self.cached_records + records > MAX_CACHED_RECORDS;
        if records_dropped {
            if index_seal.is_some() {
                // A long log has too many batches to list in memory.
                parts = Vec::from_iter(parts.pop());
            }
            let without_records = |part| match part {
                Part::Intact(batch) => Part::Intact(batch.without_records()),
                bad @ Part::Bad(_) => bad,
            };
            parts = parts.into_iter().map(without_records).collect();
        } else {
            self.cached_records += records;
        }
        self.segments.push(Recovered { header, parts, records_dropped, index_seal, until });
    }

    /// Discards the first torn (partially written) batch and everything after it (L3).
    fn discard_torn(&mut self, number: u64, seal: Option<Seal>, parts: &mut Vec<Part>) {
        // Data below a segment's recorded end (its seal) was durable, so it cannot be torn. The seal does not raise the
        // known durable position, because the batch that contains the seal may itself not be durable.
        let sealed = seal.map_or(0, |seal| seal.end);
        let mut keep = parts.len();
        for (nth, part) in parts.iter().enumerate().rev() {
            if let Part::Bad(bad) = part {
                let position = Position { segment: number, offset: bad.offset };
                let covered = (self.mark > position || sealed > bad.offset)
                    && !self.weakened.is(Weaken::IgnoreMarks);
                let proved = bad.has_unwritten || self.weakened.is(Weaken::DiscardWithoutProof);
                let torn = !covered && proved;
                if torn || self.weakened.is(Weaken::DiscardAnyBadBatch) {
                    keep = nth;
                }
            }
            self.mark = self.mark.max(part.mark().unwrap_or_default());
        }
        parts.truncate(keep);
    }

    /// Verifies that a segment ends with the batch that a later segment recorded as its last.
    fn verify_seal(&mut self, seal: &Seal, parts: &[Part]) {
        if let Some(Part::Intact(batch)) = parts.last()
            && batch.checksum != seal.checksum
        {
            self.record_loss(
                seal.segment,
                batch.head.offset,
                "the last batch is not the sealed one",
            );
        }
    }

    fn extend_end(&mut self, segment: u64, offset: u64) {
        self.end = self.end.max(Position { segment, offset });
    }

    fn record_loss(&mut self, number: u64, offset: u64, reason: &str) {
        let damage = Damage { file: file_name(number), offset, reason: reason.to_owned() };
        self.lost.push((number, damage));
    }

    /// Replays all recovered segments into `index`, which must be empty.
    ///
    /// # Errors
    /// If a segment cannot be reread.
    pub(crate) fn finish(
        mut self,
        index: Index,
        files: &impl Files,
    ) -> Result<(Index, Resume), WalError> {
        self.segments.reverse();
        if let Some(oldest) = self.segments.first().map(|segment| segment.header.number) {
            // Segments are reclaimed oldest first, so a gap means that one was lost.
            let present: BTreeSet<u64> = self.segments.iter().map(|s| s.header.number).collect();
            let missing: Vec<u64> = self.named.range(oldest..).copied().collect();
            for number in missing.into_iter().filter(|number| !present.contains(number)) {
                self.record_loss(number, 0, "the segment is missing");
            }
        }

        if self.weakened.is(Weaken::TrustPageCache)
            && let Some(Recovered { header, parts, .. }) = self.segments.last()
        {
            let end = parts.last().map_or(HEADER_BYTES, Part::end);
            self.mark = Position { segment: header.number, offset: end };
        }

        if !self.weakened.is(Weaken::TrustPageCache) {
            self.rewrite_small_last_segment();
        }

        let mut replay = Replay {
            index,
            at_mark: None,
            rewrites: Vec::new(),
            corrupt_segment: None,
            weakened: self.weakened,
        };
        let mut ends = BTreeMap::new();
        self.lost.sort_by_key(|(number, _)| *number);
        let mut lost = self.lost.iter().peekable();
        for segment in &self.segments {
            let Recovered { header, parts, .. } = segment;
            while let Some((_, damage)) = lost.next_if(|(number, _)| *number < header.number) {
                replay.damage_all(damage);
            }
            segment.visit(files, |part| {
                let position = Position { segment: header.number, offset: part.offset() };
                if position >= self.mark {
                    replay.pass_mark();
                }
                replay.part(header.number, part);
            })?;
            let sealed = self.seals.get(&header.number).map(|seal| seal.end);
            let read = parts.last().map_or(HEADER_BYTES, Part::end);
            ends.insert(header.number, sealed.unwrap_or(read));
        }
        replay.pass_mark();
        for (_, damage) in lost {
            replay.damage_all(damage);
        }
        let oldest = self.segments.first().map_or(0, |segment| segment.header.number);
        replay.find_gaps(&file_name(oldest));

        let seals = self.seals_from_mark();
        ends.extend(seals.iter().map(|seal| (seal.segment, seal.end)));
        let void = seals.iter().filter(|seal| seal.is_void()).map(|seal| seal.segment);
        let void: Vec<Void> =
            void.map(|number| Void { number, has_damage: self.has_damage(number) }).collect();
        let resume = Resume {
            ledger: replay.at_mark.unwrap_or_default(),
            rewrites: replay.rewrites,
            mark: self.mark,
            seals,
            ends,
            void,
            newest: self.newest.max(self.named.last().copied().unwrap_or(0)),
            end: self.end,
            corrupt_segment: replay.corrupt_segment,
        };
        Ok((replay.index, resume))
    }

    /// Treats a small last segment as not durable, so that it is rewritten entirely and then removed. Otherwise every
    /// restart would leave one more segment behind.
    fn rewrite_small_last_segment(&mut self) {
        let Some((last, before)) = self.segments.split_last() else { return };
        let end = |segment: &Recovered| segment.parts.last().map_or(HEADER_BYTES, Part::end);
        let all_intact = last.parts.iter().all(|part| matches!(part, Part::Intact(_)));
        if all_intact && self.lost.is_empty() && end(last) - HEADER_BYTES <= MAX_REWRITE_BYTES {
            let before = before.last().map_or(Position::default(), |segment| Position {
                segment: segment.header.number,
                offset: end(segment),
            });
            self.mark = self.mark.min(before);
        }
    }

    fn has_damage(&self, number: u64) -> bool {
        let mut segments = self.segments.iter().filter(|s| s.header.number == number);
        segments.any(|s| s.parts.iter().any(|part| matches!(part, Part::Bad(_))))
    }

    /// Builds the seals that end the log at the last position known to be durable, and that mark all newer segments as
    /// superseded, because their records are rewritten. These replace any seals in the batches after that position.
    fn seals_from_mark(&self) -> Vec<Seal> {
        let newer = self.segments.iter().filter(|s| s.header.number >= self.mark.segment);
        let seal = |segment: &Recovered| {
            let number = segment.header.number;
            let end = if number == self.mark.segment { self.mark.offset } else { HEADER_BYTES };
            let last = segment.parts.iter().find_map(|part| match part {
                Part::Intact(batch) if batch.head.end() == end => Some(batch.checksum),
                _ => None,
            });
            // If the last batch is unreadable now, it may be readable next time, so keep the existing seal's checksum.
            let known = self.seals.get(&number).filter(|seal| seal.end == end);
            let checksum = last.or(known.map(|seal| seal.checksum)).unwrap_or(0);
            Seal { segment: number, end, checksum }
        };
        let void = self.void.iter().map(|number| Seal::void(*number));
        newer.map(seal).chain(void).collect()
    }
}
