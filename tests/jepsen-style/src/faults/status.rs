//! Pure queries of status replies: leaders, replicas and moves.
//!
//! A closed replica (corrupt, missing its state, or partly destroyed) is held but not open. A replica that is held but
//! not assigned is an *orphan*. The two sets legitimately differ during moves: the old replica remains until it is
//! retired, and the new one exists before it becomes a member.

use std::collections::{BTreeMap, BTreeSet};

use annulus_client::{Move, NodeOverview, NodeState, OverviewReply, StatusReply};
use anyhow::{Context as _, Result, bail, ensure};

pub const REPLICATION: usize = 3;

/// A set of `(group, replica)` ids.
pub type ReplicaSet = BTreeSet<(u64, u64)>;

/// The replicas that a node reports, and whether each is open. Empty if the node did not respond.
fn reported(status: &StatusReply, node: u16) -> impl Iterator<Item = ((u64, u64), bool)> {
    let mut nodes = status.nodes.iter();
    let own = nodes.find(|own| own.info.as_ref().is_some_and(|info| info.id == u32::from(node)));
    let replicas = own.into_iter().flat_map(|own| &own.replicas);
    replicas.map(|replica| ((replica.group, replica.replica), replica.halted.is_empty()))
}

/// The replicas that the node holds, including closed ones.
pub fn held(status: &StatusReply, node: u16) -> ReplicaSet {
    reported(status, node).map(|(id, _)| id).collect()
}

/// The replicas that are open and have not halted.
pub fn open(status: &StatusReply, node: u16) -> ReplicaSet {
    reported(status, node).filter(|(_, is_open)| *is_open).map(|(id, _)| id).collect()
}

/// The replicas that the routing table and the manager group assign to the node.
pub fn assigned(status: &StatusReply, node: u16) -> Result<ReplicaSet> {
    let table = status.table.as_ref().context("there is no routing table")?;
    let groups = table.groups.iter().map(|group| (group.id, &group.members));
    let own = groups.chain([(0, &overview(status)?.manager)]).flat_map(|(group, members)| {
        members.iter().filter(|it| it.node == u32::from(node)).map(move |it| (group, it.replica))
    });
    Ok(own.collect())
}

pub fn overview(status: &StatusReply) -> Result<&OverviewReply> {
    status.overview.as_ref().context("the manager does not respond")
}

pub fn node(overview: &OverviewReply, id: u16) -> Option<&NodeOverview> {
    overview.nodes.iter().find(|known| known.node == u32::from(id))
}

pub fn is(overview: &OverviewReply, id: u16, state: NodeState) -> bool {
    node(overview, id).is_some_and(|known| known.state() == state)
}

pub fn has_answered(status: &StatusReply, node: u16) -> bool {
    status.nodes.iter().flat_map(|own| &own.info).any(|info| info.id == u32::from(node))
}

/// Returns the node and term of each group's leader with a valid lease.
pub fn leaders(status: &StatusReply) -> BTreeMap<u64, (u32, u64)> {
    let mut open: BTreeMap<u64, (u32, u64)> = BTreeMap::new();
    for node in &status.nodes {
        let id = node.info.as_ref().map_or(0, |info| info.id);
        for replica in node.replicas.iter().filter(|replica| replica.gate_open) {
            // Nodes report at different times, so prefer the higher term.
            let leads = open.entry(replica.group).or_insert((id, replica.term));
            if leads.1 < replica.term {
                *leads = (id, replica.term);
            }
        }
    }
    open
}

/// Returns whether every group's home holds its leader lease.
pub fn homes_lead(status: &StatusReply) -> bool {
    let leaders = leaders(status);
    let groups = status.table.as_ref().map(|table| table.groups.as_slice()).unwrap_or_default();
    !groups.is_empty()
        && groups.iter().all(|group| leaders.get(&group.id).is_some_and(|it| it.0 == group.home))
}

pub fn shards_led_by(status: &StatusReply, node: u16) -> Vec<u64> {
    let leaders = leaders(status);
    let leads = |group| leaders.get(&group).is_some_and(|it| it.0 == u32::from(node));
    let shards = status.table.iter().flat_map(|table| &table.shards);
    shards.filter(|shard| leads(shard.group)).map(|shard| shard.id).collect()
}

/// Sums the live keys that each shard's leader reports. Returns `None` if a shard has no leader.
pub fn live_keys(status: &StatusReply) -> Option<u64> {
    let keys = status.table.as_ref()?.shards.iter().map(|shard| {
        let mut nodes = status.nodes.iter();
        let leader = nodes.find(|node| {
            node.replicas.iter().any(|replica| replica.group == shard.group && replica.gate_open)
        })?;
        leader.shards.iter().find(|held| held.shard == shard.id).map(|held| held.keys)
    });
    keys.sum()
}

/// Returns whether every shard exists on a leader with a valid lease.
pub fn is_ready(status: &StatusReply) -> bool {
    live_keys(status).is_some()
}

