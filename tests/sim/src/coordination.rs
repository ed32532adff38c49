//! Runs the harness's watch, lease, lock and append workloads during the fault phase, and then their checkers.
//!
//! Their histories go to the trace. A violation's rule is the name of its workload.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use annulus_harness::workloads::lock::Locks;
use annulus_harness::workloads::{ClientContext, Kind, Run, Shape, Workload};
use annulus_runtime::Random;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use crate::clients::{OP_TIMEOUT, find_cluster};
use crate::invariants::Violation;
use crate::trace::Trace;
use crate::world::World;
use crate::{Bug, Options};

const KINDS: [Kind; 4] = [Kind::Watch, Kind::Lease, Kind::Lock, Kind::Append];
const CLIENTS: u64 = 2;
const KEYS: u64 = 8;
const MAX_PAUSE: Duration = Duration::from_millis(300);
/// Time allowed for the clients and the final reads after the faults have ended.
const FINISH_TIMEOUT: Duration = Duration::from_secs(180);

pub(crate) async fn run(world: &World, options: &Options) {
    // These workloads read through scans, so they would only repeat the scan checker's finding.
    if options.bug == Some(Bug::ScanSkipsStart) {
        return;
    }
    let run = Arc::new(Run::new());
    let stopping = async {
        sleep(options.active).await;
        run.stop();
    };
    let working =
        timeout(options.active + FINISH_TIMEOUT, Box::pin(run_and_check(world, options.bug, &run)));
    if tokio::join!(working, stopping).0.is_err() {
        world.violation(Violation::new("liveness", "a watch, lease, lock or append call hangs"));
    }
}

async fn run_and_check(world: &World, bug: Option<Bug>, run: &Arc<Run>) {
    let nodes = world.plan.size.initial_nodes;
    let shape =
        Shape { clients: CLIENTS, keys: KEYS, nodes, deadline: OP_TIMEOUT, max_pause: MAX_PAUSE };
    let workloads = KINDS.map(|kind| {
        let sink = Box::new(TraceSink { trace: world.trace.clone(), name: kind.name() });
        let workload: Box<dyn Workload> = match (kind, bug) {
            (Kind::Lock, Some(Bug::FenceIsOmitted)) => {
                Box::new(Locks::new(world.clock.clone(), sink).without_fences())
            }
            _ => kind.begin(shape, world.clock.clone(), sink),
        };
        (kind.name(), workload)
    });
    let (clients, mut last) = (FuturesUnordered::new(), None);
    for process in 0..CLIENTS {
        let client = find_cluster(world, true).await;
        let random = Random::seeded(world.random.u64());
        let context = ClientContext { process, client, random, shape, run: Arc::clone(run) };
        for (_, workload) in &workloads {
            clients.push(workload.client(context.clone()));
        }
        last = Some(context);
    }
    clients.collect::<()>().await;
    let Some(context) = last else { return };
    for (name, workload) in &workloads {
        match finish(workload.as_ref(), context.clone()).await {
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
