//! Takes calls that this node cannot answer to the nodes that can, as a client of the cluster.
//!
//! The client is made for the first such call: most nodes never need one. It reaches nodes as `relay` describes, and
//! tells them the version of its routing table, so that none of them passes the call on again.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_client::Client;
use annulus_peers::PEER_FORWARDING;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_raft::Host;
use annulus_runtime::{Env, Listener, Network, Stream, Tasks};
use annulus_server::Tables;
use annulus_server::kv::Forward;
use annulus_types::{Error, ErrorKind, NodeId};
use futures_util::future::BoxFuture;
use tokio::sync::{OnceCell, Semaphore};

use crate::relay;

/// The client's name for a node. Advertised client addresses would not do: they need not even be distinct.
fn name_of(node: NodeId) -> String {
    format!("node-{}:0", node.0)
}

/// Resolves these names at every connect, because a node may come back with another address or release.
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
                relay::resolve(&self.env, &*self.host.upgrade()?, NodeId(id)).await
            };
            let addr = resolved.await.ok_or(io::ErrorKind::HostUnreachable)?;
            self.env.network.connect(&addr).await
        })
    }
}

/// Forwards the calls of clients that have no routing table.
pub(crate) struct Forwarder {
    env: Env,
    host: Weak<Host>,
    tables: Arc<Tables>,
    client: OnceCell<Client>,
    /// For calls that wait, KiB.
    room: Semaphore,
}

impl Forwarder {
    pub(crate) fn new(
        env: &Env,
        host: &Arc<Host>,
        tables: &Arc<Tables>,
        room_bytes: usize,
    ) -> Self {
        let network = Arc::new(ByNodeId { env: env.clone(), host: Arc::downgrade(host) });
        // Its connections need no time to end when the node stops.
        let env = Env { tasks: Tasks::new(), network, ..env.clone() };
        let room = Semaphore::new(room_bytes / 1_024);
        Self {
            env,
            host: Arc::downgrade(host),
            tables: Arc::clone(tables),
            client: OnceCell::new(),
            room,
        }
    }

    async fn client(&self, limit: Duration) -> Result<&Client, annulus_client::Error> {
        let connect = || async {
            let (Some(table), Some(host)) = (self.tables.current(), self.host.upgrade()) else {
                let reason = "the routing table is on its way to this node".to_owned();
                return Err(Error::not_ready(reason).into());
            };
            // The first reply decides the client's cluster, so only verified peer addresses are asked.
            let own = host.options().own.info.id;
            let is_verified = |id: &NodeId| {
                host.abilities(*id).is_some_and(|it| it.features & PEER_FORWARDING != 0)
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
        self.client.get_or_try_init(connect).await
    }
}

impl Forward for Forwarder {
    fn forward(&self, call: Call, limit: Duration) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move {
            let kib = u32::try_from(call.encoded_len() / 1_024 + 1).unwrap_or(u32::MAX);
            let Ok(_room) = self.room.try_acquire_many(kib) else {
                let full = Error::refused(ErrorKind::Overloaded);
                return Err(Error { retry_after_ms: 20, ..full });
            };
            let answered = async { self.client(limit).await?.forward(call, limit).await };
            answered.await.map_err(|error| Error {
                kind: error.kind,
                may_have_applied: error.may_have_applied,
                retry_after_ms: error.retry_after_ms,
            })
        })
    }
}
