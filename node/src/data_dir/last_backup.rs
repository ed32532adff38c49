//! The time of the last backup with data from this node. It is kept in a file, so that a restart raises no alert.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_runtime::Env;
use parking_lot::Mutex;

use crate::data_dir::records;

/// Holds the Unix time in milliseconds, as a `google.protobuf.UInt64Value`.
pub(crate) const FILE: &str = "last-backup";

pub(crate) struct LastBackup {
    env: Env,
    /// Locked while the file is written.
    dir: Mutex<PathBuf>,
    at_ms: AtomicU64,
}

impl LastBackup {
    /// An unreadable file counts as no backup. Blocking.
    pub(crate) fn open(env: &Env, dir: &Path) -> Arc<Self> {
        let at_ms = AtomicU64::new(records::read(&*env.disk, dir, FILE).unwrap_or_default());
        Arc::new(Self { env: env.clone(), dir: Mutex::new(dir.to_owned()), at_ms })
    }

    pub(crate) fn at_ms(&self) -> Option<u64> {
        Some(self.at_ms.load(Ordering::Relaxed)).filter(|at_ms| *at_ms > 0)
    }

    /// Records a backup now, and writes the file in the background.
    pub(crate) fn record(self: &Arc<Self>) {
        self.at_ms.store(self.env.clock.wall_ms(), Ordering::Relaxed);
        let this = Arc::clone(self);
        self.env.blocking.run_detached(move || {
            let dir = this.dir.lock();
            let at_ms = this.at_ms.load(Ordering::Relaxed);
            if let Err(error) = records::write(&*this.env.disk, &dir, FILE, &at_ms) {
                tracing::warn!(%error, "failed to store the time of the last backup");
            }
        });
    }
}
