//! Many watchers follow one prefix through leadership transfers, restarts after SIGKILL, and joins.
//!
//! One writer puts numbered keys, which spread over all shards. In the end each watcher asks for progress, and must
//! then have received every number exactly once. The `watch` workload checks order, deletes and listings.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, WatchEvent, Watcher};
use annulus_runtime::Tasks;
use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, value_parser};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::setup::{Seed, on_cluster, positive};
use crate::client_tasks::ClientTasks;
use crate::cluster::{Cluster, Layout, READY};
use crate::faults::admin;
use crate::journal::Completion;
use crate::nemesis::{Nemesis, Step, StepContext, run_step};
use crate::process::ticker;
use crate::program::Program;
use crate::workloads::Run;
use crate::workloads::paced::last_number;

const PREFIX: &str = "events/";
/// The watchers of one client share its connections.
const WATCHERS_PER_CLIENT: u64 = 50;
const WRITES_PER_TRANSFER: u64 = 10;
/// A nemesis waits for up to 500 writes.
const MAX_WRITES_PER_STEP: u32 = 500;

#[derive(Debug, Args)]
pub struct Options {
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
}

impl Options {
    fn write_interval(&self) -> Duration {
        Duration::from_micros(1_000_000 / self.rate)
    }
}

pub async fn run(options: &Options) -> Result<()> {
    on_cluster(&options.program, "watchers", Layout::default(), async |cluster| {
        drive(cluster, options).await
    })
    .await
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let (total, problems) = (watch::Sender::new(0), Arc::new(Mutex::new(Vec::new())));
    let mut tasks = ClientTasks::new(&Tasks::new());
    let mut client = cluster.client().await?;
    for number in 1..=options.watchers {
        let watcher = client.watch_prefix(PREFIX).deadline(READY).await?;
        let (total, problems) = (total.subscribe(), Arc::clone(&problems));
        tasks.add(async move {
            if let Err(error) = Box::pin(receive_all(watcher, total)).await {
                problems.lock().push(format!("watcher {number}: {error:#}"));
            }
        });
        if number % WATCHERS_PER_CLIENT == 0 {
            client = cluster.client().await?;
        }
    }
    let run = Run::new();
    let faults = async {
        Box::pin(inject_faults(cluster, options, &run)).await?;
        run.stop();
        Ok(())
    };
    tokio::try_join!(Box::pin(write(&client, options.write_interval(), &run)), faults)?;
    let writes = run.counts().succeeded;
    ensure!(writes > 0, "no write succeeded");
    total.send_replace(writes);
    timeout(READY, tasks.join()).await.context("a watcher got no progress report")??;
    let problems = problems.lock();
    if let Some(first) = problems.first() {
        bail!("{} watchers failed, the first is {first}", problems.len());
    }
    println!("{} watchers each received all {writes} events exactly once", options.watchers);
    Ok(())
}

async fn write(client: &Client, interval: Duration, run: &Run) -> Result<()> {
    let mut pace = ticker(interval);
    while !run.is_over() {
        client.put(format!("{PREFIX}{}", run.fresh_value()), "").deadline(READY).await?;
        run.count(&Completion::Ok(()));
        pace.tick().await;
    }
    Ok(())
}

/// Receives events until `total` announces the number of writes, and then until the watcher has caught up.
async fn receive_all(mut watcher: Watcher, mut total: watch::Receiver<u64>) -> Result<()> {
    let (mut received, mut request) = (BTreeSet::new(), None);
    loop {
        tokio::select! {
            _ = total.changed(), if request.is_none() => request = Some(watcher.request_progress()),
            event = watcher.next() => match event? {
                WatchEvent::Change(change) => {
                    let number = last_number(&change.key);
                    ensure!(received.insert(number), "received write {number} twice");
                }
                WatchEvent::Progress(number) if request.is_some_and(|it| number >= it) => break,
                _ => {}
            },
        }
    }
    let missing = (1..=*total.borrow()).find(|number| !received.remove(number));
    ensure!(missing.is_none(), "missed write {}", missing.unwrap_or_default());
    ensure!(received.is_empty(), "received {received:?}, which nobody wrote");
    Ok(())
}

async fn inject_faults(cluster: &mut Cluster, options: &Options, run: &Run) -> Result<()> {
    let (client, random) = (cluster.client().await?, options.seed.random());
    let progress_timeout = READY + options.write_interval() * MAX_WRITES_PER_STEP;
    cluster.wait_homes(&client).await?;
    let mut context = StepContext { cluster, run, random: &random, progress_timeout };
    for _ in 0..options.leader_changes {
        context.wait_for_ops(WRITES_PER_TRANSFER).await?;
        admin::transfer(&client, admin::pick_group(&client, &random).await?, &random, READY)
            .await?;
    }
    client.admin().deadline(READY).balance_leaders(false).await?;
    for (nemesis, times) in [(Nemesis::Kill, options.restarts), (Nemesis::AddNode, options.joins)] {
        for _ in 0..times {
            match Box::pin(run_step(nemesis, &mut context)).await? {
                Step::Installed(what) => println!("{}: {what}", nemesis.name()),
                Step::Skipped(reason) => bail!("{} is impossible: {reason}", nemesis.name()),
            }
        }
    }
    context.wait_for_ops(WRITES_PER_TRANSFER).await
}
