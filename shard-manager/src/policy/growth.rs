//! Decides which groups to split, so that the planner can balance the cluster. Pure.
//!
//! Few groups batch writes better, so a cluster keeps as few as balance allows:
//!
//! 1. A group above `max_group_bytes` is halved, unless it has only one shard.
//! 2. A group that no node may lead is cut into equal shares. Below 1.7 shares, it gives away only
//!    its excess, which is then all that has to move.
//! 3. If neither applies, and the planner would leave a node above a limit or with far too little to lead, one of the
//!    busiest node's groups is halved. This stops at six groups per node.
//! 4. Once no move is due, a node's only group is halved in a cluster of five or more nodes. If that node fails, two
//!    voters can then share its work. Smaller clusters would gain less than the additional groups cost.
//!
//! With stored sizes or loads, `trial` replaces step 3. With stored loads, it also replaces step 2.
//!
//! Nodes that are down count until their replicas are replaced, and steps 3 and 4 wait for them, so nothing splits during
//! an outage. An upgraded cluster that keeps its quotas gets only step 1, and step 4 needs `spreads_leaders`. A split
//! sorts the group's shards by their first node on the ring before it cuts, so that the planner can place each part near
//! its shards' ring positions.
//!
//! The policy depends only on the stored state. It runs again after each split, until it asks for none.
//!
//! `draft` holds the planned groups, `splitter` runs the splits one at a time, `readiness` says whether a group can
//! split now, and `status` describes both to operators.

mod draft;
mod readiness;
mod splitter;
mod status;
mod trial;

use std::cmp::Reverse;

use annulus_proto::v1;
use annulus_types::ids::allocated_id;

pub use crate::stored::command::splits::{DEFAULT_MAX_GROUP_BYTES, is_enabled};
pub(crate) use readiness::lacks_checkpoints;
pub(crate) use splitter::{Splitter, Turn, advance, proposal, send_if_due, unrecorded};
pub(crate) use status::{leading_splits, status};

use self::draft::Draft;
use crate::policy::planner::{
    Constraints, Limit, Limits, Measure, NodeState, PlanGroup, PlanNode, Rules, limits_of,
    plan_shards,
};
use crate::policy::planner_adapter::{WeightSource, keeps_quotas, nodes_of, plan_steps};
use crate::stored::command::balance::{self, loads};
use crate::stored::command::merges::is_pinned;
use crate::stored::command::splits::{max_group_bytes, publish, spreads_leaders};
use crate::stored::state::{StateExt, is_up, members_on};

/// A group below this percentage of a share is not cut into equal parts.
const EXCESS_PERCENT: u64 = 170;
/// Balance never calls for more groups per node than this.
const MAX_GROUPS_PER_NODE: usize = 6;
/// The smallest cluster in which every node is the home of two groups.
const MIN_NODES_TO_SPREAD: usize = 5;
/// One group is split for this many missed limits, which saves predictions for large clusters most of their rounds.
const MISSES_PER_SPLIT: usize = 4;

/// The next splits that balance and group sizes require, in order, whether or not growth is enabled.
#[must_use]
pub fn needed(state: &v1::ManagerState, weights: WeightSource) -> Vec<v1::Split> {
    // At time 0, no node has been down for long enough to count as dead.
    let mut nodes = nodes_of(state, 0, weights);
    // The quotas leave out a node that is down and has been replaced.
    let is_present = |node: &&PlanNode| {
        state.node(node.id.0).is_some_and(is_up)
            || state.groups.iter().any(|group| members_on(group, node.id.0).next().is_some())
    };
    let present: Vec<PlanNode> = nodes.iter().filter(is_present).cloned().collect();
    if spreads_leaders(state) {
        nodes.clone_from(&present);
    }
    let up: Vec<PlanNode> = nodes.iter().filter(|it| it.state == NodeState::Up).cloned().collect();
    if up.is_empty() {
        return Vec::new();
    }
    let mut draft = Draft::new(state, &up);
    let is_coarse = keeps_quotas(state, &present, &draft.groups);
    let limit = max_group_bytes(state);
    while let Some(at) = draft.largest(|group| group.bytes, |group| group.bytes > limit) {
        draft.halve(
            at,
            Measure::Size,
            format!("the group holds more than {limit} bytes (max_group_bytes)"),
        );
    }
    if is_coarse {
        return draft.splits;
    }
    let limits = limits_of(&up, state.shards.len() as u64, state.replication);
    if loads(state).is_none() {
        let highest = limits.leads.iter().copied().max_by_key(|limit| limit.milli);
        cut_to_shares(&mut draft, highest.unwrap_or_default());
    }
    // The table of an unfinished plan says little about the balance that the plan reaches.
    let is_moving =
        state.unfinished().any(|step| step.group != 0 && step.state() != v1::MoveState::Retire);
    if is_moving || !draft.splits.is_empty() {
        return draft.splits;
    }
    let is_missed = |node: &v1::NodeRecord| node.state() == v1::NodeState::Down && !node.draining;
    let has_figures = balance::stored(state).is_some_and(|stored| {
        stored.sizes.is_some() || stored.loads.is_some() || stored.settled_hash.is_some()
    });
    let max_groups = MAX_GROUPS_PER_NODE * up.len();
    let is_waiting = if has_figures || spreads_leaders(state) {
        present.iter().filter_map(|node| state.node(node.id.0)).any(is_missed)
    } else {
        state.nodes.iter().any(is_missed)
    };
    if is_waiting {
        return draft.splits;
    }
    if has_figures {
        trial::relieve(&mut draft, state, &present, max_groups);
    } else if draft.groups.len() < max_groups {
        let rules = Rules { replication: state.replication, lanes: state.lanes };
        let planned = plan_shards(&nodes, &draft.groups, &rules, &limits).apply(&draft.groups);
        relieve(&mut draft, &planned, &up, &limits);
    }
    if draft.splits.is_empty() && needs_two_groups(state, up.len()) {
        halve_only_groups(&mut draft, state, &nodes);
    }
    draft.splits
}

