//! The contents of one simulated file: the durable bytes, overlaid by the unsynced sectors and length.
//!
//! Invariants:
//! - Sectors are written atomically.
//! - Data covered by a successful sync is durable.
//! - All bytes beyond the length are zero, so a growing file exposes no old data.
//!
//! Zero sectors take no memory, so preallocated files are cheap.

use std::collections::BTreeMap;
use std::io;

use annulus_runtime::Random;

/// The atomic write unit, in bytes.
pub(super) const SECTOR: u64 = 512;
const SECTOR_BYTES: usize = 512;

/// When an unsynced sector is overwritten, its old version reaches the disk with a probability of one in this many.
const WRITEBACK_ODDS: u64 = 4;

type Sector = [u8; SECTOR_BYTES];

#[derive(Default)]
pub(super) struct Content {
    /// The visible length, which may not be durable.
    len: u64,
    durable_len: u64,
    /// A sync failed while `len` was not durable. Later syncs persist the length only after the file grows again.
    len_sync_failed: bool,
    unsynced: BTreeMap<u64, Unsynced>,
    durable: BTreeMap<u64, Box<Sector>>,
}

struct Unsynced {
    /// `None` represents a sector of zeros.
    data: Option<Box<Sector>>,
    /// A sync failed after this write, so later syncs skip the sector.
    sync_failed: bool,
}

impl Content {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        if buf.is_empty() {
            return Ok(());
        }
        if offset.saturating_add(to_u64(buf.len())) > self.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut filled = 0;
        for (index, within, count) in pieces(offset, buf.len()) {
            let sector = self.sector(index);
            buf[filled..filled + count].copy_from_slice(&sector[within..within + count]);
            filled += count;
        }
        Ok(())
    }

    /// The caller must ensure that `offset + data.len()` does not overflow.
    pub(super) fn write(&mut self, data: &[u8], offset: u64, random: &Random) {
        if data.is_empty() {
            return;
        }
        let mut rest = data;
        for (index, within, count) in pieces(offset, data.len()) {
            let (part, after) = rest.split_at(count);
            rest = after;
            let mut sector = self.sector(index);
            sector[within..within + count].copy_from_slice(part);
            let written = Unsynced { data: pack(sector), sync_failed: false };
            // The kernel may write back dirty pages at any time, so a crash can expose any version.
            if let Some(previous) = self.unsynced.insert(index, written)
                && random.below(WRITEBACK_ODDS) == 0
            {
                store(&mut self.durable, index, previous.data);
            }
        }
        let end = offset + to_u64(data.len());
        if end > self.len {
            self.len = end;
            self.len_sync_failed = false;
        }
    }

    pub(super) fn sync(&mut self) {
        for (index, sector) in std::mem::take(&mut self.unsynced) {
            if sector.sync_failed {
                self.unsynced.insert(index, sector);
            } else {
                store(&mut self.durable, index, sector.data);
            }
        }
        if !self.len_sync_failed {
            self.durable_len = self.len;
        }
    }

    /// Simulates a failed sync. As in a real kernel, reads keep returning cached data that may never reach the disk.
    pub(super) fn fail_sync(&mut self) {
        for sector in self.unsynced.values_mut() {
            sector.sync_failed = true;
        }
        self.len_sync_failed = self.len > self.durable_len;
    }

    pub(super) fn crash(&mut self, random: &Random) {
        // Vary the survival odds per crash, or a large file's unsynced sectors would never all survive or all be lost.
        let odds = random.below(5);
        for (index, sector) in std::mem::take(&mut self.unsynced) {
            if random.below(4) < odds {
                store(&mut self.durable, index, sector.data);
            }
        }
        if self.len > self.durable_len {
            // Writeback grows a file by whole sectors, so partial growth ends at a sector boundary.
            let boundaries = (self.len - 1) / SECTOR - self.durable_len / SECTOR;
            match random.below(3) {
                0 => {}
                1 if boundaries > 0 => {
                    let grown = 1 + random.below(boundaries);
                    self.durable_len = (self.durable_len / SECTOR + grown) * SECTOR;
                }
                _ => self.durable_len = self.len,
            }
        }
        self.cut(self.durable_len);
    }

    /// Inverts one durable byte. An unsynced version of the sector masks the change.
    pub(super) fn flip(&mut self, offset: u64) -> io::Result<()> {
        if offset >= self.durable_len {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        for (index, within, _) in pieces(offset, 1) {
            let mut sector =
                self.durable.remove(&index).map_or([0; SECTOR_BYTES], |sector| *sector);
            sector[within] ^= 0xff;
            store(&mut self.durable, index, pack(sector));
        }
        Ok(())
    }

    fn cut(&mut self, len: u64) {
        self.len = len;
        self.len_sync_failed = false;
        self.durable.retain(|index, _| *index < len.div_ceil(SECTOR));
        if let Some(last) = self.durable.get_mut(&(len / SECTOR)) {
            let (_, beyond) = last.split_at_mut(within(len));
            beyond.fill(0);
        }
    }

    /// The visible contents of a sector.
    fn sector(&self, index: u64) -> Sector {
        let stored = match self.unsynced.get(&index) {
            Some(unsynced) => unsynced.data.as_deref(),
            None => self.durable.get(&index).map(|sector| &**sector),
        };
        stored.copied().unwrap_or([0; SECTOR_BYTES])
    }
}

fn pack(sector: Sector) -> Option<Box<Sector>> {
    (sector != [0; SECTOR_BYTES]).then(|| Box::new(sector))
}

fn store(durable: &mut BTreeMap<u64, Box<Sector>>, index: u64, data: Option<Box<Sector>>) {
    match data {
        Some(sector) => {
            durable.insert(index, sector);
        }
        None => {
            durable.remove(&index);
        }
    }
}

/// Splits a byte range by sector, into `(sector index, offset in sector, length)`.
fn pieces(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, usize)> {
    let mut index = offset / SECTOR;
    let mut first = within(offset);
    let mut left = len;
    std::iter::from_fn(move || {
        let count = left.min(SECTOR_BYTES - first);
        let piece = (count > 0).then_some((index, first, count));
        left -= count;
        index += 1;
        first = 0;
        piece
    })
}

fn within(offset: u64) -> usize {
    // The remainder is below 512, so the conversion cannot fail.
    usize::try_from(offset % SECTOR).unwrap_or(0)
}

fn to_u64(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}
