//! Counters and timings of a node. This crate only reports them, except that snapshots yield to stalled log syncs.

pub(crate) mod stages;
pub(crate) mod syncs;
pub(crate) mod traffic;
pub(crate) mod work;
