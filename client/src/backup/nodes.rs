//! Sends and retries the requests of a backup.
//!
//! A request goes to the advertised address of the node that has the copy. If that fails, it goes to any other node,
//! which relays it. The address that worked is used for the next request.
//!
//! A new cut may cost all that has been read, so requests wait for a node that restarts: see [`patience`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use annulus_proto::v1::backup_client::BackupClient;
use annulus_proto::v1::{self, BackupAction};
use annulus_runtime::OnEnd;
use annulus_types::limits::{DEFAULT_HOLD_MS, MAX_HOLD_MS};
use annulus_types::{ErrorKind, NodeId, Revision};
use futures_util::future::join_all;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::{BackupShard, epochs};
use crate::channels::{Channel, Deadline, Limits, ReplyFuture, timed};
use crate::retry::{Access, Backoff, Failure};
use crate::{Client, Error};

/// The number of attempts after which a cut is given up, unless it is only waiting for leaders.
const ATTEMPTS: u32 = 10;
/// The pauses between ten attempts add up to 11 s, which outlasts a failover.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// Nodes drop a backup after a minute without contact.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Further reads wait in the client, so that they do not time out behind each other.
const MAX_READS: usize = 8;

/// How long to wait for a node or a leader: a minute, or less for a client whose deadline is below the default.
fn patience(client: &Client) -> Duration {
    client.default_deadline().saturating_mul(12).min(Duration::from_secs(60))
}

/// How long to wait where a new cut would not help, for example behind other backups.
fn full_patience(client: &Client) -> Duration {
    patience(client).max(client.uncapped_deadline())
}

/// Takes a cut, and returns it with the number of attempts. A hold that was too short is doubled.
pub(super) async fn take(
    client: &Client,
    base: &[v1::BaseRevision],
    on_retry: &mut (dyn FnMut(&str) + Send),
) -> Result<(v1::TakeBackupReply, u32), Error> {
    let (mut hold_ms, mut pause, started) = (DEFAULT_HOLD_MS, MIN_PAUSE, Instant::now());
    let routes = client.cached_routes(None).await.ok();
    let coordinators = Addresses::new(client, None);
    let span = client.default_deadline();
    let (mut attempt, mut lapses) = (0, 0);
    loop {
        attempt += 1;
        let send = |channel, header, limits| -> ReplyFuture<_> {
            let message =
                v1::TakeBackupRequest { header: Some(header), hold_ms, base: base.to_vec() };
            let request = timed(message, limits);
            Box::pin(async move { BackupClient::new(channel).take(request).await })
        };
        let failure = match coordinators.call(client, span, span, send).await {
            Ok(mut reply) => {
                let (coordinator, shards) = (coordinators.current(), &mut reply.shards);
                Box::pin(epochs::complete(client, coordinator, routes.as_deref(), shards)).await;
                return Ok((reply, attempt));
            }
            Err(failure) => failure,
        };
        let is_reply = matches!(failure, Failure::Reported(_));
        let error = failure.into_error();
        match &error.kind {
            ErrorKind::DeadlineExceeded { .. } if is_reply => {
                hold_ms = MAX_HOLD_MS.min(hold_ms * 2);
                lapses += 1;
            }
            ErrorKind::BadRequest { .. } | ErrorKind::Unauthenticated | ErrorKind::Forbidden => {
                return Err(error.into());
            }
            _ => {}
        }
        let reason = reason_of(&error);
        tracing::debug!(attempt, reason, "failed to take a cut");
        // A hold that lapses has paused writes, so those are not repeated for long.
        if attempt >= ATTEMPTS && (lapses >= ATTEMPTS || started.elapsed() >= full_patience(client))
        {
            return Err(not_ready(format!("the backup failed {attempt} times: {reason}")));
        }
        on_retry(&reason);
        sleep(pause).await;
        pause = (pause * 2).min(MAX_PAUSE);
        // The coordinator may be the node that is slow or isolated.
        coordinators.turn.fetch_add(1, Relaxed);
    }
}

/// The nodes that have the copies of one backup.
#[derive(Debug)]
pub(super) struct Nodes {
    client: Client,
    id: u64,
    addresses: BTreeMap<NodeId, Addresses>,
    reads: Semaphore,
}

impl Nodes {
    /// Starts a task that renews the backup until the result is dropped.
    pub(super) fn spawn(client: &Client, id: u64, nodes: &BTreeSet<NodeId>) -> Arc<Self> {
        let addresses =
            nodes.iter().map(|&node| (node, Addresses::new(client, Some(node)))).collect();
        let reads = Semaphore::new(MAX_READS);
        let nodes = Arc::new(Self { client: client.clone(), id, addresses, reads });
        let weak = Arc::downgrade(&nodes);
        client.env().tasks.spawn("renew backup", OnEnd::Ignore, async move {
            loop {
                sleep(RENEW_INTERVAL).await;
                let Some(nodes) = weak.upgrade() else { return };
                Box::pin(nodes.control(BackupAction::Renew, false)).await;
            }
        });
        nodes
    }

