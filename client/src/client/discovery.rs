//! Fetches routing tables and probes unreachable nodes. Both can continue in the background after the call that started
//! them.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::routes_client::RoutesClient;
use annulus_runtime::OnEnd;
use annulus_types::{Error, ErrorKind, NodeId, RoutingTable, Token, limits};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::hedge::first_reply;
use super::{Client, Inner};
use crate::channels::{Channel, Channels, Deadline, Destination, Limits, ReplyFuture, timed};
use crate::poll::{Poll, SECOND_ANSWER_WAIT, is_name};
use crate::retry::{Backoff, Failure, is_denial};
use crate::routes::RouteCache;

/// The time a node gets to return its routing table. It is short because the table is served from memory.
const ROUTES_WORK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a call waits for newer routes when the cached ones may still work.
const MAX_REFRESH_WAIT: Duration = Duration::from_millis(500);
/// A few records of a name are enough to contradict an outdated one.
const MAX_POLLED_RECORDS: usize = 8;
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(10);

impl Client {
    /// Tries `node` last for a second, because the caller knows that it is unreachable. Not part of the stable API.
    #[doc(hidden)]
    pub fn avoid_node(&self, node: NodeId) {
        self.inner.cache.lock().avoid(node, self.inner.now_us());
    }

    /// The last known leader of the shard that owns `token`. Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn known_leader(&self, token: Token) -> Option<NodeId> {
        self.inner.cache.lock().known_leader(token)
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.inner.cache.lock().endpoints().to_vec()
    }

    pub(crate) async fn first_contact(&self) -> Result<(), Error> {
        self.inner.first_contact().await
    }

    pub(crate) fn last_disagreement(&self) -> Option<String> {
        self.inner.cache.lock().disagreement.clone()
    }
}

impl Inner {
    /// Waits until any endpoint responds.
    pub(super) async fn first_contact(&self) -> Result<(), Error> {
        let deadline = Deadline::after(&self.env.clock, self.deadline);
        let mut backoff = Backoff::new();
        let mut failure = None;
        while let Some(left) = deadline.left() {
            match self.refresh(left).await {
                Ok(_) => return Ok(()),
                // A user without a role gets no routes, but can still ask who it is.
                Err(Failure::Reported(Error {
                    kind: ErrorKind::NotReady { .. } | ErrorKind::Forbidden,
                    ..
                })) => return Ok(()),
                Err(Failure::Reported(error)) if !error.is_retryable() => return Err(error),
                // An attempt that the deadline cut short is less informative than the previous one.
                Err(_) if failure.is_some() && deadline.left().is_none() => break,
                Err(next) => failure = Some(next),
            }
            if let Some(error) = self.channels.tls_failure(&self.sources()) {
                return Err(error);
            }
            let pause = backoff.pause(self.env.random.u64());
            tokio::time::sleep(pause.min(deadline.left().unwrap_or_default())).await;
        }
        Err(failure.unwrap_or_else(|| Failure::combine(Vec::new())).into_error())
    }

    /// Repeats a read until the default deadline while the nodes are unreachable, ask for a retry, or give an incomplete
    /// reply. A starting member asks for a retry, whereas a node without a cluster does not. `ask` gets the time left.
    pub(super) async fn outlast_restart<T, F>(
        &self,
        ask: impl Fn(Duration) -> F,
        is_complete: impl Fn(&T) -> bool,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let deadline = Deadline::after(&self.env.clock, self.deadline);
        let mut backoff = Backoff::new();
        let mut result = ask(self.deadline).await;
        loop {
            let mut asked_to_wait = Duration::ZERO;
            let should_retry = match &result {
                Ok(reply) => !is_complete(reply),
                Err(Failure::Reported(error)) => {
                    asked_to_wait = Duration::from_millis(error.retry_after_ms.into());
                    error.retry_after_ms > 0
                }
                Err(_) => self.channels.tls_failure(&self.sources()).is_none(),
            };
            if !should_retry {
                break;
            }
            let pause = backoff.pause(self.env.random.u64()).max(asked_to_wait);
            // The last attempt needs time too, or its timeout would hide the reason.
            let left = deadline.left().unwrap_or_default();
            if left <= 2 * pause {
                break;
            }
            tokio::time::sleep(pause).await;
            result = ask(left.saturating_sub(pause)).await;
        }
        result.map_err(Failure::into_error)
    }

