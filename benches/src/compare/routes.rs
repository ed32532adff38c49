//! Direct connections and key routing, for benchmarks that use the generated gRPC stubs without the client library.

use annulus_client::{Client, RoutingTable};
use annulus_harness::cluster::{Cluster as Nodes, READY};
use annulus_harness::process::wait_until;
use annulus_types::limits::CLIENT_WINDOW_BYTES;
use annulus_types::{ShardRoute, token_of};
use anyhow::{Context as _, Result};
use tonic::transport::{Channel, Endpoint};

/// The number of key hash ranges to spread over the connections to a single server.
const SLICES: usize = 128;

/// Connects with the same window sizes as the client library.
pub async fn connect(addr: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))?
        .initial_stream_window_size(CLIENT_WINDOW_BYTES)
        .initial_connection_window_size(CLIENT_WINDOW_BYTES);
    endpoint.connect().await.with_context(|| format!("cannot connect to {addr}"))
}

/// Maps each range of key hashes to a server address.
#[derive(Clone, Debug)]
pub struct Routes {
    pub addrs: Vec<String>,
    addr_indexes: Vec<usize>,
}

impl Routes {
    /// Spreads keys over several connections to one server.
    pub fn spread(addr: &str, connections: usize) -> Self {
        let addr_indexes = (0..SLICES).map(|slice| slice % connections).collect();
        Self { addrs: vec![addr.to_owned(); connections], addr_indexes }
    }

    /// Waits until every group has its preferred leader, and routes keys to those leaders. Ignores later leader
    /// changes.
    pub async fn to_leaders(nodes: &Nodes, client: &Client) -> Result<Self> {
        nodes.wait_homes(client).await?;
        let homes_lead = |table: &RoutingTable| {
            table.groups.iter().all(|group| group.leader == Some(group.home))
        };
        wait_until("all routes point to the preferred leaders", READY, || async {
            client.routes().await.is_ok_and(|table| homes_lead(&table))
        })
        .await?;
        Self::of(&*client.routes().await?)
    }

    fn of(table: &RoutingTable) -> Result<Self> {
        let leader = |shard: &ShardRoute| {
            let leader = table.group(shard.group)?.leader?;
            table.nodes.iter().position(|node| node.id == leader)
        };
        let addr_indexes: Option<Vec<usize>> = table.shards.iter().map(leader).collect();
        let addr_indexes = addr_indexes.context("the routing table does not name every leader")?;
        Ok(Self { addrs: table.nodes.iter().map(|node| node.addr.clone()).collect(), addr_indexes })
    }

    /// Spreads the keys of each server over several connections to it.
    pub fn with_connections(self, connections: usize) -> Self {
        let mut addrs = Vec::new();
        for addr in &self.addrs {
            addrs.extend(vec![addr.clone(); connections]);
        }
        let mut addr_indexes = self.addr_indexes;
        for (slice, index) in addr_indexes.iter_mut().enumerate() {
            *index = *index * connections + slice % connections;
        }
        Self { addrs, addr_indexes }
    }

    /// The fraction of the keys that each server gets.
    pub fn shares(&self) -> Vec<f64> {
        let slices = |server| self.addr_indexes.iter().filter(|it| **it == server).count();
        (0..self.addrs.len()).map(|it| slices(it) as f64 / self.addr_indexes.len() as f64).collect()
    }

    /// Returns the index in `addrs` of the server for `key`.
    pub fn index_of(&self, key: &[u8]) -> usize {
        self.addr_indexes[token_of(key).slice(self.addr_indexes.len() as u32) as usize]
    }
}
