//! Operator commands that move replicas and leadership.
//!
//! A command is retried until the manager has accepted it, so an election or an unknown outcome is harmless.

use std::cell::Cell;
use std::time::Duration;

use annulus_client::{
    Admin, Client, MoveKind, MoveState, NodeChange, NodeChangeKind, NodeId, NodeState,
};
use annulus_runtime::Random;
use annulus_types::{GroupId, MemberRole};
use anyhow::{Context as _, Result, ensure};

use super::status;
use super::waits::splits;
use crate::cluster::{Cluster, READY};
use crate::process::{wait_for, wait_until};

async fn change(client: &Client, node: u16, kind: NodeChangeKind) -> Result<()> {
    let change = NodeChange { node: node.into(), change: Some(kind) };
    client.admin().change_node(change, false).await?;
    Ok(())
}

/// Starts or stops draining a node. Does not wait for the moves.
pub async fn drain(client: &Client, node: u16, draining: bool) -> Result<()> {
    wait_for("the manager accepts the drain change", READY, || async {
        change(client, node, NodeChangeKind::Draining(draining)).await?;
        let overview = client.admin().overview().await?;
        let is_shown = status::node(&overview, node).is_some_and(|it| it.draining == draining);
        ensure!(is_shown, "the overview does not show it");
        Ok(())
    })
    .await
}

/// Permanently removes a drained node from the cluster.
pub async fn remove(client: &Client, node: u16) -> Result<()> {
    wait_until("the manager has removed the empty node", READY, || async {
        // The reply may be lost, so check the node's state instead.
        let _ = change(client, node, NodeChangeKind::Remove(Default::default())).await;
        client.admin().overview().await.is_ok_and(|it| status::is(&it, node, NodeState::Removed))
    })
    .await
}

/// Removes a drained node and ends its process.
pub async fn retire(cluster: &mut Cluster, client: &Client, node: u16) -> Result<()> {
    remove(client, node).await?;
    // The node exits when it learns of its removal. Kill it in case it has not yet.
    cluster.kill(node)
}

/// Sets how long the nodes must have been unchanged before groups merge. Zero turns merging off.
pub async fn set_merge_after(client: &Client, time: Duration) -> Result<()> {
    wait_for("the manager accepts merge_after", READY, || async {
        client.admin().set_merge_after(time, false).await?;
        Ok(())
    })
    .await
}

/// Sets a node's weight, then plans and applies a rebalance. Returns the number of moves and splits in the accepted
/// plan.
pub async fn rebalance(client: &Client, node: u16, hundredths: u32) -> Result<usize> {
    // The overview does not include weights, so rely on the manager's acknowledgement.
    let weigh = || change(client, node, NodeChangeKind::Weight(hundredths));
    wait_for("the manager has accepted the weight", READY, weigh).await?;
    let admin = &client.admin();
    let (steps, before) = (Cell::new(0), Cell::new(None));
    wait_until("the manager has accepted a rebalance plan", READY, || async {
        let Ok(splits) = splits(admin).await else { return false };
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

/// Returns the highest move id, including finished moves, or 0 if there are none.
async fn newest_move(admin: &Admin) -> Option<u64> {
    let moves = admin.moves(true).await.ok()?;
    Some(moves.iter().map(|one| one.id).max().unwrap_or(0))
}

/// Returns the group of each replica replacement that ended in `state`, within the manager's retained history.
pub async fn replacements(client: &Client, state: MoveState) -> Result<Vec<GroupId>> {
    let moves = client.admin().moves(true).await?;
    let ended = moves.iter().filter(|it| it.kind() == MoveKind::Reseat && it.state() == state);
    Ok(ended.map(|it| GroupId(it.group)).collect())
}

fn pick<'a, T>(items: &'a [T], random: &Random) -> Option<&'a T> {
    items.get(random.below(items.len().max(1) as u64) as usize)
}

pub async fn pick_group(client: &Client, random: &Random) -> Result<GroupId> {
    Ok(pick(&client.routes().await?.groups, random).context("the routing table is empty")?.id)
}

/// Asks the nodes themselves, because the routing table of a node outside the group may name no leader.
async fn leader_of(client: &Client, group: GroupId) -> Result<NodeId> {
    let leaders = status::leaders(&client.status(false).await?);
    Ok(NodeId(leaders.get(&group.0).context("the group has no leader")?.0))
}

/// Asks once for a random other voter to lead a group, and returns that node.
pub async fn request_transfer(client: &Client, group: GroupId, random: &Random) -> Result<NodeId> {
    let table = client.routes().await?;
    let route = table.group(group).context("the group is not in the routing table")?;
    let leader = leader_of(client, group).await?;
    let voters = route.members.iter().filter(|member| member.role == MemberRole::Voter);
    let others: Vec<NodeId> = voters.map(|it| it.node).filter(|node| *node != leader).collect();
    let to = *pick(&others, random).context("the group has no other voter")?;
    client.admin().move_leader(group.0, to.0, false).await?;
    Ok(to)
}

/// Transfers a group's leadership, and waits until the new leader is known. Each of the two steps may take `limit`.
pub async fn transfer(
    client: &Client,
    group: GroupId,
    random: &Random,
    limit: Duration,
) -> Result<()> {
    // The manager refuses while the group's previous transfer is unfinished, or it has no heartbeat from the target.
    let request = || request_transfer(client, group, random);
    let to = wait_for("the manager accepts the leadership transfer", limit, request).await?;
    wait_until("the new leader is known", limit, || async {
        leader_of(client, group).await.is_ok_and(|leader| leader == to)
    })
    .await?;
    println!("leadership of group {group} was transferred to node {to}");
    Ok(())
}
