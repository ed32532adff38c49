//! Forwards calls that this node cannot serve, by acting as a client of the cluster.
//!
//! The client is created on first use, because most nodes never need it. It sends its routing table version, so the
//! receiving node does not forward the call again.
//!
//! The client avoids the nodes behind broken links. It would otherwise notice a silent connection only by losing a call
//! on it, even long after the leaders have moved away.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_client::Client;
use annulus_peers::PEER_FORWARDING;
use annulus_proto::calls::KvRequest;
use annulus_proto::convert::multi::Items;
use annulus_proto::convert::range_of;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_raft::Host;
use annulus_runtime::{Env, Listener, Network, Stream, Tasks};
use annulus_server::Tables;
use annulus_server::kv::{CountValues, Forward, Updates};
use annulus_types::limits::DEFAULT_DEADLINE;
use annulus_types::{Error, ErrorKind, Limit, NodeId, Token};
use futures_util::future::{BoxFuture, OptionFuture};
use tokio::sync::{OnceCell, Semaphore, SemaphorePermit, watch};

/// The most that a scan holds in memory, if it reads one shard or all of them.
const TAG_SCAN_BYTES: usize = 4 * 1024 * 1024;
const WIDE_SCAN_BYTES: usize = 16 * 1024 * 1024;
/// How often calls look for broken links. The client avoids a node for longer than this.
const LINK_CHECK_INTERVAL_US: u64 = 250_000;

/// Returns a placeholder address built from the node id, because advertised client addresses may not be unique.
fn name_of(node: NodeId) -> String {
    format!("node-{}:0", node.0)
}

/// Resolves placeholder addresses on every connect, because a node may restart with another address or release.
struct ByNodeId {
    env: Env,
    host: Weak<Host>,
}

impl fmt::Debug for ByNodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ByNodeId").finish_non_exhaustive()
    }
}

impl Network for ByNodeId {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        self.env.network.listen(addr)
    }

    fn connect<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let resolved = async {
                let id = name.strip_prefix("node-")?.strip_suffix(":0")?.parse().ok()?;
                super::resolve(&self.env, &*self.host.upgrade()?, NodeId(id)).await
            };
            let addr = resolved.await.ok_or(io::ErrorKind::HostUnreachable)?;
            self.env.network.connect(&addr).await
        })
    }
}

/// Limits the size of the calls in flight. One permit is 1 KiB.
struct RequestBudget {
    permits: Semaphore,
    max_kib: usize,
}

impl RequestBudget {
    fn new(max_bytes: usize) -> Self {
        Self { permits: Semaphore::new(max_bytes / 1_024), max_kib: max_bytes / 1_024 }
    }

    fn reserve(&self, bytes: usize) -> Result<SemaphorePermit<'_>, Error> {
        let kib = u32::try_from((bytes / 1_024 + 1).min(self.max_kib)).unwrap_or(u32::MAX);
        let full = |_| Error::overloaded(Limit::ForwardingMemory, 20);
        self.permits.try_acquire_many(kib).map_err(full)
    }
}

/// Forwards the calls of clients that have no routing table.
pub struct Forwarder {
    env: Env,
    host: Weak<Host>,
    tables: Arc<Tables>,
    client: OnceCell<Client>,
    next_link_check_us: AtomicU64,
    in_flight: RequestBudget,
    /// Limit the scans in progress. Those of one shard have their own permits, so that they do not wait behind slow ones.
    tag_scans: Semaphore,
    wide_scans: Semaphore,
    /// One more permit for AP scans, because scans that wait for a leader may hold all others.
    ap_scan: Semaphore,
}

