//! Handles the routing tables that the manager's leader pushes.

use std::sync::Arc;

use annulus_peers::ManagerEpoch;
use annulus_proto::v1;
use annulus_raft::{GroupSpec, Host, HostError};
use annulus_types::{Error, NodeId, RoutingTable};

use super::replicas::{self, Replicas};
use crate::view::check_cluster;

impl Replicas {
    /// Admits the data directory ids sent with a routing table (N1), creates this node's initial replicas, and then
    /// stores the table. Reporting a table version therefore implies that all three steps are done.
    ///
    /// A table creates only the replicas of a new cluster ([`replicas::creates_initial_replicas`]). Moves create all
    /// others by command and track their progress, and the table lists them afterwards. An initial replica that was
    /// never created is reported to the manager (see `report`).
    pub(crate) async fn handle_push(
        &self,
        request: v1::PushRequest,
    ) -> Result<v1::PushReply, Error> {
        let _change_guard = self.change_lock.lock().await;
        let host = self.view.joined_host()?;
        self.local.data_dir.lock().check_incarnation(request.node, Some(request.incarnation))?;
        let wire = request.table.ok_or_else(|| Error::bad_request("table", "is missing"))?;
        let table = RoutingTable::try_from(wire)?;
        check_cluster(&host, &table.cluster.0)?;
        let epoch = ManagerEpoch { era: request.era, incarnation: request.manager_incarnation };
        self.accept_push(epoch, request.term).await?;
        if table.version < self.view.tables.version() {
            // Ignore this table, because a newer one arrived first. The initial replicas that it lists may be long
            // gone.
            return Ok(v1::PushReply { table_version: self.view.tables.version().0 });
        }
        // Persist the admitted data directory ids first: the manager does not resend them to a node that has the table.
        // They apply in order, because pushes with an older era, term or version were dropped above.
        admit(&host, &request.admitted).await?;
        self.view.book.record_from_table(&table.nodes);
        for route in
            table.groups.iter().filter(|route| replicas::creates_initial_replicas(epoch.era, route))
        {
            let own = route.members.iter().find(|member| member.node == self.local.info.id);
            let Some(own) = own else { continue };
            let initial_members = replicas::initial_members_if_home(
                &table,
                route.id,
                self.local.info.id,
                own.replica,
            );
            let spec = GroupSpec { group: route.id, replica: own.replica, initial_members };
            match self.open_replica(&host, spec).await {
                Ok(_) => {}
                // Skip this replica, which heartbeats report as closed. The rest of the table is still valid.
                Err(
                    error @ (HostError::Corrupt { .. }
                    | HostError::StateLost { .. }
                    | HostError::Occupied(_)
                    | HostError::Tombstone(_)),
                ) => {
                    tracing::info!(group = %route.id, %error, "cannot open a replica that the routing table lists")
                }
                Err(error) => return Err(Error::not_ready(error.to_string())),
            }
        }
        let tables = Arc::clone(&self.view.tables);
        self.local
            .env
            .blocking
            .run(move || tables.install(table))
            .await
            .map_err(|error| Error::not_ready(error.to_string()))?
            .map_err(|error| {
                Error::not_ready(format!("cannot store the routing table: {error}"))
            })?;
        Ok(v1::PushReply { table_version: self.view.tables.version().0 })
    }

    /// Rejects a routing table from a stale manager epoch or term (H6). The caller must hold `change_lock`.
    async fn accept_push(&self, epoch: ManagerEpoch, term: u64) -> Result<(), Error> {
        Box::pin(self.enter_epoch(epoch)).await?;
        if self.fences.accept_push(epoch, term) {
            return Ok(());
        }
        Err(Error::bad_request("term", "a newer manager leader has already pushed a routing table"))
    }
}

/// Accepts each listed node only with the given data directory id from now on (N1). The caller must hold `change_lock`.
pub(crate) async fn admit(host: &Host, admitted: &[v1::AdmittedLife]) -> Result<(), Error> {
    let admitted: Vec<_> =
        admitted.iter().map(|entry| (NodeId(entry.node), entry.incarnation)).collect();
    let result = host.admit(&admitted).await;
    result.map_err(|error| Error::not_ready(format!("cannot store the admitted nodes: {error}")))
}
