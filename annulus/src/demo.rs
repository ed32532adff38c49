//! `annulus demo`: a non-interactive, self-checking tour that takes at most two minutes.
//!
//! It starts a local cluster, imports local files (`files`, `transfer`) and scans them in every mode (`reading`,
//! `copy`). It then adds a node under light load, which splits a group (`moves`, `load`), kills and restarts a leader
//! (`failover`), compares all replicas (`verify`) and takes a backup. Each step prints the guarantee that it checked
//! and the result (`tour`, `report`, `text`).
//!
//! Invariants:
//! - The exit code is 0 only if the tour finished and every check passed. A check is skipped if its step ran out of
//!   time or left nothing to check. The summary names it and the reason, and the demo fails.
//! - The child processes are always stopped.
//! - After a failure, or with `--keep`, the directory with data and logs is kept and its path is printed.
//!
//! A failure exits with 1, and a usage error with 2. A tour that is stopped by a signal exits with 1, and removes its
//! directory unless `--keep` is given.

mod copy;
mod failover;
mod files;
mod load;
mod moves;
mod reading;
mod report;
mod text;
mod tour;
mod transfer;
mod verify;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::EngineKind;
use annulus_runtime::shutdown::StopSignals;
use annulus_runtime::{Env, UNOPTIMISED_NOTE};
use anyhow::{Context as _, anyhow};
use clap::Args;
use tempfile::TempDir;

use self::files::Selection;
use self::report::Report;
use self::tour::Tour;
use crate::cluster::{Hosts, Layout, LocalCluster, UsageError, Variables, report_ignored};

const NODES: u32 = 3;
/// The number of nodes that join during the demo.
const JOINING: u32 = 1;
/// The demo's limit of two minutes, minus the time that shutdown may take.
const TOUR_TIMEOUT: Duration = Duration::from_secs(108);
/// Keeps random seeds short enough to type.
const SEED_RANGE: u64 = 1_000_000;

const EXAMPLES: &str = "\
Examples:
  annulus demo
  annulus demo --from ~/photos --keep

Imports up to 5,000 files or 64 MiB, skipping files over 1 MiB.
Exits with 1 if a check fails or is skipped, for example because the machine is too slow.";

// No doc comment here: clap would use it as the help of the enclosing command.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct DemoArgs {
    /// Directory to import [default: Cargo's registry sources, or else the current directory, or else /usr/share]
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    /// Seed that selects the shard whose leader is killed [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Keep the temporary directory with data and logs
    #[arg(long)]
    keep: bool,
}

/// Runs the tour and returns the exit code.
pub async fn run(args: DemoArgs) -> u8 {
    match Box::pin(run_demo(args)).await {
        Ok(true) => 0,
        Ok(false) => 1,
        Err(error) => {
            eprintln!("annulus demo: {error:#}");
            if error.is::<UsageError>() { 2 } else { 1 }
        }
    }
}

/// Returns whether the tour finished and all checks passed.
async fn run_demo(args: DemoArgs) -> anyhow::Result<bool> {
    let mut signals = StopSignals::of_command()?;
    let env = Env::real()?;
    let began_us = env.clock.monotonic_us();
    let DemoArgs { from, seed, keep } = args;
    let seed = seed.unwrap_or_else(|| env.random.below(SEED_RANGE));
    let disk = Arc::clone(&env.disk);
    let picking = tokio::task::spawn_blocking(move || files::pick(disk.as_ref(), from));
    let picked = picking.await.context("cannot select the files to import")??;
    let dir = tempfile::Builder::new().prefix("annulus-demo-").tempdir();
    let dir = dir.context("cannot create a temporary directory; set TMPDIR")?;
    env.disk.create_private_dir(dir.path())?;
    let variables = Variables::new();
    report_ignored(&variables, "the demo chooses all settings of its nodes");
    let mut layout = Layout {
        program: std::env::current_exe().context("cannot locate the current executable")?,
        dir: dir.path().to_owned(),
        port_base: 1,
        hosts: Hosts::default(),
        nodes: NODES,
        engine: EngineKind::Fjall,
        zones: Vec::new(),
        tls: false,
        variables,
    };
    let _ports = layout.choose_ports(&env, NODES + JOINING).await?;
    layout.check()?;
    println!("Annulus demo (seed {seed}), running in {}", dir.path().display());
    if let Some(note) = UNOPTIMISED_NOTE {
        println!("{note}");
    }

    let mut cluster = LocalCluster::new(&env, layout);
    let mut report = Report::default();
    let outcome =
        Box::pin(run_tour(&env, &mut cluster, &picked, seed, &mut report, &mut signals)).await;
    let stopped = cluster.stop_all().await;
    if stopped.killed > 0 || stopped.left > 0 {
        let slow = stopped.killed + stopped.left;
        report.check("every node shuts down on SIGTERM", &[format!("{slow} nodes timed out")]);
    }
    let took_us = env.clock.monotonic_us().saturating_sub(began_us);
    report.add_summary("took", text::seconds(took_us));
    if let Some(note) = UNOPTIMISED_NOTE {
        report.add_summary("speeds", note.to_owned());
    }
    report.print_summary();
    let is_success = match outcome {
        TourEnd::Completed => report.is_success(),
        TourEnd::Failed(error) => {
            println!("\nThe demo failed: {error:#}");
            false
        }
        TourEnd::Interrupted(name) => {
            println!("\nThe demo was stopped by {name}.");
            // An interrupted demo has not failed, so there is no reason to keep its data.
            clean_up(dir, keep)?;
            return Ok(false);
        }
    };
    clean_up(dir, keep || !is_success)?;
    Ok(is_success)
}

enum TourEnd {
    Completed,
    Failed(anyhow::Error),
    /// The named signal stopped the demo.
    Interrupted(&'static str),
}

/// Runs the tour until it finishes, times out or receives a signal.
async fn run_tour(
    env: &Env,
    cluster: &mut LocalCluster,
    picked: &Selection,
    seed: u64,
    report: &mut Report,
    signals: &mut StopSignals,
) -> TourEnd {
    let limit_us = u64::try_from(TOUR_TIMEOUT.as_micros()).unwrap_or(u64::MAX);
    let end_us = env.clock.monotonic_us().saturating_add(limit_us);
    let mut tour = Tour { env, cluster, picked, seed, end_us, report };
    tokio::select! {
        outcome = tokio::time::timeout(TOUR_TIMEOUT, Box::pin(tour.run())) => match outcome {
            Ok(Ok(())) => TourEnd::Completed,
            Ok(Err(error)) => TourEnd::Failed(error),
            Err(_) => TourEnd::Failed(anyhow!("timed out after {} s", TOUR_TIMEOUT.as_secs())),
        },
        name = signals.next() => TourEnd::Interrupted(name),
    }
}

/// Removes the directory, or keeps it and prints its path.
fn clean_up(dir: TempDir, keep: bool) -> anyhow::Result<()> {
    if keep {
        println!("Data and logs are kept in {}", dir.keep().display());
        return Ok(());
    }
    dir.close().context("cannot remove the temporary directory")
}
