//! Offers multiples of their capacity to clusters under CPU quotas, one step after another.
//!
//! A busy client sends the load, and holds a lock. A light client has its own connections, and sends a few puts and
//! transactions. Both have the default deadline and retries. A call counts in the period in which it ends.
//!
//! Each workload gets a new cluster, because one that has collapsed may not recover. If a cluster cannot be measured,
//! the others still are, and the run fails at the end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::Client;
use annulus_harness::process::{Process, WorkDir};
use annulus_load::{Cluster, Space};
use annulus_runtime::{Env, OnEnd, Tasks};
use annulus_types::limits::MAX_DEADLINE;
use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep};

use super::caller::Caller;
use super::counters::Counters;
use super::options::{Call, Overload, Phase, QuotaOptions};
use super::results::{Calls, Case, Period, Refusal, Results, Step};
use crate::bench::write_json;
use crate::etcd::{Etcd, INSTALL_HINT};
use crate::host::version_of;
use crate::launcher::Launcher;
use crate::round::VALUE_BYTES;
use crate::routes::Routes;
use crate::scale::calls::{CALLS_PER_TXN, Unchecked, WARM_UP, preloaded};
use crate::scale::cluster::QuotaCluster;
use crate::scale::cpu::CpuCounters;
use crate::scale::{PERIOD_US, quota_us};
use crate::store::System;
use crate::{annulus, flood};

/// The size of the clusters of the phases `etcd` and `refusal`.
const SERVERS: u16 = 3;
const KEYS: u64 = 10_000;
/// The numbers of puts or gets in flight per server that are tried to find the capacity.
const IN_FLIGHT: [usize; 3] = [256, 512, 1_024];
/// The time that a cluster gets to adapt to an overload, and to a load below its capacity.
const OVERLOAD_SETTLING: Duration = Duration::from_secs(15);
const RECOVERY_SETTLING: Duration = Duration::from_secs(10);
const LIGHT_RATES: [(Call, f64); 2] = [(Call::Put, 20.0), (Call::Txn, 5.0)];
const LOCK_TTL: Duration = Duration::from_secs(10);
/// A refusal costs about a hundredth of a put, so only this multiple of the capacity makes refusals a large share of
/// the CPU time.
const REFUSAL_MULTIPLE: f64 = 40.0;
/// A throttled node reads only a few times its capacity from one connection.
const REFUSAL_CONNECTIONS: usize = 16;

/// Measures the chosen phases that have CPU quotas, and prints the table.
pub async fn run(args: &Overload) -> Result<()> {
    let (env, options) = (Env::real()?, &args.quota);
    let mut results = Results::new(args);
    let mut clusters = Vec::new();
    if args.phases.contains(&Phase::Steps) {
        clusters.extend(options.nodes.iter().map(|nodes| (System::Annulus, *nodes)));
    }
    if args.phases.contains(&Phase::Etcd) {
        let version = version_of(&options.etcd).await.with_context(|| {
            format!("etcd is not found; omit it from --phases, or install it: {INSTALL_HINT}")
        })?;
        results.etcd_version = Some(version);
        clusters.push((System::Etcd, SERVERS));
    }
    // An interrupted run keeps the results of the clusters that have finished.
    let save = |results: &Results| options.json.iter().try_for_each(|to| write_json(to, results));
    for (system, nodes) in clusters {
        for &call in &options.workloads {
            let name = format!("{}, {nodes} nodes, {call:?}", system.name());
            eprintln!("{name}");
            let outcome = match system {
                System::Etcd => Box::pin(etcd_case(&env, options, call)).await,
                _ => Box::pin(annulus_case(&env, args, nodes, call)).await,
            };
            match outcome {
                Ok(case) => results.cases.push(case),
                Err(error) => results.failures.push(format!("{name}: {error:#}")),
            }
            save(&results)?;
        }
    }
    if args.phases.contains(&Phase::Refusal) {
        match Box::pin(refusal(&env, args)).await {
            Ok(refusal) => results.refusal = Some(refusal),
            Err(error) => results.failures.push(format!("the cost of a refusal: {error:#}")),
        }
        save(&results)?;
    }
    print!("{results}");
    ensure!(results.failures.is_empty(), results.failures.join("; "));
    Ok(())
}

async fn annulus_case(env: &Env, args: &Overload, nodes: u16, call: Call) -> Result<Case> {
    let (_cluster, client, bench) = Bench::annulus(env, args, nodes, call).await?;
    let lock = client.lock("overload/lock").ttl(LOCK_TTL);
    let mut held = lock.clone().await.context("cannot acquire the lock")?;
    let lost_locks = Arc::clone(&bench.lost_locks);
    bench.tasks.spawn("bench lock", OnEnd::Ignore, async move {
        loop {
            held.lost().await;
            lost_locks.lose();
            drop(held);
            held = loop {
                match lock.clone().await {
                    Ok(held) => break held,
                    Err(_) => sleep(Duration::from_secs(1)).await,
                }
            };
            lost_locks.regain();
        }
    });
    // The bench is dropped first, so that its calls end before the nodes do.
    Box::pin(bench.case(System::Annulus)).await
}

