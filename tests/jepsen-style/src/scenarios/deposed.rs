//! Checks that a deposed leader never serves a stale read from its socket buffer (R1).
//!
//! Each round writes an old value to a key and pauses the key's leader with SIGSTOP. A client that cannot reach that
//! node writes a new value, which the new leader acknowledges. Reads are then sent over an existing connection to the
//! paused node, where they wait in the socket buffer until the node resumes. The process has seen no event in between,
//! so unless it checks its lease against the clock, it returns the old value.
//!
//! Every read must return the new value, or a rejection that says that the node is not the leader, has no quorum or is
//! not ready. Any other error, such as a broken connection or a timeout, hides what the node would have returned and
//! fails the round. A round is valid only if another node acknowledged the new value first and the reads were sent
//! during the pause.
//!
//! Every round uses a new key, so its shard, group and leader are effectively random, and leadership moves each time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, Found, NodeId};
use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::setup::{Seed, on_cluster};
use crate::cluster::{Cluster, Layout, READY};
use crate::network::FaultyNetwork;
use crate::process::wait_until;
use crate::program::Program;

/// Reads per round. Every third one is a strict read.
const READS: usize = 6;
/// Attempts to set up a round. A retry is needed only if leadership moves between the write and the read.
const MAX_SETUP_ATTEMPTS: usize = 10;
/// Time allowed for a new leader to be elected and acknowledge the write.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const DEADLINE: Duration = Duration::from_secs(8);
const OLD: &[u8] = b"old";
const NEW: &[u8] = b"new";

#[derive(Debug, Default, PartialEq, Eq)]
struct Tally {
    new: u64,
    older: u64,
    rejected: BTreeMap<&'static str, u64>,
}

impl Tally {
    fn take(&mut self, response: &Result<Found, Error>) {
        match response {
            Ok(found) if found.value.as_deref() == Some(NEW) => self.new += 1,
            Ok(_) => self.older += 1,
            Err(error) => *self.rejected.entry(error.kind.name()).or_default() += 1,
        }
    }

    fn total(&self) -> u64 {
        self.new + self.older + self.rejected.values().sum::<u64>()
    }
}

/// Returns whether this is a legitimate rejection from a deposed leader.
fn is_expected_rejection(kind: &ErrorKind) -> bool {
    matches!(kind, ErrorKind::NotLeader { .. } | ErrorKind::NoQuorum | ErrorKind::NotReady { .. })
}

struct Clients {
    /// A client that can reach every node.
    any: Client,
    /// Sends reads to specific nodes. `network` records the bytes that it sends.
    reader: Client,
    network: Arc<FaultyNetwork>,
    /// For each node, a client that has never been able to reach that node.
    without: Vec<Client>,
}

impl Clients {
    async fn connect(cluster: &Cluster) -> Result<Self> {
        let network = FaultyNetwork::new();
        let reader = cluster.client_over(&network).await?;
        let mut without = Vec::new();
        for node in cluster.nodes() {
            let partial = FaultyNetwork::new();
            partial.block(vec![cluster.endpoint(node)]);
            without.push(cluster.client_over(&partial).await?);
        }
        Ok(Self { any: cluster.client().await?, reader, network, without })
    }
}

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Leaders to depose
    #[arg(long, value_name = "N", default_value_t = 100)]
    times: u64,
    #[command(flatten)]
    seed: Seed,
}

pub async fn run(options: &Options) -> Result<()> {
    on_cluster(&options.program, "deposed", Layout::default(), async |cluster| {
        rounds(cluster, options.times, options.seed).await
    })
    .await
}

async fn rounds(cluster: &mut Cluster, times: u64, seed: Seed) -> Result<()> {
    let clients = Clients::connect(cluster).await?;
    let first = seed.random().u64();
    let mut tally = Tally::default();
    let mut deposed: BTreeMap<u16, u64> = BTreeMap::new();
    let mut longest_ms = 0;
    for round in 0..times {
        let began = Instant::now();
        let key = format!("deposed-{first:016x}-{round:05}");
        let leader = one_round(cluster, &clients, &key, &mut tally)
            .await
            .with_context(|| format!("round {} of {times}", round + 1))?;
        *deposed.entry(leader).or_default() += 1;
        cluster.wait_ready().await?;
        longest_ms = longest_ms.max(began.elapsed().as_millis());
    }
    println!(
        "{times} leaders deposed, by node: {deposed:?}; the longest round took {longest_ms} ms"
    );
    println!(
        "{} reads were queued at paused leaders: {} returned the new value, {} a stale one; errors: {:?}",
        tally.total(),
        tally.new,
        tally.older,
        tally.rejected
    );
    ensure!(tally.older == 0, "{} reads returned a stale value", tally.older);
    ensure!(tally.total() == times * READS as u64, "some reads were not counted");
    Ok(())
}

