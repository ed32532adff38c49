//! Nemeses that send operator commands to the manager while clients are running.
//!
//! A command is retried until the manager's overview reflects it, so an unknown outcome is harmless. The fault counts
//! as installed once a replica or a leadership has moved. The step then reverts the change, possibly with moves still
//! in progress, and waits for all moves and splits to finish. A stuck one fails the run.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use annulus_client::{
    Admin, Client, ErrorKind, NodeChange, NodeChangeKind, NodeOverview, NodeState, OverviewReply,
};
use anyhow::Result;

use super::{Step, StepContext};
use crate::process::wait_until;

/// Time allowed for the manager to accept a command, even if it must first elect a leader.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for the rebalancing after one fault: dozens of replica replacements, each taking a few heartbeats.
const MOVES_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum cluster size, because every node is a process on this machine.
const MAX_NODES: u16 = 7;
const REPLICAS: usize = 3;
/// The default node weight, in hundredths.
const WEIGHT: u32 = 100;
const WEIGHT_HEAVY: u32 = 300;

/// Drains a node, then undrains it. The node loses its leaderships, and its replicas if other nodes can take them.
pub(super) async fn drain(context: &mut StepContext<'_>) -> Result<Step> {
    let victim = context.victim()?;
    let client = context.cluster.client().await?;
    let admin = client.admin();
    let before = wait_settled(&admin).await?;
    let held = find_node(&before, victim).map_or(0, |node| node.seats);
    if held == 0 {
        return Ok(Step::Skipped(format!("node {victim} has no replicas")));
    }
    let drains = |draining: bool| {
        change(&admin, victim, NodeChangeKind::Draining(draining), move |view| {
            find_node(view, victim).is_some_and(|node| node.draining == draining)
        })
    };
    drains(true).await?;
    let up = before.nodes.iter().filter(|node| node.state() == NodeState::Up).count();
    wait_until("the drained node gives up a replica or its leaderships", MOVES_TIMEOUT, || async {
        if up > REPLICAS {
            has_fewer_replicas(&admin, victim, held).await
        } else {
            leads_nothing(&client, victim).await
        }
    })
    .await?;
    context.wait_for_progress().await?;
    drains(false).await?;
    wait_settled(&admin).await?;
    Ok(Step::Installed(format!("node {victim} with {held} replicas")))
}

/// Adds a node and waits until it has received its share of replicas.
pub(super) async fn add_node(context: &mut StepContext<'_>) -> Result<Step> {
    let nodes = *context.cluster.nodes().end();
    if nodes >= MAX_NODES {
        return Ok(Step::Skipped(format!("the cluster already has {nodes} nodes")));
    }
    let client = context.cluster.client().await?;
    let admin = client.admin();
    wait_settled(&admin).await?;
    let added = context.cluster.add_proxied_node().await?;
    wait_until("the new node is up and has a replica", MOVES_TIMEOUT, || async {
        let Ok(view) = admin.overview().await else { return false };
        find_node(&view, added).is_some_and(|node| node.state() == NodeState::Up && node.seats > 0)
    })
    .await?;
    context.wait_for_progress().await?;
    wait_settled(&admin).await?;
    Ok(Step::Installed(format!("node {added}")))
}

/// Raises a node's weight and rebalances, then restores the weight and rebalances again.
pub(super) async fn weight(context: &mut StepContext<'_>) -> Result<Step> {
    let victim = context.victim()?;
    let client = context.cluster.client().await?;
    let admin = client.admin();
    wait_settled(&admin).await?;
    let heavy = rebalance(&admin, victim, WEIGHT_HEAVY).await?;
    context.wait_for_progress().await?;
    wait_settled(&admin).await?;
    let back = rebalance(&admin, victim, WEIGHT).await?;
    wait_settled(&admin).await?;
    let description =
        format!("node {victim}: {heavy} steps after raising the weight, {back} after restoring it");
    Ok(if heavy + back > 0 { Step::Installed(description) } else { Step::Skipped(description) })
}

