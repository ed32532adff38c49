//! Builds the replica reports for heartbeats, command replies and the survey of an adoption.
//!
//! A closed replica is reported with the reason, so that the manager replaces it. The same applies to a replica that
//! the routing table assigns to this node but that never existed here. Tables create replicas only during bootstrap
//! ([`replicas::creates_initial_replicas`]), so a replica that missed the bootstrap, or was lost with a previous
//! incarnation of the data directory, is replaced like a corrupt one. The replica of a child is not missing while a
//! split or a merge can still create it (S9).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_auth::Authority;
use annulus_peers::{Capabilities, ManagerEpoch, lease_ms};
use annulus_proto::convert::cluster_bytes;
use annulus_proto::v1;
use annulus_raft::{Group, Host, MembershipView};
use annulus_types::{ClusterId, GroupId, NodeId, ReplicaId, RoutingTable, ShardId};
use annulus_wal::StreamId;
use parking_lot::Mutex;

use super::led_shards::ShardMeter;
use crate::control::fences::Fences;
use crate::control::replicas;
use crate::local::Local;
use crate::store::Store;
use crate::view::ClusterView;

/// A leader that cannot confirm its leadership in time is assumed to have no majority. Must be below `SURVEY_TIMEOUT`.
const LEADER_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct ReplicaReporter {
    local: Arc<Local>,
    view: Arc<ClusterView>,
    store: Store,
    fences: Arc<Fences>,
    authority: Arc<Authority>,
    meter: Mutex<ShardMeter>,
}

impl ReplicaReporter {
    pub(crate) fn new(
        local: Arc<Local>,
        view: Arc<ClusterView>,
        store: Store,
        fences: Arc<Fences>,
        authority: Arc<Authority>,
    ) -> Self {
        let meter = Mutex::new(ShardMeter::new(local.env.clock.monotonic_us() / 1_000));
        Self { local, view, store, fences, authority, meter }
    }

    /// Builds the report of a replica, using the given `membership`.
    pub(crate) fn report(&self, group: &Group, membership: MembershipView) -> v1::GroupReport {
        let status = group.status();
        let members = membership.members.iter().map(|member| v1::SeatReport {
            replica: member.replica.0,
            node: member.node.0,
            voter: member.voter,
            matched: member.matched,
        });
        // Only a recovery needs the time, so the log is read only while the group is out of touch with a leader.
        let is_cut_off = group.staleness_bound_us().is_none_or(|age_us| age_us > 1_000_000);
        let shards = self.store.shard_epochs(status.group);
        let mut live_bytes = 0;
        let mut min_snapshot_bytes = self.store.shards.group_history_bytes(status.group);
        for hosted in &shards {
            if let Some(head) = self.store.shards.cached_head(status.group, ShardId(hosted.shard)) {
                live_bytes += head.bytes;
                min_snapshot_bytes += head.min_snapshot_bytes();
            }
        }
        v1::GroupReport {
            last_write_ms: is_cut_off.then(|| group.last_entry_wall_ms()).flatten().unwrap_or(0),
            group: status.group.0,
            replica: status.replica.0,
            role: v1::Role::from(status.role).into(),
            term: status.term,
            leader: status.leader.map(|node| node.0),
            membership_index: membership.index,
            joint: membership.joint,
            seats: members.collect(),
            last_index: status.last_index,
            applied_index: status.applied_index,
            gate_open: status.lease_valid,
            bytes: live_bytes,
            snapshot_bytes: group.expected_snapshot_bytes(min_snapshot_bytes),
            shards,
            halted: status.halted.unwrap_or_default(),
            membership_committed: membership.committed,
            copies: group.copies(),
            machine_version: group.machine_version().into(),
            frozen: false,
            is_distrusted: status.is_distrusted,
            has_full_disk: group.has_full_disk(),
            is_empty: false,
            // The seal is read after the applied index, so that the report never passes a seal without it (M5).
            part: self.store.part_epochs(status.group),
            seal: group.seal().map(Arc::unwrap_or_clone),
            origin: group.origin().map(Arc::unwrap_or_clone),
            usage: None,
        }
    }

