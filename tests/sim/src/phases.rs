//! The phases of a run:
//!
//! 1. *Bootstrap*: the initial nodes boot and form a cluster, until every shard has its replicas.
//! 2. *Faults*: all workloads run and the operator performs its steps while faults are injected.
//! 3. *Recovery*: faults stop, the network heals, machines boot and clients finish.
//! 4. *Final checks*: the cluster must become idle, serve every key, and converge. Then the remaining invariants are
//!    checked.
//!
//! The last two phases, in `lasting` and `tight_disks`, have clusters of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::Client as Library;
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_runtime::{OnEnd, Random};
use futures_util::future::OptionFuture;
use tokio::sync::mpsc;

use crate::clients::Client;
use crate::invariants::Violation;
use crate::plan::{Fault, Growth, Plan, cluster_of};
use crate::process::Process;
use crate::routes::client_addr;
use crate::scans::Scans;
use crate::trace::Trace;
use crate::usage::Usage;
use crate::world::{CLEANUP_TIMEOUT, Exit, World};
use crate::{
    Bug, Options, Report, Via, backups, coordination, faults, final_checks, idle, merges, observer,
    operator, overload, skew, split_faults,
};

const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(20);
const INIT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Runs one simulation. Requires a runtime with paused time.
pub(crate) async fn simulate(options: &Options, trace: Trace) -> Report {
    let (size, growth) = cluster_of(options.seed, options.voters);
    let active = options.active + merges::lead_time(growth, options.active);
    let world = World::new(options.seed, trace, |random| {
        let mut plan = Plan::draw(random, size, growth, active);
        merges::add_to(&mut plan, options.active);
        skew::add_to(&mut plan, options.seed);
        for machine in &mut plan.machines {
            // Some bugs are in the simulated engine, which only machines that keep their engine use.
            machine.keeps_engine |= options.bug.is_some();
            machine.bug = options.bug;
            if options.bug == Some(Bug::LeaseEndsEarly) {
                machine.clock_per_mille = 2_000;
            }
        }
        if options.bug.is_some() {
            // Corruption could hide a planted bug, by replacing the replica that shows it.
            plan.corrupts = &[];
            plan.faults.retain(|(_, fault)| !matches!(fault, Fault::Corrupt { .. }));
        }
        if let Some(via) = options.via {
            plan.forwards = [via == Via::Forwarded; 2];
        }
        if options.has_overload {
            overload::add_to(&mut plan, random, active);
        }
        plan
    });
    world.trace.line("plan", &world.plan);
    if world.bootstrap().await
        && Box::pin(merges::split_spare_groups(&world)).await
        && let Some(scans) = Scans::prepare(&world).await
    {
        // A bug in the engine would also falsify the usage, and so repeat another checker's finding.
        let usage = match options.bug {
            None => Box::pin(Usage::prepare(&world, options.seed)).await,
            Some(_) => None,
        };
        let fault_phase = async {
            tokio::join!(
                Box::pin(world.run_fault_phase(scans, tokio::time::sleep(active))),
                Box::pin(coordination::run(&world, active, options.bug)),
                OptionFuture::from(usage.as_ref().map(|usage| Box::pin(usage.run(active)))),
            );
        };
        skew::around(&world, Box::pin(fault_phase)).await;
        Box::pin(final_checks::check(&world)).await;
        if let Some(usage) = &usage {
            Box::pin(usage.check()).await;
        }
    }
    world.end().await;
    world.report(options)
}

impl World {
    pub(crate) async fn bootstrap(self: &Arc<Self>) -> bool {
        self.tasks.spawn("observer", OnEnd::StopNode, observer::run(Arc::clone(self)));
        for node in self.node_ids() {
            self.boot(node).await;
        }
        let initial_nodes = self.node_ids().len();
        if tokio::time::timeout(BOOTSTRAP_TIMEOUT, self.init_cluster()).await.is_err() {
            self.violation(Violation::new("H5 bootstrap", "cluster initialisation timed out"));
            return false;
        }
        let replicas =
            self.plan.shards as usize * initial_nodes.min(self.plan.size.voters as usize);
        let held =
            |process: &Arc<Process>| process.node().map_or(0, |node| node.shards().all().len());
        let ready = self.wait_until(BOOTSTRAP_TIMEOUT, || {
            let processes = self.processes();
            processes.len() == initial_nodes
                && processes.iter().map(held).sum::<usize>() >= replicas
        });
        let is_ready = ready.await;
        if is_ready {
            self.trace.line("world", "every shard has its replicas");
        } else {
            self.violation(Violation::new(
                "H5 bootstrap",
                "timed out waiting for the shards to be created",
            ));
        }
        is_ready && self.check_growth().await
    }

    /// Checks that a cluster created without lanes splits its groups. Otherwise its run would pass without any split.
    async fn check_growth(&self) -> bool {
        let is_on = || {
            let state = idle::manager(self).and_then(|(_, manager)| manager.state().ok());
            state.is_some_and(|state| state.growth.as_ref().is_some_and(|it| it.enabled))
        };
        let is_ok = self.plan.growth != Growth::FromStart
            || self.wait_until(BOOTSTRAP_TIMEOUT, is_on).await;
        if !is_ok {
            self.violation(Violation::new("H5 bootstrap", "growth is off in a new cluster"));
        }
        is_ok
    }

