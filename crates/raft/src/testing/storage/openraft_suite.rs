//! Runs openraft's storage test suite, each case on a fresh log store and state machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_engine::{Engine, MemoryEngine};
use annulus_runtime::{Blocking, Clock, Disk, OnEnd, Random, Tasks};
use annulus_simulated::SimDisk;
use annulus_types::{GroupId, ReplicaId};
use annulus_wal::{StreamId, Wal};
use openraft::StorageError;
use openraft::testing::log::StoreBuilder;
use tokio::sync::oneshot;

use crate::lease::{LeaderLease, LeaseState, LeaseTiming};
use crate::replica::ReplicaState;
use crate::snapshot::store::SnapshotStore;
use crate::storage::children::Children;
use crate::storage::log_store::LogStore;
use crate::storage::state_machine::StateMachine;
use crate::testing::support::disk::{DiskSwitch, drive};
use crate::testing::support::registers::Registers;
use crate::types::TypeConfig;
use crate::weaken::Weakened;

type Suite = openraft::testing::log::Suite<TypeConfig, LogStore, StateMachine, Stores, ()>;

/// Creates replicas that share one log, as on a node.
pub(crate) struct Stores {
    pub(crate) disk: SimDisk,
    clock: Clock,
    wal: Wal,
    snapshots: Arc<SnapshotStore>,
    next_group: AtomicU64,
    /// Runs the log's writer.
    _tasks: Tasks,
}

impl Stores {
    pub(crate) fn new() -> Self {
        let random = Random::seeded(74);
        let sim_disk = SimDisk::new(random.clone());
        let disk: Arc<dyn Disk> = Arc::new(sim_disk.clone());
        let disk_of_snapshots = Arc::clone(&disk);
        let snapshots =
            SnapshotStore::open(disk_of_snapshots, "/snapshots".into(), Blocking::Inline, 0, true);
        let options = annulus_wal::Options { segment_bytes: 256 << 10, ..Default::default() };
        let (wal, writer) =
            Wal::open(disk, std::path::Path::new("/log"), options, move || random.u64())
                .expect("a log opens");
        let tasks = Tasks::new();
        let driven = drive(writer, wal.clone(), Arc::new(DiskSwitch::default()));
        tasks.spawn("log writer", OnEnd::Ignore, driven);
        let clock = Clock::simulated(1000, 0);
        let next_group = AtomicU64::new(1);
        Self { disk: sim_disk, clock, wal, snapshots, next_group, _tasks: tasks }
    }

    pub(crate) async fn store(&self) -> (LogStore, StateMachine) {
        let group = GroupId(self.next_group.fetch_add(1, Ordering::Relaxed));
        let replica = ReplicaId(0);
        let stream = StreamId { group, replica };
        let (done, created) = oneshot::channel();
        self.wal.create(stream, Box::new(move |result| drop(done.send(result))));
        created.await.expect("the log writer is running").expect("a new replica");
        let promise = Duration::from_millis(600);
        let lease_state = LeaseState::new(
            replica,
            LeaseTiming { promise, silence: promise * 2 },
            Weakened::default(),
        );
        let clock = self.clock.clone();
        let state =
            ReplicaState::new(group, replica, clock, LeaderLease::new(lease_state), promise, false);
        let state = Arc::new(state);
        let log = self.wal.log(stream).expect("the replica exists");
        let log = LogStore::open(log, Arc::clone(&state), None).expect("an empty log");
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let registers = Arc::new(Registers(Arc::clone(&engine)));
        let snapshots = Arc::clone(&self.snapshots);
        let children = Children::open(Arc::clone(&engine), self.wal.clone(), Weakened::default());
        let children = Arc::new(children.expect("an empty engine"));
        let machine =
            StateMachine::open(state, engine, registers, log.clone(), snapshots, children);
        (log, machine.expect("an empty engine"))
    }
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine> for Stores {
    async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError<TypeConfig>> {
        let (log, machine) = self.store().await;
        Ok(((), log, machine))
    }
}

macro_rules! run_cases {
    ($stores:ident: $($case:ident),* $(,)?) => {$(
        let (log, machine) = $stores.store().await;
        Box::pin(Suite::$case(log, machine)).await.expect(stringify!($case));
    )*};
}

#[tokio::test(start_paused = true)]
async fn log_store_passes_the_openraft_test_suite() {
    let stores = Stores::new();
    run_cases!(stores:
        save_vote,
        get_log_entries,
        limited_get_log_entries,
        leader_bounded_stream,
        entries_stream,
        try_get_log_entry,
        log_reader_reads_new_entries,
        initial_logs,
        get_log_state,
        get_log_id,
        last_id_in_log,
        purge_logs_upto_0,
        purge_logs_upto_5,
        purge_logs_upto_20,
        delete_logs_after_11,
        delete_logs_after_5,
        delete_logs_after_0,
        delete_logs_after_none,
        append_to_log,
    );
}

#[tokio::test(start_paused = true)]
async fn state_machine_passes_the_openraft_test_suite() {
    let stores = Stores::new();
    run_cases!(stores: last_applied_state, apply_single, apply_multiple, snapshot_meta_optional);
}

#[tokio::test(start_paused = true)]
async fn log_store_and_state_machine_together_pass_the_openraft_test_suite() {
    let stores = Stores::new();
    run_cases!(stores:
        last_membership_in_log_initial,
        last_membership_in_log,
        last_membership_in_log_multi_step,
        get_membership_initial,
        get_membership_from_log_and_empty_sm,
        get_membership_from_empty_log_and_sm,
        get_membership_from_log_le_sm_last_applied,
        get_membership_from_log_gt_sm_last_applied_1,
        get_membership_from_log_gt_sm_last_applied_2,
        get_initial_state_without_init,
        get_initial_state_with_state,
        get_initial_state_last_log_gt_sm,
        get_initial_state_inverted_log_order,
        get_initial_state_conflict_at_same_index,
    );
}

#[tokio::test(start_paused = true)]
async fn snapshot_transfer_passes_the_openraft_test_suite() {
    let stores = Stores::new();
    Box::pin(Suite::transfer_snapshot(&stores)).await.expect("transfer_snapshot");
}

/// When a log lacks its first entries, as after a reset (L7), openraft asks the state machine for snapshot metadata.
#[tokio::test(start_paused = true)]
async fn purged_log_passes_the_openraft_test_suite() {
    let stores = Stores::new();
    run_cases!(stores:
        get_initial_state_membership_from_empty_log_and_sm,
        get_initial_state_membership_from_sm_inlog_is_smaller,
        get_initial_state_membership_from_log_insm_is_smaller,
        get_initial_state_last_log_lt_sm,
        get_initial_state_last_log_lt_sm_past_snapshot,
        get_initial_state_sm_lt_purged,
        get_initial_state_log_ids,
        get_initial_state_re_apply_committed,
        snapshot_meta,
    );
}
