//! Runs the comparison in rounds. Each round measures every system, one at a time, so that noise on the machine affects
//! all of them alike. The stores are preloaded once per number of keys, and are idle between their turns.

use std::path::Path;
use std::sync::Arc;

use annulus_load::Workload;
use annulus_runtime::Env;
use annulus_runtime::shutdown::StopSignals;
use anyhow::{Context as _, Result, ensure};
use serde::Serialize;

use crate::args::{Compare, MAX_KEYS};
use crate::baselines::disk::RandomReads;
use crate::host::{Host, check_space, version_of};
use crate::launcher::{Cgroups, Launcher, OutOfMemory, memory_setting};
use crate::round::{Round, Sample, Subject};
use crate::store::{Store, System};
use crate::usage::Usage;
use crate::{baselines, etcd, redis, table};

#[derive(Debug, Serialize)]
pub struct Results {
    pub host: Host,
    /// Other stores with their versions.
    pub peers: Vec<String>,
    /// Stores that are left out, with the reason or an installation hint.
    pub missing: Vec<String>,
    pub value_bytes: usize,
    pub memory_limit_bytes: Option<u64>,
    /// The environment variables that fit the servers to the memory limit, as `NAME=VALUE`.
    pub memory_settings: Vec<String>,
    pub read_delay_ms: Option<u128>,
    /// Stores that dropped out of the run, with the reason.
    pub failures: Vec<String>,
    pub samples: Vec<Sample>,
    pub usage: Vec<Usage>,
}

