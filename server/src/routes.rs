//! The `Routes` service, which returns the routing table from any node.

use std::sync::Arc;

use annulus_auth::Requirement;
use annulus_proto::convert::{cluster_bytes, header_of, status_of};
use annulus_proto::v1::routes_server::Routes;
use annulus_proto::{metadata, v1};
use tonic::{Request, Response, Status};

use crate::kv::caller_of;
use crate::serving::{Serving, ServingCell, still_starting};

/// The implementation of the `Routes` gRPC service.
#[derive(Clone)]
pub struct RoutesService {
    serving: Arc<ServingCell>,
}

impl RoutesService {
    /// A service that answers `NotReady` until the node belongs to a cluster.
    #[must_use]
    pub fn new(serving: Arc<ServingCell>) -> Self {
        Self { serving }
    }
}

#[tonic::async_trait]
impl Routes for RoutesService {
    async fn get(
        &self,
        request: Request<v1::GetRoutesRequest>,
    ) -> Result<Response<v1::RoutingTable>, Status> {
        let header =
            header_of(request.get_ref().header.as_ref()).map_err(|error| status_of(&error))?;
        (caller_of(&request).on_behalf_of(&header.on_behalf_of))
            .and_then(|caller| caller.check("routes", Requirement::User))
            .map_err(|error| status_of(&error))?;
        let serving = self.serving.get(&header).map_err(|error| status_of(&error))?;
        if request.metadata().contains_key(metadata::PROBE) {
            return Ok(probe_reply(serving));
        }
        let table = serving.tables.annotated(&serving.host).ok_or_else(|| {
            status_of(&still_starting(
                "this node has not received the routing table from the manager yet",
            ))
        })?;
        Ok(Response::new(v1::RoutingTable::from(&table)))
    }
}

/// Reports this node's identity and its live peers.
fn probe_reply(serving: &Serving) -> Response<v1::RoutingTable> {
    let cluster_id = cluster_bytes(serving.host.options().own.cluster);
    let mut reply = Response::new(v1::RoutingTable { cluster_id, ..Default::default() });
    reply.metadata_mut().insert(metadata::NODE, serving.node.0.into());
    let peers: Vec<String> = serving.host.live_peers().iter().map(|id| id.0.to_string()).collect();
    if let Ok(peers) = peers.join(",").parse() {
        reply.metadata_mut().insert(metadata::LIVE_PEERS, peers);
    }
    reply
}
