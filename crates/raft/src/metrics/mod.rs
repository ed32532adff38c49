//! Counters of a node. They are only reported and never affect behaviour.

pub(crate) mod traffic;
pub(crate) mod work;
