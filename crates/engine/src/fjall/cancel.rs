//! Abandons a merge or a sweep, and removes its output.
//!
//! lsm-tree gives up a merge whose filter returns an error, but leaves its output on disk until the next start.
//!
//! Invariant: only the output is removed, and only if no manifest can list it. No other compaction runs meanwhile, so
//! a table created since the start is either output or the result of a flush, and a completed flush is part of the
//! current version.

use annulus_runtime::{Disk as _, RealDisk};
use lsm_tree::{AbstractTree as _, TableId};

use super::interrupt::CONDITION;
use super::layout;
use super::writer::Shared;

#[derive(Debug)]
pub(super) enum Outcome {
    Done,
    /// The tree is unchanged.
    Abandoned(::fjall::Error),
}

/// Runs a compaction, unless `should_cancel` returns true on the way. The engine must fail if this returns an error.
pub(super) fn unless(
    shared: &Shared,
    should_cancel: impl Fn() -> bool + 'static,
    compact: impl FnOnce() -> lsm_tree::Result<()>,
) -> ::fjall::Result<Outcome> {
    assert!(shared.compacting.is_locked(), "another compaction could run");
    let first_output = shared.keyspace.tree.next_table_id();
    CONDITION.set(Some(Box::new(should_cancel)));
    let compacted = compact();
    let is_uncommitted = CONDITION.take().is_some();
    match compacted {
        Ok(()) => Ok(Outcome::Done),
        Err(error) if is_uncommitted => {
            if layout::is_parked(&shared.keyspace) {
                remove_output(shared, first_output)?;
            }
            Ok(Outcome::Abandoned(error.into()))
        }
        Err(error) => Err(error.into()),
    }
}

fn remove_output(shared: &Shared, first_output: TableId) -> ::fjall::Result<()> {
    let tree = &shared.keyspace.tree;
    let created = first_output..tree.next_table_id();
    // After a failed flush, the manifest on disk may list a table that the current version lacks.
    shared.wait_for_flush()?;
    let version = tree.current_version();
    for id in created.filter(|id| version.iter_tables().all(|table| table.id() != *id)) {
        // The next start removes any file that is left.
        let _ = RealDisk.remove_file(&tree.tree_config().path.join("tables").join(id.to_string()));
    }
    Ok(())
}
