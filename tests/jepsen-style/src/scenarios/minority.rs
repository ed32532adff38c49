//! Kills two of three nodes and checks the survivor.
//!
//! Pass criteria: at least 99% of the writes sent a second or more later are rejected as definitely not applied, and
//! none of those appears after a restart. An `any` read still succeeds.

use std::time::Duration;

use annulus_client::{Consistency, NodeId};
use anyhow::{Result, ensure};
use clap::Args;
use tokio::time::sleep;

use super::setup::on_cluster;
use crate::cluster::{Layout, READY};
use crate::load::{Load, Spec};
use crate::process::wait_until;
use crate::program::Program;

/// Few enough that client-side overhead does not use up the deadlines.
const CALLERS: usize = 64;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Writes to attempt
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    writes: u64,
}

pub async fn run(options: &Options) -> Result<()> {
    on_cluster(&options.program, "minority", Layout::default(), async |cluster| {
        let (client, writes) = (cluster.client().await?, options.writes);
        client.put("seen", "before").deadline(READY).await?;
        let read = || client.get("seen").consistency(Consistency::Any);
        // A replica serves reads locally only after it has learned the commit index from a leader.
        wait_until("the node that will survive serves local reads", READY, || async {
            read().from_node(NodeId(3)).await.is_ok_and(|found| found.value.is_some())
        })
        .await?;
        cluster.kill(1)?;
        cluster.kill(2)?;
        sleep(Duration::from_secs(1)).await;
        let mut load = Load::new(Spec::inserts().within_secs(2), vec![client.clone(); CALLERS]);
        load.resume_for(writes);
        load.join().await?;
        println!("node {} served an `any` read", read().await?.receipt.node);

        cluster.start_node(1)?;
        cluster.start_node(2)?;
        cluster.wait_ready().await?;
        let (rejected, slowest_ms) = (load.total().rejected, load.total().longest_us / 1_000);
        println!("{writes} writes sent a second after the kill; slowest response {slowest_ms} ms");
        load.finish(&cluster.client().await?).await?;
        ensure!(rejected * 100 >= writes * 99, "fewer than 99% of the writes were rejected");
        Ok(())
    })
    .await
}
