//! Fetches routing tables, and finds out when an unreachable node is back. Both may outlast the call that started them.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::routes_client::RoutesClient;
use annulus_runtime::OnEnd;
use annulus_types::{Error, ErrorKind, NodeId, RoutingTable, limits};
use futures_util::future::BoxFuture;
use tonic::transport::Channel;

use super::Inner;
use super::anyone::first_answer;
use crate::channels::{Deadline, Destination, Limits, Sending, timed};
use crate::retry::{Backoff, Failure};
use crate::routes::RouteCache;

/// A node that is asked for its table answers from memory.
const ROUTES_WORK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a call waits for newer routes while it has some that may still do.
const MAX_REFRESH_WAIT: Duration = Duration::from_millis(500);
/// The deadline of work in the background.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(10);

impl Inner {
    /// Waits for the first endpoint that answers at all.
    pub(super) async fn first_contact(&self) -> Result<(), Error> {
        let deadline = Deadline::after(&self.env.clock, self.deadline);
        let mut backoff = Backoff::new();
        let mut failure = None;
        while let Some(left) = deadline.left() {
            match self.refresh(left).await {
                Ok(_) => return Ok(()),
                Err(Failure::Said(Error { kind: ErrorKind::NotReady { .. }, .. })) => return Ok(()),
                Err(Failure::Said(error)) if !error.is_retryable() => return Err(error),
                // One that was cut short says less than the one before it.
                Err(_) if failure.is_some() && deadline.left().is_none() => break,
                Err(next) => failure = Some(next),
            }
            let pause = backoff.pause(self.env.random.u64());
            tokio::time::sleep(pause.min(deadline.left().unwrap_or_default())).await;
        }
        Err(failure.unwrap_or_else(|| Failure::of_all(Vec::new())).into_error())
    }

    /// Makes sure that there is a table, and fetches a newer one when answers have announced it.
    pub(super) async fn ensure_routes(&self, left: Duration) -> Result<(), Failure> {
        let (held, due) = {
            let cache = self.cache.lock();
            (cache.table().is_some(), cache.refresh_due(self.now_us()))
        };
        if held {
            if due && let Ok(alone) = Arc::clone(&self.refreshing).try_lock_owned() {
                let refresh = self.refresh(BACKGROUND_TIMEOUT);
                self.env.tasks.spawn("refresh routes", OnEnd::Ignore, async move {
                    if let Err(failure) = refresh.await {
                        tracing::debug!(?failure, "the routes could not be refreshed");
                    }
                    drop(alone);
                });
                // On a slow link the wait costs as much as the redirect that it might save.
                if self.channels.has_fast_connection() {
                    let limit = (left / 2).min(MAX_REFRESH_WAIT);
                    drop(tokio::time::timeout(limit, self.refreshing.lock()).await);
                }
            }
            return Ok(());
        }
        let Ok(_alone) = tokio::time::timeout(left, self.refreshing.lock()).await else {
            return Err(Failure::Unreachable("waiting for routes".to_owned()));
        };
        let held = self.cache.lock().table().is_some();
        if held {
            return Ok(());
        }
        self.refresh(left).await?;
        Ok(())
    }

    /// Addresses for a call that any node can answer, best first.
    pub(super) fn sources(&self) -> Vec<String> {
        let (mut sources, cluster) = {
            let cache = self.cache.lock();
            (cache.sources(self.now_us()), cache.cluster())
        };
        let connected = self.channels.connected(cluster, None);
        sources.sort_by_key(|addr| !connected.contains(addr));
        sources
    }

    /// Fetches a table from the first node that has one, and returns the routes that are known then. Nothing is in
    /// doubt after a failure.
    pub(super) fn refresh(
        &self,
        limit: Duration,
    ) -> BoxFuture<'static, Result<Arc<RoutingTable>, Failure>> {
        let deadline = Deadline::after(&self.env.clock, limit);
        let header = v1::RequestHeader::from(&self.header());
        let (channels, cache) = (Arc::clone(&self.channels), Arc::clone(&self.cache));
        let now_us = self.now_us();
        cache.lock().asking(now_us);
        let sources = self.sources();
        Box::pin(async move {
            let (deadline, header, channels, cache) = (&deadline, &header, &channels, &cache);
            let asked = first_answer(&sources, |addr| async move {
                let limits = deadline.limits(ROUTES_WORK_TIMEOUT).patient();
                let to = cache.lock().any_node_at(addr);
                let send = |channel, limits| send_routes(channel, header.clone(), limits);
                let table = channels.call(to, 0, limits, send).await?;
                adopt(&mut cache.lock(), addr, table).map_err(Failure::Said)
            });
            let (addr, table) = asked.await?;
            let mut cache = cache.lock();
            cache.spoke(addr);
            channels.set_witnesses(cache.sources(now_us));
            Ok(table)
        })
    }

    /// Connects to `node` in the background until its advertised address leads to it.
    pub(super) fn await_node(&self, node: NodeId) {
        // The connections close with the client.
        let (channels, cache) = (Arc::downgrade(&self.channels), Arc::clone(&self.cache));
        let clock = self.env.clock.clone();
        self.env.tasks.spawn("await node", OnEnd::Ignore, async move {
            while let Some(channels) = channels.upgrade() {
                let Some((addr, pause)) = cache.lock().next_probe(node, clock.monotonic_us())
                else {
                    break;
                };
                let to =
                    Destination { addr: &addr, cluster: cache.lock().cluster(), node: Some(node) };
                if channels.reaches(to).await {
                    break;
                }
                // It may lead to the wrong node only for now. A user's endpoint stays: it carries the forwarded calls.
                let is_endpoint = cache.lock().endpoints().contains(&addr);
                if !is_endpoint || cache.lock().is_forwarder() {
                    channels.disconnect(&addr);
                }
                drop(channels);
                tokio::time::sleep(pause).await;
            }
            cache.lock().reachable(node, clock.monotonic_us());
        });
    }
}

/// Adds a table from `addr` to the cache.
fn adopt(
    cache: &mut RouteCache,
    addr: &str,
    table: v1::RoutingTable,
) -> Result<Arc<RoutingTable>, Error> {
    let table = RoutingTable::try_from(table).map_err(|problem| {
        Error::refused(ErrorKind::Internal { id: format!("the table of {addr}: {problem}") })
    })?;
    let offered = table.cluster;
    cache.adopt(table);
    match cache.table() {
        Some(held) if held.cluster == offered => Ok(Arc::clone(held)),
        _ => Err(Error::refused(ErrorKind::WrongCluster { actual: offered })),
    }
}

fn send_routes(
    channel: Channel,
    header: v1::RequestHeader,
    limit: Limits,
) -> Sending<v1::RoutingTable> {
    let message = v1::GetRoutesRequest { header: Some(header) };
    let mut routes = RoutesClient::new(channel).max_decoding_message_size(limits::DECODE_BYTES);
    Box::pin(async move { routes.get(timed(message, limit)).await })
}
