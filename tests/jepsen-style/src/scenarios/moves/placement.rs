//! Checks that each node has its quota of replicas and homes (preferred leaderships), assuming equal weights and no
//! zones. Also checks that no node holds an orphan (unassigned) replica.
//!
//! Quotas are deliberately reimplemented here from their definition: starting from each node's minimum, every unit goes
//! to the node with the fewest, lowest id first, up to a maximum. The routing table is compared with the quotas, and
//! each node's replicas with the routing table and the manager group.

use std::collections::BTreeMap;

use annulus_client::NodeChangeKind as Change;
use annulus_client::{
    Client, Move, MoveKind, MoveState, NodeChange, NodeState, OverviewReply, StatusReply,
};
use anyhow::{Context, Result, anyhow};
use parking_lot::Mutex;

use super::MOVES_TIMEOUT;
use crate::cluster::{Cluster, READY};
use crate::process::wait_until;
use crate::scenarios::replicas;

pub(super) const REPLICATION: usize = 3;

/// Number of homes (preferred leaderships) and replicas per node. Nodes with none are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Shares {
    homes: BTreeMap<u32, usize>,
    replicas: BTreeMap<u32, usize>,
}

/// Distributes `total` units so that each node gets at least its entry in `low` and at most `high`.
fn quota(total: usize, low: &BTreeMap<u32, usize>, high: usize) -> BTreeMap<u32, usize> {
    let mut shares = low.clone();
    for _ in low.values().sum::<usize>()..total {
        // Ties go to the first entry, which has the lowest id.
        let next = shares.iter_mut().filter(|(_, has)| **has < high).min_by_key(|(_, has)| **has);
        let Some((_, has)) = next else { break };
        *has += 1;
    }
    shares
}

impl Shares {
    /// Computes the quotas for `groups` groups on `nodes`.
    fn wanted(groups: usize, nodes: &[u32]) -> Self {
        let none: BTreeMap<u32, usize> = nodes.iter().map(|node| (*node, 0)).collect();
        let homes = quota(groups, &none, groups);
        let replicas = quota(groups * REPLICATION.min(nodes.len()), &homes, groups);
        Self { homes, replicas }.without_zeros()
    }

    /// Counts the actual placement in the routing table.
    fn found(status: &StatusReply) -> Self {
        let mut found = Self::default();
        for group in status.table.iter().flat_map(|table| &table.groups) {
            *found.homes.entry(group.home).or_default() += 1;
            for member in &group.members {
                *found.replicas.entry(member.node).or_default() += 1;
            }
        }
        found
    }

    fn without_zeros(mut self) -> Self {
        self.homes.retain(|_, has| *has > 0);
        self.replicas.retain(|_, has| *has > 0);
        self
    }
}

/// Describes a change of the placement that is still in progress, or returns `None` if there is none.
pub(super) fn in_progress(status: &StatusReply, overview: &OverviewReply) -> Option<String> {
    if let Some(step) = overview.moves.first() {
        let (moves, state) = (overview.moves.len(), step.state().as_str_name());
        let (id, group, waiting) = (step.id, step.group, &step.waiting);
        return Some(format!(
            "{moves} moves are unfinished; move {id} of group {group} is in {state} ({waiting})"
        ));
    }
    let Some(table) = &status.table else { return Some("there is no routing table".to_owned()) };
    if table.version != overview.table_version {
        let (held, newest) = (table.version, overview.table_version);
        return Some(format!("the node's routing table is at version {held}, not {newest}"));
    }
    let learners = table.groups.iter().flat_map(|group| &group.members).filter(|it| it.learner);
    let learners = learners.count();
    (learners > 0).then(|| format!("{learners} learners remain although no move is in progress"))
}

/// Describes why the placement on `nodes` has not settled, or returns `None` if it has.
fn unsettled(status: &StatusReply, overview: &OverviewReply, nodes: &[u32]) -> Option<String> {
    if let Some(reason) = in_progress(status, overview) {
        return Some(reason);
    }
    let groups = status.table.as_ref().map_or(0, |table| table.groups.len());
    let (found, wanted) = (Shares::found(status), Shares::wanted(groups, nodes));
    (found != wanted).then(|| format!("the placement is {found:?}, but the quotas are {wanted:?}"))
}

/// Fetches the cluster status and the manager's overview, if both are available.
async fn fetch_state(client: &Client) -> Option<(StatusReply, OverviewReply)> {
    let status = client.status(false).await.ok()?;
    status.table.as_ref()?;
    let overview = status.overview.clone()?;
    Some((status, overview))
}

/// Returns whether no move is in progress, and each of `nodes` has exactly its quota of preferred leaders and replicas.
pub(super) async fn is_even(client: &Client, nodes: &[u32]) -> bool {
    match fetch_state(client).await {
        Some((status, overview)) => unsettled(&status, &overview, nodes).is_none(),
        None => false,
    }
}

/// Waits up to [`MOVES_TIMEOUT`] until [`is_even`] holds. The error says what is still missing.
pub(in crate::scenarios) async fn wait_even(client: &Client, nodes: &[u32]) -> Result<()> {
    let last = Mutex::new("no node responds".to_owned());
    let waited = wait_until("homes and replicas match the quotas", MOVES_TIMEOUT, || async {
        let Some((status, overview)) = fetch_state(client).await else { return false };
        let missing = unsettled(&status, &overview, nodes);
        let is_even = missing.is_none();
        *last.lock() = missing.unwrap_or_default();
        is_even
    });
    let waited = waited.await;
    waited.map_err(|error| anyhow!("{error}: {}", last.into_inner()))
}

