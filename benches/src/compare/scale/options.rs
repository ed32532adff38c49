//! The command line of `scale`, and the clusters that it selects.

use std::path::PathBuf;

use annulus_text::units::count_in;
use clap::{Args, ValueEnum};
use serde::Serialize;

use super::NODES_BEFORE_JOIN;
use crate::args::program;

/// A short period keeps the pauses of a throttled node far below the Raft timeouts.
pub const PERIOD_US: u64 = 25_000;

#[derive(Debug, Args)]
pub struct Scale {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH", value_parser = program)]
    pub program: PathBuf,
    /// Phases to measure
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', default_value = "healthy,dead,etcd")]
    pub phases: Vec<Phase>,
    /// Operations to measure; the joins always use puts
    #[arg(
        long,
        value_name = "NAME,…",
        value_delimiter = ',',
        default_value = "put,cp-get,ap-get,txn"
    )]
    pub workloads: Vec<Call>,
    /// Cluster sizes for the phases `healthy` and `dead`
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "3,6,12", value_parser = count_in::<u16>(3..=50))]
    nodes: Vec<u16>,
    /// Cluster sizes for the phase `etcd`
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "3,5", value_parser = count_in::<u16>(1..=9))]
    members: Vec<u16>,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "S", default_value = "30", value_parser = count_in::<u64>(1..=600))]
    pub seconds: u64,
    /// Number of rounds, each with new clusters
    #[arg(long, value_name = "N", default_value = "1", value_parser = count_in::<u32>(1..=100))]
    pub rounds: u32,
    /// CPU quota of each server, as a percentage of one core
    #[arg(long, value_name = "N", default_value = "8", value_parser = count_in::<u64>(4..=400))]
    pub cpu_percent: u64,
    /// Concurrent operations per server; transactions use a sixteenth of them
    #[arg(long, value_name = "N", default_value = "256", value_parser = count_in::<usize>(16..=1_024))]
    pub in_flight: usize,
    /// Number of keys, except in the joins
    #[arg(long, value_name = "N", default_value = "10000", value_parser = count_in::<u64>(1..=10_000_000))]
    pub keys: u64,
    /// Number of keys in the joins
    #[arg(long, value_name = "N", default_value = "200000", value_parser = count_in::<u64>(1..=10_000_000))]
    pub join_keys: u64,
    /// Load of the phase `paced-join`, as a percentage of the capacity before it; above 100, calls may fail
    #[arg(long, value_name = "N", default_value = "70", value_parser = count_in::<u64>(1..=400))]
    pub paced_percent: u64,
    /// Fail if a join takes longer than this, in seconds
    #[arg(long, value_name = "S", default_value = "600", value_parser = count_in::<u64>(1..=7_200))]
    pub join_timeout: u64,
    /// Write the results of all rounds to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Path to `etcd` [default: found on PATH]
    #[arg(long, value_name = "PATH", default_value = "etcd", hide_default_value = true)]
    pub etcd: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Phase {
    /// All nodes are up
    Healthy,
    /// One node is dead, and its replicas are not replaced
    Dead,
    /// A saturated cluster grows from three to six nodes
    Join,
    /// A cluster grows from three to six nodes at a fixed load, and no call may fail unless that exceeds its capacity
    PacedJoin,
    /// A healthy etcd cluster has the same quota per member
    Etcd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Call {
    /// Overwrite a key
    Put,
    /// Read a key linearizably
    CpGet,
    /// Read a key from any replica
    ApGet,
    /// Write two keys atomically
    Txn,
}

/// The CPU time per period that amounts to this percentage of a core.
pub fn quota_us(cpu_percent: u64) -> u64 {
    PERIOD_US * cpu_percent / 100
}

impl Scale {
    /// The clusters of one round, each with its first phase and initial size. `healthy` and `dead` share a cluster.
    pub fn clusters(&self) -> Vec<(Phase, u16)> {
        let mut clusters = Vec::new();
        for (phases, sizes) in [
            (&[Phase::Healthy, Phase::Dead][..], &self.nodes[..]),
            (&[Phase::Etcd], &self.members),
            (&[Phase::Join], &[NODES_BEFORE_JOIN]),
            (&[Phase::PacedJoin], &[NODES_BEFORE_JOIN]),
        ] {
            if let Some(phase) = phases.iter().find(|phase| self.phases.contains(phase)) {
                clusters.extend(sizes.iter().map(|size| (*phase, *size)));
            }
        }
        clusters
    }
}

#[cfg(test)]
pub mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Action, Cli};

    pub fn parse(flags: &str) -> Result<Scale, String> {
        let line = format!("annulus-bench scale --program . {flags}");
        let cli =
            Cli::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())?;
        let Action::Scale(args) = cli.action else { panic!("{:?}", cli.action) };
        Ok(args)
    }

    #[test]
    fn flags_choose_clusters_and_workloads() {
        use Phase::{Dead, Etcd, Healthy, Join, PacedJoin};
        let all = parse("--phases healthy,dead,join,paced-join,etcd").unwrap();
        assert_eq!(quota_us(all.cpu_percent), 2_000);
        assert_eq!(
            all.clusters(),
            [
                (Healthy, 3),
                (Healthy, 6),
                (Healthy, 12),
                (Etcd, 3),
                (Etcd, 5),
                (Join, 3),
                (PacedJoin, 3)
            ]
        );

        let some = parse("--phases paced-join,dead --nodes 6 --workloads cp-get").unwrap();
        assert_eq!(some.clusters(), [(Dead, 6), (PacedJoin, 3)]);
        assert_eq!(some.workloads, [Call::CpGet]);
    }

    #[test]
    fn invalid_values_are_rejected_with_the_valid_ones() {
        for (flags, valid) in [
            ("--nodes 3,2", "3..=50"),
            ("--cpu-percent 3", "4..=400"),
            ("--phases drain", "paced-join"),
            ("--workloads get", "cp-get"),
        ] {
            let error = parse(flags).unwrap_err();
            assert!(error.contains(valid), "{error}");
        }
    }
}
