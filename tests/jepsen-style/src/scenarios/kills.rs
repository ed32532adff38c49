//! Kills leaders and then all nodes under load, measures the downtime, and checks that no acknowledged write is lost.
//!
//! Every put goes to a new key, so no later write can hide a loss. The downtime of a kill is the longest time without
//! an acknowledged write to any shard that the killed node led. After a kill of all nodes, they restart on new ports.

use anyhow::Result;
use clap::Args;
use tokio::time::Instant;

use super::setup::{Seed, on_cluster};
use crate::cluster::{Cluster, Layout};
use crate::faults::nodes::{self, Outage};
use crate::load::{Load, Spec};
use crate::program::Program;

const CLIENTS: u64 = 16;
const WRITES_BEFORE_KILL: u64 = 300;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Kills of each kind
    #[arg(long, value_name = "N", default_value_t = 10)]
    times: u64,
    #[command(flatten)]
    seed: Seed,
}

pub async fn run(options: &Options) -> Result<()> {
    on_cluster(&options.program, "kills", Layout::default(), async |cluster| {
        drive(cluster, options).await
    })
    .await
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let random = options.seed.random();
    let mut load = Load::new(Spec::inserts(), cluster.clients(CLIENTS).await?);
    for round in 1..=options.times {
        let (victim, led) = nodes::pick_leader(cluster, &random).await?;
        warm_up(cluster, &mut load).await?;
        load.begin_span();
        load.stats().span.watched.clone_from(&led);
        let failover = async {
            load.wait_served(&led).await?;
            load.stop().await
        };
        Outage::Kill.during(cluster, victim, failover).await?;
        let (shards, gap_ms) = (led.len(), load.begin_span().silence_us / 1_000);
        println!(
            "kill {round}: node {victim} led {shards} shards; writes were unavailable for {gap_ms} ms"
        );
        cluster.wait_ready().await?;
    }
    for round in 1..=options.times {
        warm_up(cluster, &mut load).await?;
        cluster.kill_all()?;
        load.stop().await?;
        cluster.reassign_ports()?;
        let began = Instant::now();
        nodes::start_all(cluster)?;
        cluster.wait_ready().await?;
        let ms = began.elapsed().as_millis();
        println!("kill {round} of all nodes: every shard was serving {ms} ms after the restart");
    }
    load.finish(&cluster.client().await?).await
}

/// Resumes the load with new clients, which know the current ports and leaders.
async fn warm_up(cluster: &Cluster, load: &mut Load) -> Result<()> {
    load.set_clients(cluster.clients(CLIENTS).await?);
    load.resume();
    load.wait_for_ops(WRITES_BEFORE_KILL).await
}
