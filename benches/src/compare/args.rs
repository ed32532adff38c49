//! The command line.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use annulus_load::Workload;
use annulus_load::drive::MAX_IN_FLIGHT;
use annulus_load::space::{MAX_VALUE_BYTES, MIN_VALUE_BYTES};
use annulus_text::units::{ByteSize, SizeError, count_in, parse_duration};
use clap::{Args, Parser, Subcommand};

use crate::overload::Overload;
use crate::round::{Subject, VALUE_BYTES};
use crate::scale::Scale;

/// The load generator needs 24 bytes of memory per key and store to validate reads.
pub const MAX_KEYS: u64 = 100_000_000;
const DEFAULT_KEYS: u64 = 10_000;
/// Under a memory limit, the values are by default this many times as large as the limit.
const DATA_PER_LIMIT: u64 = 5;
const LIMITED_VALUE_BYTES: usize = 1_024;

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
    Compare(Box<Compare>),
    /// Compare full scans with paging through etcd, and measure the latency of listing 100 keys
    Scan(Scan),
    /// Compare the event rate and latency of many watchers with etcd's
    Watch(Watch),
    /// Compare transfers between accounts in different shards with etcd's guarded transactions
    Transfer(Transfer),
    /// Measure the CPU time of many live leases, and how soon the keys of dead owners disappear
    Leases(Leases),
    /// Compare the time of a lock handover with 10 and 1,000 waiters
    Handover(Handover),
    /// Compare zipfian reads and 1 % writes with and without the near cache
    Cache(Cache),
    /// Compare pipelined throughput with and without TLS and access control
    Tls(Tls),
    /// Offer clusters more than their capacity, and measure how much of it they keep
    Overload(Overload),
    /// Measure how throughput grows with nodes of equal CPU quota, and what a dead node or a join leaves of it
    Scale(Scale),
    /// Run the server for the `echo` and `stream` baselines
    #[command(hide = true)]
    Echo {
        addr: SocketAddr,
        #[arg(default_value_t = VALUE_BYTES, value_parser = value_bytes)]
        value_bytes: usize,
    },
}

#[derive(Debug, Args)]
pub struct Compare {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH", value_parser = program)]
    pub program: PathBuf,
    /// Path to a second build of `annulus`, which is measured as the system `annulus-old`
    #[arg(long, value_name = "PATH", value_parser = program)]
    pub old: Option<PathBuf>,
    /// Limit each server's memory, including its page cache, with a cgroup, as in 256MiB
    #[arg(long, value_name = "SIZE", value_parser = memory_limit)]
    pub memory_limit: Option<ByteSize>,
    /// Model a slow volume: after the preload, delay each table read and each read of `disk`, as in 1ms
    #[arg(long, value_name = "DURATION", value_parser = read_delay)]
    pub read_delay: Option<Duration>,
    /// Number of rounds; the table shows the median across rounds
    #[arg(long, value_name = "N", default_value = "5", value_parser = count_in::<u32>(1..=100))]
    pub rounds: u32,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "S", default_value = "5", value_parser = count_in::<u64>(1..=600))]
    seconds: u64,
    /// Numbers of concurrent operations to measure
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "64,256,1000", value_parser = in_flight)]
    pub in_flight: Vec<usize>,
    /// Number of keys to preload; with several numbers, the stores grow and all rounds run at each
    /// [default: 10000, or values of five times --memory-limit]
    #[arg(long, value_name = "N,…", value_delimiter = ',')]
    #[arg(value_parser = count_in(1..=MAX_KEYS))]
    keys: Vec<u64>,
    /// Size of each value [default: 100, or 1024 with --memory-limit]
    #[arg(long, value_name = "N", value_parser = value_bytes)]
    value_bytes: Option<usize>,
    /// Systems to measure [default: all that are installed; `disk` only with --memory-limit or --read-delay]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub systems: Vec<Subject>,
    /// Operations to measure: put, get or both
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', default_value = "put,get", value_parser = workload)]
    pub workloads: Vec<Workload>,
    /// Duration of the measurement of each store's idle CPU time, in seconds
    #[arg(long, value_name = "S", default_value = "2", value_parser = count_in::<u64>(1..=600))]
    idle_seconds: u64,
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

    pub fn idle(&self) -> Duration {
        Duration::from_secs(self.idle_seconds)
    }

    /// The numbers of keys in ascending order, because a store only grows.
    pub fn key_counts(&self) -> BTreeSet<u64> {
        if !self.keys.is_empty() {
            return self.keys.iter().copied().collect();
        }
        let Some(limit) = self.memory_limit else { return [DEFAULT_KEYS].into() };
        [limit.0.saturating_mul(DATA_PER_LIMIT).div_ceil(self.value_bytes() as u64)].into()
    }

    pub fn value_bytes(&self) -> usize {
        let default = if self.memory_limit.is_some() { LIMITED_VALUE_BYTES } else { VALUE_BYTES };
        self.value_bytes.unwrap_or(default)
    }

    pub fn is_beyond_memory(&self) -> bool {
        self.memory_limit.is_some() || self.read_delay.is_some()
    }

    pub fn includes(&self, subject: Subject) -> bool {
        let is_implied = match subject {
            Subject::AnnulusOld => self.old.is_some(),
            Subject::Disk => self.systems.is_empty() && self.is_beyond_memory(),
            _ => self.systems.is_empty(),
        };
        is_implied || self.systems.contains(&subject)
    }

    /// Whether this row was chosen and exists. Each baseline has only one workload.
    pub fn measures(&self, subject: Subject, workload: Workload) -> bool {
        let exists = match subject {
            Subject::Echo | Subject::Stream | Subject::Disk => workload == Workload::Get,
            Subject::Sync => workload == Workload::Put,
            _ => true,
        };
        exists && self.includes(subject) && self.workloads.contains(&workload)
    }
}

