//! The course of a run:
//!
//! 1. *Birth*: the founders boot, the manager makes the cluster, every shard comes to exist everywhere.
//! 2. *Trouble*: clients work in closed loops and the operator takes his steps while the planned faults
//!    come and go.
//! 3. *Calm*: no new faults; paths are healed, machines boot, clients stop.
//! 4. *Judgement*: the cluster comes to rest, every key can be read again, all replicas come to the same
//!    state, and the invariants look at everything once more.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::Client as Library;
use annulus_runtime::{OnEnd, Random};
use tokio::sync::mpsc;

use crate::clients::Client;
use crate::invariants::Violation;
use crate::plan::Plan;
use crate::process::Process;
use crate::routes::{LANES, Routes, Size, client_addr};
use crate::trace::Trace;
use crate::world::{BURIAL_LIMIT, End, World};
use crate::{Options, Report, faults, judgement, observer, operator};

/// A cluster that takes longer than this to be born will not be.
const BIRTH_LIMIT: Duration = Duration::from_secs(20);
/// Between two attempts to found it.
const FOUND_PAUSE: Duration = Duration::from_millis(50);

/// Runs the simulation that `options` describe, on a runtime with paused time.
pub(crate) async fn simulate(options: &Options, trace: Trace) -> Report {
    let size = Size { voters: options.voters };
    let world = World::new(options.seed, trace, |random| Plan::draw(random, size, options.active));
    world.trace.line("plan", &world.plan);
    if world.birth().await {
        world.trouble(options.active).await;
        judgement::judge(&world).await;
    }
    world.end().await;
    world.report(options)
}

impl World {
    pub(crate) async fn birth(self: &Arc<Self>) -> bool {
        self.tasks.spawn("observer", OnEnd::StopNode, observer::run(Arc::clone(self)));
        for node in self.node_ids() {
            self.boot(node).await;
        }
        let founders = self.node_ids().len();
        if tokio::time::timeout(BIRTH_LIMIT, self.found()).await.is_err() {
            self.violation(Violation::new("H5 birth", "nobody could found the cluster in time"));
            return false;
        }
        let shards = self.plan.shards as usize;
        let holds = |process: &Arc<Process>| {
            process.node().is_some_and(|node| node.shards().all().len() == shards)
        };
        let born = self.wait_until(BIRTH_LIMIT, || {
            let processes = self.processes();
            processes.len() == founders && processes.iter().all(holds)
        });
        let is_born = born.await;
        if is_born {
            self.trace.line("world", "every shard exists everywhere");
        } else {
            self.violation(Violation::new("H5 birth", "the shards did not come to exist in time"));
        }
        is_born
    }

    /// Asks the first node to found the cluster, as `annulus init` does, until it has.
    async fn found(&self) {
        let first = self.plan.size.founder_ids().next().map(client_addr);
        let env = self.env();
        loop {
            let library = Library::builder().endpoints(first.clone()).env(env.clone());
            if let Ok(library) = library.connect().await
                && library.init(self.plan.shards, LANES, self.plan.size.voters).await.is_ok()
                && let Ok(table) = library.routes().await
            {
                // Set once: a run has one birth.
                let _ = self.routes.set(Routes::new((*table).clone()));
                return;
            }
            tokio::time::sleep(FOUND_PAUSE).await;
        }
    }

    async fn trouble(self: &Arc<Self>, active: Duration) {
        let stop = Arc::new(AtomicBool::new(false));
        let (done, mut dones) = mpsc::channel(1);
        for id in 1..=self.plan.clients {
            let client = Client::connect(Arc::clone(self), id, Random::seeded(self.random.u64()));
            let (stop, done) = (Arc::clone(&stop), done.clone());
            self.tasks.spawn("client", OnEnd::Ignore, async move {
                if let Some(client) = client.await {
                    client.run(&stop).await;
                }
                // The receiver waits for every client.
                let _ = done.send(()).await;
            });
        }
        drop(done);
        let operated = Arc::clone(self);
        self.tasks.spawn("operator", OnEnd::Ignore, async move {
            Box::pin(operator::run(&operated)).await;
            operated.is_operated.store(true, Ordering::Relaxed);
        });
        self.tasks.spawn("faults", OnEnd::Ignore, faults::run(Arc::clone(self)));
        tokio::time::sleep(active).await;

        self.is_calm.store(true, Ordering::Relaxed);
        self.trace.line("world", "calm");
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
        // Until the last client has dropped its sender; operations have deadlines.
        while dones.recv().await.is_some() {
            ended += 1;
        }
        self.trace.line("world", format_args!("{ended} clients have ended"));
        if ended < self.plan.clients || self.tasks.is_stopping() {
            self.violation(Violation::new("simulation", "a client or the observer has panicked"));
        }
    }

    /// Ends every process and every task.
    pub(crate) async fn end(self: &Arc<Self>) {
        self.is_over.store(true, Ordering::Relaxed);
        for node in self.node_ids() {
            self.end_process(node, None, End::Kill);
        }
        // Burials first: they end by themselves.
        tokio::time::sleep(BURIAL_LIMIT).await;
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
