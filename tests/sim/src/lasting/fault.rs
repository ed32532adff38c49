//! The faults that stay in place, and the duties that each leaves to the affected nodes.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_simulated::Cut;
use annulus_types::NodeId;

use crate::plan::Fault;
use crate::routes::{CLIENT_PORT, PEER_PORT, client_host, host_of};
use crate::world::World;
use crate::{faults, idle};

/// The free space of a full disk. Without any, the node exits at a write. With a little, it rejects entries (N4).
const FREE_BYTES: [u64; 2] = [0, 8 << 20];
/// A starved node runs for this long in each period of its CPU limit, which is also the period of the pings.
const CPU_QUOTA: Duration = Duration::from_millis(15);
const CPU_PERIOD: Duration = Duration::from_millis(100);
const ONE_WAY_DELAY: Duration = Duration::from_millis(50);
const LOSS_PERCENT: u64 = 20;
const SLOW_READ: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    StarvedNode,
    /// All messages to and from one node are late.
    DelayedLink,
    /// One node loses some of the packets that it sends.
    LossyLink,
    SlowReads,
    /// Two nodes cannot dial each other.
    Link,
    /// One node cannot dial another, which can still dial it.
    OneWayLink,
    /// No node can dial the peer port of one node.
    ClosedPort,
    DeadNode,
    PausedNode,
    HungDisk,
    FullDisk,
    HungReads,
}

impl Kind {
    const ALL: [Self; 12] = [
        Self::StarvedNode,
        Self::DelayedLink,
        Self::LossyLink,
        Self::SlowReads,
        Self::Link,
        Self::OneWayLink,
        Self::ClosedPort,
        Self::DeadNode,
        Self::PausedNode,
        Self::HungDisk,
        Self::FullDisk,
        Self::HungReads,
    ];

