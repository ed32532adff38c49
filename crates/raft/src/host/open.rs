//! Opens replicas, and closes a failed replica to make room for its replacement.
//!
//! # Invariants
//!
//! - Only [`Opener::open`] creates or opens a replica, on a manager command, after a split or at startup. A
//!   peer's message never creates one (N1).
//! - A replica's creation is durable in the log before its Raft instance is built. If the engine has lost purged
//!   entries, it is rebuilt first, or the replica stays closed (E1).
//! - A restarted replica neither votes nor campaigns for `timing.lease` (N3), so `enable_leader_restore` is off.
//! - At most one replica per group is open, and it owns the group's rows in the engine (`storage::ownership`).

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::Links;
use annulus_runtime::Env;
use annulus_types::halt::PANICKED_OPENING;
use annulus_types::{GroupId, NodeId, ReplicaId};
use annulus_wal::StreamId;
use futures_util::FutureExt as _;
use openraft::{Config, Raft, SnapshotPolicy, StepDownPolicy};

use crate::error::HostError;
use crate::group::Group;
use crate::host::leadership::LeaderChanges;
use crate::host::load::Loader;
use crate::host::options::Options;
use crate::host::recovery::FROZEN;
use crate::machine::Machine;
use crate::overload::Overload;
use crate::proposal::batcher::Batcher;
use crate::proposal::batcher::queue::QueueBudget;
use crate::registry::Registry;
use crate::storage::log_store::completion;
use crate::storage::ownership;
use crate::storage::stores::Stores;
use crate::transport::client::NetworkFactory;
use crate::types::{MemberNode, Seeded};
use crate::weaken::{Weaken, Weakened};

#[derive(Clone, Debug)]
pub struct GroupSpec {
    pub group: GroupId,
    pub replica: ReplicaId,
    /// The initial members for bootstrapping a new group. If empty, the replica waits for a leader's log.
    pub initial_members: BTreeMap<ReplicaId, NodeId>,
}

/// Opens the replicas of a node and starts their tasks.
pub(super) struct Opener {
    pub(super) env: Env,
    pub(super) options: Arc<Options>,
    pub(super) stores: Stores,
    pub(super) links: Arc<Links>,
    pub(super) registry: Arc<Registry>,
    pub(super) loader: Arc<Loader>,
    pub(super) queue_budget: Arc<QueueBudget>,
    pub(super) overload: Arc<Overload>,
    pub(super) leader_changes: LeaderChanges,
    pub(super) weaken: Weakened,
}

impl Opener {
    pub(super) async fn open(
        &self,
        spec: GroupSpec,
        machine: Arc<dyn Machine>,
    ) -> Result<Arc<Group>, HostError> {
        let _one_at_a_time = self.registry.lifecycle.lock().await;
        if spec.group == GroupId::MANAGER && !self.options.own.manager_epoch().admits(spec.replica)
        {
            return Err(HostError::Deposed(spec.replica));
        }
        let stream = StreamId { group: spec.group, replica: spec.replica };
        if let Some(group) = self.registry.replica(stream) {
            // An earlier call may have opened the replica but been cancelled before bootstrapping it.
            Self::initialise(&group, &spec).await?;
            return Ok(group);
        }
        if self.stores.wal.tombstones().contains(&stream) {
            return Err(HostError::Tombstone(spec.replica));
        }
        let existed = self.stores.wal.streams().contains(&stream);
        self.check_no_conflict(stream, existed)?;
        self.check_not_frozen(stream)?;
        let campaigns = self.stores.children.claim(stream)?;
        if !existed {
            self.create_log(stream).await?;
        }
        self.stores.check_log(stream)?;
        // Building replays the committed entries. A panic in one of them must not keep the node from starting.
        let building = AssertUnwindSafe(Box::pin(self.build(stream, machine, existed, campaigns)));
        let built = building.catch_unwind().await.unwrap_or_else(|_| {
            self.registry.set_absent(stream, 0, PANICKED_OPENING);
            Err(HostError::StateLost { begins_after: 0, reason: PANICKED_OPENING.to_owned() })
        });
        // Corruption in old entries is detected only when they are read.
        let group = built.or_else(|error| self.stores.check_log(stream).and(Err(error)))?;
        self.registry.opened(&group);
        Seeded::scope(self.env.random.u64(), async { group.raft.run() }).await;
        self.spawn_replica_tasks(&group, existed);
        Self::initialise(&group, &spec).await?;
        if campaigns {
            // The ticker repeats this until there is a leader.
            let _ = group.raft.trigger().elect(true).await;
        }
        Ok(group)
    }

    async fn create_log(&self, stream: StreamId) -> Result<(), HostError> {
        // S2: a replay of the split drops the child's shards once its log exists, so they must be durable first.
        let has_base =
            ownership::owner(self.stores.engine.as_ref(), stream.group)? == Some(stream.replica);
        if has_base && !self.weaken.is(Weaken::ChildBeforeDurable) {
            self.stores.sync_engine().await?;
        }
        let (done, durable) = completion();
        self.stores.wal.create(stream, done);
        self.stores.children.remove(stream);
        Ok(durable.await?)
    }

    /// Bootstraps the group if `spec` lists initial members and the log is empty.
    async fn initialise(group: &Group, spec: &GroupSpec) -> Result<(), HostError> {
        let initialised =
            group.raft.is_initialized().await.map_err(|e| HostError::Raft(e.to_string()))?;
        if spec.initial_members.is_empty() || initialised {
            return Ok(());
        }
        let members: BTreeMap<u64, MemberNode> = spec
            .initial_members
            .iter()
            .map(|(id, node)| (id.0, MemberNode { node: *node }))
            .collect();
        let founded = group.raft.initialize(members).await;
        founded.map_err(|error| HostError::Raft(error.to_string()))
    }

