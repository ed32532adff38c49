//! The export of a broken transfer, which its leader keeps so that the retry sends the same files.
//!
//! A replica keeps at most one export, and uses it for its next snapshot to any receiver. The state machine hands it to
//! openraft as its current snapshot, because openraft takes that snapshot's last entry for the receiver's position.
//!
//! # Invariants
//!
//! - An export is used only in the term in which it was kept, and only while the log continues from it.
//! - It is not used after a split or a seal, because it has shards that the group has given away.
//! - It expires [`KEEP_PERIOD`] after its first failure, or after the last attempt that sent data. Retries that gain no
//!   file end it too, once their backoff is at its maximum.
//! - Only files are kept. A streamed snapshot must release its engine views (E2), so it starts over.
//!
//! # Failure
//!
//! A restart of the sender loses the export, as it ends the term too.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use annulus_types::{NodeId, ReplicaId};
use annulus_wal::Vote;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::replica::ReplicaState;
use crate::snapshot::files::StoredSnapshot;

/// How long both nodes keep the files of a broken transfer. It covers a restart, and a move that is planned again.
pub(crate) const KEEP_PERIOD: Duration = Duration::from_secs(300);

#[derive(Clone)]
pub(crate) struct KeptExport {
    pub(crate) files: Arc<StoredSnapshot>,
    /// The receiver of the broken transfer.
    pub(crate) target: (ReplicaId, NodeId),
    pub(crate) vote: Vote,
    pub(crate) until: Instant,
}

impl KeptExport {
    pub(crate) fn last_index(&self) -> u64 {
        self.files.manifest().state.applied.map_or(0, |id| id.index)
    }
}

/// The place for one replica's kept export.
#[derive(Default)]
pub(crate) struct ExportSlot(Mutex<Slot>);

#[derive(Default)]
struct Slot {
    kept: Option<KeptExport>,
    /// The highest index up to which a purge was requested. openraft sends no such entry, even if the log still has it.
    purge_index: u64,
}

impl fmt::Debug for ExportSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExportSlot").finish_non_exhaustive()
    }
}

impl ExportSlot {
    /// Keeps an export in place of any other, unless the log no longer continues from it.
    pub(crate) fn keep(self: &Arc<Self>, export: KeptExport) {
        let files = Arc::clone(&export.files);
        {
            let mut slot = self.0.lock();
            if export.last_index() < slot.purge_index {
                return;
            }
            slot.kept = Some(export);
        }
        files.snapshot_dir().store().register_export(self);
    }

    /// Call this before the log is purged up to `index`.
    pub(crate) fn before_purge(&self, index: u64) {
        let mut slot = self.0.lock();
        slot.purge_index = slot.purge_index.max(index);
        slot.kept.take_if(|kept| kept.last_index() < index);
    }

    /// Gives up the export if it consists of these files.
    pub(crate) fn discard(&self, files: &Arc<StoredSnapshot>) {
        self.0.lock().kept.take_if(|kept| Arc::ptr_eq(&kept.files, files));
    }

    /// The size of the export, or 0 if there is none or a transfer is reading it.
    pub(super) fn idle_bytes(&self) -> u64 {
        let slot = self.0.lock();
        let idle = slot.kept.as_ref().filter(|kept| Arc::strong_count(&kept.files) == 1);
        idle.map_or(0, |kept| kept.files.manifest().bytes())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().kept.is_none()
    }

    /// Gives up the export. Returns its files, unless a transfer is reading them.
    pub(super) fn release(&self) -> Option<StoredSnapshot> {
        Arc::into_inner(self.0.lock().kept.take()?.files)
    }
}

impl ReplicaState {
    /// Whether a broken transfer to `node` can continue.
    pub(crate) fn has_export_for(&self, node: NodeId) -> bool {
        self.kept_export().is_some_and(|kept| kept.target.1 == node)
    }

    /// The export that this leader's next snapshot must use, if any. An export that has become useless is deleted.
    pub(crate) fn kept_export(&self) -> Option<KeptExport> {
        let kept = self.export_slot.0.lock().kept.clone()?;
        let has_same_shards = self.seal.lock().is_none()
            && self.splits.lock().len() == kept.files.manifest().state.splits.len();
        let is_same_term = self.lease.view().leading == Some(kept.vote);
        if has_same_shards && is_same_term && Instant::now() < kept.until {
            return Some(kept);
        }
        self.export_slot.discard(&kept.files);
        None
    }
}
