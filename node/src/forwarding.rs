//! Forwarding of requests between nodes. A forwarded request is never forwarded again.
//!
//! This module finds the other node and forwards administrative requests. `proxy` forwards the calls on keys.
//!
//! Requests go to the peer address if the target announces [`PEER_FORWARDING`], because its client address may belong
//! to another network. Nodes of older releases serve them only at their client address.

mod proxy;

use std::time::Duration;

use annulus_peers::PEER_FORWARDING;
use annulus_proto::metadata::NODE_AGENT;
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_raft::Host;
use annulus_runtime::Env;
use annulus_types::limits::DECODE_BYTES;
use annulus_types::{NodeId, NodeInfo};
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

pub(crate) use self::proxy::Forwarder;
use crate::view::ClusterView;

/// The timeout for another node's reply, excluding network latency.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The metadata key that marks a forwarded request.
const FORWARDED_HEADER: &str = "annulus-passed-on";

/// Builds a forwarded request with the timeout `limit`.
pub(crate) fn forwarded_request<Q>(message: Q, limit: Duration) -> Request<Q> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(FORWARDED_HEADER, MetadataValue::from_static("1"));
    request.set_timeout(limit);
    request
}

pub(crate) fn is_forwarded(metadata: &MetadataMap) -> bool {
    metadata.contains_key(FORWARDED_HEADER)
}

/// Keeps clients off the peer port. This catches a mistyped port; it is not authentication.
pub(crate) fn reject_non_nodes(request: Request<()>) -> Result<Request<()>, Status> {
    match request.metadata().get("user-agent") {
        Some(agent) if agent.as_bytes().starts_with(NODE_AGENT.as_bytes()) => Ok(request),
        _ => Err(Status::unimplemented("this is the peer port of a node; use its client port")),
    }
}

/// The address at which a node with these features serves `Kv`, `Routes` and `Admin` to other nodes.
pub(crate) fn address(info: &NodeInfo, features: u64) -> &str {
    if features & PEER_FORWARDING == 0 { &info.addr } else { &info.peer_addr }
}

/// Returns the [`address`] of `node`, or `None` if the node is unreachable. The caller must apply a timeout.
pub(crate) async fn resolve(env: &Env, host: &Host, node: NodeId) -> Option<String> {
    let info = host.address_book().find(node)?;
    if let Some(capabilities) = host.capabilities(node) {
        return Some(address(&info, capabilities.features).to_owned());
    }
    // Nodes that share no group are not connected, so ask the node which features it supports.
    let channel = annulus_peers::channel(env, &info.peer_addr).await.ok()?;
    let reply = PeerClient::new(channel).describe(v1::DescribeRequest {}).await.ok()?.into_inner();
    let is_expected_node =
        reply.info?.id == node.0 && reply.cluster_id.as_ref() == host.options().own.cluster.0;
    is_expected_node.then(|| address(&info, reply.features).to_owned())
}

/// The replies of the other nodes, and the ids of those without one. All are sorted by node id.
pub(crate) struct Collected<R> {
    pub(crate) replies: Vec<R>,
    pub(crate) silent: Vec<u32>,
    pub(crate) outdated: Vec<u32>,
}

impl ClusterView {
    /// Connects to the address at which another node serves forwarded requests. The caller must apply a timeout.
    pub(crate) async fn connect(&self, node: NodeId) -> Option<Channel> {
        let addr = Box::pin(resolve(&self.local.env, &*self.opening_host()?, node)).await?;
        annulus_peers::channel(&self.local.env, &addr).await.ok()
    }

    /// Connects to the `Admin` service of another node. The caller must apply a timeout.
    pub(crate) async fn connect_admin(&self, node: NodeId) -> Option<AdminClient<Channel>> {
        Some(AdminClient::new(self.connect(node).await?).max_decoding_message_size(DECODE_BYTES))
    }

    /// Runs `ask` against every other node, unless `is_local` is set.
    pub(crate) async fn collect<R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        is_local: bool,
        ask: impl Fn(AdminClient<Channel>) -> F,
    ) -> Collected<R> {
        let table = self.tables.current().filter(|_| !is_local);
        let nodes = table.iter().flat_map(|table| &table.nodes).map(|info| info.id);
        let mut others: Vec<NodeId> = nodes.filter(|id| *id != self.local.info.id).collect();
        others.sort_unstable();
        let (ask, limit) = (&ask, self.with_latency(REPLY_TIMEOUT));
        let fetch = |node: NodeId| async move {
            let asking = async { Some(ask(self.connect_admin(node).await?).await) };
            (node.0, timeout(limit, Box::pin(asking)).await.ok().flatten())
        };
        let mut all = Collected { replies: Vec::new(), silent: Vec::new(), outdated: Vec::new() };
        for (node, reply) in join_all(others.into_iter().map(fetch)).await {
            match reply {
                Some(Ok(reply)) => all.replies.push(reply.into_inner()),
                Some(Err(status)) if status.code() == Code::Unimplemented => {
                    all.outdated.push(node)
                }
                Some(Err(_)) | None => all.silent.push(node),
            }
        }
        all
    }

    /// Adds four round trips to `limit`: enough to resolve, connect to and query a node, or to transfer leadership.
    pub(crate) fn with_latency(&self, limit: Duration) -> Duration {
        limit + self.opening_host().map(|host| host.round_trip()).unwrap_or_default() * 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_go_to_the_peer_address_only_if_the_node_supports_forwarding() {
        let info = NodeInfo { addr: "a:1".into(), peer_addr: "a:2".into(), ..NodeInfo::default() };
        assert_eq!(address(&info, !PEER_FORWARDING), "a:1");
        assert_eq!(address(&info, annulus_peers::Capabilities::OWN.features), "a:2");
    }
}
