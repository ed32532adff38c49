//! Retained snapshots, from which a lost engine is rebuilt together with the log (E1).
//!
//! After installing a snapshot, a replica has no log entries below it. Because the engine may lose data, the snapshot
//! files are retained next to the temporary ones:
//!
//! ```text
//! kept-<group>-<replica>-<n>/      a normal snapshot; the highest n of a replica is the current one
//! ```
//!
//! `install`, `rebuild`, `host::checkpointer` and `host::log_purge` use this module.
//!
//! # Invariants
//!
//! - A directory gets its retained name by one rename, after its files and then its manifest are durable. So a power
//!   failure leaves either the old or the new snapshot, complete.
//! - The old directory is removed only after this process has made the new name durable; a name that is merely visible
//!   may still be lost.
//! - At startup, retained snapshots are removed only for replicas that the log does not know.
//!
//! # Failure
//!
//! If a sync fails, the files are not retained and the caller gets the error. A crash between the rename and the
//! removal leaves both directories. The newer one is used, and the older one is removed with the next retained
//! snapshot.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use annulus_runtime::{Disk, Open};
use annulus_types::{GroupId, ReplicaId};
use annulus_wal::StreamId;

use super::files::{MANIFEST, Manifest, StoredSnapshot, file_name, invalid, verify};
use super::store::partial::PARTIAL_PREFIX;
use super::store::{CUT_PREFIX, SnapshotStore};

const RETAINED_PREFIX: &str = "kept-";
/// Retained snapshots are in the way once less than this multiple of their size is free, beyond twice the reserve.
const SPARE_FACTOR: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RetainedName {
    pub(super) stream: StreamId,
    /// Increases with each snapshot that the replica retains.
    number: u64,
}

impl fmt::Display for RetainedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{RETAINED_PREFIX}{}-{}-{}", self.stream.group, self.stream.replica, self.number)
    }
}

impl RetainedName {
    fn parse(name: &str) -> Option<Self> {
        let mut numbers =
            name.strip_prefix(RETAINED_PREFIX)?.split('-').map(|part| part.parse::<u64>().ok());
        let (group, replica) = (GroupId(numbers.next()??), ReplicaId(numbers.next()??));
        let retained = Self { stream: StreamId { group, replica }, number: numbers.next()?? };
        // Accept only the canonical spelling: no suffix, sign or leading zeros.
        (retained.to_string() == name).then_some(retained)
    }

    /// The replica's current retained snapshot.
    fn newest(names: &[String], stream: StreamId) -> Option<Self> {
        let retained = names.iter().filter_map(|name| Self::parse(name));
        retained.filter(|retained| retained.stream == stream).max()
    }

    fn next(names: &[String], stream: StreamId) -> Self {
        let newest = Self::newest(names, stream);
        Self { stream, number: newest.map_or(1, |retained| retained.number.saturating_add(1)) }
    }
}

/// Syncs a snapshot's files in place.
pub(crate) async fn sync(snapshot: &StoredSnapshot) -> io::Result<()> {
    let (store, dir) = (snapshot.snapshot_dir().store(), snapshot.snapshot_dir().path().to_owned());
    let (disk, manifest) = (store.disk(), snapshot.manifest().clone());
    store.run(move || sync_files(disk.as_ref(), &dir, &manifest)).await
}

/// Durably makes a snapshot the replica's retained one. Call [`sync`] first. This renames the directory, so the
/// snapshot must not be in use or sent afterwards.
pub(crate) async fn retain(snapshot: &StoredSnapshot, stream: StreamId) -> io::Result<()> {
    let store = snapshot.snapshot_dir().store();
    let (disk, root) = (store.disk(), store.dir().to_owned());
    let dir = snapshot.snapshot_dir().path().to_owned();
    store.discard_partial(&dir);
    store.run(move || retain_dir(disk.as_ref(), &root, &dir, stream)).await
}

/// Removes the retained snapshots that end at or before their replica's index in `covered`, if the disk is tight.
pub(crate) async fn release_if_tight(
    store: &SnapshotStore,
    covered: BTreeMap<StreamId, u64>,
) -> io::Result<()> {
    let disk = store.disk();
    let root = store.dir().to_owned();
    let tight_bytes = store.tight_bytes();
    let release = move || {
        let mut needless = Vec::new();
        let mut bytes = 0;
        for name in disk.list(&root)? {
            if let Some(retained) = RetainedName::parse(&name)
                && let Some(index) = covered.get(&retained.stream)
                && let Ok(manifest) = Manifest::load(disk.as_ref(), &root.join(name))
                && manifest.last().is_ok_and(|last| last.index <= *index)
            {
                needless.push(retained);
                bytes += manifest.bytes();
            }
        }
        if bytes > 0 && disk.space(&root)?.free < tight_bytes + SPARE_FACTOR * bytes {
            clear(disk.as_ref(), &root, |name| name.is_none_or(|name| !needless.contains(&name)));
        }
        Ok(())
    };
    store.run(release).await
}

