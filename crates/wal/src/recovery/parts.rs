//! Splits a segment into intact batches and the bad regions between them. The parent module classifies the regions.

use crate::format::batch::{Batch, Head, Manifest};
use crate::format::{BLOCK, HEADER_BYTES, Header, Position, SECTOR, is_unwritten, slice};

#[derive(Debug)]
pub(super) enum Part {
    Intact(Batch),
    Bad(Bad),
}

/// A region without an intact batch: the unwritten tail of a segment, a torn batch or a corrupt batch.
#[derive(Debug)]
pub(super) struct Bad {
    pub(super) offset: u64,
    end: u64,
    mark: Option<Position>,
    pub(super) manifest: Option<Manifest>,
    /// Whether an unwritten sector proves that the batch was never fully written.
    pub(super) has_unwritten: bool,
}

impl Part {
    pub(super) fn offset(&self) -> u64 {
        match self {
            Self::Intact(batch) => batch.head.offset,
            Self::Bad(bad) => bad.offset,
        }
    }

    pub(super) fn end(&self) -> u64 {
        match self {
            Self::Intact(batch) => batch.head.end(),
            Self::Bad(bad) => bad.end,
        }
    }

    pub(super) fn mark(&self) -> Option<Position> {
        match self {
            Self::Intact(batch) => Some(batch.head.mark),
            Self::Bad(bad) => bad.mark,
        }
    }

    pub(super) fn manifest(&self) -> Option<&Manifest> {
        match self {
            Self::Intact(batch) => Some(&batch.manifest),
            Self::Bad(bad) => bad.manifest.as_ref(),
        }
    }
}

/// Splits a segment into intact batches and bad regions, up to offset `until`. Missing bytes fail every check.
pub(super) fn scan(header: &Header, data: &[u8], until: u64) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut at = HEADER_BYTES;
    while at < until {
        let part = match Batch::read(header, data, at) {
            Some(batch) if batch.head.end() <= until => Part::Intact(batch),
            _ => Part::Bad(examine(header, data, at, until)),
        };
        at = part.end();
        parts.push(part);
    }
    parts
}

/// Reads whatever remains of the batch header and manifest in a bad region, and determines where the region ends.
pub(super) fn examine(header: &Header, data: &[u8], at: u64, until: u64) -> Bad {
    let blocks = move || (at..until.min(data.len() as u64)).step_by(BLOCK as usize);
    let last_heads = move || blocks().filter_map(move |block| Head::last(header, data, block));
    let head = Head::first(header, data, at)
        .or_else(|| last_heads().find(|head| head.offset == at))
        .filter(|head| head.end() > at && head.end() <= until);
    // Without a readable header, the region extends to the next batch that has a readable header at either end.
    let next = || {
        let first = blocks().skip(1).find(|block| Head::first(header, data, *block).is_some());
        let last = last_heads().map(|head| head.offset).find(|offset| *offset > at);
        first.into_iter().chain(last).min().unwrap_or(until)
    };
    let end = head.map_or_else(next, |head| head.end());
    let proof_end = if head.is_some() { end } else { at + BLOCK };
    let has_unwritten = (at..proof_end).step_by(SECTOR as usize).any(|offset| {
        slice(data, offset, SECTOR)
            .is_none_or(|sector| is_unwritten(sector, offset, header.previous_salt))
    });
    Bad {
        offset: at,
        end,
        mark: head.map(|head| head.mark),
        manifest: head.and_then(|head| head.manifest(header, data)),
        has_unwritten,
    }
}
