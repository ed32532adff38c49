//! Measures the worst request latency while a leader is killed or paused.
//!
//! An open-loop load runs through one shared client (`open_loop.rs`). A leader node gets SIGKILL or SIGSTOP, and is
//! restarted or resumed once the other nodes serve all of its shards. SIGSTOP is the harder case, because connections
//! stay open and nothing signals the failure.
//!
//! # Pass criteria
//!
//! - From each fault until the node leads its groups again, no operation waits longer than 0.8 s (SIGKILL) or 1.5 s
//!   (SIGSTOP), measured from its scheduled start.
//! - No operation fails, no acknowledged write is lost, and no rejected write appears.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use annulus_client::Client;
use annulus_runtime::{Env, Random};
use anyhow::{Result, ensure};

use super::open_loop::{OpenLoop, Wait};
use crate::cluster::Cluster;
use crate::kills::pick_leader;

#[derive(Clone, Debug)]
pub struct Options {
    pub program: PathBuf,
    /// Number of faults of each kind.
    pub times: u64,
    /// Operations per second.
    pub rate: u64,
    /// Random seed for keys and fault targets. Timing is not reproducible.
    pub seed: u64,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Stopped,
}

impl Fault {
    /// The maximum latency allowed for an operation during this fault.
    fn bound(self) -> Duration {
        Duration::from_millis(match self {
            Self::Killed => 800,
            Self::Stopped => 1_500,
        })
    }

    fn inject(self, cluster: &mut Cluster, node: u16) -> Result<()> {
        match self {
            Self::Killed => cluster.kill(node),
            Self::Stopped => cluster.pause(node),
        }
    }

    fn heal(self, cluster: &mut Cluster, node: u16) -> Result<()> {
        match self {
            Self::Killed => cluster.start_node(node),
            Self::Stopped => cluster.resume(node),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Killed => "killed",
            Self::Stopped => "stopped",
        })
    }
}

pub async fn run(options: &Options) -> Result<()> {
    ensure!(options.rate >= 1, "--rate must be at least 1, got {}", options.rate);
    ensure!(options.times >= 1, "--times must be at least 1, got {}", options.times);
    let mut cluster = Cluster::start(&options.program, 3, "failover").await?;
    let outcome = drive(&mut cluster, options).await;
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let env = Env::real()?;
    let random = Random::seeded(options.seed);
    // A separate client, so that the routes it learns do not help the client under test.
    let watcher = cluster.client().await?;
    cluster.wait_homes(&watcher).await?;
    let reads = Random::seeded(random.u64());
    let load = OpenLoop::start(&env, cluster.warm_client().await?, options.rate, reads);
    let mut waits = Vec::new();
    for fault in [Fault::Killed, Fault::Stopped] {
        let mut own = Vec::new();
        for turn in 1..=options.times {
            let wait = run_fault(cluster, &watcher, &load, fault, &random).await?;
            println!("{fault} {turn}: {wait}");
            own.push(wait.longest());
        }
        own.sort_unstable();
        waits.push((fault, own));
    }
    let acknowledged = load.finish().await?;
    println!("{acknowledged} acknowledged writes verified; no rejected write appeared");
    check_limits(&waits)
}

/// The worst request latencies during one fault.
struct Waits {
    node: u16,
    shards: usize,
    /// Worst latency from the fault until the other nodes served all shards.
    without: Wait,
    /// Worst latency from the end of the failover until the node led its groups again.
    back: Wait,
}

impl Waits {
    fn longest(&self) -> Duration {
        self.without.length.max(self.back.length)
    }
}

impl fmt::Display for Waits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, shards, without, back } = self;
        write!(
            f,
            "node {node} led {shards} shards; max latency {without} during failover, {back} during its recovery"
        )
    }
}

/// Injects one fault into a healthy cluster and waits for full recovery.
async fn run_fault(
    cluster: &mut Cluster,
    watcher: &Client,
    load: &OpenLoop,
    fault: Fault,
    random: &Random,
) -> Result<Waits> {
    let (node, led) = pick_leader(cluster, random).await?;
    load.begin_span();
    load.served(&led).await?;
    load.begin_span();
    fault.inject(cluster, node)?;
    load.served(&led).await?;
    let without = load.begin_span();
    fault.heal(cluster, node)?;
    cluster.wait_homes(watcher).await?;
    load.served(&led).await?;
    Ok(Waits { node, shards: led.len(), without, back: load.begin_span() })
}

/// Checks the worst latency of each fault against the limit for its kind. The latencies must be sorted.
fn check_limits(waits: &[(Fault, Vec<Duration>)]) -> Result<()> {
    let mut above = Vec::new();
    for (fault, own) in waits {
        let (Some(median), Some(longest)) = (own.get(own.len() / 2), own.last()) else { continue };
        let bound = fault.bound();
        println!(
            "{fault} {} times: max latency {} ms, median of the per-fault maxima {} ms; limit {} ms",
            own.len(),
            longest.as_millis(),
            median.as_millis(),
            bound.as_millis()
        );
        let count = own.iter().filter(|wait| **wait > bound).count();
        if count > 0 {
            above.push(format!("{fault}: {count} of {} faults", own.len()));
        }
    }
    ensure!(above.is_empty(), "request latency exceeded the limit: {}", above.join(", "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_latency_above_the_limit_fails_the_run() {
        let ms = Duration::from_millis;
        let waits = |killed, stopped| {
            [(Fault::Killed, vec![ms(1), ms(killed)]), (Fault::Stopped, vec![ms(1), ms(stopped)])]
        };
        check_limits(&waits(800, 1_500)).unwrap();
        assert!(
            check_limits(&waits(801, 1_500)).unwrap_err().to_string().contains("killed: 1 of 2")
        );
        assert!(
            check_limits(&waits(800, 1_501)).unwrap_err().to_string().contains("stopped: 1 of 2")
        );
    }
}
