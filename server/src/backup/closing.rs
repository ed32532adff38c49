//! Closes snapshots on the nodes that keep them.
//!
//! A node that misses the request would keep the cut until it expires, and might refuse new ones meanwhile. One task per
//! such node therefore repeats the request, for as long as a snapshot can live.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::OnEnd;
use annulus_types::limits::{DEFAULT_DEADLINE, MAX_SNAPSHOT_TTL_MS};
use annulus_types::{Error, ErrorKind, NodeId};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::BackupService;
use super::coordinator::{Coordinator, no_table};
use crate::serving::Serving;
use crate::snapshots::{Claim, MAX_SNAPSHOTS};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The snapshots that each node has yet to close, with the time of the first request. Each entry has a task.
#[derive(Default)]
pub(super) struct Missed(Mutex<BTreeMap<NodeId, Vec<(Claim, Instant)>>>);

impl BackupService {
    /// Starts to close snapshots, whether or not the caller waits. The result is an error only if one of them belongs
    /// to another user, or if this node does not know the others yet.
    pub(crate) fn close_snapshots(
        &self,
        serving: &Arc<Serving>,
        nodes: &[NodeId],
        claims: Vec<Claim>,
    ) -> oneshot::Receiver<Result<(), Error>> {
        let (done, closed) = oneshot::channel();
        let Some(table) = serving.tables.current() else {
            let _ = done.send(Err(no_table()));
            return closed;
        };
        let nodes: BTreeSet<NodeId> =
            nodes.iter().copied().filter(|node| table.node(*node).is_some()).collect();
        let (service, own) = (self.clone(), Arc::clone(serving));
        serving.env.tasks.spawn("snapshot closer", OnEnd::Ignore, async move {
            let (service, own, claims) = (&service, &own, &claims);
            let close = |node| async move { (node, service.close_at(own, node, claims).await) };
            let mut closes: FuturesUnordered<_> = nodes.into_iter().map(close).collect();
            let mut done = Some(done);
            let mut reply = |result| drop(done.take().map(|done| done.send(result)));
            while let Some((node, closed)) = closes.next().await {
                match closed {
                    Ok(()) => {}
                    Err(error) if error.kind == ErrorKind::Forbidden => reply(Err(error)),
                    Err(_) => service.close_later(own, node, claims),
                }
            }
            reply(Ok(()));
        });
        closed
    }

    async fn close_at(
        &self,
        serving: &Arc<Serving>,
        node: NodeId,
        claims: &[Claim],
    ) -> Result<(), Error> {
        let deadline = Instant::now() + DEFAULT_DEADLINE;
        let coordinator = Coordinator::new(self, serving, Duration::ZERO, Vec::new(), deadline);
        Box::pin(coordinator.close_snapshots(node, claims)).await
    }

    fn close_later(&self, serving: &Arc<Serving>, node: NodeId, claims: &[Claim]) {
        let mut missed = self.missed_closes.0.lock();
        if !missed.contains_key(&node) {
            let (service, own) = (self.clone(), Arc::clone(serving));
            serving.env.tasks.spawn("missed closes", OnEnd::Ignore, async move {
                tokio::select! {
                    biased;
                    _ = own.env.tasks.stop_requested() => {}
                    () = service.repeat_closes(&own, node) => {}
                }
            });
        }
        let pending = missed.entry(node).or_default();
        let room = MAX_SNAPSHOTS - pending.len();
        pending.extend(claims.iter().take(room).map(|claim| (*claim, Instant::now())));
    }

    async fn repeat_closes(&self, serving: &Arc<Serving>, node: NodeId) {
        let max_ttl = Duration::from_millis(MAX_SNAPSHOT_TTL_MS);
        loop {
            sleep(RETRY_INTERVAL).await;
            let claims: Vec<Claim> =
                self.missed_closes.0.lock()[&node].iter().map(|(claim, _)| *claim).collect();
            let closed = self.close_at(serving, node, &claims).await;
            let mut missed = self.missed_closes.0.lock();
            let pending = missed.get_mut(&node).expect("only this task removes the entry");
            if closed.err().is_none_or(|error| error.kind == ErrorKind::Forbidden) {
                pending.drain(..claims.len());
            }
            pending.retain(|(_, since)| since.elapsed() < max_ttl);
            if pending.is_empty() {
                missed.remove(&node);
                return;
            }
        }
    }
}
