//! Checks that a leader which applies entries late never returns older data than a follower already has (R2).
//!
//! Every node delays apply while it is the leader (`--unsafe-slow-apply-ms`), so followers that know the commit index
//! are ahead by up to that delay. Clients share a few keys: some write, some read under the leader lease, and some send
//! strict reads to followers. The combined history must be linearizable.
//!
//! The run is meaningful only if followers really were ahead. It therefore requires some lease reads, and some follower
//! reads that saw a write at least 10 ms before its acknowledgement.

use std::collections::BTreeMap;
use std::io::BufWriter;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::{Client, Get, NodeId, Role, ServedBy};
use annulus_runtime::{Clock, Random, Tasks};
use annulus_types::token_of;
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use tokio::time::sleep;

use super::setup::{Seed, on_cluster, seconds};
use crate::client_tasks::ClientTasks;
use crate::cluster::{Cluster, Layout, READY};
use crate::history::{Call, History, Outcome, Recorder, Value};
use crate::journal::Completion;
use crate::program::Program;
use crate::run::history_file;
use crate::workloads::context::{Run, seen_in};
use crate::workloads::register::{check, outcome_of};

const CLIENTS_PER_ROLE: u64 = 4;
const KEYS: u64 = 6;
/// Long enough for several apply delays and an election.
const DEADLINE: Duration = Duration::from_secs(5);
/// A follower counts as ahead of its leader if it serves a write at least this long before the acknowledgement.
const AHEAD_US: u64 = 10_000;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Length of the load
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = seconds())]
    seconds: u64,
    /// Longest delay of an entry
    #[arg(long, value_name = "N", default_value_t = 200)]
    apply_ms: u64,
    #[command(flatten)]
    seed: Seed,
}

/// The fixed role of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientRole {
    Writer,
    LeaseReader,
    FollowerReader,
}

impl ClientRole {
    fn of(process: u64) -> Self {
        match process % 3 {
            0 => Self::Writer,
            1 => Self::LeaseReader,
            _ => Self::FollowerReader,
        }
    }
}

struct Shared {
    recorder: Recorder,
    run: Run,
    /// The followers of each key's group.
    followers: Vec<Vec<NodeId>>,
    /// Reads served under a leader lease.
    lease_reads: AtomicU64,
    /// Reads served by a follower.
    follower_reads: AtomicU64,
}

fn key(index: u64) -> String {
    format!("slow-{index}")
}

/// Runs the scenario. Fails if the history is not linearizable or no follower was ever ahead of its leader.
pub async fn run(options: &Options, reports: &Path) -> Result<()> {
    let flags = vec!["--unsafe-slow-apply-ms".to_owned(), options.apply_ms.to_string()];
    let layout = Layout { flags, ..Layout::default() };
    on_cluster(&options.program, "slow-apply", layout, async |cluster| {
        drive(cluster, options, reports).await
    })
    .await
}

async fn drive(cluster: &Cluster, options: &Options, reports: &Path) -> Result<()> {
    let dir = reports.join(format!("slow-apply-{}", options.seed.get()));
    let sink = BufWriter::new(history_file(&dir)?);
    let shared = Arc::new(Shared {
        recorder: Recorder::with_sink(Clock::real(), Box::new(sink)),
        run: Run::new(),
        followers: followers(cluster).await?,
        lease_reads: AtomicU64::new(0),
        follower_reads: AtomicU64::new(0),
    });
    let mut client_tasks = ClientTasks::new(&Tasks::new());
    for process in 0..3 * CLIENTS_PER_ROLE {
        let random = Random::seeded(options.seed.get().wrapping_add(process + 1));
        client_tasks.add(work(process, Arc::clone(&shared), cluster.client().await?, random));
    }
    sleep(Duration::from_secs(options.seconds)).await;
    shared.run.stop();
    client_tasks.join().await?;
    let counts = shared.run.counts();
    let lease_reads = shared.lease_reads.load(Ordering::Relaxed);
    let follower_reads = shared.follower_reads.load(Ordering::Relaxed);
    let ahead = ahead(&shared.recorder.history().context("the history is incomplete")?);
    println!("operations: {counts}; history in {}", dir.display());
    println!(
        "{lease_reads} lease reads, {follower_reads} strict follower reads; {ahead} of the latter saw a write at least \
            10 ms before its acknowledgement"
    );
    ensure!(
        lease_reads > 0 && follower_reads > 0,
        "need at least one successful lease read and one successful follower read"
    );
    ensure!(ahead > 0, "no follower was seen ahead of its leader, so the run proves nothing");
    check(&shared.recorder)?;
    println!("linearizable");
    Ok(())
}