    /// Twelve consecutive seeds cover every kind, and 60 cover each with every number of nodes. CI runs the seeds from
    /// 100 to 106, which cover the kinds that are not slow.
    pub(crate) fn of_seed(seed: u64) -> Self {
        Self::ALL[(seed % Self::ALL.len() as u64) as usize]
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// The value of `--lasting`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::StarvedNode => "starved-node",
            Self::DelayedLink => "delayed-link",
            Self::LossyLink => "lossy-link",
            Self::SlowReads => "slow-reads",
            Self::Link => "link",
            Self::OneWayLink => "one-way-link",
            Self::ClosedPort => "closed-port",
            Self::DeadNode => "dead-node",
            Self::PausedNode => "paused-node",
            Self::HungDisk => "hung-disk",
            Self::FullDisk => "full-disk",
            Self::HungReads => "hung-reads",
        }
    }

    /// Whether the fault is judged by the speed of calls.
    pub(super) fn is_slow(self) -> bool {
        matches!(
            self,
            Self::StarvedNode
                | Self::DelayedLink
                | Self::LossyLink
                | Self::SlowReads
                | Self::HungReads
        )
    }

    pub(super) fn is_network_fault(self) -> bool {
        matches!(self, Self::Link | Self::OneWayLink | Self::ClosedPort)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LastingFault {
    pub(super) kind: Kind,
    pub(super) node: NodeId,
    /// The other end of a link. It is the one that cannot dial if only one direction is broken.
    peer: NodeId,
    /// Whether a network fault drops packets or refuses connections.
    how: Cut,
    free_bytes: u64,
}

impl LastingFault {
    /// Draws the details. The manager's leader is affected more often than other nodes.
    pub(super) fn draw(world: &World, kind: Kind) -> Self {
        let random = &world.random;
        let nodes = world.plan.size.nodes;
        let node = match idle::manager(world) {
            Some((process, _)) if random.below(3) == 0 => process.id,
            _ => NodeId(1 + random.below(nodes.into()) as u32),
        };
        let peer = NodeId(1 + (node.0 + random.below((nodes - 1).into()) as u32) % nodes);
        let how = if random.below(2) == 0 { Cut::Hold } else { Cut::Reset };
        let free_bytes = FREE_BYTES[random.below(FREE_BYTES.len() as u64) as usize];
        Self { kind, node, peer, how, free_bytes }
    }

    /// Injects the fault for at least `span`.
    pub(super) fn start(self, world: &Arc<World>, span: Duration) {
        let Self { kind, node, peer, how, free_bytes } = self;
        let for_ms = span.as_millis() as u64;
        world.trace.line("lasting fault", self);
        let host = host_of(node);
        let hosts = world.node_ids().into_iter().map(host_of).chain([client_host()]);
        let others = hosts.filter(|other| *other != host);
        match kind {
            Kind::StarvedNode => world.net.throttle(host, CPU_QUOTA, CPU_PERIOD),
            Kind::DelayedLink => {
                for other in others {
                    world.net.set_delay(host, other, ONE_WAY_DELAY);
                    world.net.set_delay(other, host, ONE_WAY_DELAY);
                }
            }
            Kind::LossyLink => others.for_each(|to| world.net.set_loss(host, to, LOSS_PERCENT)),
            Kind::SlowReads => world.machine(node).engine.cold_reads().time = SLOW_READ,
            Kind::HungReads => world.machine(node).engine.cold_reads().time = Duration::MAX,
            Kind::Link => break_link(world, node, peer, how),
            Kind::OneWayLink => block_dialling(world, peer, node, how),
            Kind::ClosedPort => close_peer_port(world, node, how),
            Kind::DeadNode => faults::start(world, Fault::Kill { node, down_ms: for_ms }),
            Kind::PausedNode => faults::start(world, Fault::Pause { node, for_ms }),
            Kind::HungDisk => world.machine(node).hang_disk(),
            Kind::FullDisk => {
                faults::start(world, Fault::FullDisk { node: Some(node), free_bytes, for_ms });
            }
        }
    }

    /// Whether `node` must pass the serving check.
    pub(super) fn must_serve(self, node: NodeId) -> bool {
        node != self.node || matches!(self.kind, Kind::Link | Kind::OneWayLink)
    }

    /// Whether calls must succeed at `node`, whatever its serving check says.
    pub(super) fn must_answer(self, node: NodeId) -> bool {
        node != self.node || self.kind.is_network_fault()
    }
}

impl fmt::Display for LastingFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, node, peer, how, free_bytes } = *self;
        let how = if how == Cut::Hold { "silent" } else { "refusing" };
        match kind {
            Kind::StarvedNode => write!(f, "starvation of node {node}"),
            Kind::DelayedLink => write!(f, "delayed link of node {node}"),
            Kind::LossyLink => write!(f, "lossy link of node {node}"),
            Kind::SlowReads => write!(f, "slow reads of node {node}"),
            Kind::HungReads => write!(f, "hung reads of node {node}"),
            Kind::Link => write!(f, "broken link {peer} <-> {node} ({how})"),
            Kind::OneWayLink => write!(f, "broken link {peer} -> {node} ({how})"),
            Kind::ClosedPort => write!(f, "closed peer port of node {node} ({how})"),
            Kind::DeadNode => write!(f, "death of node {node}"),
            Kind::PausedNode => write!(f, "pause of node {node}"),
            Kind::HungDisk => write!(f, "hung disk of node {node}"),
            Kind::FullDisk => write!(f, "full disk of node {node} ({free_bytes} bytes free)"),
        }
    }
}

pub(super) fn break_link(world: &World, node: NodeId, peer: NodeId, how: Cut) {
    block_dialling(world, node, peer, how);
    block_dialling(world, peer, node, how);
}

fn block_dialling(world: &World, from: NodeId, to: NodeId, how: Cut) {
    for port in [CLIENT_PORT, PEER_PORT] {
        world.net.block(host_of(from), SocketAddr::new(host_of(to), port), how);
    }
}

pub(super) fn close_peer_port(world: &World, node: NodeId, how: Cut) {
    for peer in world.node_ids().into_iter().filter(|peer| *peer != node) {
        world.net.block(host_of(peer), SocketAddr::new(host_of(node), PEER_PORT), how);
    }
}