    /// Asks the first node to initialise the cluster, like `annulus init`, and retries until it succeeds.
    async fn init_cluster(&self) {
        let first = self.plan.size.initial_node_ids().next().map(client_addr);
        let (first, env) = (first.expect("a plan has nodes"), self.env());
        let request = v1::InitRequest {
            shards: self.plan.shards,
            lanes: if self.plan.growth == Growth::FromStart { 0 } else { 1 },
            replication: self.plan.size.voters,
            // A run that tests the version upgrade starts at version 1, and any other at the newest.
            max_machine_version: self.plan.upgrades_version.into(),
        };
        loop {
            let library = Library::builder().endpoints([&first]).env(env.clone());
            if let Ok(library) = library.connect().await
                && let Ok(channel) = annulus_peers::channel(&env, &first).await
                && AdminClient::new(channel).init(request).await.is_ok()
                && let Ok(table) = library.routes().await
            {
                // A run bootstraps only once, so this cannot fail.
                let _ = self.initial_table.set((*table).clone());
                return;
            }
            tokio::time::sleep(INIT_RETRY_DELAY).await;
        }
    }

    /// Runs the workloads and faults until `active` completes, and then the recovery phase.
    pub(crate) async fn run_fault_phase(
        self: &Arc<Self>,
        scans: Scans,
        active: impl Future<Output = ()>,
    ) {
        let stop = Arc::new(AtomicBool::new(false));
        let (done, mut done_receiver) = mpsc::channel(1);
        for id in 1..=self.plan.clients {
            let client = Client::connect(Arc::clone(self), id, Random::seeded(self.random.u64()));
            let (stop, done) = (Arc::clone(&stop), done.clone());
            self.tasks.spawn("client", OnEnd::Ignore, async move {
                if let Some(client) = client.await {
                    client.run(&stop).await;
                }
                // The receiver outlives every client.
                let _ = done.send(()).await;
            });
        }
        let (world, stop_backups, backups_done) =
            (Arc::clone(self), Arc::clone(&stop), done.clone());
        self.tasks.spawn("backups", OnEnd::Ignore, async move {
            let random = Random::seeded(world.random.u64());
            Box::pin(backups::run(&world, random, &stop_backups)).await;
            let _ = backups_done.send(()).await;
        });
        let stop_scans = Arc::clone(&stop);
        self.tasks.spawn("scans", OnEnd::Ignore, async move {
            Box::pin(scans.run(&stop_scans)).await;
            let _ = done.send(()).await;
        });
        let operated = Arc::clone(self);
        self.tasks.spawn("operator", OnEnd::Ignore, async move {
            Box::pin(operator::run(&operated)).await;
            operated.operator_done.store(true, Ordering::Relaxed);
        });
        self.tasks.spawn("faults", OnEnd::Ignore, faults::run(Arc::clone(self)));
        if self.plan.growth != Growth::Off {
            let aiming = split_faults::run(Arc::clone(self), Random::seeded(self.random.u64()));
            self.tasks.spawn("split faults", OnEnd::Ignore, aiming);
        }
        if self.plan.merge_after.is_some() {
            let aiming = merges::aim_faults(Arc::clone(self), Random::seeded(self.random.u64()));
            self.tasks.spawn("merge faults", OnEnd::Ignore, aiming);
        }
        active.await;

        self.faults_stopped.store(true, Ordering::Relaxed);
        self.trace.line("world", "faults stopped");
        self.net.heal_all();
        self.set_latency(self.plan.latency_ms);
        for machine in &self.machines {
            machine.set_stall(0);
        }
        for node in self.node_ids() {
            self.boot(node).await;
        }
        stop.store(true, Ordering::Relaxed);
        let mut ended = 0;
        // Ends when the last client drops its sender. Operations have deadlines, so this cannot hang.
        while done_receiver.recv().await.is_some() {
            ended += 1;
        }
        self.trace.line("world", format_args!("{ended} clients finished"));
        // The scan and backup workloads count as two more clients.
        if ended < self.plan.clients + 2 || self.tasks.is_stopping() {
            self.violation(Violation::new("simulation", "a client or the observer panicked"));
        }
    }

    /// Stops every process and task.
    pub(crate) async fn end(self: &Arc<Self>) {
        self.is_over.store(true, Ordering::Relaxed);
        for node in self.node_ids() {
            self.end_process(node, None, Exit::Kill);
        }
        // Let the cleanup tasks of the killed processes finish first.
        tokio::time::sleep(CLEANUP_TIMEOUT).await;
        self.tasks.request_stop("the run is over");
        self.tasks.wind_down(Duration::ZERO).await;
    }

    fn report(&self, options: &Options) -> Report {
        let seen = self.seen.lock();
        Report {
            options: options.clone(),
            violations: seen.violations.clone(),
            counts: seen.counts,
            simulated: Duration::from_micros(self.clock.monotonic_us()),
            trace: self.trace.lines(),
        }
    }
}
