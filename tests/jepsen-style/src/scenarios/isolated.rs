//! Checks the behaviour of an isolated replica: node 1 keeps running while the other two are paused.
//!
//! Pass criteria:
//! - `any` reads succeed for every key (E6). Their staleness bound grows by one second per second, give or take 50 ms,
//!   and is never more than 100 ms below the time since the pause. This also holds for groups that node 1 led, of which
//!   there must be at least one (R4).
//! - Linearizable reads are rejected with `NoQuorum` within their deadline.
//! - After the other nodes resume, all keys are intact and the bounds shrink again.
//!
//! The reading client can reach only node 1. Each sample is timestamped by this process, halfway between request and
//! response.

use std::time::Duration;

use annulus_client::{Client, Consistency, ErrorKind, NodeId, Role};
use annulus_runtime::Clock;
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use futures_util::future::{join_all, try_join_all};

use super::setup::on_cluster;
use crate::cluster::{Cluster, Layout, READY};
use crate::network::FaultyNetwork;
use crate::process::wait_until;
use crate::program::Program;

/// Enough keys that node 1 is the leader for some and a follower for others.
const KEYS: u64 = 16;
const ISOLATED_NODE: NodeId = NodeId(1);
/// Interval between two samples of all keys.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
const SAMPLES: usize = 50;
/// Number of initial samples to discard, because messages from the paused nodes may still be in flight.
const WARMUP_SAMPLES: usize = 3;
/// Samples per second.
const WINDOW: usize = 5;
/// Maximum difference between the growth of a staleness bound and the elapsed time.
const MAX_DRIFT_US: u64 = 50_000;
/// Tolerance for a staleness bound below the time since the peers were paused, because SIGSTOP is not instant.
const MAX_SHORTFALL_US: u64 = 100_000;
/// Longer than a leader lease, which lasts at most 450 ms.
const LEASE_EXPIRY: Duration = Duration::from_secs(1);
const REJECTION_ROUNDS: usize = 7;
const DEADLINE: Duration = Duration::from_secs(1);
/// Allowed overrun of a deadline on a busy machine.
const DEADLINE_SLACK: Duration = Duration::from_millis(250);
/// Staleness bounds in a healed cluster must be below this.
const FRESH_US: u64 = 1_000_000;

/// One sample of a key's staleness bound.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at_us: u64,
    bound_us: u64,
    took_us: u64,
    led: bool,
}

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
}

pub async fn run(options: &Options) -> Result<()> {
    on_cluster(&options.program, "isolated", Layout::default(), async |cluster| {
        isolate_and_heal(&Clock::real(), cluster).await
    })
    .await
}

fn key(index: u64) -> String {
    format!("isolated-{index}")
}

async fn isolate_and_heal(clock: &Clock, cluster: &mut Cluster) -> Result<()> {
    let client = cluster.client().await?;
    for index in 0..KEYS {
        client.put(key(index), "before").deadline(READY).await?;
    }
    // Node 1 is the home of a single group, and must lead it.
    cluster.wait_homes(&client).await?;
    let network = FaultyNetwork::new();
    network.block(vec![cluster.endpoint(2), cluster.endpoint(3)]);
    let connecting = Client::builder().endpoints([cluster.endpoint(1)]).network(network).connect();
    let inside = connecting.await.context("cannot connect to node 1")?;
    wait_until("node 1 holds every key", READY, || async {
        sample_all(clock, &inside).await.is_ok()
    })
    .await?;
    cluster.pause(2)?;
    cluster.pause(3)?;
    let paused_us = clock.monotonic_us();
    let (samples, rejections) =
        tokio::join!(watch(clock, &inside), expect_rejections(clock, &inside));
    cluster.resume(2)?;
    cluster.resume(3)?;
    let (samples, longest_us) = (samples?, rejections?);
    check_samples(&samples, paused_us)?;
    println!(
        "{} linearizable reads: all rejected with NoQuorum, the slowest after {} ms (deadline {} ms)",
        REJECTION_ROUNDS as u64 * KEYS,
        longest_us / 1000,
        DEADLINE.as_millis()
    );
    healed(clock, cluster, &client, &inside).await
}

