//! Cluster tests of crash recovery, log purging, snapshots and full disks.

mod bootstrap;
mod distrust;
mod engine_ahead;
mod full_disks;
mod hung_disks;
mod lost_tail;
pub(crate) mod openraft_suite;
mod panics;
mod purge;
mod rebuild;
pub(super) mod snapshot;
