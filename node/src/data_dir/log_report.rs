//! The last report on the backup log. It is kept in a file, so that a restart does not hide a log that has ended.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_proto::v1;
use annulus_runtime::Env;
use parking_lot::Mutex;

use crate::data_dir::records;

/// Holds a `BackupLogRecord`.
pub(crate) const FILE: &str = "backup-log";

pub(crate) struct LastLogReport {
    env: Env,
    /// Locked while the file is written.
    dir: Mutex<PathBuf>,
    record: Mutex<v1::BackupLogRecord>,
    /// At most one write waits, however slow the disk is.
    is_write_queued: AtomicBool,
}

impl LastLogReport {
    /// An unreadable file counts as no report. Blocking.
    pub(crate) fn open(env: &Env, dir: &Path) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            dir: Mutex::new(dir.to_owned()),
            record: Mutex::new(records::read(&*env.disk, dir, FILE).unwrap_or_default()),
            is_write_queued: AtomicBool::new(false),
        })
    }

    pub(crate) fn get(&self) -> v1::BackupLogRecord {
        *self.record.lock()
    }

    /// Records a report that has just arrived, and writes the file in the background.
    pub(crate) fn record(self: &Arc<Self>, report: v1::BackupLogReport) {
        let received_at_ms = self.env.clock.wall_ms();
        *self.record.lock() = v1::BackupLogRecord { report: Some(report), received_at_ms };
        if self.is_write_queued.swap(true, Ordering::SeqCst) {
            return;
        }
        let this = Arc::clone(self);
        self.env.blocking.run_detached(move || {
            let dir = this.dir.lock();
            this.is_write_queued.store(false, Ordering::SeqCst);
            if let Err(error) = records::write(&*this.env.disk, &dir, FILE, &this.get()) {
                tracing::warn!(%error, "failed to store the age of the backup log");
            }
        });
    }
}
