//! Snapshots, which bring a replica up to date when its leader no longer has the entries it needs.
//!
//! A log lacks its early entries after a purge (`host::log_purge`), a reset (L7) or a snapshot installation. openraft
//! then gets a snapshot from the leader's state machine and sends it to the follower. New replicas are seeded the same
//! way (`transport::seed`).
//!
//! 1. *View* ([`SnapshotView`]): between two entries, engine views of the group's data are opened and its Raft state is
//!    copied (applied entry, membership, group time). This is cheap, which matters because openraft also asks for a
//!    snapshot just for its metadata at every start.
//! 2. *Export* ([`files`]): the views are copied into checksummed files and released (E2). Anything that waits for
//!    another node reads the files, unless the disk has no room for them ([`export`]).
//! 3. *Transfer* (`transport::snapshot_sender`, `transport::snapshot_receiver`): a separate call beside the peer link.
//!    The receiver validates the header (N2) and every file before openraft sees the snapshot.
//! 4. *Installation* ([`install`]): the rows are staged under new prefixes, the files are retained ([`retained`]), and
//!    one batch switches the records and the group state (E3). The staging usually runs beside the transfer.
//! 5. *Rebuild* ([`rebuild`]): a replica whose engine has lost purged entries installs its retained snapshot before its
//!    Raft instance is built.
//!
//! Steps 2 to 4 are rate-limited ([`throttle`]). They may take any time while they make progress ([`activity`]).
//! The export of a rebalance also yields the CPU to requests ([`pacer`]).
//!
//! # Invariants
//!
//! - A snapshot is the state at exactly one applied entry: nothing is applied while the views are opened.
//! - Only complete files that match their checksums are installed.
//! - The log is purged up to a snapshot only after its files are retained and the engine is synced. Files that cannot
//!   be retained are not installed.
//!
//! # Failure
//!
//! A failed or rejected transfer is retried with exponential backoff. The sender keeps its export ([`store::kept`]) and the
//! receiver its complete files ([`store::partial`]), so the retry sends only the rest. Other temporary files left by a crash
//! are deleted at startup, and the machine removes rows under unreferenced prefixes. A failed installation halts the
//! replica (W8). A replica that lost its engine stays absent if it has no valid retained snapshot that connects to its
//! log.

pub(crate) mod activity;
pub(crate) mod export;
pub(crate) mod files;
pub(crate) mod install;
pub(crate) mod pacer;
pub(crate) mod rebuild;
pub(crate) mod retained;
pub(crate) mod store;
pub(crate) mod throttle;

use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use annulus_engine::{Engine, EngineError, Row, View, key};
use annulus_runtime::blocking::in_place;
use annulus_types::GroupId;
use bytes::{Bytes, BytesMut};
use openraft::storage::{RaftSnapshotBuilder, Snapshot};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedSemaphorePermit};

use self::files::{
    CHUNK_BYTES, FileEntry, FileWriter, MIN_SYNCED_BYTES, Manifest, StoredSnapshot, file_head,
    put_row,
};
use self::install::Staging;
use self::store::{SnapshotDir, SnapshotStore};
use self::throttle::{ExportPace, ThrottlePeriod};
use crate::machine::Machine;
use crate::types::TypeConfig;
use crate::types::group_state::GroupState;

/// The data of a snapshot, as passed through openraft.
#[derive(Clone)]
pub(crate) enum SnapshotContent {
    /// Metadata only; cannot be sent.
    MetadataOnly,
    /// Point-in-time views of the engine, which are written to files on demand.
    View(Arc<SnapshotView>),
    /// The leader's kept export.
    Stored(Arc<StoredSnapshot>),
    /// Files received from the leader, with the import if the receiver has begun one. The state machine takes it.
    Received(Arc<StoredSnapshot>, Arc<Mutex<Option<Staging>>>),
}

impl SnapshotContent {
    /// Returns the snapshot files, writing them first if necessary. Cancel-safe.
    pub(crate) async fn files(&self) -> io::Result<Arc<StoredSnapshot>> {
        match self {
            Self::MetadataOnly => Err(io::Error::other("too many snapshots are in progress")),
            Self::View(view) => view.files().await,
            Self::Stored(stored) | Self::Received(stored, _) => Ok(Arc::clone(stored)),
        }
    }

