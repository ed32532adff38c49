//! Writes the files of one incoming snapshot, and records which of them are complete.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_peers::Malformed;
use annulus_proto::v1;
use annulus_types::limits::PEER_PIECE_BYTES;
use bytes::BytesMut;

use super::{ReceiveError, check_free};
use crate::snapshot::files::{
    CHUNK_BYTES, FileEntry, FileWriter, MIN_SYNCED_BYTES, Manifest, StoredSnapshot, verify_file,
};
use crate::snapshot::store::SnapshotDir;
use crate::snapshot::store::partial::FileSet;
use crate::snapshot::throttle::ThrottlePeriod;

const BLOCK_BYTES: u64 = 4_096;

pub(super) struct IncomingSnapshot {
    snapshot_dir: SnapshotDir,
    manifest: Manifest,
    /// The files that have yet to arrive, with their positions in the manifest. The first is the current one.
    missing: VecDeque<(u32, FileEntry)>,
    writer: Option<FileWriter>,
    /// Data received but not written yet.
    buffer: BytesMut,
    period: ThrottlePeriod,
    /// The free space that the rest of the transfer and the installation need, if they must keep the reserve.
    min_free_bytes: Option<u64>,
    /// The size of the rows of the files that are completely staged.
    pub(super) staged_bytes: Arc<AtomicU64>,
}

impl IncomingSnapshot {
    /// `snapshot_dir` holds the manifest and the `skipped` files.
    pub(super) fn new(
        snapshot_dir: SnapshotDir,
        manifest: Manifest,
        skipped: &FileSet,
        min_free_bytes: Option<u64>,
    ) -> Self {
        let missing = manifest.positions().filter(|(position, _)| !skipped.contains(position));
        Self {
            missing: missing.collect(),
            period: snapshot_dir.store().throttle.begin(),
            staged_bytes: Arc::default(),
            snapshot_dir,
            manifest,
            writer: None,
            buffer: BytesMut::new(),
            min_free_bytes,
        }
    }

    /// The number of files at the start of the manifest that are complete.
    pub(super) fn complete_files(&self) -> usize {
        self.missing.front().map_or(self.manifest.files.len(), |(position, _)| *position as usize)
    }

    pub(super) async fn take(&mut self, data: v1::SnapshotData) -> Result<(), ReceiveError> {
        let current = self.missing.front().filter(|(position, _)| *position == data.file);
        let (position, entry) = *current.ok_or(Malformed("snapshot parts out of order"))?;
        let written = self.writer.as_ref().map_or(0, FileWriter::bytes);
        let bytes = written + (self.buffer.len() + data.data.len()) as u64;
        if data.data.is_empty() || data.data.len() > PEER_PIECE_BYTES || bytes > entry.bytes {
            return Err(Malformed("snapshot part has an invalid length").into());
        }
        if self.buffer.is_empty() {
            self.buffer.reserve((entry.bytes - written).min(CHUNK_BYTES as u64) as usize);
        }
        self.buffer.extend_from_slice(&data.data);
        if bytes < entry.bytes && self.buffer.len() < CHUNK_BYTES {
            return Ok(());
        }
        let writer = self.flush(entry.id).await?;
        if bytes < entry.bytes {
            self.writer = Some(writer);
            return Ok(());
        }
        if writer.finish(entry.id) != entry {
            return Err(ReceiveError::Corrupt(entry.id));
        }
        self.missing.pop_front();
        self.snapshot_dir.store().partials.set_complete(self.snapshot_dir.path(), position, true);
        Ok(())
    }

    async fn flush(&mut self, id: u64) -> Result<FileWriter, ReceiveError> {
        let (store, data) = (Arc::clone(self.snapshot_dir.store()), self.buffer.split());
        let (disk, dir) = (store.disk(), self.snapshot_dir.path().to_owned());
        let writer = self.writer.take();
        // The file system rounds a file up to whole blocks.
        let used_bytes = data.len() as u64 + BLOCK_BYTES;
        self.min_free_bytes = self.min_free_bytes.map(|bytes| bytes.saturating_sub(used_bytes));
        let syncs = data.len() >= MIN_SYNCED_BYTES && self.period.is_active();
        let write = move || -> io::Result<FileWriter> {
            let mut writer = match writer {
                Some(writer) => writer,
                None => FileWriter::create(disk.as_ref(), &dir, id)?,
            };
            writer.write(&data)?;
            if syncs {
                writer.sync()?;
            }
            Ok(writer)
        };
        let writer = store.run(write).await?;
        self.check_reserve(0).await?;
        Ok(writer)
    }

    /// Checks that the rest of the copy keeps the reserve, if it must. Staged rows have taken their space already.
    async fn check_reserve(&self, slack_bytes: u64) -> Result<(), ReceiveError> {
        let Some(needed) = self.min_free_bytes else { return Ok(()) };
        let store = self.snapshot_dir.store();
        let staged_bytes = self.staged_bytes.load(Ordering::Relaxed);
        check_free(store, needed.saturating_sub(staged_bytes + slack_bytes), None).await.map(drop)
    }

    /// Checks that all files have arrived, then verifies them on disk, except the first `staged_files`, which were read
    /// already. A retry sends only those that fail.
    pub(super) async fn finish(self, staged_files: usize) -> Result<StoredSnapshot, ReceiveError> {
        if !self.missing.is_empty() {
            return Err(ReceiveError::Incomplete);
        }
        let (store, dir) = (self.snapshot_dir.store(), self.snapshot_dir.path());
        let mut corrupt = None;
        for (position, entry) in self.manifest.positions().skip(staged_files) {
            let on_progress = || store.activity.copied(self.manifest.group, 0);
            match verify_file(store, dir, entry, on_progress).await {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    store.partials.set_complete(dir, position, false);
                    corrupt = Some(entry.id);
                }
                verified => verified?,
            }
        }
        if let Some(id) = corrupt {
            return Err(ReceiveError::Corrupt(id));
        }
        self.check_reserve(BLOCK_BYTES).await?;
        Ok(StoredSnapshot::new(self.snapshot_dir, self.manifest))
    }
}
