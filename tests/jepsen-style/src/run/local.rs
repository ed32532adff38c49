//! A run on a cluster of local processes, in which nemeses take turns.
//!
//! The cluster's data and logs are kept if the run fails. An interrupt ends the run at once, because Ctrl-C in a
//! terminal also stops the nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep};

use super::interrupts::{Interrupted, Interrupts};
use super::options::{Local, Options};
use super::session::Session;
use super::via::{Callers, Credentials, Via};
use crate::cluster::{Cluster, Layout};
use crate::gateways;
use crate::http::HttpClient;
use crate::nemesis::{self, Nemesis, Step, StepContext};
use crate::report::{Fault, Report};

/// A nemesis step waits for client progress for at most the length of the run plus this margin.
const PROGRESS_MARGIN: Duration = Duration::from_secs(30);
/// A short run waits this long anyway, because a slow machine needs as long for each step.
const MIN_PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);

impl Local {
    pub(super) async fn run(
        &self,
        options: &Options,
        report: &mut Report,
        interrupts: &mut Interrupts,
    ) -> Result<()> {
        let nodes = u16::try_from(options.shape.nodes)?;
        let description =
            format!("{nodes} local nodes of {} on {}", self.program.display(), self.engine);
        eprintln!("starting {description}");
        report.settings.push(("Cluster", description));
        let proxied = self.nemeses.iter().any(|nemesis| nemesis.needs_proxy());
        let mut layout =
            Layout { nodes, proxied, engine: self.engine.clone(), ..Layout::default() };
        // Earlier releases do not have this flag.
        if matches!(options.via, Via::Http { .. }) {
            layout.flags.push("--http-kv".to_owned());
        }
        let starting = Box::pin(Cluster::start_with_layout(&self.program, "jepsen", &layout));
        let mut cluster = interrupts.guard(starting).await.context("cannot start the cluster")?;
        let (own, endpoints) = (cluster.client().await?, cluster.endpoints());
        let credentials = Credentials::default();
        let connecting = Box::pin(Callers::connect(options, &endpoints, &credentials, &own));
        let callers = interrupts.guard(connecting).await?;
        let prefix = if matches!(options.via, Via::Redis) { gateways::PREFIX } else { "" };
        let mut session = Session::open(options, own, prefix, &report.dir)?;
        let driving = Box::pin(self.drive(options, &mut cluster, &mut session, &callers, report));
        let result = interrupts.guard(callers.guard(driving)).await;
        session.evaluate(report);
        report.overrun = report.find_overrun(options.recovery);
        let is_interrupted = result.as_ref().is_err_and(anyhow::Error::is::<Interrupted>);
        let has_finding = report.has_violation() || report.overrun.is_some();
        if has_finding || !is_interrupted && (result.is_err() || !report.has_passed()) {
            cluster.keep();
            report
                .notes
                .push(format!("The nodes' data and logs are in {}", cluster.path().display()));
        }
        result
    }

    async fn drive(
        &self,
        options: &Options,
        cluster: &mut Cluster,
        session: &mut Session<'_>,
        callers: &Callers,
        report: &mut Report,
    ) -> Result<()> {
        let (gateways, mut guards) = match options.via {
            Via::Redis => gateways::start(cluster, &callers.failures).await?,
            _ => Default::default(),
        };
        session.own.run.gateways.get_or_init(|| gateways);
        if let Via::Http { sends_ids } = options.via {
            let client = |number| {
                HttpClient::new(
                    cluster,
                    number,
                    options.shape.deadline,
                    &callers.failures,
                    sends_ids,
                )
            };
            let clients = (0..callers.clients.len()).map(client).collect();
            session.own.run.http_clients.get_or_init(|| clients);
        }
        session.start(callers).await?;
        let missing =
            Box::pin(self.inject_faults(options.length, cluster, session, report)).await?;
        // Use a new client, which knows about any nodes that were added during the run.
        session.own.client = cluster.client().await?;
        session.finish().await?;
        for (gateway, _) in &mut guards {
            ensure!(gateway.is_running(), "{} has exited", gateway.name());
        }
        let missing: Vec<&str> = missing.into_iter().map(Nemesis::name).collect();
        ensure!(
            missing.is_empty(),
            "these faults were requested but never injected: {}",
            missing.join(", ")
        );
        Ok(())
    }

    /// Injects faults until the time is up and every nemesis has had a turn. Returns those that never took effect.
    async fn inject_faults(
        &self,
        length: Duration,
        cluster: &mut Cluster,
        session: &Session<'_>,
        report: &mut Report,
    ) -> Result<BTreeSet<Nemesis>> {
        let (run, random, clock) = (&session.own.run, &session.own.random, &session.clock);
        let progress_timeout = (length + PROGRESS_MARGIN).max(MIN_PROGRESS_TIMEOUT);
        let mut context = StepContext { cluster, run, random, progress_timeout };
        let deadline = Instant::now() + length;
        let mut missing: BTreeSet<Nemesis> = self.nemeses.iter().copied().collect();
        missing.remove(&Nemesis::None);
        for (turn, &nemesis) in self.nemeses.iter().cycle().enumerate() {
            let calm = sleep(self.interval);
            context.wait_for_progress().await?;
            calm.await;
            if turn >= self.nemeses.len() && Instant::now() >= deadline {
                break;
            }
            if nemesis == Nemesis::None {
                continue;
            }
            // The fault is recorded first, so that the report shows a step that never ends.
            let (name, index) = (nemesis.name(), report.faults.len());
            let span_us = clock.monotonic_us()..u64::MAX;
            report.faults.push(Fault {
                name: name.to_owned(),
                detail: "did not end".to_owned(),
                span_us,
            });
            let step = Box::pin(nemesis::inject(nemesis, &mut context, self.interval)).await;
            match step.with_context(|| format!("the {name} nemesis failed"))? {
                Step::Installed(detail) => {
                    println!("nemesis: {name} {detail}: installed");
                    missing.remove(&nemesis);
                    let fault = &mut report.faults[index];
                    (fault.detail, fault.span_us.end) = (detail, clock.monotonic_us());
                }
                Step::Skipped(reason) => {
                    println!("nemesis: {name} skipped: {reason}");
                    report.faults.truncate(index);
                    report.notes.push(format!("A turn of {name} was skipped: {reason}"));
                }
            }
            context.wait_for_recovery(nemesis).await?;
        }
        Ok(missing)
    }
}
