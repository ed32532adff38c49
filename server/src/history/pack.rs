//! A history row that holds several small commits. Its key is the first revision, and integers are big-endian. Pure.
//!
//! ```text
//! pack    version u8 = 2 | closing time ms u64 | item...
//! item    revision u64 | length u16 | the commit, encoded like a row of its own
//! ```
//!
//! A row costs the engine far more than its bytes do. A log entry rarely has two changes for one shard, so a pack stays
//! open across entries, and each of them writes it again. The engine's write buffer merges those writes.
//!
//! Invariant: no commit is later than its pack's closing time, so trimming by that time never removes one early.

use annulus_types::Revision;
use bytes::{Buf as _, BufMut as _, Bytes};

use super::commit::{revision_of, take, take_time_ms};
use crate::outcome::Undecodable;

const VERSION: u8 = 2;
const HEADER_BYTES: usize = 9;
const ITEM_HEADER_BYTES: usize = 10;
const MAX_BYTES: usize = 2_048;
/// A larger commit gets a row of its own.
pub(super) const MAX_COMMIT_BYTES: usize = MAX_BYTES / 4;
const OPEN_MS: u64 = 1_000;

#[derive(Debug)]
pub(super) struct Pack {
    pub(super) first: Revision,
    pub(super) closing_ms: u64,
    pub(super) row: Vec<u8>,
}

impl Pack {
    pub(super) fn new(first: Revision, now_ms: u64) -> Self {
        let (closing_ms, mut row) = (now_ms.saturating_add(OPEN_MS), Vec::with_capacity(MAX_BYTES));
        row.put_u8(VERSION);
        row.put_u64(closing_ms);
        Self { first, closing_ms, row }
    }

    /// Returns `None` if the row is not a pack.
    pub(super) fn reopen(name: &[u8], row: &[u8]) -> Result<Option<Self>, Undecodable> {
        if row.first() != Some(&VERSION) {
            return Ok(None);
        }
        Ok(Some(Self {
            first: revision_of(name)?,
            closing_ms: time_ms_of(row)?,
            row: row.to_vec(),
        }))
    }

    pub(super) fn accepts(&self, commit: &[u8], now_ms: u64) -> bool {
        now_ms <= self.closing_ms && self.row.len() + ITEM_HEADER_BYTES + commit.len() <= MAX_BYTES
    }

    pub(super) fn push(&mut self, revision: Revision, commit: &[u8]) {
        assert!(commit.len() <= MAX_COMMIT_BYTES);
        self.row.put_u64(revision.0);
        self.row.put_u16(commit.len() as u16);
        self.row.put_slice(commit);
    }
}

/// The time from which a history row of either kind ages.
pub(super) fn time_ms_of(mut row: &[u8]) -> Result<u64, Undecodable> {
    match row.strip_prefix(&[VERSION]) {
        Some(mut rest) => Ok(rest.try_get_u64()?),
        None => take_time_ms(&mut row),
    }
}

/// The encoded commits of a history row of either kind. There is at least one.
pub(super) fn unpack(name: &[u8], mut row: Bytes) -> Result<Vec<(Revision, Bytes)>, Undecodable> {
    if row.first() != Some(&VERSION) {
        return Ok(vec![(revision_of(name)?, row)]);
    }
    take(&mut row, HEADER_BYTES)?;
    let mut commits = Vec::new();
    while commits.is_empty() || row.has_remaining() {
        let (revision, length) = (Revision(row.try_get_u64()?), row.try_get_u16()?);
        commits.push((revision, take(&mut row, length.into())?));
    }
    Ok(commits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pack_that_is_cut_inside_an_item_is_rejected() {
        let random = annulus_runtime::Random::seeded(1);
        let (mut pack, mut commits) = (Pack::new(Revision(1), 0), Vec::new());
        let unpacked = |row: &[u8]| unpack(b"", Bytes::copy_from_slice(row)).ok();
        for revision in (1..20).map(Revision) {
            let commit = Bytes::from(vec![VERSION; random.below(99) as usize]);
            let before = pack.row.len();
            pack.push(revision, &commit);
            commits.push((revision, commit));
            assert_eq!(unpacked(&pack.row).as_ref(), Some(&commits));
            assert!((before + 1..pack.row.len()).all(|end| unpacked(&pack.row[..end]).is_none()));
        }
        assert!((0..=HEADER_BYTES).all(|end| unpacked(&pack.row[..end]).is_none()));
    }
}
