//! Marks: cuts without a copy, which divide a watch of all keys into consistent steps. Not part of the stable API.
//!
//! Invariant: one call makes one attempt, because each may pause the cluster. The caller paces them by that pause.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_proto::convert::cluster_of;
use annulus_proto::v1;
use annulus_proto::v1::backup_client::BackupClient;
use annulus_types::{ClusterId, ErrorKind, NodeId, Revision, ShardId, Token};
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::invalid;
use super::nodes::{Addresses, not_ready};
use crate::channels::{ReplyFuture, timed};
use crate::retry::Failure;
use crate::{Client, Error};

/// The limit on a report to one node, which waits up to a second for the others.
const REPORT_TIME: Duration = Duration::from_secs(3);
/// The limit on asking one node for its boots.
const BOOTS_TIME: Duration = Duration::from_secs(3);

/// Takes marks, and prefers the nodes at which none has failed recently.
#[derive(Debug)]
pub struct Marks {
    client: Client,
    /// The addresses at which an attempt has failed, the most recent last.
    failed: Mutex<Vec<String>>,
}

/// The revisions of a consistent cut. The marks and backups of a cluster are totally ordered.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Mark {
    /// The cluster that the revisions belong to.
    pub cluster: ClusterId,
    /// How long transactions or writes were paused.
    pub pause: Duration,
    /// The longest time for which any shard paused all its writes.
    pub write_pause: Duration,
    /// The shards in token order. They cover every token exactly once.
    pub shards: Vec<MarkShard>,
    boots: Vec<v1::NodeBoots>,
}

// prost does not derive `Eq` for a message that repeats another.
impl Eq for Mark {}

impl Mark {
    /// The latest boots of the nodes, which reveal a rollback.
    #[must_use]
    pub fn boots(&self) -> &[v1::NodeBoots] {
        &self.boots
    }
}

/// A shard at the instant of a [`Mark`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MarkShard {
    /// The shard's id.
    pub id: ShardId,
    /// The lowest token of the shard.
    pub first_token: Token,
    /// The highest token of the shard.
    pub last_token: Token,
    /// The shard's revision.
    pub revision: Revision,
    /// As in [`Backup::recovery_epoch`](crate::Backup::recovery_epoch).
    pub recovery_epoch: u64,
    /// The shard's own clock, on which its keys have their deadlines.
    pub time_ms: u64,
}

/// A failed attempt to take a [`Mark`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MarkError {
    /// The reason.
    pub error: Error,
    /// How long the attempt paused transactions or writes. Zero if it failed before that, or if no node replied.
    pub pause: Duration,
}

impl From<Error> for MarkError {
    fn from(error: Error) -> Self {
        Self { error, pause: Duration::ZERO }
    }
}

impl Client {
    /// Returns a handle that takes marks. Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn marks(&self) -> Marks {
        Marks { client: self.clone(), failed: Mutex::default() }
    }
}