#[derive(Debug, Args)]
pub struct Scan {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH")]
    pub program: PathBuf,
    /// Number of keys in each store
    #[arg(long, value_name = "N", default_value = "1000000", value_parser = count_in::<u64>(100..=5_000_000))]
    pub keys: u64,
    /// Number of rounds; the tables show the median across rounds
    #[arg(long, value_name = "N", default_value = "3", value_parser = count_in::<u32>(1..=100))]
    pub rounds: u32,
    /// Path to `etcd` [default: found on PATH]
    #[arg(long, value_name = "PATH", default_value = "etcd", hide_default_value = true)]
    pub etcd: PathBuf,
}

#[derive(Debug, Args)]
pub struct Watch {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH", value_parser = program)]
    pub program: PathBuf,
    /// Number of watchers
    #[arg(long, value_name = "N", default_value = "1000", value_parser = count_in::<u32>(1..=10_000))]
    pub watchers: u32,
    /// Number of writes in the burst that measures the event rate
    #[arg(long, value_name = "N", default_value = "2000", value_parser = count_in::<u32>(1..=1_000_000))]
    pub burst: u32,
    /// Writes per second while the latency is measured
    #[arg(long, value_name = "N", default_value = "50", value_parser = count_in::<u32>(1..=10_000))]
    pub rate: u32,
    /// Duration of each latency measurement, in seconds
    #[arg(long, value_name = "S", default_value = "5", value_parser = count_in::<u32>(1..=600))]
    pub seconds: u32,
    /// Number of rounds; the table shows the median across rounds
    #[arg(long, value_name = "N", default_value = "5", value_parser = count_in::<u32>(1..=100))]
    pub rounds: u32,
    /// Path to `etcd` [default: found on PATH]
    #[arg(long, value_name = "PATH", default_value = "etcd", hide_default_value = true)]
    pub etcd: PathBuf,
}

#[derive(Debug, Args)]
pub struct Transfer {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH", value_parser = program)]
    pub program: PathBuf,
    /// Number of accounts; fewer accounts cause more conflicts
    #[arg(long, value_name = "N", default_value = "10000", value_parser = count_in::<u64>(2..=1_000_000))]
    pub accounts: u64,
    /// Number of clients, each with one transfer in flight
    #[arg(long, value_name = "N", default_value = "256", value_parser = in_flight)]
    pub in_flight: usize,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "S", default_value = "5", value_parser = count_in::<u64>(1..=600))]
    pub seconds: u64,
    /// Number of rounds; the table shows the median across rounds
    #[arg(long, value_name = "N", default_value = "5", value_parser = count_in::<u32>(1..=100))]
    pub rounds: u32,
    /// Path to `etcd` [default: found on PATH]
    #[arg(long, value_name = "PATH", default_value = "etcd", hide_default_value = true)]
    pub etcd: PathBuf,
}

#[derive(Debug, Args)]
pub struct Leases {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH", value_parser = program)]
    pub program: PathBuf,
    /// Number of leases, each with one key
    #[arg(long, value_name = "N", default_value = "50000", value_parser = count_in::<u64>(1..=500_000))]
    pub leases: u64,
    /// TTL of each lease, in seconds
    #[arg(long, value_name = "S", default_value = "30", value_parser = count_in::<u64>(1..=600))]
    pub ttl_seconds: u64,
    /// Duration of the CPU measurement, in seconds; each lease causes about one write a minute
    #[arg(long, value_name = "S", default_value = "90", value_parser = count_in::<u64>(1..=600))]
    pub seconds: u64,
}

