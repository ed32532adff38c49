//! Grows and drains a cluster with default settings under load, so that the manager has to split groups.
//!
//! The cluster starts with the first of the given sizes. In each later step, nodes join together, or the newest ones
//! are drained together, removed and stopped. Clients put, get and increment throughout each step. The pass criteria
//! are:
//!
//! - No request fails within its 5 s deadline.
//! - After each step, no key is lost, no increment is applied twice, and no node holds an orphan replica.
//! - Once the manager has settled, no node leads or holds more than 1.15 times its share of shards, or its share
//!   rounded up. An older release has to meet only its own [`Limits`].
//! - A write crossed a split. Otherwise the run proves nothing.
//!
//! With `--merge-after`, each step also waits for the manager's merges, beside the clients of `witnesses`. Some groups
//! must merge, and three nodes must end with at most four groups.
//!
//! The longest write pauses around a split and a merge are printed next to their target. They depend on the build and
//! the machine, so a miss does not fail the run. The nightly record marks it.

mod witnesses;

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use tokio::time::Instant;

use super::MissedBound;
use super::resizing::{self, Workload};
use super::setup::{Seed, on_cluster, positive};
use crate::cluster::{Cluster, Layout};
use crate::faults::balance::{Balance, Limits};
use crate::faults::status::REPLICATION;
use crate::faults::{admin, waits};
use crate::load::Spec;
use crate::program::Program;

/// Every node is a process on this machine.
const MAX_NODES: u16 = 50;
const VALUE_BYTES: usize = 100;
const TARGET_PAUSE_MS: u64 = 500;
const MAX_GROUPS_ON_THREE_NODES: usize = 4;
const HEADER: &str = "nodes  groups  led shards  max/mean   copies  max/mean  seconds  requests  failed  split pause  \
                      merges  merge pause";

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// The initial number of nodes, and the number after each step
    #[arg(long, value_name = "N,...", default_value = "1,3,6,9,3", value_delimiter = ',')]
    steps: Vec<u16>,
    /// Wait for merges after each step, with this value of the setting merge_after, such as 2s
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    merge_after: Option<Duration>,
    /// Number of shards; by default, that of `annulus init`
    #[arg(long, value_name = "N")]
    shards: Option<u32>,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    keys: u64,
    /// Concurrent clients
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = positive())]
    clients: u64,
    #[command(flatten)]
    seed: Seed,
}

pub async fn run(options: &Options) -> Result<()> {
    check_steps(&options.steps)?;
    let is_off = options.merge_after.is_some_and(|time| time.as_millis() == 0);
    ensure!(!is_off, "--merge-after must be at least 1ms");
    let spec = resizing::spec(options.keys, VALUE_BYTES, options.clients, options.seed)?;
    let shards = options.shards.unwrap_or(0);
    let layout = Layout { nodes: options.steps[0], shards, ..Layout::default() };
    on_cluster(&options.program, "growth", layout, async |cluster| {
        drive(cluster, &spec, options).await
    })
    .await
}

fn check_steps(steps: &[u16]) -> Result<()> {
    ensure!(steps.len() >= 2, "--steps needs at least two cluster sizes, such as 1,3");
    for size in steps {
        ensure!((1..=MAX_NODES).contains(size), "--steps: sizes are 1 to {MAX_NODES}, got {size}");
    }
    for (from, to) in steps.iter().zip(&steps[1..]) {
        ensure!(from != to, "--steps: each size must differ from the one before, got {from},{to}");
        ensure!(
            to > from || usize::from(*to) >= REPLICATION,
            "--steps: a cluster cannot be drained to fewer than {REPLICATION} nodes, got {to}"
        );
    }
    Ok(())
}

/// The measurements of one step.
struct Outcome {
    balance: Balance,
    merges: usize,
    split_pause_ms: Option<u64>,
    merge_pause_ms: Option<u64>,
}