    /// Sends `action` to every node, on a best-effort basis. `stored` reports that the whole backup was stored.
    pub(super) async fn control(&self, action: BackupAction, stored: bool) {
        // A dead node must not delay the next renewal of the others.
        let span = self.client.default_deadline().min(RENEW_INTERVAL);
        let calls = self.addresses.iter().map(|(node, addresses)| async move {
            let send = |channel, header, limits| -> ReplyFuture<_> {
                let message = v1::ControlBackupRequest {
                    header: Some(header),
                    backup_id: self.id,
                    node: node.0,
                    action: action.into(),
                    stored,
                    ..Default::default()
                };
                let request = timed(message, limits);
                Box::pin(async move { BackupClient::new(channel).control(request).await })
            };
            let work = Access::Read.attempt_limit(span);
            if let Err(failure) = addresses.call(&self.client, work, span, send).await {
                tracing::debug!(%node, ?action, ?failure, "backup request failed");
                addresses.turn.fetch_add(1, Relaxed);
            }
        });
        join_all(calls).await;
    }

    /// Reads one page, retrying while the node is unreachable, starting or busy.
    pub(super) async fn read(
        &self,
        shard: &BackupShard,
        cursor: v1::BackupCursor,
        omit_up_to: Revision,
    ) -> Result<v1::ReadBackupReply, Error> {
        let (node, env) = (shard.node, self.client.env());
        let foreign = || Error::bad_request("shard", "must be a shard of this backup");
        let addresses = self.addresses.get(&node).ok_or_else(foreign)?;
        let send = |channel, header, limits| -> ReplyFuture<_> {
            let message = v1::ReadBackupRequest {
                header: Some(header),
                backup_id: self.id,
                node: node.0,
                relayed: false,
                shard: shard.id.0,
                cursor: Some(cursor),
                omit_up_to: omit_up_to.0,
            };
            let request = timed(message, limits);
            Box::pin(async move { BackupClient::new(channel).read(request).await })
        };
        let span = self.client.default_deadline();
        let (mut work, mut backoff) = (Access::Read.attempt_limit(span), Backoff::new());
        let mut first_attempt = None;
        loop {
            // Reads that wait for one node must not use up the permits.
            let permit = self.reads.acquire().await;
            let started = *first_attempt.get_or_insert_with(Instant::now);
            let turn = addresses.turn.load(Relaxed);
            let error = match addresses.call(&self.client, work, span, send).await {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure.into_error(),
            };
            drop(permit);
            match &error.kind {
                ErrorKind::BadRequest { field, message } if field == "backup_id" => {
                    return Err(not_ready(format!("node {node} has lost the backup: {message}")));
                }
                ErrorKind::BadRequest { field, .. }
                    if field == "shard" || field == "omit_up_to" =>
                {
                    return Err(Error::refused(error.kind));
                }
                ErrorKind::Unauthenticated | ErrorKind::Forbidden => return Err(error.into()),
                ErrorKind::Overloaded => {}
                _ => drop(addresses.turn.fetch_max(turn + 1, Relaxed)),
            }
            let limit = match error.kind {
                // The node has left the cluster, or has gone back to a release without backups.
                ErrorKind::BadRequest { .. } => span,
                ErrorKind::Overloaded => full_patience(&self.client),
                _ => patience(&self.client),
            };
            if started.elapsed() >= limit {
                let reason = reason_of(&error);
                return Err(not_ready(format!(
                    "cannot read the backup from node {node}: {reason}"
                )));
            }
            work = span.min(work * 2);
            sleep(backoff.pause(env.random.u64())).await;
        }
    }
}

/// The addresses through which a request can be sent, and the one to try next.
#[derive(Debug)]
pub(super) struct Addresses {
    all: Vec<String>,
    turn: AtomicUsize,
}

impl Addresses {
    fn new(client: &Client, node: Option<NodeId>) -> Self {
        Self::of(client.addresses_for(node))
    }

    pub(super) fn of(all: Vec<String>) -> Self {
        Self { all, turn: AtomicUsize::new(0) }
    }

    /// The address that was tried last.
    pub(super) fn current(&self) -> &str {
        &self.all[self.turn.load(Relaxed) % self.all.len()]
    }

    /// Sends one request, to the first address from the current one on that accepts a connection.
    pub(super) async fn call<R>(
        &self,
        client: &Client,
        work: Duration,
        span: Duration,
        send: impl Fn(Channel, v1::RequestHeader, Limits) -> ReplyFuture<R>,
    ) -> Result<R, Failure> {
        let deadline = Deadline::after(&client.env().clock, span);
        let (first, mut failures) = (self.turn.load(Relaxed), Vec::new());
        for turn in (first..first + self.all.len()).take_while(|_| deadline.left().is_some()) {
            self.turn.fetch_max(turn, Relaxed);
            let addr = &self.all[turn % self.all.len()];
            match Box::pin(client.call_at(addr, deadline.limits(work), &send)).await {
                Err(failure @ (Failure::Unreachable(_) | Failure::Delayed(_))) => {
                    failures.push(failure);
                }
                Err(Failure::NoReply(error)) if error.kind == ErrorKind::Unimplemented => {
                    let message =
                        format!("the release at {addr} has no backups; upgrade every node first");
                    let error = annulus_types::Error::bad_request("backup", message);
                    return Err(Failure::Reported(error));
                }
                Err(Failure::NoReply(_) | Failure::Stalled(_)) => {
                    let error = annulus_types::Error::not_ready(format!("no reply from {addr}"));
                    return Err(Failure::NoReply(error));
                }
                reply => return reply,
            }
        }
        Err(Failure::combine(failures))
    }
}

fn reason_of(error: &annulus_types::Error) -> String {
    match &error.kind {
        ErrorKind::NotReady { reason } => reason.clone(),
        _ => error.to_string(),
    }
}

pub(super) fn not_ready(reason: String) -> Error {
    Error::refused(ErrorKind::NotReady { reason })
}
