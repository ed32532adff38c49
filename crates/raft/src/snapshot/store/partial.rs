//! Partly received snapshots, whose complete files a retry need not send again.
//!
//! ```text
//! partial-<group>-<index>-<n>/      the manifest, written first, and the files that have arrived
//! ```
//!
//! A partial snapshot is *in use* from its header until it is installed. If its [`SnapshotDir`] is dropped before that,
//! the directory stays and becomes *idle*. It belongs to its group and not to a replica, so a move that was rolled back
//! and planned again continues it too.
//!
//! # Invariants
//!
//! - Files are reused only under an identical manifest, which has the last entry and every file's checksum.
//! - The list of complete files is only a hint. The receiver reads every file back before the installation.
//! - A node has at most [`MAX_IDLE`] idle snapshots, one per group, each for [`KEEP_PERIOD`] after its last probe.
//!
//! # Failure
//!
//! A start keeps the directories that have a valid manifest, and takes a file of the right length for complete. Only
//! the manifest is synced, so a power failure costs the files that had not reached the disk. Releases up to 0.1.7
//! delete these directories at startup, like any temporary snapshot.
//!
//! [`SnapshotDir`]: super::SnapshotDir

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use annulus_runtime::Disk;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::kept::KEEP_PERIOD;
use crate::snapshot::files::{FileReader, Manifest};

pub(crate) const PARTIAL_PREFIX: &str = "partial-";
const MAX_IDLE: usize = 4;

/// Positions in a manifest's list of files.
pub(crate) type FileSet = BTreeSet<u32>;

#[derive(Debug)]
struct Partial {
    manifest: Manifest,
    complete: FileSet,
    /// When the snapshot expires; `None` while it is in use.
    idle_until: Option<Instant>,
}

/// The partial snapshots of a node, by directory. The methods return the directories that the caller must delete.
#[derive(Debug, Default)]
pub(crate) struct Partials {
    /// Above the number of every inherited directory, so that no name is used twice.
    pub(super) first_number: u64,
    dirs: Mutex<BTreeMap<PathBuf, Partial>>,
}

impl Partials {
    /// Loads the directories that an earlier process has left in `root`. Blocks on the disk.
    pub(super) fn inherit(disk: &dyn Disk, root: &Path) -> (Self, Vec<PathBuf>) {
        let mut partials = Self::default();
        let mut unwanted = Vec::new();
        // The directory is missing on a new node. `SnapshotStore::open` logs any other failure to list it.
        let names = disk.list(root).unwrap_or_default();
        for name in names.iter().filter(|name| name.starts_with(PARTIAL_PREFIX)) {
            let number = name.rsplit('-').next().and_then(|number| number.parse::<u32>().ok());
            partials.first_number = partials.first_number.max(u64::from(number.unwrap_or(0)) + 1);
            let dir = root.join(name);
            match Partial::load(disk, &dir) {
                Ok(partial) => {
                    partials.dirs.get_mut().insert(dir.clone(), partial);
                    unwanted.extend(partials.suspend(dir));
                }
                Err(_) => unwanted.push(dir),
            }
        }
        (partials, unwanted)
    }

    /// The complete files of this snapshot, or `None` while it is in use. Asking postpones their expiry, because a
    /// retry may have to wait for other transfers.
    pub(crate) fn held(&self, manifest: &Manifest) -> Option<FileSet> {
        let mut dirs = self.dirs.lock();
        let Some(partial) = dirs.values_mut().find(|partial| partial.manifest == *manifest) else {
            return Some(FileSet::new());
        };
        *partial.idle_until.as_mut()? = Instant::now() + KEEP_PERIOD;
        Some(partial.complete.clone())
    }

    /// Registers a new directory as in use.
    pub(super) fn begin(&self, dir: PathBuf, manifest: Manifest) {
        let partial = Partial { manifest, complete: FileSet::new(), idle_until: None };
        let previous = self.dirs.lock().insert(dir, partial);
        assert!(previous.is_none(), "the name of a partial snapshot was used twice");
    }

    /// Puts this snapshot into use again with only `files`, if it is idle and has them all.
    pub(super) fn resume(&self, manifest: &Manifest, files: &FileSet) -> Option<PathBuf> {
        let mut dirs = self.dirs.lock();
        let (dir, partial) = dirs.iter_mut().find(|(_, partial)| partial.manifest == *manifest)?;
        if partial.idle_until.is_none() || !files.is_subset(&partial.complete) {
            return None;
        }
        partial.idle_until = None;
        partial.complete.clone_from(files);
        Some(dir.clone())
    }

    pub(crate) fn set_complete(&self, dir: &Path, file: u32, is_complete: bool) {
        let mut dirs = self.dirs.lock();
        let Some(partial) = dirs.get_mut(dir) else { return };
        if is_complete {
            partial.complete.insert(file);
        } else {
            partial.complete.remove(&file);
        }
    }

