//! A three-node cluster on a simulated network.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use annulus_client::{Client, NodeState};
use annulus_engine::{Engine, EngineKind};
use annulus_node::{LogDriver, MemoryBudget, Node, Options};
use annulus_peers::{DEFAULT_MACHINE_VERSION, Timing};
use annulus_runtime::{Blocking, Clock, Env, OnEnd, Random, Tasks};
use annulus_simulated::Cut;
use annulus_simulated::{SimDisk, SimWorld};
use annulus_types::{NodeId, token_of};
use annulus_wal::{Wal, Writer};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Notify;

use super::ms;

/// The host on which clients run.
pub const CLIENT: u8 = 200;

pub fn host(id: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, id])
}

pub fn addr(id: u8) -> String {
    format!("{}:7400", host(id))
}

pub fn peer_addr(id: u8) -> String {
    format!("{}:7401", host(id))
}

/// Polls until `holds` returns true. Panics after one simulated minute.
pub async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let polling = async {
        while !holds().await {
            tokio::time::sleep(ms(500)).await;
        }
    };
    assert!(
        tokio::time::timeout(ms(60_000), Box::pin(polling)).await.is_ok(),
        "timed out waiting for: {what}"
    );
}

pub struct Cluster {
    pub world: SimWorld,
    pub timing: Timing,
    pub memory: MemoryBudget,
    /// Replaces the memory engine of each node.
    pub engine: Option<fn() -> Arc<dyn Engine>>,
    /// The client address that a node advertises.
    pub advertise: fn(u8) -> String,
    /// One key for each of nodes 1 to 3, in a group that the node leads.
    pub keys: Vec<String>,
    /// The running nodes.
    pub nodes: Mutex<BTreeMap<u8, (Arc<Node>, Tasks)>>,
    /// The disk of each node that was started.
    pub disks: Mutex<BTreeMap<u8, Arc<SimDisk>>>,
}

impl Default for Cluster {
    /// Uses infrequent heartbeats, which makes the simulation faster.
    fn default() -> Self {
        Self::with_timing(5)
    }
}

impl Cluster {
    /// Creates a cluster whose default timeouts and intervals are multiplied by `scale`.
    pub fn with_timing(scale: u32) -> Self {
        let default = Timing::default();
        let timing = Timing {
            heartbeat: default.heartbeat * scale,
            election_min: default.election_min * scale,
            lease: default.lease * scale,
            ping: default.ping * scale,
            poll: ms(1_000) * scale,
        };
        let (world, memory) = (SimWorld::new(Random::seeded(1)), MemoryBudget::default_budget());
        Self {
            world,
            timing,
            memory,
            engine: None,
            advertise: addr,
            keys: Vec::new(),
            nodes: Mutex::default(),
            disks: Mutex::default(),
        }
    }

    /// Bootstraps nodes 1 to 3 and waits until each leads its group.
    pub async fn start(mut self) -> Self {
        for id in 1..=3 {
            self.start_node(id, &[1, 2, 3]).await;
        }
        let client = self.client(1).await;
        until("bootstrap", async || client.init(8, 1, 3).await.is_ok()).await;
        until("every group has its preferred leader", async || {
            let table = client.routes().await;
            table.is_ok_and(|table| table.groups.iter().all(|it| it.leader == Some(it.home)))
        })
        .await;
        let table = client.routes().await.unwrap();
        let home = |key: &String| {
            table.group(table.shard_of(token_of(key.as_bytes())).unwrap().group).unwrap().home
        };
        let key_at = |id| (0..1_000).map(|n| format!("k{n}")).find(|key| home(key) == NodeId(id));
        self.keys = (1..=3).filter_map(key_at).collect();
        self
    }

    pub fn env(&self, id: u8) -> Env {
        Env {
            clock: Clock::simulated(1000, 0),
            random: Random::seeded(id.into()),
            network: Arc::new(self.world.network(host(id))),
            disk: Arc::new(SimDisk::new(Random::seeded(1)).process()),
            tasks: Tasks::new(),
            blocking: Blocking::Inline,
        }
    }

