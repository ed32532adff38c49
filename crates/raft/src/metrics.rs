//! Counters and timings of a node. This crate only reports them, and never acts on them.

pub(crate) mod stages;
pub(crate) mod syncs;
pub(crate) mod traffic;
pub(crate) mod work;