impl Forwarder {
    /// Returns a trait object, so that the calls are compiled in this package.
    pub fn boxed(
        env: &Env,
        host: &Arc<Host>,
        tables: &Arc<Tables>,
        max_bytes: usize,
    ) -> Arc<dyn Forward> {
        let network = Arc::new(ByNodeId { env: env.clone(), host: Arc::downgrade(host) });
        // Shutdown does not need to wait for the client's connection tasks.
        let env = Env { tasks: Tasks::new(), network, ..env.clone() };
        Arc::new(Self {
            env,
            host: Arc::downgrade(host),
            tables: Arc::clone(tables),
            client: OnceCell::new(),
            next_link_check_us: AtomicU64::new(0),
            in_flight: RequestBudget::new(max_bytes),
            tag_scans: Semaphore::new((max_bytes / TAG_SCAN_BYTES).max(1)),
            wide_scans: Semaphore::new((max_bytes / WIDE_SCAN_BYTES).max(1)),
            ap_scan: Semaphore::new(1),
        })
    }

    async fn client(&self, limit: Duration) -> Result<&Client, annulus_client::Error> {
        let connect = || async {
            let (Some(table), Some(host)) = (self.tables.current(), self.host.upgrade()) else {
                let reason = "this node has not received the routing table yet".to_owned();
                return Err(Error::not_ready(reason).into());
            };
            // The client adopts the cluster id of its first reply, so use only verified peer addresses.
            let own = host.options().own.info.id;
            let is_verified = |id: &NodeId| {
                host.capabilities(*id).is_some_and(|it| it.features & PEER_FORWARDING != 0)
            };
            let others =
                table.nodes.iter().map(|node| node.id).filter(|id| *id != own && is_verified(id));
            let endpoints = std::iter::once(own).chain(others).map(name_of);
            Client::builder()
                .env(self.env.clone())
                .inside_node(name_of)
                .endpoints(endpoints)
                .deadline(limit)
                .connect()
                .await
        };
        // Boxed because every forwarded call would otherwise allocate and copy the state of a connect.
        let client = self.client.get_or_try_init(|| Box::pin(connect())).await?;
        self.avoid_broken_links(client);
        Ok(client)
    }

    fn avoid_broken_links(&self, client: &Client) {
        let now_us = self.env.clock.monotonic_us();
        if now_us < self.next_link_check_us.load(Ordering::Relaxed) {
            return;
        }
        let Some(host) = self.host.upgrade() else { return };
        for node in host.unreachable_peers() {
            client.avoid_node(node);
        }
        self.next_link_check_us.store(now_us + LINK_CHECK_INTERVAL_US, Ordering::Relaxed);
    }

    fn permits_for(&self, range: &Option<v1::KeyRange>) -> Option<&Semaphore> {
        let has_tag = range_of(range.clone()).ok()?.token().is_some();
        Some(if has_tag { &self.tag_scans } else { &self.wide_scans })
    }

    /// Runs a scan, count or range delete within `limit`. It first takes one of the `permits`, if it needs memory.
    async fn read_range<R: KvRequest, T, F: Future<Output = Result<T, annulus_client::Error>>>(
        &self,
        permits: Option<&Semaphore>,
        request: R,
        limit: Duration,
        read: impl FnOnce(Client, R, Duration) -> F,
    ) -> Result<T, Error> {
        let is_ap = request.header().is_some_and(|it| it.consistency() == v1::Consistency::Any);
        let run = async {
            let _permit = tokio::select! {
                biased;
                permit = OptionFuture::from(permits.map(Semaphore::acquire)) => permit,
                permit = self.ap_scan.acquire(), if is_ap => Some(permit),
            };
            let client = self.client(limit).await?;
            let client = match request.header().filter(|it| !it.traceparent.is_empty()) {
                Some(header) => client.traced(&header.traceparent)?,
                None => client.clone(),
            };
            // Requests time out first, so that the caller learns why a shard did not reply.
            read(client, request, limit * 3 / 4).await
        };
        let stage =
            "reading the range; use a smaller range or limit, or a longer deadline".to_owned();
        let late = |_| Error::refused(ErrorKind::DeadlineExceeded { stage });
        tokio::time::timeout(limit, run).await.map_err(late)?.map_err(without_op)
    }
}

