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
//! 3. homes (preferred leaders), and replicas per zone and node, match their quotas exactly, starting from any table;
//! 4. the fewest replicas copied, so a balanced table stays as it is, whatever the ring says;
//! 5. the ring: the lowest sum of the members' mean positions (0 to 3, capped) in the walks of their groups' shards;
//! 6. the fewest bytes over the network;
//! 7. to break ties, the walk from the token of `lane{home}-{lane}`, using the group's current home and lane.
//!
//! The stages:
//!
//! - `cluster` normalizes the input. Only nodes that are up have a quota and may receive replicas. The caller passes a
//!   node that has been down only briefly as up.
//! - `quotas` computes each node's number of homes and replicas. With more than three replicas and a small zone, rules
//!   1 and 2 may leave replicas unassigned. Those go above quota, as in `ring::place`.
//! - `choice` finds the target table by min-cost flow (`flow`). Rules 1 and 2 shape the network, rule 3 sets the
//!   capacities, and rules 4 to 7 set the costs. All groups are solved together, so the costs are minimized across
//!   the cluster.
//! - `steps` turns the difference into ordered steps.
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
//! Invariants: the plan is a pure function of the nodes, groups and rules, uses only integers, and does not depend on
//! the input order. Planning again after all steps gives an empty plan. Data moves only as a copy of a whole group
//! (H1).
//!
//! Out of scope: timing, pacing and operator approval (see the executor); the current leaders; the voters of the
//! manager's own group (H9); moving shards between groups.
//!
//! Planning cannot fail. Node ids and group ids must be distinct. The plan repairs any other defect, such as a home
//! that is not a member, members on unknown nodes, or too many members.

mod choice;
mod cluster;
mod flow;
mod outcome;
mod quotas;
mod rule;
mod steps;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use annulus_types::{GroupId, NodeId, Token};

pub use outcome::{Load, NodeSummary};
pub use rule::Rule;

use cluster::Cluster;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node may receive data. This includes a node that has been down only briefly.
    Up,
    /// The node still serves its replicas but is being emptied.
    Draining,
    /// The node has been down for longer than `down_after`. Its replicas are rebuilt elsewhere.
    Dead,
}

/// A node with the storage role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanNode {
    pub id: NodeId,
    /// The node's relative share of the load, in hundredths. It is clamped to the ring's limits.
    pub weight: u32,
    /// The failure domain. Nodes without a zone share the zone `""`.
    pub zone: String,
    pub state: NodeState,
}

/// A voting member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's node. If the planner's list of nodes lacks it, the node counts as dead.
    pub node: NodeId,
    /// The replica is corrupt, or was lost with a previous data directory. If the node stays a member, the replica is
    /// replaced in place.
    pub corrupt: bool,
}

/// A group's current placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanGroup {
    /// The group's id. It must be unique and must not be 0, the manager's group.
    pub id: GroupId,
    /// The preferred leader.
    pub home: NodeId,
    /// The group's index among the groups with the same preferred leader.
    pub lane: u32,
    /// The voters, in any order.
    pub members: Vec<Member>,
    /// The size of the live data, which is the cost of one copy.
    pub bytes: u64,
    /// The number of shards hosted.
    pub shards: u32,
    /// The first token of each hosted shard, in any order. Without tokens, the ring prefers no node (rule 5).
    pub tokens: Vec<Token>,
}

/// The cluster settings that affect planning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Members per group, capped by the number of nodes.
    pub replication: u32,
    /// Groups per node at bootstrap. Plans never create or delete groups, so no quota depends on it.
    pub lanes: u32,
}

/// A step's urgency. The most urgent sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Restores missing copies of data.
    Repair,
    /// Empties a node.
    Drain,
    /// Improves balance or zone diversity.
    Rebalance,
}

impl fmt::Display for Priority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Repair => "repair",
            Self::Drain => "drain",
            Self::Rebalance => "rebalance",
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepKind {
    /// Replaces member `from` with `to`, in place if both are the same node. Without `from` it only adds a member, and
    /// without `to` it only removes one.
    Replace { group: GroupId, from: Option<NodeId>, to: Option<NodeId> },
    /// Transfers a group's leadership to a member.
    Transfer { group: GroupId, to: NodeId },
    /// Changes a group's preferred leader. No data moves.
    Rehome {
        group: GroupId,
        home: NodeId,
        /// The group's index among the groups of its new preferred leader.
        lane: u32,
    },
}

