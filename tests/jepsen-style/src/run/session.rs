//! The clients of one run, from the setup of the workloads to their verdicts.
//!
//! Any step may be dropped halfway. Operations that were in flight then count as unknown, so the histories stay valid.
//! A checker that compares with the final state runs only if that state was read.

use std::fs::File;
use std::io::BufWriter;
use std::path::Path;
use std::sync::Arc;

use annulus_client::Client;
use annulus_runtime::{Clock, Random, Tasks};
use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::FutureExt as _;
use futures_util::future::join_all;

use super::options::Options;
use super::probes::Probes;
use super::via::{Callers, Via};
use crate::client_tasks::ClientTasks;
use crate::journal::Completion;
use crate::report::{Check, Report, Verdict};
use crate::workloads::snapshots::{SnapshotBug, Snapshots};
use crate::workloads::together::Together;
use crate::workloads::{ClientContext, Kind, Run, Workload, booking};

pub(super) struct Session<'a> {
    options: &'a Options,
    /// Starts at zero, so that the histories and the report share their times.
    pub(super) clock: Clock,
    /// An extra client that sets up the workloads and reads their final state.
    pub(super) own: ClientContext,
    workloads: Vec<(Kind, Box<dyn Workload>)>,
    /// For each workload, the result of reading its final state.
    closed: Vec<Option<Result<()>>>,
    clients: Option<ClientTasks>,
    probes: Option<Probes>,
    stopped_us: Option<u64>,
}

impl<'a> Session<'a> {
    /// Creates the history files in `dir`.
    pub(super) fn open(
        options: &'a Options,
        client: Client,
        prefix: &str,
        dir: &Path,
    ) -> Result<Self> {
        let (clock, shape) = (Clock::simulated(1_000, 0), options.shape);
        let mut workloads = Vec::new();
        for kind in &options.workloads {
            workloads.push((*kind, begin(*kind, options, &clock, dir)?));
        }
        let run = Arc::new(Run::under(prefix, options.think));
        let random = Random::seeded(options.seed);
        let own =
            ClientContext { process: shape.clients, client, python: None, random, shape, run };
        let closed = workloads.iter().map(|_| None).collect();
        Ok(Self {
            options,
            clock,
            own,
            workloads,
            closed,
            clients: None,
            probes: None,
            stopped_us: None,
        })
    }

    /// Sets up the workloads, and starts each of them on every client.
    pub(super) async fn start(&mut self, callers: &Callers) -> Result<()> {
        self.probes = Some(Probes::spawn(&self.own.client, &self.own.run, &self.clock).await?);
        self.check_version().await?;
        for (_, workload) in &self.workloads {
            workload.open(self.own.clone()).await.context("cannot set up the workload")?;
        }
        let tasks = self.clients.insert(ClientTasks::new(&Tasks::new()));
        for (process, (client, python)) in (0..).zip(callers.clients.iter().cloned()) {
            let random = Random::seeded(self.options.seed.wrapping_add(process + 1));
            let context = ClientContext { process, client, python, random, ..self.own.clone() };
            for (_, workload) in &self.workloads {
                tasks.add(workload.client(context.clone()));
            }
        }
        Ok(())
    }

    /// Omits `booking` from a run of all workloads if the cluster is too old for it. Fails any other run that has it.
    async fn check_version(&mut self) -> Result<()> {
        let kinds = &self.options.workloads;
        if !kinds.contains(&Kind::Booking) || booking::is_supported(self.own.clone()).await? {
            return Ok(());
        }
        let reason =
            "needs state machine version 5; upgrade all nodes and run `kvctl upgrade finish`";
        ensure!(kinds.len() == Kind::NAMES.len(), "the workload booking {reason}");
        eprintln!("warning: the run omits the workload booking, which {reason}");
        self.workloads.retain(|(kind, _)| *kind != Kind::Booking);
        self.closed.truncate(self.workloads.len());
        Ok(())
    }

    /// Stops the clients, waits until the cluster accepts writes, and reads the final state.
    pub(super) async fn finish(&mut self) -> Result<()> {
        self.own.run.stop();
        let stopped_us = *self.stopped_us.insert(self.clock.monotonic_us());
        if let (Some(clients), Some(probes)) = (self.clients.take(), &self.probes) {
            tokio::try_join!(
                clients.join(),
                probes.wait_for_writes(stopped_us, self.options.recovery)
            )?;
        }
        let own = &self.own;
        let closing = self.workloads.iter().zip(&mut self.closed);
        join_all(closing.map(|((_, workload), closed)| async move {
            *closed = Some(workload.close(own.clone()).await);
        }))
        .await;
        Ok(())
    }

    /// Aborts all tasks that still run, checks the histories, and adds the results to `report`.
    pub(super) fn evaluate(mut self, report: &mut Report) {
        self.own.run.stop();
        self.clients = None;
        report.length_us = self.stopped_us.unwrap_or_else(|| self.clock.monotonic_us());
        report.availability =
            self.probes.take().map(|probes| probes.availability(report.length_us));
        report.counts = self.own.run.counts();
        for ((kind, workload), closed) in self.workloads.iter().zip(self.closed) {
            // Closing completes at once only for a workload that has no final state.
            let closed = closed.or_else(|| workload.close(self.own.clone()).now_or_never());
            let timings = workload.timings();
            let checked = match closed {
                _ if !timings.iter().any(|it| it.end == Completion::Ok(())) => {
                    Err(anyhow!("no operation succeeded"))
                }
                None => Err(anyhow!("the final state was not read")),
                Some(closed) => {
                    closed.context("cannot read the final state").and_then(|()| workload.check())
                }
            };
            report.checks.push(Check { workload: *kind, verdict: Verdict::from(checked), timings });
        }
    }
}

/// Creates a workload. `bank` gets its snapshots as a second part, which is the only one over HTTP.
fn begin(kind: Kind, options: &Options, clock: &Clock, dir: &Path) -> Result<Box<dyn Workload>> {
    let sink = |name: &str| anyhow::Ok(Box::new(BufWriter::new(history_file(&dir.join(name))?)));
    if kind != Kind::Bank {
        return Ok(kind.begin(options.shape, clock.clone(), sink(kind.name())?));
    }
    let mut snapshots =
        Snapshots::new(clock.clone(), sink("bank-snapshots")?).requiring(options.min_snapshots);
    if options.has_plain_scans {
        snapshots = snapshots.with_bug(SnapshotBug::LiveData);
    }
    if matches!(options.via, Via::Http { .. }) {
        return Ok(Box::new(snapshots));
    }
    let batches = kind.begin(options.shape, clock.clone(), sink(kind.name())?);
    Ok(Box::new(Together(batches, Box::new(snapshots))))
}

#[expect(clippy::disallowed_methods, reason = "the report is outside the system under test")]
pub(crate) fn history_file(dir: &Path) -> Result<File> {
    std::fs::create_dir_all(dir).context("cannot create the report directory")?;
    File::create(dir.join("history.jsonl")).context("cannot create the history file")
}
