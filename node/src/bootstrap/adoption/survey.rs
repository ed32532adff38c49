//! The coordinator's survey, which finds the reachable nodes and collects their state.
//!
//! It starts from the given addresses and follows every node's address book. It makes no decisions; `member` has the
//! responding side.
//!
//! Failure: unreachable nodes are skipped, as are nodes of other clusters that the request did not name. The caller
//! checks whether enough nodes remain. Any other rejection aborts the survey.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_peers::{AddressBook, ManagerEpoch};
use annulus_proto::convert::{cluster_bytes, cluster_of, error_of};
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_runtime::Env;
use annulus_types::limits::DECODE_BYTES;
use annulus_types::{Error, ErrorKind, NodeInfo};
use futures_util::future::BoxFuture;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::local::Local;

/// A node that does not respond within this time is treated as unreachable.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for calls that change a node. It exceeds the 10 s that a node waits for a replica to stop.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) enum CallError {
    /// The node is unreachable, or its reply was lost.
    Unreachable(String),
    Rejected(Error),
}

/// Resolves client addresses to peer addresses. Also returns an error message for each address that failed.
pub(super) async fn resolve(env: &Env, endpoints: &[String]) -> (Vec<String>, Vec<String>) {
    let lookups = endpoints.iter().map(|addr| async move {
        env.network.look_up(addr).await;
        match tokio::time::timeout(SURVEY_TIMEOUT, Box::pin(peer_addr_of(env, addr))).await {
            Ok(Ok(peer)) => Ok(peer),
            Ok(Err(why)) => Err(format!("{addr}: {why}")),
            Err(_) => Err(format!("{addr}: the request timed out")),
        }
    });
    let (mut peers, mut unknown) = (Vec::new(), Vec::new());
    for lookup in futures_util::future::join_all(lookups).await {
        match lookup {
            Ok(peer) => peers.push(peer),
            Err(why) => unknown.push(why),
        }
    }
    (peers, unknown)
}

async fn peer_addr_of(env: &Env, addr: &str) -> Result<String, String> {
    let connecting = annulus_peers::channel(env, addr).await;
    let channel = connecting.map_err(|_| "cannot connect".to_owned())?;
    let mut client = AdminClient::new(channel).max_decoding_message_size(DECODE_BYTES);
    let request = v1::StatusRequest { header: None, local: true };
    let status_reply =
        client.status(request).await.map_err(|status| error_of(&status).to_string())?;
    let own = status_reply.into_inner().nodes.into_iter().next().and_then(|status| status.info);
    own.map(|info| info.peer_addr).ok_or_else(|| "the node did not report its address".to_owned())
}

pub(super) type Rpc<R> =
    Box<dyn FnOnce(PeerClient<Channel>) -> BoxFuture<'static, Result<Response<R>, Status>> + Send>;

/// Runs an RPC on a dedicated connection.
pub(super) async fn call<R>(
    env: &Env,
    addr: &str,
    limit: Duration,
    rpc: Rpc<R>,
) -> Result<R, CallError> {
    // A slow lookup must not make a running node count as lost.
    env.network.look_up(addr).await;
    let attempt = async {
        let connecting = annulus_peers::channel(env, addr);
        let Ok(Ok(channel)) = tokio::time::timeout(SURVEY_TIMEOUT.min(limit), connecting).await
        else {
            return Err(CallError::Unreachable(format!("cannot connect to a node at {addr}")));
        };
        let client = PeerClient::new(channel)
            .max_encoding_message_size(DECODE_BYTES)
            .max_decoding_message_size(DECODE_BYTES);
        match rpc(client).await {
            Ok(response) => Ok(response.into_inner()),
            // A status without details comes from the transport or a stopping node. Real rejections carry details.
            Err(status) if status.details().is_empty() => Err(CallError::Unreachable(format!(
                "a call to {addr} failed: {}",
                status.message()
            ))),
            Err(status) => Err(CallError::Rejected(error_of(&status))),
        }
    };
    match tokio::time::timeout(limit, attempt).await {
        Ok(result) => result,
        Err(_) => Err(CallError::Unreachable(format!("a call to {addr} timed out"))),
    }
}

