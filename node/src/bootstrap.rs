//! Bootstraps a new cluster (H5), joins an existing one, and discovers peer addresses.
//!
//! The node that receives `init` coordinates the bootstrap:
//!
//! 1. It generates the cluster id and the manager incarnation, and persists the plan.
//! 2. Every planned node persists the cluster id and any first access policy ([`access`]), or rejects them.
//! 3. Once all have accepted, the coordinator creates the replicas of the manager group and initialises the group on
//!    exactly one node. The manager takes over from there.
//!
//! Nodes create the initial replicas of the data groups when they receive the first manager's routing tables. Tables
//! from a later era never create replicas ([`crate::control::replicas::creates_initial_replicas`]).
//!
//! A node that joins later looks up the cluster of the nodes in its join list, and persists that cluster id only after
//! the manager admits it (see `heartbeat`).
//!
//! Failure: the plan is persisted first and every step is idempotent. A coordinator that crashes resumes at its next
//! start, and a second `init` returns the same cluster.

mod access;
pub(crate) mod adoption;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_auth::Caller;
use annulus_peers::MAX_MACHINE_VERSION;
use annulus_proto::convert::{cluster_bytes, cluster_of, error_of};
use annulus_proto::v1;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::routes_client::RoutesClient;
use annulus_raft::GroupSpec;
use annulus_runtime::OnEnd;
use annulus_shard_manager::{growth, initial_replicas, table_of};
use annulus_types::limits::DECODE_BYTES;
use annulus_types::{
    ClusterId, Error, ErrorKind, GroupId, MemberRole, MemberRoute, NodeId, NodeInfo, ReplicaId,
    RoutingTable,
};
use tonic::transport::Channel;

use crate::Node;
use crate::control::replicas::FIRST_ERA;

/// The timeout for connecting to a peer, and again for the call.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The default number of groups per node in a cluster that cannot split them. It leaves room for nodes to join.
const FIXED_LANES: u32 = 4;

/// Generates the random 21-bit id (incarnation) of a new manager (H5). Never returns 0, which means "unknown".
pub(crate) fn random_incarnation(node: &Node) -> u32 {
    let others = node.env.random.below((1 << 21) - 1);
    1 + u32::try_from(others).unwrap_or(0)
}

async fn peer(node: &Node, addr: &str) -> Result<PeerClient<Channel>, Error> {
    let connecting = annulus_peers::channel(&node.env, addr);
    let cause = match tokio::time::timeout(CALL_TIMEOUT, connecting).await {
        Ok(Ok(channel)) => {
            return Ok(PeerClient::new(channel).max_encoding_message_size(DECODE_BYTES));
        }
        Ok(Err(error)) => anyhow::Error::new(error).root_cause().to_string(),
        Err(_) => "timed out".to_owned(),
    };
    Err(Error::not_ready(format!("cannot connect to a node at {addr}: {cause}")))
}

async fn with_timeout<T>(
    addr: &str,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Error> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(error_of(&status)),
        Err(_) => Err(Error::not_ready(format!("the request to the node at {addr} timed out"))),
    }
}