    /// Builds a heartbeat without replica reports, as sent by a node that has not joined yet.
    pub(crate) fn empty_heartbeat(&self, cluster: ClusterId) -> v1::HeartbeatRequest {
        let identity = self.local.data_dir.lock().identity();
        let ManagerEpoch { era, incarnation } = self.fences.epoch();
        let policy = self.authority.policy();
        v1::HeartbeatRequest {
            cluster_id: cluster_bytes(cluster),
            info: Some((&self.local.info).into()),
            incarnation: identity.incarnation,
            boot_counter: identity.boot_counter,
            table_version: self.view.tables.version().0,
            groups: Vec::new(),
            absent: Vec::new(),
            era,
            manager_incarnation: incarnation,
            machine_version: Capabilities::OWN.machine_version.into(),
            features: Capabilities::OWN.features,
            lease_ms: Some(lease_ms(self.local.options.timing.lease)),
            can_split: self.store.engine.is_crash_safe(),
            policy_version: policy.as_ref().map(|policy| policy.version),
            policy_era: policy.map_or(0, |policy| policy.era),
            requires_tls: self.local.options.auth.requires_tls,
            sync_us: None,
            has_slow_disk: false,
            slow_cause: 0,
            is_recovering: false,
            is_cpu_used_up: None,
            highest_revision: self.store.shards.highest_revision(),
            space: *self.local.space.lock(),
            led_shards: None,
        }
    }

    /// Builds the heartbeat that is sent to the manager every half second.
    pub(crate) fn heartbeat(&self, host: &Host) -> v1::HeartbeatRequest {
        let request = self.report_all(host);
        let now_ms = self.local.env.clock.monotonic_us() / 1_000;
        let led_shards = self.meter.lock().measure(now_ms, &self.store.shards, &request.groups);
        v1::HeartbeatRequest { led_shards: Some(led_shards), ..request }
    }

    /// Builds a heartbeat with the reports of all replicas, without measuring the load.
    fn report_all(&self, host: &Host) -> v1::HeartbeatRequest {
        let groups = host.groups();
        let quotas = self.view.serving.peek().map(|serving| &serving.quotas);
        let reports = groups.iter().map(|group| v1::GroupReport {
            usage: quotas.and_then(|quotas| quotas.report(&self.store.shards, group)),
            ..self.report(group, group.membership())
        });
        let closed = host.absent();
        let mut missing = Vec::new();
        if let Some(table) = self.view.tables.current() {
            // A child is first in its parent or its sources, then pending, then in the log. Looking in that order
            // cannot miss it.
            let unsplit = self.store.unsplit_children(host, &table);
            missing = missing_replicas(
                &table,
                self.local.info.id,
                &streams(host),
                self.fences.epoch().era,
            );
            missing.retain(|(group, _)| !unsplit.contains(group));
        }
        let why = "the routing table assigns this replica to the node, but it never existed there";
        let missing = missing.into_iter().map(|(group, replica)| (group, replica, why.to_owned()));
        let absent = closed.into_iter().chain(missing).map(|(group, replica, halted)| {
            // After an engine error the manager asks with a freeze, as it does for older releases.
            let record = host.recovery().frozen_record(group, replica).ok().flatten();
            let (origin, seal) = host.stored_merges(group, replica);
            let shards = self.store.recoverable_epochs(group);
            v1::GroupReport {
                group: group.0,
                replica: replica.0,
                halted,
                frozen: record.is_some(),
                is_empty: host.has_lost_state(group, replica) && shards.is_empty(),
                shards: if record.is_some() { shards } else { Vec::new() },
                seal: seal.map(Arc::unwrap_or_clone),
                origin: origin.map(Arc::unwrap_or_clone),
                last_write_ms: record.map_or(0, |record| record.last_write_ms),
                ..Default::default()
            }
        });
        v1::HeartbeatRequest {
            groups: reports.collect(),
            absent: absent.collect(),
            ..self.empty_heartbeat(host.options().own.cluster)
        }
    }

