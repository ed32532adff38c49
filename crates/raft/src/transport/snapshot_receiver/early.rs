//! Stages the files of an incoming snapshot while the later ones are still arriving.
//!
//! Staged rows are invisible (E3), so this decides nothing: openraft still chooses whether to install the snapshot, and
//! the state machine then stages the remaining files. Otherwise, or after a broken transfer, the rows are deleted.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_engine::Engine;
use tokio::sync::watch;

use crate::group::Group;
use crate::snapshot::files::Manifest;
use crate::snapshot::install::Staging;

pub(super) struct EarlyStaging {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) dir: PathBuf,
    pub(super) manifest: Manifest,
    /// Updated after each file.
    pub(super) staged_bytes: Arc<AtomicU64>,
}

impl EarlyStaging {
    /// Follows the number of `complete` files until it is `None`, which ends the transfer.
    ///
    /// Returns `None` after a failure. The usual verification and installation then meet it again, and handle it.
    pub(super) async fn run(
        self,
        group: &Group,
        mut complete: watch::Receiver<Option<usize>>,
    ) -> Option<Staging> {
        let store = &group.snapshots;
        let period = store.throttle.begin();
        let mut staging = Staging::new(&group.machine);
        loop {
            let staged_files = staging.files;
            let is_due = |files: &Option<usize>| files.is_none_or(|files| files > staged_files);
            let has_ended = complete.wait_for(is_due).await.ok()?.is_none();
            if has_ended {
                return Some(staging);
            }
            match staging.next_file(store, &self.engine, &self.dir, &self.manifest, period).await {
                Ok(advanced) => staging = advanced,
                Err(error) => {
                    tracing::info!(group = %group.id(), %error, "cannot stage a snapshot during its transfer");
                    self.staged_bytes.store(0, Ordering::Relaxed);
                    return None;
                }
            }
            self.staged_bytes.store(staging.bytes as u64, Ordering::Relaxed);
        }
    }
}
