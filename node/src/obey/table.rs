//! The routing table as the manager's leader pushes it.

use std::sync::Arc;

use annulus_peers::Reign;
use annulus_proto::v1;
use annulus_raft::{GroupSpec, Host, HostError};
use annulus_types::{Error, ErrorKind, NodeId, RoutingTable};

use super::replicas;
use crate::Node;

/// Takes the admitted lives that come with the table (N1), creates the replicas that it founds at this
/// node, then stores it: a node that says which table it holds says with it that all this is done.
///
/// Only replicas that the birth founds ([`replicas::founds`]) come about in this way. All others are the business
/// of a move, which creates them by a command and knows how far it is; the table shows them afterwards. One
/// that missed the founding is told to the manager (`report`).
pub(crate) async fn take(
    node: &Arc<Node>,
    request: v1::PushRequest,
) -> Result<v1::PushReply, Error> {
    let _changing = node.changing.lock().await;
    let Some(host) = node.host() else {
        return Err(Error::not_ready("not adopted yet".to_owned()));
    };
    node.folder.lock().check_life(request.node, Some(request.incarnation))?;
    let wire = request.table.ok_or_else(|| Error::bad_request("table", "is missing"))?;
    let table = RoutingTable::try_from(wire)?;
    if table.cluster != host.options().own.cluster {
        let actual = host.options().own.cluster;
        return Err(Error::refused(ErrorKind::WrongCluster { actual }));
    }
    let reign = Reign { era: request.era, incarnation: request.manager_incarnation };
    obey(node, reign, request.term).await?;
    if table.version < node.tables.version() {
        // Overtaken on its way; what it calls founding may be long over.
        return Ok(v1::PushReply { table_version: node.tables.version().0 });
    }
    // Before the table is stored: the manager does not say it a second time to a node that holds it. In
    // order, for what is older by era, term or version has ended above.
    admit(&host, &request.admitted).await?;
    node.book.from_table(&table.nodes);
    for route in table.groups.iter().filter(|route| replicas::founds(reign.era, route)) {
        let own = route.members.iter().find(|member| member.node == node.info.id);
        let Some(own) = own else { continue };
        let found = replicas::founders_if_home(&table, route.id, node.info.id, own.replica);
        let spec = GroupSpec { group: route.id, replica: own.replica, found };
        match node.open_replica(&host, spec).await {
            Ok(_) => {}
            // Heartbeats tell of it; the table is good for everything else.
            Err(
                error @ (HostError::Damaged { .. }
                | HostError::NeedsRefill { .. }
                | HostError::Occupied(_)
                | HostError::Tombstone(_)),
            ) => tracing::info!(group = %route.id, %error, "a replica of the table stays closed"),
            Err(error) => return Err(Error::not_ready(error.to_string())),
        }
    }
    let tables = Arc::clone(&node.tables);
    node.env
        .blocking
        .run(move || tables.install(table))
        .await
        .map_err(|error| Error::not_ready(error.to_string()))?
        .map_err(|error| Error::not_ready(format!("storing the table: {error}")))?;
    Ok(v1::PushReply { table_version: node.tables.version().0 })
}

/// Hears these data folders from now on, and no others of their nodes (N1). Called under `changing`.
pub(crate) async fn admit(host: &Host, lives: &[v1::AdmittedLife]) -> Result<(), Error> {
    let lives: Vec<_> = lives.iter().map(|life| (NodeId(life.node), life.incarnation)).collect();
    let admitted = host.admit(&lives).await;
    admitted.map_err(|error| Error::not_ready(format!("storing who is admitted: {error}")))
}

/// A manager that is behind another one, by its reign or in its reign by its term, is not listened to (H6).
/// Called under `changing`.
async fn obey(node: &Arc<Node>, reign: Reign, term: u64) -> Result<(), Error> {
    Box::pin(node.enter_reign(reign)).await?;
    if node.fences.obey_push(reign, term) {
        return Ok(());
    }
    Err(Error::bad_request("term", "a later manager has spoken"))
}
