//! Runs the harness's watch, lease, lock, append and bank workloads under faults, and then their checkers.
//!
//! Their histories go to the trace. A violation's rule is the name of its workload.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use annulus_client::Client;
use annulus_harness::workloads::lock::Locks;
use annulus_harness::workloads::{ClientContext, Kind, Run, Shape, Workload};
use annulus_runtime::Random;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use crate::clients::{OP_TIMEOUT, workload_client};
use crate::invariants::Violation;
use crate::trace::Trace;
use crate::world::World;
use crate::{Bug, Options};

const KINDS: [Kind; 4] = [Kind::Watch, Kind::Lease, Kind::Lock, Kind::Append];
const CLIENTS: u64 = 2;
const KEYS: u64 = 8;
/// Enough accounts to catch a node that reads them in several steps.
const ACCOUNTS: u64 = 12;
/// The bank workload outlasts a short run until this many operations have succeeded, so that its history has reads.
const MIN_BANK_OPERATIONS: u64 = 40;
const MAX_PAUSE: Duration = Duration::from_millis(300);
/// Time allowed for the clients and the final reads after the faults have ended.
const FINISH_TIMEOUT: Duration = Duration::from_secs(180);

pub(crate) async fn run(world: &World, options: &Options) {
    // These workloads read through scans, so they would only repeat the scan checker's finding.
    if options.bug == Some(Bug::ScanSkipsStart) {
        return;
    }
    // The bank workload has no pauses of its own, so its run has a think time.
    let (run, bank) = (Arc::new(Run::new()), Arc::new(Run::under("", MAX_PAUSE)));
    let stopping = async {
        sleep(options.active).await;
        run.stop();
        let has_enough = || bank.counts().succeeded >= MIN_BANK_OPERATIONS;
        world.wait_until(FINISH_TIMEOUT / 2, has_enough).await;
        bank.stop();
    };
    let working = async {
        let mut clients = Vec::new();
        for number in 0..CLIENTS {
            clients.push(workload_client(world, number, true).await);
        }
        tokio::join!(
            Box::pin(run_and_check(world, options.bug, &KINDS, KEYS, &clients, &run)),
            Box::pin(run_and_check(world, options.bug, &[Kind::Bank], ACCOUNTS, &clients, &bank)),
        )
    };
    let working = timeout(options.active + FINISH_TIMEOUT, Box::pin(working));
    if tokio::join!(working, stopping).0.is_err() {
        let detail = "a watch, lease, lock, append or bank call hangs";
        world.violation(Violation::new("liveness", detail));
    }
}

async fn run_and_check(
    world: &World,
    bug: Option<Bug>,
    kinds: &[Kind],
    keys: u64,
    clients: &[Client],
    run: &Arc<Run>,
) {
    let nodes = world.plan.size.initial_nodes;
    let shape = Shape { clients: CLIENTS, keys, nodes, deadline: OP_TIMEOUT, max_pause: MAX_PAUSE };
    let context = |process: u64| ClientContext {
        process,
        client: clients[process as usize].clone(),
        python: None,
        random: Random::seeded(world.random.u64()),
        shape,
        run: Arc::clone(run),
    };
    let workloads = kinds.iter().map(|&kind| {
        let sink = Box::new(TraceSink { trace: world.trace.clone(), name: kind.name() });
        let workload: Box<dyn Workload> = match (kind, bug) {
            (Kind::Lock, Some(Bug::FenceIsOmitted)) => {
                Box::new(Locks::new(world.clock.clone(), sink).without_fences())
            }
            _ => kind.begin(shape, world.clock.clone(), sink),
        };
        (kind.name(), workload)
    });
    let workloads: Vec<_> = workloads.collect();
    let mut loops = FuturesUnordered::new();
    for (name, workload) in &workloads {
        if let Err(error) = workload.open(context(0)).await {
            return world.violation(Violation::new(name, format!("{error:#}")));
        }
        loops.extend((0..CLIENTS).map(|process| workload.client(context(process))));
    }
    loops.collect::<()>().await;
    for (name, workload) in &workloads {
        match finish(workload.as_ref(), context(CLIENTS - 1)).await {
            Ok(verdict) => world.trace.line(name, verdict),
            Err(error) => world.violation(Violation::new(name, format!("{error:#}"))),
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
