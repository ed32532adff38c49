//! Measures the worst request latency while a leader is killed or paused.
//!
//! An open-loop load runs through one shared client. A leader node gets SIGKILL or SIGSTOP, and is
//! restarted or resumed once the other nodes serve all of its shards. SIGSTOP is the harder case, because connections
//! stay open and nothing signals the failure.
//!
//! # Pass criteria
//!
//! - From each fault until the node leads its groups again, no operation waits longer than 0.8 s (SIGKILL) or 1.5 s
//!   (SIGSTOP), measured from its scheduled start.
//! - No operation fails, no acknowledged write is lost, and no rejected write appears.

use anyhow::{Result, ensure};
use clap::Args;

use super::MissedBound;
use super::setup::{Seed, on_cluster, positive};
use crate::cluster::{Cluster, Layout};
use crate::faults::nodes::{self, Outage};
use crate::load::{Load, Samples, Spec};
use crate::program::Program;

/// Each fault with its name and the latency that it may cause, in milliseconds.
const FAULTS: [(Outage, &str, u64); 2] =
    [(Outage::Kill, "killed", 800), (Outage::Pause, "stopped", 1_500)];

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Faults of each kind
    #[arg(long, value_name = "N", default_value_t = 20)]
    times: u64,
    /// Operations per second of the open-loop load
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = positive())]
    rate: u64,
    #[command(flatten)]
    seed: Seed,
}

pub async fn run(options: &Options) -> Result<()> {
    ensure!(options.times >= 1, "--times must be at least 1, got {}", options.times);
    on_cluster(&options.program, "failover", Layout::default(), async |cluster| {
        drive(cluster, options).await
    })
    .await
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    // A separate client, so that the routes it learns do not help the client under test.
    let (watcher, random) = (cluster.client().await?, options.seed.random());
    cluster.wait_homes(&watcher).await?;
    let spec = Spec::open_loop(options.rate, random.u64());
    let mut load = Load::start(spec, vec![cluster.warm_client().await?]);
    let mut maxima = FAULTS.map(|_| Samples::default());
    for ((outage, name, _), maxima) in FAULTS.into_iter().zip(&mut maxima) {
        for turn in 1..=options.times {
            let (node, led) = nodes::pick_leader(cluster, &random).await?;
            let served = || async { load.wait_served(&led).await.map(|()| load.begin_span()) };
            load.begin_span();
            served().await?;
            let without = outage.during(cluster, node, served()).await?;
            cluster.wait_homes(&watcher).await?;
            let (back, shards) = (served().await?, led.len());
            println!(
                "{name} {turn}: node {node} led {shards} shards; max latency {without} during failover, {back} \
                 during its recovery"
            );
            maxima.0.push(without.longest_us.max(back.longest_us));
        }
    }
    load.finish(&watcher).await?;
    load.ensure_no_failures()?;
    check_limits(&maxima)
}

/// Checks the worst latency of each fault against the limit for its kind.
fn check_limits(maxima: &[Samples; 2]) -> Result<()> {
    let mut above = Vec::new();
    for ((_, name, limit_ms), maxima) in FAULTS.into_iter().zip(maxima) {
        let [median, longest] = maxima.quantiles_us([500, 1_000]).map(|us| us / 1_000);
        let times = maxima.0.len();
        println!(
            "{name} {times} times: max latency {longest} ms, median of the per-fault maxima {median} ms; limit \
             {limit_ms} ms"
        );
        let count = maxima.0.iter().filter(|us| **us > limit_ms * 1_000).count();
        if count > 0 {
            above.push(format!("{name}: {count} of {times} faults"));
        }
    }
    ensure!(
        above.is_empty(),
        MissedBound(format!("request latency exceeded the limit: {}", above.join(", ")))
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_latency_above_the_limit_fails_the_run() {
        let check = |ms: [u64; 2]| check_limits(&ms.map(|ms| Samples(vec![1, ms * 1_000])));
        check([800, 1_500]).unwrap();
        assert!(check([801, 1_500]).unwrap_err().to_string().contains("killed: 1 of 2"));
        assert!(check([800, 1_501]).unwrap_err().to_string().contains("stopped: 1 of 2"));
    }
}
