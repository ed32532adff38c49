//! Frees the space of deleted tables and journals gradually.
//!
//! A flush lets fjall delete all replaced tables and flushed journals at once. On a file system that discards freed
//! blocks, this stalls reads and WAL syncs for about a millisecond per megabyte. Deleting an open file frees nothing,
//! so the files are opened before the flush and truncated in steps afterwards.
//!
//! Invariant: only a file without any link is truncated, and a journal only once its deletion is durable. fjall unlinks
//! a table after its last reader has finished. After an error, closing the file frees the rest.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use ::fjall::{AbstractTree as _, Keyspace};
use annulus_runtime::{Disk as _, RealDisk};

use super::journal;

/// Limits the file descriptors in use. Further files are freed at once.
const MAX_FILES: usize = 16;
/// Limits the flushes whose files are held. Those of further flushes are freed at once.
const MAX_THREADS: usize = 2;
/// With less free space, files are freed at once, because the next compaction may need their room.
const MIN_FREE_BYTES: u64 = 2 << 30;
const STEP_BYTES: u64 = 2 << 20;
const STEP_PAUSE: Duration = Duration::from_millis(8);
/// fjall deletes a journal on its own thread, shortly after the flush.
const DELETION_DELAY: Duration = Duration::from_millis(200);

/// The table files that compactions are writing, or have replaced but not yet deleted.
pub(super) fn replaced_files(keyspace: &Keyspace) -> Vec<PathBuf> {
    let dir = keyspace.path().join("tables");
    let mut names: BTreeSet<String> = RealDisk.list(&dir).into_iter().flatten().collect();
    for table in keyspace.tree.current_version().iter_tables() {
        names.remove(&table.id().to_string());
    }
    names.iter().map(|name| dir.join(name)).collect()
}

pub(super) fn replaced_bytes(keyspace: &Keyspace) -> u64 {
    let files = replaced_files(keyspace);
    files.iter().filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum()
}

/// Each of its threads holds a reference.
#[derive(Default)]
pub(super) struct Shrinker(Arc<()>);

impl Shrinker {
    /// Runs `flush`, and frees the files that it deletes in the background, within seconds.
    pub(super) fn during<T>(
        &self,
        dir: &Path,
        keyspace: &Keyspace,
        flush: impl FnOnce() -> T,
    ) -> T {
        let has_room = RealDisk.space(dir).is_ok_and(|space| space.free >= MIN_FREE_BYTES);
        if !has_room || Arc::strong_count(&self.0) > MAX_THREADS {
            return flush();
        }
        let names = RealDisk.list(dir).into_iter().flatten();
        let journals = names.filter(|name| name.ends_with(journal::SUFFIX));
        let paths = journals.map(|name| dir.join(name)).chain(replaced_files(keyspace));
        let (held, counted, dir) = (HeldFiles::open(paths), Arc::clone(&self.0), dir.to_owned());
        let flushed = flush();
        let shrink = move || {
            let _counted = counted;
            thread::sleep(DELETION_DELAY);
            if let Err(error) = held.shrink(&dir, || thread::sleep(STEP_PAUSE)) {
                tracing::debug!(%error, "could not free a deleted file gradually");
            }
        };
        // Without a thread, the files are closed here.
        let _ = thread::Builder::new().name("engine shrink".to_owned()).spawn(shrink);
        flushed
    }
}

struct HeldFiles(Vec<File>);

impl HeldFiles {
    fn open(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        let open = |path| OpenOptions::new().write(true).open(path).ok();
        // A file system that counts no links would make a live file look deleted.
        let is_linked = |file: &File| file.metadata().is_ok_and(|metadata| metadata.nlink() > 0);
        Self(paths.into_iter().filter_map(open).filter(is_linked).take(MAX_FILES).collect())
    }

    /// Shrinks the files that have been deleted, and calls `pause` before each step. `dir` has the journals.
    fn shrink(mut self, dir: &Path, mut pause: impl FnMut()) -> io::Result<()> {
        self.0.retain(|file| file.metadata().is_ok_and(|metadata| metadata.nlink() == 0));
        if !self.0.is_empty() {
            // A power loss must not bring back a truncated journal.
            RealDisk.sync_dir(dir)?;
        }
        for file in self.0 {
            let mut left = file.metadata()?.len();
            while left > 0 {
                pause();
                left = left.saturating_sub(STEP_BYTES);
                file.set_len(left)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::Open;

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
        let (held, mut lengths) = (HeldFiles::open(paths.clone()), Vec::new());
        RealDisk.remove_file(&paths[0]).unwrap();
        RealDisk.remove_file(&paths[1]).unwrap();
        held.shrink(dir.path(), || lengths.push(files[0].len().unwrap())).unwrap();
        assert_eq!(lengths, [STEP_BYTES + 1, 1]);
        assert_eq!(files.map(|file| file.len().unwrap()), [0, STEP_BYTES + 1, STEP_BYTES + 1]);
    }
}
