//! Checks that a slow node costs callers little more than a dead one.
//!
//! Paced callers use all shards, and each waits for its reply, so one slow leader lowers the rate of all. The victim is
//! first slow, and is then killed to measure the baseline on the same cluster. `verdict` compares the two. The run also
//! fails if a write is lost, the victim exits, a disk fault has delayed nothing, or `kvctl doctor` omits the cause.

mod verdict;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use annulus_client::Client;
use annulus_runtime::Tasks;
use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep, sleep_until};

use self::verdict::{Calls, Election, Outcome};
use super::{Fault, Options, ROUND_TRIP, Rig, VICTIM, on_cluster, place_leaders};
use crate::cluster::Cluster;
use crate::faults::{nodes, packet_loss};
use crate::load::{Load, Op, Spec};
use crate::network::FaultyNetwork;
use crate::process::ticker;
use crate::secure::Operator;

const CALLERS: u64 = 4;
const PACE_MS: u64 = 20;
const OFFERED_PER_S: u64 = CALLERS * 1_000 / PACE_MS;
const LOST_SHARE: f64 = 0.2;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time from the kill to the baseline. It outlasts the deadline of the calls in flight.
const FAILOVER: Duration = Duration::from_secs(6);
const BASELINE_S: u64 = 10;

pub(super) async fn check(fault: Fault, options: &Options) -> Result<()> {
    let (judged_from_s, length_s) = match fault {
        // The node exits once a read has hung for 30 s, and its time as a dead node must not count.
        Fault::HungReads => (15, 28),
        _ => (30, options.seconds.max(40)),
    };
    println!("{fault}, on {} nodes for {length_s} s:", options.nodes);
    let mut rig = Rig::prepare(fault, &options.program)?;
    rig.layout.nodes = options.nodes;
    let mut spec = Spec::steady(400, options.seed.get());
    if matches!(fault, Fault::SlowReads | Fault::HungReads) {
        // The data must exceed the caches, and few puts must bring it back into them.
        rig.layout.variables.push(("ANNULUS_MEMORY".to_owned(), "64MiB".to_owned()));
        spec = Spec {
            mix: vec![(Op::Put, 1), (Op::Get, 9)],
            value_bytes: 8 << 10,
            ..Spec::steady(2_000 * u64::from(options.nodes), spec.seed)
        };
    }
    on_cluster(&rig.program, "lasting-slow", rig.layout.clone(), async |cluster| {
        let outcome = Box::pin(measure(cluster, &rig, spec, length_s)).await?;
        outcome.print(judged_from_s);
        ensure!(
            rig.unsynced.as_ref().is_none_or(|library| library.has_delayed()),
            "no disk access was delayed, so the run proves nothing"
        );
        outcome.judge(judged_from_s)
    })
    .await
}

async fn measure(cluster: &mut Cluster, rig: &Rig, spec: Spec, length_s: u64) -> Result<Outcome> {
    let has_delay = rig.fault == Fault::SlowNetwork;
    let network = FaultyNetwork::with_relays(Tasks::new());
    let client =
        if has_delay { cluster.client_over(&network).await? } else { cluster.client().await? };
    let mut load = Load::new(spec.every_ms(PACE_MS), vec![client.clone(); CALLERS as usize]);
    load.preload().await?;
    load.resume();
    load.wait_for_ops(5 * OFFERED_PER_S).await?;
    place_leaders(cluster, &client).await?;
    let mut leaders = LeaderWatch::connect(cluster).await?;
    let kvctl = Operator::new(cluster.program(), cluster, Vec::new());
    let mut is_diagnosed = false;

    rig.inject(cluster)?;
    if has_delay {
        network.delay(&cluster.endpoint(VICTIM), ROUND_TRIP);
    }
    let slow = tokio::select! {
        seconds = count_calls(&load, length_s) => seconds,
        Err(error) = Box::pin(leaders.run()) => return Err(error),
        Err(error) = sustain(cluster, rig.fault) => return Err(error),
        Err(error) = async {
            await_finding(&kvctl, rig.fault).await?;
            is_diagnosed = true;
            std::future::pending::<Result<Infallible>>().await
        } => return Err(error),
    };
    ensure!(is_diagnosed, "kvctl doctor did not name node {VICTIM} with its cause");
    ensure!(cluster.exit_status(VICTIM)?.is_none(), "node {VICTIM} exited while it was slow");
    cluster.kill(VICTIM)?;
    sleep(FAILOVER).await;
    let dead = Calls::sum(&count_calls(&load, BASELINE_S).await);
    load.finish(&client).await?;
    Ok(Outcome { slow, dead, elections: leaders.elections })
}