async fn etcd_case(env: &Env, options: &QuotaOptions, call: Call) -> Result<Case> {
    let quota_us = quota_us(options.cpu_percent);
    let launcher = Launcher::with_quota(System::Etcd, &options.etcd, quota_us, PERIOD_US)?;
    let mut dir = WorkDir::new("etcd")?;
    let started = Etcd::start_members(&launcher.program, &dir, SERVERS).await;
    let etcd = started.inspect_err(|_| dir.keep())?;
    let busy = etcd.all_members().await?;
    let space = preloaded(env, "etcd", &busy, KEYS).await?;
    let clients = [busy, etcd.all_members().await?].map(Unchecked::Etcd);
    let processes = etcd.members.iter().map(Process::id).collect();
    let bench = Bench::new(env, options, call, &clients, &space, processes);
    Box::pin(bench.case(System::Etcd)).await
}

/// Compares the CPU time of a flood that is mostly refused with that of a closed loop.
async fn refusal(env: &Env, args: &Overload) -> Result<Refusal> {
    let (cluster, client, bench) = Bench::annulus(env, args, SERVERS, Call::Put).await?;
    let routes = Routes::to_leaders(&cluster.nodes, &client).await?;
    let routes = routes.with_connections(REFUSAL_CONNECTIONS);
    let (_, capacity) = Box::pin(bench.capacity()).await?;
    let space = Arc::new(Space::new("flood:", 0, VALUE_BYTES, &env.random));
    let (settling, length) = bench.periods(REFUSAL_MULTIPLE);
    let rate = capacity.served() * REFUSAL_MULTIPLE;
    // The flood outlasts the period, which ends only when the nodes have served their metrics.
    let load = Box::pin(flood::run(&routes, &space, rate, settling, Duration::from_secs(3_600)));
    let flooded = tokio::select! {
        outcome = load => return outcome.and(Err(anyhow::anyhow!("the flood ended early"))),
        flooded = Box::pin(bench.measure_after(settling, length)) => flooded?,
    };
    let counters = capacity.counters.zip(flooded.counters);
    let (closed_loop, flood) = counters.context("a node did not serve its metrics")?;
    Refusal::estimate(closed_loop, flood).context("the nodes refused fewer puts than they applied")
}

/// Counts the losses of the lock in a step. A loss counts again in each step that starts without the lock.
#[derive(Default)]
struct LostLocks {
    count: AtomicU64,
    is_lost: AtomicBool,
}

impl LostLocks {
    fn lose(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.is_lost.store(true, Ordering::Relaxed);
    }

    fn regain(&self) {
        self.is_lost.store(false, Ordering::Relaxed);
    }

    fn end_step(&self) -> u64 {
        self.count.swap(self.is_lost.load(Ordering::Relaxed).into(), Ordering::Relaxed)
    }
}

/// The clients of one cluster.
struct Bench<'a> {
    env: &'a Env,
    options: &'a QuotaOptions,
    call: Call,
    busy: Arc<Caller>,
    /// The puts and the transactions of the light client.
    light: [Arc<Caller>; 2],
    lost_locks: Arc<LostLocks>,
    processes: Vec<u32>,
    /// The HTTP addresses of the nodes. There are none for etcd.
    pages: Vec<String>,
    tasks: Tasks,
}

impl<'a> Bench<'a> {
    /// Starts a cluster, and returns it with its busy client.
    async fn annulus(
        env: &'a Env,
        args: &'a Overload,
        nodes: u16,
        call: Call,
    ) -> Result<(QuotaCluster, Client, Self)> {
        let mut cluster = QuotaCluster::start(&args.program, args.quota.cpu_percent, nodes).await?;
        let client = cluster.nodes.client().await?;
        let patient = Cluster { client: client.clone(), deadline: MAX_DEADLINE };
        let space = preloaded(env, "Annulus", &patient, KEYS).await?;
        cluster.wait_for_rest().await?;
        let clients = [client.clone(), cluster.nodes.client().await?].map(Unchecked::Annulus);
        let mut bench =
            Self::new(env, &args.quota, call, &clients, &space, cluster.nodes.process_ids());
        bench.pages = annulus::meter(&cluster.nodes).pages;
        Ok((cluster, client, bench))
    }

