//! The sending end of a snapshot.
//!
//! A call of its own on a connection of its own: whatever it carries, heartbeats do not wait behind
//! it. Bytes are read from the files as fast as the receiver and the speed limit allow; about a megabyte is in
//! memory. A receiver that is busy with other snapshots is offered the same files until it takes them.
//!
//! # Invariants
//!
//! - Nothing is exported until this node has room for the files and the receiver has accepted a probe: a header
//!   with the estimated size and no data. Failures delay the next attempt exponentially.
//! - A leader that must be silent (R1 a) sends no part: the call then ends early, and a receiver
//!   installs nothing that is incomplete.
//! - No files are made for a node whose program does not know the group's state machine version (W8).
//! - The call ends with the peer's link: a peer that stopped answering holds up nobody for longer.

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

use crate::replica::{FailedAt, ReplicaState};
use crate::snapshot::Picture;
use crate::snapshot::files::{FileEntry, FileReader, Folder, Manifest};
use crate::snapshot::throttle::Restraint;
use crate::types::{Vote, vote_from_wire, vote_to_wire, wal_vote};

/// Between two looks at the peer's link.
const LOOK: Duration = Duration::from_millis(100);
/// Between two offers to a receiver that is busy.
const OFFER_PAUSE: Duration = Duration::from_millis(500);
/// The engine's views stay open while a probe is pending (E2).
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Releases without probes take one for a truncated snapshot. They return this text, which has no status code of its
/// own, only after all other checks have passed.
const LEGACY_PROBE_ACCEPTED: &str = "it ends early";

/// Why a snapshot did not arrive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("the peer cannot be reached")]
    Down,
    #[error(
        "the program of the receiving node knows no state machine version above {known}, and the group has {needed}"
    )]
    Older { known: u16, needed: u16 },
    #[error("no quorum answers, so that nothing is sent")]
    Silent,
    #[error("other snapshots are on their way to the peer")]
    Busy,
    #[error("the peer did not answer within {PROBE_TIMEOUT:?}")]
    ProbeTimeout,
    #[error("its files: {0}")]
    Files(#[from] io::Error),
    #[error("the peer refused it: {0}")]
    Refused(String),
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

impl From<Status> for SendError {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::ResourceExhausted => Self::Busy,
            _ => Self::Refused(status.message().to_owned()),
        }
    }
}

/// Whether the program of `node` can take the group's state. Asked before files are made of it.
pub(crate) fn check_receiver(
    links: &Links,
    replica: &ReplicaState,
    node: NodeId,
) -> Result<(), SendError> {
    let needed = replica.progress.applied().machine_version;
    let known = links.abilities(node).ok_or(SendError::Down)?.machine_version;
    if known < needed { Err(SendError::Older { known, needed }) } else { Ok(()) }
}

/// Whose snapshot goes where.
pub(crate) struct SnapshotSending {
    pub(crate) links: Arc<Links>,
    pub(crate) replica: Arc<ReplicaState>,
    pub(crate) node: NodeId,
    pub(crate) target: ReplicaId,
    pub(crate) vote: Vote,
}

impl SnapshotSending {
    /// Exports the snapshot, sends it and waits until it is installed. Returns the receiver's vote. Dropping the
    /// future ends the call, and with it the reception.
    pub(crate) async fn run(&self, picture: &Picture) -> Result<Vote, SendError> {
        let folder = self.export(picture).await?;
        self.send(&folder).await
    }

    /// Exports the snapshot if both ends are ready for it.
    pub(crate) async fn export(&self, picture: &Picture) -> Result<Arc<Folder>, SendError> {
        if !self.links.is_up(self.node) {
            return Err(SendError::Down);
        }
        let retries = &self.replica.snapshot_retries;
        let checked = Box::pin(self.check(picture)).await;
        checked.inspect_err(|_| retries.failed(self.node, FailedAt::Check))?;
        let export = Box::pin(picture.folder());
        let exported = self.replica.kept_for(self.target, picture.last_index(), export).await;
        let folder = exported.inspect_err(|_| retries.failed(self.node, FailedAt::Export))?;
        retries.exported(self.node, picture.min_bytes(), folder.manifest().bytes());
        Ok(folder)
    }

    /// Sends exported files and waits until they are installed. Returns the receiver's vote.
    pub(crate) async fn send(&self, folder: &Arc<Folder>) -> Result<Vote, SendError> {
        let transfer = Box::pin(async {
            loop {
                match self.offer(folder).await {
                    Err(SendError::Busy) => tokio::time::sleep(OFFER_PAUSE).await,
                    sent => return sent,
                }
            }
        });
        let last = folder.manifest().last()?;
        let sent = self.replica.kept_for(self.target, last.index, transfer).await;
        match &sent {
            Ok(_) => self.replica.snapshot_retries.succeeded(self.node),
            Err(_) => self.replica.snapshot_retries.failed(self.node, FailedAt::Export),
        }
        sent
    }

