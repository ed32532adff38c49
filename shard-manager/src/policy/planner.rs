//! The planner: computes the steps that bring a table in line with the nodes and the placement rules.
//!
//! Nodes join, drain, die and change weight. The planner responds with *replacements* (add a member to a group, remove
//! one, or both), leadership *transfers*, and *rehomes* (change a group's preferred leader). It is level-triggered and
//! knows no events or earlier plans, so a half-cancelled plan or an adopted cluster needs no special handling.
//!
//! The placement rules, by priority:
//!
//! 1. at most one replica of a group per node;
//! 2. as many live zones as the group has members, used as evenly as possible;
//! 3. every node has its share of homes (preferred leaders) and replicas, starting from any table;
//! 4. the fewest replicas copied, so a balanced table stays as it is, whatever the ring says;
//! 5. the ring: the lowest sum of the members' mean positions (0 to 3, capped) in the walks of their groups' shards;
//! 6. the fewest bytes over the network;
//! 7. to break ties, the walk from the token of `lane{home}-{lane}`, using the group's current home and lane.
//!
//! [`plan`] counts groups, as if they were of one size, and meets these rules exactly. [`plan_shards`] counts shards.
//! It brings every node within its `limits` as far as the groups' sizes allow, by a local search (`spread`, `homes`)
//! that approximates rules 4 and 5 and ignores rules 6 and 7.
//! If the groups have stored sizes or loads, it balances replicas by size and homes by load in the same way. Size then
//! yields to one more rule: every node holds enough shards to lead its share of them (`leadable`).
//!
//! The stages of a plan that counts groups:
//!
//! - `cluster` normalizes the input. Only nodes that are up have a quota and may receive replicas. The caller passes a
//!   node that has been down only briefly as up.
//! - `node_quotas` computes each node's number of homes and replicas. With more than three replicas and a small zone, rules
//!   1 and 2 may leave replicas unassigned. Those go above quota, as in `ring::place`.
//! - `choice` finds the target table by min-cost flow (`flow`). Rules 1 and 2 shape the network, rule 3 sets the
//!   capacities, and rules 4 to 7 set the costs. All groups are solved together, so the costs are minimized across
//!   the cluster.
//! - `steps` turns the difference into ordered steps.
//!
//! **Constraints.** Free space and nodes that are briefly down only veto steps. [`plan_within`] keeps the plan above if
//! it obeys the `constraints`, so they never disturb a balanced table. Otherwise `spread` places the repairs and drains
//! where they fit, and rebalances with the space that remains. `shortages` then says what the other steps lack.
//!
//! **Order.** Repair comes before drain, and drain before rebalance. Within a priority, steps that need no copy come
//! first. The other groups follow, those closest to losing their majority first (for repairs), then the smallest. The
//! steps of one group keep their order:
//!
//! - A replacement adds `to` before it removes `from`, and the least healthy replicas are replaced first. No prefix of
//!   the steps reduces a group's live members (intact, on nodes that are up or draining). The exception is the removal
//!   of surplus members, which comes last and keeps the target size.
//! - A home is a member, and leadership leaves a member before it is removed (H3). A group is rehomed and led by its
//!   new home as soon as that node has the data, and the old home is removed afterwards. If one replaces the other, the
//!   new home is added first and the old one removed last. Only a dead or corrupt home may be replaced before the
//!   rehome, which then follows at once.
//! - A transfer targets a live member on a node that is up.
//!
//! **Unmet goals** are always reported in [`Plan::unmet`]:
//!
//! - A group that has lost its majority cannot change its membership. It stays as it is until nodes return (H8).
//! - A replica on a dead or draining node stays while no other node can take it. Removing it would make the group
//!   smaller and no safer.
//!
//! Invariants: the plan is a pure function of the input, uses only integers, and does not depend on
//! the input order. Planning again after all steps gives an empty plan, except that a plan by shards with several zones
//! leaves the sound members of a group that it repairs or drains to the next plan, as does a constrained plan. Data
//! moves only as a copy of a whole group (H1).
//!
//! Out of scope: timing, pacing and operator approval (see the executor); the current leaders; the voters of the
//! manager's own group (H9); moving shards between groups.
//!
//! Planning cannot fail. Node ids and group ids must be distinct. The plan repairs any other defect, such as a home
//! that is not a member, members on unknown nodes, or too many members.

