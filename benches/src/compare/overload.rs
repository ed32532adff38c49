//! Offers clusters more than they can handle. The phases under CPU quotas are in [`steps`].
//!
//! The phase `flood` is here. Its three nodes share one core, and the load generator has another.
//!
//! A closed loop first finds the peak rate. An open loop then offers a multiple of it, with one attempt per write. The
//! client library is not used, because it applies backpressure and retries rejected writes. Every write has its own
//! key, so reading the keys back shows which writes were applied.
//!
//! Throughput falls as a store grows. The goodput is therefore compared with an equally long closed loop, which runs
//! first, on another cluster that has gone through the same search for the peak.

mod caller;
mod counters;
mod options;
mod results;
mod steps;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster as Nodes, Layout};
use annulus_load::cost::{Count, Reading, spent};
use annulus_load::report::Latency;
use annulus_load::{Distribution, Found, Meter, Plan, Report, Space, Workload, drive};
use annulus_runtime::Env;
use annulus_types::limits::{MAX_DEADLINE, MULTI_GET_KEYS};
use anyhow::{Context as _, Result, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
#[cfg(target_os = "linux")]
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

pub use self::options::Overload;
use self::options::Phase;
use crate::bench::interrupted;
use crate::flood::{self, MAX_CALLS_PER_MESSAGE, Replies};
use crate::host::{self, Host, memory_kib};
use crate::round::VALUE_BYTES;
use crate::routes::Routes;
use crate::streams::Streams;
use crate::{annulus, measure, runtime};

/// The offered rate as a multiple of the peak rate.
const OVERLOAD_FACTOR: f64 = 5.0;
/// The concurrency levels that are tried to find the peak rate.
const PEAK_CONCURRENCY: [usize; 3] = [1_024, 4_096, 16_384];
const PEAK_DURATION: Duration = Duration::from_secs(5);
const WARM_UP: Duration = Duration::from_secs(1);
const READ_CONCURRENCY: usize = 4;
const PREFIX: &str = "overload:";
/// With the default budget, the caches and buffers alone may exceed [`MAX_MEMORY_GROWTH_MIB`].
const MEMORY_FLAG: &str = "--memory=128MiB";

const MIN_GOODPUT_PERCENT: f64 = 90.0;
/// The maximum memory that a node may use under overload, in addition to its idle memory.
const MAX_MEMORY_GROWTH_MIB: u64 = 256;
/// The last quarter of the overload must add less than this to the peak memory of each node.
const LATE_GROWTH_LIMIT_PERCENT: f64 = 5.0;
/// The minimum rate that must reach the nodes, as a multiple of the peak rate.
const MIN_SENT_FACTOR: f64 = 4.0;

/// Runs the chosen phases. The flood is the last, because it pins this thread to a core.
pub fn run(args: &Overload) -> Result<()> {
    if args.phases.iter().any(|phase| *phase != Phase::Flood) {
        measure(Box::pin(steps::run(args)))?;
    } else {
        ensure!(
            args.quota.json.is_none(),
            "the phase `flood` writes no JSON; add another to --phases"
        );
    }
    if args.phases.contains(&Phase::Flood) {
        run_flood(args)?;
    }
    Ok(())
}

/// Fails if a bound is violated. It is not async, because children inherit the CPU affinity of the thread that starts
/// them.
fn run_flood(args: &Overload) -> Result<()> {
    host::prepare()?;
    let program = &args.program;
    let (node_core, own_core) = two_cores()?;
    println!("{}; nodes on core {node_core}, load on core {own_core}", Host::read());
    let (cores, length) = ((node_core, own_core), Duration::from_secs(args.seconds));
    let sustained = on_new_cluster(program, cores, async |nodes| closed_loop(nodes, length).await)?;
    let goodput =
        on_new_cluster(program, cores, async |nodes| overload(nodes, length, sustained).await)?;
    judge_goodput(&goodput, args.allow_slow)
}

/// The goodput is compared with a separate run, so a change in the machine's speed is enough to miss its bound.
fn judge_goodput(goodput: &Verdict, allow_slow: bool) -> Result<()> {
    if !goodput.holds {
        let miss = format!("missed a timing bound: {}", goodput.text);
        ensure!(allow_slow, miss);
        println!("{miss}");
    }
    Ok(())
}

/// Starts three nodes on the first of `cores`, runs `work` on the second, and stops the nodes.
fn on_new_cluster<T>(
    program: &Path,
    #[cfg_attr(
        not(target_os = "linux"),
        expect(unused_variables, reason = "only Linux pins threads")
    )]
    cores: (usize, usize),
    work: impl AsyncFnOnce(&Nodes) -> Result<T>,
) -> Result<T> {
    let layout = Layout { flags: vec![MEMORY_FLAG.to_owned()], ..Layout::default() };
    #[cfg(target_os = "linux")]
    pin(cores.0)?;
    let starting = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let nodes = starting.block_on(async {
        tokio::select! {
            nodes = Nodes::start_with_layout(program, "overload", &layout) => nodes,
            name = interrupted() => Err(anyhow::anyhow!("{name}")),
        }
    })?;
    drop(starting);
    #[cfg(target_os = "linux")]
    pin(cores.1)?;
    runtime()?.block_on(async {
        tokio::select! {
            outcome = Box::pin(work(&nodes)) => outcome,
            name = interrupted() => Err(anyhow::anyhow!("{name}")),
        }
    })
}

