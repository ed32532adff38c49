//! The world of one run: machines, network, clients, faults, and what was seen of them.
//!
//! # Invariants of the simulation itself
//!
//! - One thread, one runtime, paused time: time moves only when every task waits for it.
//! - A process ends in one step: its place on the machine, its disk, its network and its clients'
//!   waiting. Tasks that it leaves running reach nothing, and are stopped.
//! - A stage that does not come to its end in time is a violation, not a hang.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_harness::history::Recorder;
use annulus_proto::v1;
use annulus_runtime::{Blocking, Clock, Env, Network, OnEnd, Random, Tasks};
use annulus_simulated::{SimDisk, SimWorld};
use annulus_types::NodeId;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Counts;
use crate::invariants::acknowledged::Ledger;
use crate::invariants::at_most_once::Tallies;
use crate::invariants::revisions::Revisions;
use crate::invariants::voters::Voters;
use crate::invariants::{Violation, alive};
use crate::machine::{Boot, Machine};
use crate::plan::{Plan, Span};
use crate::process::Process;
use crate::routes::{Routes, desk, host_of};
use crate::trace::Trace;
use crate::wire::Tap;

/// What is left of a process gets this long to end by itself.
pub(crate) const BURIAL_LIMIT: Duration = Duration::from_secs(2);
/// Before a process that stopped without a reason is started again.
const RESTART_MS: u64 = 500;

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// By itself or by a signal: nothing is lost but what was in its memory.
    Kill,
    /// With its machine.
    PowerCut,
}

/// What was seen so far.
#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) revisions: Revisions,
    pub(crate) ledger: Ledger,
    pub(crate) tallies: Tallies,
    /// Names of the keys that were set to end.
    pub(crate) leases: Vec<String>,
    pub(crate) voters: Voters,
    pub(crate) counts: Counts,
    pub(crate) violations: Vec<Violation>,
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    /// Once the cluster is born.
    pub(crate) routes: OnceLock<Routes>,
    pub(crate) net: SimWorld,
    /// When the plan wants to know what is said.
    pub(crate) tap: Option<Tap>,
    pub(crate) clock: Clock,
    pub(crate) trace: Trace,
    pub(crate) recorder: Recorder,
    pub(crate) seen: Mutex<Seen>,
    pub(crate) machines: Vec<Arc<Machine>>,
    /// The simulation's own: clients, operator, faults, observer, burials.
    pub(crate) tasks: Tasks,
    pub(crate) random: Random,
    pub(crate) is_calm: AtomicBool,
    pub(crate) is_operated: AtomicBool,
    pub(crate) is_over: AtomicBool,
}

