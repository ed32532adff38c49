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
//! - Rows are staged during the transfer (`early`) only if it starts from the first file, and the disk has room for a
//!   second attempt.
//! - A snapshot waits for the other incoming one, unless both fit above the disk reserve.
//! - With `keep_reserve`, it must fit there alone too, and the space is measured again after every write.
//! - A snapshot is acknowledged only once its entries are durable here, even if it did not have to be installed (L9).
//! - A probe goes through the same checks as a header and stores nothing. Its reply lists the files that the sender
//!   may skip (`snapshot::store::partial`).
//!
//! # Failure
//!
//! Any error ends the call with a reason. The complete files stay for the retry, unless this node's disk has failed or
//! lacks space, or the snapshot is invalid.

mod early;
mod incoming;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::Engine;
use annulus_peers::{BootCheckError, BootReport, Links, Malformed, frames};
use annulus_proto::v1;
use annulus_proto::v1::snapshot_part::Part;
use annulus_runtime::Tasks;
use annulus_types::disk::{JOURNAL_BYTES, space_for_copies};
use annulus_types::{GroupId, NodeId, ReplicaId};
use openraft::RaftState;
use openraft::storage::Snapshot;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::{Status, Streaming};

use self::early::EarlyStaging;
use self::incoming::IncomingSnapshot;
use crate::group::Group;
use crate::registry::Registry;
use crate::snapshot::SnapshotContent;
use crate::snapshot::files::Manifest;
use crate::snapshot::store::SnapshotStore;
use crate::snapshot::store::partial::FileSet;
use crate::types::{LogId, TypeConfig, Vote, entry_id, vote_from_wire, vote_to_wire, wal_vote};
use crate::weaken::{Weaken, Weakened};

/// The transfer is aborted if no part arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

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
    #[error("the disk is full")]
    DiskFull,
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
    #[error("the files that the sender skips are no longer here")]
    NotHeld,
}

impl ReceiveError {
    /// Whether a retry can use the files that have arrived.
    fn is_resumable(&self) -> bool {
        matches!(self, Self::Broken(_) | Self::Incomplete | Self::Corrupt(_) | Self::Stopped)
    }
}