#[cfg(not(target_os = "linux"))]
fn two_cores() -> Result<(usize, usize)> {
    anyhow::bail!("the overload benchmark pins threads to cores, which needs Linux")
}

#[cfg(target_os = "linux")]
fn two_cores() -> Result<(usize, usize)> {
    let allowed = sched_getaffinity(None).context("cannot read the CPU affinity")?;
    let mut cores = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    cores
        .next()
        .zip(cores.next())
        .context("two cores are needed: one for the nodes, one for the load")
}

/// Pins this thread to a core, along with the threads and processes that it starts later.
#[cfg(target_os = "linux")]
fn pin(core: usize) -> Result<()> {
    let mut cores = CpuSet::new();
    cores.set(core);
    sched_setaffinity(None, &cores).with_context(|| format!("cannot pin a thread to core {core}"))
}

struct Bench {
    env: Env,
    routes: Routes,
    target: Streams,
    meter: Meter,
}

impl Bench {
    async fn connect(nodes: &Nodes, client: &Client) -> Result<Self> {
        let env = Env::real()?;
        let routes = Routes::to_leaders(nodes, client).await?;
        let target = Streams::open(&env.tasks, &routes, MAX_CALLS_PER_MESSAGE).await?;
        Ok(Self { env, routes, target, meter: annulus::meter(nodes) })
    }

    async fn drive(
        &self,
        space: &Arc<Space>,
        in_flight: usize,
        length: Duration,
    ) -> Result<Report> {
        let plan = Plan {
            workload: Workload::Insert,
            distribution: Distribution::Uniform,
            in_flight,
            rate: None,
            warm_up: WARM_UP,
            length,
            seed: 1,
        };
        // This run needs no interrupt signal, because an interrupt cancels the whole benchmark.
        let never = std::future::pending();
        let target = self.target.clone();
        let driven = drive(&self.env, target, space, &plan, &self.meter, never, |_| {});
        Ok(Report::new(&plan, &Box::pin(driven).await?))
    }

    fn space(&self, prefix: &str) -> Arc<Space> {
        Arc::new(Space::new(prefix, 0, VALUE_BYTES, &self.env.random))
    }

    /// Returns the peak rate, and the concurrency that reached it.
    async fn find_peak(&self) -> Result<(f64, usize)> {
        let (mut best, space) = ((0.0, 0), self.space("best:"));
        for in_flight in PEAK_CONCURRENCY {
            let report = Box::pin(self.drive(&space, in_flight, PEAK_DURATION)).await?;
            println!("{in_flight} in flight: {:.0} puts/s", report.throughput);
            if report.throughput > best.0 {
                best = (report.throughput, in_flight);
            }
        }
        ensure!(best.0 > 0.0, "cannot measure the peak rate, because no write succeeded");
        Ok(best)
    }
}

/// Returns the rate that a closed loop sustains for `length`, at its best concurrency.
async fn closed_loop(nodes: &Nodes, length: Duration) -> Result<f64> {
    let bench = Bench::connect(nodes, &nodes.client().await?).await?;
    let (_, in_flight) = bench.find_peak().await?;
    let report = Box::pin(bench.drive(&bench.space(PREFIX), in_flight, length)).await?;
    println!("{in_flight} in flight for {} s: {:.0} puts/s\n", length.as_secs(), report.throughput);
    ensure!(report.throughput > 0.0, "no write succeeded in the closed loop");
    Ok(report.throughput)
}