    /// Starts the light client, which also runs while the capacity is measured.
    fn new(
        env: &'a Env,
        options: &'a QuotaOptions,
        call: Call,
        [busy, light]: &[Unchecked; 2],
        space: &Arc<Space>,
        processes: Vec<u32>,
    ) -> Self {
        let tasks = Tasks::new();
        let light = LIGHT_RATES.map(|(call, rate)| {
            let caller = Caller::new(light, call, space, env.random.u64());
            let offering = Arc::clone(&caller);
            tasks.spawn("bench light client", OnEnd::Ignore, async move {
                offering.offer(&Tasks::new(), rate).await;
            });
            caller
        });
        let busy = Caller::new(busy, call, space, env.random.u64());
        let lost_locks = Arc::default();
        Self { env, options, call, busy, light, lost_locks, processes, pages: Vec::new(), tasks }
    }

    async fn case(self, system: System) -> Result<Case> {
        let (in_flight, closed_loop) = Box::pin(self.capacity()).await?;
        let capacity = closed_loop.served();
        let mut steps = Vec::new();
        for &multiple in &self.options.multiples {
            let (settling, length) = self.periods(multiple);
            let periods =
                async { anyhow::Ok((self.measure(settling).await?, self.measure(length).await?)) };
            let (settling, steady) = tokio::select! {
                periods = Box::pin(periods) => periods?,
                () = self.busy.offer(&self.tasks, capacity * multiple) => unreachable!("an offer does not end"),
            };
            let lost_locks = self.lost_locks.end_step();
            let lost_locks = (system == System::Annulus).then_some(lost_locks);
            let share = steady.served() / capacity;
            eprintln!(
                "{multiple} times the capacity: {share:.2} served, failed: {:?}",
                steady.busy.failed
            );
            steps.push(Step { multiple, share, lost_locks, settling, steady });
        }
        let (store, nodes) = (system.name(), self.processes.len());
        Ok(Case { store, nodes, call: self.call, capacity, in_flight, closed_loop, steps })
    }

    /// Returns the best closed loop and its number of calls in flight. It stops at the first one that is no better,
    /// because more calls would only overload the cluster.
    async fn capacity(&self) -> Result<(usize, Period)> {
        let cost = if matches!(self.call, Call::Txn | Call::Scan) { CALLS_PER_TXN } else { 1 };
        let length = Duration::from_secs(self.options.step_seconds / 3);
        let (workers, mut running) = (Tasks::new(), 0);
        let mut best: Option<(usize, Period)> = None;
        for per_server in IN_FLIGHT {
            let in_flight = per_server * self.processes.len() / cost;
            self.busy.saturate(&workers, in_flight - running);
            running = in_flight;
            let period = Box::pin(self.measure_after(WARM_UP, length)).await?;
            eprintln!("{in_flight} in flight: {:.0} per second", period.served());
            if period.served() <= best.as_ref().map_or(0.0, |(_, best)| best.served()) {
                break;
            }
            best = Some((in_flight, period));
        }
        drop(workers);
        // The servers finish the calls that the workers have left behind.
        sleep(WARM_UP).await;
        self.discard();
        best.context("cannot measure the capacity, because no call succeeded")
    }

    /// The durations of the two periods of a step. A short step is divided in half.
    fn periods(&self, multiple: f64) -> (Duration, Duration) {
        let step = Duration::from_secs(self.options.step_seconds);
        let settling = if multiple < 1.0 { RECOVERY_SETTLING } else { OVERLOAD_SETTLING };
        let settling = settling.min(step / 2);
        (settling, step - settling)
    }

    fn discard(&self) {
        for caller in self.light.iter().chain([&self.busy]) {
            caller.take();
        }
    }

    async fn measure_after(&self, warm_up: Duration, length: Duration) -> Result<Period> {
        sleep(warm_up).await;
        self.discard();
        self.measure(length).await
    }

    /// Collects the calls that end until `length` has passed and the nodes have served their metrics again.
    async fn measure(&self, length: Duration) -> Result<Period> {
        let start = Instant::now();
        let cpu_before = CpuCounters::read(self.env, &self.processes).await?;
        let (before, ()) = tokio::join!(Counters::read(self.env, &self.pages), sleep(length));
        let after = Counters::read(self.env, &self.pages).await;
        let cpu_after = CpuCounters::read(self.env, &self.processes).await?;
        let [light_puts, light_txns] =
            self.light.each_ref().map(|caller| Calls::from(caller.take()));
        Ok(Period {
            seconds: start.elapsed().as_secs_f64(),
            busy: self.busy.take().into(),
            light_puts,
            light_txns,
            counters: after.zip(before).map(|(after, before)| after.since(before)),
            cpu: cpu_after.since(&cpu_before, self.options.cpu_percent),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_lock_counts_in_every_step_until_it_is_regained() {
        let locks = LostLocks::default();
        locks.lose();
        assert_eq!(locks.end_step(), 1);
        assert_eq!(locks.end_step(), 1, "the lock is still lost");
        locks.regain();
        assert_eq!(locks.end_step(), 1, "the step started without the lock");
        assert_eq!(locks.end_step(), 0);
    }
}
