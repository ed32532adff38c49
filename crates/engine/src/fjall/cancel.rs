//! Cancellation of a full compaction, which blocks all other compactions while it runs.
//!
//! lsm-tree abandons a compaction whose filter returns an error, but leaves its output on disk until the next start.
//! The filter (`throttle`) therefore calls [`Cancel::check`], which removes the output first.
//!
//! Invariant: only the output is removed. No other compaction runs meanwhile, so a table created since the start is
//! either output or the result of a flush, and a completed flush is part of the current version.

use std::cell::Cell;
use std::io::{self, ErrorKind};

use annulus_runtime::{Disk as _, RealDisk};
use lsm_tree::{AbstractTree as _, AnyTree, Error, Result, TableId};

thread_local! {
    /// Passes the cancel condition to the compaction filter, which lsm-tree creates on the compacting thread.
    static PENDING: Cell<Option<Cancel>> = const { Cell::new(None) };
}

/// The condition under which a running full compaction is abandoned.
pub(super) struct Cancel {
    tree: AnyTree,
    is_wanted: Box<dyn Fn() -> bool + Send>,
    first_output: TableId,
}

/// Rewrites all tables, unless `should_cancel` returns true on the way. Returns whether it finished.
pub(super) fn compact_unless(
    tree: &AnyTree,
    table_bytes: u64,
    gc_watermark: u64,
    should_cancel: impl Fn() -> bool + Send + 'static,
) -> Result<bool> {
    let is_wanted = Box::new(should_cancel);
    PENDING.set(Some(Cancel { tree: tree.clone(), is_wanted, first_output: TableId::MAX }));
    let compacted = tree.major_compact(table_bytes, gc_watermark);
    PENDING.set(None);
    match compacted {
        Err(Error::Io(error)) if error.kind() == ErrorKind::Interrupted => Ok(false),
        other => other.map(|()| true),
    }
}

impl Cancel {
    /// Takes the cancel condition of the compaction that is starting on this thread, if it has one.
    pub(super) fn take() -> Option<Self> {
        PENDING.take().map(|cancel| Self { first_output: cancel.tree.next_table_id(), ..cancel })
    }

    /// Whether a flush has queued other compactions behind this one, which makes a fjall worker busy-wait.
    pub(super) fn is_blocking(&self) -> bool {
        let version = self.tree.current_version();
        version.iter_tables().any(|table| table.id() >= self.first_output)
    }

    pub(super) fn check(&self) -> io::Result<()> {
        if !(self.is_wanted)() {
            return Ok(());
        }
        let output: Vec<TableId> = {
            let _no_flush = self.tree.get_flush_lock();
            // After a failed flush, the manifest on disk may list a table that the current version lacks.
            if self.tree.sealed_memtable_count() > 0 {
                return Ok(());
            }
            let version = self.tree.current_version();
            let created = self.first_output..self.tree.next_table_id();
            created.filter(|id| version.iter_tables().all(|table| table.id() != *id)).collect()
        };
        let tables = self.tree.tree_config().path.join("tables");
        for id in output {
            // The next start removes any file that is left.
            let _ = RealDisk.remove_file(&tables.join(id.to_string()));
        }
        Err(io::Error::new(
            ErrorKind::Interrupted,
            "the compaction to reclaim space was cancelled and will be retried; no action is needed",
        ))
    }
}