fn sync_files(disk: &dyn Disk, dir: &Path, manifest: &Manifest) -> io::Result<()> {
    for entry in &manifest.files {
        disk.open(&dir.join(file_name(entry.id)), Open::Write)?.sync_data()?;
    }
    disk.open(&dir.join(MANIFEST), Open::Write)?.sync_data()?;
    disk.sync_dir(dir)?;
    if Manifest::load(disk, dir)? != *manifest {
        return Err(invalid("snapshot manifest on disk differs from the one written"));
    }
    Ok(())
}

fn retain_dir(disk: &dyn Disk, root: &Path, dir: &Path, stream: StreamId) -> io::Result<()> {
    let retained = RetainedName::next(&disk.list(root)?, stream);
    disk.rename(dir, &root.join(retained.to_string()))?;
    sync_root(disk, root)?;
    clear(disk, root, |other| {
        other.is_none_or(|other| other.stream != stream || other == retained)
    });
    Ok(())
}

fn sync_root(disk: &dyn Disk, root: &Path) -> io::Result<()> {
    disk.sync_dir(root)?;
    // Also sync the parent, because the snapshot root directory may be new.
    match root.parent() {
        Some(parent) if parent.as_os_str().is_empty() => disk.sync_dir(Path::new(".")),
        Some(parent) => disk.sync_dir(parent),
        None => Ok(()),
    }
}

/// Verifies the synced snapshot in `dir`, bypassing the page cache where the platform allows it.
pub(super) async fn read_back(store: &SnapshotStore, dir: &Path) -> io::Result<Manifest> {
    let (disk, path) = (store.disk(), dir.to_owned());
    let load = move || {
        for name in disk.list(&path)? {
            disk.drop_cached(&path.join(name));
        }
        Manifest::load(disk.as_ref(), &path)
    };
    let manifest = store.run(load).await?;
    verify(store, dir, &manifest).await?;
    Ok(manifest)
}

/// Verifies a replica's retained snapshot and returns its last index, or 0 if there is none.
pub(crate) async fn verified_index(store: &SnapshotStore, stream: StreamId) -> io::Result<u64> {
    let (disk, root) = (store.disk(), store.dir().to_owned());
    let locate = move || {
        let dir = find(disk.as_ref(), &root, stream)?;
        if dir.is_some() {
            // An earlier process may have been killed between the rename and its sync.
            sync_root(disk.as_ref(), &root)?;
        }
        Ok(dir)
    };
    let Some(dir) = store.run(locate).await? else { return Ok(0) };
    Ok(read_back(store, &dir).await?.last().map_err(invalid)?.index)
}

/// The directory of the replica's retained snapshot, if any. Blocks on the disk.
pub(super) fn find(disk: &dyn Disk, root: &Path, stream: StreamId) -> io::Result<Option<PathBuf>> {
    let newest = RetainedName::newest(&list(disk, root)?, stream);
    Ok(newest.map(|retained| root.join(retained.to_string())))
}

/// Removes the directories in `root` that `should_keep` rejects; it gets `None` for temporary snapshots. Those of
/// backups and partial snapshots stay. Blocks on the disk. Failures only waste space and are logged.
pub(super) fn clear(
    disk: &dyn Disk,
    root: &Path,
    should_keep: impl Fn(Option<RetainedName>) -> bool,
) {
    let names = list(disk, root).unwrap_or_else(|error| {
        tracing::warn!(folder = %root.display(), %error, "cannot list old snapshots");
        Vec::new()
    });
    let stays = |name: &str| name.starts_with(CUT_PREFIX) || name.starts_with(PARTIAL_PREFIX);
    let snapshots = names.iter().filter(|name| !stays(name));
    for name in snapshots.filter(|name| !should_keep(RetainedName::parse(name))) {
        let dir = root.join(name);
        if let Err(error) = disk.remove_dir_all(&dir) {
            tracing::warn!(folder = %dir.display(), %error, "cannot remove old snapshot");
        }
    }
}

fn list(disk: &dyn Disk, root: &Path) -> io::Result<Vec<String>> {
    if disk.exists(root)? { disk.list(root) } else { Ok(Vec::new()) }
}

#[cfg(test)]
mod tests;
