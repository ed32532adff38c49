//! The disk abstraction: small object-safe traits for files and directories.
//!
//! Every implementation follows this contract:
//! - A completed write is visible to later reads of the same process.
//! - A write is guaranteed to survive a machine crash only after [`DiskFile::sync_data`] returns `Ok`.
//! - Creating, renaming or removing a file is durable only after [`Disk::sync_dir`] on its directory.
//! - After a failed sync the state on disk is unknown and a retry proves nothing, so the caller must stop.
//!
//! Every call may block, so callers must not run on the async runtime's threads.

mod input;

use std::fmt::Debug;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An open file. Offsets and lengths are in bytes.
pub trait DiskFile: Send + Sync + Debug {
    /// Fills `buf` from `offset`. Fails with `UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `data` at `offset`, extending the file when needed.
    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()>;
    /// Makes all earlier writes to this file, and its length, durable.
    fn sync_data(&self) -> io::Result<()>;
    fn len(&self) -> io::Result<u64>;
    fn is_empty(&self) -> io::Result<bool> {
        self.len().map(|len| len == 0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Creates a file for reading and writing. Fails if it exists.
    CreateNew,
}

/// An exclusive directory lock, released on drop.
pub trait DiskLock: Send + Sync + Debug {}

/// A file system. Paths are used as given, and directories are never created implicitly.
pub trait Disk: Send + Sync + Debug {
    fn open(&self, path: &Path, mode: Open) -> io::Result<Arc<dyn DiskFile>>;
    /// Reads a pipe or other input of unknown length, for [`read_input`]. Returns `None` for an ordinary file.
    fn read_stream(&self, _path: &Path, _limit_bytes: u64) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }
    /// Creates a directory and its missing parents.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Like [`Disk::create_dir_all`], but only the owner may enter `path`. An existing directory keeps its permissions,
    /// unless it is empty and open to everyone; then it is restricted too, if this process may do that.
    fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        self.create_dir_all(path)
    }
    /// Whether every user of the machine may enter a directory.
    fn is_public(&self, _dir: &Path) -> bool {
        false
    }
    /// Returns the sorted names in a directory. May omit hidden files, which only other programs create.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    fn exists(&self, path: &Path) -> io::Result<bool>;
    /// Renames a file or directory, replacing an existing target file.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Makes the entries of a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Locks a directory exclusively. Fails with `WouldBlock` if another process holds the lock.
    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DiskLock>>;
    /// Returns the free and total space of the device that holds `dir`.
    fn space(&self, dir: &Path) -> io::Result<Space>;
    /// Hints that the first `bytes` of a file will be read soon. Does not wait for the read.
    fn read_ahead(&self, _path: &Path, _bytes: u64) {}
    /// Hints that a synced file should be evicted from the page cache, so that the next reads reach the device.
    fn drop_cached(&self, _path: &Path) {}
}

/// The space on a device, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The space available to this process.
    pub free: u64,
    pub total: u64,
}

/// Reads a whole file that the user has named, such as a configuration or a key. It may be a pipe or a device, which is
/// read once: later calls return the same contents. Fails if it is longer than `limit_bytes`, or is an empty pipe.
/// The error is `NotConnected` if no writer was seen for 5 s.
pub fn read_input(disk: &dyn Disk, path: &Path, limit_bytes: u64) -> io::Result<Vec<u8>> {
    match disk.read_stream(path, limit_bytes)? {
        Some(bytes) => Ok(bytes),
        None => read_file(disk, path, limit_bytes),
    }
}

/// Reads a whole regular file. Fails with `InvalidData` if it is longer than `limit` bytes.
pub fn read_file(disk: &dyn Disk, path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let file = disk.open(path, Open::Read)?;
    let len = file.len()?;
    if len > limit {
        let message = format!("{} has {len} bytes, over the limit of {limit}", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let mut data = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    file.read_exact_at(&mut data, 0)?;
    Ok(data)
}

/// Atomically and durably replaces the contents of `dir/name` with `data`. After an error or a power failure, the file
/// holds either the old or the new contents in full.
pub fn replace_file(disk: &dyn Disk, dir: &Path, name: &str, data: &[u8]) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.new"));
    if disk.exists(&temporary)? {
        disk.remove_file(&temporary)?;
    }
    let file = disk.open(&temporary, Open::CreateNew)?;
    file.write_all_at(data, 0)?;
    file.sync_data()?;
    disk.rename(&temporary, &dir.join(name))?;
    disk.sync_dir(dir)
}

/// Durably creates a directory and its missing parents.
pub fn create_dir_durably(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.create_dir_all(dir)?;
    // Sync existing ancestors too: an earlier process may have created them and exited before its sync.
    for ancestor in dir.ancestors().filter(|ancestor| !ancestor.as_os_str().is_empty()) {
        let parent_dir = ancestor.parent().unwrap_or(ancestor);
        let parent_dir =
            if parent_dir.as_os_str().is_empty() { Path::new(".") } else { parent_dir };
        match disk.sync_dir(parent_dir) {
            // Skip a directory that belongs to another user, or whose file system cannot sync directories.
            Err(error) if may_not_be_synced(&error) => {}
            synced => synced?,
        }
    }
    Ok(())
}

fn may_not_be_synced(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
    // On macOS `ENOTSUP` is distinct from `EOPNOTSUPP`.
    error.raw_os_error() == Some(rustix::io::Errno::NOTSUP.raw_os_error())
        || matches!(
            error.kind(),
            InvalidInput | PermissionDenied | ReadOnlyFilesystem | Unsupported
        )
}

const SETGID: u32 = 0o2000;
const STICKY: u32 = 0o1000;

/// The operating system's file system.
#[derive(Debug, Default)]
pub struct RealDisk;

#[derive(Debug)]
struct RealFile(std::fs::File);

#[derive(Debug)]
struct RealLock {
    _file: std::fs::File,
}

impl DiskLock for RealLock {}

impl DiskFile for RealFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(&self.0, buf, offset)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(&self.0, data, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        // `fdatasync` on Linux. On macOS std uses `F_FULLFSYNC`, because `fsync` does not flush the drive's cache.
        self.0.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.0.metadata().map(|meta| meta.len())
    }
}