    pub(crate) fn take_staging(&self) -> Option<Staging> {
        let Self::Received(_, staging) = self else { return None };
        staging.lock().take()
    }
}

impl fmt::Debug for SnapshotContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::MetadataOnly => "Described",
            Self::View(_) => "Taken",
            Self::Stored(_) => "Stored",
            Self::Received(..) => "Received",
        })
    }
}

#[derive(Clone, Copy)]
enum Purpose {
    /// For sending to another replica: throttled, and not made durable.
    Transfer(ThrottlePeriod),
    /// Like `Transfer`, but for a backup, which cannot do without its files. A revision thins the rows.
    Backup { omit_up_to: Option<u64> },
    /// For purging the log: unthrottled, as the log grows meanwhile.
    Checkpoint,
}

/// A consistent view of a group's state at one applied entry.
pub(crate) struct SnapshotView {
    store: Arc<SnapshotStore>,
    machine: Arc<dyn Machine>,
    group: GroupId,
    state: GroupState,
    min_bytes: u64,
    /// The engine views, released once the snapshot files are written.
    views: Mutex<Option<Arc<Views>>>,
    stored: OnceCell<Arc<StoredSnapshot>>,
}

pub(crate) struct Views {
    parts: Vec<Part>,
    _permit: Arc<OwnedSemaphorePermit>,
}

impl Drop for Views {
    fn drop(&mut self) {
        // Closing a view may touch the disk.
        in_place(|| self.parts.clear());
    }
}

/// The key ranges that go into one snapshot file, each with a point-in-time view of the engine.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) id: u64,
    pub(crate) views: Vec<(Range<Bytes>, Arc<dyn View>)>,
}

/// Opens engine views of the whole state, in manifest order. Nothing may be applied during the call.
pub(crate) fn parts(
    engine: &dyn Engine,
    machine: &Arc<dyn Machine>,
) -> Result<Vec<Part>, EngineError> {
    let mut files = machine.files();
    files.sort_unstable_by_key(|file| file.id);
    let mut parts = Vec::with_capacity(files.len());
    for file in files {
        let mut views = Vec::with_capacity(file.ranges.len());
        for range in file.ranges {
            views.push((range.clone(), engine.view(range)?));
        }
        parts.push(Part { id: file.id, views });
    }
    Ok(parts)
}

impl SnapshotView {
    /// Captures the current state; `None` if too many snapshots are in progress. Nothing may be applied meanwhile.
    pub(crate) fn take(
        store: &Arc<SnapshotStore>,
        engine: &dyn Engine,
        machine: &Arc<dyn Machine>,
        group: GroupId,
        state: &GroupState,
    ) -> Result<Option<Arc<Self>>, EngineError> {
        let Some(permit) = store.try_view_permit() else { return Ok(None) };
        Self::open(store, engine, machine, group, state, Arc::new(permit)).map(Some)
    }

    /// Like [`Self::take`], under a permit that the caller has. The permit is kept until the engine views are closed.
    pub(crate) fn open(
        store: &Arc<SnapshotStore>,
        engine: &dyn Engine,
        machine: &Arc<dyn Machine>,
        group: GroupId,
        state: &GroupState,
        permit: Arc<OwnedSemaphorePermit>,
    ) -> Result<Arc<Self>, EngineError> {
        let parts = parts(engine, machine)?;
        Ok(Arc::new(Self {
            store: Arc::clone(store),
            machine: Arc::clone(machine),
            group,
            state: state.clone(),
            min_bytes: machine.min_snapshot_bytes(),
            views: Mutex::new(Some(Arc::new(Views { parts, _permit: permit }))),
            stored: OnceCell::new(),
        }))
    }

    pub(crate) fn store(&self) -> &Arc<SnapshotStore> {
        &self.store
    }

    pub(crate) fn state(&self) -> &GroupState {
        &self.state
    }

    /// Index of the last entry that the state includes.
    pub(crate) fn last_index(&self) -> u64 {
        self.state.applied.as_ref().map_or(0, |id| id.index)
    }

    /// A lower bound on the size of the files.
    pub(crate) fn min_bytes(&self) -> u64 {
        self.min_bytes
    }

