//! Estimates the dead bytes of each table, and picks the tables to sweep.
//!
//! Counting tombstones is not enough, because one tombstone may hide ten bytes or a megabyte. The survey therefore
//! samples bytes: it picks one from each sixteenth of a file, and follows the row that holds it. A row is dead if a
//! newer table hides it, or if it is a tombstone that hides nothing. A wrong estimate costs only work or space, because
//! a sweep decides each row itself.
//!
//! The positions are pseudo-random. Records often have a fixed layout, so a fixed position in each block or file could
//! always hit the same part of a record, and miss all the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;

use annulus_runtime::Random;
use lsm_tree::table::KeyedBlockHandle;
use lsm_tree::{InternalValue, Memtable, Result, SeqNo, Slice, Table, TableId};

use super::room::Room;
use super::tables::{LAST_LEVEL, Tables, bytes_of, keys, newest};
use super::{sweep, table_file};

const SAMPLES: u64 = 16;
/// A block ends with the row that takes it past a few KiB, so one above this size consists almost entirely of that row.
const MAX_READ_BLOCK_BYTES: u32 = 64 << 10;
/// One update samples at most this many tables, so that a large tree's merges need not wait.
const MAX_NEW_TABLES: usize = 64;
/// A sweep has all its tables open at once.
const MAX_SWEPT_TABLES: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Live,
    /// A tombstone that hides a row.
    Tombstone,
    /// A tombstone that hides nothing.
    Orphaned,
    Overwritten,
    Deleted,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Estimate {
    pub(super) bytes: u64,
    pub(super) dead: u64,
    /// The part of `dead` that was deleted rather than overwritten.
    pub(super) deleted: u64,
    /// The part of `deleted` that consists of tombstones which hide nothing.
    orphaned: u64,
}

impl Estimate {
    /// The output of a merge with all newer tables. Above the last level, a merge keeps every tombstone.
    pub(super) fn merged(self) -> u64 {
        self.live() + self.orphaned
    }

    pub(super) fn live(self) -> u64 {
        self.bytes - self.dead
    }
}

#[derive(Default)]
pub(super) struct Survey {
    samples: BTreeMap<TableId, Vec<(Slice, Fate)>>,
    /// The samples reflect all rows up to this sequence number.
    checked: Option<SeqNo>,
    /// The version whose tables are all sampled, if any.
    pub(super) version: Option<u64>,
}

impl Survey {
    pub(super) fn update(&mut self, tables: &Tables) -> Result<()> {
        if self.version == Some(tables.version) {
            return Ok(());
        }
        let ids: BTreeSet<TableId> = tables.all().map(Table::id).collect();
        self.samples.retain(|id, _| ids.contains(id));
        let max_sampled = self.samples.len() + MAX_NEW_TABLES;
        for (depth, run) in tables.runs.iter().enumerate() {
            for table in &run.tables {
                let (mut samples, checked) = match self.samples.remove(&table.id()) {
                    Some(samples) => (samples, self.checked),
                    None if self.samples.len() < max_sampled => {
                        (sample(tables, depth, table)?, None)
                    }
                    None => continue,
                };
                for (key, fate) in samples.iter_mut().filter(|(_, fate)| *fate != Fate::Deleted) {
                    let is_unchecked = |newer: &Table| Some(newer.get_highest_seqno()) > checked;
                    if let Some(row) = newest(&tables.runs[..depth], key, is_unchecked)? {
                        *fate = if row.is_tombstone() { Fate::Deleted } else { Fate::Overwritten };
                    } else if *fate == Fate::Tombstone
                        && newest(&tables.runs[depth + 1..], key, |_| true)?.is_none()
                    {
                        *fate = Fate::Orphaned;
                    }
                }
                self.samples.insert(table.id(), samples);
            }
        }
        self.checked = tables.all().map(Table::get_highest_seqno).max();
        self.version = (self.samples.len() == ids.len()).then_some(tables.version);
        Ok(())
    }