    /// Ends the use of any snapshot directory. It stays only if it is a partial snapshot with a complete file.
    pub(super) fn suspend(&self, dir: PathBuf) -> Vec<PathBuf> {
        let mut dirs = self.dirs.lock();
        let Some(mut partial) = dirs.remove(&dir) else { return vec![dir] };
        if partial.complete.is_empty() {
            return vec![dir];
        }
        let group = partial.manifest.group;
        let mut unwanted = take_idle(&mut dirs, |other| other.manifest.group == group);
        let idle = dirs.iter().filter_map(|(dir, other)| Some((other.idle_until?, dir.clone())));
        let mut idle: BTreeSet<(Instant, PathBuf)> = idle.collect();
        while idle.len() >= MAX_IDLE
            && let Some((_, oldest)) = idle.pop_first()
        {
            dirs.remove(&oldest);
            unwanted.push(oldest);
        }
        partial.idle_until = Some(Instant::now() + KEEP_PERIOD);
        dirs.insert(dir, partial);
        unwanted
    }

    /// Gives up a snapshot. If it is in use, its owner deletes it.
    pub(super) fn discard(&self, dir: &Path) -> Option<PathBuf> {
        let partial = self.dirs.lock().remove(dir)?;
        partial.idle_until.map(|_| dir.to_owned())
    }

    /// Gives up the idle snapshots that have expired, and those that `is_unwanted` selects.
    pub(super) fn release(&self, is_unwanted: impl Fn(&Manifest) -> bool) -> Vec<PathBuf> {
        let now = Some(Instant::now());
        take_idle(&mut self.dirs.lock(), |idle| {
            idle.idle_until <= now || is_unwanted(&idle.manifest)
        })
    }

    /// The size of the complete files of the idle snapshots, other than `except`.
    pub(super) fn idle_bytes(&self, except: Option<&Manifest>) -> u64 {
        let dirs = self.dirs.lock();
        let idle = dirs.values().filter(|partial| partial.idle_until.is_some());
        let others = idle.filter(|partial| Some(&partial.manifest) != except);
        others.map(|partial| partial.manifest.bytes_of(&partial.complete)).sum()
    }
}

fn take_idle(
    dirs: &mut BTreeMap<PathBuf, Partial>,
    is_unwanted: impl Fn(&Partial) -> bool,
) -> Vec<PathBuf> {
    let taken =
        dirs.extract_if(.., |_, partial| partial.idle_until.is_some() && is_unwanted(partial));
    taken.map(|(dir, _)| dir).collect()
}

impl Partial {
    fn load(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let manifest = Manifest::load(disk, dir)?;
        let whole =
            manifest.positions().filter(|(_, entry)| FileReader::open(disk, dir, *entry).is_ok());
        let complete = whole.map(|(position, _)| position).collect();
        Ok(Self { manifest, complete, idle_until: None })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_types::GroupId;

    use super::*;
    use crate::snapshot::files::FileEntry;
    use crate::types::group_state::GroupState;

    fn manifest(group: u64, crc: u32) -> Manifest {
        let files =
            vec![FileEntry { id: 1, bytes: 10, crc: 0 }, FileEntry { id: 2, bytes: 20, crc }];
        Manifest { group: GroupId(group), state: GroupState::default(), files }
    }

    /// Receives the first file of a snapshot into `dir`, and returns the directories to delete.
    fn interrupt(partials: &Partials, dir: &str, manifest: Manifest) -> Vec<PathBuf> {
        partials.begin(dir.into(), manifest);
        partials.set_complete(Path::new(dir), 0, true);
        partials.suspend(dir.into())
    }

    #[tokio::test(start_paused = true)]
    async fn files_are_reused_only_under_an_identical_manifest_and_by_one_transfer() {
        let (partials, first) = (Partials::default(), FileSet::from([0]));
        interrupt(&partials, "a", manifest(1, 7));
        let mut later = manifest(1, 7);
        later.state.group_time_ms += 1;
        for other in [manifest(1, 8), manifest(2, 7), later] {
            assert_eq!(partials.held(&other), Some(FileSet::new()), "{other:?}");
            assert_eq!(partials.resume(&other, &first), None, "{other:?}");
        }
        let same = manifest(1, 7);
        assert_eq!(partials.held(&same), Some(first.clone()));
        assert_eq!(partials.resume(&same, &[0, 1].into()), None, "the second file is missing");
        assert_eq!(partials.resume(&same, &first), Some("a".into()));
        assert_eq!(partials.held(&same), None);
        assert_eq!(partials.resume(&same, &first), None, "it is in use");
        assert!(partials.release(|_| true).is_empty(), "it is in use");
    }

    #[tokio::test(start_paused = true)]
    async fn files_stay_while_their_sender_waits_for_its_turn() {
        let partials = Partials::default();
        interrupt(&partials, "a", manifest(1, 0));
        for _ in 0..3 {
            tokio::time::advance(KEEP_PERIOD / 2).await;
            assert!(partials.release(|_| false).is_empty());
            assert_eq!(partials.held(&manifest(1, 0)), Some(FileSet::from([0])));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_snapshots_are_bounded_in_number_and_time() {
        let partials = Partials::default();
        for (group, dir) in (1..).zip(["a", "b", "c", "d"]) {
            assert!(interrupt(&partials, dir, manifest(group, 0)).is_empty());
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(interrupt(&partials, "e", manifest(3, 1)), [Path::new("c")], "one per group");
        assert_eq!(interrupt(&partials, "f", manifest(5, 0)), [Path::new("a")], "the oldest goes");
        assert_eq!(partials.idle_bytes(None), 40);
        assert!(partials.release(|_| false).is_empty());
        tokio::time::advance(KEEP_PERIOD).await;
        assert_eq!(partials.release(|_| false).len(), MAX_IDLE);
    }
}
