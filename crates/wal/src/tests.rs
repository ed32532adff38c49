//! Tests of the whole log on a disk that can lose and corrupt data.
//!
//! Each safety rule is tested by a function that takes the rule to disable. The function must pass with all rules
//! enabled and fail with that rule disabled.

mod corruption;
mod crash;
mod disk;
mod format;
mod fuzz;
mod handles;
mod memberships;
mod model;
mod positions;
mod recycle;
mod segment_indexes;
mod spare;
mod versions;
