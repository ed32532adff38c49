//! Grows and drains a cluster with default settings under load, so that the manager has to split groups.
//!
//! The cluster starts with the first of the given sizes. In each later step, nodes join together, or the newest ones
//! are drained together, removed and stopped. Clients put, get and increment throughout each step. The pass criteria
//! are:
//!
//! - No request fails within its 5 s deadline.
//! - After each step, no key is lost, no increment is applied twice, and no node holds an orphan replica.
//! - Once the manager has settled, max/mean is at most 1.25 for shard copies and 1.5 for leaders (`balance`).
//! - A write crossed a split. Otherwise the run proves nothing.
//!
//! The longest write pause around a split (`pauses`) is printed next to its target. It depends on the build and the
//! machine, so it does not fail the run.

use std::path::PathBuf;

use annulus_runtime::Env;
use anyhow::{Result, ensure};

use super::load::{Load, Shape};
use super::placement::REPLICATION;
use super::{balance, kept_if_failed, load_summary, placement, verdict, violations_of_load};
use crate::cluster::Cluster;

/// Every node is a process on this machine.
const MAX_NODES: u16 = 50;
const VALUE_BYTES: usize = 100;
const TARGET_PAUSE_MS: u64 = 500;
const HEADER: &str = "nodes  groups  copies  leaders  seconds  requests  failed  split pause";

#[derive(Clone, Debug)]
pub struct Options {
    pub program: PathBuf,
    /// The initial number of nodes, followed by the number after each step.
    pub steps: Vec<u16>,
    /// Number of keys for puts and gets, at least one per client. Each client also has 64 counters.
    pub keys: u64,
    /// Number of clients. Each runs a closed loop over its own keys.
    pub clients: u64,
    /// Random seed for the clients' operations. Timing is not reproducible.
    pub seed: u64,
}

pub async fn run(options: &Options) -> Result<()> {
    let Options { program, steps, keys, clients, seed } = options.clone();
    check_steps(&steps)?;
    let shape = Shape { keys, value_bytes: VALUE_BYTES, clients, seed, has_probes: false };
    shape.check()?;
    let mut cluster = Cluster::start(&program, steps[0], "growth").await?;
    let outcome = Box::pin(drive(&mut cluster, shape, &steps[1..])).await;
    kept_if_failed(&mut cluster, outcome)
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

async fn drive(cluster: &mut Cluster, shape: Shape, sizes: &[u16]) -> Result<()> {
    let env = Env::real()?;
    let mut nodes: Vec<u32> = cluster.nodes().map(u32::from).collect();
    let mut load = Box::pin(Load::begin(&env, cluster, shape)).await?;
    let (mut violated, mut longest_pause_ms) = (Vec::new(), None);
    println!("copies and leaders are max/mean, counted in shards\n{HEADER}");
    for &size in sizes {
        let (began_us, before) = (env.clock.monotonic_us(), load.stats());
        load.start();
        let balance = Box::pin(resize(cluster, &mut nodes, size.into())).await?;
        let seconds = (env.clock.monotonic_us() - began_us) as f64 / 1e6;
        load.stop().await?;
        let (after, pause_ms) = (load.stats(), load.take_split_pause_us().map(|us| us / 1_000));
        println!(
            "{size:>5}  {:>6}  {:>6.2}  {:>7.2}  {seconds:>7.1}  {:>8}  {:>6}  {:>11}",
            balance.groups,
            balance.copies.ratio(),
            balance.leaders.ratio(),
            after.calls - before.calls,
            after.failed() - before.failed(),
            pause_ms.map_or("-".to_owned(), |ms| format!("{ms} ms"))
        );
        longest_pause_ms = longest_pause_ms.max(pause_ms);
        violated.extend(balance.check().err().map(|error| format!("{size} nodes: {error}")));
        Box::pin(load.check(cluster)).await?;
    }
    println!("{}", load_summary(&load));
    violated.extend(violations_of_load(&load));
    if load.stats().failed() > 0 {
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
    verdict(&violated)
}

/// Adds nodes or removes the newest ones until there are `size`, and waits until the cluster has settled.
async fn resize(
    cluster: &mut Cluster,
    nodes: &mut Vec<u32>,
    size: usize,
) -> Result<balance::Balance> {
    let client = cluster.client().await?;
    while nodes.len() < size {
        nodes.push(cluster.add_node()?.into());
    }
    let (staying, leaving) = nodes.split_at(size);
    for node in leaving {
        placement::drain(&client, *node, true).await?;
    }
    let balance = balance::wait_settled(&client, staying).await?;
    placement::wait_no_orphans(cluster, nodes).await?;
    for node in nodes.split_off(size) {
        placement::remove(&client, node).await?;
        // The node exits when it learns of its removal. Kill it in case it has not yet.
        cluster.kill(u16::try_from(node)?)?;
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
