//! The disk space of broken transfers: kept exports (`kept`) and partial snapshots (`partial`).
//!
//! These files only save time, so they go first on a tight disk:
//!
//! - A snapshot or a backup that lacks space deletes them, if it then fits.
//! - All are deleted once less than twice the reserve is free, which is before the node limits its log (N4).
//! - A partial snapshot is deleted unless a rebalance of the whole copy would still fit beside it. The manager plans
//!   with the free space that nodes report, so it would otherwise refuse to repeat the move. On a small disk it also
//!   leaves room to compact other data, and may then wait until the files expire.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use annulus_runtime::Disk;
use annulus_types::disk::space_for_rebalance;

use super::kept::ExportSlot;
use super::partial::{FileSet, PARTIAL_PREFIX};
use super::{SnapshotDir, SnapshotStore};
use crate::snapshot::files::{MANIFEST, Manifest, file_name};

/// The maximum number of exports that a node keeps. A further one replaces the oldest.
const MAX_KEPT_EXPORTS: usize = 4;

impl SnapshotStore {
    /// Creates the directory for an incoming snapshot, and deletes the group's earlier partial one.
    pub(crate) async fn begin_partial(
        self: &Arc<Self>,
        manifest: &Manifest,
        last_index: u64,
    ) -> io::Result<SnapshotDir> {
        let number = self.partials.first_number + self.next.fetch_add(1, Ordering::Relaxed);
        let group = manifest.group;
        let outdated = self.partials.release(|other| other.group == group);
        self.remove_detached(outdated);
        let snapshot_dir = self.own_dir(&format!("{PARTIAL_PREFIX}{group}-{last_index}-{number}"));
        self.partials.begin(snapshot_dir.path.clone(), manifest.clone());
        let (disk, root, dir) = (self.disk(), self.dir.clone(), snapshot_dir.path.clone());
        let encoded = manifest.encode();
        let create = move || {
            disk.create_dir_all(&dir)?;
            let file = disk.open(&dir.join(MANIFEST), annulus_runtime::Open::CreateNew)?;
            file.write_all_at(&encoded, 0)?;
            file.sync_data()?;
            disk.sync_dir(&dir)?;
            disk.sync_dir(&root)
        };
        self.run(create).await?;
        Ok(snapshot_dir)
    }

    /// Reopens the directory of this snapshot and leaves only `files` in it. `None` if the node does not hold them all.
    pub(crate) async fn resume_partial(
        self: &Arc<Self>,
        manifest: &Manifest,
        files: &FileSet,
    ) -> io::Result<Option<SnapshotDir>> {
        let Some(path) = self.partials.resume(manifest, files) else { return Ok(None) };
        let snapshot_dir = SnapshotDir { store: Arc::clone(self), path, is_kept: false.into() };
        let paths = manifest.positions().map(|(position, entry)| {
            (snapshot_dir.path.join(file_name(entry.id)), files.contains(&position))
        });
        let (disk, paths) = (self.disk(), paths.collect::<Vec<_>>());
        let prepare = move || {
            for (path, is_reused) in paths {
                if is_reused {
                    // After a failed sync, the cache may hold data that never reached the disk.
                    disk.drop_cached(&path);
                } else if disk.exists(&path)? {
                    disk.remove_file(&path)?;
                }
            }
            Ok(())
        };
        self.run(prepare).await.inspect_err(|_| self.discard_partial(&snapshot_dir.path))?;
        Ok(Some(snapshot_dir))
    }

    /// Prevents the reuse of a partial snapshot. It is deleted as soon as it is not in use.
    pub(crate) fn discard_partial(&self, dir: &Path) {
        self.remove_detached(self.partials.discard(dir).into_iter().collect());
    }

    /// Records that `slot` has just been filled.
    pub(crate) fn register_export(&self, slot: &Arc<ExportSlot>) {
        let mut slots = self.export_slots.lock();
        slots.retain(|other| {
            other.upgrade().is_some_and(|other| !Arc::ptr_eq(&other, slot) && !other.is_empty())
        });
        slots.push_back(Arc::downgrade(slot));
        if slots.len() > MAX_KEPT_EXPORTS
            && let Some(oldest) = slots.pop_front().and_then(|oldest| oldest.upgrade())
        {
            drop(oldest.release());
        }
    }

    fn export_slots(&self) -> Vec<Arc<ExportSlot>> {
        self.export_slots.lock().iter().filter_map(Weak::upgrade).collect()
    }

    fn kept_bytes(&self, except: Option<&Manifest>) -> u64 {
        let exports: u64 = self.export_slots().iter().map(|slot| slot.idle_bytes()).sum();
        exports + self.partials.idle_bytes(except)
    }

    /// Deletes the files of broken transfers if that raises `free` to `needed`, except for one partial snapshot.
    /// Returns the free space.
    pub(crate) async fn make_room(
        &self,
        free: u64,
        needed: u64,
        except: Option<&Manifest>,
    ) -> io::Result<u64> {
        if free >= needed || free.saturating_add(self.kept_bytes(except)) < needed {
            return Ok(free);
        }
        self.release_kept(true, |manifest| Some(manifest) != except).await?;
        Ok(self.space().await?.free)
    }

    /// Deletes the partial snapshots that have expired, and the files of broken transfers that crowd the disk.
    pub(crate) async fn sweep_kept(&self) -> io::Result<()> {
        if self.kept_bytes(None) == 0 {
            return Ok(());
        }
        // The query fails on a disk that is too full for the snapshot directory.
        let free = self.space().await.map_or(0, |space| space.free);
        let incoming = self.space_for_incoming();
        let is_tight = free < self.tight_bytes() + incoming;
        let free = free.saturating_sub(incoming);
        let reserve = self.reserve_bytes();
        let is_in_the_way = |manifest: &Manifest| {
            free < space_for_rebalance(manifest.bytes(), reserve, self.is_engine_crash_safe)
        };
        self.release_kept(is_tight, is_in_the_way).await
    }

    async fn release_kept(
        &self,
        includes_exports: bool,
        is_unwanted: impl Fn(&Manifest) -> bool,
    ) -> io::Result<()> {
        let mut dirs = self.partials.release(is_unwanted);
        if includes_exports {
            for files in self.export_slots().iter().filter_map(|slot| slot.release()) {
                // The deletion on drop would not be finished when the caller measures the disk.
                files.snapshot_dir().keep();
                dirs.push(files.snapshot_dir().path.clone());
            }
        }
        if dirs.is_empty() {
            return Ok(());
        }
        tracing::info!(
            count = dirs.len(),
            "deleting the files of interrupted snapshot transfers, which have expired or lack disk space"
        );
        let disk = self.disk();
        self.run(move || {
            remove_dirs(disk.as_ref(), dirs);
            Ok(())
        })
        .await
    }

    pub(super) fn remove_detached(&self, dirs: Vec<PathBuf>) {
        if !dirs.is_empty() {
            let disk = self.disk();
            self.blocking.run_detached(move || remove_dirs(disk.as_ref(), dirs));
        }
    }
}

/// Blocks on the disk.
pub(super) fn remove_dirs(disk: &dyn Disk, dirs: Vec<PathBuf>) {
    for dir in dirs {
        match disk.remove_dir_all(&dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                // The next startup finds it.
                tracing::info!(folder = %dir.display(), %error, "cannot remove snapshot directory");
            }
            Ok(()) | Err(_) => {}
        }
    }
}
