//! The receiving side of a snapshot transfer.
//!
//! # Invariants
//!
//! - Nothing is stored until the header is validated: cluster, protocol, group and replica (N2), and that the snapshot
//!   is consistent with the sender's term. openraft would treat a snapshot that contradicts its term or committed
//!   entries as corruption and stop the replica.
//! - The sender is checked as on a link: by its boot history (N1) and, if it is a known member, by its node.
//! - openraft gets a snapshot only after every file has been read back from disk and matches the manifest's length and
//!   checksum.
//! - A transfer buffers about 1 MiB in memory and writes no more than the announced size. Twice that size must be free,
//!   and room for the journal, because the rows are then copied into the engine.
//! - A snapshot waits for the other incoming one, unless both fit above the disk reserve.
//! - With `keep_reserve`, it must fit there alone too, and the space is measured again after every write.
//! - A snapshot is acknowledged only once its entries are durable here, even if it did not have to be installed (L9).
//! - A probe goes through the same checks as a header and stores nothing.
//!
//! # Failure
//!
//! Any error ends the call with a reason. The files are deleted, and the sender starts over.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::{BootCheckError, BootReport, Links, Malformed, frames};
use annulus_proto::v1;
use annulus_proto::v1::snapshot_part::Part;
use annulus_runtime::Tasks;
use annulus_types::limits::PEER_PIECE_BYTES;
use annulus_types::{GroupId, NodeId, ReplicaId};
use bytes::BytesMut;
use openraft::RaftState;
use openraft::storage::Snapshot;
use tonic::{Status, Streaming};

use crate::group::Group;
use crate::registry::Registry;
use crate::snapshot::SnapshotContent;
use crate::snapshot::files::{CHUNK_BYTES, FileWriter, MIN_SYNCED_BYTES, Manifest, StoredSnapshot};
use crate::snapshot::store::{JOURNAL_BYTES, SnapshotDir, SnapshotStore, space_for_copies};
use crate::snapshot::throttle::ThrottlePeriod;
use crate::types::{TypeConfig, Vote, entry_id, vote_from_wire, vote_to_wire, wal_vote};
use crate::weaken::{Weaken, Weakened};

/// The transfer is aborted if no part arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const BLOCK_BYTES: u64 = 4_096;

#[derive(Debug, thiserror::Error)]
enum ReceiveError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("sender rejected: {0}")]
    NotHeard(#[from] BootCheckError),
    #[error("sender rejected: {0}")]
    LeaseMismatch(String),
    #[error("the sending replica is a member on a different node")]
    WrongNode,
    /// Senders compare this text, so it must not change.
    #[error("no such replica")]
    NoSuchReplica,
    #[error("{0}")]
    NotNow(&'static str),
    #[error(
        "the snapshot needs {needed} free bytes on the receiver, which has {free}; free up space or enlarge its disk"
    )]
    NoSpace { needed: u64, free: u64 },
    #[error("too many snapshots are being received")]
    Busy,
    #[error("the snapshot contradicts the sender's term or the receiver's committed log")]
    Contradiction,
    #[error("file {0} differs from the manifest")]
    Corrupt(u64),
    /// Senders compare this text with `LEGACY_PROBE_ACCEPTED`.
    #[error("it ends early")]
    Incomplete,
    #[error("the transfer failed: {0}")]
    Broken(String),
    #[error("cannot store the snapshot files: {0}")]
    Files(#[from] io::Error),
    #[error("the replica has stopped")]
    Stopped,
}

/// Receives the snapshots that leaders send to this node.
pub(crate) struct SnapshotReceiver {
    pub(crate) tasks: Tasks,
    pub(crate) links: Arc<Links>,
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) weaken: Weakened,
}

impl SnapshotReceiver {
    pub(crate) async fn accept_snapshot(
        &self,
        parts: Streaming<v1::SnapshotPart>,
    ) -> Result<v1::SnapshotReply, Status> {
        Box::pin(self.take_snapshot(parts)).await.map_err(|refusal| {
            if matches!(refusal, ReceiveError::Busy) {
                return Status::resource_exhausted(refusal.to_string());
            }
            tracing::info!(reason = %refusal, "snapshot rejected");
            Status::failed_precondition(refusal.to_string())
        })
    }

