//! Clusters whose peer traffic goes through a [`crate::proxy`].
//!
//! Every node listens on its own peer port but advertises the proxy's address. Join lists also contain only proxy
//! addresses, so no node learns a real peer port. Clients and forwarded admin requests use the client ports, which are
//! never partitioned. An isolated node therefore still receives requests, which is necessary to detect stale reads.
//!
//! Invariant: a partition counts as installed only if no node is connected to another node's real peer port
//! ([`Cluster::ensure_no_bypass`]).

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use annulus_runtime::Env;
use anyhow::{Context, Result, ensure};

use super::{Cluster, Layout};
use crate::proxy::{Identify, Proxy};

impl Cluster {
    /// Like [`Cluster::start`], with a proxy between the nodes.
    pub async fn start_proxied(program: &Path, nodes: u16, name: &str) -> Result<Self> {
        let layout = Layout { nodes, proxied: true, ..Layout::default() };
        Self::start_with_layout(program, name, &layout).await
    }

    #[must_use]
    pub fn proxy(&self) -> Option<&Proxy> {
        self.proxy.as_ref()
    }

    /// Like [`Cluster::add_node`], but also works for a cluster with a proxy.
    pub async fn add_proxied_node(&mut self) -> Result<u16> {
        let node = self.allocate_node()?;
        if self.proxy.is_some() {
            self.open_proxy(node).await?;
        }
        self.start_node(node)?;
        Ok(node)
    }

    /// Verifies that no node has a peer connection that bypasses the proxy.
    pub fn ensure_no_bypass(&self) -> Result<()> {
        for node in self.nodes() {
            let addr: SocketAddr = self.peer(node).parse()?;
            let others = self.owners.connected_to(addr).context("reading /proc/net/tcp")?;
            ensure!(
                others.is_empty(),
                "nodes {others:?} are connected to node {node} directly, bypassing the proxy"
            );
        }
        Ok(())
    }

    /// Creates the proxy, with a listener for each node.
    pub(super) async fn start_proxy(&mut self) -> Result<()> {
        let owners = self.owners.clone();
        let identify: Identify =
            Arc::new(move |caller: SocketAddr, at: SocketAddr| owners.of(caller, at));
        self.proxy = Some(Proxy::new(Env::real()?, identify));
        for node in self.nodes() {
            self.open_proxy(node).await?;
        }
        Ok(())
    }

    async fn open_proxy(&self, node: u16) -> Result<()> {
        let proxy = self.proxy.as_ref().context("the cluster has no proxy")?;
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, self.proxy_port(node)));
        let added = proxy.add(node, listen, self.peer(node)).await;
        added.with_context(|| format!("the proxy cannot listen on {listen}"))?;
        Ok(())
    }

    pub(super) fn advertised_peer(&self, node: u16) -> String {
        match self.proxy {
            Some(_) => format!("{}:{}", Ipv4Addr::LOCALHOST, self.proxy_port(node)),
            None => self.peer(node),
        }
    }

    fn proxy_port(&self, node: u16) -> u16 {
        let (block, at) = self.block(node);
        block.proxy(at)
    }
}
