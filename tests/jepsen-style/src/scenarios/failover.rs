//! How long does any key wait when its leader is killed, and when it is stopped?
//!
//! An open loop of operations goes through one shared client (`open_loop.rs`). A node that leads is killed
//! with SIGKILL, or stopped with SIGSTOP; once the others serve everything that it led, it is started again,
//! or goes on. A stopped node is the harder case: its connections stay open, and nobody says that it is gone.
//!
//! # Bounds
//!
//! - Per fault, from the fault until the node leads its groups again, no operation waits longer than
//!   0.8 s (killed) or 1.5 s (stopped), counted from the moment it was due.
//! - No operation fails. Nothing acknowledged is lost, nothing refused is there.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use annulus_client::Client;
use annulus_runtime::{Env, Random};
use anyhow::{Result, ensure};

use super::open_loop::{OpenLoop, Wait};
use crate::cluster::Cluster;
use crate::kills::a_leader;

/// How the scenario looks.
#[derive(Clone, Debug)]
pub struct Options {
    /// The binary under test.
    pub program: PathBuf,
    /// Faults of each kind.
    pub times: u64,
    /// Operations a second.
    pub rate: u64,
    /// Decides whom faults hit and which keys are read; not what the machine does.
    pub seed: u64,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Stopped,
}

impl Fault {
    /// The longest that an operation may wait.
    fn bound(self) -> Duration {
        Duration::from_millis(match self {
            Self::Killed => 800,
            Self::Stopped => 1_500,
        })
    }

    fn strike(self, cluster: &mut Cluster, node: u16) -> Result<()> {
        match self {
            Self::Killed => cluster.kill(node),
            Self::Stopped => cluster.pause(node),
        }
    }

    fn end(self, cluster: &mut Cluster, node: u16) -> Result<()> {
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

/// Runs the scenario.
///
/// # Errors
/// When a bound does not hold, or the run itself fails.
pub async fn run(options: &Options) -> Result<()> {
    ensure!(options.rate >= 1, "--rate: at least 1, not {}", options.rate);
    ensure!(options.times >= 1, "--times: at least 1, not {}", options.times);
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
    // Not the one under test: what it learns about routes must not help that one.
    let watcher = cluster.client().await?;
    cluster.wait_homes(&watcher).await?;
    let reads = Random::seeded(random.u64());
    let load = OpenLoop::start(&env, cluster.warm_client().await?, options.rate, reads);
    let mut waits = Vec::new();
    for fault in [Fault::Killed, Fault::Stopped] {
        let mut own = Vec::new();
        for turn in 1..=options.times {
            let wait = hurt(cluster, &watcher, &load, fault, &random).await?;
            println!("{fault} {turn}: {wait}");
            own.push(wait.longest());
        }
        own.sort_unstable();
        waits.push((fault, own));
    }
    let acknowledged = load.finish().await?;
    println!("{acknowledged} writes are acknowledged and there; nothing refused is");
    judge(&waits)
}

/// The longest waits of one fault.
struct Waits {
    node: u16,
    shards: usize,
    /// Until the others served everything.
    without: Wait,
    /// From then on, until the node led its groups again.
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
        write!(f, "node {node} led {shards} shards; longest wait {without}, at its return {back}")
    }
}

/// One fault, from a cluster that is whole to one that is whole again.
async fn hurt(
    cluster: &mut Cluster,
    watcher: &Client,
    load: &OpenLoop,
    fault: Fault,
    random: &Random,
) -> Result<Waits> {
    let (node, led) = a_leader(cluster, random).await?;
    load.begin_span();
    load.served(&led).await?;
    load.begin_span();
    fault.strike(cluster, node)?;
    load.served(&led).await?;
    let without = load.begin_span();
    fault.end(cluster, node)?;
    cluster.wait_homes(watcher).await?;
    load.served(&led).await?;
    Ok(Waits { node, shards: led.len(), without, back: load.begin_span() })
}

/// Compares the longest waits, in order of their length, with the bounds.
fn judge(waits: &[(Fault, Vec<Duration>)]) -> Result<()> {
    let mut above = Vec::new();
    for (fault, own) in waits {
        let (Some(median), Some(longest)) = (own.get(own.len() / 2), own.last()) else { continue };
        let bound = fault.bound();
        println!(
            "{fault} {} times: longest wait of any key {} ms, median of the faults {} ms; bound {} ms",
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
    ensure!(above.is_empty(), "a key waited longer than the bound: {}", above.join(", "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wait_above_its_bound_fails_the_run() {
        let ms = Duration::from_millis;
        let waits = |killed, stopped| {
            [(Fault::Killed, vec![ms(1), ms(killed)]), (Fault::Stopped, vec![ms(1), ms(stopped)])]
        };
        judge(&waits(800, 1_500)).unwrap();
        assert!(judge(&waits(801, 1_500)).unwrap_err().to_string().contains("killed: 1 of 2"));
        assert!(judge(&waits(800, 1_501)).unwrap_err().to_string().contains("stopped: 1 of 2"));
    }
}
