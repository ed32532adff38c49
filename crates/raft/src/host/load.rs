//! Loads a replica's state machine from the engine and the log, to open the replica or to recover its data.
//!
//! Either may be behind after a crash. An engine that has lost purged entries is rebuilt from the retained snapshot
//! (E1), and a log that ends before the applied entry is reset (L7).

use std::io;
use std::sync::Arc;

use annulus_runtime::Env;
use annulus_wal::StreamId;

use crate::error::HostError;
use crate::host::checkpointer::checkpoint_before_reset;
use crate::host::options::Options;
use crate::lease::{LeaderLease, LeaseState, LeaseTiming};
use crate::machine::Machine;
use crate::metrics::traffic::Meter;
use crate::registry::Registry;
use crate::replica::{Patience, ReplicaState};
use crate::snapshot::rebuild::load_or_rebuild;
use crate::storage::log_store::{LogStore, completion};
use crate::storage::long_work::LongWork;
use crate::storage::ownership;
use crate::storage::state_machine::{ApplyLag, StateMachine, check_version};
use crate::storage::stores::Stores;
use crate::types::entry_id;
use crate::types::group_state::GroupState;
use crate::weaken::{Weaken, Weakened};

/// Builds state machines. Callers hold the lifecycle lock of the registry.
pub(super) struct Loader {
    pub(super) env: Env,
    pub(super) options: Arc<Options>,
    pub(super) stores: Stores,
    pub(super) registry: Arc<Registry>,
    pub(super) long_work: Option<Arc<LongWork>>,
    pub(super) meter: Arc<Meter>,
    pub(super) patience: Patience,
    pub(super) weaken: Weakened,
}

impl Loader {
    /// Loads a replica's state and log, after repairing whichever of them is behind.
    pub(super) async fn load(
        &self,
        stream: StreamId,
        machine: Arc<dyn Machine>,
        existed: bool,
        campaigns: bool,
    ) -> Result<StateMachine, HostError> {
        let log = self.stores.wal.log(stream)?;
        self.claim(stream, existed, &machine).await?;
        let loaded = Box::pin(load_or_rebuild(
            &self.stores.snapshots,
            &self.stores.engine,
            stream,
            &log,
            &machine,
        ))
        .await;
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
        replica.patience = self.patience.clone();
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
        let (engine, snapshots) =
            (Arc::clone(&self.stores.engine), Arc::clone(&self.stores.snapshots));
        let children = Arc::clone(&self.stores.children);
        let mut state_machine =
            StateMachine::open(replica, engine, machine, store, snapshots, children)?;
        state_machine.newest = self.options.own.capabilities.machine_version;
        state_machine.long_work.clone_from(&self.long_work);
        state_machine.max_backlog_bytes = self.options.backlog_bytes;
        state_machine.lag = ApplyLag::of(self.options.slow_apply, &self.env.random);
        Ok(state_machine)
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
                self.stores.sync_engine().await?;
            }
            if !self.stores.engine.is_crash_safe() {
                Box::pin(checkpoint_before_reset(&self.stores, stream, state, machine)).await?;
            }
        }
        let (done, durable) = completion();
        log.reset(applied, done);
        durable.await?;
        Ok(())
    }

    pub(super) fn is_quarantined(&self, existed: bool) -> bool {
        existed && !self.weaken.is(Weaken::NoQuarantine)
    }

    /// Makes `stream` the owner of its group's engine rows. A new replica starts empty, unless it has a base state.
    async fn claim(
        &self,
        stream: StreamId,
        existed: bool,
        machine: &Arc<dyn Machine>,
    ) -> Result<(), HostError> {
        let StreamId { group, replica } = stream;
        if self.weaken.is(Weaken::KeepOldRows) {
            return Ok(());
        }
        match ownership::owner(self.stores.engine.as_ref(), group)? {
            Some(found) if found == replica => return Ok(()),
            Some(other) if existed => return Err(self.registry.mark_superseded(stream, other)),
            _ => {}
        }
        let (engine, machine) = (Arc::clone(&self.stores.engine), Arc::clone(machine));
        let claim = move || -> io::Result<()> {
            let mut batch = annulus_engine::Batch::default();
            if !existed {
                machine.destroy(&mut batch);
                ownership::clear(engine.as_ref(), group, &mut batch).map_err(io::Error::other)?;
            }
            batch.put(ownership::owner_key(group), replica.0.to_be_bytes().to_vec());
            engine.apply(batch).map_err(io::Error::other)
        };
        self.stores.snapshots.run(claim).await?;
        Ok(())
    }
}