/// Fails unless the responding node has the same routing table version as the manager's leader.
pub fn ensure_newest_table(status: &StatusReply) -> Result<()> {
    let held = status.table.as_ref().context("there is no routing table")?.version;
    let newest = overview(status)?.table_version;
    ensure!(held == newest, "the node's routing table is at version {held}, not {newest}");
    Ok(())
}

/// Fails while a change of the placement is in progress.
pub fn ensure_no_moves(status: &StatusReply) -> Result<()> {
    let moves = &overview(status)?.moves;
    if let Some(step @ Move { id, group, waiting, .. }) = moves.first() {
        let (moves, state) = (moves.len(), step.state().as_str_name());
        bail!("{moves} moves are unfinished; move {id} of group {group} is in {state} ({waiting})");
    }
    let groups = status.table.iter().flat_map(|table| &table.groups);
    let learners = groups.flat_map(|group| &group.members).filter(|it| it.learner).count();
    ensure!(learners == 0, "{learners} learners remain although no move is in progress");
    ensure_newest_table(status)
}

/// Fails unless every group, including the manager's, has a full set of healthy voters, all on `nodes`.
pub fn ensure_replicated(status: &StatusReply, nodes: &[u16]) -> Result<()> {
    let groups = status.table.iter().flat_map(|table| &table.groups).map(|it| (it.id, &it.members));
    for (group, members) in groups.chain([(0, &overview(status)?.manager)]) {
        ensure!(members.len() == REPLICATION, "group {group} has {} members", members.len());
        for member in members {
            let node = u16::try_from(member.node)?;
            let is_open = open(status, node).contains(&(group, member.replica));
            let votes = is_open && !member.learner && nodes.contains(&node);
            ensure!(votes, "node {node} is not a live voter of group {group}");
        }
    }
    ensure_newest_table(status)
}

/// Returns whether `nodes` are up, no move is in progress, draining nodes are empty, and the replica counts of the
/// others differ by at most one.
pub fn is_balanced(overview: &OverviewReply, nodes: &[u16]) -> bool {
    let known = || nodes.iter().filter_map(|id| node(overview, *id));
    let seats = |draining| known().filter(move |it| it.draining == draining).map(|it| it.seats);
    overview.moves.is_empty()
        && nodes.iter().all(|id| is(overview, *id, NodeState::Up))
        && seats(true).all(|seats| seats == 0)
        && seats(false).max().unwrap_or(0) - seats(false).min().unwrap_or(0) <= 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_replica_is_listed_as_held_but_not_as_open() {
        let mut status = StatusReply::default();
        for node in [1, 2] {
            status.nodes.push(Default::default());
            let own = status.nodes.last_mut().unwrap();
            own.info = Some(Default::default());
            own.info.as_mut().unwrap().id = node;
            for (group, halted) in [(7, ""), (8, "damage")] {
                own.replicas.push(Default::default());
                let replica = own.replicas.last_mut().unwrap();
                (replica.group, replica.replica) = (group, group * 10 + u64::from(node));
                replica.halted = halted.to_owned();
            }
        }
        assert_eq!(held(&status, 1), ReplicaSet::from([(7, 71), (8, 81)]));
        assert_eq!(open(&status, 1), ReplicaSet::from([(7, 71)]));
        assert!(held(&status, 3).is_empty());
    }

    #[test]
    fn assigned_replicas_include_that_of_the_manager_group() {
        let mut status = StatusReply::default();
        let table = status.table.insert(Default::default());
        table.groups.push(Default::default());
        let group = table.groups.last_mut().unwrap();
        group.id = 7;
        for node in [1, 2] {
            group.members.push(Default::default());
            let member = group.members.last_mut().unwrap();
            (member.node, member.replica) = (node, 70 + u64::from(node));
        }
        let overview = status.overview.insert(OverviewReply::default());
        overview.manager.push(Default::default());
        let member = overview.manager.last_mut().unwrap();
        (member.node, member.replica) = (2, 92);
        assert_eq!(assigned(&status, 1).unwrap(), ReplicaSet::from([(7, 71)]));
        assert_eq!(assigned(&status, 2).unwrap(), ReplicaSet::from([(0, 92), (7, 72)]));
    }

    #[test]
    fn cluster_is_settled_only_if_replicas_are_balanced_and_drained_nodes_are_empty() {
        let overview = |seats: &[(u32, bool)]| {
            let mut overview = OverviewReply::default();
            for (node, &(seats, draining)) in (1..).zip(seats) {
                overview.nodes.push(NodeOverview { node, seats, draining, ..Default::default() });
            }
            overview
        };
        let even = overview(&[(4, false), (5, false), (0, true)]);
        assert!(is_balanced(&even, &[1, 2, 3]));
        assert!(!is_balanced(&even, &[1, 2, 3, 4]), "the fourth node is missing");
        assert!(!is_balanced(&overview(&[(4, false), (5, false), (1, true)]), &[1, 2, 3]));
        assert!(!is_balanced(&overview(&[(4, false), (6, false)]), &[1, 2]));
        let mut moving = even;
        moving.moves.push(Default::default());
        assert!(!is_balanced(&moving, &[1, 2, 3]));
    }
}
