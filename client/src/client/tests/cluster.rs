//! A fake cluster of three scripted nodes that share one [`Shard`], connected by in-memory pipes.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use annulus_proto::v1::kv_server::KvServer;
use annulus_proto::v1::routes_server::RoutesServer;
use annulus_runtime::Network;
use annulus_runtime::{Blocking, Clock, Listener, OnEnd, Random, RealDisk, Stream, Tasks};
use annulus_types::{
    Epoch, GroupId, GroupRoute, MemberRole, MemberRoute, NodeId, NodeInfo, ReplicaId, ShardId,
    ShardRoute, TableVersion,
};
use futures_util::future::BoxFuture;
use parking_lot::MutexGuard;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

use super::super::*;
use super::fake::{Action, Node, NodeState};
use super::shard::Shard;

/// A name with a record for each node.
pub(super) const ALL_NODES: &str = "all:7400";

/// A fake network. Addresses that are not in the map refuse connections.
#[derive(Debug, Default)]
struct FakeNetwork(
    Mutex<BTreeMap<String, mpsc::Sender<DuplexStream>>>,
    /// When the lookup of an address ends.
    Mutex<BTreeMap<String, tokio::time::Instant>>,
);

impl Network for FakeNetwork {
    fn listen(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            self.look_up(addr).await;
            let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
            let addr = match addr.strip_prefix(ALL_NODES) {
                Some(pin) => self::addr(pin.trim_start_matches('#').parse().unwrap_or(1)),
                None => addr.to_owned(),
            };
            let node = self.0.lock().get(&addr).cloned().ok_or_else(refused)?;
            let (near, far) = tokio::io::duplex(64 * 1024);
            node.send(far).await.map_err(|_| refused())?;
            Ok(Box::new(near) as Stream)
        })
    }

    fn look_up<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, Vec<String>> {
        let end = self.1.lock().get(addr).copied();
        Box::pin(async move {
            if let Some(end) = end {
                tokio::time::sleep_until(end).await;
            }
            let ids = (1..=3).filter(|_| addr == ALL_NODES);
            ids.map(|id| format!("{addr}#{id}")).collect()
        })
    }
}

/// The saved listener of a node that refuses connections.
pub(super) struct Refused(Option<mpsc::Sender<DuplexStream>>);

/// The saved listeners of nodes whose advertised addresses are unreachable.
pub(super) struct HiddenListeners(BTreeMap<String, mpsc::Sender<DuplexStream>>);

/// Nodes 1, 2 and 3, with one group whose preferred leader is node 1.
pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    pub(super) env: Env,
    network: Arc<FakeNetwork>,
    shard: Arc<Mutex<Shard>>,
}

pub(super) fn addr(id: u32) -> String {
    format!("node{id}:7400")
}

pub(super) const CLUSTER: ClusterId = ClusterId([1; 16]);

/// A table in which node 1 leads shard 0 and node 2 leads shard 1.
pub(super) fn two_shards() -> RoutingTable {
    let mut two = table(1, Some(1));
    if let (Some(shard), Some(group)) = (two.shards.first().cloned(), two.groups.first().cloned()) {
        two.shards.push(ShardRoute { id: ShardId(1), slice: 1, group: GroupId(10), ..shard });
        two.groups.push(GroupRoute { id: GroupId(10), leader: Some(NodeId(2)), ..group });
    }
    two
}

pub(super) fn table(version: u64, leader: Option<u32>) -> RoutingTable {
    RoutingTable {
        cluster: CLUSTER,
        version: TableVersion(version),
        shards: vec![ShardRoute {
            id: ShardId(0),
            slice: 0,
            parent: None,
            epoch: Epoch(1),
            group: GroupId(9),
        }],
        groups: vec![GroupRoute {
            id: GroupId(9),
            home: NodeId(1),
            lane: 0,
            members: (1..=3)
                .map(|id| MemberRoute {
                    node: NodeId(id),
                    replica: ReplicaId(u64::from(id)),
                    role: MemberRole::Voter,
                })
                .collect(),
            leader: leader.map(NodeId),
            term: version,
            membership_index: 1,
        }],
        nodes: (1..=3)
            .map(|id| NodeInfo { id: NodeId(id), addr: addr(id), ..NodeInfo::default() })
            .collect(),
    }
}

