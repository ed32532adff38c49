//! The sending side of a snapshot transfer.
//!
//! Each transfer has its own connection, so it never delays heartbeats. Files are streamed as fast as the receiver and
//! the rate limit allow, with about 1 MiB in memory. A busy receiver is offered the same files until it accepts them.
//!
//! # Invariants
//!
//! - Nothing is exported until the receiver has accepted a probe: a header with the estimated size and no data.
//!   Failures are retried with exponential backoff.
//! - A leader that must pause sending (R1 a) ends the call early.
//! - A retry probes with the manifest of the kept export, and skips only the files that the reply lists.
//! - Nothing is exported for a node that does not support the group's state machine version (W8).
//! - The call is aborted when the peer's link goes down, so an unresponsive peer cannot block it.
//! - A transfer has no time limit while it makes progress (`copy_watch`).

mod attempt;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::{Links, Malformed};
use annulus_proto::v1;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::snapshot_part::Part;
use annulus_types::{NodeId, ReplicaId};
use bytes::Bytes;
use futures_util::{Stream, stream};
use tonic::{Code, Status};

use self::attempt::{Attempt, Parts};
use crate::copy_watch::{COPY_STALL_TIMEOUT, CopyAborted, CopyWatch};
use crate::replica::{FailedAt, ReplicaState};
use crate::snapshot::export::Export;
use crate::snapshot::files::{FileEntry, Manifest, StoredSnapshot};
use crate::snapshot::store::SnapshotStore;
use crate::snapshot::store::partial::FileSet;
use crate::snapshot::{SnapshotContent, SnapshotView};
use crate::types::{Vote, vote_from_wire, vote_to_wire, wal_vote};

/// How often to check that the peer's link is still up.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long the receiver may take to answer a probe. Short, because the engine's views stay open meanwhile (E2).
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Releases without probe support treat a probe as a truncated snapshot. They return this text, which has no status
/// code of its own, only after all other checks have passed.
const LEGACY_PROBE_ACCEPTED: &str = "it ends early";
/// The reason with which every release rejects a snapshot for a replica that it does not run.
const NO_SUCH_REPLICA: &str = "no such replica";

#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("the peer cannot be reached")]
    Down,
    #[error(
        "the receiving node supports state machine versions up to {known}, but the group has version {needed}"
    )]
    Older { known: u16, needed: u16 },
    #[error("sending is paused because no quorum responds")]
    Silent,
    #[error("the peer is busy with other snapshots")]
    Busy,
    #[error("the peer did not reply within {PROBE_TIMEOUT:?}")]
    ProbeTimeout,
    #[error("cannot write or read the snapshot files: {0}")]
    Files(#[from] io::Error),
    #[error("the peer rejected the snapshot: {0}")]
    Refused(String),
    #[error("the peer rejected the snapshot: {0}")]
    NoSpace(String),
    #[error("the last attempts have completed no further file")]
    Futile,
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Aborted(#[from] CopyAborted),
}

impl From<Status> for SendError {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::ResourceExhausted => Self::Busy,
            Code::OutOfRange => Self::NoSpace(status.message().to_owned()),
            _ => Self::Refused(status.message().to_owned()),
        }
    }
}

/// Checks that `node` supports the group's state machine version. Call this before writing snapshot files.
pub(crate) fn check_receiver(
    links: &Links,
    replica: &ReplicaState,
    node: NodeId,
) -> Result<(), SendError> {
    let needed = replica.progress.applied().machine_version;
    let known = links.capabilities(node).ok_or(SendError::Down)?.machine_version;
    if known < needed { Err(SendError::Older { known, needed }) } else { Ok(()) }
}

/// One snapshot transfer from this replica to `target`.
pub(crate) struct SnapshotSender {
    pub(crate) links: Arc<Links>,
    pub(crate) replica: Arc<ReplicaState>,
    pub(crate) node: NodeId,
    pub(crate) target: ReplicaId,
    pub(crate) vote: Vote,
    /// Whether the receiver must keep its disk reserve.
    pub(crate) keep_reserve: bool,
}

