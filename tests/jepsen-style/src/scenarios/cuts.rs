//! Checks that increments apply exactly once although connections are cut mid-message.
//!
//! All increments go through one client, whose calls to a node share a stream. Each of its connections is cut after a
//! random number of bytes in one direction ([`super::cutting`]). This leaves the node with a partial request or the
//! client with a partial response. The client cannot tell which increments were applied, and retries them
//! automatically.
//!
//! # Pass criteria
//!
//! - No increment fails or has an unknown outcome within its 30 s deadline, and every counter is exact (`counters.rs`).
//! - In each direction, at least one cut per 1,000 increments falls inside a message of a shared stream. Otherwise the
//!   run proves nothing.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_client::Client;
use annulus_runtime::{Env, Random};
use anyhow::{Result, ensure};

use super::counters::{COUNTERS, Counters};
use super::cutting::{Cuts, CuttingNetwork, Direction};
use crate::client_tasks::ClientTasks;
use crate::cluster::Cluster;

const CONCURRENCY: u64 = 64;
/// A connection is cut after at most this many bytes, roughly a hundred increments.
const MAX_CONNECTION_BYTES: u64 = 8 * 1024;
/// Each direction needs at least one mid-message cut per this many increments.
const MAX_INCREMENTS_PER_CUT: u64 = 1_000;

#[derive(Clone, Debug)]
pub struct Options {
    pub program: PathBuf,
    pub increments: u64,
    /// Random seed for the counters to increment and the points at which connections break. Timing is not reproducible.
    pub seed: u64,
}

struct Work {
    increments: u64,
    claimed: AtomicU64,
    counters: Counters,
}

async fn count(client: Client, work: Arc<Work>, random: Random) {
    while work.claimed.fetch_add(1, Ordering::Relaxed) < work.increments
        && !work.counters.has_failed()
    {
        work.counters.add(&client, &random).await;
    }
}

pub async fn run(options: &Options) -> Result<()> {
    let mut cluster = Cluster::start(&options.program, 3, "cuts").await?;
    let outcome = drive(&cluster, options).await;
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

async fn drive(cluster: &Cluster, options: &Options) -> Result<()> {
    let env = Env::real()?;
    let random = Random::seeded(options.seed);
    let verifier = cluster.client().await?;
    let work = Arc::new(Work {
        increments: options.increments,
        claimed: AtomicU64::new(0),
        counters: Counters::new(&*verifier.routes().await?)?,
    });
    let cuts = Arc::new(Cuts::default());
    let network_random = Random::seeded(random.u64());
    let network = Arc::clone(&env.network);
    let network =
        CuttingNetwork::new(network, network_random, MAX_CONNECTION_BYTES, Arc::clone(&cuts));
    let building = Client::builder().endpoints(cluster.endpoints()).network(Arc::new(network));
    let client = building.connect().await?;
    let began_us = env.clock.monotonic_us();
    let mut client_tasks = ClientTasks::new(&env.tasks);
    for _ in 0..CONCURRENCY {
        client_tasks.add(count(client.clone(), Arc::clone(&work), Random::seeded(random.u64())));
    }
    client_tasks.join().await?;
    let took_ms = (env.clock.monotonic_us() - began_us) / 1_000;
    let counters = &work.counters;
    counters.ensure_no_failures()?;
    let done = counters.done();
    println!("increments: {done} on {COUNTERS} counters in {took_ms} ms, 0 failed or unknown");
    println!("attempts: {}", counters.attempts());
    counters.verify(&verifier).await?;
    println!(
        "every counter equals its number of increments, and all increments returned distinct values"
    );
    let (to_node, to_client) = (cuts.inside(Direction::ToNode), cuts.inside(Direction::ToClient));
    println!(
        "connections cut: {}; {to_node} inside a request, {to_client} inside a response",
        cuts.all()
    );
    ensure_enough_cuts(done, to_node, to_client)
}

/// Fails if too few connections broke mid-message for the run to be meaningful.
fn ensure_enough_cuts(increments: u64, to_node: u64, to_client: u64) -> Result<()> {
    let min = increments.div_ceil(MAX_INCREMENTS_PER_CUT).max(1);
    ensure!(
        to_node.min(to_client) >= min,
        "too few connections broke mid-message: {to_node} in requests and {to_client} in responses, need {min} of each"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_fails_unless_enough_connections_break_mid_request_and_mid_response() {
        ensure_enough_cuts(10_000, 10, 10).unwrap();
        for (increments, to_node, to_client) in [(0, 0, 0), (1, 1, 0), (1, 0, 1), (10_000, 10, 9)] {
            assert!(ensure_enough_cuts(increments, to_node, to_client).is_err());
        }
    }
}
