//! Runs the harness's watch, lease, lock, append, bank, snapshot and transaction workloads under faults.
//!
//! Their histories go to the trace. A violation's rule is the name of its workload.

#[cfg(test)]
mod tests;

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, TxnError};
use annulus_harness::workloads::lock::Locks;
use annulus_harness::workloads::snapshots::Snapshots;
use annulus_harness::workloads::{ClientContext, Kind, Run, Shape, Workload};
use annulus_runtime::Random;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use crate::Bug;
use crate::clients::{OP_TIMEOUT, find_cluster, workload_client};
use crate::invariants::Violation;
use crate::trace::Trace;
use crate::world::World;

const KINDS: [Kind; 4] = [Kind::Watch, Kind::Lease, Kind::Lock, Kind::Append];
/// All three start after the setup of `Transfer`, which waits for the newest state machine version.
const TRANSACTION_KINDS: [Kind; 3] = [Kind::Transfer, Kind::Cycle, Kind::Booking];
const SNAPSHOT_RULE: &str = "R7 snapshots";
const CLIENTS: u64 = 2;
const KEYS: u64 = 8;
/// Few enough that the transactions of two clients often conflict.
const TRANSACTION_KEYS: u64 = 5;
/// Enough accounts to catch a node that reads them in several steps.
const ACCOUNTS: u64 = 12;
/// The bank workload outlasts a short run until this many operations have succeeded, so that its history has reads.
const MIN_BANK_OPERATIONS: u64 = 40;
const MAX_PAUSE: Duration = Duration::from_millis(300);
/// Short enough that several reads fall into a merge.
const READ_PAUSE: Duration = Duration::from_millis(30);
/// Time allowed for the clients and the final reads after the faults have ended.
const FINISH_TIMEOUT: Duration = Duration::from_secs(180);

