//! The manager's decisions: pure functions from the stored and the observed state to proposals and node commands.
//!
//! Nothing here reads a clock, a disk or the network, so tests and predictions run the same code as the leader.
//!
//! - [`observed`] and `usage` hold the nodes' reports, and [`node_command`] defines the commands to nodes.
//! - [`schedule`] decides when to plan, and `backoff` delays failed moves. [`planner`] computes the steps, which
//!   [`planner_adapter`] turns into moves. [`voters`] plans for the manager's own group.
//! - `space` tells the planner and the executor how much the disks can take.
//! - [`executor`] advances the running moves, and `leader_zones` gives it the preferred leaders. `yielding` says which
//!   moves may yield to requests.
//! - [`growth`] splits groups, and `merging` merges them.
//! - `balancing` stores the shards' sizes and loads if `shares` finds them uneven, as often as `pacing` allows.
//! - `recovery` replaces groups that have lost their majority, [`adopt`] rebuilds a lost manager, and `rebuild` counts
//!   the replicas that a node has yet to regain.
//! - [`what_if`] and `placement_preview` predict the effect of a change, for which `outlook` runs the policies to rest.

pub mod adopt;
mod backoff;
pub(crate) mod balancing;
pub mod executor;
pub mod growth;
pub(crate) mod leader_zones;
pub(crate) mod merging;
pub mod node_command;
pub mod observed;
mod outlook;
mod pacing;
pub(crate) mod placement_preview;
pub mod planner;
pub mod planner_adapter;
pub(crate) mod rebuild;
pub(crate) mod recovery;
pub mod schedule;
mod shares;
pub(crate) mod slow_marks;
pub(crate) mod space;
pub(crate) mod usage;
pub mod voters;
pub mod what_if;
pub(crate) mod yielding;