async fn describe(node: &Node, addr: &str) -> Result<v1::DescribeReply, Error> {
    let mut client = peer(node, addr).await?;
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
async fn describe_others(node: &Node) -> Result<Vec<v1::DescribeReply>, Error> {
    let others = node.options.join.iter().filter(|addr| **addr != node.info.peer_addr);
    let requests = others.map(|addr| async move { (addr, describe(node, addr).await) });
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

/// Creates the cluster, or returns the one that this node already belongs to. With an `admin`, access control must be
/// on in either case.
pub(crate) async fn init(
    node: &Arc<Node>,
    request: &v1::InitRequest,
    admin: Option<&Caller>,
) -> Result<v1::InitReply, Error> {
    let plan = {
        let _change_guard = node.change_lock.lock().await;
        let identity = node.data_dir.lock().identity();
        let unfinished = node.data_dir.lock().plan().filter(|_| node.tables.current().is_none());
        if let Some(plan) = unfinished {
            if admin.is_some() {
                access::check_plan(&plan)?;
            }
            // Resume a bootstrap that an earlier, possibly interrupted, call started.
            drop(_change_guard);
            execute_plan(node, &plan).await?;
            return Ok(v1::InitReply { cluster_id: plan.cluster_id, created: false });
        }
        if !identity.cluster.is_unset() {
            if admin.is_some() {
                access::check_enabled(node)?;
            }
            let cluster_id = cluster_bytes(identity.cluster);
            return Ok(v1::InitReply { cluster_id, created: false });
        }
        let plan = build_plan(node, request, admin).await?;
        node.data_dir.lock().store_plan(&plan).map_err(|error| {
            Error::not_ready(format!("cannot store the bootstrap plan: {error}"))
        })?;
        plan
    };
    execute_plan(node, &plan).await?;
    Ok(v1::InitReply { cluster_id: plan.cluster_id, created: true })
}

async fn build_plan(
    node: &Node,
    request: &v1::InitRequest,
    admin: Option<&Caller>,
) -> Result<v1::Plan, Error> {
    if admin.is_some() {
        access::check_node(node.info.id.0, Some(node.options.auth.requires_tls))?;
    }
    let or = |value, default| if value == 0 { default } else { value };
    let own = v1::PlannedNode {
        info: Some((&node.info).into()),
        incarnation: node.data_dir.lock().identity().incarnation,
    };
    let mut nodes = BTreeMap::from([(node.info.id.0, own)]);
    let newest = u32::from(MAX_MACHINE_VERSION);
    let mut machine_version = or(request.max_machine_version, newest).min(newest);
    let mut can_split = node.engine.is_crash_safe() || !node.info.storage;
    for reply in describe_others(node).await? {
        let Some(info) = reply.info else {
            return Err(Error::not_ready("a node in the join list did not report its id"));
        };
        if admin.is_some() {
            access::check_node(info.id, reply.requires_tls)?;
        }
        // Older releases report 0, so a cluster that includes one starts at version 1.
        machine_version = machine_version.min(reply.machine_version);
        can_split &= reply.can_split || !info.storage;
        let id = info.id;
        let planned = v1::PlannedNode { info: Some(info), incarnation: reply.incarnation };
        let duplicate = nodes
            .insert(id, planned.clone())
            .filter(|duplicate| duplicate.incarnation != planned.incarnation);
        if duplicate.is_some() {
            return Err(Error::bad_request("join", format!("two nodes have id {id}; change one")));
        }
    }
    let growth =
        request.lanes == 0 && can_split && machine_version >= u32::from(growth::MIN_VERSION);
    let mut plan = v1::Plan {
        cluster_id: cluster_bytes(ClusterId(node.env.random.identity())),
        era: FIRST_ERA,
        incarnation: random_incarnation(node),
        shards: or(request.shards, 128),
        lanes: or(request.lanes, if growth { 1 } else { FIXED_LANES }),
        replication: or(request.replication, 3),
        nodes: nodes.into_values().collect(),
        machine_version,
        growth,
        auth: None,
    };
    if let Some(admin) = admin {
        access::secure(&mut plan, admin)?;
    }
    // Validate the settings first: a persisted plan with invalid settings could never finish.
    table_of(&plan).map_err(|error| Error::bad_request("settings", error.to_string()))?;
    Ok(plan)
}

/// Assigns the planned nodes to the cluster and creates the manager group (bootstrap steps 2 and 3). Idempotent.
async fn execute_plan(node: &Arc<Node>, plan: &v1::Plan) -> Result<(), Error> {
    let nodes: Vec<NodeInfo> =
        plan.nodes.iter().filter_map(|planned| planned.info.clone()).map(NodeInfo::from).collect();
    for info in &nodes {
        let mut client = peer(node, &info.peer_addr).await?;
        let request = v1::AdoptRequest {
            cluster_id: plan.cluster_id.clone(),
            founder: node.info.id.0,
            policy: plan.auth.as_ref().and_then(|auth| auth.policy.clone()),
        };
        with_timeout(&info.peer_addr, client.adopt(request)).await?;
    }
    let managers: Vec<NodeId> =
        nodes.iter().filter(|info| info.manager).map(|info| info.id).collect();
    let replicas = initial_replicas(plan.incarnation, &managers);
    let members: Vec<v1::MemberRoute> = replicas
        .iter()
        .map(|(replica, node)| {
            let role = MemberRole::Voter;
            v1::MemberRoute::from(&MemberRoute { node: *node, replica: *replica, role })
        })
        .collect();
    // Create the replica that initialises the group last, because the others must exist to vote for it.
    for (position, (replica, member)) in replicas.iter().enumerate().rev() {
        let Some(info) = nodes.iter().find(|info| info.id == *member) else { continue };
        let mut client = peer(node, &info.peer_addr).await?;
        let request = v1::FoundRequest {
            plan: Some(plan.clone()),
            node: member.0,
            replica: replica.0,
            members: members.clone(),
            initialise: position == 0,
        };
        with_timeout(&info.peer_addr, client.found(request)).await?;
    }
    Ok(())
}

/// Handles the coordinator's `Adopt` call, which assigns this node to its cluster.
pub(crate) async fn adopt(node: &Arc<Node>, request: &v1::AdoptRequest) -> Result<(), Error> {
    let cluster = cluster_of(&request.cluster_id)?;
    let Some(policy) = &request.policy else { return join(node, cluster).await };
    // The node may have restarted with other settings since it was planned.
    access::check_node(node.info.id.0, Some(node.options.auth.requires_tls))?;
    // A policy belongs to a cluster, so it is stored only after the node has joined.
    join(node, cluster).await?;
    let _change_guard = node.change_lock.lock().await;
    access::install(node, policy).await
}

/// Persists the cluster id and starts the Raft host. Idempotent.
pub(crate) async fn join(node: &Arc<Node>, cluster: ClusterId) -> Result<(), Error> {
    let _change_guard = node.change_lock.lock().await;
    let joined = node.data_dir.lock().join(cluster);
    match joined {
        Ok(()) => {}
        Err(crate::IdentityError::OtherCluster(actual)) => {
            return Err(Error::refused(ErrorKind::WrongCluster { actual }));
        }
        Err(error) => return Err(Error::not_ready(error.to_string())),
    }
    node.start_host(cluster).await.map_err(|error| Error::not_ready(format!("{error:#}")))
}

/// Finds a cluster to join: the first one that a node in the join list belongs to. Adds that cluster's nodes to the
/// address book, but persists nothing. Returns `None` if there is no such cluster, or if this node already has one.
///
/// # Errors
/// If no node in the list responds, returns the error for each address.
pub(crate) async fn find_cluster_to_join(node: &Node) -> Result<Option<ClusterId>, String> {
    if !node.data_dir.lock().identity().cluster.is_unset() {
        return Ok(None);
    }
    let others = node.options.join.iter().filter(|addr| **addr != node.info.peer_addr);
    let requests = others.map(|addr| describe(node, addr));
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
    for (info, _) in members.iter().filter(|(info, _)| info.id != node.info.id) {
        node.book.record_self_reported(info.clone());
    }
    // Fetch the routing table, because the manager's leader may not be in the join list.
    for (info, features) in &members {
        if let Some(table) = table_at(node, crate::relay::address(info, *features)).await {
            node.book.record_from_table(&table.nodes);
            break;
        }
    }
    Ok(Some(cluster))
}

async fn table_at(node: &Node, addr: &str) -> Option<RoutingTable> {
    let connecting = annulus_peers::channel(&node.env, addr);
    let channel = tokio::time::timeout(CALL_TIMEOUT, connecting).await.ok()?.ok()?;
    let mut client = RoutesClient::new(channel).max_decoding_message_size(DECODE_BYTES);
    let got = with_timeout(addr, client.get(v1::GetRoutesRequest::default())).await.ok()?;
    got.try_into().ok()
}

/// Creates this node's replica of the manager group.
pub(crate) async fn found(node: &Arc<Node>, request: v1::FoundRequest) -> Result<(), Error> {
    let Some(plan) = request.plan else { return Err(Error::bad_request("plan", "is missing")) };
    let _change_guard = node.change_lock.lock().await;
    let Some(host) = node.host() else {
        return Err(Error::not_ready("this node belongs to no cluster yet"));
    };
    let actual = host.options().own.cluster;
    if plan.cluster_id.as_ref() != actual.0 {
        return Err(Error::refused(ErrorKind::WrongCluster { actual }));
    }
    node.data_dir
        .lock()
        .check_incarnation(request.node, planned_incarnation(&plan, request.node))?;
    if node.data_dir.lock().plan().is_none() {
        node.data_dir.lock().store_plan(&plan).map_err(|error| {
            Error::not_ready(format!("cannot store the bootstrap plan: {error}"))
        })?;
    }
    for planned in &plan.nodes {
        if let Some(info) = &planned.info {
            node.book.record_from_table(&[info.clone().into()]);
        }
    }
    let initial_members = if request.initialise {
        let member = |m: &v1::MemberRoute| (ReplicaId(m.replica), NodeId(m.node));
        request.members.iter().map(member).collect()
    } else {
        BTreeMap::new()
    };
    let spec =
        GroupSpec { group: GroupId::MANAGER, replica: ReplicaId(request.replica), initial_members };
    node.open_replica(&host, spec).await.map_err(|error| Error::not_ready(error.to_string()))?;
    Ok(())
}

fn planned_incarnation(plan: &v1::Plan, node: u32) -> Option<u64> {
    let named =
        |planned: &&v1::PlannedNode| planned.info.as_ref().is_some_and(|info| info.id == node);
    plan.nodes.iter().find(named).map(|planned| planned.incarnation)
}

/// Resumes an unfinished bootstrap in the background.
pub(crate) async fn resume(node: &Arc<Node>) -> anyhow::Result<()> {
    let Some(plan) = node.data_dir.lock().plan() else { return Ok(()) };
    if node.tables.current().is_some() {
        return Ok(());
    }
    let node = Arc::clone(node);
    let tasks = node.env.tasks.clone();
    tasks.spawn("bootstrap", OnEnd::Ignore, async move {
        let mut ticker = tokio::time::interval(Duration::from_millis(500));
        while node.tables.current().is_none() && !node.env.tasks.is_stopping() {
            ticker.tick().await;
            if let Err(error) = execute_plan(&node, &plan).await {
                tracing::info!(%error, "the cluster bootstrap is incomplete; retrying");
            }
        }
    });
    Ok(())
}

/// Keeps probing the join addresses that have no working link, because nodes may have restarted with other addresses
/// than the routing table lists.
pub(crate) async fn discover(node: Arc<Node>) {
    let mut ticker = node.env.clock.interval(Duration::from_millis(300));
    while !node.env.tasks.is_stopping() {
        ticker.tick().await;
        let Some(host) = node.host() else { continue };
        let cluster = host.options().own.cluster;
        let linked: Vec<String> = node
            .book
            .all()
            .into_iter()
            .filter(|info| info.id == node.info.id || host.is_linked(info.id))
            .map(|info| info.peer_addr)
            .collect();
        let missing = node.options.join.iter().filter(|addr| !linked.contains(addr));
        let requests = missing.map(|addr| async { describe(&node, addr).await.ok() });
        for reply in futures_util::future::join_all(requests).await.into_iter().flatten() {
            if reply.cluster_id.as_ref() == cluster.0
                && let Some(info) = reply.info
            {
                node.book.record_self_reported(info.into());
            }
        }
    }
}
