//! Injects faults one at a time, with calm periods in between.
//!
//! A fault's phase lasts until 2 s after the cluster is serving again. Kills and moves never overlap, so each rejected
//! read can be attributed to one of them; the `moves` scenario covers the combination. The run fails if the cluster
//! does not recover in time or moves do not finish.

use std::time::Duration;

use annulus_client::NodeChangeKind as Change;
use annulus_client::{Client, NodeChange, NodeState, OverviewReply};
use annulus_runtime::Random;
use anyhow::{Context, Result};

use super::tracking::{Kind, Phase};
use super::{Fault, Options, Shared};
use crate::cluster::{Cluster, READY};
use crate::process::wait_until;

/// Reads still count towards a fault for this long after the cluster is ready again.
const COOLDOWN: Duration = Duration::from_secs(2);
/// Number of successful reads to wait for while a killed node is down.
const READS_WHILE_DOWN: u64 = 2_000;
/// Each pause between faults lasts until the clients have made 1/N of the run's required reads.
const CALM_ONE_IN: u64 = 20;
/// Time allowed for one rebalance.
const MOVES_TIMEOUT: Duration = Duration::from_secs(300);
/// Minimum number of rounds through all faults, so that a node is added, drained and undrained.
const MIN_ROUNDS: u64 = 3;

pub(super) struct Nemesis<'a> {
    shared: &'a Shared,
    random: Random,
    drained: Option<u16>,
    moves: u64,
}

impl<'a> Nemesis<'a> {
    pub(super) fn new(shared: &'a Shared, random: Random) -> Self {
        Self { shared, random, drained: None, moves: 0 }
    }

    /// Runs until each mode has enough successful reads and each fault has occurred at least three times.
    pub(super) async fn run(mut self, cluster: &mut Cluster, options: &Options) -> Result<()> {
        let min = options.faults.len() as u64 * MIN_ROUNDS;
        let mut turns = 0;
        while turns < min || self.min_reads_per_mode() < options.reads.div_ceil(2) {
            self.shared
                .wait_for_reads(options.reads / CALM_ONE_IN + 1, |phase| phase == Phase::Calm)
                .await?;
            let count = options.faults.len().max(1);
            match options.faults.get(turns as usize % count) {
                Some(Fault::Kill) => self.kill(cluster).await?,
                Some(Fault::Moves) => self.move_replicas(cluster).await?,
                None => {}
            }
            turns += 1;
        }
        Ok(())
    }

    /// Number of successful reads in the mode that has fewer.
    fn min_reads_per_mode(&self) -> u64 {
        let reads = |kind: Kind| self.shared.reads(|_, of| of == kind).succeeded;
        reads(Kind::Session).min(reads(Kind::Bounded))
    }

    async fn kill(&self, cluster: &mut Cluster) -> Result<()> {
        let victim = self.some_node(cluster)?;
        let began_us = self.shared.clock.monotonic_us();
        self.shared.begin(Phase::Kill);
        cluster.kill(victim)?;
        self.shared.wait_for_reads(READS_WHILE_DOWN, |phase| phase == Phase::Kill).await?;
        cluster.start_node(victim)?;
        cluster.wait_ready().await?;
        let nodes = usize::from(*cluster.nodes().end());
        let client = cluster.client().await?;
        wait_until("every node responds", READY, || async {
            client.status(false).await.is_ok_and(|status| status.nodes.len() == nodes)
        })
        .await?;
        self.cool_down().await;
        println!(
            "fault: node {victim} killed and restarted, {} ms in total",
            self.passed_ms(began_us)
        );
        Ok(())
    }

    /// Adds a node on the first call, then alternately drains and undrains one.
    async fn move_replicas(&mut self, cluster: &mut Cluster) -> Result<()> {
        let began_us = self.shared.clock.monotonic_us();
        self.shared.begin(Phase::Moves);
        let what = if self.moves == 0 {
            format!("node {} added", cluster.add_node()?)
        } else {
            let (node, is_draining) = match self.drained.take() {
                Some(node) => (node, false),
                None => (self.some_node(cluster)?, true),
            };
            self.drained = is_draining.then_some(node);
            drain(&cluster.client().await?, node, is_draining).await?;
            let how = if is_draining { "drained" } else { "undrained" };
            format!("node {node} {how}")
        };
        self.moves += 1;
        let (client, nodes) = (cluster.client().await?, usize::from(*cluster.nodes().end()));
        wait_until("all moves have finished", MOVES_TIMEOUT, || async {
            let status = client.status(false).await.ok();
            let overview = status.and_then(|status| status.overview);
            overview.is_some_and(|overview| is_settled(&overview, nodes))
        })
        .await?;
        cluster.wait_ready().await?;
        self.cool_down().await;
        println!("fault: {what}, {} ms in total", self.passed_ms(began_us));
        Ok(())
    }

    async fn cool_down(&self) {
        tokio::time::sleep(COOLDOWN).await;
        self.shared.begin(Phase::Calm);
    }

    fn some_node(&self, cluster: &Cluster) -> Result<u16> {
        let nodes = u64::from(*cluster.nodes().end());
        u16::try_from(self.random.below(nodes) + 1).context("too many nodes")
    }

    fn passed_ms(&self, since_us: u64) -> u64 {
        (self.shared.clock.monotonic_us() - since_us) / 1000
    }
}

/// Drains or undrains a node. The command is idempotent, so it is retried while the manager has no leader.
async fn drain(client: &Client, node: u16, is_draining: bool) -> Result<()> {
    let change = Some(Change::Draining(is_draining));
    let change = NodeChange { node: u32::from(node), change };
    wait_until("the manager accepts the change", READY, || async {
        client.admin().change_node(change.clone(), false).await.is_ok()
    })
    .await
}

/// Returns whether all nodes are up, no move is in progress, and replicas are balanced for equal weights.
pub(super) fn is_settled(overview: &OverviewReply, nodes: usize) -> bool {
    let up = overview.nodes.iter().filter(|node| node.state() == NodeState::Up);
    let staying = up.clone().filter(|node| !node.draining).map(|node| node.seats);
    let mut leaving = up.clone().filter(|node| node.draining);
    let spread = staying.clone().max().unwrap_or(0) - staying.min().unwrap_or(0);
    overview.moves.is_empty()
        && up.count() == nodes
        && leaving.all(|node| node.seats == 0)
        && spread <= 1
}
