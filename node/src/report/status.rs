//! Assembles the cluster status from each node's own report and the manager's overview.
//!
//! All nodes and the manager are queried concurrently, and any that time out are omitted. Without the manager's
//! overview, the status shows only its last known leader and the members known locally.
//!
//! A node reports all of its stored replicas. A closed replica (corrupt, missing its state, or being destroyed) has
//! only its ids and a reason in `halted`, because it has no role and serves nothing.

use std::sync::Arc;
use std::time::Duration;

use annulus_health::standby_status;
use annulus_peers::{MAX_MACHINE_VERSION, MIN_MACHINE_VERSION};
use annulus_proto::v1;
use annulus_raft::Host;
use annulus_runtime::blocking::in_place;
use annulus_types::reserved::RESTORE_MARKER;
use annulus_types::token::token_of;
use annulus_types::{Error, GroupId, MemberRole, MemberRoute, NamespaceId, NodeInfo, ReplicaId};
use tokio::sync::Mutex;

use super::health::Readiness;
use crate::forwarding::forwarded_request;
use crate::local::Local;
use crate::store::Store;
use crate::view::{ClusterView, ManagerLeader};

/// The timeout for a node's status, excluding network latency.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for the manager's overview, excluding network latency.
const OVERVIEW_TIMEOUT: Duration = Duration::from_millis(300);
/// The timeout for reading the restore marker. It leaves time to reply within [`STATUS_TIMEOUT`].
const MARKER_TIMEOUT: Duration = Duration::from_millis(400);
/// The reason reported for a closed replica that has no recorded reason.
const CLOSED: &str = "the replica is closed";

pub(crate) struct StatusReporter {
    pub(crate) local: Arc<Local>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) store: Store,
    pub(crate) readiness: Arc<Readiness>,
    /// Held while the restore marker is read, so that a hung disk blocks only one thread.
    pub(crate) marker_read: Arc<Mutex<()>>,
}

impl StatusReporter {
    /// Collects the status for a caller without a deadline.
    pub(crate) async fn collect(&self, local: bool) -> Result<v1::StatusReply, Error> {
        self.collect_within(local, None).await
    }

    /// Handles the `Status` call. If `local` is set, no other node is queried.
    pub(crate) async fn collect_within(
        &self,
        local: bool,
        deadline: Option<Duration>,
    ) -> Result<v1::StatusReply, Error> {
        // Reply in time even if another node hangs, or the caller would blame this one.
        let patience = deadline.map_or(Duration::MAX, |deadline| deadline / 3 * 2);
        let host = self.view.joined_host()?;
        let mut own = in_place(|| self.own_status());
        // If this disk is too slow, the shard's other replicas report the marker.
        let limit = MARKER_TIMEOUT.min(patience / 4);
        let _ = tokio::time::timeout(limit, self.add_restore_marker(&mut own)).await;
        if self.readiness.is_leaving() {
            // Report no leaders, so that `kvctl can-stop` does not count this stopping node's replicas as available.
            own.replicas.iter_mut().for_each(|replica| replica.leader = None);
        }
        let mut nodes = vec![own];
        let table = self.view.tables.annotated(&host);
        let mut overview = None;
        if !local {
            let known = table.as_ref().map(|table| table.nodes.clone()).unwrap_or_default();
            let others = known.iter().filter(|info| info.id != self.local.info.id);
            let others: Vec<_> = others.filter_map(|info| self.view.book.find(info.id)).collect();
            let fetch = others.iter().map(|info| self.fetch_status(info, patience));
            let responses = futures_util::future::join_all(fetch);
            let (responses, manager_view) = tokio::join!(responses, self.fetch_overview(patience));
            nodes.extend(responses.into_iter().flatten());
            nodes.sort_by_key(|node| node.info.as_ref().map_or(0, |info| info.id));
            overview = manager_view;
        }
        let manager_leader = match (&overview, self.view.manager_leader()) {
            (Some(overview), _) => Some(overview.leader),
            (None, ManagerLeader::Here(_)) => Some(self.local.info.id.0),
            (None, ManagerLeader::At(node)) => Some(node.0),
            (None, ManagerLeader::Unknown) => None,
        };
        let manager = match (&overview, host.group(GroupId::MANAGER)) {
            (Some(overview), _) => overview.manager.clone(),
            (None, Some(group)) => group
                .status()
                .members
                .iter()
                .map(|member| {
                    let role = if member.voter { MemberRole::Voter } else { MemberRole::Learner };
                    let (node, replica) = (member.node, member.replica);
                    v1::MemberRoute::from(&MemberRoute { node, replica, role })
                })
                .collect(),
            (None, None) => Vec::new(),
        };
        let table = table.as_ref().map(v1::RoutingTable::from);
        Ok(v1::StatusReply { table, nodes, manager, manager_leader, overview })
    }