/// Requests the state of one node. If a manager epoch is given, the node persists it before it replies.
async fn survey_node(
    local: &Local,
    addr: &str,
    epoch: Option<ManagerEpoch>,
) -> Result<v1::SurveyReply, CallError> {
    let Some(ManagerEpoch { era, incarnation }) = epoch else {
        let rpc: Rpc<v1::SurveyReply> = Box::new(|mut client| {
            Box::pin(async move { client.survey(v1::SurveyRequest {}).await })
        });
        return call(&local.env, addr, SURVEY_TIMEOUT, rpc).await;
    };
    let cluster_id = cluster_bytes(local.data_dir.lock().identity().cluster);
    let request = v1::BeginEraRequest { cluster_id, era, manager_incarnation: incarnation };
    let rpc: Rpc<v1::SurveyReply> =
        Box::new(|mut client| Box::pin(async move { client.begin_era(request).await }));
    call(&local.env, addr, COMMAND_TIMEOUT, rpc).await
}

/// Surveys this node, the nodes at `peers`, and all nodes that they know, and returns the replies by node id. If an
/// epoch is given, each node persists it first. Skips nodes without a cluster, and nodes of another cluster unless they
/// are in `peers`.
///
/// # Errors
/// Fails if a node rejects the request, or if two nodes have the same id.
pub(super) async fn survey_all(
    local: &Local,
    book: &AddressBook,
    peers: &[String],
    epoch: Option<ManagerEpoch>,
) -> Result<BTreeMap<u32, v1::SurveyReply>, Error> {
    let own = local.data_dir.lock().identity().cluster;
    let mut known: BTreeSet<String> = peers.iter().cloned().collect();
    known.extend(book.all().into_iter().map(|info| info.peer_addr));
    let mut visited: BTreeSet<String> = BTreeSet::new();
    let mut replies: BTreeMap<u32, v1::SurveyReply> = BTreeMap::new();
    loop {
        let next: Vec<String> = known.difference(&visited).cloned().collect();
        if next.is_empty() {
            return Ok(replies);
        }
        visited.extend(next.iter().cloned());
        let requests = next.iter().map(|addr| Box::pin(survey_node(local, addr, epoch)));
        let results = futures_util::future::join_all(requests).await;
        for (addr, result) in next.iter().zip(results) {
            let is_requested = peers.contains(addr);
            let reply = match result {
                Ok(reply) => reply,
                Err(CallError::Unreachable(why)) => {
                    tracing::info!(why, "the adoption skips an unreachable node");
                    continue;
                }
                Err(CallError::Rejected(Error {
                    kind: ErrorKind::WrongCluster { .. }, ..
                })) if !is_requested => {
                    continue;
                }
                Err(CallError::Rejected(error)) => return Err(error),
            };
            let Some(heartbeat) = &reply.heartbeat else { continue };
            let Some(info) = heartbeat.info.clone() else { continue };
            let cluster = cluster_of(&heartbeat.cluster_id)?;
            if cluster.is_unset() || (cluster != own && !is_requested) {
                continue;
            }
            if cluster != own {
                return Err(Error::refused(ErrorKind::WrongCluster { actual: cluster }));
            }
            let id = info.id;
            let incarnation = heartbeat.incarnation;
            let is_duplicate = |other: &v1::SurveyReply| {
                other.heartbeat.as_ref().is_some_and(|it| it.incarnation != incarnation)
            };
            if replies.get(&id).is_some_and(is_duplicate) {
                let message = format!("two running nodes have the id {id}: stop one of them");
                return Err(Error::bad_request("nodes", message));
            }
            known.extend(reply.book.iter().map(|info| info.peer_addr.clone()));
            book.record_self_reported(NodeInfo::from(info));
            replies.insert(id, reply);
        }
    }
}