/// A workload with the rule that its violations get.
type Named = (&'static str, Box<dyn Workload>);

pub(crate) async fn run(world: &World, active: Duration, bug: Option<Bug>) {
    // These workloads read through scans, so they would only repeat the scan checker's finding.
    if bug == Some(Bug::ScanSkipsStart) {
        return;
    }
    // The bank workload has no pauses of its own, so its run has a think time.
    let (run, bank) = (Arc::new(Run::new()), Arc::new(Run::under("", MAX_PAUSE)));
    let stopping = async {
        sleep(active).await;
        run.stop();
        let has_enough = || bank.counts().succeeded >= MIN_BANK_OPERATIONS;
        world.wait_until(FINISH_TIMEOUT / 2, has_enough).await;
        bank.stop();
    };
    let working = async {
        let clients = connect(world, CLIENTS).await;
        let run_kinds = async |kinds: &[Kind], keys, run| {
            let shape = shape_of(world, keys);
            let workloads: Vec<_> =
                kinds.iter().map(|kind| begin(world, *kind, shape, bug)).collect();
            Box::pin(run_and_check(world, &workloads, shape, &clients, run)).await;
        };
        tokio::join!(
            run_kinds(&KINDS, KEYS, &run),
            run_kinds(&[Kind::Bank], ACCOUNTS, &bank),
            run_kinds(&TRANSACTION_KINDS, TRANSACTION_KEYS, &run),
            Box::pin(run_snapshots(world, &clients, &run)),
        )
    };
    let working = timeout(active + FINISH_TIMEOUT, Box::pin(working));
    if tokio::join!(working, stopping).0.is_err() {
        let detail = "a call of the harness's workloads hangs";
        world.violation(Violation::new("liveness", detail));
    }
}

/// Faults can leave a run without any snapshot, so this counts the checked ones instead of requiring some.
async fn run_snapshots(world: &World, clients: &[Client], run: &Arc<Run>) {
    let sink = Box::new(TraceSink { trace: world.trace.clone(), name: "snapshots" });
    let snapshots = Snapshots::new(world.clock.clone(), sink);
    let workloads: [Named; 1] = [(SNAPSHOT_RULE, Box::new(snapshots.clone()))];
    Box::pin(run_and_check(world, &workloads, shape_of(world, ACCOUNTS), clients, run)).await;
    world.seen.lock().counts.snapshots += snapshots.summary().map_or(0, |summary| summary.checked);
}

/// Runs the workloads that read at followers, in every mode.
pub(crate) async fn run_reads(world: &World, active: Duration) {
    let (run, shape) = (Arc::new(Run::under("reads/", READ_PAUSE)), shape_of(world, KEYS));
    let clients = [find_cluster(world).await, find_cluster(world).await];
    let workloads = [Kind::Register, Kind::Modes].map(|kind| begin(world, kind, shape, None));
    let stopping = async {
        sleep(active).await;
        run.stop();
    };
    tokio::join!(Box::pin(run_and_check(world, &workloads, shape, &clients, &run)), stopping);
}

async fn connect(world: &World, count: u64) -> Vec<Client> {
    let mut clients = Vec::new();
    for number in 0..count {
        clients.push(workload_client(world, number, true).await);
    }
    clients
}

fn shape_of(world: &World, keys: u64) -> Shape {
    let nodes = world.plan.size.initial_nodes;
    Shape { clients: CLIENTS, keys, nodes, deadline: OP_TIMEOUT, max_pause: MAX_PAUSE }
}

fn begin(world: &World, kind: Kind, shape: Shape, bug: Option<Bug>) -> Named {
    let sink = Box::new(TraceSink { trace: world.trace.clone(), name: kind.name() });
    let workload: Box<dyn Workload> = match (kind, bug) {
        (Kind::Lock, Some(Bug::FenceIsOmitted)) => {
            Box::new(Locks::new(world.clock.clone(), sink).without_fences())
        }
        _ => kind.begin(shape, world.clock.clone(), sink),
    };
    (kind.name(), workload)
}

async fn run_and_check(
    world: &World,
    workloads: &[Named],
    shape: Shape,
    clients: &[Client],
    run: &Arc<Run>,
) {
    let context = |process: u64| ClientContext {
        process,
        client: clients[process as usize].clone(),
        python: None,
        random: Random::seeded(world.random.u64()),
        shape,
        run: Arc::clone(run),
    };
    let mut loops = FuturesUnordered::new();
    for (name, workload) in workloads {
        if let Err(error) = open(workload.as_ref(), context(0)).await {
            return world.violation(Violation::new(name, format!("{error:#}")));
        }
        if *name == Kind::Transfer.name() {
            world.seen.lock().opened_accounts = shape.keys;
        }
        loops.extend((0..shape.clients).map(|process| workload.client(context(process))));
    }
    loops.collect::<()>().await;
    for (name, workload) in workloads {
        match finish(workload.as_ref(), context(shape.clients - 1)).await {
            Ok(verdict) => world.trace.line(name, verdict),
            Err(error) => world.violation(Violation::new(name, format!("{error:#}"))),
        }
    }
}

/// Repeats a setup whose transaction fails, because faults have begun and the cluster may still have an older version.
async fn open(workload: &dyn Workload, context: ClientContext) -> anyhow::Result<()> {
    let deadline = Instant::now() + FINISH_TIMEOUT / 2;
    loop {
        match workload.open(context.clone()).await {
            Err(error) if error.is::<TxnError>() && Instant::now() < deadline => {
                sleep(MAX_PAUSE).await
            }
            result => return result,
        }
    }
}

async fn finish(workload: &dyn Workload, context: ClientContext) -> anyhow::Result<String> {
    workload.close(context).await?;
    workload.check()
}

/// Adds each write, which is one line of a history, to the trace.
struct TraceSink {
    trace: Trace,
    name: &'static str,
}

impl Write for TraceSink {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.trace.line(self.name, String::from_utf8_lossy(line).trim_end());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
