//! Cluster tests of adding, comparing, replacing and destroying replicas.

mod changes;
mod digest;
mod long_copy;
mod manager_epoch;
mod replace;
mod resume;
mod retire;
mod seed;
