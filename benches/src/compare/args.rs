//! The command line.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use annulus_benches::drive::MAX_IN_FLIGHT;
use clap::{Args, Parser, Subcommand, value_parser};

/// Benchmark Annulus against baselines and other stores on this machine
#[derive(Debug, Parser)]
#[command(name = "annulus-bench", disable_help_subcommand = true)]
pub struct Cli {
    #[command(subcommand)]
    pub action: Action,
}

#[derive(Debug, Subcommand)]
pub enum Action {
    /// Measure Annulus, etcd, Redis and the baselines in turn, and print medians and ratios
    Compare(Compare),
    /// Compare full scans with paging through etcd, and measure the latency of listing 100 keys
    Scan(Scan),
    /// Send three nodes five times their peak load, and check that throughput and memory use stay within limits
    Overload(Overload),
    /// Run the server for the `echo` and `stream` baselines
    #[command(hide = true)]
    Echo { addr: SocketAddr },
}

#[derive(Debug, Args)]
pub struct Compare {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH")]
    pub program: PathBuf,
    /// Number of rounds; the table shows the median across rounds
    #[arg(long, value_name = "N", default_value = "5", value_parser = value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "S", default_value = "5", value_parser = value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Numbers of concurrent operations to measure
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "64,256,1000", value_parser = in_flight)]
    pub in_flight: Vec<usize>,
    /// Write the results of all rounds to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Path to `etcd` [default: found on PATH]
    #[arg(long, value_name = "PATH", default_value = "etcd", hide_default_value = true)]
    pub etcd: PathBuf,
    /// Path to `redis-server` [default: found on PATH]
    #[arg(long, value_name = "PATH", default_value = "redis-server", hide_default_value = true)]
    pub redis: PathBuf,
}

impl Compare {
    pub fn length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

#[derive(Debug, Args)]
pub struct Scan {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH")]
    pub program: PathBuf,
    /// Number of keys in each store
    #[arg(long, value_name = "N", default_value = "1000000", value_parser = value_parser!(u64).range(100..=5_000_000))]
    pub keys: u64,
    /// Number of rounds; the tables show the median across rounds
    #[arg(long, value_name = "N", default_value = "3", value_parser = value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Path to `etcd` [default: found on PATH]
    #[arg(long, value_name = "PATH", default_value = "etcd", hide_default_value = true)]
    pub etcd: PathBuf,
}

#[derive(Debug, Args)]
pub struct Overload {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH")]
    pub program: PathBuf,
    /// Duration of the overload, in seconds
    #[arg(long, value_name = "S", default_value = "60", value_parser = value_parser!(u64).range(1..=600))]
    pub seconds: u64,
}

fn in_flight(text: &str) -> Result<usize, String> {
    let number = text.parse::<usize>().ok().filter(|number| (1..=MAX_IN_FLIGHT).contains(number));
    number.ok_or_else(|| format!("expected comma-separated integers from 1 to {MAX_IN_FLIGHT}"))
}
