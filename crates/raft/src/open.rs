//! How a replica is opened, and how one that failed gives way to it.
//!
//! # Invariants
//!
//! - A replica exists here only because [`Host::open_group`] was called for it: by a command of the
//!   manager, or because the folder held it at the start. A peer's message never creates one (N1).
//! - The birth of a replica is durable in the log before its Raft is built, and an engine that lost
//!   what the log no longer holds is refilled, or the replica stays closed (E1).
//! - A replica that the folder held starts without elections and in quarantine for one lease (N3).
//! - Of a group one replica at a time is open, and the engine's rows of it are that one's (`remains`).
//! - `enable_leader_restore` is off: with an asynchronous log a restored leader may reuse log ids for other
//!   entries.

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
use crate::gate::{Core, Gate, Lease};
use crate::group::Group;
use crate::host::Host;
use crate::log_store::LogStore;
use crate::machine::Machine;
use crate::network::NetworkFactory;
use crate::packer::Packer;
use crate::remains;
use crate::replica::ReplicaState;
use crate::snapshot::refill::load_or_refill;
use crate::state::GroupState;
use crate::state_machine::{Lag, StateMachine, check_version};
use crate::types::{Seat, Seeded, entry_id};
use crate::weaken::Weaken;

/// A replica to be opened.
#[derive(Clone, Debug)]
pub struct GroupSpec {
    /// The group.
    pub group: GroupId,
    /// This node's replica.
    pub replica: ReplicaId,
    /// The members of a group that has no log yet; empty to wait for a leader's log.
    pub found: BTreeMap<ReplicaId, NodeId>,
}

