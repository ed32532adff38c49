//! The planner's input and output.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use annulus_types::{GroupId, NodeId, Token};

use super::rule::Rule;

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
    /// The sums of the shards' stored sizes and loads. Without one, each shard counts as 1.
    pub size: Option<u64>,
    pub load: Option<u64>,
    /// The node to which an operator has pinned the leadership. It is set only together with `load`.
    pub pinned: Option<NodeId>,
}

/// One of the two quantities that a plan by shards balances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Counts for every member.
    Size,
    /// Counts for the leader.
    Load,
}

impl Measure {
    pub(crate) fn of(self, group: &PlanGroup) -> u64 {
        let stored = if self == Self::Size { group.size } else { group.load };
        stored.unwrap_or(group.shards.into())
    }

    /// The nodes for which the group counts.
    pub(crate) fn owners(self, group: &PlanGroup) -> Vec<NodeId> {
        let members: Vec<NodeId> = group.members.iter().map(|member| member.node).collect();
        match self {
            Self::Size => members,
            Self::Load => {
                vec![group.pinned.filter(|node| members.contains(node)).unwrap_or(group.home)]
            }
        }
    }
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

/// The steps of one priority that wait for disk space on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    pub priority: Priority,
    pub node: NodeId,
    pub groups: BTreeSet<GroupId>,
    /// The live bytes of the copies.
    pub bytes: u64,
    /// The additional free space that the node needs for these steps and the more urgent ones.
    pub missing_bytes: u64,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { priority, node, .. } = self;
        let count = self.groups.len();
        let groups = if count == 1 { "group" } else { "groups" };
        let missing_mib = self.missing_bytes.div_ceil(1 << 20);
        write!(
            f,
            "the {priority} of {count} {groups} waits for disk space: node {node} lacks {missing_mib} MiB"
        )
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The steps, in execution order.
    pub steps: Vec<Step>,
    /// The resulting table, sorted by group id.
    pub after: Vec<PlannedGroup>,
    /// The goals that the plan does not reach, with reasons.
    pub unmet: Vec<String>,
    /// The steps that wait for disk space, sorted by priority and node.
    pub shortages: Vec<Shortage>,
    /// Whether the constraints have ruled out the best plan, so that the next plan may have further steps.
    pub is_constrained: bool,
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
