//! Merges groups that the cluster no longer needs, because few groups batch writes better. Pure.
//!
//! A merge ends two *sources* and gives their shards to a new *child* on the same nodes. The manager only chooses the
//! sources, reserves the child's ids and sends one command. Once the first source is *sealed*, the nodes finish the
//! merge by themselves (M1 to M9), and the child is recorded from its reports like that of a split (S9).
//!
//! # Invariants
//!
//! - Merges come last. One starts only while no split or move is running or due, and its result needs none.
//! - A merge starts only while every node is up and none reports a replica of a group that has ended. A group remembers
//!   only its own origin, so a node that slept through two merges could keep such *remains* forever.
//! - No move or split starts on the source of a running merge, or on a sealed group.
//!
//! # Failure
//!
//! A merge fails if its child is not recorded in time, or if a voter goes down before the seal, so that it blocks no
//! other work. That only ends the record: a late child is still recorded. A merge is *aborted* if only the first source
//! becomes the child. Both outcomes delay the next merge like a failed move.
//!
//! `pairs` chooses the groups, `readiness` says whether they may merge now, and `merger` runs the merges.
//! [`merge_reports`](crate::policy::observed::merge_reports) reads their progress from the nodes' reports.

mod merger;
mod pairs;
mod readiness;

pub(crate) use merger::{Merger, add_status, advance};
pub(crate) use pairs::{apply, next, planned};

#[cfg(test)]
mod tests;
