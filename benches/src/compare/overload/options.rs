//! The command line of `overload`.

use std::path::PathBuf;

use annulus_text::units::count_in;
use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::args::program;

/// Each waiting call needs a task, so a higher load would exhaust the memory of the load generator.
const MAX_MULTIPLE: f64 = 10.0;

#[derive(Debug, Args)]
pub struct Overload {
    /// Path to a release build of `annulus`
    #[arg(long, value_name = "PATH", value_parser = program)]
    pub program: PathBuf,
    /// Phases to measure
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', default_value = "flood")]
    pub phases: Vec<Phase>,
    /// Duration of the phase `flood`, and of the closed loop that it is compared with, in seconds
    #[arg(long, value_name = "S", default_value = "60", value_parser = count_in::<u64>(1..=600))]
    pub seconds: u64,
    /// Print a missed bound on the goodput, but do not fail for it
    #[arg(long, hide = true)]
    pub allow_slow: bool,
    #[command(flatten, next_help_heading = "Phases under CPU quotas")]
    pub quota: QuotaOptions,
}

#[derive(Debug, Args)]
pub struct QuotaOptions {
    /// Operations to offer, each to a new cluster
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', default_value = "put,txn")]
    pub workloads: Vec<Call>,
    /// Cluster sizes for the phase `steps`
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "3,6", value_parser = count_in::<u16>(3..=50))]
    pub nodes: Vec<u16>,
    /// Offered load of each step, as a multiple of the capacity
    #[arg(long, value_name = "X,…", value_delimiter = ',', default_value = "1.2,2,4,0.7", value_parser = multiple)]
    pub multiples: Vec<f64>,
    /// Duration of each step, in seconds
    #[arg(long, value_name = "S", default_value = "30", value_parser = count_in::<u64>(6..=600))]
    pub step_seconds: u64,
    /// CPU quota of each server, as a percentage of one core
    #[arg(long, value_name = "N", default_value = "5", value_parser = count_in::<u64>(4..=400))]
    pub cpu_percent: u64,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Path to `etcd` [default: found on PATH]
    #[arg(long, value_name = "PATH", default_value = "etcd", hide_default_value = true)]
    pub etcd: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Phase {
    /// Three nodes on one core get five times their peak rate of puts, without retries, and must stay within bounds
    Flood,
    /// Nodes under CPU quotas get multiples of their capacity from a client that retries
    Steps,
    /// Three etcd members with the same quota get the same multiples of their capacity
    Etcd,
    /// Three nodes under CPU quotas refuse a flood of puts, which shows the CPU time of a refusal
    Refusal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Call {
    /// Overwrite a key
    Put,
    /// Write two keys atomically
    Txn,
    /// Read a key linearizably
    Get,
    /// Read 100 consecutive keys
    Scan,
}

fn multiple(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|number| (0.1..=MAX_MULTIPLE).contains(number));
    number.ok_or_else(|| format!("expected comma-separated numbers from 0.1 to {MAX_MULTIPLE}"))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Action, Cli};

    fn parse(flags: &str) -> Result<Overload, String> {
        let line = format!("annulus-bench overload --program . {flags}");
        let cli =
            Cli::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())?;
        let Action::Overload(args) = cli.action else { panic!("{:?}", cli.action) };
        Ok(args)
    }

    #[test]
    fn only_the_flood_runs_by_default() {
        assert_eq!(parse("--seconds 40 --allow-slow").unwrap().phases, [Phase::Flood]);
    }

    #[test]
    fn multiples_are_bounded() {
        assert_eq!(parse("--multiples 2,0.7").unwrap().quota.multiples, [2.0, 0.7]);
        for invalid in ["0", "11", "NaN", "two"] {
            let error = parse(&format!("--multiples {invalid}")).unwrap_err();
            assert!(error.contains("from 0.1 to 10"), "{error}");
        }
    }
}