    /// The versions that the nodes advertise on their peer links, for when the manager cannot report them.
    pub(crate) fn upgrade_status_from_links(&self) -> Option<v1::UpgradeStatus> {
        let (host, table) = (self.view.host()?, self.view.tables.current()?);
        let nodes = table.nodes.iter().map(|info| v1::NodeVersion {
            node: info.id.0,
            supported_version: host.capabilities(info.id).map(|it| it.machine_version.into()),
        });
        Some(v1::UpgradeStatus {
            version: host.cluster_version().unwrap_or(MIN_MACHINE_VERSION).into(),
            newest_version: MAX_MACHINE_VERSION.into(),
            nodes: nodes.collect(),
            pending_groups: Vec::new(),
        })
    }

    async fn fetch_status(&self, info: &NodeInfo, patience: Duration) -> Option<v1::NodeStatus> {
        let fetch = async {
            let mut client = self.view.connect_admin(info.id).await?;
            let request = v1::StatusRequest { header: None, local: true };
            client.status(request).await.ok()?.into_inner().nodes.into_iter().next()
        };
        let limit = self.view.with_latency(STATUS_TIMEOUT).min(patience);
        tokio::time::timeout(limit, fetch).await.ok().flatten()
    }

    async fn fetch_overview(&self, patience: Duration) -> Option<v1::OverviewReply> {
        let limit = self.view.with_latency(OVERVIEW_TIMEOUT).min(patience);
        let fetch = async {
            match self.view.manager_leader() {
                ManagerLeader::Here(manager) => manager.overview().await.ok(),
                ManagerLeader::At(leader) => {
                    let mut client = self.view.connect_admin(leader).await?;
                    let request = forwarded_request(v1::OverviewRequest::default(), limit);
                    Some(client.overview(request).await.ok()?.into_inner())
                }
                ManagerLeader::Unknown => None,
            }
        };
        tokio::time::timeout(limit, fetch).await.ok().flatten()
    }

    fn own_status(&self) -> v1::NodeStatus {
        let host = self.view.host();
        let replicas = host.as_ref().map(|host| replicas(host)).unwrap_or_default();
        let shards = self
            .store
            .shards
            .all()
            .iter()
            .filter_map(|shard| {
                let head = self.store.head(shard)?;
                Some(v1::ShardStatus {
                    shard: shard.id.0,
                    group: shard.group.0,
                    revision: head.revision.0,
                    epoch: head.epoch.0,
                    keys: head.keys,
                    bytes: head.bytes,
                    history_bytes: Some(self.store.shards.history_bytes(shard)),
                    has_restore_marker: None,
                    standby: None,
                })
            })
            .collect();
        let space = self.local.env.disk.space(&self.local.options.data_dir);
        let engine = self.store.engine.stats();
        v1::NodeStatus {
            info: Some((&self.local.info).into()),
            replicas,
            shards,
            engine_bytes: engine.bytes,
            dead_bytes: engine.dead_bytes,
            is_compaction_deferred: Some(engine.is_compaction_deferred),
            disk_free_bytes: space.map_or(0, |space| space.free),
            is_disk_full: host.as_deref().map(Host::is_short_of_disk),
            wanted_voters: self.view.manager().and_then(|manager| manager.wanted_voters()),
            placement: self.view.manager().and_then(|manager| manager.stored_placement()),
            shortages: self.view.manager().map(|manager| manager.shortages()).unwrap_or_default(),
            peers: host.as_deref().map(Host::peer_links).unwrap_or_default(),
            wal_bytes: host.map_or(0, |host| host.wal().stats().bytes_on_disk),
        }
    }

