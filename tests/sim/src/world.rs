//! The shared state of one run: machines, network, clock and observations.
//!
//! # Invariants of the simulation itself
//!
//! - There is one thread and one runtime with paused time. Time advances only when all tasks are idle.
//! - Killing a process removes it from its machine, detaches its disk and resets its connections in one step. Its
//!   remaining tasks have no effect and are stopped.
//! - Every phase has a timeout, so a stuck run reports a violation instead of hanging.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_harness::flood::Flood;
use annulus_harness::history::Recorder;
use annulus_proto::v1;
use annulus_runtime::{Blocking, Clock, Env, Network, OnEnd, Random, Tasks};
use annulus_simulated::{SimDisk, SimWorld};
use annulus_types::{NodeId, RoutingTable, ShardId, ShardRoute, token_of};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::Counts;
use crate::invariants::acknowledged::Ledger;
use crate::invariants::at_most_once::Counters;
use crate::invariants::merges::Merges;
use crate::invariants::owners::Owners;
use crate::invariants::revisions::Revisions;
use crate::invariants::scans::Writes;
use crate::invariants::voters::Voters;
use crate::invariants::{Violation, alive};
use crate::machine::{Boot, Machine};
use crate::plan::{Plan, Span};
use crate::process::Process;
use crate::routes::{client_host, host_of};
use crate::trace::Trace;
use crate::wire::Tap;

/// Time allowed for the tasks of a killed process to finish.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before restarting a process that stopped by itself.
const RESTART_MS: u64 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The process exits or is killed. Only its memory is lost.
    Kill,
    /// The machine loses power.
    PowerCut,
}

/// Counters that tell whether a period overlapped a kill or a move.
#[derive(Clone, Copy, Default)]
pub(crate) struct Disruptions {
    pub(crate) kills: u64,
    /// The observer's samples in which a replica was being replaced.
    pub(crate) move_samples: u64,
}

/// One injected corruption.
pub(crate) struct Extent {
    pub(crate) node: NodeId,
    /// All shards that are or may come to be in the affected groups. `None` if the manager group may be affected too.
    pub(crate) shards: Option<BTreeSet<ShardId>>,
}

#[derive(Default)]
pub(crate) struct Observations {
    pub(crate) revisions: Revisions,
    pub(crate) ledger: Ledger,
    pub(crate) counters: Counters,
    /// Names of all keys written with a TTL.
    pub(crate) ttl_keys: Vec<String>,
    pub(crate) scan_writes: Writes,
    /// The number of acknowledged writes of the backup workload.
    pub(crate) sequence_length: u64,
    /// The number of accounts of the transfer workload, once their creation is acknowledged.
    pub(crate) opened_accounts: u64,
    pub(crate) owners: Owners,
    pub(crate) merges: Merges,
    pub(crate) disruptions: Disruptions,
    pub(crate) voters: Voters,
    pub(crate) corruptions: Vec<Extent>,
    pub(crate) counts: Counts,
    pub(crate) violations: Vec<Violation>,
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    /// Set after bootstrap.
    pub(crate) initial_table: OnceLock<RoutingTable>,
    pub(crate) net: SimWorld,
    /// The recorder of network traffic, if the plan asks for one.
    pub(crate) tap: Option<Tap>,
    pub(crate) clock: Clock,
    pub(crate) trace: Trace,
    pub(crate) recorder: Recorder,
    /// The calls of all overloads.
    pub(crate) flood: Flood,
    pub(crate) seen: Mutex<Observations>,
    pub(crate) machines: Vec<Arc<Machine>>,
    /// The simulation's own tasks: clients, operator, faults, observer and process cleanup.
    pub(crate) tasks: Tasks,
    pub(crate) random: Random,
    /// Notified when the manager starts a split or merge during the fault phase.
    pub(crate) regrouping: Notify,
    pub(crate) faults_stopped: AtomicBool,
    pub(crate) operator_done: AtomicBool,
    pub(crate) is_over: AtomicBool,
}