/// Receives the snapshots that leaders send to this node.
pub(crate) struct SnapshotReceiver {
    pub(crate) tasks: Tasks,
    pub(crate) links: Arc<Links>,
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) engine: Arc<dyn Engine>,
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
            if matches!(refusal, ReceiveError::DiskFull | ReceiveError::NoSpace { .. }) {
                return Status::out_of_range(refusal.to_string());
            }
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
        let skipped: FileSet = header.skipped_files.iter().copied().collect();
        let (group, vote, manifest) = self.addressee(header)?;
        // The reply to an earlier transfer may have been lost, or its installation may still be running.
        if (is_probe || !skipped.is_empty()) && has_committed(&group, manifest.last()?).await? {
            let all: FileSet = manifest.positions().map(|(position, _)| position).collect();
            if is_probe {
                return Ok(probe_reply(all));
            }
            if skipped == all {
                // openraft does not install a snapshot of committed entries, so it needs no files.
                return install(&group, vote, &manifest, SnapshotContent::MetadataOnly).await;
            }
        }
        if group.replica.disk_limits.rejects_entries() {
            return Err(ReceiveError::DiskFull);
        }
        // An earlier call for this snapshot may not have noticed yet that its connection is broken.
        let held = self.snapshots.partials.held(&manifest).ok_or(ReceiveError::Busy)?;
        let reused_bytes = manifest.bytes_of(if is_probe { &held } else { &skipped });
        let reserve = self.snapshots.reserve_bytes();
        let needed = if keeps_reserve {
            space_for_copies(manifest.bytes(), self.snapshots.is_engine_crash_safe)
                .saturating_add(reserve)
        } else {
            manifest.bytes().saturating_mul(2).saturating_add(manifest.bytes().min(JOURNAL_BYTES))
        };
        let needed = needed - reused_bytes;
        let reused = (reused_bytes > 0).then_some(&manifest);
        let checked = check_free(&self.snapshots, needed, reused).await;
        group.set_missing_snapshot_bytes(match &checked {
            Err(ReceiveError::NoSpace { needed, free }) => needed - free,
            _ => 0,
        });
        let free = checked?;
        if is_probe {
            return Ok(probe_reply(held));
        }
        let Some(_permit) = self.snapshots.try_receive_permit(manifest.bytes()) else {
            return Err(ReceiveError::Busy);
        };
        if keeps_reserve || self.snapshots.has_several_incoming() {
            let for_all = reserve.saturating_add(self.snapshots.space_for_incoming());
            let for_all = for_all.saturating_sub(reused_bytes);
            if self.snapshots.make_room(free, for_all, reused).await? < for_all {
                return Err(ReceiveError::Busy);
            }
        }
        let snapshot_dir = if skipped.is_empty() {
            self.snapshots.begin_partial(&manifest, manifest.last()?.index).await?
        } else {
            let resumed = self.snapshots.resume_partial(&manifest, &skipped).await?;
            resumed.ok_or(ReceiveError::NotHeld)?
        };
        let dir = snapshot_dir.path().to_owned();
        let min_free_bytes = keeps_reserve.then_some(needed);
        let incoming =
            IncomingSnapshot::new(snapshot_dir, manifest.clone(), &skipped, min_free_bytes);
        let early = (skipped.is_empty() && self.can_stage_early(free)).then(|| EarlyStaging {
            engine: Arc::clone(&self.engine),
            dir: dir.clone(),
            manifest,
            staged_bytes: Arc::clone(&incoming.staged_bytes),
        });
        let received = receive(&group, vote, incoming, early, parts).await;
        if !received.as_ref().is_err_and(ReceiveError::is_resumable) {
            self.snapshots.discard_partial(&dir);
        }
        received
    }

    /// Whether a retry would fit beside the rows that a broken transfer has staged, which take a while to free. Never
    /// with sled, whose rows take an unknown multiple of their size.
    fn can_stage_early(&self, free: u64) -> bool {
        let for_two_attempts = self.snapshots.space_for_incoming().saturating_mul(2);
        self.snapshots.is_engine_crash_safe
            && free >= self.snapshots.tight_bytes().saturating_add(for_two_attempts)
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

fn probe_reply(held: FileSet) -> v1::SnapshotReply {
    v1::SnapshotReply { vote: None, held_files: held.into_iter().collect() }
}

/// Returns the free space, if it is at least `needed`. The files of broken transfers make room, except for `reused`.
async fn check_free(
    store: &SnapshotStore,
    needed: u64,
    reused: Option<&Manifest>,
) -> Result<u64, ReceiveError> {
    let free = store.make_room(store.space().await?.free, needed, reused).await?;
    if free < needed {
        return Err(ReceiveError::NoSpace { needed, free });
    }
    Ok(free)
}

/// Whether the replica has committed `last`, or has accepted a snapshot that includes it.
async fn has_committed(group: &Group, last: LogId) -> Result<bool, ReceiveError> {
    let has_committed = move |state: &RaftState<TypeConfig>| Some(&last) <= state.local_committed();
    group.raft.with_raft_state(has_committed).await.map_err(|_| ReceiveError::Stopped)
}

/// Stores the rest of the stream, then installs the snapshot.
async fn receive(
    group: &Group,
    vote: Vote,
    mut incoming: IncomingSnapshot,
    early: Option<EarlyStaging>,
    mut parts: Streaming<v1::SnapshotPart>,
) -> Result<v1::SnapshotReply, ReceiveError> {
    let complete = watch::Sender::new(Some(0));
    let store = async {
        while let Some(part) = next_part(&mut parts).await? {
            match part {
                Part::Data(data) => incoming.take(data).await?,
                Part::Header(_) => return Err(Malformed("the snapshot has a second header").into()),
            }
            complete.send_replace(Some(incoming.complete_files()));
        }
        complete.send_replace(None);
        Ok::<_, ReceiveError>(())
    };
    let stage = async {
        let Some(early) = early else { return Ok(None) };
        Ok(Box::pin(early.run(group, complete.subscribe())).await)
    };
    let ((), staging) = tokio::try_join!(biased; store, stage)?;
    let staged_files = staging.as_ref().map_or(0, |staging| staging.files);
    let stored = Arc::new(incoming.finish(staged_files).await?);
    let content = SnapshotContent::Received(Arc::clone(&stored), Arc::new(Mutex::new(staging)));
    install(group, vote, stored.manifest(), content).await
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
    manifest: &Manifest,
    content: SnapshotContent,
) -> Result<v1::SnapshotReply, ReceiveError> {
    let last = manifest.last()?;
    // Two different committed entries at one index mean that one of the replicas is corrupt.
    let contradicts = move |state: &RaftState<TypeConfig>| {
        let committed = state.local_committed();
        committed.is_some_and(|committed| last > *committed && last.index <= committed.index)
    };
    let contradicts = group.raft.with_raft_state(contradicts).await;
    if contradicts.map_err(|_| ReceiveError::Stopped)? {
        return Err(ReceiveError::Contradiction);
    }
    let snapshot = Snapshot { meta: manifest.meta(), snapshot: content };
    let installed = group.raft.install_full_snapshot(vote, snapshot).await;
    let found = installed.map_err(|_| ReceiveError::Stopped)?.vote;
    if found == vote {
        group.replica.promises.record_leader_contact(wal_vote(&vote));
    }
    Ok(v1::SnapshotReply { vote: Some(vote_to_wire(&found)), held_files: Vec::new() })
}