/// Whether each of `nodes` nodes should be the home of at least two groups. Homes do not lead under leader zones, and
/// a group with fewer than three voters does not survive the loss of one.
pub(crate) fn needs_two_groups(state: &v1::ManagerState, nodes: usize) -> bool {
    spreads_leaders(state)
        && nodes >= MIN_NODES_TO_SPREAD
        && state.replication >= 3
        && state.leader_zones.is_empty()
}

/// Halves each group that is the only one of its home, unless a move is due. A child would not inherit a pin.
fn halve_only_groups(draft: &mut Draft<'_>, state: &v1::ManagerState, nodes: &[PlanNode]) {
    let groups = draft.groups.clone();
    let mut only = Vec::new();
    for (at, group) in groups.iter().enumerate() {
        let is_alone = groups.iter().filter(|other| other.home == group.home).count() == 1;
        if is_alone && group.shards > 1 && !is_pinned(&state.groups[at]) {
            only.push(at);
        }
    }
    if only.is_empty() || !plan_steps(state, nodes, &groups, &Constraints::default()).is_empty() {
        return;
    }
    for at in only {
        let home = groups[at].home;
        let rule =
            format!("node {home} leads one group, so one other node would inherit all its work");
        draft.halve(at, Measure::Load, rule);
    }
}

fn shards(group: &PlanGroup) -> u64 {
    group.shards.into()
}

/// Cuts the groups that are above `limit`, the highest of any node.
fn cut_to_shares(draft: &mut Draft<'_>, limit: Limit) {
    while let Some(at) = draft.largest(shards, |group| shards(group) > limit.high) {
        let size = shards(&draft.groups[at]);
        let give = if size * 100_000 < limit.milli * EXCESS_PERCENT {
            size - limit.share().max(1)
        } else {
            let parts =
                ((size * 1_000 + limit.milli / 2) / limit.milli).max(size.div_ceil(limit.high));
            ((size + parts / 2) / parts).max(1)
        };
        let high = limit.high;
        draft.cut(
            at,
            give,
            format!("the group has {size} shards, but a node should lead at most {high}"),
        );
    }
}

/// Splits groups for the nodes that miss their limits in the `planned` table.
fn relieve(draft: &mut Draft<'_>, planned: &[PlanGroup], up: &[PlanNode], limits: &Limits) {
    let mut misses = Vec::new();
    for (at, id) in up.iter().map(|node| node.id).enumerate() {
        let groups = |has: &dyn Fn(&PlanGroup) -> bool| -> (u64, Vec<usize>) {
            let own: Vec<usize> = (0..planned.len()).filter(|at| has(&planned[*at])).collect();
            (own.iter().map(|at| shards(&planned[*at])).sum(), own)
        };
        let (leads, copies) = (limits.leads[at], limits.copies[at]);
        let (led, homes) = groups(&|group| group.home == id);
        let (held, replicas) = groups(&|group| group.members.iter().any(|it| it.node == id));
        if led > leads.high {
            misses.push((
                leads.usage(led),
                homes,
                format!("node {id} would lead {led} shards, above its limit of {}", leads.high),
            ));
        } else if held > copies.high {
            misses.push((
                copies.usage(held),
                replicas,
                format!(
                    "node {id} would have {held} shard copies, above its limit of {}",
                    copies.high
                ),
            ));
        } else if led < leads.least {
            misses.push((
                0,
                Vec::new(),
                format!("node {id} would lead {led} shards, but its share is {}", leads.share()),
            ));
        }
    }
    misses.sort_by_key(|(usage, ..)| Reverse(*usage));
    for (_, own, rule) in &misses[..misses.len().div_ceil(MISSES_PER_SPLIT)] {
        // Halving the smallest soonest yields the small groups that fill the gaps on other nodes.
        let size = |at: &usize| draft.groups[*at].shards;
        let own = own.iter().copied().filter(|at| draft.groups[*at].shards > 1).min_by_key(size);
        if let Some(at) = own.or_else(|| draft.largest(shards, |_| true)) {
            draft.halve(at, Measure::Size, rule.clone());
        }
    }
}

/// The state after all [`needed`] splits, and their number.
#[must_use]
pub fn with_splits(state: &v1::ManagerState, weights: WeightSource) -> (v1::ManagerState, usize) {
    let splits = needed(state, weights);
    let mut after = state.clone();
    let mut allocate = {
        let mut counter = state.counter;
        move || {
            counter = counter.saturating_add(1);
            (counter, allocated_id(state.incarnation, counter))
        }
    };
    for command in splits.iter().filter_map(|split| split.command.as_ref()) {
        let given: Vec<&v1::ShardRoute> =
            after.shards.iter().filter(|shard| command.give.contains(&shard.id)).collect();
        let Some(parent) = given.first().and_then(|shard| after.group(shard.group)) else {
            continue;
        };
        let voters = parent.members.iter().filter(|member| !member.learner);
        let members = voters.map(|it| v1::MemberRoute { replica: allocate().1, ..*it }).collect();
        let raised = |it: &&v1::ShardRoute| v1::ShardEpoch { shard: it.id, epoch: it.epoch + 1 };
        let shards = given.iter().map(raised).collect();
        let (counter, group) = allocate();
        publish(&mut after, &v1::HostedShards { group, membership_index: 1, members, shards });
        after.counter = counter;
    }
    (after, splits.len())
}

#[cfg(test)]
mod tests;
