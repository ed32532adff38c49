//! Contacts the nodes in the join list: to plan a cluster, to find one to join, and to learn of new addresses.

use std::sync::Arc;
use std::time::Duration;

use annulus_peers::AddressBook;
use annulus_ports::forwarding;
use annulus_proto::convert::{cluster_of, error_of};
use annulus_proto::v1;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::routes_client::RoutesClient;
use annulus_runtime::Env;
use annulus_types::limits::DECODE_BYTES;
use annulus_types::{ClusterId, Error, ErrorKind, NodeInfo, RoutingTable};
use tonic::transport::Channel;

use crate::local::Local;
use crate::lost_nodes;
use crate::view::ClusterView;

/// The timeout for connecting to a peer, and again for the call.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn peer(env: &Env, addr: &str) -> Result<PeerClient<Channel>, Error> {
    let connecting = annulus_peers::channel(env, addr);
    let cause = match tokio::time::timeout(CALL_TIMEOUT, connecting).await {
        Ok(Ok(channel)) => {
            return Ok(PeerClient::new(channel).max_encoding_message_size(DECODE_BYTES));
        }
        Ok(Err(error)) => anyhow::Error::new(error).root_cause().to_string(),
        Err(_) => "timed out".to_owned(),
    };
    Err(Error::not_ready(format!("cannot connect to a node at {addr}: {cause}")))
}

pub(super) async fn with_timeout<T>(
    addr: &str,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Error> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(error_of(&status)),
        Err(_) => Err(Error::not_ready(format!("the request to the node at {addr} timed out"))),
    }
}

async fn describe(env: &Env, addr: &str) -> Result<v1::DescribeReply, Error> {
    let mut client = peer(env, addr).await?;
    let reply = with_timeout(addr, client.describe(v1::DescribeRequest {})).await;
    reply.map_err(|error| match error.kind {
        ErrorKind::Unimplemented => {
            let message = format!(
                "{addr} is a client address; use the node's peer address, which by default is one port higher"
            );
            Error::bad_request("join", message)
        }
        _ => error,
    })
}

/// Describes the other nodes in the join list. The error names every node that does not answer, with the reason.
pub(super) async fn describe_others(local: &Local) -> Result<Vec<v1::DescribeReply>, Error> {
    let others = local.options.join.iter().filter(|addr| **addr != local.info.peer_addr);
    let requests = others.map(|addr| async move { (addr, describe(&local.env, addr).await) });
    let (mut replies, mut reasons) = (Vec::new(), Vec::new());
    for (addr, response) in futures_util::future::join_all(requests).await {
        match response {
            Ok(reply) => {
                let actual = cluster_of(&reply.cluster_id)?;
                if !actual.is_unset() {
                    return Err(Error::refused(ErrorKind::WrongCluster { actual }));
                }
                replies.push(reply);
            }
            Err(error @ Error { kind: ErrorKind::BadRequest { .. }, .. }) => return Err(error),
            Err(Error { kind: ErrorKind::NotReady { reason }, .. }) if reason.contains(addr) => {
                reasons.push(reason);
            }
            Err(error) => {
                reasons.push(format!("the request to the node at {addr} failed: {error}"))
            }
        }
    }
    if reasons.is_empty() { Ok(replies) } else { Err(Error::not_ready(reasons.join("; "))) }
}

/// Finds a cluster to join: the first one that a node in the join list belongs to. Adds that cluster's nodes to the
/// address book, but persists nothing. Returns `None` if there is no such cluster, or if this node already has one.
/// Waits while another node with this node's id is serving in that cluster, and calls `on_wait` with the reason.
///
/// # Errors
/// If no node in the list responds, returns the error for each address.
pub(crate) async fn find_cluster_to_join(
    local: &Local,
    book: &AddressBook,
    on_wait: impl Fn(&str),
) -> Result<Option<ClusterId>, String> {
    if !local.data_dir.lock().identity().cluster.is_unset() {
        return Ok(None);
    }
    let others = local.options.join.iter().filter(|addr| **addr != local.info.peer_addr);
    let requests = others.map(|addr| describe(&local.env, addr));
    let responses = futures_util::future::join_all(requests).await;
    let (reply, failures): (Vec<_>, Vec<_>) = responses.into_iter().partition(Result::is_ok);
    let reply: Vec<v1::DescribeReply> = reply.into_iter().flatten().collect();
    if reply.is_empty() && !failures.is_empty() {
        let reasons = failures.into_iter().filter_map(Result::err).map(|error| match error.kind {
            ErrorKind::NotReady { reason } => reason,
            _ => error.to_string(),
        });
        return Err(reasons.collect::<Vec<_>>().join("; "));
    }
    let mut clusters = reply.iter().filter_map(|reply| cluster_of(&reply.cluster_id).ok());
    let Some(cluster) = clusters.find(|cluster| !cluster.is_unset()) else { return Ok(None) };
    let members = reply.into_iter().filter(|reply| reply.cluster_id.as_ref() == cluster.0);
    let members: Vec<(NodeInfo, u64)> =
        members.filter_map(|reply| Some((reply.info?.into(), reply.features))).collect();
    // Skip a member with this node's id: it is either an old data directory of this node or a misconfiguration.
    for (info, _) in members.iter().filter(|(info, _)| info.id != local.info.id) {
        book.record_self_reported(info.clone());
    }
    // Fetch the routing table, because the manager's leader may not be in the join list.
    for (info, features) in &members {
        if let Some(table) = table_at(&local.env, forwarding::address(info, *features)).await {
            book.record_from_table(&table.nodes);
            tokio::select! {
                biased;
                _ = local.env.tasks.stop_requested() => return Ok(None),
                () = Box::pin(lost_nodes::wait_for_predecessor(local, &table, on_wait)) => {}
            }
            break;
        }
    }
    Ok(Some(cluster))
}

async fn table_at(env: &Env, addr: &str) -> Option<RoutingTable> {
    let connecting = annulus_peers::channel(env, addr);
    let channel = tokio::time::timeout(CALL_TIMEOUT, connecting).await.ok()?.ok()?;
    let mut client = RoutesClient::new(channel).max_decoding_message_size(DECODE_BYTES);
    let got = with_timeout(addr, client.get(v1::GetRoutesRequest::default())).await.ok()?;
    got.try_into().ok()
}

/// Keeps probing the join addresses that have no working link, because nodes may have restarted with other addresses
/// than the routing table lists.
pub(crate) async fn discover(local: Arc<Local>, view: Arc<ClusterView>) {
    let mut ticker = local.env.clock.interval(Duration::from_millis(300));
    while !local.env.tasks.is_stopping() {
        ticker.tick().await;
        let Some(host) = view.host() else { continue };
        let cluster = host.options().own.cluster;
        let linked: Vec<String> = view
            .book
            .all()
            .into_iter()
            .filter(|info| info.id == local.info.id || host.is_linked(info.id))
            .map(|info| info.peer_addr)
            .collect();
        let missing = local.options.join.iter().filter(|addr| !linked.contains(addr));
        let requests = missing.map(|addr| async { describe(&local.env, addr).await.ok() });
        for reply in futures_util::future::join_all(requests).await.into_iter().flatten() {
            if reply.cluster_id.as_ref() == cluster.0
                && let Some(info) = reply.info
            {
                view.book.record_self_reported(info.into());
            }
        }
    }
}
