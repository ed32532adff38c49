//! Scenarios: focused experiments on real processes, each with measurements and pass criteria.
//!
//! A scenario is one module with its command-line `Options` and a `run` function. It starts a cluster ([`setup`]),
//! describes its loads ([`crate::load`]), injects faults ([`crate::faults`]), and checks its bounds. It fails if a
//! bound is exceeded, if a client exits early, or if the situation under test never occurred (for example, no follower
//! was ever ahead of its leader). A failed scenario keeps its cluster's directory.
//!
//! A scenario checks its timing bounds last, and reports a miss as [`MissedBound`].
//!
//! Concurrent operations of several clients on one key are better tested with `run` and the history checkers.

mod containers;
mod cuts;
mod dead;
mod deposed;
mod expiry;
mod failover;
mod flips;
mod freshness;
mod growth;
mod isolated;
mod kills;
mod lasting;
mod leader_zones;
mod load;
mod managerless;
mod minority;
mod moves;
mod once;
mod power;
mod refill;
mod replication;
mod resizing;
mod restarts;
mod setup;
mod slow;
mod stuck;
mod tls;
mod upgrade;
mod watchers;

use std::fmt;
use std::path::Path;

use anyhow::Result;
use clap::Subcommand;

/// The error of a scenario that was too slow, and has passed all its other checks.
///
/// `--allow-slow` turns it into a pass. Return it only after the last check of a result or of memory, and never for a
/// guarantee such as a deadline, or for a wait that timed out.
#[derive(Debug)]
pub struct MissedBound(pub String);

impl fmt::Display for MissedBound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "missed a timing bound: {}", self.0)
    }
}

#[derive(Debug, Subcommand)]
pub enum Scenario {
    /// Measure throughput and resource usage under a closed-loop load
    Load(load::Options),
    /// Kill a leader, then all nodes, and check for lost writes
    ///
    /// Reports how long writes wait for a new leader.
    Kills(kills::Options),
    /// Kill a leader, then pause one, and check the longest wait of any key
    ///
    /// Also checks for lost writes.
    Failover(failover::Options),
    /// Keep a network, node or disk fault in place; all calls must resume within 15 s
    ///
    /// Checks direct and forwarded calls, lost writes, and the memory of a node with a hung disk. Under a slow fault, it
    /// compares the callers' rate and p99 with those after the slow node is killed.
    Lasting(lasting::Options),
    /// Kill two of three nodes; later writes must be rejected and never applied
    Minority(minority::Options),
    /// Check that session and bounded reads are fresh and rarely rejected during faults
    Freshness(freshness::Options),
    /// Isolate a replica; it must serve only `any` reads, with a growing staleness bound
    Isolated(isolated::Options),
    /// Queue reads in the socket of a paused, replaced leader; none may be stale
    Deposed(deposed::Options),
    /// Delay apply on leaders; leader reads and strict reads must stay linearizable
    SlowApply(slow::Options),
    /// Resize from 3 to 4, 5 and 3 nodes under load, or kill processes while replicas move
    ///
    /// Checks for lost or duplicate writes and for exact quotas, and reports the cost.
    Moves(moves::Options),
    /// Add and drain nodes under load; no request may fail, and each step must end balanced
    ///
    /// Also checks for lost or duplicate writes, and reports the write pause around splits and merges.
    Growth(growth::Options),
    /// Change the replication factor under load and kills; no write may be lost
    ///
    /// The last change is reversed midway.
    Replication(replication::Options),
    /// Keep leaders in one zone through a join, a split, and the loss and return of that zone
    ///
    /// Reports how long leaders were outside the zone, and checks that `kvctl doctor` sees no imbalance.
    LeaderZones(leader_zones::Options),
    /// Drop one reply in three; increments must apply exactly once
    ///
    /// The run includes a replica replacement, a kill and a leader change.
    Once(once::Options),
    /// Cut connections mid-message; increments through one client must apply exactly once
    Cuts(cuts::Options),
    /// Kill all managers under load, then kill and restart all storage nodes
    Managerless(managerless::Options),
    /// Kill a node until it is replaced, then bring it back with an empty and its old disk
    Dead(dead::Options),
    /// Kill all nodes or simulate power loss while logs are purged; no write may be lost
    Power(power::Options),
    /// Restart nodes under full write load; check response time, memory and log size
    Restarts(restarts::Options),
    /// Keep a node down until it is behind the purged logs, and measure its catch-up
    Refill(refill::Options),
    /// Expire all keys together; check the latency of other requests and the disk space
    Expiry(expiry::Options),
    /// Make engine writes hang, then fail
    ///
    /// A hang must not cause an election. After a failure the node must exit, and serve again after a restart.
    Stuck(stuck::Options),
    /// Flip bits in the files of a stopped node; it must return no wrong data and be repaired
    Flips(flips::Options),
    /// Upgrade nodes one by one under load, then grow to 9 nodes; no operation may fail
    ///
    /// The old kvctl reads and writes throughout.
    Upgrade(upgrade::Options),
    /// Check that every watcher receives each write once, through restarts and joins
    Watchers(watchers::Options),
    /// Turn on TLS and access control, and rotate certificates, under load
    ///
    /// No operation may fail, and every node must refuse a revoked token within 2 s.
    Tls(tls::Options),
    /// Run a cluster in containers through joins, an outage, an upgrade and a drain
    ///
    /// Needs podman, podman-compose and the output of `cargo xtask dist`.
    Containers(containers::Options),
}

impl Scenario {
    pub async fn run(&self, reports: &Path) -> Result<()> {
        match self {
            Self::Load(options) => Box::pin(load::run(options)).await,
            Self::Kills(options) => Box::pin(kills::run(options)).await,
            Self::Failover(options) => Box::pin(failover::run(options)).await,
            Self::Lasting(options) => Box::pin(lasting::run(options)).await,
            Self::Minority(options) => Box::pin(minority::run(options)).await,
            Self::Freshness(options) => Box::pin(freshness::run(options)).await,
            Self::Isolated(options) => Box::pin(isolated::run(options)).await,
            Self::Deposed(options) => Box::pin(deposed::run(options)).await,
            Self::SlowApply(options) => Box::pin(slow::run(options, reports)).await,
            Self::Moves(options) => Box::pin(moves::run(options)).await,
            Self::Growth(options) => Box::pin(growth::run(options)).await,
            Self::Replication(options) => Box::pin(replication::run(options)).await,
            Self::LeaderZones(options) => Box::pin(leader_zones::run(options)).await,
            Self::Once(options) => Box::pin(once::run(options)).await,
            Self::Cuts(options) => Box::pin(cuts::run(options)).await,
            Self::Managerless(options) => Box::pin(managerless::run(options)).await,
            Self::Dead(options) => Box::pin(dead::run(options)).await,
            Self::Power(options) => Box::pin(power::run(options)).await,
            Self::Restarts(options) => Box::pin(restarts::run(options)).await,
            Self::Refill(options) => Box::pin(refill::run(options)).await,
            Self::Expiry(options) => Box::pin(expiry::run(options)).await,
            Self::Stuck(options) => Box::pin(stuck::run(options)).await,
            Self::Flips(options) => Box::pin(flips::run(options)).await,
            Self::Upgrade(options) => Box::pin(upgrade::run(options)).await,
            Self::Watchers(options) => Box::pin(watchers::run(options)).await,
            Self::Tls(options) => Box::pin(tls::run(options)).await,
            Self::Containers(options) => Box::pin(containers::run(options)).await,
        }
    }
}
