//! The size and the addresses of the simulated cluster.

use std::net::{IpAddr, SocketAddr};

use annulus_types::NodeId;

pub(crate) const CLIENT_PORT: u16 = 7400;
pub(crate) const PEER_PORT: u16 = 7401;
pub(crate) const HTTP_PORT: u16 = 7402;

/// The size of a cluster. Nodes are numbered from 1, in the order in which they join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Size {
    /// The replication factor.
    pub(crate) voters: u32,
    /// The number of nodes at bootstrap.
    pub(crate) initial_nodes: u32,
    /// The number of nodes after all joins.
    pub(crate) nodes: u32,
}

impl Size {
    pub(crate) const DEFAULT: Self = Self { voters: 3, initial_nodes: 3, nodes: 4 };

    pub(crate) fn machine_ids(self) -> impl Iterator<Item = NodeId> {
        (1..=self.nodes).map(NodeId)
    }

    pub(crate) fn initial_node_ids(self) -> impl Iterator<Item = NodeId> {
        (1..=self.initial_nodes).map(NodeId)
    }
}

pub(crate) fn host_of(node: NodeId) -> IpAddr {
    IpAddr::from([10, 0, 0, u8::try_from(node.0).unwrap_or(u8::MAX)])
}

/// The IP address of the clients and the operator.
pub(crate) fn client_host() -> IpAddr {
    IpAddr::from([10, 0, 1, 1])
}

pub(crate) fn client_addr(node: NodeId) -> String {
    SocketAddr::new(host_of(node), CLIENT_PORT).to_string()
}
