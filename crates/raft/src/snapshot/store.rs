//! The node's snapshot directory: naming, concurrency limits and blocking disk access.
//!
//! Snapshots that are being sent or received are temporary and not durable. A start deletes the leftovers, except for
//! partly received ones (`partial`). Installed snapshots are retained (`retained`), and are deleted at startup only if
//! the log no longer knows their replica. The files of backups are here too, and `cut` deletes their leftovers.
//!
//! # Invariants
//!
//! - At most two groups hold engine views for a snapshot, at most two for a digest, and at most two snapshots are being
//!   received (E2). At most two backups hold views. Each peer node is sent one snapshot at a time.
//! - A [`SnapshotDir`] is deleted when it is dropped, unless it was kept or renamed, or is a partial snapshot. A
//!   process never reuses a name, so a new snapshot cannot disturb the transfer of an older one.
//! - Disk access never blocks a runtime thread: see [`SnapshotStore::run`].

pub(crate) mod kept;
pub(crate) mod partial;
mod resume;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_runtime::disk::Space;
use annulus_runtime::{Blocking, Disk};
use annulus_types::disk::{NO_ROOM_REMEDY, space_for_copies};
use annulus_types::{DiskReserve, GroupId, NodeId};
use annulus_wal::StreamId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use self::kept::ExportSlot;
use self::partial::Partials;
use super::activity::Activity;
use super::pacer::Pacer;
use super::retained;
use super::throttle::Throttle;

/// The maximum number of groups that hold engine views open for a snapshot at once (E2).
const MAX_SNAPSHOT_VIEWS: usize = 2;
const MAX_RECEIVES: usize = 2;
/// The maximum number of groups that compute a digest at once (E5).
const MAX_DIGESTS: usize = 2;
/// The maximum number of backups that hold engine views at once, each of all groups that this node leads.
const MAX_CUTS: usize = 2;
/// How long a group keeps its precedence for a send permit. openraft retries five times a second.
const PRECEDENCE_PERIOD: Duration = Duration::from_secs(2);
/// Starts the name of a directory with the files of a backup.
pub(super) const CUT_PREFIX: &str = "backup-";

/// Manages the snapshots of all groups on a node.
pub(crate) struct SnapshotStore {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    blocking: Blocking,
    views: Arc<Semaphore>,
    receptions: Arc<Semaphore>,
    digests: Arc<Semaphore>,
    cuts: Arc<Semaphore>,
    /// One send permit per receiving node.
    turns: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
    /// Until when each node's permit is reserved for the retry of a broken transfer.
    precedence: Mutex<BTreeMap<NodeId, Instant>>,
    /// The replicas that may have a kept export, oldest first.
    export_slots: Mutex<VecDeque<Weak<ExportSlot>>>,
    pub(crate) partials: Partials,
    pub(crate) throttle: Throttle,
    pub(crate) pacer: Arc<Pacer>,
    pub(crate) activity: Activity,
    pub(crate) is_engine_crash_safe: bool,
    /// The node's disk reserve (N4).
    reserve_bytes: AtomicU64,
    /// The total size of the snapshots that are being received or installed.
    incoming_bytes: AtomicU64,
    /// Distinguishes directories of the same group and entry.
    next: AtomicU64,
    /// For tests: whether to flip a bit in the next snapshot chunk sent.
    #[cfg(test)]
    corrupt_next: AtomicBool,
}

