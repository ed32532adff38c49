//! Faults of node processes, and the choice of their victims.

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use annulus_runtime::Random;
use anyhow::{Context as _, Result};

use super::status;
use crate::cluster::Cluster;
use crate::process::{ticker, wait_for};

/// A way to take a node out of service temporarily.
#[derive(Clone, Copy, Debug)]
pub enum Outage {
    /// SIGKILL, and then a restart.
    Kill,
    /// SIGTERM, and then a restart.
    Stop,
    /// SIGSTOP, and then SIGCONT. Connections stay open, so nothing signals the failure.
    Pause,
}

impl Outage {
    /// Keeps `node` out of service while `meanwhile` runs. Does not wait for the cluster to recover.
    pub async fn during<T>(
        self,
        cluster: &mut Cluster,
        node: u16,
        meanwhile: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        match self {
            Self::Kill => cluster.kill(node)?,
            Self::Stop => cluster.stop(node).await?,
            Self::Pause => cluster.pause(node)?,
        }
        let result = meanwhile.await?;
        match self {
            Self::Kill | Self::Stop => cluster.start_node(node)?,
            Self::Pause => cluster.resume(node)?,
        }
        Ok(result)
    }
}

/// Lets nodes run for only 10 ms in every 100 ms, the period of a container's CPU limit. Dropping the future may leave
/// them paused.
pub async fn starve(cluster: &mut Cluster, nodes: RangeInclusive<u16>) -> Result<Infallible> {
    let mut periods = ticker(Duration::from_millis(100));
    loop {
        periods.tick().await;
        nodes.clone().try_for_each(|node| cluster.resume(node))?;
        tokio::time::sleep(Duration::from_millis(10)).await;
        nodes.clone().try_for_each(|node| cluster.pause(node))?;
    }
}

/// Starts every node after all have exited.
pub fn start_all(cluster: &mut Cluster) -> Result<()> {
    cluster.nodes().try_for_each(|node| cluster.start_node(node))
}

/// Stops a node gracefully, and starts it with another binary or other flags.
pub async fn restart_as(
    cluster: &mut Cluster,
    node: u16,
    program: &Path,
    flags: &[&str],
) -> Result<()> {
    cluster.stop(node).await?;
    cluster.set_program(node, program, flags);
    cluster.start_node(node)
}

/// Waits until a node exits on its own.
pub async fn wait_exit(cluster: &mut Cluster, node: u16, limit: Duration) -> Result<ExitStatus> {
    let mut exited = || cluster.exit_status(node)?.context("it is still running");
    wait_for(&format!("node {node} exits"), limit, || std::future::ready(exited())).await
}

pub fn pick(cluster: &Cluster, random: &Random) -> u16 {
    random.below(cluster.nodes().len() as u64) as u16 + 1
}

/// Picks a node that leads at least one shard, and returns it with those shards.
pub async fn pick_leader(cluster: &Cluster, random: &Random) -> Result<(u16, Vec<u64>)> {
    let status = cluster.client().await?.status(false).await?;
    let candidates = (pick(cluster, random)..=*cluster.nodes().end()).chain(cluster.nodes());
    let mut led = candidates.map(|node| (node, status::shards_led_by(&status, node)));
    led.find(|(_, shards)| !shards.is_empty()).context("no node leads any shard")
}