    async fn take_snapshot(
        &self,
        mut parts: Streaming<v1::SnapshotPart>,
    ) -> Result<v1::SnapshotReply, ReceiveError> {
        let Some(Part::Header(header)) = next_part(&mut parts).await? else {
            return Err(Malformed("the snapshot does not start with a header").into());
        };
        frames::check_sender(&header.cluster_id, header.protocol, self.links.options().cluster)?;
        self.check_sender_boot(&header).await?;
        let is_probe = header.probe;
        let keeps_reserve = header.keep_reserve;
        let (group, vote, manifest) = self.addressee(header)?;
        if group.replica.disk_limits.rejects_entries() {
            return Err(ReceiveError::NotNow("the disk is full"));
        }
        let reserve = self.snapshots.reserve_bytes();
        let needed = if keeps_reserve {
            space_for_copies(manifest.bytes(), self.snapshots.is_engine_crash_safe)
                .saturating_add(reserve)
        } else {
            manifest.bytes().saturating_mul(2).saturating_add(manifest.bytes().min(JOURNAL_BYTES))
        };
        let free = check_free(&self.snapshots, needed).await?;
        if is_probe {
            return Ok(v1::SnapshotReply { vote: None });
        }
        let Some(_permit) = self.snapshots.try_receive_permit(manifest.bytes()) else {
            return Err(ReceiveError::Busy);
        };
        let may_wait = keeps_reserve || self.snapshots.has_several_incoming();
        if may_wait && free < reserve + self.snapshots.space_for_incoming() {
            return Err(ReceiveError::Busy);
        }
        let min_free_bytes = keeps_reserve.then_some(needed);
        let mut incoming =
            IncomingSnapshot::begin(&self.snapshots, manifest, min_free_bytes).await?;
        while let Some(part) = next_part(&mut parts).await? {
            match part {
                Part::Data(data) => incoming.take(data).await?,
                Part::Header(_) => return Err(Malformed("the snapshot has a second header").into()),
            }
        }
        let stored = incoming.finish().await?;
        install(&group, vote, stored).await
    }

    /// Checks the header for a rolled-back or copied data directory of the sender, as for a ping (N1).
    async fn check_sender_boot(&self, header: &v1::SnapshotHeader) -> Result<(), ReceiveError> {
        if self.weaken.is(Weaken::TrustEveryFrame) {
            return Ok(());
        }
        let about = header.about.as_ref();
        let is_of = |info: &v1::NodeInfo| info.id == header.node;
        let about = about.filter(|about| about.info.as_ref().is_some_and(is_of));
        let about = about.ok_or(Malformed("the snapshot header does not identify its sender"))?;
        if let Some(reason) =
            self.links.options().lease_mismatch(NodeId(header.node), about.lease_ms)
        {
            return Err(ReceiveError::LeaseMismatch(reason));
        }
        let boot = BootReport::from_ping(header.incarnation, about);
        self.links.boot_history.check_ping(NodeId(header.node), boot).await?;
        Ok(())
    }

    /// Validates the header and returns the target group, the sender's term and id, and the manifest.
    fn addressee(
        &self,
        header: v1::SnapshotHeader,
    ) -> Result<(Arc<Group>, Vote, Manifest), ReceiveError> {
        let group =
            self.registry.group(GroupId(header.group)).ok_or(ReceiveError::NoSuchReplica)?;
        if group.replica.me.0 != header.to {
            return Err(ReceiveError::NoSuchReplica);
        }
        let member = group.replica.members.node_of(ReplicaId(header.from));
        let is_on_other_node = member.is_some_and(|member| member.0 != header.node);
        if is_on_other_node && !self.weaken.is(Weaken::TrustEveryFrame) {
            return Err(ReceiveError::WrongNode);
        }
        if self.tasks.is_stopping() || group.replica.health.halted().is_some() {
            return Err(ReceiveError::Stopped);
        }
        let vote = vote_from_wire(header.vote)?;
        let manifest = Manifest::decode(header.manifest)?;
        if manifest.group != group.id() {
            return Err(Malformed("the snapshot belongs to another group").into());
        }
        let (last, leads) = (entry_id(&manifest.last()?), wal_vote(&vote));
        let is_from_leader = leads.committed
            && leads.leader.0 == header.from
            && (last.term, last.leader) <= (leads.term, leads.leader);
        if is_from_leader { Ok((group, vote, manifest)) } else { Err(ReceiveError::Contradiction) }
    }
}

/// Returns the free space, if it is at least `needed`.
async fn check_free(store: &SnapshotStore, needed: u64) -> Result<u64, ReceiveError> {
    let free = store.space().await?.free;
    if free < needed {
        return Err(ReceiveError::NoSpace { needed, free });
    }
    Ok(free)
}

async fn next_part(parts: &mut Streaming<v1::SnapshotPart>) -> Result<Option<Part>, ReceiveError> {
    match tokio::time::timeout(IDLE_TIMEOUT, parts.message()).await {
        Ok(Ok(None)) => Ok(None),
        Ok(Ok(Some(v1::SnapshotPart { part: Some(part) }))) => Ok(Some(part)),
        Ok(Ok(Some(v1::SnapshotPart { part: None }))) => {
            Err(Malformed("empty snapshot part").into())
        }
        Ok(Err(status)) => Err(ReceiveError::Broken(status.message().to_owned())),
        Err(_) => Err(ReceiveError::Broken("timed out waiting for data".to_owned())),
    }
}

