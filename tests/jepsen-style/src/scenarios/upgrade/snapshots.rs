//! Snapshots throughout the upgrade: each is correct or fails, and they work at the end.
//!
//! One client routes its calls, and one forwards through each node, so the calls reach old and new nodes in every role.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::Client;
use annulus_runtime::{Clock, Random};
use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::{DEADLINE, NODES};
use crate::cluster::Cluster;
use crate::process::ticker;
use crate::workloads::snapshots::Snapshots;
use crate::workloads::{ClientContext, Run, Shape, Workload as _};

const SHAPE: Shape = Shape {
    clients: NODES as u64 + 1,
    keys: 16,
    nodes: NODES as u32,
    deadline: DEADLINE,
    max_pause: Duration::from_millis(200),
};
/// A failed cut delays the next one by a hundred times its pause, which can be over a second.
const SUCCESS_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct Readers {
    workload: Snapshots,
    clients: Vec<Client>,
    run: Arc<Run>,
    seed: u64,
}

impl Readers {
    pub(super) async fn connect(cluster: &Cluster, seed: u64) -> Result<Self> {
        let mut clients = vec![cluster.client().await?];
        for node in cluster.nodes() {
            let builder = Client::builder().endpoints([cluster.endpoint(node)]);
            clients.push(Box::pin(builder.forwarding().connect()).await?);
        }
        let workload = Snapshots::new(Clock::real(), Box::new(std::io::sink()));
        Ok(Self { workload, clients, run: Arc::default(), seed })
    }

    /// Runs the clients until [`Self::finish`] has succeeded, and checks their history.
    pub(super) async fn run(&self) -> Result<()> {
        let clients = (0..).zip(&self.clients).map(|(process, client)| {
            self.workload.client(ClientContext {
                process,
                client: client.clone(),
                python: None,
                random: Random::seeded(self.seed.wrapping_add(process)),
                shape: SHAPE,
                run: Arc::clone(&self.run),
            })
        });
        join_all(clients).await;
        println!("{}", self.workload.check().context("snapshots")?);
        Ok(())
    }

    /// Waits until one more snapshot has been checked, and stops the clients.
    pub(super) async fn finish(&self) -> Result<()> {
        let before = self.workload.summary().context("snapshots")?.checked;
        let deadline = Instant::now() + SUCCESS_TIMEOUT;
        let mut ticks = ticker(Duration::from_secs(1));
        loop {
            ticks.tick().await;
            let summary = self.workload.summary().context("snapshots")?;
            if summary.checked > before {
                self.run.stop();
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "no snapshot works after the upgrade: {summary}");
        }
    }
}
