//! The last step of the upgrade scenario: growth is turned on, and nodes join until groups are split.

use std::path::Path;

use annulus_client::Client;
use anyhow::{Result, ensure};

use super::DEADLINE;
use crate::cluster::{Cluster, READY};
use crate::faults::balance::Limits;
use crate::faults::waits;
use crate::process::wait_until;
use crate::secure::Operator;

/// The cluster's size after each step. Nine nodes need more than the 12 groups that older releases create.
const SIZES: [u16; 2] = [6, 9];

/// Adds nodes that run `program`. Leadership transfers must have stopped.
pub(super) async fn split_and_balance(
    cluster: &mut Cluster,
    client: &Client,
    kvctl: &Operator,
    program: &Path,
) -> Result<()> {
    // Each transfer pinned its group's leader.
    wait_until("the manager has unpinned the leaders", READY, || async {
        client.admin().balance_leaders(false).await.is_ok()
    })
    .await?;
    let initial = client.routes().await?.groups.len();
    kvctl.json(DEADLINE, "settings set growth on --yes").await?;
    let mut groups = initial;
    for size in SIZES {
        for node in cluster.nodes().end() + 1..=size {
            cluster.set_program(node, program, &[]);
            cluster.add_node()?;
        }
        let balance = waits::grown(client, &Vec::from_iter(cluster.nodes())).await?;
        groups = balance.groups;
        println!("{balance}");
        balance.check(Limits::Fine)?;
    }
    ensure!(groups > initial, "none of the {initial} groups was split");
    Ok(())
}