    async fn check(&self, picture: &Picture) -> Result<(), SendError> {
        check_receiver(&self.links, &self.replica, self.node)?;
        let bytes = self.replica.snapshot_retries.expected_bytes(self.node, picture.min_bytes());
        picture.check_space(bytes).await?;
        // The file is never empty, or a release without probes would try to install it.
        let files = vec![FileEntry { id: 0, bytes: bytes.max(1), crc: 0 }];
        let manifest =
            Manifest { group: self.replica.group, state: picture.state().clone(), files };
        let header = v1::SnapshotHeader { probe: true, ..self.header(&manifest) };
        let probe = stream::iter([v1::SnapshotPart { part: Some(Part::Header(header)) }]);
        match tokio::time::timeout(PROBE_TIMEOUT, self.call(probe)).await {
            // The files can wait for a busy receiver.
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
        if !self.replica.gate.may_send(self.replica.clock.boot()) {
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

    async fn offer(&self, folder: &Arc<Folder>) -> Result<Vote, SendError> {
        let parts = Parts {
            replica: Arc::clone(&self.replica),
            header: Some(self.header(folder.manifest())),
            folder: Arc::clone(folder),
            file: 0,
            reader: None,
            piece: Bytes::new(),
            restraint: folder.place().store().throttle.begin(),
        };
        let reply = self.call(Box::pin(stream::unfold(parts, Parts::next))).await?;
        let vote = vote_from_wire(reply.vote)?;
        if vote == self.vote {
            let now = self.replica.clock.boot();
            let (sent_under, follower) = (wal_vote(&vote), self.target);
            self.replica.gate.replied(sent_under, follower, now);
        }
        Ok(vote)
    }

    fn header(&self, manifest: &Manifest) -> v1::SnapshotHeader {
        let sender = self.links.sender();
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
            about: Some(self.links.about()),
            probe: false,
        }
    }

    async fn link_lost(&self) {
        while self.links.is_up(self.node) {
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// The parts of one transfer, made as they are asked for.
struct Parts {
    replica: Arc<ReplicaState>,
    /// Until it is sent.
    header: Option<v1::SnapshotHeader>,
    folder: Arc<Folder>,
    /// The file that is read, by its place in the manifest.
    file: usize,
    reader: Option<FileReader>,
    /// What was read and is not sent yet.
    piece: Bytes,
    restraint: Restraint,
}

impl Parts {
    /// The next part. None at the end, and where going on is impossible: a receiver tells the two
    /// apart by what is missing.
    async fn next(mut self) -> Option<(v1::SnapshotPart, Self)> {
        let part = self.read().await?;
        let may_send = self.replica.gate.may_send(self.replica.clock.boot());
        may_send.then_some((v1::SnapshotPart { part: Some(part) }, self))
    }

    async fn read(&mut self) -> Option<Part> {
        if let Some(header) = self.header.take() {
            return Some(Part::Header(header));
        }
        while self.piece.is_empty() {
            let entry = *self.folder.manifest().files.get(self.file)?;
            let (folder, reader) = (Arc::clone(&self.folder), self.reader.take());
            let read = move || -> io::Result<(FileReader, Bytes)> {
                let mut reader = match reader {
                    Some(reader) => reader,
                    None => folder.read(entry)?,
                };
                let piece = reader.chunk()?;
                Ok((reader, piece))
            };
            match self.folder.place().store().run(read).await {
                Ok((_, piece)) if piece.is_empty() => self.file += 1,
                Ok((reader, piece)) => {
                    self.reader = Some(reader);
                    self.piece = self.spoilt(piece);
                }
                Err(error) => {
                    tracing::warn!(group = %self.replica.group, %error, "a snapshot does not read");
                    return None;
                }
            }
        }
        let data = self.piece.split_to(self.piece.len().min(PEER_PIECE_BYTES));
        self.folder.place().store().throttle.pass(data.len() as u64, self.restraint).await;
        self.replica.meter.state_sent(data.len());
        let data = v1::SnapshotData { file: u32::try_from(self.file).ok()?, data };
        Some(Part::Data(data))
    }

    /// The same, unless a test wants it otherwise.
    fn spoilt(&self, piece: Bytes) -> Bytes {
        if !self.folder.place().store().takes_spoil() {
            return piece;
        }
        let mut wrong = BytesMut::from(&piece[..]);
        if let Some(last) = wrong.last_mut() {
            *last ^= 1;
        }
        wrong.freeze()
    }
}