/// Runs one round and returns the node that was deposed.
async fn one_round(
    cluster: &mut Cluster,
    clients: &Clients,
    key: &str,
    tally: &mut Tally,
) -> Result<u16> {
    let leader = prepare(clients, key).await?;
    let node = u16::try_from(leader.0)?;
    let elsewhere = clients.without.get(usize::from(node) - 1).context("no such node")?;
    cluster.pause(node)?;
    let written = elsewhere.put(key.to_owned(), NEW).deadline(ELECTION_TIMEOUT).await?;
    ensure!(written.receipt.node != leader, "the paused node acknowledged a write");
    clients.network.record();
    let reads = (0..READS).map(|index| {
        let read = clients.reader.get(key.to_owned()).strict(index % 3 == 2).from_node(leader);
        read.deadline(DEADLINE).into_future()
    });
    let (responses, resumed) = tokio::join!(join_all(reads), async {
        let sent = wait_until("the reads are sent", DEADLINE, || async {
            clients.network.written(key.as_bytes()) >= READS
        });
        let sent = sent.await;
        cluster.resume(node)?;
        sent
    });
    resumed?;
    for response in &responses {
        tally.take(response);
        if let Ok(found) = response
            && found.value.as_deref() != Some(NEW)
        {
            println!("{key}: node {node} returned {:?}: {:?}", found.value, found.receipt);
        }
        if let Err(error) = response {
            ensure!(
                is_expected_rejection(&error.kind),
                "a read of {key} at node {node} failed: {error}"
            );
        }
    }
    Ok(node)
}

/// Writes the old value and reads it from the leader, which opens the reader's connection to that node.
async fn prepare(clients: &Clients, key: &str) -> Result<NodeId> {
    for _ in 0..MAX_SETUP_ATTEMPTS {
        let leader = clients.any.put(key.to_owned(), OLD).deadline(READY).await?.receipt.node;
        let read = clients.reader.get(key.to_owned()).from_node(leader).deadline(READY);
        // A rejection means that leadership was just transferred, perhaps back to the preferred leader.
        let Ok(found) = read.await else { continue };
        ensure!(found.value.as_deref() == Some(OLD), "{key} does not hold the value just written");
        return Ok(leader);
    }
    bail!("the leader of {key} failed to serve a read in {MAX_SETUP_ATTEMPTS} attempts")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_reads_are_counted_by_error_kind() {
        let mut tally = Tally::default();
        for kind in
            [ErrorKind::NoQuorum, ErrorKind::NotLeader { leader: None }, ErrorKind::NoQuorum]
        {
            tally.take(&Err(Error::refused(kind)));
        }
        assert_eq!(tally.rejected, BTreeMap::from([("NoQuorum", 2), ("NotLeader", 1)]));
        assert_eq!((tally.new, tally.older, tally.total()), (0, 0, 3));
    }

    #[test]
    fn deposed_leader_may_reject_reads_only_with_leadership_errors() {
        assert!(is_expected_rejection(&ErrorKind::NotLeader { leader: Some(NodeId(2)) }));
        assert!(is_expected_rejection(&ErrorKind::NoQuorum));
        assert!(is_expected_rejection(&ErrorKind::NotReady {
            reason: "the replica has not caught up".to_owned()
        }));
        let stage = "waiting".to_owned();
        for unexpected in [
            ErrorKind::DeadlineExceeded { stage },
            ErrorKind::OutcomeUnknown,
            ErrorKind::Cancelled,
            ErrorKind::Overloaded,
            ErrorKind::Internal { id: "7".to_owned() },
        ] {
            assert!(!is_expected_rejection(&unexpected), "{unexpected:?}");
        }
    }
}
