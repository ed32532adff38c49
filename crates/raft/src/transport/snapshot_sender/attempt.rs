//! One attempt to send an export: produces its messages, and keeps its files if it breaks (`snapshot::store::kept`).

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_proto::v1;
use annulus_proto::v1::snapshot_part::Part;
use annulus_types::limits::PEER_PIECE_BYTES;
use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use super::SnapshotSender;
use crate::replica::ReplicaState;
use crate::snapshot::export::{Export, ExportReader};
use crate::snapshot::files::FileEntry;
use crate::snapshot::store::kept::{KEEP_PERIOD, KeptExport};
use crate::snapshot::store::partial::FileSet;
use crate::snapshot::throttle::ThrottlePeriod;
use crate::types::wal_vote;

/// Decides on drop whether the export is kept, because a transfer is also aborted by dropping its future.
pub(super) struct Attempt<'a> {
    sender: &'a SnapshotSender,
    pub(super) export: Arc<Export>,
    /// Whether the export was kept from an earlier attempt.
    pub(super) is_retry: bool,
    /// Whether this receiver will not need the export again.
    pub(super) is_final: bool,
    reads: Arc<Reads>,
}

/// The results of reading the export, which the connection's task does.
#[derive(Default)]
struct Reads {
    has_sent: AtomicBool,
    has_failed: AtomicBool,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(sender: &'a SnapshotSender, export: Arc<Export>, is_retry: bool) -> Self {
        Self { sender, export, is_retry, is_final: false, reads: Arc::default() }
    }

    pub(super) fn parts(&self, header: v1::SnapshotHeader, skipped: &FileSet) -> Parts {
        let files = self.export.manifest().positions();
        Parts {
            replica: Arc::clone(&self.sender.replica),
            header: Some(header),
            export: Arc::clone(&self.export),
            unsent: files.filter(|(position, _)| !skipped.contains(position)).collect(),
            reader: None,
            piece: Bytes::new(),
            period: self.export.begin_throttle(),
            reads: Arc::clone(&self.reads),
        }
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let Export::Files(files) = self.export.as_ref() else { return };
        let SnapshotSender { replica, target, node, vote, .. } = self.sender;
        if self.reads.has_failed.load(Ordering::Relaxed) {
            return replica.export_slot.discard(files);
        }
        let has_sent = self.reads.has_sent.load(Ordering::Relaxed);
        let until = Instant::now() + KEEP_PERIOD;
        let is_for_other =
            |kept: &KeptExport| kept.target.1 != *node && Arc::ptr_eq(&kept.files, files);
        if let Some(kept) = replica.kept_export().filter(is_for_other) {
            // Only that receiver may end the export early. This one prolongs it while it gets somewhere.
            if has_sent && !self.is_final && !replica.snapshot_retries.is_exhausted(*node) {
                replica.export_slot.keep(KeptExport { until, ..kept });
            }
        } else if self.is_final {
            replica.export_slot.discard(files);
        } else if !self.is_retry || has_sent {
            let (files, target, vote) = (Arc::clone(files), (*target, *node), wal_vote(vote));
            replica.export_slot.keep(KeptExport { files, target, vote, until });
        }
    }
}

/// Produces the parts of one transfer on demand.
pub(super) struct Parts {
    replica: Arc<ReplicaState>,
    /// The first message of the transfer; `None` once sent.
    header: Option<v1::SnapshotHeader>,
    export: Arc<Export>,
    /// The files to send, with their positions in the manifest. The first is the current one.
    unsent: VecDeque<(u32, FileEntry)>,
    reader: Option<ExportReader>,
    /// Data read but not sent yet.
    piece: Bytes,
    period: ThrottlePeriod,
    reads: Arc<Reads>,
}

impl Parts {
    /// The next part, or `None` at the end or on failure. The receiver detects a failure by the missing data.
    pub(super) async fn next(mut self) -> Option<(v1::SnapshotPart, Self)> {
        let part = self.read().await?;
        let may_send = self.replica.may_send();
        may_send.then_some((v1::SnapshotPart { part: Some(part) }, self))
    }

    async fn read(&mut self) -> Option<Part> {
        if let Some(header) = self.header.take() {
            return Some(Part::Header(header));
        }
        while self.piece.is_empty() {
            let (_, entry) = *self.unsent.front()?;
            let (export, reader) = (Arc::clone(&self.export), self.reader.take());
            let read = move || -> io::Result<(ExportReader, Bytes)> {
                let mut reader = match reader {
                    Some(reader) => reader,
                    None => export.read(entry)?,
                };
                let piece = reader.chunk()?;
                Ok((reader, piece))
            };
            match self.export.store().run(read).await {
                Ok((_, piece)) if piece.is_empty() => {
                    self.unsent.pop_front();
                }
                Ok((reader, piece)) => {
                    self.reader = Some(reader);
                    self.piece = self.maybe_corrupt(piece);
                }
                Err(error) => {
                    tracing::warn!(group = %self.replica.group, %error, "cannot read snapshot file");
                    self.reads.has_failed.store(true, Ordering::Relaxed);
                    return None;
                }
            }
        }
        let data = self.piece.split_to(self.piece.len().min(PEER_PIECE_BYTES));
        let store = self.export.store();
        store.throttle.pass(data.len() as u64, self.period).await;
        store.activity.copied(self.replica.group, data.len() as u64);
        self.replica.meter.state_sent(data.len());
        self.reads.has_sent.store(true, Ordering::Relaxed);
        let (file, _) = *self.unsent.front()?;
        Some(Part::Data(v1::SnapshotData { file, data }))
    }

    /// Returns `piece` unchanged, unless a test has requested a bit flip.
    fn maybe_corrupt(&self, piece: Bytes) -> Bytes {
        if !self.export.store().take_corruption_request() {
            return piece;
        }
        let mut wrong = BytesMut::from(&piece[..]);
        if let Some(last) = wrong.last_mut() {
            *last ^= 1;
        }
        wrong.freeze()
    }
}
