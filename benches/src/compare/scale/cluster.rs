//! An Annulus cluster whose nodes have CPU quotas, and the waits for its manager.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use annulus_client::{Client, NodeState, RoutingTable};
use annulus_harness::cluster::Cluster as Nodes;
use annulus_proto::v1::SettingsChange;
use anyhow::{Context as _, Result, anyhow, ensure};
use tokio::time::{Instant, sleep};

use super::options::{PERIOD_US, quota_us};
use crate::launcher::{Launcher, ensure_fixed_syncs};
use crate::store::System;

/// Each poll runs the planner on a node's small quota, so faster polling would lower the rates.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The manager may look settled between two steps, so its rest must last this long.
const REST_PERIOD: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
const REST_TIMEOUT: Duration = Duration::from_secs(180);
/// Longer than any run, so that no repair starts while a dead node is measured.
const DOWN_AFTER_MS: u64 = 24 * 60 * 60 * 1_000;

pub struct QuotaCluster {
    /// A client without load, so that polls do not queue behind it.
    observer: Client,
    pub nodes: Nodes,
    /// Declared after the nodes, so that their cgroups outlive them.
    _launcher: Launcher,
}

impl QuotaCluster {
    pub async fn start(program: &Path, cpu_percent: u64, nodes: u16) -> Result<Self> {
        let launcher =
            Launcher::with_quota(System::Annulus, program, quota_us(cpu_percent), PERIOD_US)?;
        let nodes = Nodes::start(&launcher.program, nodes, "scale").await?;
        nodes.process_ids().into_iter().try_for_each(ensure_fixed_syncs)?;
        let observer = nodes.client().await?;
        let settings = SettingsChange { down_after_ms: Some(DOWN_AFTER_MS), ..Default::default() };
        observer.admin().change_settings(settings, false).await?;
        Ok(Self { observer, nodes, _launcher: launcher })
    }

    /// Kills the node that is the home of the most shards.
    pub async fn kill_busiest(&mut self) -> Result<()> {
        let table = self.observer.routes().await?;
        let busiest = self.nodes.nodes().max_by_key(|node| shards_at_home(&table, *node));
        self.nodes.kill(busiest.context("the cluster has no nodes")?)
    }

    /// Adds nodes until there are `size`, and waits until they have taken over their share.
    pub async fn grow(&mut self, size: u16, limit: Duration) -> Result<()> {
        // As the manual advises, the manager plans only once it knows all new nodes.
        self.set_paused(true).await?;
        while *self.nodes.nodes().end() < size {
            self.nodes.add_node()?;
        }
        let deadline = Instant::now() + REST_TIMEOUT;
        while let Err(error) = self.running_nodes().await {
            ensure!(Instant::now() < deadline, "the nodes have not joined: {error:#}");
            sleep(POLL_INTERVAL).await;
        }
        self.set_paused(false).await?;
        self.wait(POLL_INTERVAL, limit).await.context("the join has not finished")
    }

    async fn set_paused(&self, is_paused: bool) -> Result<()> {
        let settings = SettingsChange { paused: Some(is_paused), ..Default::default() };
        self.observer.admin().change_settings(settings, false).await?;
        Ok(())
    }

    /// Waits until the manager is at rest and the leaders have stopped moving.
    pub async fn wait_for_rest(&mut self) -> Result<()> {
        let rested = self.wait(REST_PERIOD, REST_TIMEOUT).await;
        rested.inspect_err(|_| self.nodes.keep()).context("the manager has not come to rest")
    }

    /// Waits until the cluster has been settled with the same leaders for `period`.
    async fn wait(&self, period: Duration, limit: Duration) -> Result<()> {
        let deadline = Instant::now() + limit;
        let (mut last_leaders, mut since) = (BTreeMap::new(), Instant::now());
        let mut next_progress = since + PROGRESS_INTERVAL;
        loop {
            let obstacle = match self.settled_leaders().await {
                Ok(leaders) => {
                    if leaders != last_leaders {
                        last_leaders = leaders;
                        since = Instant::now();
                    }
                    if since.elapsed() >= period {
                        return Ok(());
                    }
                    anyhow!("the leaders have just moved")
                }
                Err(error) => {
                    last_leaders.clear();
                    error
                }
            };
            ensure!(Instant::now() < deadline, "after {limit:?}, {obstacle:#}");
            if Instant::now() >= next_progress {
                eprintln!("waiting for the manager: {obstacle:#}");
                next_progress += PROGRESS_INTERVAL;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the running nodes, if no move is unfinished and the manager knows which nodes run.
    async fn running_nodes(&self) -> Result<Vec<u16>> {
        let overview = self.observer.admin().overview().await?;
        ensure!(overview.moves.is_empty(), "{} moves are unfinished", overview.moves.len());
        let mut running = Vec::new();
        for node in self.nodes.nodes() {
            let mut expected = NodeState::Down;
            if self.nodes.process_id(node).is_some() {
                expected = NodeState::Up;
                running.push(node);
            }
            let known = overview.nodes.iter().find(|known| known.node == u32::from(node));
            ensure!(
                known.is_some_and(|known| known.state() == expected),
                "node {node} is not {expected:?}"
            );
        }
        Ok(running)
    }

    /// Returns the term of each group's leader, or the reason why the cluster is not settled.
    async fn settled_leaders(&self) -> Result<BTreeMap<u64, u64>> {
        // The manager is also settled before it notices a new or dead node, so the nodes are checked first.
        let running = self.running_nodes().await?;
        ensure!(
            self.observer.admin().growth().await?.settled,
            "a split, move or leader transfer is running or due"
        );
        let table = self.observer.routes().await?;
        for &node in &running {
            ensure!(shards_at_home(&table, node) > 0, "node {node} is the home of no shard");
        }
        // The routing table of a node may name no leader for other nodes' groups, so the replicas are asked.
        let status = self.observer.status(false).await?;
        let replicas = status.nodes.iter().flat_map(|node| &node.replicas);
        let leaders = replicas.filter(|replica| replica.gate_open);
        let terms: BTreeMap<u64, u64> = leaders.map(|leader| (leader.group, leader.term)).collect();
        for group in &table.groups {
            ensure!(terms.contains_key(&group.id.0), "group {} has no leader", group.id.0);
        }
        Ok(terms)
    }
}

fn shards_at_home(table: &RoutingTable, node: u16) -> usize {
    let groups = table.shards.iter().filter_map(|shard| table.group(shard.group));
    groups.filter(|group| group.home.0 == u32::from(node)).count()
}
