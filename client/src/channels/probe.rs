//! Probes: small requests that identify the node behind a connection.

use annulus_proto::convert::{cluster_of, error_of};
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::routes_client::RoutesClient;
use annulus_proto::{metadata, v1};
use annulus_tls::TLS_REQUIRED;
use annulus_types::limits::DECODE_BYTES;
use annulus_types::{ClusterId, Error, NodeId};
use tonic::Request;
use tonic::metadata::MetadataValue;

use super::Channel;
use super::connect::needs_tls;

/// The reply to a probe.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    pub(super) cluster: ClusterId,
    /// The node's id, or `None` if the node runs an older release that does not report it.
    pub(super) node: Option<NodeId>,
    /// Whether the node runs an older release that supports neither probes nor work timeouts.
    pub(super) is_legacy: bool,
    /// The peers that were responding to the node's pings.
    pub(super) live_peers: Vec<NodeId>,
}

/// Identifies the node in one round trip.
pub(super) async fn probe(channel: Channel) -> Result<Identity, Error> {
    let mut request = Request::new(v1::GetRoutesRequest::default());
    request.metadata_mut().insert(metadata::PROBE, MetadataValue::from_static("1"));
    let mut routes = RoutesClient::new(channel).max_decoding_message_size(DECODE_BYTES);
    let reply = Box::pin(routes.get(request)).await.map_err(|status| {
        if needs_tls(&status) { Error::not_ready(TLS_REQUIRED) } else { error_of(&status) }
    })?;
    let ids = |key: &'static str| {
        let text = reply.metadata().get(key).and_then(|value| value.to_str().ok());
        text.unwrap_or_default().split(',').filter_map(|id| id.parse().ok().map(NodeId))
    };
    let (node, live_peers) = (ids(metadata::NODE).next(), ids(metadata::LIVE_PEERS).collect());
    Ok(Identity {
        cluster: cluster_of(&reply.get_ref().cluster_id)?,
        node,
        is_legacy: node.is_none(),
        live_peers,
    })
}

/// Fetches the id of an older node, whose probe reply does not include it.
pub(super) async fn id_from_status(channel: Channel) -> Option<NodeId> {
    let mut admin = AdminClient::new(channel).max_decoding_message_size(DECODE_BYTES);
    let status = admin.status(v1::StatusRequest { header: None, local: true }).await.ok()?;
    Some(NodeId(status.get_ref().nodes.first()?.info.as_ref()?.id))
}