/// Sets a node's weight, then plans and applies a rebalance. Returns the number of moves and splits in the accepted
/// plan.
async fn rebalance(admin: &Admin, node: u16, hundredths: u32) -> Result<usize> {
    // The overview does not include weights, so rely on the manager's acknowledgement.
    change(admin, node, NodeChangeKind::Weight(hundredths), |_| true).await?;
    let (steps, before) = (Cell::new(0), Cell::new(None));
    wait_until("the manager has accepted a rebalance plan", ACCEPT_TIMEOUT, || async {
        let Some(splits) = splits(admin).await else { return false };
        let Some(newest) = newest_move(admin).await else { return false };
        let newest = newest.max(splits.newest);
        if before.get().is_some_and(|before| newest > before) {
            return true;
        }
        before.set(Some(newest));
        let Ok(planned) = admin.plan_rebalance().await else { return false };
        steps.set(planned.steps.len() + splits.planned);
        // The next poll shows whether the plan was accepted. If another plan superseded it, plan again.
        steps.get() == 0 || {
            let _ = admin.apply_rebalance(planned.plan, false).await;
            false
        }
    })
    .await?;
    Ok(steps.get())
}

/// The manager's progress with splits.
#[derive(Clone, Copy, Debug, Default)]
struct Splits {
    /// The highest id of a split, or 0 if there is none. Splits and moves share one sequence of ids.
    newest: u64,
    planned: usize,
    /// Whether a split or move is running or due.
    is_busy: bool,
}

async fn splits(admin: &Admin) -> Option<Splits> {
    match admin.growth().await {
        Ok(growth) => Some(Splits {
            newest: growth.splits.last().map_or(0, |split| split.id),
            planned: if growth.enabled { growth.planned.len() } else { 0 },
            is_busy: !growth.settled,
        }),
        // Older releases do not split groups.
        Err(error) => (error.kind == ErrorKind::Unimplemented).then(Splits::default),
    }
}

/// Returns the highest move id, including finished moves, or 0 if there are none.
async fn newest_move(admin: &Admin) -> Option<u64> {
    let moves = admin.moves(true).await.ok()?;
    Some(moves.iter().map(|one| one.id).max().unwrap_or(0))
}

/// Retries a node change until the manager has accepted it and `shows` holds for the overview.
async fn change(
    admin: &Admin,
    node: u16,
    kind: NodeChangeKind,
    shows: impl Fn(&OverviewReply) -> bool,
) -> Result<()> {
    wait_until("the manager has accepted the node change", ACCEPT_TIMEOUT, || async {
        let request = NodeChange { node: u32::from(node), change: Some(kind.clone()) };
        let is_accepted = admin.change_node(request, false).await.is_ok();
        is_accepted && admin.overview().await.is_ok_and(|view| shows(&view))
    })
    .await
}

/// Waits until all moves and splits have finished, and returns the manager's overview.
async fn wait_settled(admin: &Admin) -> Result<OverviewReply> {
    let last = RefCell::new(OverviewReply::default());
    wait_until("all moves and splits have finished", MOVES_TIMEOUT, || async {
        let Some(splits) = splits(admin).await else { return false };
        let Ok(view) = admin.overview().await else { return false };
        let is_settled = view.moves.is_empty() && !splits.is_busy;
        *last.borrow_mut() = view;
        is_settled
    })
    .await?;
    Ok(last.into_inner())
}

fn find_node(view: &OverviewReply, node: u16) -> Option<&NodeOverview> {
    view.nodes.iter().find(|known| known.node == u32::from(node))
}

async fn has_fewer_replicas(admin: &Admin, node: u16, seats: u32) -> bool {
    let Ok(view) = admin.overview().await else { return false };
    find_node(&view, node).is_some_and(|node| node.seats < seats)
}

async fn leads_nothing(client: &Client, node: u16) -> bool {
    let Ok(status) = client.status(false).await else { return false };
    let own = status
        .nodes
        .iter()
        .find(|planned| planned.info.as_ref().is_some_and(|info| info.id == u32::from(node)));
    own.is_some_and(|own| {
        own.replicas.iter().all(|replica| replica.group == 0 || !replica.gate_open)
    })
}
