//! Nemeses that send operator commands to the manager while clients are running.
//!
//! The fault counts as installed once a replica or a leadership has moved. The step then reverts the change, possibly
//! with moves still in progress, and waits for all moves and splits to finish. A stuck one fails the run.

use std::time::Duration;

use annulus_client::NodeState;
use anyhow::Result;

use super::{Step, StepContext};
use crate::faults::{admin, nodes, status, waits};
use crate::process::wait_until;

/// Time allowed for the rebalancing after one fault: dozens of replica replacements, each taking a few heartbeats.
pub(super) const MOVES_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum cluster size, because every node is a process on this machine.
const MAX_NODES: u16 = 7;
/// The default node weight, in hundredths.
const WEIGHT: u32 = 100;
const WEIGHT_HEAVY: u32 = 300;

/// Drains a node, then undrains it. The node loses its leaderships, and its replicas if other nodes can take them.
pub(super) async fn drain(context: &mut StepContext<'_>) -> Result<Step> {
    let victim = nodes::pick(context.cluster, context.random);
    let client = context.cluster.client().await?;
    let before = waits::idle(&client, MOVES_TIMEOUT).await?;
    let held = status::node(&before, victim).map_or(0, |node| node.seats);
    if held == 0 {
        return Ok(Step::Skipped(format!("node {victim} has no replicas")));
    }
    admin::drain(&client, victim, true).await?;
    let up = before.nodes.iter().filter(|node| node.state() == NodeState::Up).count();
    wait_until("the drained node gives up a replica or its leaderships", MOVES_TIMEOUT, || async {
        if up > status::REPLICATION {
            let Ok(view) = client.admin().overview().await else { return false };
            status::node(&view, victim).is_some_and(|node| node.seats < held)
        } else {
            let Ok(view) = client.status(false).await else { return false };
            status::has_answered(&view, victim) && status::shards_led_by(&view, victim).is_empty()
        }
    })
    .await?;
    context.wait_for_progress().await?;
    admin::drain(&client, victim, false).await?;
    waits::idle(&client, MOVES_TIMEOUT).await?;
    Ok(Step::Installed(format!("node {victim} with {held} replicas")))
}

/// Adds a node and waits until it has received its share of replicas.
pub(super) async fn add_node(context: &mut StepContext<'_>) -> Result<Step> {
    let nodes = *context.cluster.nodes().end();
    if nodes >= MAX_NODES {
        return Ok(Step::Skipped(format!("the cluster already has {nodes} nodes")));
    }
    let client = context.cluster.client().await?;
    waits::idle(&client, MOVES_TIMEOUT).await?;
    let added = context.cluster.add_proxied_node().await?;
    waits::overview(&client, "the new node is up and has a replica", MOVES_TIMEOUT, |view| {
        status::node(view, added)
            .is_some_and(|node| node.state() == NodeState::Up && node.seats > 0)
    })
    .await?;
    context.wait_for_progress().await?;
    waits::idle(&client, MOVES_TIMEOUT).await?;
    Ok(Step::Installed(format!("node {added}")))
}

/// Raises a node's weight and rebalances, then restores the weight and rebalances again.
pub(super) async fn weight(context: &mut StepContext<'_>) -> Result<Step> {
    let victim = nodes::pick(context.cluster, context.random);
    let client = context.cluster.client().await?;
    waits::idle(&client, MOVES_TIMEOUT).await?;
    let heavy = admin::rebalance(&client, victim, WEIGHT_HEAVY).await?;
    context.wait_for_progress().await?;
    waits::idle(&client, MOVES_TIMEOUT).await?;
    let back = admin::rebalance(&client, victim, WEIGHT).await?;
    waits::idle(&client, MOVES_TIMEOUT).await?;
    let description =
        format!("node {victim}: {heavy} steps after raising the weight, {back} after restoring it");
    Ok(if heavy + back > 0 { Step::Installed(description) } else { Step::Skipped(description) })
}
