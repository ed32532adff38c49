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

use annulus_peers::ManagerEpoch;
use annulus_proto::v1;
use annulus_raft::GroupSpec;
use annulus_shard_manager::state::StateExt as _;
use annulus_types::{Error, GroupId, NodeId, NodeInfo, ReplicaId};

use super::{Adopter, epoch_of, store};
use crate::control::table;
use crate::view::check_cluster;

/// A child that is still pending after this many attempts cannot be opened.
const MAX_SURVEYS: usize = 3;

impl Adopter {
    /// Handles `BeginEra`: persists the new manager epoch, then reports this node's state. A node without a cluster
    /// only reports that it has none.
    pub(crate) async fn begin_era(
        &self,
        request: &v1::BeginEraRequest,
    ) -> Result<v1::SurveyReply, Error> {
        let v1::BeginEraRequest { era, manager_incarnation: incarnation, .. } = *request;
        if let Some(host) = self.view.host() {
            check_cluster(&host, &request.cluster_id)?;
            self.replicas.observe_epoch(ManagerEpoch { era, incarnation }).await?;
            // A report omits a child that has left its parent but is not open yet. The new manager would take it for
            // lost, and could never replace it, because it is healthy.
            let _change_guard = self.replicas.change_lock.lock().await;
            for _ in 0..MAX_SURVEYS {
                let reply = Box::pin(self.reporter.survey()).await;
                if host.pending_children().is_empty() {
                    return Ok(reply);
                }
                self.replicas.open_children(&host).await;
            }
        }
        Ok(Box::pin(self.reporter.survey()).await)
    }

    /// Handles `Appoint`: creates this node's replica of the new manager group.
    pub(crate) async fn appoint(&self, request: v1::AppointRequest) -> Result<(), Error> {
        let missing = |field: &str| Error::bad_request(field, "is missing");
        let adoption = request.adoption.ok_or_else(|| missing("adoption"))?;
        let state = adoption.state.as_ref().ok_or_else(|| missing("state"))?;
        let group = state.manager.as_ref().ok_or_else(|| missing("manager"))?;
        let own = group.members.iter().find(|member| member.node == self.local.info.id.0);
        let own = own.ok_or_else(|| Error::bad_request("manager", "does not include this node"))?;
        let _change_guard = self.replicas.change_lock.lock().await;
        let host = self.view.joined_host()?;
        check_cluster(&host, &adoption.cluster_id)?;
        self.local.data_dir.lock().check_incarnation(request.node, Some(request.incarnation))?;
        Box::pin(self.replicas.enter_epoch(epoch_of(&adoption))).await?;
        if self.local.data_dir.lock().adoption().as_ref() != Some(&adoption) {
            store(&self.local, &adoption)?;
        }
        // A retried call must not overwrite the data directory ids that the new manager has admitted since.
        if self.view.tables.version().0 < state.table_version {
            let mut incarnations = state.admitted();
            incarnations
                .retain(|admitted| group.members.iter().any(|member| member.node == admitted.node));
            table::admit(&host, &incarnations).await?;
        }
        let listed = state.nodes.iter().filter(|it| it.state() != v1::NodeState::Removed);
        let infos: Vec<NodeInfo> =
            listed.filter_map(|it| it.info.clone()).map(NodeInfo::from).collect();
        self.view.book.record_from_table(&infos);
        let initial_members = if group.members.first() == Some(own) {
            group.members.iter().map(|it| (ReplicaId(it.replica), NodeId(it.node))).collect()
        } else {
            BTreeMap::new()
        };
        let spec =
            GroupSpec { group: GroupId::MANAGER, replica: ReplicaId(own.replica), initial_members };
        let opened = Box::pin(self.replicas.open_replica(&host, spec)).await;
        opened.map(drop).map_err(|error| Error::not_ready(error.to_string()))
    }
}