impl Cluster {
    pub(super) fn start(table: Option<RoutingTable>) -> Self {
        let network = Arc::new(FakeNetwork::default());
        let shard = Arc::new(Mutex::new(Shard::new()));
        let env = Env {
            clock: Clock::simulated(1000, 0),
            random: Random::seeded(1),
            network: Arc::clone(&network) as Arc<dyn Network>,
            disk: Arc::new(RealDisk),
            tasks: Tasks::new(),
            blocking: Blocking::Inline,
        };
        let nodes: Vec<Node> = (1..=3)
            .map(|id| {
                let state = NodeState { table: table.clone(), term: 1, ..NodeState::default() };
                let state = Arc::new(Mutex::new(state));
                Node { id: NodeId(id), state, shard: Arc::clone(&shard) }
            })
            .collect();
        for node in &nodes {
            let (sender, receiver) = mpsc::channel::<DuplexStream>(8);
            let incoming = futures_util::stream::unfold(receiver, |mut receiver| async move {
                let stream = receiver.recv().await?;
                Some((Ok::<_, io::Error>(stream), receiver))
            });
            let served = tonic::transport::Server::builder()
                .add_service(KvServer::new(node.clone()))
                .add_service(RoutesServer::new(node.clone()))
                .serve_with_incoming(incoming);
            env.tasks.spawn("node", OnEnd::Ignore, async move {
                drop(served.await);
            });
            network.0.lock().insert(addr(node.id.0), sender);
        }
        Self { nodes, env, network, shard }
    }

    pub(super) fn builder(&self) -> Builder {
        Client::builder().endpoints((1..=3).map(addr)).env(self.env.clone())
    }

    pub(super) async fn client(&self) -> Client {
        self.builder().connect().await.expect("the nodes are up")
    }

    /// Makes node `id` refuse new connections. Existing connections stay open.
    pub(super) fn refuse_at(&self, id: u32) -> Refused {
        Refused(self.network.0.lock().remove(&addr(id)))
    }

    /// Makes node `id` accept new connections and never read them, like a paused process. Keep the returned backlog.
    pub(super) fn pause_at(&self, id: u32) -> mpsc::Receiver<DuplexStream> {
        let (listener, backlog) = mpsc::channel(128);
        self.network.0.lock().insert(addr(id), listener);
        backlog
    }

    /// Makes new connections to node `id` reach that node of the `other` cluster, until [`Self::accept_at`].
    pub(super) fn redirect(&self, id: u32, other: &Self) -> Refused {
        let stranger = other.network.0.lock()[&addr(id)].clone();
        Refused(self.network.0.lock().insert(addr(id), stranger))
    }

    pub(super) fn delay_lookup(&self, id: u32, delay: Duration) {
        self.network.1.lock().insert(addr(id), tokio::time::Instant::now() + delay);
    }

    /// Makes node `id` accept connections again.
    pub(super) fn accept_at(&self, id: u32, refused: Refused) {
        self.network.0.lock().extend(refused.0.map(|node| (addr(id), node)));
    }

    /// Makes all advertised addresses unreachable, and exposes node `id` at `endpoint`.
    pub(super) fn expose_only(&self, id: u32, endpoint: &str) -> HiddenListeners {
        let mut network = self.network.0.lock();
        let nodes = std::mem::take(&mut *network);
        network.extend(nodes.get(&addr(id)).map(|node| (endpoint.to_owned(), node.clone())));
        HiddenListeners(nodes)
    }

    /// Makes every address refuse new connections.
    pub(super) fn refuse_all(&self) {
        self.network.0.lock().clear();
    }

    /// Makes the advertised addresses reachable again.
    pub(super) fn restore_addresses(&self, inside: HiddenListeners) {
        self.network.0.lock().extend(inside.0);
    }

    pub(super) fn node(&self, id: u32) -> &Node {
        self.nodes.iter().find(|node| node.id == NodeId(id)).expect("the node exists")
    }

    /// Scripts how node `id` handles its next key-value requests.
    pub(super) fn script(&self, id: u32, actions: impl IntoIterator<Item = Action>) {
        self.node(id).state.lock().script.extend(actions);
    }

    /// Scripts how node `id` handles its next `OpenWriter`, `CloseWriter` and `OpStatus` requests.
    pub(super) fn script_writer_calls(&self, id: u32, actions: impl IntoIterator<Item = Action>) {
        self.node(id).state.lock().writer_script.extend(actions);
    }

    /// Makes every node handle its next 1,000 key-value requests this way.
    pub(super) fn script_all(&self, action: &Action) {
        for id in 1..=3 {
            self.script(id, std::iter::repeat_n(action.clone(), 1_000));
        }
    }

    /// Clears all scripts, so that the nodes serve normally.
    pub(super) fn clear_scripts(&self) {
        for node in &self.nodes {
            let mut state = node.state.lock();
            state.script.clear();
            state.writer_script.clear();
        }
    }

    pub(super) fn shard(&self) -> MutexGuard<'_, Shard> {
        self.shard.lock()
    }

    /// The number of key-value requests that each node received.
    pub(super) fn received(&self) -> [usize; 3] {
        [1, 2, 3].map(|id| self.node(id).state.lock().received.len())
    }

    pub(super) fn table_fetches(&self) -> [usize; 3] {
        [1, 2, 3].map(|id| self.node(id).state.lock().table_fetches)
    }
}

/// Starts a cluster led by node 2 and connects a client.
pub(super) async fn started() -> (Cluster, Client) {
    let cluster = Cluster::start(Some(table(1, Some(2))));
    let client = cluster.client().await;
    (cluster, client)
}