impl World {
    /// Creates the initial state, which depends only on the seed.
    pub(crate) fn new(seed: u64, trace: Trace, plan: impl FnOnce(&Random) -> Plan) -> Arc<Self> {
        let random = Random::seeded(seed);
        let clock = Clock::simulated(1000, 0);
        trace.begin(clock.clone());
        let plan = plan(&Random::seeded(random.u64()));
        let machines: Vec<Arc<Machine>> = plan
            .machines
            .iter()
            .map(|machine| Arc::new(Machine::new(*machine, &Random::seeded(random.u64()))))
            .collect();
        for machine in &machines {
            machine
                .set_in_service(plan.size.initial_node_ids().any(|node| node == machine.plan.node));
        }
        let net = SimWorld::new(Random::seeded(random.u64()));
        let world = Self {
            initial_table: OnceLock::new(),
            tap: plan.captures_traffic.then(|| Tap::new(clock.clone())),
            net,
            recorder: Recorder::new(clock.clone()),
            flood: Flood::new("flood/".to_owned()),
            clock,
            trace,
            seen: Mutex::default(),
            machines,
            tasks: Tasks::new(),
            random,
            regrouping: Notify::new(),
            faults_stopped: AtomicBool::new(false),
            operator_done: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            plan,
        };
        world.set_latency(world.plan.latency_ms);
        Arc::new(world)
    }

    /// The machine of a node.
    ///
    /// # Panics
    /// Panics if the node is not in the plan, which is a bug in the simulation.
    pub(crate) fn machine(&self, node: NodeId) -> &Arc<Machine> {
        let found = self.machines.iter().find(|machine| machine.plan.node == node);
        found.expect("every node has a machine")
    }

    pub(crate) fn machines(&self) -> &[Arc<Machine>] {
        &self.machines
    }

    /// The running processes, in node id order.
    pub(crate) fn processes(&self) -> Vec<Arc<Process>> {
        self.machines.iter().filter_map(|machine| machine.process()).collect()
    }

    pub(crate) fn set_latency(&self, span_ms: Span) {
        let (min, max) = (Duration::from_millis(span_ms.min), Duration::from_millis(span_ms.max));
        self.net.set_latency(min..=max);
    }

    pub(crate) fn operator_done(&self) -> bool {
        self.operator_done.load(Ordering::Relaxed)
    }

    /// Adds a manager's completed moves to the statistics. Called when the manager is replaced or the run ends.
    pub(crate) fn count_moves(&self, state: &v1::ManagerState) {
        let done = state.moves.iter().filter(|it| it.state() == v1::MoveState::Done).count();
        self.seen.lock().counts.moves += u64::try_from(done).unwrap_or(u64::MAX);
    }

    pub(crate) fn faults_stopped(&self) -> bool {
        self.faults_stopped.load(Ordering::Relaxed)
    }

    /// Records a violation, ignoring duplicates.
    pub(crate) fn violation(&self, violation: Violation) {
        let mut seen = self.seen.lock();
        if !seen.violations.contains(&violation) {
            self.trace.line("violation", &violation);
            seen.violations.push(violation);
        }
    }

