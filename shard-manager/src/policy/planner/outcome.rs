//! Assembles a plan's result: the target table, the unmet goals, and the load of every node.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::NodeId;

use super::choice::Choice;
use super::cluster::{Cluster, GroupView};
use super::limits::Limits;
use super::model::{
    Member, NodeState, Plan, PlanGroup, PlanNode, PlannedGroup, Share, Step, StepKind,
};
use super::steps::Drafts;

/// The reason for an unmet limit that splits would remove.
pub(crate) const TOO_COARSE: &str =
    "the planner finds no better placement for groups of these sizes";

/// The unit of an unmet limit on a node's homes.
pub(crate) const LED_SHARDS: &str = "shards to lead";

pub(super) fn assemble(
    cluster: &Cluster<'_>,
    choices: &[Option<Choice>],
    Drafts { steps, stays }: Drafts,
) -> Plan {
    let after: Vec<PlannedGroup> = cluster
        .groups
        .iter()
        .zip(choices)
        .zip(&stays)
        .map(|((view, choice), stays)| match choice {
            Some(choice) => {
                let members = choice.members.union(stays).copied();
                planned(view, choice.home, choice.lane, members)
            }
            None => {
                let PlanGroup { home, lane, .. } = view.group;
                planned(view, *home, *lane, view.replicas.keys().copied())
            }
        })
        .collect();
    let shares: BTreeMap<NodeId, Share> = cluster
        .up
        .iter()
        .zip(&cluster.quotas.homes)
        .zip(&cluster.quotas.replicas)
        .map(|((node, groups), replicas)| (node.id, Share { groups: *groups, replicas: *replicas }))
        .collect();
    let mut unmet = lost(cluster);
    let is_constrained = cluster.ideal.is_some();
    if cluster.size < cluster.replication {
        unmet.extend(stuck(cluster, &stays));
    }
    unmet.extend(match cluster.limits {
        // The shortages explain any imbalance.
        _ if is_constrained => Vec::new(),
        Some(limits) => above_limits(cluster, &after, limits),
        None => beyond(cluster, &after, &shares),
    });
    Plan { steps, after, unmet, shortages: Vec::new(), is_constrained, shares }
}

fn planned(
    view: &GroupView<'_>,
    home: NodeId,
    lane: u32,
    members: impl Iterator<Item = NodeId>,
) -> PlannedGroup {
    let mut members: Vec<NodeId> = members.collect();
    members.sort_unstable_by_key(|node| (*node != home, *node));
    PlannedGroup { id: view.group.id, home, lane, members }
}

/// Describes the groups that have lost their majority.
fn lost(cluster: &Cluster<'_>) -> Vec<String> {
    let describe = |view: &GroupView<'_>| {
        let (id, live, members) = (view.group.id, view.live, view.replicas.len());
        if members == 0 {
            return format!("group {id} has no members: there is nothing to copy");
        }
        let gone: Vec<String> = view
            .replicas
            .iter()
            .filter(|(node, corrupt)| **corrupt || cluster.state(**node) == NodeState::Dead)
            .map(|(node, _)| node.to_string())
            .collect();
        format!(
            "group {id} has no majority ({live} of {members} members live): it stays unchanged until its replicas on \
                nodes {} return",
            gone.join(", ")
        )
    };
    cluster.groups.iter().filter(|view| view.has_lost_majority()).map(describe).collect()
}

/// Describes the dead or draining nodes that cannot be emptied.
fn stuck(cluster: &Cluster<'_>, stays: &[BTreeSet<NodeId>]) -> Vec<String> {
    if cluster.up.is_empty() {
        return vec!["no node is up: nothing can be moved".to_owned()];
    }
    let mut replicas: BTreeMap<NodeId, u64> = BTreeMap::new();
    for node in stays.iter().flatten() {
        *replicas.entry(*node).or_default() += 1;
    }
    let (up, replication) = (cluster.up.len(), cluster.replication);
    replicas
        .into_iter()
        .map(|(node, replicas)| {
            let state = match cluster.state(node) {
                NodeState::Draining => "draining",
                _ => "dead",
            };
            format!(
                "node {node} is {state} and keeps {replicas} replicas: the replication factor is \
                 {replication}, and none of the {up} nodes that are up can take them"
            )
        })
        .collect()
}