    /// Reveals only that the key exists, and a standby's age, so it needs no access to keys.
    async fn add_restore_marker(&self, own: &mut v1::NodeStatus) -> Option<()> {
        let shards = Arc::clone(&self.store.shards);
        let token = token_of(RESTORE_MARKER);
        let shard = shards.find(token).filter(|shard| shard.owns(token))?;
        let status = own
            .shards
            .iter_mut()
            .find(|status| (status.shard, status.group) == (shard.id.0, shard.group.0))?;
        let turn = Arc::clone(&self.marker_read).lock_owned().await;
        let read = move || {
            let _turn = turn;
            shards.read(&shard, NamespaceId::default(), RESTORE_MARKER).ok().flatten()
        };
        let marker = self.local.env.blocking.run(read).await.ok()??.value;
        let now_ms = self.local.env.clock.wall_ms();
        status.has_restore_marker = Some(marker.is_some());
        status.standby = marker.and_then(|marker| standby_status(&marker.value, now_ms));
        Some(())
    }
}

/// Returns the status of all stored replicas, sorted by group.
fn replicas(host: &Host) -> Vec<v1::ReplicaStatus> {
    // Read the stored replicas before the open ones, so that a replica that opens in between is reported exactly once.
    let (held, reasons) = (host.stored_replicas(), host.absent());
    let mut replicas: Vec<v1::ReplicaStatus> = host
        .groups()
        .iter()
        .map(|group| {
            let status = group.status();
            v1::ReplicaStatus {
                group: status.group.0,
                replica: status.replica.0,
                role: v1::Role::from(status.role).into(),
                term: status.term,
                leader: status.leader.map(|node| node.0),
                last_index: status.last_index,
                applied_index: status.applied_index,
                gate_open: status.lease_valid,
                halted: status.halted.unwrap_or_default(),
                is_distrusted: status.is_distrusted,
                is_sealed: group.seal().is_some(),
            }
        })
        .collect();
    let closed = closed(&held, &reasons, &replicas);
    replicas.extend(closed);
    replicas.sort_by_key(|replica| (replica.group, replica.replica));
    replicas
}

/// Returns the status of the stored replicas that are not open.
fn closed(
    held: &[(GroupId, ReplicaId)],
    reasons: &[(GroupId, ReplicaId, String)],
    open: &[v1::ReplicaStatus],
) -> Vec<v1::ReplicaStatus> {
    let is_open = |group: GroupId, replica: ReplicaId| {
        open.iter().any(|it| (it.group, it.replica) == (group.0, replica.0))
    };
    let reason = |group: GroupId, replica: ReplicaId| {
        let known = reasons.iter().find(|(of, id, _)| (*of, *id) == (group, replica));
        known.map_or_else(|| CLOSED.to_owned(), |(_, _, reason)| reason.clone())
    };
    let closed = held.iter().copied().filter(|(group, replica)| !is_open(*group, *replica));
    let statuses = closed.map(|(group, replica)| v1::ReplicaStatus {
        group: group.0,
        replica: replica.0,
        halted: reason(group, replica),
        ..Default::default()
    });
    statuses.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_replicas_are_reported_with_a_reason_and_no_role() {
        let ids = |group, replica| (GroupId(group), ReplicaId(replica));
        let held = [ids(1, 11), ids(2, 12), ids(3, 13)];
        let reasons = [(GroupId(2), ReplicaId(12), "damage".to_owned())];
        let open = [v1::ReplicaStatus { group: 1, replica: 11, ..Default::default() }];
        let statuses = closed(&held, &reasons, &open);
        let reported: Vec<(u64, u64, &str)> =
            statuses.iter().map(|it| (it.group, it.replica, it.halted.as_str())).collect();
        assert_eq!(reported, [(2, 12, "damage"), (3, 13, CLOSED)]);
        assert!(statuses.iter().all(|it| !it.gate_open && it.role() == v1::Role::Unspecified));
    }
}