impl Marks {
    /// Makes one attempt. It needs the same right as a backup. Cancel-safe.
    ///
    /// # Errors
    /// `NotReady` names the nodes that are slow, missing or of a release without marks.
    #[expect(
        clippy::result_large_err,
        reason = "the released error type is public, and marks are rare"
    )]
    pub async fn take(&self) -> Result<Mark, MarkError> {
        let mut all = self.client.addresses_for(None);
        {
            let mut failed = self.failed.lock();
            failed.retain(|addr| all.contains(addr));
            all.sort_by_key(|addr| failed.iter().position(|it| it == addr));
        }
        let coordinators = Addresses::of(all);
        let mark = Box::pin(self.attempt(&coordinators)).await;
        if mark.is_err() {
            // The coordinator may be the node that is slow or isolated.
            let (addr, mut failed) = (coordinators.current(), self.failed.lock());
            failed.retain(|it| it != addr);
            failed.push(addr.to_owned());
        }
        mark
    }

    /// Tells the nodes the state of the log, on a best-effort basis. It needs the same right as a backup, and writes
    /// no key. Cancel-safe.
    pub async fn report_log(&self, report: v1::BackupLogReport) {
        let clock = &self.client.env().clock;
        let started = clock.boot();
        let send = |channel, header, limits| -> ReplyFuture<_> {
            let waited_ms = clock.boot().since(started).as_millis() as u64;
            let age_ms = report.age_ms.map(|age_ms| age_ms.saturating_add(waited_ms));
            let message = v1::ControlBackupRequest {
                header: Some(header),
                action: v1::BackupAction::ReportLog.into(),
                log_report: Some(v1::BackupLogReport { age_ms, ..report }),
                ..Default::default()
            };
            let request = timed(message, limits);
            Box::pin(async move { BackupClient::new(channel).control(request).await })
        };
        for addr in self.client.addresses_for(None) {
            let node = Addresses::of(vec![addr]);
            match node.call(&self.client, REPORT_TIME, REPORT_TIME, send).await {
                Ok(_) => return,
                Err(failure) => tracing::debug!(?failure, "failed to report on the backup log"),
            }
        }
    }

    /// Like [`Mark::boots`], but pauses nothing. A node reports its boots only if the caller may take a backup, and
    /// if its release has them. Cancel-safe.
    ///
    /// # Errors
    /// `NotReady` unless a majority of some group answers. The caller's keys may all be in that group.
    pub async fn boots(&self) -> Result<Vec<v1::NodeBoots>, Error> {
        let routes = self.client.routes().await?;
        let mut nodes = BTreeSet::new();
        for group in &routes.groups {
            nodes.extend(group.members.iter().map(|member| member.node));
        }
        let replies = join_all(nodes.iter().map(|node| self.boots_of(*node))).await;
        let mut answered = BTreeSet::new();
        let mut boots = Vec::new();
        for (node, reply) in nodes.into_iter().zip(replies) {
            if let Ok(reply) = reply {
                answered.insert(node);
                boots.extend(reply);
            }
        }
        for group in &routes.groups {
            let count =
                group.members.iter().filter(|member| answered.contains(&member.node)).count();
            if 2 * count > group.members.len() {
                return Ok(boots);
            }
        }
        Err(not_ready("too few nodes answer to rule out a rollback".to_owned()))
    }

    async fn boots_of(&self, node: NodeId) -> Result<Option<v1::NodeBoots>, Error> {
        let send = |channel, header, limits| -> ReplyFuture<_> {
            let message = v1::ControlBackupRequest {
                header: Some(header),
                node: node.0,
                action: v1::BackupAction::PrepareMark.into(),
                ..Default::default()
            };
            let request = timed(message, limits);
            Box::pin(async move { BackupClient::new(channel).control(request).await })
        };
        let addresses = Addresses::of(self.client.addresses_for(Some(node)));
        let reply = addresses.call(&self.client, BOOTS_TIME, BOOTS_TIME, send).await;
        match reply.map_err(Failure::into_error) {
            Ok(reply) => Ok(reply.boots),
            Err(error)
                if matches!(error.kind, ErrorKind::BadRequest { .. } | ErrorKind::Forbidden) =>
            {
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    #[expect(
        clippy::result_large_err,
        reason = "the released error type is public, and marks are rare"
    )]
    async fn attempt(&self, coordinators: &Addresses) -> Result<Mark, MarkError> {
        let send = |channel, header, limits| -> ReplyFuture<_> {
            let request = timed(v1::MarkRequest { header: Some(header), hold_ms: 0 }, limits);
            Box::pin(async move { BackupClient::new(channel).mark(request).await })
        };
        let span = self.client.default_deadline();
        let error = match coordinators.call(&self.client, span, span, send).await {
            Ok(reply) => return mark_of(reply),
            Err(failure) => failure.into_error(),
        };
        let is_older = match &error.kind {
            ErrorKind::BadRequest { field, .. } => field == "backup",
            // Under access control, a node forbids the methods that it does not know.
            ErrorKind::Forbidden => self.may_back_up(coordinators).await,
            _ => false,
        };
        if is_older {
            let addr = coordinators.current();
            let reason = format!("the release at {addr} has no marks; upgrade every node first");
            return Err(not_ready(reason).into());
        }
        Err(Error::from(error).into())
    }

    /// Sends an invalid request that needs the same right as a mark, and returns false if it is forbidden too.
    async fn may_back_up(&self, coordinators: &Addresses) -> bool {
        let send = |channel, header, limits| -> ReplyFuture<_> {
            let message = v1::ControlBackupRequest { header: Some(header), ..Default::default() };
            let request = timed(message, limits);
            Box::pin(async move { BackupClient::new(channel).control(request).await })
        };
        let span = self.client.default_deadline();
        let reply = coordinators.call(&self.client, span, span, send).await;
        !reply.map_err(Failure::into_error).is_err_and(|error| error.kind == ErrorKind::Forbidden)
    }
}

#[expect(clippy::result_large_err, reason = "it is returned once per mark")]
fn mark_of(reply: v1::MarkReply) -> Result<Mark, MarkError> {
    let pause = Duration::from_micros(reply.pause_us);
    let failed = |error| MarkError { error, pause };
    if !reply.failure.is_empty() {
        return Err(failed(not_ready(reply.failure)));
    }
    let shard = |shard: &v1::BackupShard| {
        Some(MarkShard {
            id: ShardId(shard.id),
            first_token: Token(shard.first_token),
            last_token: Token(shard.last_token),
            revision: Revision(shard.revision),
            recovery_epoch: shard.recovery_epoch?,
            time_ms: shard.time_ms?,
        })
    };
    let shards: Option<Vec<_>> = reply.shards.iter().map(shard).collect();
    let (Ok(cluster), Some(shards)) =
        (cluster_of(&reply.cluster_id), shards.filter(|shards| !shards.is_empty()))
    else {
        return Err(failed(invalid("incomplete reply to a mark".to_owned())));
    };
    Ok(Mark {
        cluster,
        pause,
        write_pause: Duration::from_micros(reply.write_pause_us),
        shards,
        boots: reply.nodes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_or_incomplete_reply_is_an_error_with_its_pause() {
        let reply = |time_ms, failure: &str| v1::MarkReply {
            cluster_id: vec![1; 16].into(),
            shards: vec![v1::BackupShard {
                recovery_epoch: Some(0),
                time_ms,
                ..Default::default()
            }],
            pause_us: 7_000,
            write_pause_us: 0,
            failure: failure.to_owned(),
            nodes: Vec::new(),
        };
        assert_eq!(mark_of(reply(Some(9), "")).unwrap().shards[0].time_ms, 9);
        assert!(mark_of(reply(None, "")).is_err());
        let MarkError { error, pause } = mark_of(reply(Some(9), "stuck")).unwrap_err();
        assert_eq!((error, pause), (not_ready("stuck".to_owned()), Duration::from_millis(7)));
    }
}
