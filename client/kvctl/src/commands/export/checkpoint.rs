//! The progress of an export, and the locked work directory that stores it.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use annulus_runtime::{RealDisk, disk};
use serde::{Deserialize, Serialize};

use crate::commands::import::directory::CHECKPOINT_FILE;
use crate::commands::import::record::Record;
use crate::output::json_line;

const MAX_CHECKPOINT_BYTES: u64 = 1024 * 1024;

/// The state of an export after a whole number of pages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Progress {
    /// Identifies the cluster and the options. Only the same job may resume.
    pub job: String,
    pub keys: u64,
    pub value_bytes: u64,
    /// The length of the output, if it is a file.
    pub file_bytes: u64,
    /// `None` before the first page.
    pub page_token: Option<Vec<u8>>,
}

impl Progress {
    pub fn new(job: &str) -> Self {
        Self { job: job.to_owned(), ..Self::default() }
    }
}

/// The output of an export. After a kill, it accepts the records since the last checkpoint again.
pub trait Target: Send {
    fn write(&mut self, record: &Record) -> io::Result<()>;
    /// Saves `progress`, which must describe exactly the records written so far.
    fn checkpoint(&mut self, progress: &Progress) -> io::Result<()>;
    /// Completes the output and removes the checkpoint.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// A directory for the checkpoint and temporary files, which one process uses at a time.
pub struct WorkDir {
    path: PathBuf,
    _lock: File,
}

impl WorkDir {
    pub fn lock(path: PathBuf) -> io::Result<Self> {
        create_real_dir(&path)?;
        let lock = File::open(&path)?;
        // Other errors mean that the file system has no locks.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(io::Error::other("another export is writing to this path"));
        }
        Ok(Self { path, _lock: lock })
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// The saved progress, if it is intact and belongs to `job`.
    pub fn load(&self, job: &str) -> Option<Progress> {
        let saved = disk::read_file(&RealDisk, &self.join(CHECKPOINT_FILE), MAX_CHECKPOINT_BYTES);
        serde_json::from_slice(&saved.ok()?).ok().filter(|progress: &Progress| progress.job == job)
    }

    pub fn save(&self, progress: &Progress) -> io::Result<()> {
        disk::replace_file(&RealDisk, &self.path, CHECKPOINT_FILE, json_line(progress).as_bytes())
    }

    /// Removes the checkpoint, and the directory if that leaves it empty.
    pub fn remove(self) -> io::Result<()> {
        fs::remove_file(self.join(CHECKPOINT_FILE))?;
        let _ = fs::remove_dir(&self.path);
        Ok(())
    }
}

/// Creates a directory unless it exists. Fails for a symbolic link, which could lead outside the output.
pub fn create_real_dir(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.is_dir()) {
        return Err(io::Error::other(format!("{} is not a directory; remove it", path.display())));
    }
    fs::create_dir_all(path)
}

/// Creates an empty file in place of any file or symbolic link at `path`.
pub fn recreate(path: &Path) -> io::Result<File> {
    match File::create_new(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(path)?;
            File::create_new(path)
        }
        created => created,
    }
}
