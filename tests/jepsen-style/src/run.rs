//! Runs workloads together on a cluster while nemeses take turns, then checks their histories.
//!
//! Each history goes to the report directory as one JSON line per event. The cluster's data and logs are kept if the
//! run fails. A run passes only if every requested nemesis was *installed* at least once, every client ran to
//! completion, and no checker found a violation.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::{Clock, Env, Random};
use anyhow::{Context, Result, ensure};

use crate::client_tasks::ClientTasks;
use crate::cluster::Cluster;
use crate::nemesis::{Nemesis, Step, StepContext, run_step};
use crate::workloads::{ClientContext, Counts, Kind, Run, Shape, Workload};

/// A nemesis step waits for client progress for at most the length of the run plus this margin.
const PROGRESS_MARGIN: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub struct Options {
    pub program: PathBuf,
    pub workloads: Vec<Kind>,
    pub shape: Shape,
    /// The faults to inject in rotation, each at least once.
    pub nemeses: Vec<Nemesis>,
    /// Minimum duration of the workload.
    pub length: Duration,
    /// Random seed for keys, operations and fault targets. Timing is not reproducible.
    pub seed: u64,
}

/// The result of a successful run.
#[derive(Clone, Debug)]
pub struct Report {
    pub counts: Counts,
    /// A description of each nemesis step.
    pub steps: Vec<String>,
    /// For each workload, a summary of what its checker verified and the directory of its history.
    pub verdicts: Vec<String>,
}

/// Runs the workloads under the nemeses and checks their histories. On failure, the cluster's directory is kept.
pub async fn run(options: &Options, reports: &Path) -> Result<Report> {
    let mut workloads = Vec::new();
    for kind in &options.workloads {
        let dir = reports.join(format!("{}-{}", kind.name(), options.seed));
        let sink = Box::new(BufWriter::new(history_file(&dir)?));
        workloads.push((kind.begin(options.shape, Clock::real(), sink), dir));
    }
    let nodes = u16::try_from(options.shape.nodes)?;
    let mut cluster = if options.nemeses.iter().any(|nemesis| nemesis.needs_proxy()) {
        Cluster::start_proxied(&options.program, nodes, "jepsen").await?
    } else {
        Cluster::start(&options.program, nodes, "jepsen").await?
    };
    let report = Box::pin(run_and_check(options, &mut cluster, &workloads)).await;
    if report.is_err() {
        cluster.keep();
    }
    report
}

#[expect(clippy::disallowed_methods, reason = "the report is outside the system under test")]
pub(crate) fn history_file(dir: &Path) -> Result<File> {
    std::fs::create_dir_all(dir).context("cannot create the report directory")?;
    File::create(dir.join("history.jsonl")).context("cannot create the history file")
}

async fn run_and_check(
    options: &Options,
    cluster: &mut Cluster,
    workloads: &[(Box<dyn Workload>, PathBuf)],
) -> Result<Report> {
    let run = Arc::new(Run::new());
    let steps = Box::pin(drive(options, cluster, workloads, &run)).await?;
    let counts = run.counts();
    ensure!(counts.succeeded > 0, "no operation succeeded");
    let mut verdicts = Vec::new();
    for (workload, dir) in workloads {
        let history = format!("history in {}", dir.display());
        verdicts.push(format!("{}; {history}", workload.check().context(history.clone())?));
    }
    Ok(Report { counts, steps, verdicts })
}

async fn drive(
    options: &Options,
    cluster: &mut Cluster,
    workloads: &[(Box<dyn Workload>, PathBuf)],
    run: &Arc<Run>,
) -> Result<Vec<String>> {
    let env = Env::real()?;
    let shape = options.shape;
    // An extra client that sets up the workload and reads its final state.
    let own = ClientContext {
        process: shape.clients,
        client: cluster.client().await?,
        random: Random::seeded(options.seed),
        shape,
        run: Arc::clone(run),
    };
    for (workload, _) in workloads {
        workload.open(own.clone()).await.context("cannot set up the workload")?;
    }
    let mut client_tasks = ClientTasks::new(&env.tasks);
    for process in 0..shape.clients {
        let client = cluster.client().await?;
        let random = Random::seeded(options.seed.wrapping_add(process + 1));
        let context = ClientContext { process, client, random, ..own.clone() };
        for (workload, _) in workloads {
            client_tasks.add(workload.client(context.clone()));
        }
    }
    let steps = Box::pin(run_nemeses(options, cluster, run, &own.random)).await?;
    run.stop();
    client_tasks.join().await?;
    // Use a new client, which knows about any nodes that were added during the run.
    let last = ClientContext { client: cluster.client().await?, ..own };
    for (workload, _) in workloads {
        workload.close(last.clone()).await.context("cannot read the final state")?;
    }
    Ok(steps)
}

/// Injects faults until the time is up and every nemesis has had a turn.
async fn run_nemeses(
    options: &Options,
    cluster: &mut Cluster,
    run: &Run,
    random: &Random,
) -> Result<Vec<String>> {
    let progress_timeout = options.length + PROGRESS_MARGIN;
    let mut context = StepContext { cluster, run, random, progress_timeout };
    let deadline = tokio::time::Instant::now() + options.length;
    let mut steps = Vec::new();
    let mut missing: BTreeSet<Nemesis> = options.nemeses.iter().copied().collect();
    let mut turn = 0;
    while turn < options.nemeses.len() || tokio::time::Instant::now() < deadline {
        let nemesis = match options.nemeses.len() {
            0 => Nemesis::None,
            count => options.nemeses[turn % count],
        };
        turn += 1;
        let step = Box::pin(run_step(nemesis, &mut context)).await;
        match step.with_context(|| format!("the {} nemesis failed", nemesis.name()))? {
            Step::Installed(_) if nemesis == Nemesis::None => {
                missing.remove(&nemesis);
            }
            Step::Installed(description) => {
                missing.remove(&nemesis);
                steps.push(format!("{} {description}: installed", nemesis.name()));
            }
            Step::Skipped(reason) => steps.push(format!("{} skipped: {reason}", nemesis.name())),
        }
    }
    let missing: Vec<&str> = missing.into_iter().map(Nemesis::name).collect();
    ensure!(
        missing.is_empty(),
        "these faults were requested but never injected: {}; steps: {}",
        missing.join(", "),
        steps.join("; ")
    );
    Ok(steps)
}