/// Describes the nodes that end up above their quota.
fn beyond(
    cluster: &Cluster<'_>,
    after: &[PlannedGroup],
    shares: &BTreeMap<NodeId, Share>,
) -> Vec<String> {
    let why = if cluster.all_have_majority() {
        "zone diversity and one replica per node take priority"
    } else {
        "groups without a majority cannot be moved"
    };
    let mut lines = Vec::new();
    for (node, share) in shares {
        let replicas = after.iter().filter(|group| group.members.contains(node)).count() as u64;
        let groups = after.iter().filter(|group| group.home == *node).count() as u64;
        for (unit, has, quota) in
            [("home groups", groups, share.groups), ("replicas", replicas, share.replicas)]
        {
            if has > quota {
                lines.push(format!(
                    "node {node} ends up with {has} {unit}, above its quota of {quota}: {why}"
                ));
            }
        }
    }
    lines
}

/// Describes the nodes that end up with more shards than their weights call for. Stored sizes and loads may be old,
/// so `balancing` reports those imbalances from measurements.
fn above_limits(cluster: &Cluster<'_>, after: &[PlannedGroup], limits: &Limits) -> Vec<String> {
    let mut lines = Vec::new();
    for (at, node) in cluster.up.iter().map(|node| node.id).enumerate() {
        let count = |counts: &dyn Fn(&PlannedGroup) -> bool| -> u64 {
            let counted = cluster.groups.iter().zip(after).filter(|(_, group)| counts(group));
            counted.map(|(view, _)| u64::from(view.group.shards)).sum()
        };
        for (unit, has, limit) in [
            (LED_SHARDS, count(&|group| group.home == node), limits.leads[at]),
            ("shard copies", count(&|group| group.members.contains(&node)), limits.copies[at]),
        ] {
            let why = match has {
                _ if limit.is_measured || has <= limit.fair => continue,
                _ if limit.high > limit.fair => {
                    "zone diversity and one replica per node take priority"
                }
                _ if !cluster.all_have_majority() => "groups without a majority cannot be moved",
                _ => TOO_COARSE,
            };
            let fair = limit.fair;
            lines.push(format!(
                "node {node} ends up with {has} {unit}, above the limit of {fair} for its weight: {why}"
            ));
        }
    }
    lines
}

impl Step {
    pub fn apply(&self, groups: &mut [PlanGroup]) {
        let Some(group) = groups.iter_mut().find(|group| group.id == self.kind.group()) else {
            return;
        };
        match self.kind {
            StepKind::Replace { from, to, .. } => {
                // The new replica is intact, even if it replaces a corrupt one on the same node.
                group.members.retain(|member| Some(member.node) != from && Some(member.node) != to);
                group.members.extend(to.map(|node| Member { node, corrupt: false }));
            }
            StepKind::Transfer { .. } => {}
            StepKind::Rehome { home, lane, .. } => {
                group.home = home;
                group.lane = lane;
                group.pinned = None;
            }
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of groups whose preferred leader is this node.
    pub groups: u64,
    /// The number of replicas, including those of the groups that the node should lead.
    pub replicas: u64,
    /// The number of shard copies.
    pub copies: u64,
}

/// A node's load before and after a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeSummary {
    pub node: NodeId,
    pub before: Load,
    pub after: Load,
    /// The node's quotas, or `None` if it is not up.
    pub share: Option<Share>,
}

impl Plan {
    /// Returns `groups` with all steps applied.
    #[must_use]
    pub fn apply(&self, groups: &[PlanGroup]) -> Vec<PlanGroup> {
        let mut after = groups.to_vec();
        for step in &self.steps {
            step.apply(&mut after);
        }
        after
    }

    /// The load of every node that is listed or named by a group, sorted by id.
    #[must_use]
    pub fn summary(&self, nodes: &[PlanNode], groups: &[PlanGroup]) -> Vec<NodeSummary> {
        let before = loads(groups);
        let after = loads(&self.apply(groups));
        let ids: BTreeSet<NodeId> = nodes
            .iter()
            .map(|node| node.id)
            .chain(before.keys().copied())
            .chain(after.keys().copied())
            .collect();
        ids.into_iter()
            .map(|node| NodeSummary {
                node,
                before: before.get(&node).copied().unwrap_or_default(),
                after: after.get(&node).copied().unwrap_or_default(),
                share: self.shares.get(&node).copied(),
            })
            .collect()
    }
}

fn loads(groups: &[PlanGroup]) -> BTreeMap<NodeId, Load> {
    let mut loads: BTreeMap<NodeId, Load> = BTreeMap::new();
    for group in groups {
        loads.entry(group.home).or_default().groups += 1;
        for member in &group.members {
            let load = loads.entry(member.node).or_default();
            load.replicas += 1;
            load.copies += u64::from(group.shards);
        }
    }
    loads
}
