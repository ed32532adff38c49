//! A snapshot that is ready to be sent: exported to files, or streamed from the engine if the disk is tight (E2).
//!
//! A transfer starts with the length and checksum of every file. A streamed snapshot therefore reads its views twice,
//! and the receiver cannot tell it from an exported one.
//!
//! Open views keep the engine from freeing overwritten rows. A streamed transfer is aborted before that fills the disk.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::View;
use bytes::{Bytes, BytesMut};

use super::files::{FileEntry, FileReader, Manifest, StoredSnapshot, file_head};
use super::store::SnapshotStore;
use super::throttle::ThrottlePeriod;
use super::{Part, SnapshotView, Views, read_rows};
use crate::machine::Machine;

const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) enum Export {
    Files(Arc<StoredSnapshot>),
    /// Holds the engine views itself, because another transfer may export the same snapshot and release them.
    Streamed {
        view: Arc<SnapshotView>,
        views: Arc<Views>,
        manifest: Box<Manifest>,
        min_free_bytes: u64,
    },
}

impl Export {
    /// Prepares a snapshot of about `expected_bytes`. Cancel-safe.
    pub(crate) async fn of(view: &Arc<SnapshotView>, expected_bytes: u64) -> io::Result<Self> {
        let store = view.store();
        let exported = async {
            if !view.stored.initialized() {
                store.check_transfer_space(expected_bytes).await?;
            }
            view.files().await
        };
        match exported.await {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
            exported => return exported.map(Self::Files),
        }
        let views = view.views.lock().clone();
        let Some(views) = views else { return view.files().await.map(Self::Files) };
        let free = store.space().await?.free;
        let reserve = store.reserve_bytes();
        // The transfer ends just before the reserve, or once half of the rest of a full disk is gone.
        let min_free_bytes = if free > reserve { reserve + (free - reserve) / 8 } else { free / 2 };
        let manifest = tokio::select! {
            biased;
            manifest = measure(view, &views) => Box::new(manifest?),
            error = until_below(store, min_free_bytes) => return Err(error),
        };
        Ok(Self::Streamed { view: Arc::clone(view), views, manifest, min_free_bytes })
    }

    pub(crate) fn manifest(&self) -> &Manifest {
        match self {
            Self::Files(stored) => stored.manifest(),
            Self::Streamed { manifest, .. } => manifest,
        }
    }

    pub(crate) fn store(&self) -> &Arc<SnapshotStore> {
        match self {
            Self::Files(stored) => stored.snapshot_dir().store(),
            Self::Streamed { view, .. } => view.store(),
        }
    }

    /// Starts the throttling of one transfer. It ends early if the transfer holds engine views.
    pub(crate) fn begin_throttle(&self) -> ThrottlePeriod {
        let period = self.store().throttle.begin();
        match self {
            Self::Files(_) => period,
            Self::Streamed { .. } => period.shortened(),
        }
    }

    /// Opens one file for reading. Blocks on the disk.
    pub(crate) fn read(&self, entry: FileEntry) -> io::Result<ExportReader> {
        match self {
            Self::Files(stored) => stored.read(entry).map(ExportReader::File),
            Self::Streamed { view, views, .. } => {
                ViewReader::new(view, views, entry.id).map(ExportReader::View)
            }
        }
    }

    /// Completes if the transfer must end, because the disk fills while it holds engine views.
    pub(crate) async fn out_of_space(&self) -> io::Error {
        match self {
            Self::Files(_) => std::future::pending().await,
            Self::Streamed { min_free_bytes, .. } => {
                until_below(self.store(), *min_free_bytes).await
            }
        }
    }
}

async fn until_below(store: &SnapshotStore, min_free_bytes: u64) -> io::Error {
    loop {
        tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
        if store.space().await.is_ok_and(|space| space.free < min_free_bytes) {
            let message = "the disk is filling up during the transfer; free up space, raise snapshot-rate or write less";
            return io::Error::new(io::ErrorKind::StorageFull, message);
        }
    }
}

/// Computes the manifest that an export would have, without writing anything.
async fn measure(view: &SnapshotView, views: &Arc<Views>) -> io::Result<Manifest> {
    let store = view.store();
    let period = store.throttle.begin().shortened();
    let mut files = Vec::new();
    for &Part { id, .. } in &views.parts {
        let mut reader = ViewReader::new(view, views, id)?;
        let mut crc = crc32fast::Hasher::new();
        let mut bytes = 0;
        loop {
            let chunk;
            (chunk, reader) = store.run(move || Ok((reader.chunk()?, reader))).await?;
            if chunk.is_empty() {
                break;
            }
            crc.update(&chunk);
            bytes += chunk.len() as u64;
            store.activity.copied(view.group, chunk.len() as u64);
            store.throttle.pass_local(chunk.len() as u64, period).await;
        }
        files.push(FileEntry { id, bytes, crc: crc.finalize() });
    }
    Ok(Manifest { group: view.group, state: view.state.clone(), files })
}

pub(crate) enum ExportReader {
    File(FileReader),
    View(ViewReader),
}

impl ExportReader {
    /// Reads the next chunk, which is empty at the end of the file. Blocks on the disk.
    pub(crate) fn chunk(&mut self) -> io::Result<Bytes> {
        match self {
            Self::File(reader) => reader.chunk(),
            Self::View(reader) => reader.chunk(),
        }
    }
}

/// Produces the content of one snapshot file from the engine views.
pub(crate) struct ViewReader {
    machine: Arc<dyn Machine>,
    id: u64,
    unread: VecDeque<(Range<Bytes>, Arc<dyn View>)>,
    buffer: BytesMut,
    /// Outlives `unread`, so that the views are always closed by their owner.
    _views: Arc<Views>,
}

impl ViewReader {
    fn new(view: &SnapshotView, views: &Arc<Views>, id: u64) -> io::Result<Self> {
        let part = views.parts.iter().find(|part| part.id == id).ok_or(io::ErrorKind::NotFound)?;
        Ok(Self {
            machine: Arc::clone(&view.machine),
            id,
            unread: part.views.iter().cloned().collect(),
            buffer: BytesMut::from(&file_head()[..]),
            _views: Arc::clone(views),
        })
    }

    fn chunk(&mut self) -> io::Result<Bytes> {
        while self.buffer.is_empty()
            && let Some((range, view)) = self.unread.pop_front()
        {
            let machine = self.machine.as_ref();
            if let Some(rest) = read_rows(machine, self.id, view.as_ref(), range, &mut self.buffer)?
            {
                self.unread.push_front((rest, view));
            }
        }
        Ok(self.buffer.split().freeze())
    }
}
