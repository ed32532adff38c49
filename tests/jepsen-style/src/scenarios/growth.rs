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
//! The longest write pause around a split is printed next to its target. It depends on the build and the
//! machine, so it does not fail the run.

use anyhow::{Result, ensure};
use clap::Args;
use tokio::time::Instant;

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
const HEADER: &str = "nodes  groups  led shards  max/mean   copies  max/mean  seconds  requests  failed  split pause";

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// The initial number of nodes, and the number after each step
    #[arg(long, value_name = "N,...", default_value = "1,3,6,9,3", value_delimiter = ',')]
    steps: Vec<u16>,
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
    let spec = resizing::spec(options.keys, VALUE_BYTES, options.clients, options.seed)?;
    let layout = Layout { nodes: options.steps[0], ..Layout::default() };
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

async fn drive(cluster: &mut Cluster, spec: &Spec, options: &Options) -> Result<()> {
    let mut nodes = Vec::from_iter(cluster.nodes());
    let mut work = Workload::preload(cluster, spec, options.clients).await?;
    let limits = Limits::of_new_cluster(cluster.machine_version().await?);
    let (mut violated, mut longest_pause_ms) = (Vec::new(), None);
    if limits == Limits::Coarse {
        println!("this is an older release, so its own limits apply");
    }
    println!("led shards and shard copies are per node\n{HEADER}");
    for &size in &options.steps[1..] {
        let (began, calls, failed) = (Instant::now(), work.calls, work.total().failed());
        work.resume();
        let balance = resize(cluster, &mut nodes, size.into()).await?;
        let seconds = began.elapsed().as_secs_f64();
        work.end_step(cluster, &nodes).await?;
        let pause_ms = work.load.stats().handovers.split_pause_us.take().map(|us| us / 1_000);
        println!(
            "{size:>5}  {:>6}  {:>10}  {:>8.2}  {:>7}  {:>8.2}  {seconds:>7.1}  {:>8}  {:>6}  {:>11}",
            balance.groups,
            balance.leaders,
            balance.leaders.ratio(),
            balance.copies,
            balance.copies.ratio(),
            work.calls - calls,
            work.total().failed() - failed,
            pause_ms.map_or("-".to_owned(), |ms| format!("{ms} ms"))
        );
        longest_pause_ms = longest_pause_ms.max(pause_ms);
        violated.extend(balance.check(limits).err().map(|error| format!("{size} nodes: {error}")));
    }
    println!("{work}");
    if work.total().failed() > 0 {
        violated.push("some requests failed".to_owned());
    }
    match longest_pause_ms {
        Some(ms) => {
            let outcome = if ms < TARGET_PAUSE_MS { "met" } else { "missed" };
            println!(
                "longest write pause around a split: {ms} ms; the target of {TARGET_PAUSE_MS} ms is {outcome}"
            );
        }
        None => violated.push("no group was split; add a larger size to --steps".to_owned()),
    }
    work.verdict(violated)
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