    /// Reports this node's view of the cluster to the coordinator of an adoption.
    pub(crate) async fn survey(&self) -> v1::SurveyReply {
        let Some(host) = self.view.host() else {
            let heartbeat = Some(self.empty_heartbeat(ClusterId::default()));
            return v1::SurveyReply { heartbeat, ..Default::default() };
        };
        let leads_era = self.leads_era().await;
        let incarnations = host.peer_incarnations().into_iter();
        let incarnations =
            incarnations.map(|(node, incarnation)| v1::AdmittedLife { node: node.0, incarnation });
        v1::SurveyReply {
            heartbeat: Some(self.report_all(&host)),
            table: self.view.tables.current().map(|table| v1::RoutingTable::from(table.as_ref())),
            book: self.view.book.all().iter().map(v1::NodeInfo::from).collect(),
            admitted: incarnations.collect(),
            leads_era,
            policy: self.authority.policy().as_deref().cloned(),
        }
    }

    /// Returns the manager's era if this node leads the manager group and still has a majority, and 0 otherwise.
    async fn leads_era(&self) -> u64 {
        let Some(manager) = self.view.manager().filter(|manager| manager.leading().is_ok()) else {
            return 0;
        };
        match tokio::time::timeout(LEADER_CHECK_TIMEOUT, Box::pin(manager.overview())).await {
            Ok(Ok(overview)) => overview.era,
            Ok(Err(_)) | Err(_) => 0,
        }
    }
}

/// Returns the replicas that are about to open or that the write-ahead log knows, including destroyed ones.
fn streams(host: &Host) -> BTreeSet<StreamId> {
    let pending = host.pending_children().into_iter().map(|(group, id)| stream(group, id));
    pending.chain(host.wal().streams()).chain(host.wal().tombstones()).collect()
}

/// Returns the replicas that the table assigns to `node` but that were never stored here and will not be created.
fn missing_replicas(
    table: &RoutingTable,
    node: NodeId,
    known: &BTreeSet<StreamId>,
    era: u64,
) -> Vec<(GroupId, ReplicaId)> {
    let kept = table.groups.iter().filter(|route| !replicas::creates_initial_replicas(era, route));
    let assigned = kept.flat_map(|route| {
        let own = route.members.iter().filter(move |member| member.node == node);
        own.map(move |member| (route.id, member.replica))
    });
    assigned.filter(|(group, replica)| !known.contains(&stream(*group, *replica))).collect()
}

fn stream(group: GroupId, replica: ReplicaId) -> StreamId {
    StreamId { group, replica }
}

#[cfg(test)]
mod tests {
    use annulus_types::{GroupRoute, MemberRole, MemberRoute};

    use super::*;

    #[test]
    fn an_assigned_replica_is_reported_missing_once_bootstrap_cannot_create_it() {
        let member = |node: u32| MemberRoute {
            node: NodeId(node),
            replica: ReplicaId(u64::from(10 + node)),
            role: MemberRole::Voter,
        };
        let group = |id: u64, membership_index: u64| GroupRoute {
            id: GroupId(id),
            home: NodeId(1),
            lane: 0,
            members: vec![member(1), member(2)],
            leader: None,
            term: 0,
            membership_index,
        };
        let groups = vec![group(1, 0), group(2, 9), group(3, 9)];
        let table = RoutingTable { groups, ..RoutingTable::default() };
        let known = BTreeSet::from([stream(GroupId(3), ReplicaId(12))]);
        let missing = missing_replicas(&table, NodeId(2), &known, 1);
        assert_eq!(
            missing,
            [(GroupId(2), ReplicaId(12))],
            "group 1 is not missing, because the routing table can still create it"
        );
        let missing = missing_replicas(&table, NodeId(2), &known, 2);
        assert_eq!(missing, [(GroupId(1), ReplicaId(12)), (GroupId(2), ReplicaId(12))]);
        assert!(missing_replicas(&table, NodeId(3), &known, 2).is_empty());
    }
}
