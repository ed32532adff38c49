//! The storage that all replicas of a node share.

use std::io;
use std::sync::Arc;

use annulus_engine::Engine;
use annulus_wal::{Damage, StreamId, Wal};

use crate::error::HostError;
use crate::snapshot::store::SnapshotStore;
use crate::storage::children::Children;
use crate::storage::ownership;

/// Handles to a node's engine, log, snapshot files and pending children.
#[derive(Clone)]
pub(crate) struct Stores {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) wal: Wal,
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) children: Arc<Children>,
}

impl Stores {
    /// Makes everything durable that the engine has applied.
    pub(crate) async fn sync_engine(&self) -> io::Result<()> {
        let engine = Arc::clone(&self.engine);
        self.snapshots.run(move || engine.make_durable().map_err(io::Error::other)).await
    }

    /// Whether a recovery has frozen the replica (H8). May read from disk.
    pub(crate) fn is_frozen(&self, stream: StreamId) -> io::Result<bool> {
        let frozen = ownership::frozen(self.engine.as_ref(), stream.group);
        Ok(frozen.map_err(io::Error::other)? == Some(stream.replica))
    }

    pub(crate) fn check_log(&self, stream: StreamId) -> Result<(), HostError> {
        let Some(Damage { file, offset, reason }) = self.wal.damage(stream) else { return Ok(()) };
        Err(HostError::Corrupt { file, offset, reason })
    }
}
