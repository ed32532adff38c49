//! Opens replicas, and closes a failed replica to make room for its replacement.
//!
//! # Invariants
//!
//! - Only [`Host::open_group`] creates or opens a replica, on a manager command, after a split or at startup. A
//!   peer's message never creates one (N1).
//! - A replica's creation is durable in the log before its Raft instance is built. If the engine has lost purged
//!   entries, it is rebuilt first, or the replica stays closed (E1).
//! - A restarted replica neither votes nor campaigns for `timing.lease` (N3).
//! - At most one replica per group is open, and it owns the group's rows in the engine (`storage::ownership`).
//! - `enable_leader_restore` is off: with an asynchronous log, a restored leader may reuse log ids for other entries.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_types::{GroupId, NodeId, ReplicaId};
use annulus_wal::{Damage, StreamId, WalError};
use futures_util::future::BoxFuture;
use openraft::{Config, Raft, SnapshotPolicy};
use tokio::sync::oneshot;

use crate::error::HostError;
use crate::group::Group;
use crate::host::Host;
use crate::lease::{LeaderLease, LeaseState, LeaseTiming};
use crate::machine::Machine;
use crate::proposal::batcher::Batcher;
use crate::replica::ReplicaState;
use crate::snapshot::rebuild::load_or_rebuild;
use crate::storage::log_store::LogStore;
use crate::storage::ownership;
use crate::storage::state_machine::{ApplyLag, StateMachine, check_version};
use crate::transport::client::NetworkFactory;
use crate::types::group_state::GroupState;
use crate::types::{MemberNode, Seeded, entry_id};
use crate::weaken::Weaken;

#[derive(Clone, Debug)]
pub struct GroupSpec {
    pub group: GroupId,
    pub replica: ReplicaId,
    /// The initial members for bootstrapping a new group. If empty, the replica waits for a leader's log.
    pub initial_members: BTreeMap<ReplicaId, NodeId>,
}