/// Returns the verdict on the goodput, and fails if any other bound is violated.
async fn overload(nodes: &Nodes, length: Duration, sustained: f64) -> Result<Verdict> {
    let client = nodes.client().await?;
    let bench = Bench::connect(nodes, &client).await?;
    let idle = memory(nodes, "VmRSS")?;
    let (peak, _) = bench.find_peak().await?;

    let before = bench.meter.read(&bench.env).await;
    let space = bench.space(PREFIX);
    let rate = peak * OVERLOAD_FACTOR;
    let load = Box::pin(flood::run(&bench.routes, &space, rate, WARM_UP, length));
    let (Replies { ledger, answered, ambiguous }, early_memory) = tokio::try_join!(load, async {
        tokio::time::sleep(WARM_UP + length * 3 / 4).await;
        memory(nodes, "VmHWM")
    })?;
    let after = bench.meter.read(&bench.env).await;
    let Latency { count, p50_us, p99_us, .. } = (&ledger.all_latencies()).into();
    println!(
        "\noffered {rate:.0} puts/s for {} s: {count} applied (p50 {} ms, p99 {} ms), failed: {:?}\n",
        length.as_secs(),
        p50_us / 1_000,
        p99_us / 1_000,
        ledger.failed
    );
    let per_second = |count: u64| count as f64 / length.as_secs_f64();
    // Reading the keys back fills the row cache, which the overload does not.
    let peak_memory = memory(nodes, "VmHWM")?;
    let (checked, wrong) = read_back(&client, &space).await?;
    let verdicts = [
        sent(&answered, &bench.routes.shares(), peak * length.as_secs_f64()),
        growth(&idle, &peak_memory),
        late_growth(&early_memory, &peak_memory),
        elections(&before, &after)?,
        none(ambiguous, "`Overloaded` errors that may have been applied"),
        none(wrong.len() as u64, &format!("of {checked} keys contradict the reply to their write")),
    ];
    for example in wrong.iter().take(5) {
        println!("{example}");
    }
    let goodput = goodput(sustained, per_second(count));
    for verdict in verdicts.iter().chain([&goodput]) {
        println!("{}: {}", if verdict.holds { "ok" } else { "NOT MET" }, verdict.text);
    }
    ensure!(verdicts.iter().all(|verdict| verdict.holds), "a bound was violated, see above");
    ensure!(count > 0, "no write succeeded under overload");
    Ok(goodput)
}

/// One pass criterion of the benchmark, and whether it was met.
#[derive(Debug, PartialEq, Eq)]
struct Verdict {
    holds: bool,
    text: String,
}

fn goodput(sustained: f64, applied: f64) -> Verdict {
    let percent = applied / sustained * 100.0;
    let text = format!(
        "goodput {applied:.0} puts/s, {percent:.0} % of the closed loop ({sustained:.0}/s); required: at least \
            {MIN_GOODPUT_PERCENT} %"
    );
    Verdict { holds: percent >= MIN_GOODPUT_PERCENT, text }
}

/// Reads a memory field of each node from `/proc`, in KiB.
fn memory(nodes: &Nodes, name: &str) -> Result<Vec<u64>> {
    let of = |node| {
        let id = nodes.process_id(node).with_context(|| format!("node {node} is not running"))?;
        memory_kib(id, name)
    };
    nodes.nodes().map(of).collect()
}

/// Compares each node's peak memory with its idle memory. Both are in KiB.
fn growth(idle: &[u64], peaks: &[u64]) -> Verdict {
    let grown = idle.iter().zip(peaks).map(|(idle, peak)| peak.saturating_sub(*idle) / 1_024);
    let (max, sum) = (grown.clone().max().unwrap_or(0), grown.sum::<u64>());
    let text = format!(
        "node memory up to {max} MiB above idle (all nodes: {sum} MiB); required: at most {MAX_MEMORY_GROWTH_MIB} MiB"
    );
    Verdict { holds: max <= MAX_MEMORY_GROWTH_MIB, text }
}

