//! Frees the dead rows of a key range, by copying its live rows to level 0 and dropping its tables.
//!
//! lsm-tree cannot compact a chosen range, and its merges rarely carry a tombstone to its row. It can drop all tables
//! that lie within a range, though. The copy ends with a *fence*, a tombstone beyond all other keys, which keeps it out
//! of that range. Registering the copy and dropping the tables are separate commits.
//!
//! Invariants, by which the tables alone read the same before, between and after the commits:
//! 1. The copy is durable before the drop.
//! 2. A tombstone is copied if a surviving table has an older version of its key.
//! 3. Rows keep their sequence numbers, and the tables' highest number does not change, because recovery skips the
//!    journal up to it. The newest batch number (`numbers`) is a live row that carries it.
//! 4. The copy has no row that a surviving table hides, because a lookup trusts the first table that has its key. No
//!    merge runs during a sweep. Flushes wait only for its end, where the copy is checked against their tables.
//! 5. Only tables prove a row dead, never memtables.
//! 6. Snapshots and views keep reading their own tables (R3), so only the newest version of a key is copied.
//! 7. Nothing is swept while a table is damaged, and any error before the first commit abandons the sweep.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_runtime::{Disk as _, RealDisk};
use lsm_tree::merge::Merger;
use lsm_tree::table::Writer;
use lsm_tree::{
    AbstractTree as _, CompressionType, InternalValue, KeyRange, Result, Slice, Table, TableId,
};

use super::tables::{Tables, keys, newest};
use super::writer::Shared;
use super::{interrupt, layout};

/// The id of its table follows, so each fence is above the earlier ones. No value may be stored there (`numbers`).
const FENCE_PREFIX: [u8; 9] = [u8::MAX; 9];

/// The points between the steps of a sweep. Flushes wait from `Checked` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Listed,
    Copied,
    Checked,
    Registered,
    Dropped,
}

pub(super) fn is_fence(key: &[u8]) -> bool {
    key.starts_with(&FENCE_PREFIX)
}

/// Sweeps the tables within `range`. The caller holds `shared.compacting`, and runs this in `cancel::unless`.
pub(super) fn sweep(
    shared: &Shared,
    range: &KeyRange,
    on_step: &mut dyn FnMut(Step),
) -> Result<()> {
    assert!(shared.compacting.is_locked(), "a merge could run during the sweep");
    let tree = &shared.keyspace.tree;
    require(layout::is_parked(&shared.keyspace), "fjall runs its own merges")?;
    let listed = Tables::of(tree);
    let doomed = ids(listed.within(range));
    let survives = |table: &Table| !doomed.contains(&table.id());
    on_step(Step::Listed);

    let mut copy = write_copy(shared, listed.within(range), |row| {
        // A value needs no search of the tables that are wholly older.
        let oldest = if row.is_tombstone() { 0 } else { row.key.seqno };
        let is_searched = |table: &Table| table.get_highest_seqno() >= oldest && survives(table);
        Ok(match newest(&listed.runs, &row.key.user_key, is_searched)? {
            Some(other) => other.key.seqno < row.key.seqno,
            None => !row.is_tombstone(),
        })
    })?;
    on_step(Step::Copied);

    let _no_flush = tree.get_flush_lock();
    let current = Tables::of(tree);
    let listed_ids = ids(listed.all());
    require(listed_ids.is_subset(&ids(current.all())), "a merge has replaced tables")?;
    require(ids(current.within(range)) == doomed, "a new table lies within its range")?;
    let is_new = |table: &Table| !listed_ids.contains(&table.id());
    if let Some(draft) = copy.take_if(|_| current.all().any(is_new)) {
        let is_live =
            |row: &InternalValue| Ok(newest(&current.runs, &row.key.user_key, is_new)?.is_none());
        copy = shared.throttle.unthrottled(|| write_copy(shared, [&draft], is_live))?;
        RealDisk.remove_file(&draft.path)?;
    }
    let remaining = current.all().filter(|table| survives(table)).chain(&copy);
    let highest = remaining.map(Table::get_highest_seqno).max();
    require(
        highest == tree.get_highest_persisted_seqno(),
        "the highest sequence number would change",
    )?;
    require(
        copy.iter().all(|copy| keys(copy).max() > range.max()),
        "its range includes the fence",
    )?;
    require(shared.findings.all().is_empty(), "a table is damaged")?;
    on_step(Step::Checked);

    interrupt::commit();
    if let Some(copy) = copy {
        tree.register_tables(&[copy], None, None, &[], 0)?;
    }
    on_step(Step::Registered);
    assert_eq!(ids(Tables::of(tree).within(range)), doomed, "the sweep would drop other tables");
    tree.drop_range(range.min().clone()..=range.max().clone())?;
    shared.status.sweeps.fetch_add(1, Ordering::Relaxed);
    on_step(Step::Dropped);
    Ok(())
}

fn require(holds: bool, otherwise: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(interrupt::interrupted(otherwise).into()) }
}

fn ids<'a>(tables: impl Iterator<Item = &'a Table>) -> BTreeSet<TableId> {
    tables.map(Table::id).collect()
}

/// Writes the newest row of each key, if it is live, to one synced table. Returns `None` if there is no such row.
///
/// A flush would not compress the rows, and would split them at 64 MiB into tables without a fence.
fn write_copy<'a>(
    shared: &Shared,
    sources: impl IntoIterator<Item = &'a Table>,
    is_live: impl Fn(&InternalValue) -> Result<bool>,
) -> Result<Option<Table>> {
    let tree = &shared.keyspace.tree;
    let config = tree.tree_config();
    let id = tree.get_next_table_id();
    let path = config.path.join("tables").join(id.to_string());
    let mut writer = Writer::new(path.clone(), id, 0)?
        .use_data_block_compression(CompressionType::Lz4)
        .use_bloom_policy(layout::LEVEL_0_FILTER)
        .use_partitioned_index();
    let mut pace = shared.throttle.pace();
    let mut last_key = None;
    let mut has_rows = false;
    for row in Merger::new(sources.into_iter().map(Table::scan).collect::<Result<_>>()?) {
        let mut row = row?;
        let key = row.key.user_key.clone();
        if last_key.as_ref() != Some(&key) && !is_fence(&key) && is_live(&row)? {
            pace.row(key.len() + row.value.len())?;
            // The index under construction would pin the block that the key came from.
            row.key.user_key = Slice::from(&key[..]);
            writer.write(row)?;
            has_rows = true;
        } else {
            pace.row(0)?;
        }
        last_key = Some(key);
    }
    if has_rows {
        writer.write(InternalValue::new_tombstone(
            [&FENCE_PREFIX[..], &id.to_be_bytes()].concat(),
            0,
        ))?;
    }
    let Some((_, checksum)) = writer.finish()? else { return Ok(None) };
    let cache = Arc::clone(&config.cache);
    let files = config.descriptor_table.clone();
    Table::recover(path, checksum, 0, tree.id(), cache, files, true, true).map(Some)
}

#[cfg(test)]
mod tests;
