//! The health model: a pure function from observations of a cluster to findings and a verdict.
//!
//! `kvctl status`, `doctor`, `node can-stop`, the console and the findings metric collect [`Sample`]s into
//! [`Evidence`]. [`Cluster`] defines once when a group has a leader, a node is down and a replica lags, and
//! [`diagnose`] applies the rules: `groups` for availability and placement, `data` for copies and completeness, `nodes`
//! for machines, `setup` for their configuration, `corruption` for their files, `capacity` for load, `transactions` for
//! locked keys, and `shard_count` for the limits of growth. `forecast` says when the disks will be full,
//! `standby` how old a standby's data is, `backup_log` how old the log is, and `quotas` which prefixes are full.
//! `links` and `clocks` compare the nodes with each other, and `flags` with the manager's records. `space` says which
//! copies do not fit, `storage` how each disk is used, and `balance` which sizes and loads are uneven.
//! `slowness` says why a node is slow, and which majorities need it. `group_count` says when groups should be larger.
//! `overload` says which nodes refuse calls, and `stranded` what to do for a node that is too full to catch up.
//! `listings` says when listings without a tag keep a node busy.
//!
//! Invariants:
//! - A problem counts only if every sample shows it, so a short stall or an election is not a finding. A problem that
//!   only the latest samples show is listed as skipped.
//! - The [`Verdict`] follows from the findings alone.
//! - No finding advises removing a node that a peer hears.
//!
//! A check whose data is missing, because the manager is down or a node runs an older release, is listed as skipped.

mod backup_log;
mod balance;
mod capacity;
mod clocks;
mod cluster;
mod corruption;
mod data;
mod evidence;
mod finding;
#[doc(hidden)]
pub mod fixture;
mod flags;
mod forecast;
mod group_count;
mod groups;
mod links;
mod listings;
mod manager_zones;
mod nodes;
mod overload;
mod panics;
mod quotas;
mod report;
mod sample;
mod setup;
mod shard_count;
mod shortage;
mod slowness;
mod space;
mod standby;
mod storage;
mod stranded;
#[cfg(test)]
mod tests;
mod text;
mod transactions;

pub use crate::backup_log::BackupLog;
pub use crate::balance::{ShardLoads, load_units};
pub use crate::capacity::millicores;
pub use crate::cluster::{
    Blocker, Cluster, GroupView, LostMajority, MemberView, NodeView, ShardView, StatusView,
};
pub use crate::corruption::next_to_restart;
pub use crate::evidence::{Evidence, PAUSES};
pub use crate::finding::{Advice, Finding, Severity, Verdict};
pub use crate::flags::{weight_differs, zone_differs};
pub use crate::forecast::{
    Capacity, DiskUse, NodeCapacity, are_sizes_due, days_until_full, forecast_disk, record_sizes,
};
pub use crate::nodes::HUNG_SYNC_US;
pub use crate::panics::{ExitTurn, restart_advice, turn_after_panic};
pub use crate::report::{Report, diagnose};
pub use crate::sample::{Sample, placement_of};
pub use crate::setup::memory_shortage;
pub use crate::shard_count::{too_few_shards, too_large_shards};
pub use crate::shortage::{ADD_SPACE, Purpose};
pub use crate::slowness::{SlowNodes, has_hung_reads};
pub use crate::standby::standby_status;
pub use crate::storage::NodeStorage;