/// Samples one key at node 1.
async fn sample(clock: &Clock, inside: &Client, index: u64) -> Result<Sample> {
    let sent_us = clock.monotonic_us();
    let read = inside.get(key(index)).consistency(Consistency::Any).from_node(ISOLATED_NODE);
    let found = read.deadline(DEADLINE).await;
    let answered_us = clock.monotonic_us();
    let found = found.with_context(|| format!("the `any` read of {} failed", key(index)))?;
    ensure!(
        found.value.as_deref() == Some(b"before".as_slice()),
        "{} is missing or has a wrong value",
        key(index)
    );
    let bound_us = found.receipt.staleness_bound_us;
    Ok(Sample {
        at_us: sent_us.midpoint(answered_us),
        bound_us: bound_us
            .with_context(|| format!("the staleness bound of {} is unknown", key(index)))?,
        took_us: answered_us - sent_us,
        led: found.receipt.role == Role::Leader,
    })
}

async fn sample_all(clock: &Clock, inside: &Client) -> Result<Vec<Sample>> {
    try_join_all((0..KEYS).map(|index| sample(clock, inside, index))).await
}

/// Samples every key repeatedly, and returns the samples grouped by key.
async fn watch(clock: &Clock, inside: &Client) -> Result<Vec<Vec<Sample>>> {
    let mut by_key = vec![Vec::new(); usize::try_from(KEYS)?];
    let mut ticker = tokio::time::interval(SAMPLE_INTERVAL);
    for turn in 0..SAMPLES {
        ticker.tick().await;
        let samples = sample_all(clock, inside).await?;
        if turn < WARMUP_SAMPLES {
            continue;
        }
        for (key_samples, sample) in by_key.iter_mut().zip(samples) {
            key_samples.push(sample);
        }
    }
    Ok(by_key)
}

/// Checks that linearizable reads of every key are rejected. Returns the slowest rejection in microseconds.
async fn expect_rejections(clock: &Clock, inside: &Client) -> Result<u64> {
    tokio::time::sleep(LEASE_EXPIRY).await;
    let mut longest_us = 0;
    for _ in 0..REJECTION_ROUNDS {
        let reads = (0..KEYS).map(|index| async move {
            let sent_us = clock.monotonic_us();
            let read = inside.get(key(index)).deadline(DEADLINE).await;
            (index, read, clock.monotonic_us() - sent_us)
        });
        for (index, read, took_us) in join_all(reads).await {
            let name = key(index);
            let Err(error) = read else {
                anyhow::bail!("a linearizable read of {name} succeeded without a majority");
            };
            ensure!(
                error.kind == ErrorKind::NoQuorum,
                "read of {name} failed with an error other than NoQuorum: \
                {error}"
            );
            let took = Duration::from_micros(took_us);
            ensure!(
                took <= DEADLINE + DEADLINE_SLACK,
                "read of {name} was rejected only after {took:?}"
            );
            longest_us = longest_us.max(took_us);
        }
    }
    Ok(longest_us)
}

/// Returns the largest difference between the staleness bound's growth and the elapsed time in any one-second window.
fn drift_us(samples: &[Sample]) -> u64 {
    let drift = |first: Sample, last: Sample| {
        let grown = i128::from(last.bound_us) - i128::from(first.bound_us);
        let elapsed = i128::from(last.at_us) - i128::from(first.at_us);
        u64::try_from((grown - elapsed).unsigned_abs()).unwrap_or(u64::MAX)
    };
    let seconds = samples.iter().zip(samples.iter().skip(WINDOW));
    seconds.map(|(first, last)| drift(*first, *last)).max().unwrap_or(0)
}

/// Returns the most by which a staleness bound understates the time since `paused_us`, in microseconds. A replica
/// cannot be fresher than the last message from its peers.
fn shortfall_us(samples: &[Sample], paused_us: u64) -> u64 {
    let shortfall = |sample: &Sample| {
        // The response was created no earlier than the request was sent.
        let sent_us = sample.at_us.saturating_sub(sample.took_us / 2);
        sent_us.saturating_sub(paused_us).saturating_sub(sample.bound_us)
    };
    samples.iter().map(shortfall).max().unwrap_or(0)
}

