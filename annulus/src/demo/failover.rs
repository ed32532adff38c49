//! Kills a leader under write load, measures the pause and checks that no data is lost.
//!
//! Several writers put counters into one group, each counter under its own key, and record each outcome. Meanwhile the
//! group's leader is killed. Afterwards every acknowledged counter must be present, and every rejected counter must be
//! absent (W4). A counter with an unknown outcome may be either, but must not have another value.
//!
//! The *pause* is the longest gap between acknowledgements, across all writers, that ends after the kill.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::{Client, Consistency, MayHaveApplied, NodeId, RoutingTable};
use annulus_runtime::Env;
use annulus_types::{GroupId, ShardId};
use anyhow::{Context as _, anyhow};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use parking_lot::Mutex;

use crate::cluster::LocalCluster;

const WRITERS: u32 = 8;
/// How long the writers run before the kill, and again after writes resume.
const STEADY_PERIOD: Duration = Duration::from_secs(1);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of one put, which must outlast an election.
const PUT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of one read from a node that may still be starting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const CONCURRENCY: usize = 32;

/// The group whose leader is killed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) shard: ShardId,
    pub(super) group: GroupId,
    pub(super) leader: NodeId,
    pub(super) term: u64,
}

/// Finds the leader of the group that owns `key`, by checking which node serves a linearizable read.
pub(super) async fn target(
    client: &Client,
    table: &RoutingTable,
    key: &str,
) -> anyhow::Result<Target> {
    let receipt = client.get(key.to_owned()).await.context("cannot find the leader")?.receipt;
    let shard = table.shards.iter().find(|shard| shard.id == receipt.shard);
    let group = shard.with_context(|| format!("shard {} has no route", receipt.shard))?.group;
    Ok(Target { shard: receipt.shard, group, leader: receipt.node, term: receipt.term })
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Counter {
    key: String,
    value: u64,
}

/// When an acknowledged put started and finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ack {
    began_us: u64,
    finished_us: u64,
}

/// The outcomes of all puts.
#[derive(Debug, Default)]
struct PutResults {
    acks: Vec<Ack>,
    acknowledged: Vec<Counter>,
    unknown: Vec<Counter>,
    rejected: Vec<Counter>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The number of acknowledged puts.
    pub(super) acknowledged: u64,
    /// Acknowledged puts that started after the kill.
    pub(super) acknowledged_after: u64,
    /// Puts with an unknown outcome.
    pub(super) unknown: u64,
    /// Puts with an unknown outcome that turned out to be applied.
    pub(super) unknown_applied: u64,
    pub(super) rejected: u64,
    /// The longest gap between acknowledgements, or `None` if writes never resumed.
    pub(super) pause_us: Option<u64>,
    /// The new leader and its term.
    pub(super) leader: Option<(NodeId, u64)>,
    /// Lost counters and other violated guarantees.
    pub(super) problems: Vec<String>,
}

/// Kills the target's leader under load, and verifies the counters afterwards.
pub(super) async fn kill_leader(
    env: &Env,
    client: &Client,
    cluster: &mut LocalCluster,
    table: &RoutingTable,
    target: &Target,
) -> anyhow::Result<Outcome> {
    let tags: Vec<String> = (0..WRITERS)
        .map(|writer| {
            let prefix = format!("demo-writer-{writer}");
            table.key_in(&prefix, |shard| shard.group == target.group)
        })
        .collect::<Option<Vec<String>>>()
        .context("cannot find a key that belongs to the target group")?;
    let results = Mutex::new(PutResults::default());
    let is_over = AtomicBool::new(false);
    let writers = join_all(tags.iter().map(|tag| write(env, client, tag, &results, &is_over)));
    let killing = async {
        let killed = kill_and_await_recovery(env, cluster, target.leader.0, &results).await;
        // Stop the writers even if the kill failed.
        is_over.store(true, Ordering::Relaxed);
        killed
    };
    let (_, killed) = tokio::join!(writers, killing);
    let killed_us = killed?;
    let results = results.into_inner();
    let mut outcome = Outcome {
        acknowledged: results.acknowledged.len() as u64,
        acknowledged_after: acks_begun_after(&results.acks, killed_us) as u64,
        unknown: results.unknown.len() as u64,
        rejected: results.rejected.len() as u64,
        pause_us: longest_pause(&results.acks, killed_us),
        ..Outcome::default()
    };
    verify(client, &results, &mut outcome).await;
    if let Some(tag) = tags.first() {
        match client.get(tag.clone()).await {
            Ok(found) => outcome.leader = Some((found.receipt.node, found.receipt.term)),
            Err(error) => outcome.problems.push(format!("no new leader responds: {error}")),
        }
    }
    Ok(outcome)
}

