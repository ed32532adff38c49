//! Frees the space of deleted table files gradually.
//!
//! fjall deletes all replaced tables at once, under a lock that readers take. On a file system that discards freed
//! blocks, this stalls reads and WAL syncs for about a millisecond per megabyte. Deleting an open file frees nothing,
//! so the files are opened first and truncated in steps afterwards.
//!
//! Invariant: only a file without any link is truncated. fjall unlinks a table after its last reader has finished.
//! After an error, closing the file frees the rest.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// Limits the file descriptors in use. Further files are freed at once.
const MAX_FILES: usize = 32;
const STEP_BYTES: u64 = 2 << 20;

pub(super) struct HeldFiles(Vec<File>);

impl HeldFiles {
    pub(super) fn open(paths: &[PathBuf]) -> Self {
        let files = paths.iter().filter_map(|path| OpenOptions::new().write(true).open(path).ok());
        Self(files.take(MAX_FILES).collect())
    }

    /// Shrinks the files that have been deleted. Calls `pause` before each step, and stops if it returns false.
    pub(super) fn shrink(self, mut pause: impl FnMut() -> bool) -> io::Result<()> {
        for file in self.0 {
            let metadata = file.metadata()?;
            let mut left = if metadata.nlink() == 0 { metadata.len() } else { 0 };
            while left > 0 && pause() {
                left = left.saturating_sub(STEP_BYTES);
                file.set_len(left)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::{Disk as _, Open, RealDisk};

    use super::*;

    #[test]
    fn only_files_without_a_link_are_shrunk() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["deleted", "linked", "live"].map(|name| dir.path().join(name));
        let files = paths.each_ref().map(|path| RealDisk.open(path, Open::CreateNew).unwrap());
        for file in &files {
            file.write_all_at(b"x", STEP_BYTES).unwrap();
        }
        std::fs::hard_link(&paths[1], dir.path().join("copy")).unwrap();
        let (held, mut lengths) = (HeldFiles::open(&paths), Vec::new());
        RealDisk.remove_file(&paths[0]).unwrap();
        RealDisk.remove_file(&paths[1]).unwrap();
        let pause = || {
            lengths.push(files[0].len().unwrap());
            true
        };
        held.shrink(pause).unwrap();
        assert_eq!(lengths, [STEP_BYTES + 1, 1]);
        assert_eq!(files.map(|file| file.len().unwrap()), [0, STEP_BYTES + 1, STEP_BYTES + 1]);
    }
}