impl SnapshotSender {
    /// Writes the snapshot files unless they are a kept export, sends them and waits until they are installed. Returns
    /// the receiver's term and leader. Dropping the future aborts the transfer.
    pub(crate) async fn run(
        &self,
        store: &Arc<SnapshotStore>,
        content: SnapshotContent,
    ) -> Result<Vote, SendError> {
        let watch = CopyWatch::new(&self.links, &self.replica, store, (self.target, self.node));
        let copy = Box::pin(async {
            match content {
                SnapshotContent::View(view) => {
                    self.send(&self.export(&view, &watch).await?, &watch).await
                }
                SnapshotContent::Stored(files) | SnapshotContent::Received(files, _) => {
                    self.resume(files, &watch).await
                }
                SnapshotContent::MetadataOnly => Err(SendError::Busy),
            }
        });
        let sent = watch.run(COPY_STALL_TIMEOUT, copy).await;
        if matches!(sent, Err(CopyAborted::Stalled)) {
            self.replica.snapshot_retries.failed(self.node, FailedAt::Export);
        }
        sent?
    }

    /// Prepares the snapshot if the receiver is ready for it.
    pub(crate) async fn export(
        &self,
        view: &Arc<SnapshotView>,
        watch: &CopyWatch,
    ) -> Result<Arc<Export>, SendError> {
        if !self.links.is_up(self.node) {
            return Err(SendError::Down);
        }
        let retries = &self.replica.snapshot_retries;
        let bytes = retries.expected_bytes(view.min_bytes());
        // The file must not be empty, or a release without probe support would try to install it.
        let files = vec![FileEntry { id: 0, bytes: bytes.max(1), crc: 0 }];
        let estimate = Manifest { group: self.replica.group, state: view.state().clone(), files };
        match Box::pin(self.probe(&estimate)).await {
            // A busy receiver passes the probe; the snapshot files are offered again later.
            Ok(_) | Err(SendError::Busy) => {}
            Err(error) => return Err(error),
        }
        watch.set_total_bytes(view.min_bytes());
        let exporting = Box::pin(Export::of(view, bytes));
        let exported = self.replica.retain_log_for(self.target, view.last_index(), exporting).await;
        let export = exported.inspect_err(|_| retries.failed(self.node, FailedAt::Export))?;
        retries.started_over(self.node);
        retries.exported(view.min_bytes(), export.manifest().bytes());
        watch.set_total_bytes(export.manifest().bytes());
        Ok(Arc::new(export))
    }

    /// Sends a new export and waits until it is installed. Returns the receiver's term and leader.
    pub(crate) async fn send(
        &self,
        export: &Arc<Export>,
        watch: &CopyWatch,
    ) -> Result<Vote, SendError> {
        self.transfer(Attempt::new(self, Arc::clone(export), false), watch).await
    }

    /// Like [`Self::send`], for a kept export. Skips the files that the receiver holds.
    pub(crate) async fn resume(
        &self,
        files: Arc<StoredSnapshot>,
        watch: &CopyWatch,
    ) -> Result<Vote, SendError> {
        if !self.links.is_up(self.node) {
            return Err(SendError::Down);
        }
        watch.set_total_bytes(files.manifest().bytes());
        self.transfer(Attempt::new(self, Arc::new(Export::Files(files)), true), watch).await
    }

    async fn transfer(
        &self,
        mut attempt: Attempt<'_>,
        watch: &CopyWatch,
    ) -> Result<Vote, SendError> {
        let offers = Box::pin(async {
            loop {
                match self.offer_missing_files(&attempt, watch).await {
                    Err(SendError::Busy) => watch.wait_in_queue().await,
                    sent => return sent,
                }
            }
        });
        let transfer = Box::pin(async {
            tokio::select! {
                biased;
                sent = offers => sent,
                error = attempt.export.out_of_space() => {
                    self.replica.snapshot_retries.failed(self.node, FailedAt::Export);
                    Err(error.into())
                }
            }
        });
        let last = attempt.export.manifest().last()?;
        let sent = self.replica.retain_log_for(self.target, last.index, transfer).await;
        // A receiver that lacks space may have room for a later state, after deletions.
        attempt.is_final = matches!(sent, Ok(_) | Err(SendError::NoSpace(_) | SendError::Futile));
        sent
    }

