//! Online backups: [`Client::backup`] takes a consistent cut, and [`Backup::read`] copies it shard by shard.
//!
//! A node coordinates each attempt, so the pause of writes does not depend on the client's network. The leaders then
//! keep their shards in temporary files, which the client reads at its own pace. `nodes` sends the requests,
//! and `marks` takes cuts without a copy.

mod epochs;
mod marks;
mod nodes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::cluster_of;
use annulus_proto::v1;
use annulus_types::{ClusterId, ErrorKind, NodeId, Revision, ShardId, Token};
use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt as _};

pub use self::marks::{Mark, MarkError, MarkShard, Marks};
use self::nodes::Nodes;
use crate::{Client, Error};

/// A consistent cut across all shards: it has every write acknowledged before some instant during [`Client::backup`],
/// and none requested after that instant. It has each transaction completely or not at all.
///
/// The nodes keep it on disk while this value or one of its streams exists, and drop it a minute later.
#[derive(Debug)]
pub struct Backup {
    nodes: Arc<Nodes>,
    cluster: ClusterId,
    write_pause: Duration,
    attempts: u32,
    shards: Vec<BackupShard>,
    recovery_epochs: BTreeMap<ShardId, u64>,
    times_ms: BTreeMap<ShardId, u64>,
    boots: Vec<v1::NodeBoots>,
}

/// A shard at the instant of a [`Backup`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupShard {
    /// The shard's id.
    pub id: ShardId,
    /// The lowest token of the shard.
    pub first_token: Token,
    /// The highest token of the shard.
    pub last_token: Token,
    /// The shard's revision. No key has a higher version.
    pub revision: Revision,
    /// The number of keys.
    pub keys: u64,
    /// The total size of keys and values.
    pub bytes: u64,
    /// The node that has the copy.
    pub node: NodeId,
}

/// Consecutive keys of one shard, about 1 MiB in total.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupPage {
    /// The keys in storage order: by the upper ten bits of the token, then by key. May be empty.
    pub entries: Vec<BackupEntry>,
}

/// A key in a [`Backup`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupEntry {
    /// The key.
    pub key: Bytes,
    /// The revision that last wrote the key.
    pub version: Revision,
    /// The CRC-32 of the value, even if the value is omitted.
    pub value_crc32: u32,
    /// The time to live that remained at the cut, at least 1 ms. `None` if the key does not expire.
    pub expires_in: Option<Duration>,
    /// `None` if the caller of [`Backup::read`] asked to omit it.
    pub value: Option<Bytes>,
}

impl Client {
    /// Takes a consistent cut across all shards. Writes pause for about one round trip between the nodes, and for at
    /// most a second. Before that, new transactions wait until the current ones have finished. Each leader
    /// needs disk space for a copy of its shards.
    ///
    /// A failed cut is attempted at least ten times, and for a minute while a group has no leader or the nodes are busy
    /// with other backups. The client's deadline applies to each request, not to the whole call; one below 5 s shortens
    /// that minute in proportion, and one above a minute replaces it.
    ///
    /// # Errors
    /// `NotReady` if the last attempt fails; the reason names the slow, missing or full nodes. `BadRequest` if a node
    /// runs a release without backups.
    pub async fn backup(&self) -> Result<Backup, Error> {
        self.backup_reporting(|_| {}).await
    }

    /// Like [`Self::backup`], and calls `on_retry` with the reason for each failed attempt that is repeated.
    ///
    /// # Errors
    /// See [`Self::backup`].
    pub async fn backup_reporting(
        &self,
        on_retry: impl FnMut(&str) + Send,
    ) -> Result<Backup, Error> {
        self.backup_since(&[], on_retry).await
    }

    /// Like [`Self::backup_reporting`], but the nodes need no disk space for the values up to the revisions in `base`.
    /// [`Backup::read`] must then omit at least those, or it can fail with `BadRequest`. Not part of the stable API.
    ///
    /// # Errors
    /// See [`Self::backup`].
    #[doc(hidden)]
    pub async fn backup_since(
        &self,
        base: &[(ShardId, Revision)],
        mut on_retry: impl FnMut(&str) + Send,
    ) -> Result<Backup, Error> {
        let mut revisions = Vec::with_capacity(base.len());
        for (shard, revision) in base {
            revisions.push(v1::BaseRevision { shard: shard.0, revision: revision.0 });
        }
        let (reply, attempts) = Box::pin(nodes::take(self, &revisions, &mut on_retry)).await?;
        let cluster = cluster_of(&reply.cluster_id)
            .map_err(|problem| invalid(format!("invalid reply to a backup: {problem}")))?;
        let shard = |shard: &v1::BackupShard| BackupShard {
            id: ShardId(shard.id),
            first_token: Token(shard.first_token),
            last_token: Token(shard.last_token),
            revision: Revision(shard.revision),
            keys: shard.keys,
            bytes: shard.bytes,
            node: NodeId(shard.node),
        };
        let shards: Vec<BackupShard> = reply.shards.iter().map(shard).collect();
        let holders: BTreeSet<NodeId> = shards.iter().map(|shard| shard.node).collect();
        let nodes = Nodes::spawn(self, reply.backup_id, &holders);
        let write_pause = Duration::from_micros(reply.write_pause_us);
        let epoch = |shard: &v1::BackupShard| Some((ShardId(shard.id), shard.recovery_epoch?));
        let recovery_epochs = reply.shards.iter().filter_map(epoch).collect();
        let time = |shard: &v1::BackupShard| Some((ShardId(shard.id), shard.time_ms?));
        let times_ms = reply.shards.iter().filter_map(time).collect();
        Ok(Backup {
            nodes,
            cluster,
            write_pause,
            attempts,
            shards,
            recovery_epochs,
            times_ms,
            boots: reply.nodes,
        })
    }
}

