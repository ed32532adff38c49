//! The last step of the upgrade scenario: growth is turned on, and nodes join until groups are split.

use std::path::Path;

use annulus_client::Client;
use anyhow::{Result, ensure};

use super::{DEADLINE, Kvctl};
use crate::cluster::{Cluster, READY};
use crate::process::wait_until;
use crate::scenarios::moves::balance;

/// The cluster's size after each step. The 12 groups that older releases create are enough for up to 8 nodes.
const SIZES: [u16; 2] = [6, 9];

/// Adds nodes that run `program`. Leadership transfers must have stopped.
pub(super) async fn split_and_balance(
    cluster: &mut Cluster,
    client: &Client,
    kvctl: &Kvctl,
    program: &Path,
) -> Result<()> {
    // Each transfer pinned its group's leader.
    wait_until("the manager has unpinned the leaders", READY, || async {
        client.admin().balance_leaders(false).await.is_ok()
    })
    .await?;
    let initial = client.routes().await?.groups.len();
    kvctl.run(DEADLINE, &["settings", "set", "growth", "on", "--yes"]).await?;
    let mut groups = initial;
    for size in SIZES {
        for node in cluster.nodes().end() + 1..=size {
            cluster.set_program(node, program, &[]);
            cluster.add_node()?;
        }
        let nodes: Vec<u32> = cluster.nodes().map(u32::from).collect();
        let balance = balance::wait_settled(client, &nodes).await?;
        groups = balance.groups;
        println!(
            "{size} nodes, {groups} groups: max/mean is {:.2} for shard copies and {:.2} for leaders",
            balance.copies.ratio(),
            balance.leaders.ratio()
        );
        balance.check()?;
    }
    ensure!(groups > initial, "none of the {initial} groups was split");
    Ok(())
}