fn check_samples(by_key: &[Vec<Sample>], paused_us: u64) -> Result<()> {
    let samples = by_key.iter().flatten();
    let longest_us = samples.clone().map(|sample| sample.took_us).max().unwrap_or(0);
    let bound_us = samples.clone().map(|sample| sample.bound_us).max().unwrap_or(0);
    let led =
        by_key.iter().filter(|key_samples| key_samples.iter().any(|sample| sample.led)).count();
    let worst_us = by_key.iter().map(|key_samples| drift_us(key_samples)).max().unwrap_or(0);
    let short_us =
        by_key.iter().map(|key_samples| shortfall_us(key_samples, paused_us)).max().unwrap_or(0);
    println!(
        "{} `any` reads of {KEYS} keys, {led} of them led by the isolated node: all succeeded, the slowest after {} ms",
        samples.count(),
        longest_us / 1000
    );
    println!(
        "staleness bounds: up to {} ms; growth per second off by at most {worst_us} us; at most {short_us} us below \
            the time since the pause",
        bound_us / 1000
    );
    ensure!(led > 0, "node 1 led no key, so no leader was isolated");
    ensure!(led < by_key.len(), "node 1 led every key, so no follower was isolated");
    ensure!(
        worst_us <= MAX_DRIFT_US,
        "a staleness bound did not track elapsed time: off by {worst_us} us in one second, limit {MAX_DRIFT_US} us"
    );
    ensure!(
        short_us <= MAX_SHORTFALL_US,
        "a staleness bound is {short_us} us below the time since the pause, limit {MAX_SHORTFALL_US} us"
    );
    Ok(())
}

async fn healed(clock: &Clock, cluster: &Cluster, client: &Client, inside: &Client) -> Result<()> {
    let resumed_us = clock.monotonic_us();
    cluster.wait_ready().await?;
    wait_until("the staleness bounds of node 1 have shrunk", READY, || async {
        let samples = sample_all(clock, inside).await;
        samples.is_ok_and(|all| all.iter().all(|sample| sample.bound_us < FRESH_US))
    })
    .await?;
    let healed_ms = (clock.monotonic_us() - resumed_us) / 1000;
    for index in 0..KEYS {
        let found = client.get(key(index)).deadline(READY).await?;
        ensure!(found.value.as_deref() == Some(b"before".as_slice()), "{} is lost", key(index));
        client.put(key(index), "after").deadline(READY).await?;
        let found = client.get(key(index)).deadline(READY).await?;
        ensure!(found.value.as_deref() == Some(b"after".as_slice()), "{} is stale", key(index));
    }
    println!(
        "node 1 reported low staleness again {healed_ms} ms after the other nodes resumed; all keys are intact"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(bounds_us: impl IntoIterator<Item = u64>) -> Vec<Sample> {
        let at =
            |(turn, bound_us)| Sample { at_us: turn * 200_000, bound_us, took_us: 0, led: false };
        (0_u64..).zip(bounds_us).map(at).collect()
    }

    #[test]
    fn staleness_bound_that_stalls_grows_too_fast_or_drops_is_detected() {
        let with_time = samples((0_u64..20).map(|turn| 70_000 + turn * 200_000));
        assert_eq!(drift_us(&with_time), 0);
        let stopped = samples((0_u64..20).map(|turn| 70_000 + turn.min(10) * 200_000));
        assert_eq!(drift_us(&stopped), 1_000_000);
        let fast = samples((0_u64..20).map(|turn| 70_000 + turn * 220_000));
        assert_eq!(drift_us(&fast), 100_000);
        let dropping = samples((0_u64..20).map(|turn| if turn < 10 { turn * 200_000 } else { 0 }));
        assert!(drift_us(&dropping) > 1_000_000);
    }

    #[test]
    fn staleness_bound_below_the_time_spent_isolated_is_detected() {
        let paused_us = 10_000;
        let accurate = samples((0_u64..20).map(|turn| turn * 200_000));
        assert_eq!(shortfall_us(&accurate, paused_us), 0);
        let late = samples((0_u64..20).map(|turn| (turn * 200_000).saturating_sub(300_000)));
        assert_eq!(drift_us(&late[2..]), 0, "the bound should track elapsed time");
        assert_eq!(shortfall_us(&late, paused_us), 290_000);
        let slow = Sample { at_us: 1_000_000, bound_us: 800_000, took_us: 400_000, led: false };
        assert_eq!(
            shortfall_us(&[slow], 0),
            0,
            "the response may have been created right after the request"
        );
    }
}