impl World {
    /// A world in which nothing has happened, decided by the seed alone.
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
            machine.set_in_service(plan.size.founder_ids().any(|node| node == machine.plan.node));
        }
        let net = SimWorld::new(Random::seeded(random.u64()));
        let world = Self {
            routes: OnceLock::new(),
            tap: plan.is_heard.then(|| Tap::new(clock.clone())),
            net,
            recorder: Recorder::new(clock.clone()),
            clock,
            trace,
            seen: Mutex::default(),
            machines,
            tasks: Tasks::new(),
            random,
            is_calm: AtomicBool::new(false),
            is_operated: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            plan,
        };
        world.set_latency(world.plan.latency_ms);
        Arc::new(world)
    }

    /// The machine of a node.
    ///
    /// # Panics
    /// For a node that is not in the plan: a defect of the simulation.
    pub(crate) fn machine(&self, node: NodeId) -> &Arc<Machine> {
        let found = self.machines.iter().find(|machine| machine.plan.node == node);
        found.expect("every node has a machine")
    }

    pub(crate) fn machines(&self) -> &[Arc<Machine>] {
        &self.machines
    }

    /// The processes that run now, by node.
    pub(crate) fn processes(&self) -> Vec<Arc<Process>> {
        self.machines.iter().filter_map(|machine| machine.process()).collect()
    }

    pub(crate) fn set_latency(&self, span_ms: Span) {
        let (least, most) =
            (Duration::from_millis(span_ms.least), Duration::from_millis(span_ms.most));
        self.net.set_latency(least..=most);
    }

    /// Whether the operator has taken all of his steps.
    pub(crate) fn is_operated(&self) -> bool {
        self.is_operated.load(Ordering::Relaxed)
    }

    /// Counts what a manager has done, when another takes over or the run ends.
    pub(crate) fn count_moves(&self, state: &v1::ManagerState) {
        let done = state.moves.iter().filter(|it| it.state() == v1::MoveState::Done).count();
        self.seen.lock().counts.moves += u64::try_from(done).unwrap_or(u64::MAX);
    }

    /// Whether the faults are over.
    pub(crate) fn is_calm(&self) -> bool {
        self.is_calm.load(Ordering::Relaxed)
    }

    /// Notes what must not be; the same thing once.
    pub(crate) fn violation(&self, violation: Violation) {
        let mut seen = self.seen.lock();
        if !seen.violations.contains(&violation) {
            self.trace.line("violation", &violation);
            seen.violations.push(violation);
        }
    }

    /// Starts a process on the machine of `node`, unless there is one or the run is over. Boxed
    /// because a process that stops is started again by a task that this starts.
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
            let Boot { count, life } = boot;
            world.trace.line(
                format_args!("node {node}"),
                format_args!("boot {count}, life {life} of its folder"),
            );
            process.start(&world, &machine);
            let watching = Arc::clone(&world);
            world.tasks.spawn("supervisor", OnEnd::Ignore, async move {
                let reason = process.env.tasks.stop_requested().await;
                watching.stopped(&process, &reason).await;
            });
        })
    }

    /// A process shall stop. When nobody here ended it, and no fault is about to, it did so by
    /// itself.
    async fn stopped(self: &Arc<Self>, process: &Arc<Process>, reason: &str) {
        let node = process.id;
        let is_expected = self.machine(node).is_doomed();
        if is_expected || !self.end_process(node, Some(process), End::Kill) {
            return;
        }
        self.violation(alive::stopped(node, reason));
        tokio::time::sleep(Duration::from_millis(RESTART_MS)).await;
        self.boot(node).await;
    }

    /// Ends the process of a node, in one step; with `only`, if it is this one. `false` when there
    /// was none to end.
    pub(crate) fn end_process(
        self: &Arc<Self>,
        node: NodeId,
        only: Option<&Arc<Process>>,
        how: End,
    ) -> bool {
        let machine = self.machine(node);
        let Some(process) = machine.take(only) else { return false };
        match how {
            End::Kill => machine.kill(),
            End::PowerCut => machine.crash(),
        }
        self.net.reset_host(host_of(node));
        process.env.tasks.request_stop("its process was ended");
        self.trace.line(format_args!("node {node}"), format_args!("ended by {how:?}"));
        self.tasks.spawn("burial", OnEnd::Ignore, bury(process));
        true
    }

    /// Waits, `limit` at most, until `condition` holds. Returns whether it does.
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

    /// The network as `host` has it.
    pub(crate) fn network(&self, host: IpAddr) -> Arc<dyn Network> {
        let network = Arc::new(self.net.network(host));
        match &self.tap {
            Some(tap) => tap.on(network, host),
            None => network,
        }
    }

    /// The surroundings of somebody who asks the cluster from outside.
    pub(crate) fn env(&self) -> Env {
        Env {
            clock: self.clock.clone(),
            random: Random::seeded(self.random.u64()),
            network: self.network(desk()),
            disk: Arc::new(SimDisk::new(Random::seeded(self.random.u64()))),
            tasks: self.tasks.clone(),
            blocking: Blocking::Inline,
        }
    }

    /// Which group has which shards; `None` before the birth.
    pub(crate) fn known_routes(&self) -> Option<&Routes> {
        self.routes.get()
    }

    /// The same, after the birth.
    ///
    /// # Panics
    /// Before it: a defect of the simulation.
    pub(crate) fn routes(&self) -> &Routes {
        self.routes.get().expect("the cluster is born")
    }

    /// The nodes whose machines are in service.
    pub(crate) fn node_ids(&self) -> Vec<NodeId> {
        let in_service = self.machines.iter().filter(|machine| machine.is_in_service());
        in_service.map(|machine| machine.plan.node).collect()
    }
}

/// Lets the groups of an ended process end in order, then whatever is left of it.
async fn bury(process: Arc<Process>) {
    // At the limit the tasks are aborted below.
    if let Some(host) = process.host() {
        let _ = tokio::time::timeout(BURIAL_LIMIT, host.shut_down()).await;
    }
    process.env.tasks.wind_down(Duration::ZERO).await;
}