/// Compares each node's peak memory with its peak after three quarters of the overload.
fn late_growth(early: &[u64], peaks: &[u64]) -> Verdict {
    let added =
        |(early, peak): (&u64, &u64)| peak.saturating_sub(*early) as f64 * 100.0 / *early as f64;
    let percent = early.iter().zip(peaks).map(added).fold(0.0, f64::max);
    let text = format!(
        "node memory grew by up to {percent:.1} % in the last quarter; required: under {LATE_GROWTH_LIMIT_PERCENT} %"
    );
    Verdict { holds: percent < LATE_GROWTH_LIMIT_PERCENT, text }
}

/// Checks that every node was really overloaded, relative to its share of the `peak_puts` that the nodes can apply in
/// the same time. Writes that waited in the load generator do not count.
fn sent(answered: &[u64], shares: &[f64], peak_puts: f64) -> Verdict {
    let factors =
        answered.iter().zip(shares).map(|(count, share)| *count as f64 / share / peak_puts);
    let times = factors.fold(f64::INFINITY, f64::min);
    let text = format!(
        "each node acknowledged or rejected {times:.1} times its peak rate or more; required: at least \
            {MIN_SENT_FACTOR}"
    );
    Verdict { holds: times >= MIN_SENT_FACTOR, text }
}

fn elections(before: &Reading, after: &Reading) -> Result<Verdict> {
    let terms =
        *spent(before, after).get(&Count::Terms).context("the nodes report no Raft terms")?;
    Ok(none(terms, "elections"))
}

fn none(count: u64, what: &str) -> Verdict {
    Verdict { holds: count == 0, text: format!("{count} {what}; required: none") }
}

/// Reads back every key for which a write was sent. Returns the number of keys and the violations, such as a rejected
/// write that is present or an acknowledged write that is missing.
async fn read_back(client: &Client, space: &Space) -> Result<(u64, Vec<String>)> {
    let touched = space.touched();
    let requests = touched.chunks(MULTI_GET_KEYS).map(|numbers| async move {
        let keys = numbers.iter().map(|number| space.key(*number));
        let all = client.multi_get(keys).deadline(MAX_DEADLINE).await?;
        let wrong = numbers.iter().zip(all).filter_map(|(number, found)| {
            let found = Found { version: Some(found.version.0), value: found.value };
            let verdict = space.check(*number, &space.known(*number), &found);
            verdict.err().map(|wrong| format!("key {number}: {wrong}"))
        });
        anyhow::Ok(wrong.collect::<Vec<String>>())
    });
    let answers = stream::iter(requests).buffer_unordered(READ_CONCURRENCY);
    let wrong: Vec<Vec<String>> = answers.try_collect().await.context("cannot read back keys")?;
    Ok((touched.len() as u64, wrong.concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limit_applies_to_the_node_that_grew_most() {
        let mib = 1_024;
        let idle = [40 * mib, 50 * mib];
        for (peaks, holds) in [([296 * mib, 60 * mib], true), ([50 * mib, 307 * mib], false)] {
            let verdict = growth(&idle, &peaks);
            assert_eq!(verdict.holds, holds, "{}", verdict.text);
        }
        assert!(
            growth(&idle, &[50 * mib, 70 * mib]).text.contains("20 MiB above idle (all nodes: 30")
        );
    }

    #[test]
    fn low_goodput_fails_unless_it_is_allowed() {
        assert!(judge_goodput(&goodput(100.0, 90.0), false).is_ok());
        assert!(judge_goodput(&goodput(100.0, 89.0), false).is_err());
        assert!(judge_goodput(&goodput(100.0, 89.0), true).is_ok());
    }

    #[test]
    fn every_node_must_be_overloaded() {
        assert!(sent(&[300, 100], &[0.75, 0.25], 100.0).holds);
        assert!(!sent(&[400, 99], &[0.75, 0.25], 100.0).holds);
    }

    #[test]
    fn memory_of_every_node_must_level_off() {
        assert!(late_growth(&[100, 200], &[104, 209]).holds);
        assert!(!late_growth(&[100, 200], &[105, 200]).holds);
    }

    #[test]
    fn check_that_requires_zero_events_fails_on_a_nonzero_count() {
        assert!(none(0, "elections").holds);
        assert_eq!(none(2, "elections").text, "2 elections; required: none");
        assert!(!none(2, "elections").holds);
    }
}
