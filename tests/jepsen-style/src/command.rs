//! The harness's command line.
//!
//! `run` and `campaign` check workloads and write a report (`command/workloads.rs`). All other commands are scenarios,
//! which test one situation and print measurements (`scenarios.rs`).

#[cfg(test)]
mod tests;
mod workloads;

use std::path::Path;

use anyhow::{Result, bail, ensure};
use clap::{CommandFactory as _, Parser, Subcommand};

use self::workloads::{Preset, RunArgs};
use crate::run::{Interrupts, Options};
use crate::scenarios::{MissedBound, Scenario};

const EXAMPLES: &str = "\
Examples:
  annulus-harness campaign
      Start a local cluster, and run every workload under every kind of fault
  annulus-harness run --workload bank,lock --nemesis kill,partition --seconds 30
      Choose the workloads and the faults
  annulus-harness run --endpoints db-1:7400,db-2:7400,db-3:7400 --minutes 10
      Check your own cluster while you inject the faults

Exit codes: 0 if every check passed, 1 if not, 2 for invalid arguments.";

/// Test the guarantees of Annulus under faults
///
/// `campaign` and `run` check recorded client histories and write an HTML report. Every other command starts its own
/// cluster, tests one situation and prints measurements.
#[derive(Debug, Parser)]
#[command(name = "annulus-harness", version, after_help = EXAMPLES, args_override_self = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Print a scenario's missed timing bound, but do not fail for it
    #[arg(long, global = true, hide = true)]
    allow_slow: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run every workload under every kind of fault, and write a report
    #[command(after_help = workloads::HELP)]
    Campaign(RunArgs),
    /// Run chosen workloads under chosen faults or against your own cluster, and write a report
    #[command(alias = "registers", after_help = workloads::HELP)]
    Run(RunArgs),
    #[command(flatten)]
    Scenario(Scenario),
}

/// Describes every command and flag.
pub fn definition() -> clap::Command {
    Cli::command()
}

fn parse(arguments: &[String]) -> Result<Cli, clap::Error> {
    let words = ["annulus-harness"].into_iter().chain(arguments.iter().map(String::as_str));
    Cli::try_parse_from(words)
}

/// Parses a `run` or `campaign` command. `reports` is the default of `--out`.
pub fn run_options(arguments: &[String], reports: &Path) -> Result<Options> {
    match parse(arguments)?.command {
        Command::Campaign(args) => args.into_options(Preset::Campaign, reports),
        Command::Run(args) => args.into_options(Preset::Run, reports),
        Command::Scenario(_) => bail!("expected the command run or campaign"),
    }
}

/// Decides whether a scenario has passed. `allow_slow` excuses a missed timing bound, and nothing else.
fn judge(outcome: Result<()>, allow_slow: bool) -> Result<()> {
    match outcome {
        Err(error) if allow_slow && error.is::<MissedBound>() => {
            println!("{error}");
            Ok(())
        }
        outcome => outcome,
    }
}

/// Runs one command. Fails on an error during the run, on a failed check, or with a [`clap::Error`] for its usage.
pub fn run(arguments: &[String], reports: &Path) -> Result<()> {
    let runtime =
        annulus_runtime::threads::build_runtime(&mut tokio::runtime::Builder::new_multi_thread())?;
    let Cli { command, allow_slow } = parse(arguments)?;
    if let Some(note) = annulus_runtime::UNOPTIMISED_NOTE {
        eprintln!("{note}");
    }
    if let Command::Scenario(scenario) = command {
        return judge(runtime.block_on(scenario.run(reports)), allow_slow);
    }
    let options = run_options(arguments, reports)?;
    runtime.block_on(Box::pin(async {
        let report = crate::run::run(&options, &mut Interrupts::from_signals()?).await?;
        println!("{report}");
        ensure!(report.has_passed(), "{}", report.headline());
        Ok(())
    }))
}
