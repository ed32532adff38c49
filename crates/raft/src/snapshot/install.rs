//! Loads snapshot files into the engine and makes them a replica's state (E3).
//!
//! Rows are written in batches of about 1 MiB under new prefixes that readers cannot see. One batch then switches the
//! shard records and the group state, so a crash leaves either the old or the new state. The machine keeps the old
//! state alive for its current readers (E6).
//!
//! This path serves both snapshots from a leader and `rebuild`. A receiver may stage the first files while the others
//! are still arriving.
//!
//! # Invariants
//!
//! - The switch happens only after every file has been read completely and matched its checksum.
//! - openraft purges the log when an installation returns. By then the files are durably retained (`retained`), so the
//!   engine is not the only copy. They are synced, read back and imported before they replace older files (E1).
//! - A failed installation purges nothing. A failure before the switch has no visible effect.

use std::io;
use std::path::Path;
use std::sync::Arc;

use annulus_engine::{Batch, Engine};
use annulus_types::GroupId;

use super::files::{FileReader, MIN_SYNCED_BYTES, Manifest, RowReader, invalid};
use super::store::SnapshotStore;
use super::throttle::ThrottlePeriod;
use crate::machine::{Import, Machine};
use crate::types::group_state::GroupState;

/// An import pauses while the engine buffers more than this many bytes, to leave room for applying entries.
const MAX_BACKLOG_BYTES: usize = 4 << 20;

struct FileImport {
    engine: Arc<dyn Engine>,
    import: Box<dyn Import>,
    id: u64,
    file: FileReader,
    rows: RowReader,
    /// The size of the row names and values imported so far.
    bytes: usize,
}

impl FileImport {
    /// Imports one chunk. Returns whether it was the last.
    fn step(&mut self, syncs: bool) -> io::Result<bool> {
        let piece = self.file.chunk()?;
        let rows = self.rows.feed(&piece).map_err(invalid)?;
        self.bytes += rows.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
        let mut batch = Batch::default();
        self.import.rows(self.id, rows, &mut batch).map_err(io::Error::other)?;
        self.engine.apply(batch).map_err(io::Error::other)?;
        if syncs && piece.len() >= MIN_SYNCED_BYTES {
            self.engine.make_durable().map_err(io::Error::other)?;
        }
        self.engine.wait_for_credit();
        self.engine.wait_for_backlog(MAX_BACKLOG_BYTES);
        if self.file.is_finished() {
            self.rows.finish().map_err(invalid)?;
        }
        Ok(self.file.is_finished())
    }
}

/// A snapshot's complete state that is written to the engine but not visible to readers yet.
pub(crate) struct StagedState {
    import: Box<dyn Import>,
    /// The batch that makes the state visible.
    batch: Batch,
    /// The size of all row names and values.
    pub(crate) bytes: usize,
}

/// An import that has staged the first files of a snapshot. If it is dropped, the machine cleans up the staged rows.
pub(crate) struct Staging {
    import: Box<dyn Import>,
    /// The number of files that were read completely, and matched their checksums.
    pub(crate) files: usize,
    /// The size of their row names and values.
    pub(crate) bytes: usize,
}

impl Staging {
    pub(crate) fn new(machine: &Arc<dyn Machine>) -> Self {
        Self { import: Arc::clone(machine).import(), files: 0, bytes: 0 }
    }

    /// Stages the rows of the next file in `dir`.
    pub(crate) async fn next_file(
        self,
        store: &SnapshotStore,
        engine: &Arc<dyn Engine>,
        dir: &Path,
        manifest: &Manifest,
        period: ThrottlePeriod,
    ) -> io::Result<Self> {
        let Self { import, files, bytes } = self;
        let entry = manifest.files[files];
        let (disk, dir, engine) = (store.disk(), dir.to_owned(), Arc::clone(engine));
        let begin = move || -> io::Result<FileImport> {
            let file = FileReader::open(disk.as_ref(), &dir, entry)?;
            let rows = RowReader::default();
            Ok(FileImport { engine, import, id: entry.id, file, rows, bytes: 0 })
        };
        let mut file_import = store.run(begin).await?;
        let mut is_finished = false;
        while !is_finished {
            let (before, syncs) = (file_import.bytes, period.is_active());
            let step =
                move || file_import.step(syncs).map(|is_finished| (file_import, is_finished));
            (file_import, is_finished) = store.run(step).await?;
            let imported = (file_import.bytes - before) as u64;
            store.activity.copied(manifest.group, imported);
            store.throttle.pass_local(imported, period).await;
        }
        Ok(Self { import: file_import.import, files: files + 1, bytes: bytes + file_import.bytes })
    }
}

/// Stages the remaining files in `dir`, and prepares the switch. No entry may be applied from now on.
pub(crate) async fn stage(
    store: &SnapshotStore,
    engine: &Arc<dyn Engine>,
    dir: &Path,
    manifest: &Manifest,
    mut staging: Staging,
    period: ThrottlePeriod,
) -> io::Result<StagedState> {
    while staging.files < manifest.files.len() {
        staging = staging.next_file(store, engine, dir, manifest, period).await?;
    }
    let Staging { mut import, bytes, .. } = staging;
    let prepare = move || -> io::Result<StagedState> {
        let mut batch = Batch::default();
        import.switch(&mut batch).map_err(io::Error::other)?;
        Ok(StagedState { import, batch, bytes })
    };
    store.run(prepare).await
}

/// Durably switches the machine to the staged state and the group to `state`. An error may leave either state.
pub(crate) async fn switch(
    store: &SnapshotStore,
    engine: &Arc<dyn Engine>,
    group: GroupId,
    staged: StagedState,
    state: &GroupState,
) -> io::Result<()> {
    let StagedState { import, mut batch, .. } = staged;
    batch.put(GroupState::key(group), state.encode());
    let applying = Arc::clone(engine);
    store.run(move || applying.apply(batch).map_err(io::Error::other)).await?;
    import.switched();
    let syncing = Arc::clone(engine);
    store.run(move || syncing.make_durable().map_err(io::Error::other)).await
}