mod choice;
mod cluster;
mod constraints;
mod flow;
mod homes;
mod leadable;
mod limits;
mod model;
mod node_quotas;
mod outcome;
mod rule;
mod shortages;
mod spread;
mod steps;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

pub use constraints::{Constraints, Disk, Margin};
pub(crate) use limits::MAX_PERCENT;
pub use limits::{Limit, Limits};
pub use model::{
    Measure, Member, NodeState, Plan, PlanGroup, PlanNode, PlannedGroup, Priority, Rules, Share,
    Shortage, Step, StepKind,
};
pub(crate) use outcome::{LED_SHARDS, TOO_COARSE};
pub use outcome::{Load, NodeSummary};
pub use rule::Rule;

use cluster::Cluster;

/// Plans the steps from the current table, `groups`, to the one that `nodes` and `rules` require. Counts groups.
#[must_use]
pub fn plan(nodes: &[PlanNode], groups: &[PlanGroup], rules: &Rules) -> Plan {
    solve(&Cluster::new(nodes, groups, rules))
}

/// Like [`plan`], but counts shards. `limits` must be those for these nodes and groups.
#[must_use]
pub fn plan_shards(
    nodes: &[PlanNode],
    groups: &[PlanGroup],
    rules: &Rules,
    limits: &Limits,
) -> Plan {
    let mut cluster = Cluster::new(nodes, groups, rules);
    cluster.limits = Some(limits);
    solve(&cluster)
}

/// Like [`plan_shards`], or like [`plan`] without `limits`, but obeys the `constraints`.
#[must_use]
pub fn plan_within(
    nodes: &[PlanNode],
    groups: &[PlanGroup],
    rules: &Rules,
    limits: Option<&Limits>,
    constraints: &Constraints,
) -> Plan {
    let mut cluster = Cluster::new(nodes, groups, rules);
    cluster.limits = limits;
    let ideal = solve(&cluster);
    if shortages::is_feasible(&ideal, constraints) {
        return ideal;
    }
    cluster.constraints = constraints.clone();
    cluster.ideal = Some(&ideal.after);
    let mut plan = solve(&cluster);

    let after = plan.apply(groups);
    let mut cluster = Cluster::new(nodes, &after, rules);
    cluster.limits = limits;
    let rest = if plan.is_empty() { ideal } else { solve(&cluster) };
    shortages::explain(&mut plan, &cluster, &rest, constraints);
    plan
}

fn solve(cluster: &Cluster<'_>) -> Plan {
    let choices = choice::choose(cluster);
    let drafts = steps::draft(cluster, &choices);
    outcome::assemble(cluster, &choices, drafts)
}

/// The limits that [`plan_shards`] aims for in a cluster with this many shards.
#[must_use]
pub fn limits_of(nodes: &[PlanNode], shards: u64, replication: u32) -> Limits {
    let up = cluster::up_nodes(nodes);
    let size = up.len().min(replication.max(1) as usize);
    Limits::new(&up, &node_quotas::zones(&up, size), shards, size)
}

/// Whether every home and replica is on a node that is up, and within the quotas of [`plan`].
pub(crate) fn meets_quotas(nodes: &[PlanNode], groups: &[PlanGroup], replication: u32) -> bool {
    let up = cluster::up_nodes(nodes);
    let size = up.len().min(replication.max(1) as usize);
    let zones = node_quotas::zones(&up, size);
    let mut left = node_quotas::Quotas::new(&up, &zones, groups.len(), size, replication.max(1));
    let take = |quotas: &mut [u64], node| {
        let at = up.binary_search_by_key(&node, |known| known.id).ok();
        at.and_then(|at| quotas[at].checked_sub(1).map(|rest| quotas[at] = rest)).is_some()
    };
    groups.iter().all(|group| {
        let members: BTreeSet<_> = group.members.iter().map(|member| member.node).collect();
        take(&mut left.homes, group.home)
            && members.into_iter().all(|it| take(&mut left.targets, it))
    })
}