    /// The snapshot files for a transfer, written on first use. Cancel-safe.
    pub(crate) async fn files(&self) -> io::Result<Arc<StoredSnapshot>> {
        let export = || self.copy(Purpose::Transfer(self.store.throttle.begin()));
        self.stored.get_or_try_init(export).await.map(Arc::clone)
    }

    /// The ids of the files, or nothing after the export.
    pub(crate) fn file_ids(&self) -> Vec<u64> {
        self.views.lock().iter().flat_map(|views| &views.parts).map(|part| part.id).collect()
    }

    /// Writes one file to `dir`, with [`Machine::thin`] if there is a revision. The engine views stay open.
    pub(crate) async fn export_file(
        &self,
        dir: &SnapshotDir,
        id: u64,
        omit_up_to: Option<u64>,
        pace: &mut ExportPace,
    ) -> io::Result<FileEntry> {
        let views = self.views.lock().clone().ok_or(io::ErrorKind::NotFound)?;
        let part = views.parts.iter().find(|part| part.id == id).ok_or(io::ErrorKind::NotFound)?;
        self.copy_part(dir, part, Purpose::Backup { omit_up_to }, pace).await
    }

    /// The first row of each file, by id, or nothing after the export. Blocks on the engine.
    pub(crate) fn first_rows(&self) -> Result<Vec<(u64, Row)>, EngineError> {
        let views = self.views.lock().clone();
        let mut rows = Vec::new();
        for part in views.iter().flat_map(|views| &views.parts) {
            if let Some((range, view)) = part.views.first()
                && let Some(row) = view.rows(range.clone(), 1)?.pop()
            {
                rows.push((part.id, self.machine.export(part.id, row)?));
            }
        }
        Ok(rows)
    }

    /// Writes snapshot files that may replace log entries: they are synced and read back from the disk.
    pub(crate) async fn export_durably(&self) -> io::Result<Arc<StoredSnapshot>> {
        self.store.check_export_space(self.min_bytes).await?;
        let stored = self.copy(Purpose::Checkpoint).await?;
        retained::sync(&stored).await?;
        retained::read_back(&self.store, stored.snapshot_dir().path()).await?;
        Ok(stored)
    }

    /// Writes the snapshot files. If cancelled or failed, it leaves nothing on disk.
    async fn copy(&self, purpose: Purpose) -> io::Result<Arc<StoredSnapshot>> {
        let views = self.views.lock().clone();
        let Some(views) = views else {
            return Err(io::Error::other("the snapshot's engine views are already closed"));
        };
        let snapshot_dir = self.store.reserve_dir(self.group, self.last_index());
        snapshot_dir.create().await?;
        let mut files = Vec::with_capacity(views.parts.len());
        let period = match purpose {
            Purpose::Transfer(period) => period,
            Purpose::Backup { .. } | Purpose::Checkpoint => ThrottlePeriod::NONE,
        };
        let mut pace = ExportPace::new(period, self.min_bytes);
        for part in &views.parts {
            files.push(self.copy_part(&snapshot_dir, part, purpose, &mut pace).await?);
        }
        let manifest = Manifest { group: self.group, state: self.state.clone(), files };
        let stored = StoredSnapshot::seal(snapshot_dir, manifest).await?;
        *self.views.lock() = None;
        Ok(Arc::new(stored))
    }

