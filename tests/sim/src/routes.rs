//! The addresses of the simulated cluster, and its mapping of shards to groups.
//!
//! The mapping is fixed at bootstrap. Replica placement changes during a run, so it is read from the groups instead.

use std::net::{IpAddr, SocketAddr};

use annulus_types::{GroupId, NodeId, RoutingTable, ShardId, Token};

/// Groups per initial node.
pub(crate) const LANES: u32 = 1;
pub(crate) const CLIENT_PORT: u16 = 7400;
pub(crate) const PEER_PORT: u16 = 7401;
pub(crate) const HTTP_PORT: u16 = 7402;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupRoute {
    pub(crate) id: GroupId,
    pub(crate) shards: Vec<ShardId>,
}

/// The cluster's initial routing table.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Routes {
    /// Sorted by id. Excludes the manager group.
    pub(crate) groups: Vec<GroupRoute>,
    table: RoutingTable,
}

/// The size of a cluster. It starts with one node per voter, numbered from 1, and one more node joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Size {
    /// The replication factor.
    pub(crate) voters: u32,
}

impl Size {
    pub(crate) const DEFAULT: Self = Self { voters: 3 };

    pub(crate) fn nodes(self) -> u32 {
        self.voters + 1
    }

    pub(crate) fn machine_ids(self) -> impl Iterator<Item = NodeId> {
        (1..=self.nodes()).map(NodeId)
    }

    pub(crate) fn initial_node_ids(self) -> impl Iterator<Item = NodeId> {
        (1..=self.voters).map(NodeId)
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

impl Routes {
    pub(crate) fn new(table: RoutingTable) -> Self {
        let route_of = |id: GroupId| {
            let shards = table.shards.iter().filter(move |shard| shard.group == id);
            GroupRoute { id, shards: shards.map(|shard| shard.id).collect() }
        };
        let groups = table.groups.iter().map(|group| route_of(group.id)).collect();
        Self { groups, table }
    }

    /// The shard that owns `token`.
    ///
    /// # Panics
    /// Panics if the routing table has a gap, which is a bug that no run can continue from.
    pub(crate) fn shard_of(&self, token: Token) -> ShardId {
        self.table.shard_of(token).expect("every token has a shard").id
    }

    /// The group that hosts `shard`; `None` for a shard that does not exist.
    pub(crate) fn group_of(&self, shard: ShardId) -> Option<&GroupRoute> {
        self.groups.iter().find(|group| group.shards.contains(&shard))
    }
}