async fn drive(cluster: &mut Cluster, spec: &Spec, options: &Options) -> Result<()> {
    let mut nodes = Vec::from_iter(cluster.nodes());
    let mut work = Workload::preload(cluster, spec, options.clients).await?;
    let (client, version) = (cluster.client().await?, cluster.machine_version().await?);
    let limits = Limits::of_new_cluster(version);
    let (mut violated, mut longest_split_ms, mut longest_merge_ms) = (Vec::new(), None, None);
    if limits == Limits::Coarse {
        ensure!(options.merge_after.is_none(), "--merge-after: this release does not merge groups");
        println!("this is an older release, so its own limits apply");
    }
    println!("led shards and shard copies are per node\n{HEADER}");
    for &size in &options.steps[1..] {
        let (began, calls, failed) = (Instant::now(), work.calls, work.total().failed());
        work.resume();
        let stepping = Box::pin(step(cluster, &mut nodes, size.into(), &work, options.merge_after));
        let Outcome { balance, merges, split_pause_ms, merge_pause_ms } = match options.merge_after
        {
            Some(_) => Box::pin(witnesses::beside(&client, options.seed.get(), stepping)).await?,
            None => stepping.await?,
        };
        let seconds = began.elapsed().as_secs_f64();
        work.end_step(cluster, &nodes).await?;
        let shown =
            |pause_ms: Option<u64>| pause_ms.map_or("-".to_owned(), |ms| format!("{ms} ms"));
        println!(
            "{size:>5}  {:>6}  {:>10}  {:>8.2}  {:>7}  {:>8.2}  {seconds:>7.1}  {:>8}  {:>6}  {:>11}  \
             {merges:>6}  {:>11}",
            balance.groups,
            balance.leaders,
            balance.leaders.ratio(),
            balance.copies,
            balance.copies.ratio(),
            work.calls - calls,
            work.total().failed() - failed,
            shown(split_pause_ms),
            shown(merge_pause_ms)
        );
        longest_split_ms = longest_split_ms.max(split_pause_ms);
        longest_merge_ms = longest_merge_ms.max(merge_pause_ms);
        violated.extend(balance.check(limits).err().map(|error| format!("{size} nodes: {error}")));
        let groups = balance.groups;
        if options.merge_after.is_some() && size == 3 && groups > MAX_GROUPS_ON_THREE_NODES {
            violated
                .push(format!("3 nodes keep {groups} groups, limit {MAX_GROUPS_ON_THREE_NODES}"));
        }
    }
    println!("{work}");
    if work.total().failed() > 0 {
        violated.push("some requests failed".to_owned());
    }
    match longest_split_ms {
        Some(ms) => print_pause("split", ms),
        None => violated.push("no group was split; add a larger size to --steps".to_owned()),
    }
    if options.merge_after.is_some() {
        println!("transactions, held locks, the watch and TTLs were unbroken");
        match longest_merge_ms {
            Some(ms) => print_pause("merge", ms),
            None => violated.push("no groups merged; end --steps with a smaller size".to_owned()),
        }
    }
    work.verdict(violated)
}

fn print_pause(cause: &str, ms: u64) {
    let pause = format!("longest write pause around a {cause}: {ms} ms");
    if ms < TARGET_PAUSE_MS {
        println!("{pause}; the target of {TARGET_PAUSE_MS} ms is met");
    } else {
        println!("{}", MissedBound(format!("{pause}, target {TARGET_PAUSE_MS} ms")));
    }
}

/// Resizes the cluster, and then lets its groups merge. Merging is off in between, which tells the two pauses apart.
async fn step(
    cluster: &mut Cluster,
    nodes: &mut Vec<u16>,
    size: usize,
    work: &Workload,
    merge_after: Option<Duration>,
) -> Result<Outcome> {
    let take_pause_ms = || work.load.stats().handovers.split_pause_us.take().map(|us| us / 1_000);
    let balance = resize(cluster, nodes, size).await?;
    let mut outcome =
        Outcome { balance, merges: 0, split_pause_ms: take_pause_ms(), merge_pause_ms: None };
    if let Some(time) = merge_after {
        let client = cluster.client().await?;
        admin::set_merge_after(&client, time).await?;
        let balance = waits::merged(&client, nodes).await?;
        admin::set_merge_after(&client, Duration::ZERO).await?;
        // This also gives the load time to reach the last child.
        waits::no_orphans(cluster, nodes).await?;
        outcome.merges = outcome.balance.groups.saturating_sub(balance.groups);
        outcome.merge_pause_ms = take_pause_ms().filter(|_| outcome.merges > 0);
        outcome.balance = balance;
    }
    Ok(outcome)
}

/// Adds nodes or removes the newest ones until there are `size`, and waits until the cluster has settled.
async fn resize(cluster: &mut Cluster, nodes: &mut Vec<u16>, size: usize) -> Result<Balance> {
    let client = cluster.client().await?;
    while nodes.len() < size {
        nodes.push(cluster.add_node()?);
    }
    let (staying, leaving) = nodes.split_at(size);
    for node in leaving {
        admin::drain(&client, *node, true).await?;
    }
    let balance = waits::grown(&client, staying).await?;
    waits::no_orphans(cluster, nodes).await?;
    for node in nodes.split_off(size) {
        admin::retire(cluster, &client, node).await?;
    }
    Ok(balance)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_steps_are_rejected() {
        assert!(check_steps(&[1, 2, 6, 9, 3]).is_ok());
        for (steps, message) in [
            (&[3][..], "at least two"),
            (&[0, 3], "1 to 50"),
            (&[3, 3], "must differ"),
            (&[4, 2], "fewer than 3"),
        ] {
            let error = check_steps(steps).unwrap_err().to_string();
            assert!(error.contains(message), "{steps:?}: {error}");
        }
    }
}