    /// Starts a process on the machine of `node`, unless one is running or the run is over. The future is boxed because
    /// it is recursive: its supervisor task restarts a process that stops.
    pub(crate) fn boot(self: &Arc<Self>, node: NodeId) -> BoxFuture<'static, ()> {
        let world = Arc::clone(self);
        Box::pin(async move {
            if world.is_over.load(Ordering::Relaxed) {
                return;
            }
            let machine = Arc::clone(world.machine(node));
            let Some(boot) = machine.begin_boot() else { return };
            let process = Process::new(&world, &machine, boot);
            machine.run(Arc::clone(&process));
            let Boot { count, wipes } = boot;
            world
                .trace
                .line(format_args!("node {node}"), format_args!("boot {count}, wipes {wipes}"));
            process.start(&world, &machine);
            let watching = Arc::clone(&world);
            world.tasks.spawn("supervisor", OnEnd::Ignore, async move {
                let reason = process.env.tasks.stop_requested().await;
                watching.stopped(&process, &reason).await;
            });
        })
    }

    /// Handles a process's stop request. That is a violation unless the process was killed or is about to be, its disk
    /// is full, or it has found a hole (E7).
    async fn stopped(self: &Arc<Self>, process: &Arc<Process>, reason: &str) {
        let node = process.id;
        let is_expected = self.machine(node).is_doomed();
        if is_expected || !self.end_process(node, Some(process), Exit::Kill) {
            return;
        }
        let machine = self.machine(node);
        let must_mend = machine.engine.holes().await_restart() && reason.contains("is corrupt");
        if (must_mend || machine.is_out_of_space()) && !reason.contains("panic") {
            self.trace.line(format_args!("node {node}"), format_args!("has exited: {reason}"));
        } else {
            self.violation(alive::stopped(node, reason));
        }
        tokio::time::sleep(Duration::from_millis(RESTART_MS)).await;
        self.boot(node).await;
    }

    /// Kills the process of a node in one step. With `only`, does so only if that process is the current one. Returns
    /// whether a process was killed.
    pub(crate) fn end_process(
        self: &Arc<Self>,
        node: NodeId,
        only: Option<&Arc<Process>>,
        how: Exit,
    ) -> bool {
        let machine = self.machine(node);
        let Some(process) = machine.take(only) else { return false };
        match how {
            Exit::Kill => machine.kill(),
            Exit::PowerCut => machine.crash(),
        }
        self.net.reset_host(host_of(node));
        self.seen.lock().disruptions.kills += 1;
        process.env.tasks.request_stop("the process was killed");
        self.trace.line(format_args!("node {node}"), format_args!("stopped by {how:?}"));
        self.tasks.spawn("cleanup", OnEnd::Ignore, clean_up(process));
        true
    }

    /// Waits up to `limit` for `condition`, and returns whether it holds.
    pub(crate) async fn wait_until(
        &self,
        limit: Duration,
        mut condition: impl FnMut() -> bool + Send,
    ) -> bool {
        let deadline = Instant::now() + limit;
        loop {
            if condition() {
                return true;
            }
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// The network as seen from `host`.
    pub(crate) fn network(&self, host: IpAddr) -> Arc<dyn Network> {
        let network = Arc::new(self.net.network(host));
        match &self.tap {
            Some(tap) => tap.on(network, host),
            None => network,
        }
    }

    /// Creates an environment for a client outside the cluster.
    pub(crate) fn env(&self) -> Env {
        self.env_from(&self.random)
    }

    /// Like [`World::env`], with seeds from another generator.
    pub(crate) fn env_from(&self, random: &Random) -> Env {
        Env {
            clock: self.clock.clone(),
            random: Random::seeded(random.u64()),
            network: self.network(client_host()),
            disk: Arc::new(SimDisk::new(Random::seeded(random.u64()))),
            tasks: self.tasks.clone(),
            blocking: Blocking::Inline,
        }
    }

    /// The route of a key at bootstrap. Its shard never changes, but a split or merge may change its group.
    ///
    /// # Panics
    /// Panics before bootstrap, which is a bug in the simulation.
    pub(crate) fn initial_route(&self, key: &[u8]) -> &ShardRoute {
        let table = self.initial_table.get().expect("the cluster is bootstrapped");
        table.shard_of(token_of(key)).expect("every token has a shard")
    }

    /// The nodes whose machines are in service.
    pub(crate) fn node_ids(&self) -> Vec<NodeId> {
        let in_service = self.machines.iter().filter(|machine| machine.is_in_service());
        in_service.map(|machine| machine.plan.node).collect()
    }
}

/// Shuts down the groups of a killed process, then aborts its remaining tasks.
async fn clean_up(process: Arc<Process>) {
    // After a timeout, `wind_down` below aborts the tasks.
    if let Some(host) = process.host() {
        let _ = tokio::time::timeout(CLEANUP_TIMEOUT, host.shut_down()).await;
    }
    process.env.tasks.wind_down(Duration::ZERO).await;
}
