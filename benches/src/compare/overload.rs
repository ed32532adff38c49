//! Far more writes than three nodes can take: the nodes have one core, the load generator another one.
//!
//! First the best rate is looked for in a closed loop, then a multiple of it is offered in an open one, with one
//! attempt for each write. Our client library would not do that: it lets calls wait before a node is full, and
//! tries again when one is refused. Every write has a key of its own, so that afterwards each key says whether its
//! write was applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_benches::cost::{Count, Reading, spent};
use annulus_benches::drive::IN_FLIGHT_MOST;
use annulus_benches::{
    Distribution, Failure, Found, Meter, Plan, Report, Space, Target, Workload, drive,
};
use annulus_client::{Client, MayHaveApplied};
use annulus_harness::cluster::Cluster as Nodes;
use annulus_runtime::Env;
use annulus_types::limits::{DEADLINE_MOST, MULTI_GET_KEYS};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
#[cfg(target_os = "linux")]
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::args::Overload;
use crate::bench::{VALUE_BYTES, interrupted};
use crate::host::{Host, kib};
use crate::routes::Routes;
use crate::streams::Streams;
use crate::{annulus, runtime};

/// What is offered, in terms of the best rate.
const TIMES: f64 = 5.0;
/// Numbers in flight among which the best rate is looked for, and how long each is tried.
const BEST_AT: [usize; 3] = [1_024, 4_096, 16_384];
const BEST_LENGTH: Duration = Duration::from_secs(5);
const WARM_UP: Duration = Duration::from_secs(1);
/// Operations of a message at most: as our client library.
const TOGETHER: usize = 512;
/// Characters of a line.
const COLUMNS: usize = 80;
/// Questions under way when the keys are read back.
const READS_AT_ONCE: usize = 4;

const GOODPUT_PERCENT_LEAST: f64 = 90.0;
/// Of each node.
const MEMORY_MIB_MOST: u64 = 256;
/// What has to arrive at least, in terms of the best rate.
const SENT_LEAST: f64 = 4.0;

