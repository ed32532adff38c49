//! Tests that run whole clusters in one process, for rules that span several modules.
//!
//! Most safety rules have a scenario: a function that runs it and returns what it observed. The test runs the scenario
//! twice, with all rules enabled and with that rule disabled. The second run shows that the test can fail, and what the
//! rule prevents.
//!
//! Hosts, links, gRPC and openraft are the production code. The network, disks and clocks are simulated and tokio's
//! time is paused, so nothing waits in real time. A killed process loses its sockets, unsynced writes and tasks. Each
//! scenario chooses which engine rows survive, because engines may lose data (E1).
//!
//! Two processes on one data directory (N1) are not covered; the directory lock prevents that. Two copies of one
//! directory are covered.

mod compaction;
mod cut;
mod lease;
mod membership;
mod merge;
mod overload;
mod split;
pub(crate) mod storage;
mod support;
mod time_entries;
mod transport;
mod upgrade;