fn without_op(error: annulus_client::Error) -> Error {
    let annulus_client::Error { kind, may_have_applied, retry_after_ms, .. } = error;
    Error { kind, may_have_applied, retry_after_ms }
}

impl Forward for Forwarder {
    fn forward(&self, call: Call, limit: Duration) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move {
            let _permit = self.in_flight.reserve(call.encoded_len())?;
            let forwarded = async { self.client(limit).await?.forward(call, limit).await };
            forwarded.await.map_err(without_op)
        })
    }

    fn known_leader(&self, token: Token) -> Option<NodeId> {
        self.client.get()?.known_leader(token)
    }

    fn multi_get<'a>(
        &'a self,
        request: v1::MultiGetRequest,
        limit: Duration,
        count: CountValues<'a>,
    ) -> BoxFuture<'a, Result<Items, Error>> {
        Box::pin(async move {
            let _permit = self.in_flight.reserve(request.keys.iter().map(|key| key.len()).sum())?;
            let read =
                async { self.client(limit).await?.forward_multi_get(request, limit, count).await };
            read.await.map_err(without_op)
        })
    }

    fn scan(
        &self,
        request: v1::ScanRequest,
        limit: Duration,
    ) -> BoxFuture<'_, Result<v1::ScanReply, Error>> {
        let permits = self.permits_for(&request.range);
        Box::pin(self.read_range(permits, request, limit, |client, request, each| async move {
            client.forward_scan(request, each).await
        }))
    }

    fn count(
        &self,
        request: v1::CountRequest,
        limit: Duration,
    ) -> BoxFuture<'_, Result<v1::CountReply, Error>> {
        Box::pin(self.read_range(None, request, limit, |client, request, each| async move {
            client.forward_count(request, each).await
        }))
    }

    fn delete_range(
        &self,
        request: v1::DeleteRangeRequest,
        limit: Duration,
    ) -> BoxFuture<'_, Result<v1::DeleteRangeReply, Error>> {
        Box::pin(async move {
            let permits = self.permits_for(&request.range);
            let deleted =
                self.read_range(permits, request, limit, |client, request, each| async move {
                    client.forward_delete_range(request, each).await
                });
            deleted.await.map_err(|error| match error.kind {
                // Unlike a read, the call may have been interrupted halfway.
                ErrorKind::DeadlineExceeded { .. } => {
                    let stage = "deleting the range; call again to delete the rest".to_owned();
                    Error::unknown(ErrorKind::DeadlineExceeded { stage })
                }
                _ => error,
            })
        })
    }

    fn watch(
        &self,
        request: v1::WatchRequest,
        progress: watch::Receiver<u64>,
        reserve: annulus_server::watch::Reserve,
    ) -> BoxFuture<'_, Result<Updates<v1::WatchReply>, Error>> {
        Box::pin(async move {
            let client = self.client(DEFAULT_DEADLINE).await.map_err(without_op)?;
            client.forward_watch(request, progress, reserve).await
        })
    }

    fn watch_part(
        &self,
        part: v1::WatchPart,
        progress: watch::Receiver<u64>,
        reserve: annulus_server::watch::Reserve,
    ) -> BoxFuture<'_, Result<Updates<v1::WatchUpdate>, Error>> {
        Box::pin(async move {
            let client = self.client(DEFAULT_DEADLINE).await.map_err(without_op)?;
            client.forward_watch_part(part, progress, reserve).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_that_exceeds_the_whole_budget_is_forwarded_alone() {
        let budget = RequestBudget::new(8 << 20);
        let largest = budget.reserve(9 << 20).unwrap();
        assert_eq!(budget.reserve(1).unwrap_err().kind, ErrorKind::Overloaded);
        drop(largest);
        assert!(budget.reserve(1).is_ok());
    }
}
