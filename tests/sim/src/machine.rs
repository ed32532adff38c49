//! A simulated machine: a persistent disk and at most one process at a time.
//!
//! A machine is *in service* when it may run a process. It is out of service before it joins and while it is being
//! wiped. A wiped machine restarts with a new data directory, and so with a new incarnation (N1).
//!
//! Invariants: only a machine in service boots, and [`Machine::process`] is the current process. `world` removes a
//! process and disconnects its disk and network in one simulation step, so its remaining tasks have no effect.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_engine::Engine;
use annulus_runtime::Random;
use annulus_simulated::SimDisk;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::EngineDisk;
use crate::plan::{MachinePlan, SMALL_DISK_BYTES};
use crate::process::Process;

/// The size and free space of a disk that is not full.
const LARGE_DISK_BYTES: u64 = 1 << 40;
/// With less free space than this, a write may fail before the node notices the shortage.
const EXHAUSTED_BYTES: u64 = 1 << 20;
/// How long a node may take to stop after a write has failed for lack of space.
const STOP_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct Machine {
    pub(crate) plan: MachinePlan,
    pub(crate) disk: SimDisk,
    pub(crate) engine: EngineDisk,
    random: Random,
    slot: Mutex<Slot>,
    /// Extra log latency injected by a fault.
    stall_ms: AtomicU64,
    /// Extra log latency during an overload, which the end of another fault must not clear.
    backlog_ms: AtomicU64,
    /// Whether the log's next sync will fail.
    sync_fails: AtomicBool,
    is_hung: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Boot {
    /// The machine's boot count.
    pub(crate) count: u64,
    /// How many times the data directory has been wiped.
    pub(crate) wipes: u64,
}

#[derive(Default)]
struct Slot {
    process: Option<Arc<Process>>,
    is_in_service: bool,
    boots: u64,
    wipes: u64,
    /// An injected fault is about to kill the process, so stopping early is not a violation.
    is_doomed: bool,
    /// Until then, a lack of space may stop the process or keep it from starting.
    exhausted_until: Option<Instant>,
}

impl Machine {
    pub(crate) fn new(plan: MachinePlan, random: &Random) -> Self {
        let disk = SimDisk::new(Random::seeded(random.u64()));
        let engine = EngineDisk::new(Random::seeded(random.u64()), plan.bug);
        let random = Random::seeded(random.u64());
        Self {
            plan,
            disk,
            engine,
            random,
            slot: Mutex::default(),
            stall_ms: AtomicU64::new(0),
            backlog_ms: AtomicU64::new(0),
            sync_fails: AtomicBool::new(false),
            is_hung: AtomicBool::new(false),
        }
    }

    /// Simulates a process kill. Data written to the disk survives.
    pub(crate) fn kill(&self) {
        self.disk.kill();
        self.engine.kill();
    }

    /// Simulates a power failure. Unsynced data may be lost.
    pub(crate) fn crash(&self) {
        self.disk.crash();
        self.engine.crash();
    }

    /// Opens the persistent engine for the next process. `None` if this machine's engine starts empty on every boot.
    pub(crate) fn open_engine(&self) -> Option<Arc<dyn Engine>> {
        self.plan.keeps_engine.then(|| self.engine.open())
    }

    /// Returns an independent random number generator derived from the machine's.
    pub(crate) fn sequence(&self) -> Random {
        Random::seeded(self.random.u64())
    }

    pub(crate) fn process(&self) -> Option<Arc<Process>> {
        self.slot.lock().process.clone()
    }

    pub(crate) fn is_in_service(&self) -> bool {
        self.slot.lock().is_in_service
    }

    pub(crate) fn set_in_service(&self, is_in_service: bool) {
        self.slot.lock().is_in_service = is_in_service;
    }

    /// Switches to an empty data directory from the next boot on.
    pub(crate) fn wipe(&self) {
        self.slot.lock().wipes += 1;
        self.engine.wipe();
    }

    /// Begins starting a process. Returns `None` if one is already running or the machine is out of service.
    pub(crate) fn begin_boot(&self) -> Option<Boot> {
        let mut slot = self.slot.lock();
        if slot.process.is_some() || !slot.is_in_service {
            return None;
        }
        slot.boots += 1;
        // A pending sync failure was meant for the previous process.
        self.sync_fails.store(false, Ordering::Relaxed);
        let Slot { boots: count, wipes, .. } = *slot;
        Some(Boot { count, wipes })
    }

    /// Makes `process` the current one. Must be called in the same simulation step as [`Machine::begin_boot`].
    pub(crate) fn run(&self, process: Arc<Process>) {
        let mut slot = self.slot.lock();
        slot.is_doomed = false;
        slot.process = Some(process);
    }

    /// Removes and returns the current process. With `only`, does so only if that process is the current one.
    pub(crate) fn take(&self, only: Option<&Arc<Process>>) -> Option<Arc<Process>> {
        let mut slot = self.slot.lock();
        let is_target = match (&slot.process, only) {
            (Some(running), Some(only)) => Arc::ptr_eq(running, only),
            (running, None) => running.is_some(),
            (None, Some(_)) => false,
        };
        if is_target { slot.process.take() } else { None }
    }

    /// Marks the process as about to be killed by a fault. Returns `None` if there is none or it is already marked.
    pub(crate) fn doom(&self) -> Option<Arc<Process>> {
        let mut slot = self.slot.lock();
        if slot.is_doomed {
            return None;
        }
        let process = slot.process.clone()?;
        slot.is_doomed = true;
        Some(process)
    }

    pub(crate) fn is_doomed(&self) -> bool {
        self.slot.lock().is_doomed
    }

    /// Leaves only `free_bytes` of the disk for `span`. The engine is not on that disk, and so never runs out.
    pub(crate) async fn fill_disk(&self, free_bytes: u64, span: Duration) {
        if free_bytes < EXHAUSTED_BYTES {
            let until = &mut self.slot.lock().exhausted_until;
            *until = (*until).max(Some(Instant::now() + span + STOP_DELAY));
        }
        self.disk.set_space(free_bytes, SMALL_DISK_BYTES);
        tokio::time::sleep(span).await;
        self.disk.set_space(LARGE_DISK_BYTES, LARGE_DISK_BYTES);
    }

    pub(crate) fn is_out_of_space(&self) -> bool {
        self.slot.lock().exhausted_until.is_some_and(|until| Instant::now() <= until)
    }

    pub(crate) fn set_stall(&self, by_ms: u64) {
        self.stall_ms.store(by_ms, Ordering::Relaxed);
    }

    pub(crate) fn set_backlog(&self, by_ms: u64) {
        self.backlog_ms.store(by_ms, Ordering::Relaxed);
    }

    /// Makes the log's next sync hang for the rest of the run. No watchdog stops the node, as one would after 30 s.
    pub(crate) fn hang_disk(&self) {
        self.is_hung.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_hung(&self) -> bool {
        self.is_hung.load(Ordering::Relaxed)
    }

    /// Makes the current process's next log sync fail.
    pub(crate) fn fail_next_log_sync(&self) {
        self.sync_fails.store(true, Ordering::Relaxed);
    }

    /// Consumes a pending sync failure and returns whether there was one.
    pub(crate) fn take_sync_failure(&self) -> bool {
        self.sync_fails.swap(false, Ordering::Relaxed)
    }

    /// Draws the duration of the log's next write and sync.
    pub(crate) fn sync_time(&self, random: &Random) -> Duration {
        let stall_ms = self.stall_ms.load(Ordering::Relaxed);
        let backlog_ms = self.backlog_ms.load(Ordering::Relaxed);
        Duration::from_millis(self.plan.sync_ms.draw(random) + stall_ms + backlog_ms)
    }
}