#[expect(clippy::disallowed_methods, reason = "this is the wrapper that all other code must use")]
impl Disk for RealDisk {
    #[cfg(target_os = "linux")]
    fn read_ahead(&self, path: &Path, bytes: u64) {
        use rustix::fs::{Advice, fadvise};
        if let Ok(file) = std::fs::File::open(path) {
            // Ignore errors, because read-ahead is only a hint. The actual read reports them.
            let _ = fadvise(file, 0, std::num::NonZero::new(bytes), Advice::WillNeed);
        }
    }

    #[cfg(target_os = "linux")]
    fn drop_cached(&self, path: &Path) {
        if let Ok(file) = std::fs::File::open(path) {
            let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
        }
    }

    fn open(&self, path: &Path, mode: Open) -> io::Result<Arc<dyn DiskFile>> {
        let file = std::fs::OpenOptions::new()
            .read(true)
            .write(mode != Open::Read)
            .create_new(mode == Open::CreateNew)
            // Opening a FIFO would wait for a writer. The flag has no effect on regular files.
            .custom_flags(rustix::fs::OFlags::NONBLOCK.bits().cast_signed())
            .open(path)?;
        Ok(Arc::new(RealFile(file)))
    }

    fn read_stream(&self, path: &Path, limit_bytes: u64) -> io::Result<Option<Vec<u8>>> {
        input::read_stream(path, limit_bytes)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        std::fs::create_dir_all(path)
    }

    fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        if !path.is_dir() {
            path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            return std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
        }
        let mode = path.metadata()?.mode();
        let is_empty = std::fs::read_dir(path).is_ok_and(|mut entries| {
            entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
        });
        // The sticky bit marks a shared directory such as /tmp, and the setgid bit one that is meant for its group.
        if is_empty && mode & 0o007 != 0 && mode & STICKY == 0 {
            let kept = if mode & SETGID == 0 { 0o700 } else { SETGID | 0o770 };
            // This fails on a volume of another user, which is still usable. `is_public` then tells the caller.
            let _ = std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode & kept));
        }
        Ok(())
    }

    fn is_public(&self, dir: &Path) -> bool {
        let is_open = |dir: &Path| dir.metadata().is_ok_and(|it| it.mode() & 0o001 != 0);
        dir.canonicalize().is_ok_and(|dir| dir.ancestors().all(is_open))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            // Our file names are ASCII and never hidden. Skip others, such as the Finder's `.DS_Store`, so that they
            // are not mistaken for data.
            if let Ok(name) = entry?.file_name().into_string()
                && !name.starts_with('.')
            {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_dir_all(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        std::fs::File::open(dir)?.sync_all()
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DiskLock>> {
        let path: PathBuf = dir.join("LOCK");
        let file =
            std::fs::OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(RealLock { _file: file })),
            Err(std::fs::TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(std::fs::TryLockError::Error(error)) => Err(error),
        }
    }

    #[cfg(target_os = "macos")]
    fn space(&self, dir: &Path) -> io::Result<Space> {
        // The block counts of `statvfs` have only 32 bits on macOS.
        let stat = rustix::fs::statfs(dir)?;
        let block_bytes = u64::from(stat.f_bsize);
        Ok(Space { free: stat.f_bavail * block_bytes, total: stat.f_blocks * block_bytes })
    }

    #[cfg(not(target_os = "macos"))]
    fn space(&self, dir: &Path) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(dir)?;
        Ok(Space { free: stat.f_bavail * stat.f_frsize, total: stat.f_blocks * stat.f_frsize })
    }
}

// Aliases that keep the names of earlier releases working.
#[doc(hidden)]
pub use self::create_dir_durably as create_folder;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_and_empty_public_directories_become_private() {
        let root = tempfile::tempdir().unwrap();
        let mode = |dir: &Path| dir.metadata().unwrap().mode() & 0o7777;
        let new = root.path().join("new/data");
        RealDisk.create_private_dir(&new).unwrap();
        assert_eq!(mode(&new) & 0o777, 0o700);
        RealDisk.create_dir_all(&new.join("below")).unwrap();
        assert!(!RealDisk.is_public(&new.join("below")));
        assert!(RealDisk.is_public(Path::new("/")));

        for (before, entry, after) in [
            (0o755, "", 0o700),
            (0o755, "lost+found", 0o700),
            (0o2775, "", 0o2770),
            (0o750, "", 0o750),
            (0o1777, "", 0o1777),
            (0o755, "wal", 0o755),
        ] {
            let dir = root.path().join(format!("{before:o}-{entry}"));
            RealDisk.create_dir_all(&dir.join(entry)).unwrap();
            std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(before)).unwrap();
            // Only a member of the directory's group can set the setgid bit.
            if mode(&dir) == before {
                RealDisk.create_private_dir(&dir).unwrap();
                assert_eq!(mode(&dir), after, "{}", dir.display());
            }
        }
    }

    #[test]
    fn hidden_files_are_not_listed() {
        let dir = tempfile::tempdir().unwrap();
        for name in [".DS_Store", "._1.jnl", "1.jnl"] {
            RealDisk.open(&dir.path().join(name), Open::CreateNew).unwrap();
        }
        assert_eq!(RealDisk.list(dir.path()).unwrap(), ["1.jnl"]);
    }
}