impl SnapshotStore {
    /// Opens the store and deletes leftover temporary snapshots, ignoring failures. `rate` configures the [`Throttle`].
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        blocking: Blocking,
        rate: u64,
        is_engine_crash_safe: bool,
    ) -> Arc<Self> {
        retained::clear(disk.as_ref(), &dir, |retained| retained.is_some());
        let (partials, mut unwanted) = Partials::inherit(disk.as_ref(), &dir);
        if partials.idle_bytes(None) > 0 {
            // The replicas need space to open, and the reserve is not known yet.
            let free = disk.space(&dir).map_or(0, |space| space.free);
            let needed = |bytes| space_for_copies(bytes, is_engine_crash_safe);
            unwanted.extend(partials.release(|manifest| free < needed(manifest.bytes())));
        }
        resume::remove_dirs(disk.as_ref(), unwanted);
        Arc::new(Self {
            disk,
            dir,
            blocking,
            views: Arc::new(Semaphore::new(MAX_SNAPSHOT_VIEWS)),
            receptions: Arc::new(Semaphore::new(MAX_RECEIVES)),
            digests: Arc::new(Semaphore::new(MAX_DIGESTS)),
            cuts: Arc::new(Semaphore::new(MAX_CUTS)),
            turns: Mutex::default(),
            precedence: Mutex::default(),
            export_slots: Mutex::default(),
            partials,
            throttle: Throttle::new(rate),
            pacer: Arc::default(),
            activity: Activity::default(),
            is_engine_crash_safe,
            reserve_bytes: AtomicU64::new(0),
            incoming_bytes: AtomicU64::new(0),
            next: AtomicU64::new(0),
            #[cfg(test)]
            corrupt_next: AtomicBool::new(false),
        })
    }

    /// Deletes the retained snapshots of unknown replicas. Blocks on the disk.
    pub(crate) fn remove_orphans(&self, is_known: impl Fn(StreamId) -> bool) {
        let should_keep = |retained: Option<retained::RetainedName>| {
            retained.is_none_or(|retained| is_known(retained.stream))
        };
        retained::clear(self.disk.as_ref(), &self.dir, should_keep);
    }

    /// Deletes a replica's retained snapshot.
    pub(crate) async fn remove_retained(&self, stream: StreamId) {
        let (disk, dir) = (self.disk(), self.dir.clone());
        let clear = move || {
            retained::clear(disk.as_ref(), &dir, |retained| {
                retained.is_none_or(|retained| retained.stream != stream)
            });
            Ok(())
        };
        // This fails only on a panic, and leftovers only waste space.
        let _ = self.run(clear).await;
    }

    /// Runs work that blocks on the disk or the engine. Dropping the future does not stop work that has started.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.blocking.run_io(work).await
    }

    pub(crate) async fn space(&self) -> io::Result<Space> {
        let (disk, dir) = (self.disk(), self.dir.clone());
        self.run(move || disk.create_dir_all(&dir).and_then(|()| disk.space(&dir))).await
    }

    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes.load(Ordering::Relaxed)
    }

    /// The free space below which optional files go, or 0 while the reserve is unknown.
    pub(crate) fn tight_bytes(&self) -> u64 {
        match self.reserve_bytes() {
            0 => 0,
            bytes => DiskReserve::reported(bytes).tight(),
        }
    }

    pub(crate) fn set_reserve_bytes(&self, bytes: u64) {
        self.reserve_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The free space that all incoming snapshots need, including what they have already written.
    pub(crate) fn space_for_incoming(&self) -> u64 {
        space_for_copies(self.incoming_bytes.load(Ordering::Relaxed), self.is_engine_crash_safe)
    }

    pub(crate) fn has_several_incoming(&self) -> bool {
        MAX_RECEIVES - self.receptions.available_permits() > 1
    }

    /// Like [`Self::check_export_space`], but also leaves the reserve and the space of the incoming snapshots.
    pub(crate) async fn check_transfer_space(&self, bytes: u64) -> io::Result<u64> {
        self.check_export_space(bytes + self.reserve_bytes() + self.space_for_incoming()).await
    }

    /// Fails with `StorageFull` if `bytes` more of snapshot files would take space that the log and the engine need.
    /// Otherwise returns how many further bytes would fit.
    pub(crate) async fn check_export_space(&self, bytes: u64) -> io::Result<u64> {
        self.check_space("snapshot", bytes, DiskReserve::left_by_snapshot).await
    }

    /// Like [`Self::check_export_space`], but leaves the whole reserve, so that a backup does not stop writes (N4).
    pub(crate) async fn check_cut_space(&self, bytes: u64) -> io::Result<()> {
        self.check_space("backup", bytes, DiskReserve::left_by_backup).await.map(drop)
    }

    async fn check_space(
        &self,
        what: &str,
        bytes: u64,
        left: fn(DiskReserve) -> u64,
    ) -> io::Result<u64> {
        let Space { free, total } = self.space().await?;
        let reserve = DiskReserve::reported(self.reserve_bytes()).on(total);
        let needed = bytes.saturating_add(left(reserve));
        let free = self.make_room(free, needed, None).await?;
        if free >= needed {
            return Ok(free - needed);
        }
        let message = format!(
            "the {what} needs {needed} free bytes in {}, but only {free} are free; {NO_ROOM_REMEDY}",
            self.dir.display()
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }

    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.disk)
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// A permit to hold engine views for one group's snapshot; `None` if all are taken.
    pub(crate) fn try_view_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.views).try_acquire_owned().ok()
    }

    /// A permit to receive a snapshot of this size; `None` if all are taken.
    pub(crate) fn try_receive_permit(self: &Arc<Self>, bytes: u64) -> Option<ReceivePermit> {
        let permit = Arc::clone(&self.receptions).try_acquire_owned().ok()?;
        self.incoming_bytes.fetch_add(bytes, Ordering::Relaxed);
        Some(ReceivePermit { store: Arc::clone(self), bytes, _permit: permit })
    }

    /// A permit to send a snapshot to `node`; `None` while another group is sending one.
    pub(crate) fn try_send_permit(&self, node: NodeId) -> Option<OwnedSemaphorePermit> {
        let mut turns = self.turns.lock();
        let turn = turns.entry(node).or_insert_with(|| Arc::new(Semaphore::new(1)));
        Arc::clone(turn).try_acquire_owned().ok()
    }

    /// Makes new transfers to `node` wait for a moment, so that a broken one continues before its files expire.
    pub(crate) fn claim_precedence(&self, node: NodeId) {
        self.precedence.lock().insert(node, Instant::now() + PRECEDENCE_PERIOD);
    }

    pub(crate) fn is_precedence_claimed(&self, node: NodeId) -> bool {
        self.precedence.lock().get(&node).is_some_and(|until| Instant::now() < *until)
    }

    /// A permit to hold engine views for a digest; `None` if all are taken.
    pub(crate) fn try_digest_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.digests).try_acquire_owned().ok()
    }

    /// Whether a digest would be skipped now for lack of a permit.
    pub(crate) fn are_digests_busy(&self) -> bool {
        self.digests.available_permits() == 0
    }

    /// A permit to hold engine views for a backup; `None` if all are taken.
    pub(crate) fn try_cut_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.cuts).try_acquire_owned().ok()
    }

    /// Reserves a directory name for a snapshot of `group` at entry `index`, without creating it.
    pub(crate) fn reserve_dir(self: &Arc<Self>, group: GroupId, index: u64) -> SnapshotDir {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.own_dir(&format!("{group}-{index}-{number}"))
    }

    /// Reserves a directory name for the files of a backup, without creating it.
    pub(crate) fn reserve_cut_dir(self: &Arc<Self>, id: u64) -> SnapshotDir {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.own_dir(&format!("{CUT_PREFIX}{id}-{number}"))
    }

    /// Takes ownership of the existing directories of backups. Blocks on the disk.
    pub(crate) fn cut_dirs(self: &Arc<Self>) -> io::Result<Vec<SnapshotDir>> {
        let names = self.disk.list(&self.dir)?.into_iter();
        Ok(names.filter(|name| name.starts_with(CUT_PREFIX)).map(|it| self.own_dir(&it)).collect())
    }

    fn own_dir(self: &Arc<Self>, name: &str) -> SnapshotDir {
        SnapshotDir { store: Arc::clone(self), path: self.dir.join(name), is_kept: false.into() }
    }

    /// The number of snapshots that this node has started to write or receive.
    #[cfg(test)]
    pub(crate) fn started(&self) -> u64 {
        self.next.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn take_corruption_request(&self) -> bool {
        self.corrupt_next.swap(false, Ordering::SeqCst)
    }

    #[cfg(not(test))]
    pub(crate) fn take_corruption_request(&self) -> bool {
        false
    }

    #[cfg(test)]
    pub(crate) fn corrupt_next_part(&self) {
        self.corrupt_next.store(true, Ordering::SeqCst);
    }

    #[cfg(test)]
    pub(crate) fn is_corruption_pending(&self) -> bool {
        self.corrupt_next.load(Ordering::SeqCst)
    }
}

/// Counts a snapshot as incoming until it is dropped.
pub(crate) struct ReceivePermit {
    store: Arc<SnapshotStore>,
    bytes: u64,
    _permit: OwnedSemaphorePermit,
}

impl Drop for ReceivePermit {
    fn drop(&mut self) {
        self.store.incoming_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The directory of one snapshot. It is deleted on drop, unless it is a partial snapshot that a retry can continue.
pub(crate) struct SnapshotDir {
    store: Arc<SnapshotStore>,
    path: PathBuf,
    is_kept: AtomicBool,
}

impl SnapshotDir {
    pub(crate) async fn create(&self) -> io::Result<()> {
        let (disk, path) = (self.store.disk(), self.path.clone());
        self.store.run(move || disk.create_dir_all(&path)).await
    }

    /// Prevents the deletion.
    pub(crate) fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn store(&self) -> &Arc<SnapshotStore> {
        &self.store
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        if *self.is_kept.get_mut() {
            return;
        }
        let unwanted = self.store.partials.suspend(std::mem::take(&mut self.path));
        self.store.remove_detached(unwanted);
    }
}