/// Puts counters one at a time until `is_over` is set.
async fn write(
    env: &Env,
    client: &Client,
    tag: &str,
    results: &Mutex<PutResults>,
    is_over: &AtomicBool,
) {
    let mut value: u64 = 0;
    while !is_over.load(Ordering::Relaxed) {
        value += 1;
        // The hash tag in braces routes the key to the target group.
        let key = format!("{{{tag}}}:{value:06}");
        let began_us = env.clock.monotonic_us();
        let put = client.put(key.clone(), value.to_string()).deadline(PUT_TIMEOUT);
        let answer = put.await;
        let finished_us = env.clock.monotonic_us();
        let counter = Counter { key, value };
        let is_rejected = {
            let mut results = results.lock();
            match answer {
                Ok(_) => {
                    results.acks.push(Ack { began_us, finished_us });
                    results.acknowledged.push(counter);
                    false
                }
                Err(error) if error.may_have_applied == MayHaveApplied::No => {
                    results.rejected.push(counter);
                    true
                }
                Err(_) => {
                    results.unknown.push(counter);
                    false
                }
            }
        };
        if is_rejected {
            // Rejections can be immediate, so avoid a busy loop.
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits, kills the node, and waits for writes to resume. Returns the time of the kill.
async fn kill_and_await_recovery(
    env: &Env,
    cluster: &mut LocalCluster,
    node: u32,
    results: &Mutex<PutResults>,
) -> anyhow::Result<u64> {
    tokio::time::sleep(STEADY_PERIOD).await;
    cluster.kill9(node).await?;
    let killed_us = env.clock.monotonic_us();
    let writes_again = async {
        while acks_begun_after(&results.lock().acks, killed_us) == 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    // If writes do not resume in time, `pause_us` stays `None`, which fails the check.
    if tokio::time::timeout(RECOVERY_TIMEOUT, writes_again).await.is_ok() {
        tokio::time::sleep(STEADY_PERIOD).await;
    }
    Ok(killed_us)
}

fn acks_begun_after(acks: &[Ack], moment_us: u64) -> usize {
    acks.iter().filter(|ack| ack.began_us >= moment_us).count()
}

/// The longest gap between consecutive acknowledgements that ends after `killed_us`. Returns `None` if no put that
/// started after the kill was acknowledged.
fn longest_pause(acks: &[Ack], killed_us: u64) -> Option<u64> {
    if acks_begun_after(acks, killed_us) == 0 {
        return None;
    }
    let mut came: Vec<u64> = acks.iter().map(|ack| ack.finished_us).collect();
    came.sort_unstable();
    let pairs = came.windows(2).filter(|pair| pair[1] >= killed_us);
    pairs.map(|pair| pair[1] - pair[0]).max()
}

/// Reads every counter and checks it against the outcome of its put.
async fn verify(client: &Client, results: &PutResults, outcome: &mut Outcome) {
    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Expected {
        Present,
        Either,
        Absent,
    }
    let all = results
        .acknowledged
        .iter()
        .map(|counter| (counter, Expected::Present))
        .chain(results.unknown.iter().map(|counter| (counter, Expected::Either)))
        .chain(results.rejected.iter().map(|counter| (counter, Expected::Absent)));
    let mut reads = stream::iter(all)
        .map(|(counter, expectation)| async move {
            (counter, expectation, client.get(counter.key.clone()).await)
        })
        .buffer_unordered(CONCURRENCY);
    while let Some((counter, expectation, answer)) = reads.next().await {
        let key = &counter.key;
        let value = match answer {
            Ok(found) => found.value,
            Err(error) => {
                outcome.problems.push(format!("{key} cannot be read: {error}"));
                continue;
            }
        };
        let expected = counter.value.to_string();
        let is_there = value.as_deref() == Some(expected.as_bytes());
        match (expectation, value.is_some()) {
            (_, true) if !is_there => {
                outcome.problems.push(format!("{key} has an unexpected value"))
            }
            (Expected::Present, false) => {
                outcome.problems.push(format!("{key} was acknowledged, but is missing"));
            }
            (Expected::Absent, true) => {
                outcome.problems.push(format!("{key} was rejected, but is present"));
            }
            (Expected::Either, true) => outcome.unknown_applied += 1,
            (Expected::Present, true) | (Expected::Either | Expected::Absent, false) => {}
        }
    }
}

/// Restarts the node and waits until it serves an `any` read of `key`. Returns the time taken in microseconds.
pub(super) async fn restart_node(
    env: &Env,
    client: &Client,
    cluster: &mut LocalCluster,
    node: NodeId,
    key: &str,
) -> anyhow::Result<u64> {
    let began_us = env.clock.monotonic_us();
    cluster.spawn(node.0)?;
    let answers = async {
        loop {
            let get = client.get(key.to_owned()).consistency(Consistency::Any);
            match get.from_node(node).deadline(REQUEST_TIMEOUT).await {
                Ok(_) => return,
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    tokio::select! {
        () = answers => Ok(env.clock.monotonic_us().saturating_sub(began_us)),
        failure = cluster.first_exit() => Err(failure),
        () = tokio::time::sleep(RECOVERY_TIMEOUT) => {
            Err(anyhow!("node {node} did not respond within {} s", RECOVERY_TIMEOUT.as_secs()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acks(times: &[(u64, u64)]) -> Vec<Ack> {
        times
            .iter()
            .map(|(began_us, finished_us)| Ack { began_us: *began_us, finished_us: *finished_us })
            .collect()
    }

    #[test]
    fn write_pause_is_the_longest_gap_between_acks_that_ends_after_the_kill() {
        // The gap before the kill is longer, and concurrent writers record their acknowledgements out of order.
        let times = acks(&[(900, 1000), (0, 10), (1000, 1020), (1030, 1500), (1510, 1550)]);
        assert_eq!(longest_pause(&times, 1025), Some(480));
        // A reply that was in flight during the kill does not show recovery.
        let silent = acks(&[(0, 10), (10, 30)]);
        assert_eq!(longest_pause(&silent, 20), None);
        assert_eq!(longest_pause(&[], 0), None);
        assert_eq!(acks_begun_after(&times, 1025), 2);
    }
}
