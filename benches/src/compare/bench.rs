//! Runs the comparison in rounds. Each round measures every system, one at a time, so that noise on the machine affects
//! all of them alike. The stores are preloaded once per number of keys, and are idle between their turns.

use std::path::Path;

use annulus_runtime::Env;
use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use crate::args::Compare;
use crate::host::{Host, check_space, version_of};
use crate::round::{Round, Sample};
use crate::store::{Store, System};
use crate::usage::Usage;
use crate::{baselines, etcd, redis, table};

#[derive(Debug, Serialize)]
pub struct Results {
    pub host: Host,
    /// Other stores with their versions.
    pub peers: Vec<String>,
    /// Stores that are not installed, with installation hints.
    pub missing: Vec<String>,
    pub value_bytes: usize,
    pub samples: Vec<Sample>,
    pub usage: Vec<Usage>,
}

/// Measures the chosen systems, prints the table and writes the JSON file.
///
/// Fails if a system does not start, exits or returns a wrong result. Earlier measurements are still printed.
pub async fn compare(args: &Compare) -> Result<()> {
    let program = args.program.canonicalize();
    let program = program.with_context(|| format!("cannot find {}", args.program.display()))?;
    let mut results = Results {
        host: Host::read(),
        peers: Vec::new(),
        missing: Vec::new(),
        value_bytes: args.value_bytes,
        samples: Vec::new(),
        usage: Vec::new(),
    };
    let systems = find_systems(args, &mut results).await?;
    ensure!(
        !systems.is_empty() || baselines::any_chosen(args),
        "nothing to measure: echo and stream need `--workloads get`, and sync needs `--workloads put`"
    );
    let most_keys = args.key_counts().last().copied().unwrap_or_default();
    // Every store keeps at least two copies of each value.
    check_space(most_keys * args.value_bytes as u64 * 2 * systems.len() as u64)?;
    for line in &results.missing {
        eprintln!("{line}");
    }
    let outcome = tokio::select! {
        outcome = Box::pin(run(args, &program, &systems, &mut results)) => outcome,
        name = interrupted() => Err(anyhow::anyhow!("{name}: the results are incomplete")),
    };
    if !results.samples.is_empty() {
        println!("{}", table::show(&results));
        if let Some(path) = &args.json {
            write_json(path, &results)?;
        }
    }
    let wrong = results.samples.iter().filter(|sample| sample.report.violations > 0).count();
    outcome?;
    ensure!(wrong == 0, "{wrong} measurements had incorrect reads, see above");
    Ok(())
}

/// Returns the stores that were chosen and are installed. Fails if one that `--systems` names is not installed.
async fn find_systems(args: &Compare, results: &mut Results) -> Result<Vec<System>> {
    let mut systems = Vec::from_iter(System::Annulus.first_subject(args).map(|_| System::Annulus));
    for (system, path, remedy) in [
        (System::Etcd, &args.etcd, etcd::INSTALL_HINT),
        (System::Redis, &args.redis, redis::INSTALL_HINT),
    ] {
        if system.first_subject(args).is_none() {
            continue;
        }
        if let Some(version) = version_of(path).await {
            results.peers.push(format!("{} {version}", system.name()));
            systems.push(system);
        } else {
            let missing = format!("{}: not found; {remedy}", system.name());
            ensure!(args.systems.is_empty(), missing);
            results.missing.push(missing);
        }
    }
    Ok(systems)
}

async fn run(
    args: &Compare,
    program: &Path,
    systems: &[System],
    results: &mut Results,
) -> Result<()> {
    let env = Env::real()?;
    let starts = systems.iter().map(|system| async {
        Box::pin(Store::start(&env, *system, args, program)).await.context(system.name())
    });
    let mut stores = futures_util::future::try_join_all(starts).await?;
    for keys in args.key_counts() {
        for store in &mut stores {
            let grown = Box::pin(store.grow(&env, keys)).await;
            grown.inspect_err(|_| store.keep_dir())?;
        }
        for number in 1..=args.rounds {
            let samples = &mut results.samples;
            let mut round = Round { env: env.clone(), args, number, keys, samples };
            Box::pin(baselines::run(&mut round)).await.context("baselines")?;
            for store in &mut stores {
                let measured = store.measure(&mut round).await.context(store.system.name());
                measured.inspect_err(|_| store.keep_dir())?;
            }
            // Vary the order, because the previous system's writes may still be flushing to disk.
            if !stores.is_empty() {
                stores.rotate_left(1);
            }
        }
        for store in &mut stores {
            let Some(subject) = store.system.first_subject(args) else { continue };
            let usage = store.usage(&env, subject, args).await.context(store.system.name());
            results.usage.push(usage.inspect_err(|_| store.keep_dir())?);
        }
    }
    Ok(())
}

/// Waits for a termination signal, and returns a description of it.
pub async fn interrupted() -> &'static str {
    let (Ok(mut interrupt), Ok(mut terminate), Ok(mut hangup)) = (
        signal(SignalKind::interrupt()),
        signal(SignalKind::terminate()),
        signal(SignalKind::hangup()),
    ) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => "interrupted",
        _ = terminate.recv() => "terminated",
        _ = hangup.recv() => "terminal closed",
    }
}

#[expect(clippy::disallowed_methods, reason = "benchmark output, not product data")]
fn write_json(path: &Path, results: &Results) -> Result<()> {
    let text = serde_json::to_vec_pretty(results)?;
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