    async fn build(
        &self,
        stream: StreamId,
        machine: Arc<dyn Machine>,
        existed: bool,
        campaigns: bool,
    ) -> Result<Arc<Group>, HostError> {
        let log = self.stores.wal.log(stream)?;
        if let Some((begins_after, reason)) = self.registry.absent(stream) {
            return Err(HostError::StateLost { begins_after, reason });
        }
        let state_machine =
            self.loader.load(stream, Arc::clone(&machine), existed, campaigns).await?;
        let (replica, store) = (Arc::clone(&state_machine.replica), state_machine.log.clone());
        let network = NetworkFactory {
            snapshots: Arc::clone(&self.stores.snapshots),
            links: Arc::clone(&self.links),
            replica: Arc::clone(&replica),
            streams: Arc::new(std::sync::atomic::AtomicU64::new(1)),
            weaken: self.weaken,
        };
        let config = Arc::new(self.config(stream.group, self.loader.is_quarantined(existed))?);
        let building = Raft::build(stream.replica.0, config, network, store, state_machine);
        let raft = Seeded::scope(self.env.random.u64(), building)
            .await
            .map_err(|error| HostError::Raft(error.to_string()))?;
        let queue_budget = Arc::clone(&self.queue_budget);
        let overload = Arc::clone(&self.overload);
        let batcher = Batcher::new(Arc::clone(&replica), queue_budget, overload, self.weaken);
        let batcher = Arc::new(batcher);
        let links = Arc::clone(&self.links);
        Ok(Arc::new(Group {
            env: self.env.clone(),
            replica,
            raft,
            batcher,
            links,
            log,
            machine,
            snapshots: Arc::clone(&self.stores.snapshots),
            weaken: self.weaken,
        }))
    }

    fn config(&self, group: GroupId, quarantined: bool) -> Result<Config, HostError> {
        let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        let timing = self.options.own.timing;
        let config = Config {
            cluster_name: format!("group {group}"),
            heartbeat_interval: millis(timing.heartbeat),
            // Heartbeats are never skipped, because the lease depends on their replies.
            heartbeat_min_interval: Some(0),
            election_timeout_min: millis(timing.election_min),
            election_timeout_max: millis(timing.lease),
            enable_elect: !quarantined,
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            // openraft would transfer a removed leader's leadership without revoking its lease (R1 c). The task that
            // watches for this would also wake at every append.
            removed_leader_step_down: StepDownPolicy::Never,
            max_payload_entries: 1024,
            max_append_entries: Some(4096),
            api_channel_size: Some(4096),
            notification_channel_size: Some(8192),
            // A slow engine fills this channel, and a full channel blocks the Raft core.
            state_machine_channel_size: Some(1 << 16),
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            // Only passed to the transport, which times a snapshot out by its progress instead.
            install_snapshot_timeout: 60_000,
            ..Config::default()
        };
        config.validate().map_err(|error| HostError::Raft(error.to_string()))
    }

    pub(super) async fn close_failed_replica(
        &self,
        group: GroupId,
        new_replica: ReplicaId,
        may_close_panicked: bool,
    ) -> Result<(), HostError> {
        let _one_at_a_time = self.registry.lifecycle.lock().await;
        let mut failed = self.registry.closing_of(group);
        if let Some(open) = self.registry.group(group).filter(|open| open.replica() != new_replica)
        {
            let replica = open.replica();
            let reason = open.replica.health.halted().or_else(|| open.replica.health.distrusted());
            // Its data is intact, so the caller must first check that the group can do without it.
            if open.replica.health.has_panicked() && !may_close_panicked {
                return Err(HostError::Occupied(replica));
            }
            // A replica that stops during node shutdown has not failed.
            let Some(reason) = reason.filter(|_| !self.env.tasks.is_stopping()) else {
                return Err(HostError::Occupied(replica));
            };
            self.registry.set_absent(StreamId { group, replica }, 0, &reason);
            failed.push(replica);
        }
        for replica in failed {
            if let Err(error) = Box::pin(self.registry.close(StreamId { group, replica })).await {
                tracing::warn!(%group, %replica, %error, "cannot close a failed replica yet");
                return Err(HostError::Occupied(replica));
            }
            tracing::warn!(%group, %replica, newcomer = %new_replica, "closed a failed replica for its replacement");
        }
        Ok(())
    }

    fn check_not_frozen(&self, stream: StreamId) -> Result<(), HostError> {
        let Some(frozen) = ownership::frozen(self.stores.engine.as_ref(), stream.group)? else {
            return Ok(());
        };
        if !self.stores.wal.streams().contains(&stream) {
            return Err(HostError::Occupied(frozen));
        }
        self.registry.set_absent(stream, 0, FROZEN);
        Err(HostError::StateLost { begins_after: 0, reason: FROZEN.to_owned() })
    }

    /// Checks that no other replica of the group in this data directory conflicts with `stream`.
    fn check_no_conflict(&self, stream: StreamId, existed: bool) -> Result<(), HostError> {
        if let Some(closing) = self.registry.closing_of(stream.group).into_iter().next() {
            return Err(HostError::Occupied(closing));
        }
        let open = self.registry.group(stream.group).map(|group| group.replica());
        if existed {
            return open.map_or(Ok(()), |other| Err(self.registry.mark_superseded(stream, other)));
        }
        let mut others = self.stores.wal.streams().into_iter().filter(|other| {
            let is_other = other.group == stream.group && *other != stream;
            is_other
                && self.stores.wal.damage(*other).is_none()
                && self.registry.absent(*other).is_none()
        });
        match open.or(others.next().map(|other| other.replica)) {
            Some(other) => Err(HostError::Occupied(other)),
            None => Ok(()),
        }
    }
}