/// Returns the current followers of each key's group.
async fn followers(cluster: &Cluster) -> Result<Vec<Vec<NodeId>>> {
    let client = cluster.client().await?;
    let table = client.routes().await?;
    let mut followers = Vec::new();
    for index in 0..KEYS {
        let name = key(index);
        let leader = client.get(name.clone()).deadline(READY).await?.receipt.node;
        let shard =
            table.shard_of(token_of(name.as_bytes())).context("the routing table is empty")?;
        let group = table.group(shard.group).context("a shard has no group")?;
        let nodes = group.members.iter().map(|member| member.node);
        let others: Vec<NodeId> = nodes.filter(|node| *node != leader).collect();
        ensure!(!others.is_empty(), "{name} has no followers");
        followers.push(others);
    }
    Ok(followers)
}

/// Runs one client until the run is stopped.
async fn work(process: u64, shared: Arc<Shared>, client: Client, random: Random) {
    let role = ClientRole::of(process);
    while !shared.run.is_over() {
        let index = random.below(KEYS);
        let outcome = match role {
            ClientRole::Writer => write(process, &shared, &client, index).await,
            ClientRole::LeaseReader => read(process, &shared, index, client.get(key(index))).await,
            ClientRole::FollowerReader => {
                let nodes = &shared.followers[index as usize];
                let node = nodes[random.below(nodes.len() as u64) as usize];
                let get = client.get(key(index)).strict(true).from_node(node);
                read(process, &shared, index, get).await
            }
        };
        shared.run.count(&Completion::from(outcome));
    }
}

async fn write(process: u64, shared: &Shared, client: &Client, index: u64) -> Outcome {
    let value = shared.run.fresh_value();
    let operation = shared.recorder.invoke(process, &key(index), Call::Write(value));
    let outcome = match client.put(key(index), value.to_string()).deadline(DEADLINE).await {
        Ok(_) => Outcome::Ok(Value::Done),
        Err(error) => outcome_of(&error),
    };
    shared.recorder.complete(operation, outcome);
    outcome
}

async fn read(process: u64, shared: &Shared, index: u64, get: Get) -> Outcome {
    let operation = shared.recorder.invoke(process, &key(index), Call::Read);
    let found = get.deadline(DEADLINE).await;
    let outcome = match &found {
        Ok(found) => Outcome::Ok(Value::Read(seen_in(found))),
        Err(error) => outcome_of(error),
    };
    shared.recorder.complete(operation, outcome);
    if let Ok(found) = found {
        if found.receipt.served_by == ServedBy::Lease {
            shared.lease_reads.fetch_add(1, Ordering::Relaxed);
        }
        if found.receipt.role == Role::Follower {
            shared.follower_reads.fetch_add(1, Ordering::Relaxed);
        }
    }
    outcome
}

/// Counts the follower reads that saw a write well before its acknowledgement.
fn ahead(history: &History) -> usize {
    let acknowledged: BTreeMap<u64, u64> = history
        .operations()
        .iter()
        .filter_map(|operation| match (operation.call, operation.outcome) {
            (Call::Write(value), Outcome::Ok(_)) => Some((value, operation.completed_us?)),
            _ => None,
        })
        .collect();
    let reads = history.operations().iter().filter(|read| {
        let Outcome::Ok(Value::Read(Some(value))) = read.outcome else { return false };
        let (Some(seen_us), Some(acknowledged_us)) = (read.completed_us, acknowledged.get(&value))
        else {
            return false;
        };
        ClientRole::of(read.process) == ClientRole::FollowerReader
            && seen_us + AHEAD_US <= *acknowledged_us
    });
    reads.count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Operation;

    fn operation(process: u64, call: Call, at_us: (u64, u64), value: Value) -> Operation {
        let (invoked_us, completed_us) = (at_us.0, Some(at_us.1));
        let (key, outcome) = (key(0), Outcome::Ok(value));
        Operation { process, key, call, invoked_us, completed_us, outcome }
    }

    #[test]
    fn follower_counts_as_ahead_only_if_it_serves_a_write_well_before_its_ack() {
        let read = |process, until_us, value| {
            let seen = Value::Read(Some(value));
            operation(process, Call::Read, (until_us - 10, until_us), seen)
        };
        let wrote = |value, until_us| operation(0, Call::Write(value), (0, until_us), Value::Done);
        let history = |reads: Vec<Operation>| {
            History::new([vec![wrote(1, 50_000), wrote(2, 90_000)], reads].concat())
        };
        let (lease, follower) = (1, 2);
        assert_eq!(ahead(&history(vec![read(follower, 40_000, 1), read(follower, 70_000, 2)])), 2);
        assert_eq!(
            ahead(&history(vec![read(lease, 40_000, 1)])),
            0,
            "a lease read should not count"
        );
        assert_eq!(
            ahead(&history(vec![read(follower, 40_001, 1)])),
            0,
            "a read less than 10 ms ahead should not count"
        );
        assert_eq!(
            ahead(&history(vec![read(follower, 40_000, 3)])),
            0,
            "an unacknowledged write should not count"
        );
    }
}
