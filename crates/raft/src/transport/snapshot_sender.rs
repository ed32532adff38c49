//! The sending side of a snapshot transfer.
//!
//! Each transfer has its own connection, so it never delays heartbeats. Files are streamed as fast as the receiver and
//! the rate limit allow, with about 1 MiB in memory. A busy receiver is offered the same files until it accepts them.
//!
//! # Invariants
//!
//! - Nothing is exported until the receiver has accepted a probe: a header with the estimated size and no data.
//!   Failures are retried with exponential backoff.
//! - A leader that must pause sending (R1 a) ends the call early, and the receiver discards the incomplete snapshot.
//! - Nothing is exported for a node that does not support the group's state machine version (W8).
//! - The call is aborted when the peer's link goes down, so an unresponsive peer cannot block it.
//! - A transfer has no time limit while it makes progress (`copy_watch`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::{Links, Malformed};
use annulus_proto::v1;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::snapshot_part::Part;
use annulus_types::limits::PEER_PIECE_BYTES;
use annulus_types::{NodeId, ReplicaId};
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, stream};
use tonic::{Code, Status};

use crate::copy_watch::{COPY_STALL_TIMEOUT, CopyAborted, CopyWatch};
use crate::replica::{FailedAt, ReplicaState};
use crate::snapshot::SnapshotView;
use crate::snapshot::export::{Export, ExportReader};
use crate::snapshot::files::{FileEntry, Manifest};
use crate::snapshot::throttle::ThrottlePeriod;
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
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Aborted(#[from] CopyAborted),
}

impl From<Status> for SendError {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::ResourceExhausted => Self::Busy,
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
    /// Writes the snapshot files, sends them and waits until they are installed. Returns the receiver's term and
    /// leader. Dropping the future aborts the transfer.
    pub(crate) async fn run(&self, view: &Arc<SnapshotView>) -> Result<Vote, SendError> {
        let target = (self.target, self.node);
        let watch = CopyWatch::new(&self.links, &self.replica, view.store(), target);
        let copy = Box::pin(async { self.send(&self.export(view, &watch).await?, &watch).await });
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
        let checked = Box::pin(self.check(view, bytes)).await;
        let stage = |error: &SendError| match error {
            SendError::Refused(reason) if reason == NO_SUCH_REPLICA => {
                FailedAt::Absent(self.target)
            }
            _ => FailedAt::Check,
        };
        checked.inspect_err(|error| retries.failed(self.node, stage(error)))?;
        watch.set_total_bytes(view.min_bytes());
        let exporting = Box::pin(Export::of(view, bytes));
        let exported = self.replica.retain_log_for(self.target, view.last_index(), exporting).await;
        let export = exported.inspect_err(|_| retries.failed(self.node, FailedAt::Export))?;
        retries.exported(view.min_bytes(), export.manifest().bytes());
        watch.set_total_bytes(export.manifest().bytes());
        Ok(Arc::new(export))
    }

    /// Sends the snapshot files and waits until they are installed. Returns the receiver's term and leader.
    pub(crate) async fn send(
        &self,
        export: &Arc<Export>,
        watch: &CopyWatch,
    ) -> Result<Vote, SendError> {
        let offers = Box::pin(async {
            loop {
                match self.offer(export).await {
                    Err(SendError::Busy) => watch.wait_in_queue().await,
                    sent => return sent,
                }
            }
        });
        let transfer = Box::pin(async {
            tokio::select! {
                biased;
                sent = offers => sent,
                error = export.out_of_space() => Err(error.into()),
            }
        });
        let last = export.manifest().last()?;
        let sent = self.replica.retain_log_for(self.target, last.index, transfer).await;
        match &sent {
            Ok(_) => self.replica.snapshot_retries.succeeded(self.node),
            Err(_) => self.replica.snapshot_retries.failed(self.node, FailedAt::Export),
        }
        sent
    }

    async fn check(&self, view: &SnapshotView, bytes: u64) -> Result<(), SendError> {
        check_receiver(&self.links, &self.replica, self.node)?;
        // The file must not be empty, or a release without probe support would try to install it.
        let files = vec![FileEntry { id: 0, bytes: bytes.max(1), crc: 0 }];
        let manifest = Manifest { group: self.replica.group, state: view.state().clone(), files };
        let header = v1::SnapshotHeader { probe: true, ..self.header(&manifest) };
        let probe = stream::iter([v1::SnapshotPart { part: Some(Part::Header(header)) }]);
        match tokio::time::timeout(PROBE_TIMEOUT, self.call(probe)).await {
            // A busy receiver passes the probe; the snapshot files are offered again later.
            Ok(Ok(_) | Err(SendError::Busy)) => Ok(()),
            Ok(Err(SendError::Refused(reason))) if reason == LEGACY_PROBE_ACCEPTED => Ok(()),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(SendError::ProbeTimeout),
        }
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

    async fn offer(&self, export: &Arc<Export>) -> Result<Vote, SendError> {
        let parts = Parts {
            replica: Arc::clone(&self.replica),
            header: Some(self.header(export.manifest())),
            export: Arc::clone(export),
            file: 0,
            reader: None,
            piece: Bytes::new(),
            period: export.begin_throttle(),
        };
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
        }
    }

    async fn link_lost(&self) {
        while self.links.is_up(self.node) {
            tokio::time::sleep(LINK_CHECK_INTERVAL).await;
        }
    }
}

/// Produces the parts of one transfer on demand.
struct Parts {
    replica: Arc<ReplicaState>,
    /// The first message of the transfer; `None` once sent.
    header: Option<v1::SnapshotHeader>,
    export: Arc<Export>,
    /// The index of the current file in the manifest.
    file: usize,
    reader: Option<ExportReader>,
    /// Data read but not sent yet.
    piece: Bytes,
    period: ThrottlePeriod,
}

impl Parts {
    /// The next part, or `None` at the end or on failure. The receiver detects a failure by the missing data.
    async fn next(mut self) -> Option<(v1::SnapshotPart, Self)> {
        let part = self.read().await?;
        let may_send = self.replica.may_send();
        may_send.then_some((v1::SnapshotPart { part: Some(part) }, self))
    }

    async fn read(&mut self) -> Option<Part> {
        if let Some(header) = self.header.take() {
            return Some(Part::Header(header));
        }
        while self.piece.is_empty() {
            let entry = *self.export.manifest().files.get(self.file)?;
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
                Ok((_, piece)) if piece.is_empty() => self.file += 1,
                Ok((reader, piece)) => {
                    self.reader = Some(reader);
                    self.piece = self.maybe_corrupt(piece);
                }
                Err(error) => {
                    tracing::warn!(group = %self.replica.group, %error, "cannot read snapshot file");
                    return None;
                }
            }
        }
        let data = self.piece.split_to(self.piece.len().min(PEER_PIECE_BYTES));
        let store = self.export.store();
        store.throttle.pass(data.len() as u64, self.period).await;
        store.activity.copied(self.replica.group, data.len() as u64);
        self.replica.meter.state_sent(data.len());
        let data = v1::SnapshotData { file: u32::try_from(self.file).ok()?, data };
        Some(Part::Data(data))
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
