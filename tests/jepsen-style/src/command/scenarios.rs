//! The options of the scenarios.

mod start;

use std::path::PathBuf;

use annulus_types::limits::VALUE_BYTES;
use clap::builder::RangedU64ValueParser;
use clap::{Args, Subcommand, value_parser};

use super::program::{Program, binary};
use crate::scenarios::{freshness, moves};

#[derive(Debug, Subcommand)]
pub(super) enum Scenario {
    /// Measure throughput and resource usage under a closed-loop load
    Load {
        #[command(flatten)]
        program: Program,
        /// Number of nodes
        #[arg(long, value_name = "N", default_value_t = 3)]
        nodes: u16,
        /// Length of the load
        #[arg(long, value_name = "N", default_value_t = 10, value_parser = seconds())]
        seconds: u64,
        /// Concurrent clients
        #[arg(long, value_name = "N", default_value_t = 64, value_parser = positive())]
        clients: u64,
        /// Percentage of reads
        #[arg(long, value_name = "N", default_value_t = 50, value_parser = value_parser!(u64).range(..=100))]
        reads: u64,
        /// Size of a value
        #[arg(long, value_name = "N", default_value_t = 100)]
        value_bytes: usize,
    },
    /// Kill a leader, then all nodes, and check for lost writes
    ///
    /// Reports how long writes wait for a new leader.
    Kills {
        #[command(flatten)]
        program: Program,
        /// Kills of each kind
        #[arg(long, value_name = "N", default_value_t = 10)]
        times: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Kill a leader, then pause one, and check the longest wait of any key
    ///
    /// Also checks for lost writes.
    Failover {
        #[command(flatten)]
        program: Program,
        /// Faults of each kind
        #[arg(long, value_name = "N", default_value_t = 20)]
        times: u64,
        /// Operations per second of the open-loop load
        #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = positive())]
        rate: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Kill two of three nodes; later writes must be rejected and never applied
    Minority {
        #[command(flatten)]
        program: Program,
        /// Writes to attempt
        #[arg(long, value_name = "N", default_value_t = 1_000)]
        writes: u64,
    },
    /// Check that session and bounded reads are fresh and rarely rejected during faults
    Freshness {
        #[command(flatten)]
        program: Program,
        /// Reads to check
        #[arg(long, value_name = "N", default_value_t = 200_000)]
        reads: u64,
        /// Concurrent clients
        #[arg(long, value_name = "N", default_value_t = 16, value_parser = positive())]
        clients: u64,
        /// A list of kill and moves, or none
        #[arg(long, value_name = "NAME,...", default_value = "kill,moves", value_parser = faults)]
        faults: Box<[freshness::Fault]>,
        #[command(flatten)]
        seed: Seed,
    },
    /// Isolate a replica; it must serve only `any` reads, with a growing staleness bound
    Isolated {
        #[command(flatten)]
        program: Program,
    },
    /// Queue reads in the socket of a paused, replaced leader; none may be stale
    Deposed {
        #[command(flatten)]
        program: Program,
        /// Leaders to depose
        #[arg(long, value_name = "N", default_value_t = 100)]
        times: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Delay apply on leaders; leader reads and strict reads must stay linearizable
    SlowApply {
        #[command(flatten)]
        program: Program,
        /// Length of the load
        #[arg(long, value_name = "N", default_value_t = 30, value_parser = seconds())]
        seconds: u64,
        /// Longest delay of an entry
        #[arg(long, value_name = "N", default_value_t = 200)]
        apply_ms: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Resize from 3 to 4, 5 and 3 nodes under load, or kill processes while replicas move
    ///
    /// Checks for lost or duplicate writes and for exact quotas, and reports the cost.
    Moves {
        #[command(flatten)]
        program: Program,
        /// Number of keys
        #[arg(long, value_name = "N", default_value_t = 100_000)]
        keys: u64,
        /// Size of a value
        #[arg(long, value_name = "N", default_value_t = 100)]
        value_bytes: usize,
        /// Concurrent clients
        #[arg(long, value_name = "N", default_value_t = 16, value_parser = positive())]
        clients: u64,
        /// A list of leaving, joining, group-leader and manager-leader, or all, or none
        #[arg(long, value_name = "NAME,...", default_value = "none", value_parser = victims)]
        kills: Box<[moves::Kill]>,
        /// Kills of each kind
        #[arg(long, value_name = "N", default_value_t = 10)]
        times: u64,
        /// Raft groups per node
        #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u32).range(1..))]
        lanes: u32,
        #[command(flatten)]
        seed: Seed,
    },
    /// Add and drain nodes under load; no request may fail, and each step must end balanced
    ///
    /// Also checks for lost or duplicate writes, and reports the write pause around splits.
    Growth {
        #[command(flatten)]
        program: Program,
        /// The initial number of nodes, and the number after each step
        #[arg(long, value_name = "N,...", default_value = "1,3,6,9,3", value_delimiter = ',')]
        steps: Vec<u16>,
        /// Number of keys
        #[arg(long, value_name = "N", default_value_t = 10_000)]
        keys: u64,
        /// Concurrent clients
        #[arg(long, value_name = "N", default_value_t = 8, value_parser = positive())]
        clients: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Drop one reply in three; increments must apply exactly once
    ///
    /// The run includes a replica replacement, a kill and a leader change.
    Once {
        #[command(flatten)]
        program: Program,
        /// Number of increments
        #[arg(long, value_name = "N", default_value_t = 10_000)]
        increments: u64,
        /// Concurrent clients
        #[arg(long, value_name = "N", default_value_t = 8, value_parser = positive())]
        clients: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Cut connections mid-message; increments through one client must apply exactly once
    Cuts {
        #[command(flatten)]
        program: Program,
        /// Number of increments
        #[arg(long, value_name = "N", default_value_t = 10_000)]
        increments: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Kill all managers under load, then kill and restart all storage nodes
    Managerless {
        #[command(flatten)]
        program: Program,
        /// Length of the load
        #[arg(long, value_name = "N", default_value_t = 60, value_parser = seconds())]
        seconds: u64,
        /// Concurrent clients
        #[arg(long, value_name = "N", default_value_t = 16, value_parser = positive())]
        clients: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Kill a node until it is replaced, then bring it back with an empty and its old disk
    Dead {
        #[command(flatten)]
        program: Program,
        #[command(flatten)]
        seed: Seed,
    },
    /// Kill all nodes or simulate power loss while logs are purged; no write may be lost
    Power {
        #[command(flatten)]
        program: Program,
        /// Kills of all nodes
        #[arg(long, value_name = "N", default_value_t = 200)]
        kills: u64,
        /// Simulated power cuts
        #[arg(long, value_name = "N", default_value_t = 100)]
        cuts: u64,
        /// Storage engine of the nodes
        #[arg(long, value_name = "NAME", default_value = "fjall")]
        engine: String,
        #[command(flatten)]
        seed: Seed,
    },
    /// Restart nodes under full write load; check response time, memory and log size
    Restarts {
        #[command(flatten)]
        program: Program,
        /// Number of puts
        #[arg(long, value_name = "N", default_value_t = 86_000, value_parser = positive())]
        puts: u64,
        #[command(flatten)]
        volume: VolumeArgs,
        /// Number of kills
        #[arg(long, value_name = "N", default_value_t = 6)]
        kills: u64,
        /// Size of a log segment
        #[arg(long, value_name = "N", default_value_t = 16, value_parser = positive())]
        segment_mib: u64,
        /// Storage engine of the nodes
        #[arg(long, value_name = "NAME", default_value = "fjall")]
        engine: String,
    },
    /// Keep a node down until it is behind the purged logs, and measure its catch-up
    Refill {
        #[command(flatten)]
        program: Program,
        /// Number of puts
        #[arg(long, value_name = "N", default_value_t = 21_600, value_parser = positive())]
        puts: u64,
        #[command(flatten)]
        volume: VolumeArgs,
        /// Operations per second during the catch-up
        #[arg(long, value_name = "N", default_value_t = 500, value_parser = positive())]
        rate: u64,
        /// Put the data of that node in this directory, such as one on another disk
        #[arg(long, value_name = "DIR")]
        away_dir: Option<PathBuf>,
    },
    /// Expire all keys together; check the latency of other requests and the disk space
    Expiry {
        #[command(flatten)]
        program: Program,
        /// Number of keys
        #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = positive())]
        keys: u64,
        /// Time until the keys expire
        #[arg(long, value_name = "N", default_value_t = 60, value_parser = positive())]
        seconds: u64,
        /// Other requests per second
        #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = positive())]
        rate: u64,
    },
    /// Make engine writes hang, then fail
    ///
    /// A hang must not cause an election. After a failure the node must exit, and serve again after a restart.
    Stuck {
        #[command(flatten)]
        program: Program,
        /// Number of rounds
        #[arg(long, value_name = "N", default_value_t = 5)]
        times: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Flip bits in the files of a stopped node; it must return no wrong data and be repaired
    Flips {
        #[command(flatten)]
        program: Program,
        /// Bits to flip, 20 per restart
        #[arg(long, value_name = "N", default_value_t = 1_000)]
        flips: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Upgrade nodes one by one under load, then grow to 9 nodes; no operation may fail
    ///
    /// The old kvctl reads and writes throughout.
    Upgrade {
        /// The older annulus binary
        #[arg(long, value_name = "PATH", value_parser = binary)]
        from: PathBuf,
        #[command(flatten)]
        program: Program,
        /// Concurrent clients
        #[arg(long, value_name = "N", default_value_t = 8, value_parser = positive())]
        clients: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Check that every watcher receives each write once, through restarts and joins
    Watchers {
        #[command(flatten)]
        program: Program,
        /// Number of watchers
        #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = positive())]
        watchers: u64,
        /// Leadership transfers
        #[arg(long, value_name = "N", default_value_t = 10)]
        leader_changes: u64,
        /// Kills with a restart
        #[arg(long, value_name = "N", default_value_t = 3)]
        restarts: u64,
        /// Nodes to add
        #[arg(long, value_name = "N", default_value_t = 1)]
        joins: u64,
        /// Writes per second
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u64).range(1..=1_000))]
        rate: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Turn on TLS and access control, and rotate certificates, under load
    ///
    /// No operation may fail, and every node must refuse a revoked token within 2 s.
    Tls {
        #[command(flatten)]
        program: Program,
        /// Concurrent clients
        #[arg(long, value_name = "N", default_value_t = 8, value_parser = positive())]
        clients: u64,
        #[command(flatten)]
        seed: Seed,
    },
    /// Run a cluster in containers through joins, an outage, an upgrade and a drain
    ///
    /// Needs podman, podman-compose and the output of `cargo xtask dist`.
    Containers {
        /// The older annulus binary
        #[arg(long, value_name = "PATH", value_parser = binary)]
        from: PathBuf,
        /// Build context of the image
        #[arg(long, value_name = "DIR", default_value = "target/image")]
        context: PathBuf,
        /// Directory of the deployment files
        #[arg(long, value_name = "DIR", default_value = "deploy")]
        deploy: PathBuf,
        #[command(flatten)]
        seed: Seed,
    },
}

#[derive(Clone, Copy, Debug, Args)]
#[command(about = None, long_about = None)]
pub(super) struct Seed {
    /// Seed for keys, operations and fault targets
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
}

#[derive(Clone, Copy, Debug, Args)]
#[command(about = None, long_about = None)]
pub(super) struct VolumeArgs {
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 5_000, value_parser = positive())]
    keys: u64,
    /// Size of a value
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=VALUE_BYTES as u64))]
    value_bytes: u64,
    /// Concurrent clients
    #[arg(long, value_name = "N", default_value_t = 12, value_parser = positive())]
    clients: u64,
}

fn positive() -> RangedU64ValueParser {
    value_parser!(u64).range(1..=u64::from(u32::MAX))
}

fn seconds() -> RangedU64ValueParser {
    value_parser!(u64).range(..=u64::from(u32::MAX))
}

fn faults(list: &str) -> Result<Box<[freshness::Fault]>, &'static str> {
    freshness::Fault::list(list).map(Box::from).ok_or("expected a list of kill and moves, or none")
}

fn victims(list: &str) -> Result<Box<[moves::Kill]>, &'static str> {
    let expected =
        "expected a list of leaving, joining, group-leader and manager-leader, or all, or none";
    moves::Kill::parse(list).map(Box::from).ok_or(expected)
}