impl Host {
    /// Opens a replica; one that is open already is returned as it is. A new one's birth is durable
    /// before it takes part in anything. Not cancel-safe: run it to its end.
    ///
    /// # Errors
    /// When the replica was destroyed, another of its group has its place, or it is of a former manager;
    /// when its log is damaged, or log, engine or openraft refuse.
    pub fn open_group(
        &self,
        spec: GroupSpec,
        machine: Arc<dyn Machine>,
    ) -> BoxFuture<'_, Result<Arc<Group>, HostError>> {
        // An `async fn` is compiled in the package that awaits it, here with all of openraft.
        Box::pin(self.open_in_turn(spec, machine))
    }

    async fn open_in_turn(
        &self,
        spec: GroupSpec,
        machine: Arc<dyn Machine>,
    ) -> Result<Arc<Group>, HostError> {
        let _one_at_a_time = self.roster.turn.lock().await;
        if spec.group == GroupId::MANAGER && !self.reign().admits(spec.replica) {
            return Err(HostError::Deposed(spec.replica));
        }
        let same = |group: &Arc<Group>| group.replica() == spec.replica;
        if let Some(group) = self.group(spec.group).filter(same) {
            // An earlier opening may have been cut off before this.
            Self::initialise(&group, &spec).await?;
            return Ok(group);
        }
        let stream = StreamId { group: spec.group, replica: spec.replica };
        if self.wal.tombstones().contains(&stream) {
            return Err(HostError::Tombstone(spec.replica));
        }
        let held = self.wal.streams().contains(&stream);
        self.make_way(stream, held)?;
        if !held {
            let (done, durable) = oneshot::channel();
            self.wal.create(stream, Box::new(move |result| drop(done.send(result))));
            durable.await.map_err(|_| WalError::Closed)??;
        }
        self.check_log(stream)?;
        let built = self.build(&spec, machine, held).await;
        // Old entries are checked only when they are read.
        let group = built.or_else(|error| self.check_log(stream).and(Err(error)))?;
        self.roster.opened(&group);
        Seeded::scope(self.env.random.u64(), async { group.raft.run() }).await;
        self.tend(&group, held);
        Self::initialise(&group, &spec).await?;
        Ok(group)
    }

    fn check_log(&self, stream: StreamId) -> Result<(), HostError> {
        let Some(Damage { file, offset, reason }) = self.wal.damage(stream) else { return Ok(()) };
        Err(HostError::Damaged { file, offset, reason })
    }

    /// Founds a group that has no log yet, if this replica is told to.
    async fn initialise(group: &Group, spec: &GroupSpec) -> Result<(), HostError> {
        let initialised =
            group.raft.is_initialized().await.map_err(|e| HostError::Raft(e.to_string()))?;
        if spec.found.is_empty() || initialised {
            return Ok(());
        }
        let members: BTreeMap<u64, Seat> =
            spec.found.iter().map(|(id, node)| (id.0, Seat { node: *node })).collect();
        let founded = group.raft.initialize(members).await;
        founded.map_err(|error| HostError::Raft(error.to_string()))
    }

    async fn build(
        &self,
        spec: &GroupSpec,
        machine: Arc<dyn Machine>,
        held: bool,
    ) -> Result<Arc<Group>, HostError> {
        let stream = StreamId { group: spec.group, replica: spec.replica };
        let log = self.wal.log(stream)?;
        if let Some((begins_after, reason)) = self.roster.absent(stream) {
            return Err(HostError::NeedsRefill { begins_after, reason });
        }
        self.claim(stream, held, &machine).await?;
        let loaded =
            Box::pin(load_or_refill(&self.snapshots, &self.engine, stream, &log, &machine)).await;
        if let Err(HostError::NeedsRefill { begins_after, reason }) = &loaded {
            self.roster.set_absent(stream, *begins_after, reason);
        }
        let state = loaded?;
        check_version(state.machine_version, self.options.own.abilities.machine_version)?;
        if !self.weaken.is(Weaken::KeepLogBelowApplied) {
            self.begin_after_applied(stream, &log, &state, &machine).await?;
        }
        let timing = self.options.own.timing;
        let lease = Lease { lease: timing.lease, silence: timing.lease * 2 };
        let gate = Gate::new(Core::new(spec.replica, lease, self.weaken));
        let quarantined = held && !self.weaken.is(Weaken::NoQuarantine);
        let replica = ReplicaState::new(
            spec.group,
            spec.replica,
            self.env.clock.clone(),
            gate,
            timing.lease,
            quarantined,
        );
        let replica = Arc::new(replica.with_meter(Arc::clone(&self.meter)));
        let base = state
            .membership
            .log_id()
            .as_ref()
            .map(|id| (id.index, state.membership.membership().clone()));
        let store = LogStore::open(log.clone(), Arc::clone(&replica), base)?;
        if state.is_raised() {
            // It was, unless the log is not the one that the state was made with.
            store.raise_version().await?;
        }
        let (engine, snapshots) = (Arc::clone(&self.engine), Arc::clone(&self.snapshots));
        let (own, applying) = (Arc::clone(&replica), Arc::clone(&machine));
        let mut state_machine =
            StateMachine::open(own, engine, applying, store.clone(), snapshots)?;
        state_machine.newest = self.options.own.abilities.machine_version;
        state_machine.long_work.clone_from(&self.long_work);
        state_machine.backlog_most = self.options.backlog_bytes;
        state_machine.lag = Lag::of(self.options.slow_apply, &self.env.random);
        let network = NetworkFactory {
            snapshots: Arc::clone(&self.snapshots),
            links: Arc::clone(&self.links),
            replica: Arc::clone(&replica),
            streams: Arc::new(std::sync::atomic::AtomicU64::new(1)),
        };
        let config = Arc::new(self.config(spec.group, quarantined)?);
        let building = Raft::build(spec.replica.0, config, network, store, state_machine);
        let raft = Seeded::scope(self.env.random.u64(), building)
            .await
            .map_err(|error| HostError::Raft(error.to_string()))?;
        let room = Arc::clone(&self.room);
        let packer = Packer::new(self.env.clone(), Arc::clone(&replica), room, self.weaken);
        let packer = Arc::new(packer);
        let links = Arc::clone(&self.links);
        Ok(Arc::new(Group {
            env: self.env.clone(),
            replica,
            raft,
            packer,
            links,
            log,
            machine,
            weaken: self.weaken,
        }))
    }

    /// L7: openraft applies what is committed, also before the local flush. A log that ends below
    /// the engine, or holds another entry at that index, begins after what the engine holds.
    async fn begin_after_applied(
        &self,
        stream: StreamId,
        log: &annulus_wal::GroupLog,
        state: &GroupState,
        machine: &Arc<dyn Machine>,
    ) -> Result<(), HostError> {
        let Some(applied) = state.applied.as_ref().map(entry_id) else { return Ok(()) };
        if log.id_at(applied.index) == Some(applied) {
            return Ok(());
        }
        // From the reset on only the engine has these entries: a power cut must not take them.
        if !self.weaken.is(Weaken::ResetBeforeDurable) {
            let engine = Arc::clone(&self.engine);
            let sync = move || engine.make_durable().map_err(std::io::Error::other);
            self.snapshots.run(sync).await?;
            if !self.engine.keeps_what_is_durable() {
                Box::pin(self.checkpoint_before_reset(stream, state, machine)).await?;
            }
        }
        let (done, durable) = oneshot::channel();
        log.reset(applied, Box::new(move |result| drop(done.send(result))));
        durable.await.map_err(|_| WalError::Closed)??;
        Ok(())
    }

    fn config(&self, group: GroupId, quarantined: bool) -> Result<Config, HostError> {
        let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        let timing = self.options.own.timing;
        let config = Config {
            cluster_name: format!("group {group}"),
            heartbeat_interval: millis(timing.heartbeat),
            // Never skipped: the answers are the gate.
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
            // When it is full the core answers nobody, and an engine that waits for its disk fills it.
            state_machine_channel_size: Some(1 << 16),
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            install_snapshot_timeout: 60_000,
            ..Config::default()
        };
        config.validate().map_err(|error| HostError::Raft(error.to_string()))
    }

    /// Closes the replica of a group that is open here and halted or not trusted, so that `newcomer` can
    /// take its place. It is reported as absent from then on. Nothing is done when none is open, or the
    /// newcomer itself. Run it to its end.
    ///
    /// # Errors
    /// `Occupied` when the open replica is sound, or its parts do not end: then it is tried again.
    pub async fn make_room(&self, group: GroupId, newcomer: ReplicaId) -> Result<(), HostError> {
        let _one_at_a_time = self.roster.turn.lock().await;
        let mut failed = self.roster.ending_of(group);
        if let Some(open) = self.group(group).filter(|open| open.replica() != newcomer) {
            let replica = open.replica();
            let reason = open.replica.health.halted().or_else(|| open.replica.health.distrusted());
            // What stops with its node is not broken.
            let Some(reason) = reason.filter(|_| !self.env.tasks.is_stopping()) else {
                return Err(HostError::Occupied(replica));
            };
            self.roster.set_absent(StreamId { group, replica }, 0, &reason);
            failed.push(replica);
        }
        for replica in failed {
            if let Err(error) = Box::pin(self.close(StreamId { group, replica })).await {
                tracing::warn!(%group, %replica, %error, "a replica does not give way yet");
                return Err(HostError::Occupied(replica));
            }
            tracing::warn!(%group, %replica, %newcomer, "a failed replica gives way");
        }
        Ok(())
    }

    /// Whether a replica may be opened beside the others of its group that this folder holds.
    pub(crate) fn make_way(&self, stream: StreamId, held: bool) -> Result<(), HostError> {
        if let Some(ending) = self.roster.ending_of(stream.group).into_iter().next() {
            return Err(HostError::Occupied(ending));
        }
        let open = self.group(stream.group).map(|group| group.replica());
        if held {
            return open.map_or(Ok(()), |other| Err(self.given_way(stream, other)));
        }
        let mut others = self.wal.streams().into_iter().filter(|other| {
            let is_other = other.group == stream.group && *other != stream;
            is_other && self.wal.damage(*other).is_none() && self.roster.absent(*other).is_none()
        });
        match open.or(others.next().map(|other| other.replica)) {
            Some(other) => Err(HostError::Occupied(other)),
            None => Ok(()),
        }
    }

    /// An older replica stays closed for good, because another took its place.
    fn given_way(&self, stream: StreamId, other: ReplicaId) -> HostError {
        let reason = format!("replica {other} of the group has taken its place");
        self.roster.set_absent(stream, 0, &reason);
        HostError::NeedsRefill { begins_after: 0, reason }
    }

    /// Makes what the engine holds of a group the replica's own: all of it if it is held, nothing if it is
    /// new.
    pub(crate) async fn claim(
        &self,
        stream: StreamId,
        held: bool,
        machine: &Arc<dyn Machine>,
    ) -> Result<(), HostError> {
        let StreamId { group, replica } = stream;
        if self.weaken.is(Weaken::KeepRemains) {
            return Ok(());
        }
        match remains::owner(self.engine.as_ref(), group)? {
            Some(found) if held && found == replica => return Ok(()),
            Some(other) if held => return Err(self.given_way(stream, other)),
            _ => {}
        }
        let (engine, machine) = (Arc::clone(&self.engine), Arc::clone(machine));
        let claim = move || -> io::Result<()> {
            let mut batch = annulus_engine::Batch::default();
            if !held {
                machine.destroy(&mut batch);
                remains::clear(engine.as_ref(), group, &mut batch).map_err(io::Error::other)?;
            }
            batch.put(remains::owner_key(group), replica.0.to_be_bytes().to_vec());
            engine.apply(batch).map_err(io::Error::other)
        };
        self.snapshots.run(claim).await?;
        Ok(())
    }
}
