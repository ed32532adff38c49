//! The blocking operations on a destination that is a local directory.
//!
//! The writer of a backup holds an advisory lock on its marker, which the system releases when the process ends. The
//! marker names the writer's host, because a lock does not reach other hosts on every network file system. It is empty
//! until the lock is held, and stays empty if the writer takes no lock.

#![expect(
    clippy::disallowed_methods,
    reason = "these are the user's files, which are not simulated"
)]

use std::fs::{self, File, Metadata, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::OFlags;

use super::place::{Content, Entry};
use crate::backup::manifest::is_backup_file;
use crate::files::{create_private_dir, private_options_for, sync_parent, write_private};

const LOCK_ATTEMPTS: u32 = 50;
const LOCK_PAUSE: Duration = Duration::from_millis(100);
const MAX_MARKER_BYTES: u64 = 1_024;

/// Holds the lock on the marker of a backup, if the store has locks.
#[derive(Debug, Default)]
#[must_use = "the backup counts as abandoned once its claim is dropped"]
pub struct Claim(Option<File>);

impl Drop for Claim {
    fn drop(&mut self) {
        // Closing is not enough while a child process that is starting shares the descriptor.
        let _ = self.0.as_ref().map(File::unlock);
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Writer {
    Running,
    Gone,
    #[default]
    Unknown,
}

/// With `is_needed`, it fails if `dir` is a broken link, or if an entry with such a name cannot be examined.
pub fn list(dir: &Path, is_needed: Option<fn(&str) -> bool>) -> io::Result<Vec<Entry>> {
    if is_needed.is_some() && dir.is_symlink() {
        dir.metadata()?;
    }
    let mut entries = Vec::new();
    for entry in found(fs::read_dir(dir))?.into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        match found(entry.path().metadata()) {
            Ok(Some(it)) => {
                let (is_dir, bytes) = (it.is_dir(), it.len());
                entries.push(Entry { name, is_dir, bytes, modified_ms: modified_ms(&it) });
            }
            Ok(None) if !entry.path().is_symlink() => {}
            failed if is_needed.is_some_and(|is_needed| is_needed(&name)) => {
                let broken = || io::Error::new(ErrorKind::NotFound, "the link is broken");
                let error = failed.err().unwrap_or_else(broken);
                return Err(io::Error::new(error.kind(), format!("{name}: {error}")));
            }
            Err(error) if is_backup_file(&name) && !entry.path().is_symlink() => return Err(error),
            // A broken link may stand for a backup on a volume that is not mounted, which must not go unnoticed.
            _ => entries.push(Entry { name, is_dir: true, ..Entry::default() }),
        }
    }
    Ok(entries)
}

pub fn modified_ms(metadata: &Metadata) -> u64 {
    let age = metadata.modified().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    age.map_or(0, |age| age.as_millis() as u64)
}

pub fn read(path: &Path, max_bytes: u64) -> io::Result<Content> {
    let Some(file) = open(path)? else { return Ok(Content::Missing) };
    let bytes = file.metadata()?.len();
    if bytes > max_bytes {
        return Ok(Content::TooLarge { bytes });
    }
    let mut data = Vec::with_capacity(bytes as usize);
    file.take(max_bytes).read_to_end(&mut data)?;
    Ok(Content::Whole(data.into()))
}

pub fn write(path: &Path, data: &[u8]) -> io::Result<()> {
    create_parent(path)?;
    write_private(path, data)
}

pub fn remove(path: &Path) -> io::Result<()> {
    found(fs::remove_file(path))?.map_or(Ok(()), |()| sync_parent(path))
}

pub fn remove_if_empty(dir: &Path) -> io::Result<()> {
    if found(fs::read_dir(dir))?.is_some_and(|mut entries| entries.next().is_none()) {
        found(fs::remove_dir(dir))?;
    }
    Ok(())
}

/// Creates or takes over the marker at `path`. A backup that is only linked into the destination gets none.
pub fn claim(path: &Path) -> io::Result<Claim> {
    if path.parent().is_some_and(Path::is_symlink) {
        return Ok(Claim::default());
    }
    create_parent(path)?;
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let mut file = private_options_for(path).create(true).custom_flags(flags).open(path)?;
    // `writer` holds the lock for a moment.
    for _ in 0..LOCK_ATTEMPTS {
        let signature = match file.try_lock() {
            Ok(()) => signature(),
            Err(TryLockError::Error(_)) => String::new(),
            Err(TryLockError::WouldBlock) => {
                std::thread::sleep(LOCK_PAUSE);
                continue;
            }
        };
        file.set_len(0)?;
        // An empty marker is valid too, and lets old backups be deleted from a full disk.
        let _ = file.write_all(signature.as_bytes());
        sync_parent(path)?;
        return Ok(Claim(Some(file)));
    }
    Err(io::Error::other("another kvctl is working on this backup"))
}

/// The state of the process that wrote the marker at `path`.
pub fn writer(path: &Path) -> io::Result<Writer> {
    let Some(file) = open(path)? else { return Ok(Writer::Unknown) };
    match file.try_lock_shared() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(Writer::Running),
        Err(TryLockError::Error(_)) => return Ok(Writer::Unknown),
    }
    let mut content = Vec::new();
    file.take(MAX_MARKER_BYTES).read_to_end(&mut content)?;
    Ok(if content == signature().as_bytes() { Writer::Gone } else { Writer::Unknown })
}

fn signature() -> String {
    format!("locked on {}\n", rustix::system::uname().nodename().to_string_lossy())
}

/// Opens a regular file. Opening anything else, such as a pipe, could block.
fn open(path: &Path) -> io::Result<Option<File>> {
    match found(path.metadata())? {
        Some(metadata) if metadata.is_file() => found(File::open(path)),
        _ => Ok(None),
    }
}

fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

fn create_parent(path: &Path) -> io::Result<()> {
    path.parent().filter(|dir| !dir.is_dir()).map_or(Ok(()), create_private_dir)
}