/// Measures the chosen systems, prints the table and writes the JSON file.
///
/// Fails if a system does not start, exits or returns a wrong result. The other stores still finish their rounds.
pub async fn compare(args: &Compare) -> Result<()> {
    let mut results = Results {
        host: Host::read(),
        peers: Vec::new(),
        missing: Vec::new(),
        value_bytes: args.value_bytes(),
        memory_limit_bytes: args.memory_limit.map(|limit| limit.0),
        memory_settings: Vec::new(),
        read_delay_ms: args.read_delay.map(|delay| delay.as_millis()),
        failures: Vec::new(),
        samples: Vec::new(),
        usage: Vec::new(),
    };
    let systems = find_systems(args, &mut results).await?;
    ensure!(
        !systems.is_empty() || baselines::any_chosen(args),
        "nothing to measure: echo, stream and disk need `--workloads get`, and sync needs `--workloads put`"
    );
    let most_keys = args.key_counts().last().copied().unwrap_or_default();
    ensure!(
        most_keys <= MAX_KEYS,
        "{most_keys} keys are too many; lower --memory-limit or raise --value-bytes"
    );
    // Every store keeps at least two copies of each value, and three if they are incompressible.
    let copies_per_store = if args.memory_limit.is_some() { 3 } else { 2 };
    let copies = copies_per_store * systems.len() as u64 + u64::from(args.includes(Subject::Disk));
    check_space(most_keys * args.value_bytes() as u64 * copies)?;
    if let Some(limit) = args.memory_limit {
        for system in &systems {
            let (name, value) = memory_setting(*system, limit)?;
            results.memory_settings.push(format!("{name}={value}"));
        }
        results.memory_settings.dedup();
    }
    for line in &results.missing {
        eprintln!("{line}");
    }
    let outcome = tokio::select! {
        outcome = Box::pin(run(args, &systems, &mut results)) => outcome,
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
    ensure!(results.failures.is_empty(), results.failures.join("; "));
    ensure!(wrong == 0, "{wrong} measurements had incorrect reads, see above");
    Ok(())
}

/// Returns the stores that were chosen and are installed. Fails if one that `--systems` names cannot be measured.
async fn find_systems(args: &Compare, results: &mut Results) -> Result<Vec<System>> {
    let mut systems = vec![System::Annulus, System::AnnulusOld];
    systems.retain(|system| system.first_subject(args).is_some());
    for (system, path, remedy) in [
        (System::Etcd, &args.etcd, etcd::INSTALL_HINT),
        (System::Redis, &args.redis, redis::INSTALL_HINT),
    ] {
        if system.first_subject(args).is_none() {
            continue;
        }
        if let Some(obstacle) = system.obstacle(args) {
            ensure!(args.systems.is_empty(), "{obstacle}; remove it from --systems");
            results.missing.push(format!("not measured: {obstacle}"));
        } else if let Some(version) = version_of(path).await {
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

async fn run(args: &Compare, systems: &[System], results: &mut Results) -> Result<()> {
    let env = Env::real()?;
    let Results { samples, usage, failures, .. } = results;
    let mut stores = start(&env, args, systems, failures).await?;
    for keys in args.key_counts() {
        let mut disk = None;
        if args.measures(Subject::Disk, Workload::Get) {
            let created = RandomReads::create(keys * args.value_bytes() as u64).await;
            disk = Some(created.context(Subject::Disk.name())?);
        }
        for_each(&mut stores, failures, async |store| store.grow(&env, args, keys).await).await;
        for number in 1..=args.rounds {
            let mut round = Round { env: env.clone(), args, number, keys, samples };
            Box::pin(baselines::run(&mut round)).await.context("baselines")?;
            if let Some(disk) = &disk {
                disk.measure(&mut round).await.context(Subject::Disk.name())?;
            }
            for_each(&mut stores, failures, async |store| store.measure(&mut round).await).await;
            // Vary the order, because the previous system's writes may still be flushing to disk.
            if !stores.is_empty() {
                stores.rotate_left(1);
            }
        }
        for_each(&mut stores, failures, async |store| {
            if let Some(subject) = store.system.first_subject(args) {
                usage.push(store.usage(&env, subject, args).await?);
            }
            Ok(())
        })
        .await;
    }
    Ok(())
}

/// Returns the stores that have started, and adds the others to `failures`.
async fn start(
    env: &Env,
    args: &Compare,
    systems: &[System],
    failures: &mut Vec<String>,
) -> Result<Vec<Store>> {
    let cgroups = args.memory_limit.map(Cgroups::limit_memory).transpose()?.map(Arc::new);
    let mut starts = Vec::new();
    for system in systems {
        let launcher = Launcher::create(*system, args, cgroups.clone()).context(system.name())?;
        let launcher = Arc::new(launcher);
        starts.push(async move {
            let store = Store::start(env, *system, args, Arc::clone(&launcher));
            launcher.supervise(Box::pin(store)).await
        });
    }
    let mut stores = Vec::new();
    for (system, started) in systems.iter().zip(futures_util::future::join_all(starts).await) {
        match started {
            Ok(store) => stores.push(store),
            Err(error) => report_failure(*system, &error, failures),
        }
    }
    Ok(stores)
}

/// Runs `step` on one store at a time. A store that fails is stopped and removed.
async fn for_each(
    stores: &mut Vec<Store>,
    failures: &mut Vec<String>,
    mut step: impl AsyncFnMut(&Store) -> Result<()>,
) {
    for mut store in std::mem::take(stores) {
        let outcome = store.launcher.supervise(Box::pin(step(&store))).await;
        let Err(error) = outcome else {
            stores.push(store);
            continue;
        };
        report_failure(store.system, &error, failures);
        // The logs say nothing about a kill, and the directory is large.
        if !error.is::<OutOfMemory>() {
            store.keep_dir();
        }
    }
}

fn report_failure(system: System, error: &anyhow::Error, failures: &mut Vec<String>) {
    let failure = format!("{} failed: {error:#}", system.name());
    eprintln!("{failure}");
    failures.push(failure);
}

/// Waits for a termination signal, and returns its name.
pub async fn interrupted() -> &'static str {
    match StopSignals::of_command() {
        Ok(mut signals) => signals.next().await,
        Err(_) => std::future::pending().await,
    }
}

#[expect(clippy::disallowed_methods, reason = "benchmark output, not product data")]
pub fn write_json(path: &Path, results: &impl Serialize) -> Result<()> {
    let text = serde_json::to_vec_pretty(results)?;
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