impl Host {
    /// Opens a replica, or returns it if it is already open. A new replica is made durable before it joins in. Not
    /// cancel-safe.
    ///
    /// # Errors
    /// If the replica was destroyed, belongs to a previous manager, or conflicts with another replica of its group; if
    /// its log is corrupt; or if the log, the engine or openraft fails.
    pub fn open_group(
        &self,
        spec: GroupSpec,
        machine: Arc<dyn Machine>,
    ) -> BoxFuture<'_, Result<Arc<Group>, HostError>> {
        // Boxed because an `async fn` would be compiled, with all of openraft, in each crate that awaits it.
        Box::pin(self.open_locked(spec, machine))
    }

    async fn open_locked(
        &self,
        spec: GroupSpec,
        machine: Arc<dyn Machine>,
    ) -> Result<Arc<Group>, HostError> {
        let _one_at_a_time = self.registry.lifecycle.lock().await;
        if spec.group == GroupId::MANAGER && !self.manager_epoch().admits(spec.replica) {
            return Err(HostError::Deposed(spec.replica));
        }
        let same = |group: &Arc<Group>| group.replica() == spec.replica;
        if let Some(group) = self.group(spec.group).filter(same) {
            // An earlier call may have opened the replica but been cancelled before bootstrapping it.
            Self::initialise(&group, &spec).await?;
            return Ok(group);
        }
        let stream = StreamId { group: spec.group, replica: spec.replica };
        if self.wal.tombstones().contains(&stream) {
            return Err(HostError::Tombstone(spec.replica));
        }
        let existed = self.wal.streams().contains(&stream);
        self.check_no_conflict(stream, existed)?;
        self.check_not_frozen(stream)?;
        let campaigns = self.children.claim(stream)?;
        if !existed {
            self.create_log(stream).await?;
        }
        self.check_log(stream)?;
        let built = self.build(stream, machine, existed, campaigns).await;
        // Corruption in old entries is detected only when they are read.
        let group = built.or_else(|error| self.check_log(stream).and(Err(error)))?;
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
            ownership::owner(self.engine.as_ref(), stream.group)? == Some(stream.replica);
        if has_base && !self.weaken.is(Weaken::ChildBeforeDurable) {
            self.sync_engine().await?;
        }
        let (done, durable) = oneshot::channel();
        self.wal.create(stream, Box::new(move |result| drop(done.send(result))));
        self.children.remove(stream);
        Ok(durable.await.map_err(|_| WalError::Closed)??)
    }

    /// Makes everything durable that the engine has applied.
    pub(crate) async fn sync_engine(&self) -> io::Result<()> {
        let engine = Arc::clone(&self.engine);
        self.snapshots.run(move || engine.make_durable().map_err(io::Error::other)).await
    }

    pub(super) fn check_log(&self, stream: StreamId) -> Result<(), HostError> {
        let Some(Damage { file, offset, reason }) = self.wal.damage(stream) else { return Ok(()) };
        Err(HostError::Corrupt { file, offset, reason })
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

    /// Loads a replica's state and log, after repairing whichever of them is behind.
    pub(super) async fn load(
        &self,
        stream: StreamId,
        machine: Arc<dyn Machine>,
        existed: bool,
        campaigns: bool,
    ) -> Result<StateMachine, HostError> {
        let log = self.wal.log(stream)?;
        self.claim(stream, existed, &machine).await?;
        let loaded =
            Box::pin(load_or_rebuild(&self.snapshots, &self.engine, stream, &log, &machine)).await;
        if let Err(HostError::StateLost { begins_after, reason }) = &loaded {
            self.registry.set_absent(stream, *begins_after, reason);
        }
        let state = loaded?;
        check_version(state.machine_version, self.options.own.capabilities.machine_version)?;
        if !self.weaken.is(Weaken::KeepLogBelowApplied) {
            self.reset_log_if_behind(stream, &log, &state, &machine, existed).await?;
        }
        let timing = self.options.own.timing;
        let lease_timing = LeaseTiming { promise: timing.lease, silence: timing.lease * 2 };
        let lease = LeaderLease::new(LeaseState::new(stream.replica, lease_timing, self.weaken));
        let quarantined = self.is_quarantined(existed);
        let mut replica = ReplicaState::new(
            stream.group,
            stream.replica,
            self.env.clock.clone(),
            lease,
            timing.lease,
            quarantined,
        );
        replica.campaigns_first = campaigns;
        let replica = Arc::new(replica.with_meter(Arc::clone(&self.meter)));
        let base = state
            .membership
            .log_id()
            .as_ref()
            .map(|id| (id.index, state.membership.membership().clone()));
        let store = LogStore::open(log, Arc::clone(&replica), base)?;
        if state.is_upgraded() {
            // Mark the log as upgraded. It already is, unless the engine's state came from another log.
            store.upgrade_version().await?;
        }
        let (engine, snapshots) = (Arc::clone(&self.engine), Arc::clone(&self.snapshots));
        let children = Arc::clone(&self.children);
        let mut state_machine =
            StateMachine::open(replica, engine, machine, store, snapshots, children)?;
        state_machine.newest = self.options.own.capabilities.machine_version;
        state_machine.long_work.clone_from(&self.long_work);
        state_machine.max_backlog_bytes = self.options.backlog_bytes;
        state_machine.lag = ApplyLag::of(self.options.slow_apply, &self.env.random);
        Ok(state_machine)
    }

    async fn build(
        &self,
        stream: StreamId,
        machine: Arc<dyn Machine>,
        existed: bool,
        campaigns: bool,
    ) -> Result<Arc<Group>, HostError> {
        let log = self.wal.log(stream)?;
        if let Some((begins_after, reason)) = self.registry.absent(stream) {
            return Err(HostError::StateLost { begins_after, reason });
        }
        let state_machine = self.load(stream, Arc::clone(&machine), existed, campaigns).await?;
        let (replica, store) = (Arc::clone(&state_machine.replica), state_machine.log.clone());
        let network = NetworkFactory {
            snapshots: Arc::clone(&self.snapshots),
            links: Arc::clone(&self.links),
            replica: Arc::clone(&replica),
            streams: Arc::new(std::sync::atomic::AtomicU64::new(1)),
            weaken: self.weaken,
        };
        let config = Arc::new(self.config(stream.group, self.is_quarantined(existed))?);
        let building = Raft::build(stream.replica.0, config, network, store, state_machine);
        let raft = Seeded::scope(self.env.random.u64(), building)
            .await
            .map_err(|error| HostError::Raft(error.to_string()))?;
        let queue_budget = Arc::clone(&self.queue_budget);
        let batcher =
            Batcher::new(self.env.clone(), Arc::clone(&replica), queue_budget, self.weaken);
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
            snapshots: Arc::clone(&self.snapshots),
            weaken: self.weaken,
        }))
    }

    /// Resets the log to start after the applied entry if the log ends before that entry or disagrees with it. This can
    /// happen because openraft applies committed entries before the local flush (L7).
    async fn reset_log_if_behind(
        &self,
        stream: StreamId,
        log: &annulus_wal::GroupLog,
        state: &GroupState,
        machine: &Arc<dyn Machine>,
        existed: bool,
    ) -> Result<(), HostError> {
        let Some(applied) = state.applied.as_ref().map(entry_id) else { return Ok(()) };
        if log.id_at(applied.index) == Some(applied) {
            return Ok(());
        }
        // After the reset only the engine has these entries, so it must be durable first.
        if !self.weaken.is(Weaken::ResetBeforeDurable) {
            // A new replica's base state was synced before its log was created.
            if existed {
                self.sync_engine().await?;
            }
            if !self.engine.is_crash_safe() {
                Box::pin(self.checkpoint_before_reset(stream, state, machine)).await?;
            }
        }
        let (done, durable) = oneshot::channel();
        log.reset(applied, Box::new(move |result| drop(done.send(result))));
        durable.await.map_err(|_| WalError::Closed)??;
        Ok(())
    }

    fn is_quarantined(&self, existed: bool) -> bool {
        existed && !self.weaken.is(Weaken::NoQuarantine)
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
            enable_leader_restore: Some(self.weaken.is(Weaken::LeaderRestore)),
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

    /// Closes the group's halted or corrupt replica so that `new_replica` can replace it. The old replica is reported
    /// as unavailable from then on. Does nothing if no other replica is open. Not cancel-safe.
    ///
    /// # Errors
    /// `Occupied` if the open replica is healthy, or if it does not stop in time; retry in that case.
    pub async fn close_failed_replica(
        &self,
        group: GroupId,
        new_replica: ReplicaId,
    ) -> Result<(), HostError> {
        let _one_at_a_time = self.registry.lifecycle.lock().await;
        let mut failed = self.registry.closing_of(group);
        if let Some(open) = self.group(group).filter(|open| open.replica() != new_replica) {
            let replica = open.replica();
            let reason = open.replica.health.halted().or_else(|| open.replica.health.distrusted());
            // A replica that stops during node shutdown has not failed.
            let Some(reason) = reason.filter(|_| !self.env.tasks.is_stopping()) else {
                return Err(HostError::Occupied(replica));
            };
            self.registry.set_absent(StreamId { group, replica }, 0, &reason);
            failed.push(replica);
        }
        for replica in failed {
            if let Err(error) = Box::pin(self.close(StreamId { group, replica })).await {
                tracing::warn!(%group, %replica, %error, "cannot close a failed replica yet");
                return Err(HostError::Occupied(replica));
            }
            tracing::warn!(%group, %replica, newcomer = %new_replica, "closed a failed replica for its replacement");
        }
        Ok(())
    }

    /// Checks that no other replica of the group in this data directory conflicts with `stream`.
    pub(crate) fn check_no_conflict(
        &self,
        stream: StreamId,
        existed: bool,
    ) -> Result<(), HostError> {
        if let Some(closing) = self.registry.closing_of(stream.group).into_iter().next() {
            return Err(HostError::Occupied(closing));
        }
        let open = self.group(stream.group).map(|group| group.replica());
        if existed {
            return open.map_or(Ok(()), |other| Err(self.mark_superseded(stream, other)));
        }
        let mut others = self.wal.streams().into_iter().filter(|other| {
            let is_other = other.group == stream.group && *other != stream;
            is_other && self.wal.damage(*other).is_none() && self.registry.absent(*other).is_none()
        });
        match open.or(others.next().map(|other| other.replica)) {
            Some(other) => Err(HostError::Occupied(other)),
            None => Ok(()),
        }
    }

    /// Records that an older replica can never be opened again, because `other` has replaced it.
    fn mark_superseded(&self, stream: StreamId, other: ReplicaId) -> HostError {
        let reason = format!("replaced by replica {other} of the same group");
        self.registry.set_absent(stream, 0, &reason);
        HostError::StateLost { begins_after: 0, reason }
    }

    /// Makes `stream` the owner of its group's engine rows. A new replica starts empty, unless it has a base state.
    pub(crate) async fn claim(
        &self,
        stream: StreamId,
        existed: bool,
        machine: &Arc<dyn Machine>,
    ) -> Result<(), HostError> {
        let StreamId { group, replica } = stream;
        if self.weaken.is(Weaken::KeepOldRows) {
            return Ok(());
        }
        match ownership::owner(self.engine.as_ref(), group)? {
            Some(found) if found == replica => return Ok(()),
            Some(other) if existed => return Err(self.mark_superseded(stream, other)),
            _ => {}
        }
        let (engine, machine) = (Arc::clone(&self.engine), Arc::clone(machine));
        let claim = move || -> io::Result<()> {
            let mut batch = annulus_engine::Batch::default();
            if !existed {
                machine.destroy(&mut batch);
                ownership::clear(engine.as_ref(), group, &mut batch).map_err(io::Error::other)?;
            }
            batch.put(ownership::owner_key(group), replica.0.to_be_bytes().to_vec());
            engine.apply(batch).map_err(io::Error::other)
        };
        self.snapshots.run(claim).await?;
        Ok(())
    }
}