/// Passes a complete snapshot to openraft and waits until it is installed, or until the log holds its entries durably.
async fn install(
    group: &Group,
    vote: Vote,
    stored: StoredSnapshot,
) -> Result<v1::SnapshotReply, ReceiveError> {
    let meta = stored.manifest().meta();
    let last = stored.manifest().last()?;
    // Two different committed entries at one index mean that one of the replicas is corrupt.
    let contradicts = move |state: &RaftState<TypeConfig>| {
        let committed = state.local_committed();
        committed.is_some_and(|committed| last > *committed && last.index <= committed.index)
    };
    let contradicts = group.raft.with_raft_state(contradicts).await;
    if contradicts.map_err(|_| ReceiveError::Stopped)? {
        return Err(ReceiveError::Contradiction);
    }
    let snapshot = Snapshot { meta, snapshot: SnapshotContent::Stored(Arc::new(stored)) };
    let installed = group.raft.install_full_snapshot(vote, snapshot).await;
    let found = installed.map_err(|_| ReceiveError::Stopped)?.vote;
    if found == vote {
        group.replica.promises.record_leader_contact(wal_vote(&vote));
    }
    Ok(v1::SnapshotReply { vote: Some(vote_to_wire(&found)) })
}

struct IncomingSnapshot {
    snapshot_dir: SnapshotDir,
    manifest: Manifest,
    /// The index of the current file in the manifest.
    at: usize,
    writer: Option<FileWriter>,
    /// Data received but not written yet.
    buffer: BytesMut,
    period: ThrottlePeriod,
    /// The free space that the rest of the transfer and the installation need, if they must keep the reserve.
    min_free_bytes: Option<u64>,
}

impl IncomingSnapshot {
    async fn begin(
        store: &Arc<SnapshotStore>,
        manifest: Manifest,
        min_free_bytes: Option<u64>,
    ) -> Result<Self, ReceiveError> {
        let snapshot_dir = store.reserve_dir(manifest.group, manifest.last()?.index);
        snapshot_dir.create().await?;
        let period = store.throttle.begin();
        Ok(Self {
            snapshot_dir,
            manifest,
            at: 0,
            writer: None,
            buffer: BytesMut::new(),
            period,
            min_free_bytes,
        })
    }

    async fn take(&mut self, data: v1::SnapshotData) -> Result<(), ReceiveError> {
        let file = usize::try_from(data.file)
            .map_err(|_| Malformed("snapshot file number is out of range"))?;
        if file == self.at + 1 {
            self.close().await?;
        }
        let entry = self.manifest.files.get(self.at).filter(|_| file == self.at).copied();
        let entry = entry.ok_or(Malformed("snapshot parts out of order"))?;
        let written = self.writer.as_ref().map_or(0, FileWriter::bytes);
        let bytes = written + (self.buffer.len() + data.data.len()) as u64;
        if data.data.is_empty() || data.data.len() > PEER_PIECE_BYTES || bytes > entry.bytes {
            return Err(Malformed("snapshot part has an invalid length").into());
        }
        self.buffer.extend_from_slice(&data.data);
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush(entry.id).await?;
        }
        Ok(())
    }

    async fn flush(&mut self, id: u64) -> Result<(), ReceiveError> {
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
        self.writer = Some(store.run(write).await?);
        if let Some(needed) = self.min_free_bytes {
            check_free(&store, needed).await?;
        }
        Ok(())
    }

    /// Finishes the current file and checks it against the manifest.
    async fn close(&mut self) -> Result<(), ReceiveError> {
        let entry = self.manifest.files.get(self.at).copied().ok_or(ReceiveError::Incomplete)?;
        self.flush(entry.id).await?;
        let writer = self.writer.take().ok_or(ReceiveError::Incomplete)?;
        if writer.bytes() < entry.bytes {
            return Err(ReceiveError::Incomplete);
        }
        if writer.finish(entry.id) != entry {
            return Err(ReceiveError::Corrupt(entry.id));
        }
        self.at += 1;
        Ok(())
    }

    /// Checks that all files arrived, then verifies them on disk.
    async fn finish(mut self) -> Result<StoredSnapshot, ReceiveError> {
        if self.at < self.manifest.files.len() {
            self.close().await?;
        }
        if self.at < self.manifest.files.len() {
            return Err(ReceiveError::Incomplete);
        }
        let stored = StoredSnapshot::seal(self.snapshot_dir, self.manifest).await?;
        stored.verify().await?;
        if let Some(needed) = self.min_free_bytes {
            check_free(stored.snapshot_dir().store(), needed.saturating_sub(BLOCK_BYTES)).await?;
        }
        Ok(stored)
    }
}
