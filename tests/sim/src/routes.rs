//! Where a simulated cluster lives, and which group has which shards.
//!
//! Groups and shards are those of the birth during the whole run; who sits where changes, and is asked
//! of the groups.

use std::net::{IpAddr, SocketAddr};

use annulus_types::{GroupId, NodeId, RoutingTable, ShardId, Token};

/// Groups per founder.
pub(crate) const LANES: u32 = 1;
pub(crate) const CLIENT_PORT: u16 = 7400;
pub(crate) const PEER_PORT: u16 = 7401;
pub(crate) const HTTP_PORT: u16 = 7402;

/// One group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupRoute {
    pub(crate) id: GroupId,
    pub(crate) shards: Vec<ShardId>,
}

/// The first table of a cluster.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Routes {
    /// By id, without the manager's.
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

    pub(crate) fn founder_ids(self) -> impl Iterator<Item = NodeId> {
        (1..=self.voters).map(NodeId)
    }
}

/// The host of a node in the simulated network.
pub(crate) fn host_of(node: NodeId) -> IpAddr {
    IpAddr::from([10, 0, 0, u8::try_from(node.0).unwrap_or(u8::MAX)])
}

/// The host of people and their tools.
pub(crate) fn desk() -> IpAddr {
    IpAddr::from([10, 0, 1, 1])
}

/// Where a node listens for clients.
pub(crate) fn client_addr(node: NodeId) -> String {
    SocketAddr::new(host_of(node), CLIENT_PORT).to_string()
}

impl Routes {
    pub(crate) fn new(table: RoutingTable) -> Self {
        let of_group = |id: GroupId| {
            let shards = table.shards.iter().filter(move |shard| shard.group == id);
            GroupRoute { id, shards: shards.map(|shard| shard.id).collect() }
        };
        let groups = table.groups.iter().map(|group| of_group(group.id)).collect();
        Self { groups, table }
    }

    /// The shard that owns `token`.
    ///
    /// # Panics
    /// When the table has a gap: a defect of the product that no run could go on with.
    pub(crate) fn shard_of(&self, token: Token) -> ShardId {
        self.table.shard_of(token).expect("every token has a shard").id
    }

    /// The group that hosts `shard`; `None` for a shard that does not exist.
    pub(crate) fn group_of(&self, shard: ShardId) -> Option<&GroupRoute> {
        self.groups.iter().find(|group| group.shards.contains(&shard))
    }
}
