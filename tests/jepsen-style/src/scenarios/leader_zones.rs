//! Checks that the setting `leader_zones` keeps leaders in its first zone, and measures how long they are elsewhere.
//!
//! Three nodes in the zones a, b and c run under load with the setting `a,b`. A fourth node joins zone a, and a group
//! is split. Zone a is then killed and restarted.
//!
//! # Pass criteria
//!
//! - Each step ends with the leaders of all shards in zone a, or in zone b while zone a is down.
//! - No shard is led from another zone for longer than [`MAX_OUTSIDE`] in one step. The limit is not zero, because
//!   elections ignore zones, and leaders return one at a time.
//! - The manager becomes idle, and `kvctl doctor` reports no imbalance.
//! - No operation of the load fails or returns a wrong result.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use annulus_client::{Client, NodeState, StatusReply};
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use tokio::time::{Instant, sleep, sleep_until};

use super::MissedBound;
use super::setup::{Seed, on_cluster};
use crate::cluster::{Cluster, Layout, READY};
use crate::faults::{status, waits};
use crate::load::{Load, Spec};
use crate::nemesis::split::split_largest;
use crate::program::Program;
use crate::secure::Operator;

/// The zones of nodes 1 to 4.
const ZONES: [&str; 4] = ["a", "b", "c", "a"];
const FIRST_ZONE_NODES: [u16; 2] = [1, 4];
const SHARDS: u32 = 32;
/// Leaders return after 3 s, at one group per second.
const MAX_OUTSIDE: Duration = Duration::from_secs(30);
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// `kvctl doctor` judges the leaders only once every node has run for this long.
const DOCTOR_UPTIME: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Skip kvctl doctor, which needs nodes that have run for a minute
    #[arg(long)]
    no_doctor: bool,
    #[command(flatten)]
    seed: Seed,
}

pub async fn run(options: &Options) -> Result<()> {
    let zones = ZONES.map(str::to_owned).to_vec();
    let layout = Layout { shards: SHARDS, zones, ..Layout::default() };
    on_cluster(&options.program, "leader-zones", layout, async |cluster| {
        drive(cluster, options).await
    })
    .await
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let client = &cluster.client().await?;
    let kvctl = Operator::new(cluster.program(), cluster, Vec::new());
    let spec = Spec::steady(256, options.seed.get()).every_ms(20).within_secs(15).must_succeed();
    let mut load = Load::start(spec, cluster.clients(4).await?);
    load.wait_for_ops(100).await?;
    println!("times outside the zone are per shard, and sampled every {SAMPLE_INTERVAL:?}");

    let mut times_outside = Vec::new();
    times_outside.push(step(client, "the setting", "a", kvctl.set("leader_zones", "a,b")).await?);
    let mut joined = Instant::now();
    let join = async {
        let node = cluster.add_node()?;
        let is_up = |overview: &_| status::is(overview, node, NodeState::Up);
        waits::overview(client, "the new node is up", READY, is_up).await?;
        joined = Instant::now();
        waits::until(client, "the new node leads a shard", STEP_TIMEOUT, |status| {
            ensure!(!status::shards_led_by(status, node).is_empty(), "it leads none");
            Ok(())
        })
        .await?;
        waits::idle(client, STEP_TIMEOUT).await.map(drop)
    };
    times_outside.push(step(client, "a join", "a", Box::pin(join)).await?);
    times_outside
        .push(step(client, "a split", "a", Box::pin(split_largest(cluster, client))).await?);
    if !options.no_doctor {
        let rest = async {
            sleep_until(joined + DOCTOR_UPTIME).await;
            check_doctor(&kvctl).await
        };
        times_outside.push(step(client, "a quiet period", "a", Box::pin(rest)).await?);
    }

    FIRST_ZONE_NODES.iter().try_for_each(|node| cluster.kill(*node))?;
    times_outside.push(step(client, "the loss of zone a", "b", async { Ok(()) }).await?);
    load.wait_for_ops(100).await?;
    FIRST_ZONE_NODES.iter().try_for_each(|node| cluster.start_node(*node))?;
    times_outside.push(step(client, "the return of zone a", "a", async { Ok(()) }).await?);
    waits::idle(client, STEP_TIMEOUT).await?;
    load.finish(client).await?;
    ensure!(
        times_outside.iter().all(|time| *time <= MAX_OUTSIDE),
        MissedBound(format!("a leader was outside its zone for over {MAX_OUTSIDE:?}"))
    );
    Ok(())
}

/// Runs `action`, waits until `zone` leads every shard, and returns the longest time that another zone led one.
async fn step(
    client: &Client,
    name: &str,
    zone: &str,
    action: impl Future<Output = Result<()>>,
) -> Result<Duration> {
    let (began, mut outside) = (Instant::now(), BTreeMap::new());
    let what = format!("zone {zone} leads every shard after {name}");
    let acting = async {
        action.await?;
        waits::until(client, &what, STEP_TIMEOUT, |status| {
            let zones = leader_zones(status);
            let inside = zones.values().filter(|it| **it == zone).count();
            ensure!(inside == SHARDS as usize, "the shards are led from {zones:?}");
            Ok(())
        })
        .await
    };
    tokio::select! {
        result = Box::pin(acting) => result?,
        never = Box::pin(sample(client, zone, &mut outside)) => match never {},
    }
    let longest = outside.values().copied().max().unwrap_or_default();
    println!(
        "{name}: {:.1} s; {} of {SHARDS} shards were led from outside zone {zone}, for at most {:.1} s",
        began.elapsed().as_secs_f64(),
        outside.len(),
        longest.as_secs_f64()
    );
    Ok(longest)
}

/// Adds up, by shard, the time with a leader in another zone.
async fn sample(client: &Client, zone: &str, outside: &mut BTreeMap<u64, Duration>) -> Infallible {
    let mut previous = Instant::now();
    loop {
        if let Ok(status) = client.status(false).await {
            for (shard, _) in leader_zones(&status).into_iter().filter(|(_, it)| *it != zone) {
                *outside.entry(shard).or_default() += previous.elapsed();
            }
            previous = Instant::now();
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Returns the zone of the leader of each shard that has one.
fn leader_zones(status: &StatusReply) -> BTreeMap<u64, &'static str> {
    let mut zones = BTreeMap::new();
    for (node, zone) in (1..).zip(ZONES) {
        zones.extend(status::shards_led_by(status, node).into_iter().map(|shard| (shard, zone)));
    }
    zones
}

/// Ignores other findings, such as a busy node, because they depend on the machine.
async fn check_doctor(kvctl: &Operator) -> Result<()> {
    let output = kvctl.attempt("doctor -o json").await?;
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)
        .with_context(|| format!("kvctl doctor failed: {output:?}"))?;
    for finding in report["findings"].as_array().context("kvctl doctor lists no findings")? {
        let check = finding["check"].as_str().context("a finding has no name")?;
        let is_misplaced = check.ends_with("-imbalance") || check == "leader-zone";
        ensure!(!is_misplaced, "kvctl doctor reports {finding}");
    }
    println!("kvctl doctor reports no imbalance");
    Ok(())
}
