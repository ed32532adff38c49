//! Requests that one node passes on to another, which answers them itself or not at all.
//!
//! They go to the peer address of a node that announces [`PEER_FORWARDING`]: its client address may be meant for
//! another network. Nodes of older releases serve them only at their client address.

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
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::Node;

/// In the metadata of a request that another node has passed on.
const PASSED_ON: &str = "annulus-passed-on";

/// A request as another node gets it, to be answered within `limit`.
pub(crate) fn passed_on<Q>(message: Q, limit: Duration) -> Request<Q> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(PASSED_ON, MetadataValue::from_static("1"));
    request.set_timeout(limit);
    request
}

pub(crate) fn is_passed_on<Q>(request: &Request<Q>) -> bool {
    request.metadata().contains_key(PASSED_ON)
}

/// Keeps clients off the peer port. This catches a mistyped port; it is not authentication.
pub(crate) fn only_nodes(request: Request<()>) -> Result<Request<()>, Status> {
    match request.metadata().get("user-agent") {
        Some(agent) if agent.as_bytes().starts_with(NODE_AGENT.as_bytes()) => Ok(request),
        _ => Err(Status::unimplemented("this is the peer port of a node; use its client port")),
    }
}

/// Where a node with these features serves `Kv`, `Routes` and `Admin` to other nodes.
pub(crate) fn address(info: &NodeInfo, features: u64) -> &str {
    if features & PEER_FORWARDING == 0 { &info.addr } else { &info.peer_addr }
}

/// The [`address`] of `node`; `None` if it cannot be reached. Dropping the future gives up.
pub(crate) async fn resolve(env: &Env, host: &Host, node: NodeId) -> Option<String> {
    let info = host.book().find(node)?;
    if let Some(abilities) = host.abilities(node) {
        return Some(address(&info, abilities.features).to_owned());
    }
    // Nodes that share no group have no link.
    let channel = annulus_peers::channel(env, &info.peer_addr).await.ok()?;
    let told = PeerClient::new(channel).describe(v1::DescribeRequest {}).await.ok()?.into_inner();
    let is_it = told.info?.id == node.0 && told.cluster_id.as_ref() == host.options().own.cluster.0;
    is_it.then(|| address(&info, told.features).to_owned())
}

impl Node {
    /// Connects to the `Admin` service of another node. Dropping the future gives up.
    pub(crate) async fn admin_at(&self, node: NodeId) -> Option<AdminClient<Channel>> {
        let addr = Box::pin(resolve(&self.env, &*self.opening_host()?, node)).await?;
        let channel = annulus_peers::channel(&self.env, &addr).await.ok()?;
        Some(AdminClient::new(channel).max_decoding_message_size(DECODE_BYTES))
    }

    /// `limit` plus four round trips: enough to resolve, connect and ask another node, or to transfer leadership.
    pub(crate) fn with_latency(&self, limit: Duration) -> Duration {
        limit + self.opening_host().map(|host| host.round_trip()).unwrap_or_default() * 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peer_address_is_used_only_with_the_feature() {
        let info = NodeInfo { addr: "a:1".into(), peer_addr: "a:2".into(), ..NodeInfo::default() };
        assert_eq!(address(&info, !PEER_FORWARDING), "a:1");
        assert_eq!(address(&info, annulus_peers::Abilities::OWN.features), "a:2");
    }
}
