//! Checks that every mutation applies exactly once although one reply in three is lost.
//!
//! Clients increment a few counters over networks that drop replies ([`crate::network`]), and retry automatically
//! through any node. At a quarter, half and three quarters of the increments, respectively, a node is drained, a leader
//! is killed and restarted, and a leadership is transferred. Increments continue until all of that is done, so there
//! may be more than requested.
//!
//! # Pass criteria
//!
//! - No call fails or has an unknown outcome within its 30 s deadline.
//! - Each counter equals the number of increments sent to it, and they all returned distinct values.
//! - At least one reply in five was lost (a safe margin for a few hundred replies), and the counters' groups had at
//!   least one replica replacement and one leader change. Otherwise the run proves nothing.
//!
//! After a broken connection, a client avoids that node for a second. To keep up the load, each client has several
//! library instances, each with its own connections and writers (client sessions) and one increment in flight.
//!
//! The client library never reuses an operation id for a different mutation, so `annulus/tests/once.rs` covers that
//! case.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_client::MoveState;
use annulus_runtime::Random;
use annulus_types::{GroupId, token_of};
use anyhow::{Context as _, Result, ensure};
use clap::Args;

use super::setup::{Seed, on_cluster, positive};
use crate::cluster::{Cluster, Layout};
use crate::faults::nodes::Outage;
use crate::faults::{admin, nodes, waits};
use crate::load::{Load, Spec};
use crate::network::{Counts, FaultyNetwork};
use crate::program::Program;

const COUNTERS: u64 = 32;
/// Raft groups per node. A single group keeps the drain short.
const LANES: u32 = 1;
const HANDLES: u64 = 8;
/// One in this many replies is dropped.
const DROP_ONE_IN: u64 = 3;
/// At least one in this many replies must actually have been lost.
const MIN_LOSS_ONE_IN: u64 = 5;
/// Time allowed for a drain or a leadership transfer.
const MOVES_TIMEOUT: Duration = Duration::from_secs(240);
/// Number of increments to wait for while the killed node is down.
const INCREMENTS_WHILE_DOWN: u64 = 100;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Number of increments
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    increments: u64,
    /// Concurrent clients
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = positive())]
    clients: u64,
    #[command(flatten)]
    seed: Seed,
}

pub async fn run(options: &Options) -> Result<()> {
    let layout = Layout { nodes: 4, lanes: LANES, ..Layout::default() };
    on_cluster(&options.program, "once", layout, async |cluster| drive(cluster, options).await)
        .await
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let (client, random) = (cluster.client().await?, options.seed.random());
    let (network, mut clients) = (FaultyNetwork::new(), Vec::new());
    for _ in 0..options.clients * HANDLES {
        clients.push(cluster.client_over(&network).await?);
    }
    network.drop_replies(Random::seeded(random.u64()), DROP_ONE_IN);
    let mut load = Load::start(Spec::increments(COUNTERS, options.seed.get()), clients);
    let table = client.routes().await?;
    let group_of = |id| Some(table.shard_of(token_of(load.counter_name(id).as_bytes()))?.group);
    let groups: BTreeSet<GroupId> = (0..COUNTERS).filter_map(group_of).collect();
    let replaced = || async {
        let done = admin::replacements(&client, MoveState::Done).await?;
        anyhow::Ok(done.iter().filter(|group| groups.contains(group)).count())
    };

    load.wait_for_total(options.increments / 4).await?;
    let (before, drained) = (replaced().await?, nodes::pick(cluster, &random));
    admin::drain(&client, drained, true).await?;
    waits::balanced(cluster, MOVES_TIMEOUT).await?;
    let replacements = replaced().await?.saturating_sub(before);
    println!("node {drained} is drained");

    load.wait_for_total(options.increments / 2).await?;
    let counter = random.below(COUNTERS);
    let killed = cluster.leader_of(&client, &load.counter_name(counter)).await?;
    Outage::Kill.during(cluster, killed, load.wait_for_ops(INCREMENTS_WHILE_DOWN)).await?;
    cluster.wait_ready().await?;
    println!("node {killed} was killed and restarted");

    load.wait_for_total(options.increments / 4 * 3).await?;
    let group = group_of(counter).context("the routing table is empty")?;
    admin::transfer(&client, group, &random, MOVES_TIMEOUT).await?;
    load.wait_for_total(options.increments).await?;
    load.finish(&client).await?;

    let group_of_shard = |id| table.shards.iter().find(|it| it.id.0 == id).map(|it| it.group);
    let terms = load.stats().handovers.terms.clone().into_iter();
    let terms: BTreeSet<_> = terms.map(|(shard, term)| (group_of_shard(shard), term)).collect();
    let changes = terms.len().saturating_sub(groups.len());
    let (total, Counts { replies, lost, .. }) = (load.total(), network.counts());
    println!("increments: {} on {COUNTERS} counters, 0 failed or unknown", total.succeeded);
    println!("attempts: {}", total.attempts);
    println!("replies: {replies}, of which {lost} were lost with their connection");
    println!(
        "replicas replaced in the counters' groups: {replacements}; leader changes seen: {changes}"
    );
    ensure!(lost * MIN_LOSS_ONE_IN >= replies, "too few replies were lost: {lost} of {replies}");
    ensure!(
        replacements > 0 && changes > 0,
        "expected replica replacements and leader changes, got {replacements} and {changes}"
    );
    Ok(())
}
