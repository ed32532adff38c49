//! The human-readable reason for each step.
//!
//! The numbers in a reason describe the table before the plan. Four replicas that move to a new node are four steps
//! with the same reason.

use std::fmt;

use annulus_text::units::human_bytes;
use annulus_types::NodeId;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A node has been down for too long.
    Dead { node: NodeId },
    /// A replica is corrupt, or was lost with a previous data directory.
    Corrupt { node: NodeId },
    /// A group has fewer members than it could have.
    Undersized { members: usize, wanted: usize },
    /// A node is being drained.
    Draining { node: NodeId },
    /// A group spans fewer zones than it could (placement rule 2).
    Zones { used: usize, possible: usize },
    /// A group has more members than the replication factor.
    Surplus { members: usize, wanted: usize },
    /// A node has too few or too many replicas (rule 3).
    Replicas { node: NodeId, has: u64, quota: u64 },
    /// A node is the preferred leader of too few or too many groups (rule 3).
    Homes { node: NodeId, has: u64, quota: u64 },
    /// A node has too few or too many shard copies (rule 3).
    Copies { node: NodeId, has: u64, share: u64 },
    /// A node is the preferred leader of too few or too many shards (rule 3).
    LedShards { node: NodeId, has: u64, share: u64 },
    /// A node holds too little or too much data, by the stored sizes (rule 3).
    Size { node: NodeId, bytes: u64, percent: u64 },
    /// A node leads too little or too much of the stored load (rule 3).
    Load { node: NodeId, rate: u64, percent: u64 },
    /// A node holds too few shards, or only the same ones as other nodes, to lead its share of them.
    Leadable { node: NodeId },
    /// Neither node's quota requires the step, but it lets other nodes reach theirs.
    Exchange,
    /// The current preferred leader is leaving the group.
    HomeLeaves { node: NodeId },
    /// Leadership returns to the preferred leader, which has received a new replica.
    Leads { node: NodeId },
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dead { node } => {
                write!(f, "node {node} has been down for too long")
            }
            Self::Corrupt { node } => write!(f, "the replica on node {node} is corrupt or lost"),
            Self::Undersized { members, wanted } => {
                write!(f, "the group has only {members} of {wanted} members")
            }
            Self::Draining { node } => write!(f, "node {node} is draining"),
            Self::Zones { used, possible } => {
                write!(f, "the group spans only {used} of {possible} possible zones")
            }
            Self::Surplus { members, wanted } => {
                write!(f, "the group has {members} members, but the replication factor is {wanted}")
            }
            Self::Replicas { node, has, quota } => {
                write!(f, "node {node} has {}", share(*has, *quota, "replicas"))
            }
            Self::Homes { node, has, quota } => {
                write!(f, "node {node} is the home of {}", share(*has, *quota, "groups"))
            }
            Self::Copies { node, has, share } => {
                write!(f, "node {node} has {has} shard copies, and its share is {share}")
            }
            Self::LedShards { node, has, share } => {
                write!(f, "node {node} is the home of {has} shards, and its share is {share}")
            }
            Self::Size { node, bytes, percent } => {
                write!(
                    f,
                    "node {node} holds {}, about {percent} % of its share",
                    human_bytes(*bytes)
                )
            }
            Self::Load { node, rate, percent } => {
                write!(
                    f,
                    "node {node} has a stored load of {rate} units/s, about {percent} % of its share"
                )
            }
            Self::Leadable { node } => {
                write!(f, "node {node} holds too few shards to lead its share of them")
            }
            Self::Exchange => {
                f.write_str("this is the cheapest way for other nodes to reach their quotas")
            }
            Self::HomeLeaves { node } => {
                write!(f, "the current home, node {node}, is leaving the group")
            }
            Self::Leads { node } => {
                write!(f, "node {node} is the group's home and can lead with its new replica")
            }
        }
    }
}

/// Formats a count against its quota, such as `3 replicas, below its quota of 7`.
fn share(has: u64, quota: u64, unit: &str) -> String {
    if has > quota {
        let more = has - quota;
        format!("{has} {unit}, {more} above its quota of {quota}")
    } else {
        format!("{has} {unit}, below its quota of {quota}")
    }
}