async fn sustain(cluster: &mut Cluster, fault: Fault) -> Result<Infallible> {
    match fault {
        Fault::StarvedNode => nodes::starve(cluster, VICTIM..=VICTIM).await,
        Fault::PacketLoss => packet_loss::inject(cluster, VICTIM, LOST_SHARE).await,
        _ => std::future::pending().await,
    }
}

/// Runs `kvctl doctor` until it names the victim and the cause.
async fn await_finding(kvctl: &Operator, fault: Fault) -> Result<()> {
    let cause = match fault {
        Fault::SlowReads => "read",
        Fault::HungReads => "has hung for",
        Fault::SlowSyncs => "to sync its log",
        _ => "late",
    };
    loop {
        sleep(POLL_INTERVAL).await;
        let output = kvctl.attempt("doctor -o json").await?;
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        for finding in report["findings"].as_array().into_iter().flatten() {
            let problem = finding["problem"].as_str().unwrap_or_default();
            let is_slow = finding["check"] == "slow-node" || finding["check"] == "slow-disk";
            if is_slow && finding["node"] == VICTIM && problem.contains(cause) {
                println!("  kvctl doctor: {problem}");
                return Ok(());
            }
        }
    }
}

/// Returns the calls that end in each of the next seconds.
async fn count_calls(load: &Load, length_s: u64) -> Vec<Calls> {
    let began = Instant::now();
    let mut seconds = Vec::new();
    let mut failed_before = load.total().failed();
    load.begin_span();
    for second in 1..=length_s {
        let from = Instant::now();
        sleep_until(began + Duration::from_secs(second)).await;
        let failed = load.total().failed() - failed_before;
        failed_before += failed;
        seconds.push(Calls {
            length: from.elapsed(),
            latencies: load.begin_span().latencies,
            failed,
        });
    }
    seconds
}

/// Learns of elections from the healthy nodes, because the status of the whole cluster would wait for the victim.
struct LeaderWatch {
    nodes: Vec<Client>,
    elections: BTreeMap<u64, Vec<Election>>,
}

impl LeaderWatch {
    async fn connect(cluster: &Cluster) -> Result<Self> {
        let mut watch = Self { nodes: Vec::new(), elections: BTreeMap::new() };
        for node in cluster.nodes().filter(|node| *node != VICTIM) {
            watch
                .nodes
                .push(Client::builder().endpoints([cluster.endpoint(node)]).connect().await?);
        }
        watch.poll(Duration::ZERO).await?;
        Ok(watch)
    }

    async fn run(&mut self) -> Result<Infallible> {
        let began = Instant::now();
        let mut polls = ticker(POLL_INTERVAL);
        loop {
            polls.tick().await;
            self.poll(began.elapsed()).await?;
        }
    }

    async fn poll(&mut self, at: Duration) -> Result<()> {
        let replies = try_join_all(self.nodes.iter().map(|node| node.status(true))).await?;
        for replica in replies.iter().flat_map(|reply| &reply.nodes).flat_map(|node| &node.replicas)
        {
            let Some(leader) = replica.leader else { continue };
            let known = self.elections.entry(replica.group).or_default();
            record(known, Election { at, term: replica.term, leader }, replica.gate_open);
        }
        Ok(())
    }
}

/// During an election, a replica may report the new term with the old leader. The holder of the lease corrects that.
fn record(known: &mut Vec<Election>, seen: Election, has_lease: bool) {
    match known.last_mut() {
        Some(last) if last.term == seen.term && has_lease => last.leader = seen.leader,
        Some(last) if last.term >= seen.term => {}
        _ => known.push(seen),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_holder_corrects_an_outdated_leader() {
        let mut known = Vec::new();
        for (term, leader, has_lease) in [(2, 1, false), (2, 3, true), (2, 1, false), (1, 2, true)]
        {
            record(&mut known, Election { at: Duration::ZERO, term, leader }, has_lease);
        }
        assert!(matches!(known[..], [Election { term: 2, leader: 3, .. }]), "{known:?}");
    }
}
