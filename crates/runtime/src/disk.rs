//! The disk seam: files and folders, as small object-safe traits.
//!
//! Every implementation guarantees:
//! - a write that returned is visible to later reads of the same process;
//! - it survives a crash of the machine only after [`DiskFile::sync_data`] returned `Ok`;
//! - a created, renamed or removed name survives only after [`Disk::sync_dir`] of its folder;
//! - after a failed sync nothing is known about what is on disk, and a second sync proves nothing:
//!   the caller must stop.
//!
//! Every call may block on the device; callers run on threads of their own.

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An open file. Offsets and lengths in bytes.
pub trait DiskFile: Send + Sync + Debug {
    /// Fills `buf` from `offset`; an error of kind `UnexpectedEof` when the file ends before.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `data` at `offset`, extending the file when needed.
    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()>;
    /// Makes all earlier writes of this file, and its length, survive a power cut.
    fn sync_data(&self) -> io::Result<()>;
    /// The length of the file.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file holds nothing.
    fn is_empty(&self) -> io::Result<bool> {
        self.len().map(|len| len == 0)
    }
}

/// How [`Disk::open`] treats a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// Must exist; reading only.
    Read,
    /// Must exist; reading and writing.
    Write,
    /// Must not exist; reading and writing.
    CreateNew,
}

/// Held for the life of the process that owns a folder; dropping it lets go.
pub trait DiskLock: Send + Sync + Debug {}

/// A disk. Paths are used as given; folders are never created implicitly.
pub trait Disk: Send + Sync + Debug {
    /// Opens a file.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates a folder and its missing parents.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// The names in a folder, sorted. Hidden files, which only other programs create, may be left out.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Whether the path names a file or folder.
    fn exists(&self, path: &Path) -> io::Result<bool>;
    /// Renames; an existing target file is replaced.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a folder with all that it holds.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Makes the names in a folder survive a power cut.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Takes the exclusive lock of a folder; an error of kind `WouldBlock` when another process
    /// holds it.
    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DiskLock>>;
    /// Bytes of the device that are free, and its size.
    fn space(&self, dir: &Path) -> io::Result<Space>;
    /// A hint that the first `bytes` of a file will be read soon. Does not wait for them.
    fn read_ahead(&self, _path: &Path, _bytes: u64) {}
    /// A hint that the next reads of a synced file should reach the device.
    fn drop_cached(&self, _path: &Path) {}
}

/// Room on a device, bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Free for this process.
    pub free: u64,
    /// In all.
    pub total: u64,
}

/// Reads a whole file of at most `limit` bytes.
///
/// # Errors
/// As the disk says, or `InvalidData` when the file is longer than `limit`.
pub fn read_file(disk: &dyn Disk, path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let file = disk.open(path, Open::Read)?;
    let len = file.len()?;
    if len > limit {
        let message = format!("{} has {len} bytes, limit {limit}", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let mut data = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    file.read_exact_at(&mut data, 0)?;
    Ok(data)
}

/// Replaces the file `dir/name` by `data` so that a power cut leaves the old content or the new
/// one, whole. Both the file and its name are durable on return.
///
/// # Errors
/// As the disk says; the old content is then still in place, or the new one whole.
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

/// Makes a folder, and those above it that are missing, so that a power cut does not take them away again.
///
/// # Errors
/// As the disk says.
pub fn create_folder(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.create_dir_all(dir)?;
    // Also those that were there: perhaps they were made by a process that ended before its sync.
    for folder in dir.ancestors().filter(|folder| !folder.as_os_str().is_empty()) {
        let above = folder.parent().unwrap_or(folder);
        let above = if above.as_os_str().is_empty() { Path::new(".") } else { above };
        match disk.sync_dir(above) {
            // Somebody else's folder, or a file system that has no such sync.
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

/// A disk of the operating system.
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

#[expect(clippy::disallowed_methods, reason = "this is the seam that the ban points to")]
impl Disk for RealDisk {
    #[cfg(target_os = "linux")]
    fn read_ahead(&self, path: &Path, bytes: u64) {
        use rustix::fs::{Advice, fadvise};
        if let Ok(file) = std::fs::File::open(path) {
            // The read itself reports what is wrong.
            let _ = fadvise(file, 0, std::num::NonZero::new(bytes), Advice::WillNeed);
        }
    }

    #[cfg(target_os = "linux")]
    fn drop_cached(&self, path: &Path) {
        if let Ok(file) = std::fs::File::open(path) {
            let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
        }
    }

    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let file = std::fs::OpenOptions::new()
            .read(true)
            .write(how != Open::Read)
            .create_new(how == Open::CreateNew)
            .open(path)?;
        Ok(Arc::new(RealFile(file)))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        std::fs::create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            // Our names are ASCII and never hidden. Others, such as the Finder's `.DS_Store`, must not pass for data.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_files_are_not_listed() {
        let dir = tempfile::tempdir().unwrap();
        for name in [".DS_Store", "._1.jnl", "1.jnl"] {
            RealDisk.open(&dir.path().join(name), Open::CreateNew).unwrap();
        }
        assert_eq!(RealDisk.list(dir.path()).unwrap(), ["1.jnl"]);
    }
}
