//! Many watchers follow one prefix through leadership transfers, restarts after SIGKILL, and joins.
//!
//! One writer puts numbered keys, which spread over all shards. In the end each watcher asks for progress, and must
//! then have received every number exactly once. The `watch` workload checks order, deletes and listings.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, WatchEvent, Watcher};
use annulus_runtime::{Env, Random};
use annulus_types::{MemberRole, RoutingTable};
use anyhow::{Context as _, Result, bail, ensure};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, timeout};

use crate::client_tasks::ClientTasks;
use crate::cluster::{Cluster, READY};
use crate::journal::Completion;
use crate::nemesis::{Nemesis, Step, StepContext, run_step};
use crate::process::wait_until;
use crate::workloads::Run;
use crate::workloads::paced::last_number;

const PREFIX: &str = "events/";
/// The watchers of one client share its connections.
const WATCHERS_PER_CLIENT: u64 = 50;
const WRITES_PER_TRANSFER: u64 = 10;
/// A nemesis waits for up to 500 writes.
const MAX_WRITES_PER_STEP: u32 = 500;

#[derive(Clone, Debug)]
pub struct Options {
    pub program: PathBuf,
    pub watchers: u64,
    pub leader_changes: u64,
    pub restarts: u64,
    pub joins: u64,
    pub write_interval: Duration,
    pub seed: u64,
}

pub async fn run(options: &Options) -> Result<()> {
    let mut cluster = Cluster::start(&options.program, 3, "watchers").await?;
    let outcome = Box::pin(drive(&mut cluster, options)).await;
    outcome.inspect_err(|_| cluster.keep())
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let env = Env::real()?;
    let (total, problems) = (watch::Sender::new(0), Arc::new(Mutex::new(Vec::new())));
    let mut tasks = ClientTasks::new(&env.tasks);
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
    tokio::try_join!(Box::pin(write(&client, options.write_interval, &run)), faults)?;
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
    let mut pace = tokio::time::interval(interval);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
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
    let (client, random) = (cluster.client().await?, Random::seeded(options.seed));
    let progress_timeout = READY + options.write_interval * MAX_WRITES_PER_STEP;
    cluster.wait_homes(&client).await?;
    let mut context = StepContext { cluster, run, random: &random, progress_timeout };
    for _ in 0..options.leader_changes {
        context.wait_for_ops(WRITES_PER_TRANSFER).await?;
        Box::pin(transfer_leadership(&client, &random)).await?;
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

/// Makes another voter the leader of a random data group.
async fn transfer_leadership(client: &Client, random: &Random) -> Result<()> {
    let table = client.routes().await?;
    let shard = &table.shards[usize::try_from(random.below(table.shards.len() as u64))?];
    let group = table.group(shard.group).context("a shard has no group")?;
    let mut voters = group.members.iter().filter(|member| member.role == MemberRole::Voter);
    let to =
        voters.find(|member| Some(member.node) != group.leader).context("no other voter")?.node;
    let leads =
        |table: Arc<RoutingTable>| table.group(group.id).is_some_and(|it| it.leader == Some(to));
    // The manager refuses a transfer while the group's previous one is unfinished.
    wait_until("the manager has accepted the transfer", READY, || async {
        client.admin().move_leader(group.id.0, to.0, false).await.is_ok()
    })
    .await?;
    wait_until("the new leader is known", READY, || async {
        client.routes().await.is_ok_and(leads)
    })
    .await?;
    println!("node {to} leads group {}", group.id);
    Ok(())
}