#[derive(Debug, Args)]
pub struct Handover {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH", value_parser = program)]
    pub program: PathBuf,
}

#[derive(Debug, Args)]
pub struct Cache {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH", value_parser = program)]
    pub program: PathBuf,
    /// Numbers of concurrent operations to measure
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "1,64,1000", value_parser = in_flight)]
    pub in_flight: Vec<usize>,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "S", default_value = "3", value_parser = count_in::<u64>(1..=600))]
    pub seconds: u64,
    /// Number of rounds; the table shows the median across rounds
    #[arg(long, value_name = "N", default_value = "3", value_parser = count_in::<u32>(1..=100))]
    pub rounds: u32,
}

#[derive(Debug, Args)]
pub struct Tls {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH", value_parser = program)]
    pub program: PathBuf,
    /// Number of concurrent operations
    #[arg(long, value_name = "N", default_value = "1000", value_parser = in_flight)]
    pub in_flight: usize,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "S", default_value = "5", value_parser = count_in::<u64>(1..=600))]
    pub seconds: u64,
    /// Number of rounds; the table shows the median across rounds
    #[arg(long, value_name = "N", default_value = "5", value_parser = count_in::<u32>(1..=100))]
    pub rounds: u32,
}

pub fn program(text: &str) -> std::io::Result<PathBuf> {
    std::path::Path::new(text).canonicalize()
}

fn memory_limit(text: &str) -> Result<ByteSize, String> {
    let limit: ByteSize = text.parse().map_err(|error: SizeError| error.to_string())?;
    if limit.0 < 16 << 20 { Err("must be at least 16MiB".to_owned()) } else { Ok(limit) }
}

fn read_delay(text: &str) -> Result<Duration, String> {
    let delay = parse_duration(text)?;
    if delay > Duration::from_secs(1) { Err("must be at most 1s".to_owned()) } else { Ok(delay) }
}

fn in_flight(text: &str) -> Result<usize, String> {
    let number = count_in(1..=MAX_IN_FLIGHT)(text).ok();
    number.ok_or_else(|| format!("expected comma-separated integers from 1 to {MAX_IN_FLIGHT}"))
}

fn value_bytes(text: &str) -> Result<usize, String> {
    let size = ByteSize::parse_or_bytes(text).map_err(|error| error.to_string())?;
    count_in(MIN_VALUE_BYTES..=MAX_VALUE_BYTES)(&size.0.to_string())
}

fn workload(text: &str) -> Result<Workload, &'static str> {
    match text {
        "put" => Ok(Workload::Put),
        "get" => Ok(Workload::Get),
        _ => Err("expected put, get or put,get"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &str) -> Result<Compare, String> {
        let line = format!("annulus-bench compare --program . {flags}");
        match Cli::try_parse_from(line.split_whitespace())
            .map_err(|error| error.to_string())?
            .action
        {
            Action::Compare(args) => Ok(*args),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_choose_rows_and_sizes() {
        let all = parse("").unwrap();
        assert_eq!((all.key_counts(), all.value_bytes()), ([10_000].into(), 100));
        assert!(all.measures(Subject::RedisPipelined, Workload::Get));
        assert!(!all.measures(Subject::Sync, Workload::Get));

        let limited = parse("--memory-limit 256MiB").unwrap();
        assert_eq!((limited.key_counts(), limited.value_bytes()), ([1_310_720].into(), 1_024));
        assert!(limited.measures(Subject::Disk, Workload::Get));

        let typed = parse("--keys 1_000,2_000 --value-bytes 4KiB").unwrap();
        assert_eq!((typed.key_counts(), typed.value_bytes()), ([1_000, 2_000].into(), 4_096));

        let some = parse("--systems annulus-unary,etcd --workloads put --keys 30,10,30").unwrap();
        assert_eq!(Vec::from_iter(some.key_counts()), [10, 30]);
        assert!(some.measures(Subject::AnnulusUnary, Workload::Put));
        assert!(!some.measures(Subject::Annulus, Workload::Put));
        assert!(!some.measures(Subject::Etcd, Workload::Get));
    }

    #[test]
    fn invalid_values_are_rejected_with_the_valid_ones() {
        for (flags, valid) in [
            ("--keys 5,0", "1..=100000000"),
            ("--value-bytes 19", "20..=1048576"),
            ("--memory-limit 0B", "at least 16MiB"),
            ("--read-delay 1m", "at most 1s"),
            ("--systems mysql", "redis-pipelined"),
            ("--workloads scan", "put, get"),
        ] {
            let error = parse(flags).unwrap_err();
            assert!(error.contains(valid), "{error}");
        }
    }
}