    /// A table without samples counts as live.
    pub(super) fn estimate<'a>(&self, tables: impl IntoIterator<Item = &'a Table>) -> Estimate {
        let mut sum = Estimate::default();
        for table in tables {
            let orphaned = self.bytes_where(table, |_, fate| fate == Fate::Orphaned);
            let deleted = orphaned + self.bytes_where(table, |_, fate| fate == Fate::Deleted);
            sum.bytes += bytes_of([table]);
            sum.orphaned += orphaned;
            sum.deleted += deleted;
            sum.dead += deleted + self.bytes_where(table, |_, fate| fate == Fate::Overwritten);
        }
        sum
    }

    /// The bytes that will be dead once `memtable` is flushed, and are not yet.
    pub(super) fn hidden_by(&self, tables: &Tables, memtable: &Memtable) -> u64 {
        let is_hidden =
            |key: &Slice, fate| fate == Fate::Live && memtable.get(key, SeqNo::MAX).is_some();
        tables.all().map(|table| self.bytes_where(table, is_hidden)).sum()
    }

    fn bytes_where(&self, table: &Table, holds: impl Fn(&Slice, Fate) -> bool) -> u64 {
        let samples = self.samples.get(&table.id()).into_iter().flatten();
        bytes_of([table]) * samples.filter(|(key, fate)| holds(key, *fate)).count() as u64 / SAMPLES
    }

    /// The estimate for all that a sweep of `victim` would drop. `None` if its range holds too much else.
    pub(super) fn of_sweep(
        &self,
        tables: &Tables,
        victim: &Table,
        table_bytes: u64,
    ) -> Option<Estimate> {
        let swept = Vec::from_iter(tables.within(keys(victim)).take(MAX_SWEPT_TABLES + 1));
        let estimate = self.estimate(swept.iter().copied());
        let max_bytes = 2 * bytes_of([victim]).max(table_bytes);
        (swept.len() <= MAX_SWEPT_TABLES && estimate.bytes <= max_bytes).then_some(estimate)
    }

    /// The tables that are worth a sweep, deadest first. Level 0 is left to the next merge.
    pub(super) fn victims(
        &self,
        tables: &Tables,
        table_bytes: u64,
        room: Room,
    ) -> VecDeque<TableId> {
        let settled = || (1..=LAST_LEVEL).flat_map(|level| tables.level(level));
        let Estimate { bytes, dead, .. } = self.estimate(settled());
        // Steady overwrites hide about as much as the upper levels hold, and merges remove that more cheaply.
        let upper_bytes = bytes_of(tables.all()) - bytes_of(tables.level(LAST_LEVEL));
        let (mut excess, min_percent) = if room.is_full() {
            (dead.saturating_sub((bytes / 64).min(room.reserve / 8)), 5)
        } else if dead > (bytes / 6).max(upper_bytes + upper_bytes / 4) {
            (dead - bytes / 12, 24)
        } else {
            (0, 100)
        };
        let mut candidates = Vec::new();
        for victim in settled() {
            if let Some(swept) = self.of_sweep(tables, victim, table_bytes) {
                candidates.push((100 * swept.dead / swept.bytes, swept, victim));
            }
        }
        candidates.sort_by_key(|(percent, ..)| Reverse(*percent));
        let mut victims = VecDeque::new();
        for (percent, swept, victim) in candidates {
            if swept.deleted > swept.bytes / 10 * 9 || (excess > 0 && percent >= min_percent) {
                victims.push_back(victim.id());
                excess = excess.saturating_sub(self.estimate([victim]).dead);
            }
        }
        victims
    }
}

/// Samples a table in the run at `depth`. Its index and blocks bypass the block cache.
fn sample(tables: &Tables, depth: usize, table: &Table) -> Result<Vec<(Slice, Fate)>> {
    let file = table_file::open(&table.path)?;
    let blocks = table_file::data_blocks(table, &file)?;
    let random = Random::seeded(table.id());
    let file_bytes = table.metadata.file_size;
    let mut samples = Vec::new();
    for number in 0..SAMPLES {
        let offset = (number * file_bytes + random.below(file_bytes)) / SAMPLES;
        let block = &blocks[blocks.partition_point(|block| *block.offset() <= offset) - 1];
        // A part of the index or of a block would keep all of it in memory.
        let key = Slice::from(&pick_key(table, &file, block, &random)[..]);
        // Sweeping a fence would only write another.
        let is_tombstone = table.tombstone_count() > 0
            && !sweep::is_fence(&key)
            && newest(&tables.runs[depth..=depth], &key, |_| true)?
                .is_some_and(|row| row.is_tombstone());
        samples.push((key, if is_tombstone { Fate::Tombstone } else { Fate::Live }));
    }
    Ok(samples)
}

/// Picks the key of one of the block's rows, with a probability that is proportional to the row's size.
fn pick_key(table: &Table, file: &File, block: &KeyedBlockHandle, random: &Random) -> Slice {
    if block.size() > MAX_READ_BLOCK_BYTES {
        return block.end_key().clone();
    }
    let rows = match table_file::block_rows(table, file, block) {
        Ok(rows) => rows,
        Err(error) => {
            // Reads and the periodic verification report damage. It must not stop the estimates for other blocks.
            tracing::warn!(table = table.id(), %error, "could not sample a block; using its last key");
            return block.end_key().clone();
        }
    };
    let row_bytes = |row: &InternalValue| (row.key.user_key.len() + row.value.len()) as u64;
    let mut position = random.below(rows.iter().map(row_bytes).sum());
    for row in rows {
        if position < row_bytes(&row) {
            return row.key.user_key;
        }
        position -= row_bytes(&row);
    }
    unreachable!("the position lies within the block's rows")
}