    async fn copy_part(
        &self,
        snapshot_dir: &SnapshotDir,
        part: &Part,
        purpose: Purpose,
        pace: &mut ExportPace,
    ) -> io::Result<FileEntry> {
        let (disk, dir, id) = (self.store.disk(), snapshot_dir.path().to_owned(), part.id);
        let begin = move || -> io::Result<FileWriter> {
            let mut writer = FileWriter::create(disk.as_ref(), &dir, id)?;
            writer.write(&file_head()).map(|()| writer)
        };
        let mut writer = self.store.run(begin).await?;
        let omit_up_to = match purpose {
            Purpose::Backup { omit_up_to } => omit_up_to,
            Purpose::Transfer(_) | Purpose::Checkpoint => None,
        };
        for (range, view) in &part.views {
            let mut rest = Some(range.clone());
            while let Some(range) = rest.take() {
                // Check the free space again: the size estimate may be low, and other tasks also write to the disk.
                let usable_bytes = match purpose {
                    Purpose::Transfer(_) => self.store.check_transfer_space(0).await?,
                    Purpose::Backup { .. } | Purpose::Checkpoint => {
                        self.store.check_export_space(0).await?
                    }
                };
                if omit_up_to.is_some() {
                    // The check before the cut could not count the changed values.
                    self.store.check_cut_space(CHUNK_BYTES as u64).await?;
                }
                let (machine, view) = (Arc::clone(&self.machine), Arc::clone(view));
                let before = writer.bytes();
                let syncs = matches!(purpose, Purpose::Checkpoint) || pace.period().is_active();
                let may_yield =
                    matches!(purpose, Purpose::Transfer(_)) && pace.period().is_active();
                let (store, group) = (Arc::clone(&self.store), self.group);
                let copy = move || {
                    let mut pay = store.pacer.meter(Some(group));
                    let (rest, bytes) = copy_rows(
                        machine.as_ref(),
                        id,
                        view.as_ref(),
                        range,
                        omit_up_to,
                        &mut writer,
                    )?;
                    // The kernel would write all chunks in one burst, behind which the log waits.
                    if syncs && writer.bytes() - before >= MIN_SYNCED_BYTES as u64 {
                        writer.sync()?;
                    }
                    if may_yield {
                        pay();
                    }
                    Ok((writer, rest, bytes))
                };
                let bytes;
                (writer, rest, bytes) = self.store.run(copy).await?;
                if !matches!(purpose, Purpose::Checkpoint) {
                    self.store.activity.copied(self.group, bytes);
                }
                let period = pace.next(usable_bytes, bytes);
                if matches!(purpose, Purpose::Transfer(_)) {
                    self.store.throttle.pass_local(bytes, period).await;
                } else {
                    self.store.throttle.pass(bytes, period).await;
                }
            }
        }
        Ok(writer.finish(id))
    }
}

/// Copies about [`CHUNK_BYTES`] of `range` to the file. Returns the remaining range, and the size before thinning.
///
/// Chunks and their pace follow the bytes that are read, because a thinned copy reads as much as a whole one.
fn copy_rows(
    machine: &dyn Machine,
    file: u64,
    view: &dyn View,
    range: Range<Bytes>,
    omit_up_to: Option<u64>,
    writer: &mut FileWriter,
) -> io::Result<(Option<Range<Bytes>>, u64)> {
    // The last rows end beyond the chunk.
    let mut out = BytesMut::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 4);
    let rest = read_rows(machine, file, view, range, &mut out)?;
    let read_bytes = out.len() as u64;
    if let Some(omit_up_to) = omit_up_to {
        out = thin_rows(machine, out.freeze(), omit_up_to)?;
    }
    writer.write(&out)?;
    Ok((rest, read_bytes))
}

/// Applies [`Machine::thin`] to a chunk of whole rows in file format.
fn thin_rows(machine: &dyn Machine, mut chunk: Bytes, omit_up_to: u64) -> io::Result<BytesMut> {
    let mut out = BytesMut::new();
    while !chunk.is_empty() {
        let thinned = machine.thin(files::take_row(&mut chunk), omit_up_to);
        if let Some((name, value)) = thinned.map_err(io::Error::other)? {
            put_row(&mut out, &name, &value)?;
        }
    }
    Ok(out)
}

/// Appends about [`CHUNK_BYTES`] of `range` to `out` in file format and returns the remaining range.
pub(crate) fn read_rows(
    machine: &dyn Machine,
    file: u64,
    view: &dyn View,
    mut range: Range<Bytes>,
    out: &mut BytesMut,
) -> io::Result<Option<Range<Bytes>>> {
    let (rows, is_exhausted) = view.chunk(range.clone(), CHUNK_BYTES).map_err(io::Error::other)?;
    if let Some((key, _)) = rows.last() {
        range.start = key::after(key);
    }
    for row in rows {
        let (name, value) = machine.export(file, row).map_err(io::Error::other)?;
        put_row(out, &name, &value)?;
    }
    Ok((!is_exhausted).then_some(range))
}

/// Builds a metadata-only snapshot of the state at the builder's creation.
pub(crate) struct Builder {
    pub(crate) meta: SnapshotMetaOf<TypeConfig>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotContent;

    async fn build_snapshot(
        &mut self,
    ) -> Result<SnapshotOf<TypeConfig, SnapshotContent>, io::Error> {
        Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotContent::MetadataOnly })
    }
}
