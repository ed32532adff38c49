//! Data placement: the ring of virtual nodes, quotas, the initial placement of a cluster, and the rules for zones.
//!
//! A key hashes to a token, each slice of the token space is a *shard*, and each shard is hosted by a *group* of
//! replicas. Given the nodes (with weights and zones) and the cluster settings, this crate computes the *home* node of
//! each shard, the groups, and their members.
//!
//! It combines two mechanisms, because neither is enough alone:
//!
//! - The **ring** gives every token a preference order over the nodes, called its *walk*. Adding or removing a node
//!   does not reorder the others. But a ring alone is uneven: the busiest node gets up to 1.8 times the mean load.
//! - The **quota** sets how many units each node takes, in proportion to its weight and as evenly as integers allow. It
//!   does not choose which units.
//!
//! A shard goes to the first node on its walk that is below its quota. A replica goes to the node with the most quota
//! left, and the walk breaks ties. The same quota rule distributes homes, groups, and replicas per zone and per node.
//!
//! The manager and the health checks share two more rules: [`LeaderZones`] chooses each group's preferred leader, and
//! [`crowded_zone`] finds a zone with too many of the manager's voters.
//!
//! All functions are pure: no clock, randomness, I/O, floating point or hash-seed-dependent ordering. The same nodes
//! and settings give the same table on every machine and build, in any input order. An independent implementation
//! produces identical results (`testdata/placement.json`).
//!
//! Out of scope: group and replica ids (the manager allocates them), addresses, liveness, and rebalancing an existing
//! table (the planner does that, with the same quotas and walks). A placement grants no authority: each group decides
//! what it owns (H7).
//!
//! Reading order: `quota`, `vnodes` (the ring), `replicas` (member selection), `placement` (combines them).

pub mod quota;
pub mod vnodes;

pub mod replicas;

pub mod placement;

mod leader_zones;
mod manager_zones;

pub use leader_zones::LeaderZones;
pub use manager_zones::crowded_zone;
pub use placement::{
    PlacedGroup, Placement, PlacementError, PlacementNode, Settings, SettingsError, first_nodes,
    place, ring_of,
};
pub use quota::{Candidate, quota};
pub use replicas::{ReplicaQuota, replica_quota};
pub use vnodes::{Point, Ring, RingNode};

#[cfg(test)]
mod tests;
