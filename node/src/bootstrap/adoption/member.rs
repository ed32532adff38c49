//! A node's side of an adoption: it enters the new era, reports its state, and may join the new manager group.
//!
//! Invariants:
//!
//! - The era is durable before the node reports its state, so no previous manager can change that state afterwards.
//! - A replica is created only in the node's current manager epoch and in the intended incarnation of its data
//!   directory (N1). The manager state is persisted first, so that any member can become the first leader.
//! - The node admits the other members' data directories before it creates its replica. Admissions normally come from
//!   the leader, but members that reject each other cannot elect one. This permanently replaces their previous
//!   incarnations, even if the adoption never completes.
//!
//! All calls are idempotent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::ManagerEpoch;
use annulus_proto::v1;
use annulus_raft::GroupSpec;
use annulus_shard_manager::state::StateExt as _;
use annulus_types::{ClusterId, Error, ErrorKind, GroupId, NodeId, NodeInfo, ReplicaId};

use super::{Node, epoch_of, store};
use crate::control::table;

/// A leader that cannot confirm its leadership in time is assumed to have no majority. Must be below `SURVEY_TIMEOUT`.
const LEADER_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Handles `BeginEra`: persists the new manager epoch, then reports this node's state. A node without a cluster only
/// reports that it has none.
pub(crate) async fn begin_era(
    node: &Arc<Node>,
    request: &v1::BeginEraRequest,
) -> Result<v1::SurveyReply, Error> {
    let v1::BeginEraRequest { era, manager_incarnation: incarnation, .. } = *request;
    if let Some(host) = node.host() {
        let actual = host.options().own.cluster;
        if request.cluster_id.as_ref() != actual.0 {
            return Err(Error::refused(ErrorKind::WrongCluster { actual }));
        }
        node.observe_epoch(ManagerEpoch { era, incarnation }).await?;
    }
    Ok(Box::pin(node.survey()).await)
}

/// Handles `Appoint`: creates this node's replica of the new manager group.
pub(crate) async fn appoint(node: &Arc<Node>, request: v1::AppointRequest) -> Result<(), Error> {
    let missing = |field: &str| Error::bad_request(field, "is missing");
    let adoption = request.adoption.ok_or_else(|| missing("adoption"))?;
    let state = adoption.state.as_ref().ok_or_else(|| missing("state"))?;
    let group = state.manager.as_ref().ok_or_else(|| missing("manager"))?;
    let own = group.members.iter().find(|member| member.node == node.info.id.0);
    let own = own.ok_or_else(|| Error::bad_request("manager", "does not include this node"))?;
    let _change_guard = node.change_lock.lock().await;
    let Some(host) = node.host() else {
        return Err(Error::not_ready("this node belongs to no cluster yet"));
    };
    let actual = host.options().own.cluster;
    if adoption.cluster_id.as_ref() != actual.0 {
        return Err(Error::refused(ErrorKind::WrongCluster { actual }));
    }
    node.data_dir.lock().check_incarnation(request.node, Some(request.incarnation))?;
    Box::pin(node.enter_epoch(epoch_of(&adoption))).await?;
    if node.data_dir.lock().adoption().as_ref() != Some(&adoption) {
        store(node, &adoption)?;
    }
    // A retried call must not overwrite the data directory ids that the new manager has admitted since.
    if node.tables.version().0 < state.table_version {
        let mut incarnations = state.admitted();
        incarnations
            .retain(|admitted| group.members.iter().any(|member| member.node == admitted.node));
        table::admit(&host, &incarnations).await?;
    }
    let listed = state.nodes.iter().filter(|it| it.state() != v1::NodeState::Removed);
    let infos: Vec<NodeInfo> =
        listed.filter_map(|it| it.info.clone()).map(NodeInfo::from).collect();
    node.book.record_from_table(&infos);
    let initial_members = if group.members.first() == Some(own) {
        group.members.iter().map(|it| (ReplicaId(it.replica), NodeId(it.node))).collect()
    } else {
        BTreeMap::new()
    };
    let spec =
        GroupSpec { group: GroupId::MANAGER, replica: ReplicaId(own.replica), initial_members };
    let opened = Box::pin(node.open_replica(&host, spec)).await;
    opened.map(drop).map_err(|error| Error::not_ready(error.to_string()))
}

impl Node {
    /// Reports this node's view of the cluster to the coordinator of an adoption.
    pub(crate) async fn survey(self: &Arc<Self>) -> v1::SurveyReply {
        let Some(host) = self.host() else {
            let heartbeat = Some(self.empty_heartbeat(ClusterId::default()));
            return v1::SurveyReply { heartbeat, ..Default::default() };
        };
        let leads_era = self.leads_era().await;
        let incarnations = host.peer_incarnations().into_iter();
        let incarnations =
            incarnations.map(|(node, incarnation)| v1::AdmittedLife { node: node.0, incarnation });
        v1::SurveyReply {
            heartbeat: Some(self.heartbeat(&host).await),
            table: self.tables.current().map(|table| v1::RoutingTable::from(table.as_ref())),
            book: self.book.all().iter().map(v1::NodeInfo::from).collect(),
            admitted: incarnations.collect(),
            leads_era,
            policy: self.authority.policy().as_deref().cloned(),
        }
    }

    /// Returns the manager's era if this node leads the manager group and still has a majority, and 0 otherwise.
    async fn leads_era(&self) -> u64 {
        let Some(manager) = self.manager().filter(|manager| manager.leading().is_ok()) else {
            return 0;
        };
        match tokio::time::timeout(LEADER_CHECK_TIMEOUT, Box::pin(manager.overview())).await {
            Ok(Ok(overview)) => overview.era,
            Ok(Err(_)) | Err(_) => 0,
        }
    }
}