    async fn offer_missing_files(
        &self,
        attempt: &Attempt<'_>,
        watch: &CopyWatch,
    ) -> Result<Vote, SendError> {
        let (retries, manifest) = (&self.replica.snapshot_retries, attempt.export.manifest());
        let mut held = FileSet::new();
        if attempt.is_retry {
            held = Box::pin(self.probe(manifest)).await?;
            let held_bytes = manifest.bytes_of(&held);
            watch.resume_at(held_bytes);
            retries.resumed(self.node, held.len());
            // A receiver that has all files may be installing them.
            let lacks_files = held.len() < manifest.files.len();
            if lacks_files
                && retries.is_exhausted(self.node)
                && self.replica.has_export_for(self.node)
            {
                return Err(SendError::Futile);
            }
            let (group, node, bytes) = (self.replica.group, self.node, manifest.bytes());
            tracing::debug!(%group, %node, held_bytes, bytes, "resuming a snapshot transfer");
        }
        let sent = self.offer(attempt, &held).await;
        match &sent {
            Ok(_) => retries.succeeded(self.node),
            Err(SendError::Busy) => {}
            Err(_) => retries.failed(self.node, FailedAt::Export),
        }
        sent
    }

    /// Asks whether the receiver would accept this snapshot. Returns the files that it does not need.
    async fn probe(&self, manifest: &Manifest) -> Result<FileSet, SendError> {
        let asking = async {
            check_receiver(&self.links, &self.replica, self.node)?;
            let header = v1::SnapshotHeader { probe: true, ..self.header(manifest) };
            let probe = stream::iter([v1::SnapshotPart { part: Some(Part::Header(header)) }]);
            let replied = tokio::time::timeout(PROBE_TIMEOUT, self.call(probe)).await;
            replied.map_err(|_| SendError::ProbeTimeout)?
        };
        let error = match asking.await {
            Ok(reply) => return Ok(reply.held_files.into_iter().collect()),
            Err(error) => error,
        };
        let stage = match &error {
            SendError::Busy => return Err(error),
            SendError::Refused(reason) if reason == LEGACY_PROBE_ACCEPTED => {
                return Ok(FileSet::new());
            }
            SendError::Refused(reason) if reason == NO_SUCH_REPLICA => {
                FailedAt::Absent(self.target)
            }
            _ => FailedAt::Check,
        };
        self.replica.snapshot_retries.failed(self.node, stage);
        Err(error)
    }

    async fn call(
        &self,
        parts: impl Stream<Item = v1::SnapshotPart> + Send + 'static,
    ) -> Result<v1::SnapshotReply, SendError> {
        if !self.replica.may_send() {
            return Err(SendError::Silent);
        }
        let channel = self.links.dial(self.node).await.ok_or(SendError::Down)?;
        let mut client = PeerClient::new(channel);
        tokio::select! {
            biased;
            reply = client.send_snapshot(parts) => Ok(reply?.into_inner()),
            () = self.link_lost() => Err(SendError::Down),
        }
    }

    async fn offer(&self, attempt: &Attempt<'_>, skipped: &FileSet) -> Result<Vote, SendError> {
        let skipped_files = skipped.iter().copied().collect();
        let header = v1::SnapshotHeader { skipped_files, ..self.header(attempt.export.manifest()) };
        let parts = attempt.parts(header, skipped);
        let reply = self.call(Box::pin(stream::unfold(parts, Parts::next))).await?;
        let vote = vote_from_wire(reply.vote)?;
        if vote == self.vote {
            let now = self.replica.clock.boot();
            let (sent_under, follower) = (wal_vote(&vote), self.target);
            self.replica.lease.replied(sent_under, follower, now);
        }
        Ok(vote)
    }

    fn header(&self, manifest: &Manifest) -> v1::SnapshotHeader {
        let sender = self.links.options().sender();
        v1::SnapshotHeader {
            cluster_id: Bytes::copy_from_slice(&sender.cluster.0),
            protocol: annulus_proto::PROTOCOL,
            node: sender.node.0,
            incarnation: sender.incarnation,
            group: self.replica.group.0,
            from: self.replica.me.0,
            to: self.target.0,
            vote: Some(vote_to_wire(&self.vote)),
            manifest: manifest.encode(),
            about: Some(self.links.ping()),
            probe: false,
            keep_reserve: self.keep_reserve,
            skipped_files: Vec::new(),
        }
    }

    async fn link_lost(&self) {
        while self.links.is_up(self.node) {
            tokio::time::sleep(LINK_CHECK_INTERVAL).await;
        }
    }
}
