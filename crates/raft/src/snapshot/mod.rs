//! Snapshots: how a replica that needs entries which its leader holds no more gets the state that
//! stands for them.
//!
//! A log begins late when it was cut (`crate::cut`), when the engine has overtaken it (L7), and where a snapshot has
//! brought a replica up. openraft then asks the leader's state machine
//! for a snapshot and the network to bring it to the follower. A new replica is sent one in the same way
//! before it gets a seat (`seed`).
//!
//! 1. *Picture*: between two entries, views of everything that belongs to the group are taken, with
//!    the group's own state (applied entry, membership, group time). This costs next to nothing, so
//!    that openraft may also ask only for the description, as it does at every start.
//! 2. *Folder* ([`files`]): the views are copied into checksummed files and let go (E2). Work that waits
//!    for another node reads the files.
//! 3. *Transfer* (`crate::send`, `crate::receive`): a call of its own beside the peer link. The receiver checks
//!    who sends what to whom (N2), and every file against the manifest, before openraft hears of it.
//! 4. *Installation* ([`install`]): the rows go under new prefixes, where no reader sees them, then one
//!    batch switches the records and the group's state (E3). Before that the files become the kept files
//!    of the replica ([`keep`]).
//! 5. *Refill* ([`refill`]): a replica whose engine is behind the beginning of its log, because an engine
//!    was lost, gets the state of its kept files before its Raft is built, in the same way.
//!
//! Steps 2 to 4 keep to a speed limit ([`throttle`]).
//!
//! # Invariants
//!
//! - A snapshot is the state at exactly one applied entry: views are taken where nothing is applied.
//! - Only complete files that match their checksums are installed.
//! - The log is purged up to a snapshot only after its files are kept and the engine has made it
//!   durable: openraft purges when [`install`] has returned. Files that cannot be kept are not installed.
//!
//! # Failure
//!
//! A transfer that breaks, or is refused, is retried with exponential backoff, from the
//! beginning. A crash leaves files, which go at the next start unless they are kept, and perhaps rows
//! under prefixes that no record names, which the machine removes. An installation that fails stops the
//! replica (W8). A lost engine whose replica has no kept files, or none that verify or reach the log,
//! leaves the replica absent, with the reason.

pub(crate) mod files;
pub(crate) mod install;
pub(crate) mod keep;
pub(crate) mod refill;
pub(crate) mod store;
pub(crate) mod throttle;

use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use annulus_engine::{Engine, EngineError, View, key};
use annulus_runtime::blocking::in_place;
use annulus_types::GroupId;
use bytes::{Bytes, BytesMut};
use openraft::storage::{RaftSnapshotBuilder, Snapshot};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedSemaphorePermit};

use self::files::{CHUNK_BYTES, FileEntry, FileWriter, Folder, Manifest, file_head, put_row};
use self::store::{Place, SnapshotStore};
use self::throttle::Restraint;
use crate::machine::Machine;
use crate::state::GroupState;
use crate::types::TypeConfig;

/// Rows that are read from a view at once: few enough to be bounded by the longest values, many
/// enough to make short ones cheap.
const PAGE_ROWS: usize = 32;
/// The first page is smaller, and tells how many rows of this length make a piece.
const FIRST_PAGE_ROWS: usize = 4;

/// What stands behind a snapshot that openraft handles.
#[derive(Clone)]
pub(crate) enum Content {
    /// Nothing: it describes the state and cannot be sent.
    Described,
    /// Views of the engine, and the files that are made of them when they are needed.
    Taken(Arc<Picture>),
    /// Files.
    Stored(Arc<Folder>),
}

impl Content {
    /// The files. Not long, or as long as copying the group's state takes. Cancel-safe.
    pub(crate) async fn folder(&self) -> io::Result<Arc<Folder>> {
        match self {
            Self::Described => Err(io::Error::other("too many snapshots are being taken")),
            Self::Taken(picture) => picture.folder().await,
            Self::Stored(folder) => Ok(Arc::clone(folder)),
        }
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Described => "Described",
            Self::Taken(_) => "Taken",
            Self::Stored(_) => "Stored",
        })
    }
}

/// The reason for an export.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Throttled and not synced.
    Transfer,
    /// Not throttled, because the log grows meanwhile. Synced in chunks: one large sync would stall the log.
    Checkpoint,
}

/// A group's state at one applied entry.
pub(crate) struct Picture {
    store: Arc<SnapshotStore>,
    machine: Arc<dyn Machine>,
    group: GroupId,
    state: GroupState,
    min_bytes: u64,
    /// Until there are files.
    views: Mutex<Option<Arc<Views>>>,
    folder: OnceCell<Arc<Folder>>,
}

struct Views {
    parts: Vec<Part>,
    _permit: OwnedSemaphorePermit,
}

/// The views of one file.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) id: u64,
    pub(crate) views: Vec<(Range<Bytes>, Arc<dyn View>)>,
}

/// Takes views of the whole state, in the order in which a manifest lists the files. The caller applies
/// nothing meanwhile.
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

