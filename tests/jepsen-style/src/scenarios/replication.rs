//! Changes the replication factor under load and kills.
//!
//! The cluster has as many nodes as the highest factor. During each change, a node whose replica is being added or
//! removed is killed and restarted. At the end, a change back to the previous factor is reversed midway.
//!
//! # Pass criteria
//!
//! - After each change, every group has exactly as many voters as the factor, and no node holds an orphan replica.
//! - Every shard then accepts writes while the largest minority of the factor is down.
//! - No acknowledged write is lost. Every put goes to a new key, so no later write can hide a loss. Puts may fail,
//!   because a group with one replica is unavailable during a kill.

use std::time::Duration;

use annulus_client::{Client, MoveKind, StatusReply};
use annulus_runtime::Random;
use anyhow::{Context as _, Result, ensure};
use clap::{Args, value_parser};
use tokio::time::{Instant, sleep};

use super::setup::{Seed, on_cluster};
use crate::cluster::{Cluster, Layout, READY};
use crate::faults::nodes::{self, Outage};
use crate::faults::{status, waits};
use crate::load::{Load, Spec};
use crate::program::Program;
use crate::secure::Operator;

const CLIENTS: u64 = 8;
/// Few enough that a light load soon reaches every shard.
const SHARDS: u32 = 32;
const WRITES_BEFORE_CHANGE: u64 = 500;
const DOWNTIME: Duration = Duration::from_millis(500);
/// Time allowed for one change. A move that a kill has failed is retried after 30 s.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(240);

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// The initial replication factor, and the factor after each change
    #[arg(long, value_name = "N,...", default_value = "1,3,5,3", value_delimiter = ',')]
    #[arg(value_parser = value_parser!(u16).range(1..=7))]
    factors: Vec<u16>,
    #[command(flatten)]
    seed: Seed,
}

pub async fn run(options: &Options) -> Result<()> {
    let factors = &options.factors;
    ensure!(
        factors.len() >= 2 && factors.windows(2).all(|pair| pair[0] != pair[1]),
        "--factors needs at least two factors, each different from the one before, such as 1,3"
    );
    let nodes = factors.iter().copied().fold(3, u16::max);
    let layout =
        Layout { nodes, shards: SHARDS, replication: factors[0].into(), ..Layout::default() };
    on_cluster(&options.program, "replication", layout, async |cluster| {
        drive(cluster, factors, &options.seed.random()).await
    })
    .await
}

async fn drive(cluster: &mut Cluster, factors: &[u16], random: &Random) -> Result<()> {
    let client = &cluster.client().await?;
    let kvctl = Operator::new(cluster.program(), cluster, Vec::new());
    let mut load = Load::start(Spec::inserts().every_ms(20), cluster.clients(CLIENTS).await?);
    settle(cluster, client, factors[0]).await?;
    for (&from, &to) in factors.iter().zip(&factors[1..]) {
        load.wait_for_ops(WRITES_BEFORE_CHANGE).await?;
        let began = Instant::now();
        kvctl.set("replication", to).await?;
        let victim = Box::pin(kill_in_move(cluster, client, random)).await?;
        settle(cluster, client, to).await?;
        let seconds = began.elapsed().as_secs_f64();
        println!("factor {from} to {to}: {seconds:.1} s, including a kill of node {victim}");
        Box::pin(lose_minority(cluster, client, &load, to, random)).await?;
    }

    let (previous, last) = (factors[factors.len() - 2], factors[factors.len() - 1]);
    kvctl.set("replication", previous).await?;
    waits::until(client, "a group has changed its voters", CHANGE_TIMEOUT, |status| {
        ensure!(voters(status)?.iter().any(|count| *count != usize::from(last)), "none has");
        Ok(())
    })
    .await?;
    kvctl.set("replication", last).await?;
    let midway = waits::until(client, "the cluster reports its voters", READY, voters).await?;
    ensure!(
        midway.iter().any(|count| *count != usize::from(previous)),
        "the change to {previous} ended before it could be reversed"
    );
    settle(cluster, client, last).await?;
    println!("factor {last} to {previous} was reversed when the groups had {midway:?} voters");
    load.finish(client).await
}

/// Returns the number of voters of each data group.
fn voters(status: &StatusReply) -> Result<Vec<usize>> {
    let groups = &status.table.as_ref().context("there is no routing table")?.groups;
    Ok(groups.iter().map(|group| group.members.iter().filter(|it| !it.learner).count()).collect())
}

/// Kills and restarts a node that gains or loses a replica in an unfinished move, and returns it.
async fn kill_in_move(cluster: &mut Cluster, client: &Client, random: &Random) -> Result<u16> {
    let victim = waits::until(client, "a replica is being added or removed", READY, |status| {
        let moves = status::overview(status)?.moves.iter();
        let members = moves.filter(|it| it.kind() == MoveKind::Reseat);
        let nodes: Vec<u32> =
            members.filter_map(|it| it.to.or(it.from)).map(|it| it.node).collect();
        ensure!(!nodes.is_empty(), "the manager has no such move");
        Ok(u16::try_from(nodes[random.below(nodes.len() as u64) as usize])?)
    })
    .await?;
    let down = async {
        sleep(DOWNTIME).await;
        Ok(victim)
    };
    Outage::Kill.during(cluster, victim, down).await
}

/// Kills as many nodes as `factor` must tolerate, and restarts them once every shard has accepted a write.
async fn lose_minority(
    cluster: &mut Cluster,
    client: &Client,
    load: &Load,
    factor: u16,
    random: &Random,
) -> Result<()> {
    let (first, count) = (nodes::pick(cluster, random), *cluster.nodes().end());
    let victims: Vec<u16> = (0..(factor - 1) / 2).map(|step| (first + step) % count + 1).collect();
    if victims.is_empty() {
        return Ok(());
    }
    let shards: Vec<u64> = client.routes().await?.shards.iter().map(|it| it.id.0).collect();
    victims.iter().try_for_each(|node| cluster.kill(*node))?;
    load.begin_span();
    load.wait_served(&shards).await?;
    println!("every shard accepted writes without the nodes {victims:?}");
    victims.iter().try_for_each(|node| cluster.start_node(*node))?;
    settle(cluster, client, factor).await
}

/// Waits until every group has `factor` voters, the manager is idle, and the nodes hold only their assigned replicas.
async fn settle(cluster: &Cluster, client: &Client, factor: u16) -> Result<()> {
    let what = format!("every group has {factor} voters");
    waits::until(client, &what, CHANGE_TIMEOUT, |status| {
        status::ensure_no_moves(status)?;
        let counts = voters(status)?;
        ensure!(counts.iter().all(|count| *count == usize::from(factor)), "they have {counts:?}");
        Ok(())
    })
    .await?;
    waits::idle(client, CHANGE_TIMEOUT).await?;
    Box::pin(waits::no_orphans(cluster, &Vec::from_iter(cluster.nodes()))).await
}
