//! Contacts the nodes in the join list: to plan a cluster, to find one to join, and to learn of new addresses.

use std::sync::Arc;
use std::time::Duration;

use annulus_peers::AddressBook;
use annulus_ports::forwarding;
use annulus_proto::convert::{cluster_of, error_of};
use annulus_proto::v1;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::routes_client::RoutesClient;
use annulus_runtime::{Env, names};
use annulus_types::limits::DECODE_BYTES;
use annulus_types::{ClusterId, Error, ErrorKind, NodeInfo, RoutingTable};
use futures_util::future::join_all;
use tonic::transport::Channel;

use super::choice::{Choice, ClusterChooser};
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
        Err(_) => format!("timed out{}", names::timeout_cause(addr)),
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

/// Asks every other address in the join list, and waits for all of them, however slow their lookups are.
async fn describe_join_list(local: &Local) -> Vec<(&str, Result<v1::DescribeReply, Error>)> {
    let others = local.options.join.iter().filter(|addr| **addr != local.info.peer_addr);
    let requests = others.map(|addr| async move {
        local.env.network.look_up(addr).await;
        (addr.as_str(), describe(&local.env, addr).await)
    });
    join_all(requests).await
}

/// Like [`describe_join_list`], but asks every record of a name that has several.
async fn describe_records(local: &Local) -> Vec<(String, Result<v1::DescribeReply, Error>)> {
    let others = local.options.join.iter().filter(|addr| **addr != local.info.peer_addr);
    let requests = others.map(|addr| async move {
        let mut records = local.env.network.look_up(addr).await;
        if records.is_empty() {
            records.push(addr.clone());
        }
        let requests = records.into_iter().map(|record| async move {
            let response = describe(&local.env, &record).await;
            (record, response)
        });
        join_all(requests).await
    });
    join_all(requests).await.into_iter().flatten().collect()
}

/// Describes the other nodes in the join list. The error names every node that does not answer or already has a
/// cluster, with the reason.
pub(super) async fn describe_others(local: &Local) -> Result<Vec<v1::DescribeReply>, Error> {
    let (mut replies, mut reasons) = (Vec::new(), Vec::new());
    for (addr, response) in describe_join_list(local).await {
        match response {
            Ok(reply) => {
                let cluster = cluster_of(&reply.cluster_id)?;
                if cluster.is_unset() {
                    replies.push(reply);
                } else {
                    // Either this node is about to join that cluster, or a DNS record is about to be corrected.
                    reasons
                        .push(format!("{addr} in the join list is already in cluster {cluster}"));
                }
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

/// Why the join list does not tell whether there is a cluster to join.
pub(crate) enum JoinObstacle {
    /// No node responds. Holds the error for each address.
    Silence(String),
    /// The answers may come from the wrong cluster. Holds the explanation.
    Doubt(String),
}

/// Finds the cluster that the nodes in the join list agree on. Adds that cluster's nodes to the address book, but
/// persists nothing. Returns `None` if there is no such cluster, or if this node already has one. Waits while another
/// node with this node's id is serving in that cluster, and calls `on_wait` with the reason.
pub(crate) async fn find_cluster_to_join(
    local: &Local,
    book: &AddressBook,
    chooser: &mut ClusterChooser,
    on_wait: impl Fn(&str),
) -> Result<Option<ClusterId>, JoinObstacle> {
    let identity = local.data_dir.lock().identity();
    if !identity.cluster.is_unset() {
        return Ok(None);
    }
    let responses = tokio::select! {
        biased;
        _ = local.env.tasks.stop_requested() => return Ok(None),
        responses = describe_records(local) => responses,
    };
    let (mut replies, mut reasons) = (Vec::new(), Vec::new());
    for (addr, response) in &responses {
        match response {
            Ok(reply) => replies.push((addr.as_str(), reply.clone())),
            Err(Error { kind: ErrorKind::NotReady { reason }, .. }) => reasons.push(reason.clone()),
            Err(error) => reasons.push(error.to_string()),
        }
    }
    if replies.is_empty() && !reasons.is_empty() {
        *chooser = ClusterChooser::default();
        return Err(JoinObstacle::Silence(reasons.join("; ")));
    }
    // The list may have this node under another name.
    replies.retain(|(_, reply)| reply.incarnation != identity.incarnation);
    let cluster = match chooser.choose(&replies, reasons.len(), local.env.clock.monotonic_us()) {
        Choice::Join(cluster) => cluster,
        Choice::NoCluster => return Ok(None),
        Choice::Wait(reason) => return Err(JoinObstacle::Doubt(reason)),
    };
    let reply = replies.into_iter().map(|(_, reply)| reply);
    let members = reply.filter(|reply| reply.cluster_id.as_ref() == cluster.0);
    let members: Vec<(NodeInfo, u64)> =
        members.filter_map(|reply| Some((reply.info?.into(), reply.features))).collect();
    // Skip a member with this node's id: it is either an old data directory of this node or a misconfiguration.
    for (info, _) in members.iter().filter(|(info, _)| info.id != local.info.id) {
        book.record_self_reported(info.clone());
    }
    // Fetch the routing table, because the manager's leader may not be in the join list.
    for (info, features) in &members {
        let table = table_at(&local.env, forwarding::address(info, *features)).await;
        if let Some(table) = table.filter(|table| table.cluster == cluster) {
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
    env.network.look_up(addr).await;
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