    /// A client on the host of node `id`, whose only endpoint is that node.
    pub async fn client(&self, id: u8) -> Client {
        let builder = Client::builder().env(self.env(id)).deadline(ms(30_000));
        builder.endpoints([addr(id)]).connect().await.unwrap()
    }

    /// Holds all traffic to and from node `id`, without closing its connections.
    pub fn freeze(&self, id: u8) {
        for other in [1, 2, 3, 4, CLIENT] {
            self.world.cut(host(id), host(other), Cut::Hold);
        }
    }

    /// Whether the status from node `id` includes `nodes` nodes, and the manager considers that many up.
    pub async fn sees_all(&self, id: u8, nodes: usize) -> bool {
        let Ok(status) = self.client(id).await.status(false).await else { return false };
        let known = status.overview.iter().flat_map(|overview| &overview.nodes);
        status.nodes.len() == nodes
            && known.filter(|node| node.state() == NodeState::Up).count() == nodes
    }

    pub async fn start_node(&self, id: u8, join: &[u8]) {
        let at = |port| SocketAddr::new(host(id), port);
        let options = Options {
            node_id: NodeId(id.into()),
            data_dir: "/data".into(),
            listen: at(7400),
            peer_listen: at(7401),
            http_listen: at(7402),
            advertise: (self.advertise)(id),
            peer_advertise: String::new(),
            join: join.iter().copied().map(peer_addr).collect(),
            zone: String::new(),
            weight: 100,
            is_storage: true,
            is_manager: true,
            engine: EngineKind::Memory,
            timing: self.timing,
            memory: self.memory,
            engine_override: self.engine.map(|open| open()),
            tls: None,
            auth: Default::default(),
            log: annulus_wal::Options {
                segment_bytes: 256 << 10,
                tail_bytes: 4 << 20,
                checked_bytes: u64::MAX,
            },
            log_budget: u64::MAX,
            snapshot_rate: 0,
            log_driver: Arc::new(InstantLog),
            observer: Default::default(),
            verify_interval: None,
            slow_apply: ms(0),
            ignores_broken_links: false,
            console_keys: None,
            http_kv: false,
            http_hosts: Vec::new(),
            target_machine_version: DEFAULT_MACHINE_VERSION,
        };
        let disk = Arc::new(SimDisk::new(Random::seeded(1)).process());
        self.disks.lock().insert(id, Arc::clone(&disk));
        let env = Env { disk, ..self.env(id) };
        let node = Box::pin(Node::start(env.clone(), options)).await.unwrap();
        self.nodes.lock().insert(id, (node, env.tasks));
    }

    pub fn node(&self, id: u8) -> Arc<Node> {
        Arc::clone(&self.nodes.lock()[&id].0)
    }

    /// Sums the series of the metric `name` at `node` that contain `label`.
    pub async fn metric(&self, node: u8, name: &str, label: &str) -> usize {
        let (network, mut page) = (self.env(CLIENT).network, String::new());
        let mut stream = network.connect(&format!("{}:7402", host(node))).await.unwrap();
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
        stream.read_to_string(&mut page).await.unwrap();
        let series = page.lines().filter(|line| line.starts_with(name) && line.contains(label));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
    }

    /// Kills node `id` for good. Its peers get a connection reset, unless it is frozen.
    pub async fn kill(&self, id: u8) {
        let (_, tasks) = self.nodes.lock().remove(&id).unwrap();
        self.world.reset_host(host(id));
        tasks.request_stop("the process was killed");
        tasks.wind_down(ms(0)).await;
    }
}

/// A log driver whose syncs take no simulated time.
#[derive(Debug)]
struct InstantLog;

impl LogDriver for InstantLog {
    fn drive(&self, env: &Env, log: &Wal, mut writer: Writer) -> io::Result<()> {
        let work = Arc::new(Notify::new());
        let notify = Arc::clone(&work);
        log.on_work(Box::new(move || notify.notify_one()));
        env.tasks.spawn("log writer", OnEnd::StopNode, async move {
            loop {
                work.notified().await;
                while writer.step().unwrap() > 0 {}
            }
        });
        Ok(())
    }
}