    /// Like [`Self::ensure_routes`], but waits for nodes that are not ready yet.
    pub(super) async fn await_routes(&self, limit: Duration) -> Result<(), Error> {
        let (deadline, mut backoff) = (Deadline::after(&self.env.clock, limit), Backoff::new());
        let mut result = self.ensure_routes(limit).await;
        while let Err(Failure::Reported(Error { kind: ErrorKind::NotReady { .. }, .. })) = result {
            let pause = backoff.pause(self.env.random.u64());
            // The last attempt needs time too, or its timeout would hide the reason.
            let Some(left) = deadline.left().filter(|left| *left > 2 * pause) else { break };
            tokio::time::sleep(pause).await;
            result = self.ensure_routes(left.saturating_sub(pause)).await;
        }
        result.map_err(Failure::into_error)
    }

    /// Fetches a routing table if none is cached, or refreshes it if it is known to be stale.
    pub(super) async fn ensure_routes(&self, left: Duration) -> Result<(), Failure> {
        let (held, due) = {
            let cache = self.cache.lock();
            (cache.table().is_some(), cache.refresh_due(self.now_us()))
        };
        if held {
            if due && let Ok(guard) = Arc::clone(&self.refreshing).try_lock_owned() {
                let refresh = self.refresh(BACKGROUND_TIMEOUT);
                self.env.tasks.spawn("refresh routes", OnEnd::Ignore, async move {
                    if let Err(failure) = refresh.await {
                        tracing::debug!(?failure, "failed to refresh routes");
                    }
                    drop(guard);
                });
                // On a slow link, waiting for new routes costs as much as the redirect it might save.
                if self.channels.has_fast_connection() {
                    let limit = (left / 2).min(MAX_REFRESH_WAIT);
                    drop(tokio::time::timeout(limit, self.refreshing.lock()).await);
                }
            }
            return Ok(());
        }
        let deadline = tokio::time::Instant::now() + left;
        let late = || Failure::Unreachable("waiting for routes".to_owned());
        let locking = Arc::clone(&self.refreshing).lock_owned();
        let guard = timeout_at(deadline, locking).await.map_err(|_| late())?;
        let held = self.cache.lock().table().is_some();
        if held {
            return Ok(());
        }
        if !self.needs_agreement() || left > SECOND_ANSWER_WAIT.min(self.deadline / 2) * 3 / 2 {
            return self.refresh(left).await.map(drop);
        }
        // A silent endpoint would outlast every call that is this short, so the poll continues for the next one.
        let (reply, replied) = oneshot::channel();
        let refresh = self.refresh(self.deadline);
        self.env.tasks.spawn("fetch routes", OnEnd::Ignore, async move {
            drop(reply.send(refresh.await.map(drop)));
            drop(guard);
        });
        timeout_at(deadline, replied).await.map_err(|_| late())?.map_err(|_| late())?
    }

    /// Whether the client has yet to choose its cluster. A node's own client uses only verified addresses.
    fn is_unbound(&self) -> bool {
        self.channels.cluster.get().is_none() && !self.cache.lock().is_forwarder()
    }

    fn needs_agreement(&self) -> bool {
        // A single name may have several records.
        self.is_unbound() && !matches!(self.cache.lock().endpoints(), [only] if !is_name(only))
    }

    pub(super) fn start_poll(&self) -> Option<Poll> {
        if !self.is_unbound() || self.cache.lock().endpoints().len() < 2 {
            return None;
        }
        let endpoints = self.cache.lock().endpoints().to_vec();
        Some(Poll::start(&self.channels, &endpoints, self.deadline, self.doubt.clone()))
    }