impl Picture {
    /// Takes the views. The caller applies nothing meanwhile. `None` while too many are held.
    pub(crate) fn take(
        store: &Arc<SnapshotStore>,
        engine: &dyn Engine,
        machine: &Arc<dyn Machine>,
        group: GroupId,
        state: &GroupState,
    ) -> Result<Option<Arc<Self>>, EngineError> {
        let Some(permit) = store.may_view() else { return Ok(None) };
        let parts = parts(engine, machine)?;
        Ok(Some(Arc::new(Self {
            store: Arc::clone(store),
            machine: Arc::clone(machine),
            group,
            state: state.clone(),
            min_bytes: machine.min_snapshot_bytes(),
            views: Mutex::new(Some(Arc::new(Views { parts, _permit: permit }))),
            folder: OnceCell::new(),
        })))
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

    /// Checks that this node has room for files of `bytes`, unless they exist already.
    pub(crate) async fn check_space(&self, bytes: u64) -> io::Result<()> {
        if self.folder.initialized() { Ok(()) } else { self.store.check_export_space(bytes).await }
    }

    /// The files for a transfer, exported on first use. Cancel-safe.
    pub(crate) async fn folder(&self) -> io::Result<Arc<Folder>> {
        self.folder.get_or_try_init(|| self.copy(Purpose::Transfer)).await.map(Arc::clone)
    }

    /// Exports files that may replace log entries: they are synced and read back from the disk.
    pub(crate) async fn export_durably(&self) -> io::Result<Arc<Folder>> {
        self.check_space(self.min_bytes).await?;
        let folder = self.copy(Purpose::Checkpoint).await?;
        keep::sync(&folder).await?;
        keep::read_back(&self.store, folder.place().path()).await?;
        Ok(folder)
    }

    /// Makes the files. One that is given up half way, or fails, leaves nothing.
    async fn copy(&self, purpose: Purpose) -> io::Result<Arc<Folder>> {
        let views = self.views.lock().clone();
        let Some(views) = views else {
            return Err(io::Error::other("the views of a snapshot are gone"));
        };
        let place = self.store.place(self.group, self.last_index());
        place.create().await?;
        let mut files = Vec::with_capacity(views.parts.len());
        let restraint = match purpose {
            Purpose::Transfer => self.store.throttle.begin(),
            Purpose::Checkpoint => Restraint::NONE,
        };
        for part in &views.parts {
            files.push(self.copy_part(&place, part, purpose, restraint).await?);
        }
        let manifest = Manifest { group: self.group, state: self.state.clone(), files };
        let folder = Folder::seal(place, manifest).await?;
        *self.views.lock() = None;
        // Closing a view may touch the disk.
        in_place(|| drop(views));
        Ok(Arc::new(folder))
    }

    async fn copy_part(
        &self,
        place: &Place,
        part: &Part,
        purpose: Purpose,
        restraint: Restraint,
    ) -> io::Result<FileEntry> {
        let (disk, dir, id) = (self.store.disk(), place.path().to_owned(), part.id);
        let begin = move || -> io::Result<FileWriter> {
            let mut writer = FileWriter::create(disk.as_ref(), &dir, id)?;
            writer.write(&file_head()).map(|()| writer)
        };
        let mut writer = self.store.run(begin).await?;
        for (range, view) in &part.views {
            let mut rest = Some(range.clone());
            while let Some(range) = rest.take() {
                // The estimate may be low, and other writers share the disk.
                self.store.check_export_space(0).await?;
                let (machine, view) = (Arc::clone(&self.machine), Arc::clone(view));
                let before = writer.bytes();
                let copy = move || {
                    let rest = copy_rows(machine.as_ref(), id, view.as_ref(), range, &mut writer)?;
                    if purpose == Purpose::Checkpoint && rest.is_some() {
                        writer.sync()?;
                    }
                    Ok((writer, rest))
                };
                (writer, rest) = self.store.run(copy).await?;
                self.store.throttle.pass(writer.bytes() - before, restraint).await;
            }
        }
        Ok(writer.finish(id))
    }
}

/// Copies about [`CHUNK_BYTES`] of `range`; returns what is left of it.
fn copy_rows(
    machine: &dyn Machine,
    file: u64,
    view: &dyn View,
    range: Range<Bytes>,
    writer: &mut FileWriter,
) -> io::Result<Option<Range<Bytes>>> {
    let mut out = BytesMut::new();
    let rest = read_rows(machine, file, view, range, &mut out)?;
    writer.write(&out)?;
    Ok(rest)
}

/// Appends about [`CHUNK_BYTES`] of `range` to `out`, as a file holds them; returns what is left of it.
pub(crate) fn read_rows(
    machine: &dyn Machine,
    file: u64,
    view: &dyn View,
    mut range: Range<Bytes>,
    out: &mut BytesMut,
) -> io::Result<Option<Range<Bytes>>> {
    let mut page = FIRST_PAGE_ROWS;
    loop {
        let rows = view.rows(range.clone(), page).map_err(io::Error::other)?;
        let is_last = rows.len() < page;
        let longest = rows.iter().map(|(_, value)| value.len()).fold(1, usize::max);
        page = (CHUNK_BYTES / longest).clamp(1, PAGE_ROWS);
        if let Some((key, _)) = rows.last() {
            range.start = key::after(key);
        }
        for row in rows {
            let (name, value) = machine.export(file, row).map_err(io::Error::other)?;
            put_row(out, &name, &value)?;
        }
        if is_last || out.len() >= CHUNK_BYTES {
            return Ok((!is_last).then_some(range));
        }
    }
}

/// Describes the state machine as it was when the builder was made.
pub(crate) struct Builder {
    pub(crate) meta: SnapshotMetaOf<TypeConfig>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Content;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, Content>, io::Error> {
        Ok(Snapshot { meta: self.meta.clone(), snapshot: Content::Described })
    }
}