/// Runs the whole question. Not async: what is started inherits the core of the thread that starts it.
///
/// # Errors
/// When it cannot be put, or a bound does not hold.
pub fn run(args: &Overload) -> Result<()> {
    let program = args.program.canonicalize();
    let program = program.with_context(|| format!("there is no {}", args.program.display()))?;
    let (of_nodes, own) = two_cores()?;
    println!("{}; nodes on core {of_nodes}, load on core {own}", Host::read());
    #[cfg(target_os = "linux")]
    pin(of_nodes)?;
    let starting = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let nodes = starting.block_on(async {
        tokio::select! {
            nodes = Nodes::start(&program, 3, "overload") => nodes,
            name = interrupted() => Err(anyhow::anyhow!("{name}")),
        }
    })?;
    drop(starting);
    #[cfg(target_os = "linux")]
    pin(own)?;
    runtime()?.block_on(async {
        tokio::select! {
            outcome = Box::pin(overload(&nodes, Duration::from_secs(args.seconds))) => outcome,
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
    let allowed = sched_getaffinity(None).context("asking for the cores of this process")?;
    let mut cores = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    cores
        .next()
        .zip(cores.next())
        .context("two cores are needed: one for the nodes, one for the load")
}

/// Binds this thread, and what it starts from now on, to a core.
#[cfg(target_os = "linux")]
fn pin(core: usize) -> Result<()> {
    let mut cores = CpuSet::new();
    cores.set(core);
    sched_setaffinity(None, &cores).with_context(|| format!("binding a thread to core {core}"))
}

/// Counts refusals that do not say that nothing was applied.
#[derive(Clone)]
struct Witness {
    streams: Streams<true>,
    unsure: Arc<AtomicU64>,
}

impl Target for Witness {
    async fn read(&self, key: Bytes) -> Result<Found, Failure> {
        self.streams.read(key).await
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<Option<u64>, Failure> {
        let written = self.streams.write(key, value).await;
        written.inspect_err(|failure| {
            if failure.kind == "Overloaded" && failure.may_have_applied != MayHaveApplied::No {
                self.unsure.fetch_add(1, Ordering::Relaxed);
            }
        })
    }
}

struct Bench {
    env: Env,
    target: Witness,
    meter: Meter,
}

impl Bench {
    async fn drive(
        &self,
        space: &Arc<Space>,
        in_flight: usize,
        rate: Option<f64>,
        length: Duration,
    ) -> Result<Report> {
        let plan = Plan {
            workload: Workload::Insert,
            distribution: Distribution::Uniform,
            in_flight,
            rate,
            warm_up: WARM_UP,
            length,
            seed: 1,
        };
        // An interrupted run is dropped as a whole.
        let never = std::future::pending();
        let target = self.target.clone();
        let driven = drive(&self.env, target, space, &plan, &self.meter, never, |_| {});
        Ok(Report::new(&plan, &Box::pin(driven).await?))
    }

    fn space(&self, prefix: &str) -> Arc<Space> {
        Arc::new(Space::new(prefix, 0, VALUE_BYTES, &self.env.random))
    }
}

async fn overload(nodes: &Nodes, length: Duration) -> Result<()> {
    let env = Env::real()?;
    let client = nodes.client().await?;
    let routes = Routes::to_leaders(nodes, &client).await?;
    let streams = Streams::open(&env.tasks, &routes, TOGETHER).await?;
    let target = Witness { streams, unsure: Arc::default() };
    let bench = Bench { env, target, meter: annulus::meter(nodes) };
    let idle = memory(nodes, "VmRSS")?;

    let mut best: f64 = 0.0;
    let space = bench.space("best:");
    for in_flight in BEST_AT {
        let report = Box::pin(bench.drive(&space, in_flight, None, BEST_LENGTH)).await?;
        println!("{in_flight} in flight: {:.0} puts/s", report.throughput);
        best = best.max(report.throughput);
    }
    ensure!(best > 0.0, "no write succeeded in a closed loop");

    let before = bench.meter.read(&bench.env).await;
    let space = bench.space("overload:");
    let report = Box::pin(bench.drive(&space, IN_FLIGHT_MOST, Some(best * TIMES), length)).await?;
    let after = bench.meter.read(&bench.env).await;
    println!("\noffered {:.0} puts/s for {} s:\n{report}", best * TIMES, length.as_secs());
    if let Some(plot) = report.plot(COLUMNS) {
        println!("{plot}");
    }
    let (checked, wrong) = read_back(&client, &space).await?;
    let verdicts = [
        sent(best, &report),
        goodput(best, &report),
        growth(&idle, &memory(nodes, "VmHWM")?),
        elections(&before, &after)?,
        none(
            bench.target.unsure.load(Ordering::Relaxed),
            "refusals as Overloaded without \"not applied\"",
        ),
        none(
            wrong.len() as u64,
            &format!("of {checked} keys that are not as their writes were answered"),
        ),
    ];
    for example in wrong.iter().take(5) {
        println!("{example}");
    }
    for verdict in &verdicts {
        println!("{}: {}", if verdict.holds { "ok" } else { "NOT MET" }, verdict.text);
    }
    let failed = verdicts.iter().filter(|verdict| !verdict.holds).count();
    ensure!(failed == 0, "{failed} of {} bounds do not hold, see above", verdicts.len());
    Ok(())
}

/// A bound, and whether it holds.
#[derive(Debug, PartialEq, Eq)]
struct Verdict {
    holds: bool,
    text: String,
}

fn goodput(best: f64, report: &Report) -> Verdict {
    let percent = report.throughput / best * 100.0;
    let text = format!(
        "goodput {:.0} puts/s, {percent:.0} % of the best rate ({best:.0}/s); wanted: {GOODPUT_PERCENT_LEAST} % at least",
        report.throughput
    );
    Verdict { holds: percent >= GOODPUT_PERCENT_LEAST, text }
}

/// What the kernel says of the memory of each node, KiB.
fn memory(nodes: &Nodes, name: &str) -> Result<Vec<u64>> {
    let of = |node| {
        let id = nodes.process_id(node).with_context(|| format!("node {node} does not run"))?;
        let status = std::fs::read_to_string(format!("/proc/{id}/status"))
            .with_context(|| format!("asking for the memory of node {node}"))?;
        kib(&status, name).with_context(|| format!("the kernel does not tell {name}"))
    };
    nodes.nodes().map(of).collect()
}

/// The peaks of the nodes against what they had before any load, KiB.
fn growth(idle: &[u64], peaks: &[u64]) -> Verdict {
    let grown = idle.iter().zip(peaks).map(|(idle, peak)| peak.saturating_sub(*idle) / 1_024);
    let (most, sum) = (grown.clone().max().unwrap_or(0), grown.sum::<u64>());
    let text = format!(
        "memory of a node at most {most} MiB above idle (all nodes: {sum} MiB); \
         wanted: {MEMORY_MIB_MOST} MiB at most"
    );
    Verdict { holds: most <= MEMORY_MIB_MOST, text }
}

/// Whether the nodes were really offered too much: a write that waits in the load generator is none.
fn sent(best: f64, report: &Report) -> Verdict {
    let answered = report.latency.count + report.failed.values().sum::<u64>();
    let times = answered as f64 / report.seconds / best;
    let text = format!(
        "{times:.1} times the best rate answered or refused; wanted: {SENT_LEAST} at least"
    );
    Verdict { holds: times >= SENT_LEAST, text }
}

fn elections(before: &Reading, after: &Reading) -> Result<Verdict> {
    let terms =
        *spent(before, after).get(&Count::Terms).context("the nodes do not tell their terms")?;
    Ok(none(terms, "elections"))
}

fn none(count: u64, what: &str) -> Verdict {
    Verdict { holds: count == 0, text: format!("{count} {what}; wanted: none") }
}

/// Reads every key that a write was sent for. Returns how many, and what is wrong with some: a write that was
/// refused as not applied is there, or an acknowledged one is not.
async fn read_back(client: &Client, space: &Space) -> Result<(u64, Vec<String>)> {
    let touched = space.touched();
    let questions = touched.chunks(MULTI_GET_KEYS).map(|numbers| async move {
        let keys = numbers.iter().map(|number| space.key(*number));
        let all = client.multi_get(keys).deadline(DEADLINE_MOST).await?;
        let wrong = numbers.iter().zip(all).filter_map(|(number, found)| {
            let found = Found { version: Some(found.version.0), value: found.value };
            let verdict = space.check(*number, &space.known(*number), &found);
            verdict.err().map(|wrong| format!("key {number}: {wrong}"))
        });
        anyhow::Ok(wrong.collect::<Vec<String>>())
    });
    let answers = stream::iter(questions).buffer_unordered(READS_AT_ONCE);
    let wrong: Vec<Vec<String>> = answers.try_collect().await.context("reading the keys back")?;
    Ok((touched.len() as u64, wrong.concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_that_grows_most_decides() {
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
    fn one_of_what_must_not_happen_is_too_many() {
        assert!(none(0, "elections").holds);
        assert_eq!(none(2, "elections").text, "2 elections; wanted: none");
        assert!(!none(2, "elections").holds);
    }
}