    /// Chooses the cluster before a call that needs no routes. A user without a role gets the call's own refusal.
    pub(super) async fn ensure_cluster(&self, left: Duration) -> Result<(), Failure> {
        if !self.needs_agreement() {
            return Ok(());
        }
        match Box::pin(self.ensure_routes(left)).await {
            Err(Failure::Reported(error)) if is_denial(&error) => Ok(()),
            result => result,
        }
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

    /// Fetches a table from the first node that has one and returns the merged routes. The first table decides on the
    /// client's cluster, so the other endpoints must agree with it.
    pub(super) fn refresh(
        &self,
        limit: Duration,
    ) -> BoxFuture<'static, Result<Arc<RoutingTable>, Failure>> {
        let deadline = Deadline::after(&self.env.clock, limit);
        let header = v1::RequestHeader::from(&self.header());
        let (channels, cache) = (Arc::clone(&self.channels), Arc::clone(&self.cache));
        let now_us = self.now_us();
        cache.lock().start_refresh(now_us);
        let is_first = cache.lock().table().is_none();
        let (mut sources, mut poll) = (self.sources(), self.start_poll());
        let (is_unbound, client_deadline, doubt) =
            (self.is_unbound(), self.deadline, self.doubt.clone());
        Box::pin(async move {
            // The records of a single name are the list.
            if is_first
                && let [name] = &sources[..]
                && let Ok(records) = tokio::time::timeout(limit, channels.look_up(name)).await
                && !records.is_empty()
            {
                let polled = &records[..records.len().min(MAX_POLLED_RECORDS)];
                poll = is_unbound.then(|| Poll::start(&channels, polled, client_deadline, doubt));
                sources = records;
            }
            let (deadline, header, channels, cache) = (&deadline, &header, &channels, &cache);
            let asked = first_reply(&sources, |addr| async move {
                let limits = deadline.limits(ROUTES_WORK_TIMEOUT).patient();
                let to = cache.lock().any_node_at(addr);
                let send = |channel, limits| send_routes(channel, header.clone(), limits);
                let table = channels.call(to, 0, limits, send).await?;
                decode(channels, addr, table).map_err(Failure::Reported)
            });
            let answered = asked.await;
            // An attempt that the deadline cut short does not show that the endpoints are silent.
            if let Some(poll) = &poll
                && answered.is_err()
                && deadline.left().is_some()
            {
                poll.reset_doubt();
            }
            let (addr, table) = answered?;
            if let Some(poll) = poll {
                let confirming = Box::pin(poll.confirm(addr, table.cluster, &table.nodes));
                let confirmed =
                    tokio::time::timeout(deadline.left().unwrap_or_default(), confirming);
                let late = |_| {
                    let reason = format!("only {addr} has answered in time");
                    cache.lock().disagreement.get_or_insert_with(|| reason.clone());
                    Failure::Unreachable(reason)
                };
                if let Err(disagreement) = confirmed.await.map_err(late)? {
                    cache.lock().disagreement = Some(disagreement.clone());
                    return Err(Failure::Unreachable(disagreement));
                }
            }
            let mut cache = cache.lock();
            let table = adopt(&mut cache, channels, table).map_err(Failure::Reported)?;
            cache.set_last_source(addr);
            channels.set_witnesses(cache.sources(now_us));
            Ok(table)
        })
    }

    /// Connects to `node` in the background until its advertised address leads to it.
    pub(super) fn await_node(&self, node: NodeId) {
        // Hold the pool weakly, so that the connections close when the client is dropped.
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
                // The address may resolve to the right node later. Keep connections to the user's endpoints, which
                // carry forwarded calls.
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

/// Decodes a table from `addr`, unless it belongs to another cluster than the client.
fn decode(channels: &Channels, addr: &str, table: v1::RoutingTable) -> Result<RoutingTable, Error> {
    let table = RoutingTable::try_from(table).map_err(|problem| {
        Error::refused(ErrorKind::Internal {
            id: format!("invalid routing table from {addr}: {problem}"),
        })
    })?;
    if channels.cluster.get().is_some_and(|own| *own != table.cluster) {
        return Err(Error::refused(ErrorKind::WrongCluster { actual: table.cluster }));
    }
    Ok(table)
}

/// Adds a table to the cache. The first one binds the client to its cluster.
fn adopt(
    cache: &mut RouteCache,
    channels: &Channels,
    table: RoutingTable,
) -> Result<Arc<RoutingTable>, Error> {
    let offered = table.cluster;
    if offered.is_unset() || *channels.cluster.get_or_init(|| offered) == offered {
        cache.adopt(table);
    }
    match cache.table() {
        Some(held) if held.cluster == offered => Ok(Arc::clone(held)),
        _ => Err(Error::refused(ErrorKind::WrongCluster { actual: offered })),
    }
}

pub(crate) fn send_routes(
    channel: Channel,
    header: v1::RequestHeader,
    limit: Limits,
) -> ReplyFuture<v1::RoutingTable> {
    let message = v1::GetRoutesRequest { header: Some(header) };
    let mut routes = RoutesClient::new(channel).max_decoding_message_size(limits::DECODE_BYTES);
    Box::pin(async move { routes.get(timed(message, limit)).await })
}
