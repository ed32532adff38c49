//! The progress of an export, and the locked work directory that stores it.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use annulus_runtime::{RealDisk, disk};
use annulus_text::json::json_line;
use serde::{Deserialize, Serialize};

use crate::files::{create_private_dir, private_options_for};
use crate::import::directory::CHECKPOINT_FILE;
use crate::record::Record;

const NEW_CHECKPOINT_FILE: &str = "checkpoint.new";
const MAX_CHECKPOINT_BYTES: u64 = 1024 * 1024;

/// The state of an export after a whole number of pages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// The cluster, a space, and the options. Only the same job may resume.
    pub job: String,
    /// When the first run started, in seconds since 1970.
    pub started_s: u64,
    pub keys: u64,
    /// The number of keys that were left out because they have a lease.
    pub leased: u64,
    /// Whether the scan found the marker of an unfinished restore.
    pub saw_restore: bool,
    /// The number of keys that were left out because they belong to a mirror, the autoscaler or a promotion.
    pub local: u64,
    pub value_bytes: u64,
    /// The length of the output, if it is a file.
    pub file_bytes: u64,
    /// `None` before the first page.
    pub page_token: Option<Vec<u8>>,
    /// Whether the records come from a cut, which no later run can continue.
    #[serde(skip)]
    pub is_snapshot: bool,
}

impl Progress {
    pub fn new(job: &str) -> Self {
        Self { job: job.to_owned(), started_s: now_s(), ..Self::default() }
    }

    /// The age of the oldest records.
    pub fn age(&self) -> Duration {
        Duration::from_secs(now_s().saturating_sub(self.started_s))
    }
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// The output of an export. After a kill, it accepts the records since the last checkpoint again.
pub trait Target: Send {
    fn write(&mut self, record: &Record) -> io::Result<()>;
    /// Saves `progress`, which must describe exactly the records written so far.
    fn checkpoint(&mut self, progress: &Progress) -> io::Result<()>;
    /// Ends an export whose scan did not finish.
    fn abandon(&mut self, progress: &Progress) -> io::Result<()> {
        self.checkpoint(progress)
    }
    /// Completes the output and removes the checkpoint.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// A directory for the checkpoint and temporary files, which one process uses at a time. It is removed on drop if it
/// is empty.
pub struct WorkDir {
    path: PathBuf,
    /// Holds the lock.
    handle: File,
}

impl WorkDir {
    pub fn lock(path: PathBuf) -> io::Result<Self> {
        create_real_dir(&path)?;
        let lock = File::open(&path)?;
        // Other errors mean that the file system has no locks.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(io::Error::other("another export is writing to this path"));
        }
        Ok(Self { path, handle: lock })
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// The saved progress, if it is intact.
    pub fn load(&self) -> Option<Progress> {
        let saved = disk::read_file(&RealDisk, &self.join(CHECKPOINT_FILE), MAX_CHECKPOINT_BYTES);
        serde_json::from_slice(&saved.ok()?).ok()
    }

    pub fn save(&self, progress: &Progress) -> io::Result<()> {
        let new = self.join(NEW_CHECKPOINT_FILE);
        let mut file = recreate(&new)?;
        file.write_all(json_line(progress).as_bytes())?;
        file.sync_data()?;
        fs::rename(new, self.join(CHECKPOINT_FILE))?;
        self.handle.sync_all()
    }

    pub fn remove_checkpoint(&self) -> io::Result<()> {
        match fs::remove_file(self.join(CHECKPOINT_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.join(NEW_CHECKPOINT_FILE));
        let _ = fs::remove_dir(&self.path);
    }
}

/// Creates a directory unless it exists. Fails for a symbolic link, which could lead outside the output.
pub fn create_real_dir(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.is_dir()) {
        return Err(io::Error::other(format!("{} is not a directory; remove it", path.display())));
    }
    create_private_dir(path)
}

/// Creates an empty, private file in place of any file or symbolic link at `path`.
pub fn recreate(path: &Path) -> io::Result<File> {
    let create = || private_options_for(path).create_new(true).open(path);
    match create() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(path)?;
            create()
        }
        created => created,
    }
}
