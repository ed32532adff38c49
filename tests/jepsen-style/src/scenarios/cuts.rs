//! Checks that increments apply exactly once although connections are cut mid-message.
//!
//! All increments go through one client, whose calls to a node share a stream. Each of its connections is cut after a
//! random number of bytes in one direction ([`crate::network`]). This leaves the node with a partial request or the
//! client with a partial response. The client cannot tell which increments were applied, and retries them
//! automatically.
//!
//! # Pass criteria
//!
//! - No increment fails or has an unknown outcome within its 30 s deadline, and every counter is exact.
//! - In each direction, at least one cut per 1,000 increments falls inside a message of a shared stream. Otherwise the
//!   run proves nothing.

use anyhow::{Result, ensure};
use clap::Args;
use tokio::time::Instant;

use super::setup::{Seed, on_cluster};
use crate::cluster::Layout;
use crate::load::{Count, Load, Spec};
use crate::network::{Counts, Direction, FaultyNetwork};
use crate::program::Program;

const COUNTERS: u64 = 32;
const CALLERS: usize = 64;
/// A connection is cut after at most this many bytes, roughly a hundred increments.
const MAX_CONNECTION_BYTES: u64 = 8 * 1024;
/// Each direction needs at least one mid-message cut per this many increments.
const MAX_INCREMENTS_PER_CUT: u64 = 1_000;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Number of increments
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    increments: u64,
    #[command(flatten)]
    seed: Seed,
}

pub async fn run(options: &Options) -> Result<()> {
    on_cluster(&options.program, "cuts", Layout::default(), async |cluster| {
        let network = FaultyNetwork::new();
        network.cut_connections(options.seed.random(), MAX_CONNECTION_BYTES);
        let clients = vec![cluster.client_over(&network).await?; CALLERS];
        let mut load = Load::new(Spec::increments(COUNTERS, options.seed.get()), clients);
        let began = Instant::now();
        load.resume_for(options.increments);
        load.join().await?;
        let (Count { succeeded, attempts, .. }, ms) = (load.total(), began.elapsed().as_millis());
        println!("increments: {succeeded} on {COUNTERS} counters in {ms} ms, 0 failed or unknown");
        println!("attempts: {attempts}");
        load.finish(&cluster.client().await?).await?;
        let Counts { cuts, cuts_inside, .. } = network.counts();
        let to_node = cuts_inside[Direction::ToNode as usize];
        let to_client = cuts_inside[Direction::ToClient as usize];
        println!(
            "connections cut: {cuts}; {to_node} inside a request, {to_client} inside a response"
        );
        ensure_enough_cuts(succeeded, to_node, to_client)
    })
    .await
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
