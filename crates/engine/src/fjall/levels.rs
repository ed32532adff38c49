//! Chooses the next merge.
//!
//! No other crate can implement lsm-tree's strategy trait, so each merge gets a fresh `Leveled` whose parameters steer
//! it, and a dry run shows its input.
//!
//! The levels grow by equal ratios, from eight tables up to the actual size of the last level. Most data is therefore
//! in the last level, which bounds the overwritten rows. It also keeps the other levels small: lsm-tree's choice takes
//! cubic time in their tables.

use lsm_tree::compaction::{Choice, CompactionStrategy as _, Leveled};
use lsm_tree::{AbstractTree as _, AnyTree, Table};

use super::garbage::Survey;
use super::layout::THRESHOLD;
use super::room::Room;
use super::tables::{LAST_LEVEL, Tables};

const SHORT_THRESHOLD: u8 = 3;
/// A level is added beyond this ratio between two levels.
const MAX_RATIO: f32 = 16.0;
/// The ratio for a level that must never count as too large.
const UNBOUNDED_RATIO: f32 = 1e6;
/// Tables grow to stay within this number, because finishing a merge takes quadratic time under the readers' lock.
const MAX_TABLES: u64 = 2_000;
/// Limits that growth, because a merge may hold a whole table in memory.
const MAX_GROWTH: u64 = 8;
/// A merge takes up to about this many tables, which must fit in the disk reserve.
const MERGED_TABLES: u64 = 24;

pub(super) enum Next {
    Idle,
    /// Level 0 is due, but no merge fits in the free space.
    Deferred,
    Merge(Leveled),
}

pub(super) fn threshold(room: Room) -> u8 {
    if room.is_short() { SHORT_THRESHOLD } else { THRESHOLD }
}

/// The size of new tables for a last level of `last_bytes`.
pub(super) fn table_bytes(last_bytes: u64, usual_bytes: u64, room: Room) -> u64 {
    let wanted = (last_bytes / 64).clamp(usual_bytes / 4, usual_bytes);
    let grown = (last_bytes / MAX_TABLES).clamp(wanted, MAX_GROWTH * usual_bytes);
    grown.min(room.reserve.max(room.free / 2) / MERGED_TABLES).max(1)
}

/// With `prefers_top`, the first two levels have their turn before deeper ones, however large those are.
pub(super) fn next(
    tree: &AnyTree,
    survey: &Survey,
    usual_bytes: u64,
    room: Room,
    prefers_top: bool,
) -> Next {
    let tables = Tables::of(tree);
    let version = tree.current_version();
    let sizes: Vec<u64> = version.iter_levels().map(|level| level.size()).collect();
    let threshold = threshold(room);
    let is_level_0_due = tables.level(0).count() >= threshold.into();
    let mut table_bytes = table_bytes(sizes[LAST_LEVEL], usual_bytes, room);
    let fits = |strategy: &Leveled| match strategy.choose(
        &version,
        tree.tree_config(),
        &Default::default(),
    ) {
        Choice::Merge(input) => {
            let is_input = |table: &&Table| input.table_ids.contains(&table.id());
            let estimate = survey.estimate(tables.all().filter(is_input));
            // A merge drops only the rows that its own input hides.
            let has_newest = tables.level(0).any(|table| is_input(&table));
            if !has_newest {
                room.fits(estimate.bytes)
            } else if usize::from(input.dest_level) == LAST_LEVEL {
                room.fits(estimate.live())
            } else {
                room.fits(estimate.merged())
            }
        }
        Choice::Move(_) => room.fits(0),
        Choice::Drop(_) | Choice::DoNothing => false,
    };
    loop {
        for is_top_only in [prefers_top, !prefers_top] {
            let strategy = strategy(&sizes, threshold, table_bytes, is_top_only);
            if fits(&strategy) {
                return Next::Merge(strategy);
            }
        }
        if !is_level_0_due {
            return Next::Idle;
        }
        if table_bytes > sizes.iter().sum() {
            return Next::Deferred;
        }
        // lsm-tree considers only the level that is furthest above its target, and may find no merge there, or one that
        // is too large. Larger tables widen its search and raise the targets, until level 0 has its turn.
        table_bytes *= 2;
    }
}

/// Estimates the rows that merges must keep until level 0 has been emptied, if it has at least `min_runs` by then.
///
/// lsm-tree serves the level that is furthest above its target. Level 0 therefore waits until every other level has
/// passed on its excess, and is then merged with all of the first level.
pub(super) fn debt_rows(tree: &AnyTree, usual_bytes: u64, room: Room, min_runs: u64) -> u64 {
    let tables = Tables::of(tree);
    let mut sizes = [0; LAST_LEVEL + 1];
    let mut rows = [0.0; LAST_LEVEL + 1];
    for level in 0..=LAST_LEVEL {
        for table in tables.level(level) {
            sizes[level] += table.metadata.file_size;
            rows[level] += (table.metadata.item_count - table.tombstone_count()) as f64;
        }
    }
    let table_bytes = table_bytes(sizes[LAST_LEVEL], usual_bytes, room);
    let Shape { first, ratio, .. } = Shape::of(&sizes, table_bytes);
    let share_of = |level: usize, bytes: f64| (bytes / sizes[level].max(1) as f64).min(1.0);
    let mut max_bytes = (min_runs.max(tables.level(0).count() as u64) * table_bytes) as f64;
    let mut debt = rows[0] + rows[first] * share_of(first, max_bytes);
    let mut excess_bytes = 0.0;
    for level in first..LAST_LEVEL {
        excess_bytes = (sizes[level] as f64 + excess_bytes - max_bytes).max(0.0);
        debt += share_of(level, excess_bytes) * (rows[level] + rows[level + 1]);
        max_bytes *= f64::from(ratio);
    }
    debt as u64
}

/// The levels below level 0 that are in use.
struct Shape {
    first: usize,
    steps: usize,
    /// The ratio between the target sizes of two levels.
    ratio: f32,
}

impl Shape {
    fn of(sizes: &[u64], table_bytes: u64) -> Self {
        // lsm-tree fills the levels from the last one upwards.
        let first = (1..LAST_LEVEL).find(|level| sizes[*level] > 0).unwrap_or(LAST_LEVEL);
        let steps = (LAST_LEVEL - first).max(1);
        let first_bytes = u64::from(THRESHOLD) * table_bytes;
        let ratio =
            (sizes[LAST_LEVEL] as f32 / first_bytes as f32).powf(1.0 / steps as f32).max(1.0);
        Self { first, steps, ratio }
    }
}

fn strategy(sizes: &[u64], threshold: u8, table_bytes: u64, is_top_only: bool) -> Leveled {
    let Shape { first, steps, ratio } = Shape::of(sizes, table_bytes);
    let mut ratios = vec![ratio; steps];
    if ratio > MAX_RATIO && sizes[first] > u64::from(threshold) * table_bytes {
        // It adds a level when all levels are above their targets.
        ratios.fill(ratio / 2.0);
    } else if is_top_only {
        ratios.fill(UNBOUNDED_RATIO);
    } else {
        ratios[steps - 1] = UNBOUNDED_RATIO;
    }
    // A lower threshold shrinks only the first level.
    ratios[0] *= f32::from(THRESHOLD) / f32::from(threshold);
    Leveled::default()
        .with_l0_threshold(threshold)
        .with_table_target_size(table_bytes)
        .with_level_ratio_policy(ratios)
}