impl StepKind {
    #[must_use]
    pub fn group(&self) -> GroupId {
        match self {
            Self::Replace { group, .. }
            | Self::Transfer { group, .. }
            | Self::Rehome { group, .. } => *group,
        }
    }
}

impl fmt::Display for StepKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replace { group, from, to } => match (from, to) {
                (Some(from), Some(to)) if from == to => {
                    write!(f, "replace group {group} on node {to} in place")
                }
                (Some(from), Some(to)) => {
                    write!(f, "move group {group} from node {from} to node {to}")
                }
                (None, Some(to)) => write!(f, "add a replica of group {group} on node {to}"),
                (Some(from), None) => {
                    write!(f, "remove the replica of group {group} from node {from}")
                }
                (None, None) => write!(f, "leave group {group} unchanged"),
            },
            Self::Transfer { group, to } => {
                write!(f, "transfer leadership of group {group} to node {to}")
            }
            Self::Rehome { group, home, lane } => {
                write!(f, "make node {home} the home of group {group}, in lane {lane}")
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub kind: StepKind,
    /// Bytes copied over the network; 0 unless the step adds a member.
    pub bytes: u64,
    pub rule: Rule,
    pub priority: Priority,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, bytes, rule, priority } = self;
        match bytes {
            0 => write!(f, "{priority}: {kind}: {rule}"),
            bytes => write!(f, "{priority}: {kind}, {bytes} bytes: {rule}"),
        }
    }
}

/// A group's placement after all steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedGroup {
    pub id: GroupId,
    /// The preferred leader.
    pub home: NodeId,
    /// The group's index among the groups with the same preferred leader.
    pub lane: u32,
    /// The preferred leader first, then the others by id. Includes members that could not be replaced.
    pub members: Vec<NodeId>,
}

/// A node's quotas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// The number of groups whose preferred leader is this node.
    pub groups: u64,
    /// The number of replicas, including those of the groups that the node should lead.
    pub replicas: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The steps, in execution order.
    pub steps: Vec<Step>,
    /// The resulting table, sorted by group id.
    pub after: Vec<PlannedGroup>,
    /// The goals that the plan does not reach, with reasons.
    pub unmet: Vec<String>,
    /// The quotas of every node that is up.
    pub shares: BTreeMap<NodeId, Share>,
}

impl Plan {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    #[must_use]
    pub fn bytes(&self) -> u128 {
        self.steps.iter().map(|step| u128::from(step.bytes)).sum()
    }
}

/// Plans the steps from the current table, `groups`, to the one that `nodes` and `rules` require.
#[must_use]
pub fn plan(nodes: &[PlanNode], groups: &[PlanGroup], rules: &Rules) -> Plan {
    let cluster = Cluster::new(nodes, groups, rules);
    let choices = choice::choose(&cluster);
    let drafts = steps::draft(&cluster, &choices);
    outcome::assemble(&cluster, &choices, drafts)
}

/// The quotas that a plan meets if there are `groups` groups, in the order of `nodes`. The nodes must be up and sorted
/// by id.
pub(crate) fn shares(nodes: &[PlanNode], groups: usize, replication: u32) -> Vec<Share> {
    let placed = |node: &PlanNode| annulus_ring::PlacementNode {
        id: node.id,
        weight: node.weight.clamp(1, annulus_ring::placement::MAX_WEIGHT),
        zone: node.zone.clone(),
    };
    let nodes: Vec<_> = nodes.iter().map(placed).collect();
    let size = nodes.len().min(replication as usize);
    let zones = quotas::zones(&nodes, size);
    let quotas = quotas::Quotas::new(&nodes, &zones, groups, size, replication);
    let pairs = quotas.homes.into_iter().zip(quotas.targets);
    pairs.map(|(groups, replicas)| Share { groups, replicas }).collect()
}
