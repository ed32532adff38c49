//! Preallocates the next segment file on a background thread, because zeroing and syncing a file takes longer than many
//! batches.
//!
//! This is best effort. If the file is not ready in time or could not be created, the writer creates one itself.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use annulus_runtime::{Disk, Open, threads};

use crate::segment::zero;

/// The preallocated file's name, which is not a valid segment name. Opening the log removes a leftover file.
const NAME: &str = "next";
/// Preallocation is skipped if the disk has room for fewer than this many segments.
const MIN_FREE_SEGMENTS: u64 = 8;
/// The file is synced in steps of this size, because the log's own syncs queue behind each.
const STEP_BYTES: u64 = 4 << 20;

/// The writer's handle to the preallocation thread.
pub(crate) struct Spare {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Closed on drop, which stops the thread.
    requests: Option<SyncSender<u64>>,
    ready: Receiver<u64>,
    is_requested: bool,
    thread: Option<JoinHandle<()>>,
}

impl Spare {
    /// Spawns the thread, which exits when the handle is dropped.
    pub(crate) fn start(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<Self> {
        let path = dir.join(NAME);
        let ((requests, lengths), (created, ready)) = (sync_channel::<u64>(1), sync_channel(1));
        let target = path.clone();
        let thread_disk = Arc::clone(&disk);
        let thread = threads::spawn("wal spare", move || {
            for len in lengths {
                let outcome = make(thread_disk.as_ref(), &target, len);
                if let Err(error) = &outcome {
                    tracing::debug!(%error, "could not preallocate a log segment");
                }
                // A length of 0 signals failure.
                if created.send(outcome.map_or(0, |()| len)).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self {
            disk,
            path,
            requests: Some(requests),
            ready,
            is_requested: false,
            thread: Some(thread),
        })
    }

    /// Requests a file of `len` bytes, unless one is ready or in progress.
    pub(crate) fn request(&mut self, len: u64) {
        let requests =
            || self.requests.as_ref().is_some_and(|requests| requests.try_send(len).is_ok());
        self.is_requested = self.is_requested || requests();
    }

    /// Returns the file's path, if it is ready and has this length. A file of another length is removed, because
    /// the segment may fit only in its space.
    pub(crate) fn take(&mut self, len: u64) -> Option<&Path> {
        let created = self.ready.try_recv().ok()?;
        self.is_requested = false;
        if created != len {
            // There is no file if the preallocation failed.
            let _ = self.disk.remove_file(&self.path);
        }
        (created == len).then_some(&self.path)
    }
}

impl Drop for Spare {
    /// Joins the thread, so that it cannot touch the directory after the log is reopened.
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            // A thread that panicked has already reported its panic.
            let _ = thread.join();
        }
    }
}

/// Removes a leftover preallocated file.
pub(crate) fn remove(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let path = dir.join(NAME);
    if disk.exists(&path)? { disk.remove_file(&path) } else { Ok(()) }
}

pub(crate) fn make(disk: &dyn Disk, path: &Path, len: u64) -> io::Result<()> {
    let dir = path.parent().unwrap_or(path);
    remove(disk, dir)?;
    if disk.space(dir)?.free / MIN_FREE_SEGMENTS < len {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let file = disk.open(path, Open::CreateNew)?;
    let created = (0..len.div_ceil(STEP_BYTES)).try_for_each(|step| {
        zero(&*file, step * STEP_BYTES, len.min((step + 1) * STEP_BYTES))?;
        file.sync_data()
    });
    if created.is_err() {
        disk.remove_file(path)?;
    }
    created
}