impl Backup {
    /// The cluster that the revisions belong to.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The longest time for which the successful attempt paused the writes of any shard.
    #[must_use]
    pub fn write_pause(&self) -> Duration {
        self.write_pause
    }

    /// The number of attempts that the cut took.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        self.attempts
    }

    /// The shards in token order. They cover every token exactly once.
    #[must_use]
    pub fn shards(&self) -> &[BackupShard] {
        &self.shards
    }

    /// A number that rises with every disaster recovery of a shard, and is 0 before the first. Splits and moves do not
    /// change it. A recovery may lose writes, so a revision of an earlier backup is valid for `omit_up_to` in
    /// [`Self::read`] only if that backup has the same recovery epoch.
    ///
    /// `None` if the shard's node runs release 0.1.3 or earlier, and the routing table leaves the number in doubt.
    #[must_use]
    pub fn recovery_epoch(&self, shard: &BackupShard) -> Option<u64> {
        self.recovery_epochs.get(&shard.id).copied()
    }

    /// The shard's own clock at the cut. Adding [`BackupEntry::expires_in`] gives a key's deadline. `None` if the
    /// shard's node runs a release without marks. Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn shard_time_ms(&self, shard: &BackupShard) -> Option<u64> {
        self.times_ms.get(&shard.id).copied()
    }

    /// The latest boots of the nodes, which reveal a rollback. Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn boots(&self) -> &[v1::NodeBoots] {
        &self.boots
    }

    /// Reads all keys of a shard. For an incremental backup, `omit_up_to` omits the values of keys with a version up to
    /// that revision. Shards may be read concurrently, in any order, and more than once.
    ///
    /// The stream checks each value against its checksum, and the number of keys against [`BackupShard::keys`]. It ends
    /// after its first error. It waits for an unreachable node for up to a minute, like [`Client::backup`],
    /// because a finished copy survives a restart. `NotReady` means that the node has stayed away or has lost its copy,
    /// and that a new backup is needed.
    pub fn read(
        &self,
        shard: &BackupShard,
        omit_up_to: Option<Revision>,
    ) -> impl Stream<Item = Result<BackupPage, Error>> + Send + Unpin + 'static + use<> {
        let reader = Reader {
            nodes: Arc::clone(&self.nodes),
            shard: shard.clone(),
            omit_up_to: omit_up_to.unwrap_or_default(),
            cursor: Some(v1::BackupCursor::default()),
            keys: 0,
        };
        stream::try_unfold(reader, |reader| Box::pin(reader.next())).boxed()
    }

    /// Frees the disk space on the nodes. A node that does not get the message frees it a minute later.
    pub async fn release(self) {
        Box::pin(self.nodes.control(v1::BackupAction::Release, false)).await;
    }

    /// Like [`Self::release`], and tells the nodes that the whole backup has been stored. They report its time in
    /// `annulus_backup_last_success_timestamp_seconds`.
    pub async fn finish(self) {
        Box::pin(self.nodes.control(v1::BackupAction::Release, true)).await;
    }
}

/// The progress of one [`Backup::read`].
struct Reader {
    nodes: Arc<Nodes>,
    shard: BackupShard,
    omit_up_to: Revision,
    /// `None` after the last page.
    cursor: Option<v1::BackupCursor>,
    keys: u64,
}

impl Reader {
    async fn next(mut self) -> Result<Option<(BackupPage, Self)>, Error> {
        let Some(cursor) = self.cursor else { return Ok(None) };
        let reply = self.nodes.read(&self.shard, cursor, self.omit_up_to).await?;
        self.cursor = reply.next;
        self.keys += reply.entries.len() as u64;
        let BackupShard { id, node, keys, .. } = self.shard;
        let corrupt = |what: &str| invalid(format!("shard {id} on node {node} is corrupt: {what}"));
        if self.cursor.is_none() && self.keys != keys {
            return Err(corrupt(&format!("expected {keys} keys, got {}", self.keys)));
        }
        let entry = |entry: v1::BackupEntry| {
            let v1::BackupEntry { key, version, value_crc32, expires_in_ms, value } = entry;
            let is_intact = match &value {
                Some(value) => crc32fast::hash(value) == value_crc32,
                None => version <= self.omit_up_to.0,
            };
            if !is_intact {
                return Err(corrupt("a value does not match its checksum"));
            }
            let expires_in = (expires_in_ms > 0).then(|| Duration::from_millis(expires_in_ms));
            Ok(BackupEntry { key, version: Revision(version), value_crc32, expires_in, value })
        };
        // Version 0 marks a key with a lease.
        let entries = reply.entries.into_iter().filter(|entry| entry.version != 0);
        let entries = entries.map(entry).collect::<Result<_, _>>()?;
        Ok(Some((BackupPage { entries }, self)))
    }
}

fn invalid(id: String) -> Error {
    Error::refused(ErrorKind::Internal { id })
}