/// Waits up to [`MOVES_TIMEOUT`] until each of `nodes` has all of its assigned replicas open, and holds no others, not
/// even closed ones. The error lists the differences.
///
/// The nodes must be running and no move may be in progress, because a move's old replica remains until it is retired.
pub(super) async fn wait_no_orphans(cluster: &Cluster, nodes: &[u32]) -> Result<()> {
    let client = cluster.client().await?;
    let mut locals = Vec::new();
    for node in nodes {
        let endpoint = cluster.endpoint(u16::try_from(*node)?);
        let local = Client::builder().endpoints([endpoint]).deadline(READY).connect().await;
        locals.push((*node, local.with_context(|| format!("cannot connect to node {node}"))?));
    }
    let last = Mutex::new("no node responds".to_owned());
    let waited = wait_until(
        "every node holds exactly its assigned replicas",
        MOVES_TIMEOUT,
        || async {
            let Some((status, overview)) = fetch_state(&client).await else { return false };
            for (node, local) in &locals {
                let Ok(own) = local.status(true).await else { return false };
                let (held, open) = (replicas::held(&own, *node), replicas::open(&own, *node));
                let assigned = replicas::assigned(&status, &overview, *node);
                if held != assigned || open != assigned {
                    let over: Vec<_> = held.difference(&assigned).collect();
                    let missing: Vec<_> = assigned.difference(&open).collect();
                    *last.lock() = format!(
                        "node {node} holds the unassigned replicas {over:?}, and {missing:?} are missing or closed \
                            (group, replica)"
                    );
                    return false;
                }
            }
            true
        },
    );
    let waited = waited.await;
    waited.map_err(|error| anyhow!("{error}: {}", last.into_inner()))
}

/// Waits until the manager marks a node as down.
pub(in crate::scenarios) async fn wait_down(client: &Client, node: u32) -> Result<()> {
    wait_until("the manager marks the node as down", READY, || async {
        let nodes =
            client.admin().overview().await.map(|overview| overview.nodes).unwrap_or_default();
        nodes.iter().any(|known| known.node == node && known.state() == NodeState::Down)
    })
    .await
}

/// Waits up to [`MOVES_TIMEOUT`] until the manager marks a node as up and all of its assigned replicas are open. Moves
/// may be in progress.
pub(in crate::scenarios) async fn wait_back(client: &Client, node: u32) -> Result<()> {
    let last = Mutex::new("no node responds".to_owned());
    let waited =
        wait_until("the node is up with all of its replicas open", MOVES_TIMEOUT, || async {
            let Some((status, overview)) = fetch_state(client).await else { return false };
            let mut known = overview.nodes.iter().filter(|known| known.node == node);
            if !known.any(|known| known.state() == NodeState::Up) {
                *last.lock() = format!("node {node} is not up");
                return false;
            }
            let (open, assigned) =
                (replicas::open(&status, node), replicas::assigned(&status, &overview, node));
            let missing: Vec<_> = assigned.difference(&open).collect();
            *last.lock() = format!("node {node} has not opened {missing:?} (group, replica)");
            missing.is_empty()
        });
    let waited = waited.await;
    waited.map_err(|error| anyhow!("{error}: {}", last.into_inner()))
}

/// Starts or stops draining a node, retrying until the manager accepts the change.
pub(in crate::scenarios) async fn drain(client: &Client, node: u32, draining: bool) -> Result<()> {
    let change = NodeChange { node, change: Some(Change::Draining(draining)) };
    wait_until("the manager accepts the drain change", READY, || async {
        // The command is idempotent.
        client.admin().change_node(change.clone(), false).await.is_ok()
    })
    .await
}

/// Permanently removes a drained node from the cluster.
pub(in crate::scenarios) async fn remove(client: &Client, node: u32) -> Result<()> {
    let change = NodeChange { node, change: Some(Change::Remove(Default::default())) };
    wait_until("the manager has removed the empty node", READY, || async {
        // The reply may be lost, so check the node's state instead.
        let _ = client.admin().change_node(change.clone(), false).await;
        let nodes =
            client.admin().overview().await.map(|overview| overview.nodes).unwrap_or_default();
        nodes.iter().any(|known| known.node == node && known.state() == NodeState::Removed)
    })
    .await
}

/// Returns the numbers of completed and of cancelled replica replacements in the manager's retained history.
pub(super) async fn move_counts(client: &Client) -> Result<(usize, usize)> {
    let moves = client.admin().moves(true).await?;
    let is =
        |step: &Move, state: MoveState| step.kind() == MoveKind::Reseat && step.state() == state;
    let count = |state: MoveState| moves.iter().filter(|step| is(step, state)).count();
    Ok((count(MoveState::Done), count(MoveState::Cancelled)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(groups: usize, nodes: &[u32]) -> (Vec<usize>, Vec<usize>) {
        let shares = Shares::wanted(groups, nodes);
        (shares.homes.into_values().collect(), shares.replicas.into_values().collect())
    }

    #[test]
    fn quotas_differ_by_at_most_one_and_favor_lower_ids() {
        assert_eq!(shares(12, &[1, 2, 3]), (vec![4, 4, 4], vec![12, 12, 12]));
        assert_eq!(shares(12, &[1, 2, 3, 4]), (vec![3, 3, 3, 3], vec![9, 9, 9, 9]));
        assert_eq!(shares(12, &[1, 2, 3, 4, 5]), (vec![3, 3, 2, 2, 2], vec![8, 7, 7, 7, 7]));
        assert_eq!(shares(12, &[5, 2, 3]), (vec![4, 4, 4], vec![12, 12, 12]));
    }

    #[test]
    fn nodes_with_a_quota_of_zero_are_omitted() {
        assert_eq!(shares(1, &[1, 2, 3, 4]), (vec![1], vec![1, 1, 1]));
        assert_eq!(shares(3, &[7]), (vec![3], vec![3]));
    }
}
