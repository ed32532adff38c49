//! `kvctl doctor`: looks for problems in the cluster, and says what to do about each.
//!
//! The command takes [`SAMPLES`] samples of the status and the nodes' diagnostics, and [`diagnose`] turns them into a
//! report without I/O. A problem counts only if every sample shows it, so a short stall or an election is not reported.
//! `nodes` checks the machines, `groups` the replicas and their placement, and `capacity` the number of nodes.
//!
//! A check whose data is missing, because the manager is down or a node runs an older release, is listed as skipped.

use std::fmt::Write as _;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind};
use annulus_health::{Advice, Cluster, Evidence, Finding, Report, Sample, Severity, diagnose};
use annulus_proto::v1;
use tokio::time::Instant;

use crate::commands::Context;
use crate::errors::exit;
use crate::output::Answer;

pub const HELP: &str = "\
Watches the cluster for about three seconds, and reports the problems that last that long: slow disks and
links, low limits, full disks, expiring certificates, mixed versions, lag, imbalance and weak zone placement.
It also advises when to add or drain a node. Idle nodes measure their disks with a few small writes; nothing
else is changed. --timeout applies to each request.

Examples:
  kvctl doctor
  kvctl doctor -o json

Exit codes:
  0  no findings; there may be advice
  1  at least one finding
See `kvctl --help` for the other codes.";

const SAMPLES: usize = 4;
/// An idle node probes its disk at most once a second.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1_050);

pub async fn run(context: &Context) -> Result<Answer, Error> {
    let report = diagnose(&collect(&context.connect_for_bulk().await?).await?)?;
    let code = if report.findings.is_empty() { exit::DONE } else { exit::NO };
    Ok(Answer { code, ..Answer::one(context.format, &report, text) })
}

async fn collect(client: &Client) -> Result<Evidence, Error> {
    let (admin, mut evidence) = (client.admin(), Evidence::default());
    for round in 0..SAMPLES {
        if round > 0 {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        let began = Instant::now();
        client.status(true).await?;
        let request_us = began.elapsed().as_micros() as u64;
        let (status, diagnostics) = tokio::join!(client.status(false), admin.diagnostics(true));
        let status = status?;
        let known = Cluster::new(&status)?.nodes();
        let diagnostics = match diagnostics {
            Err(error) if error.kind == ErrorKind::Unimplemented => {
                let running = known.iter().filter(|node| matches!(node.state, "up" | "draining"));
                let outdated = running.map(|node| node.id).collect();
                v1::DiagnosticsReply { outdated, ..Default::default() }
            }
            other => other?,
        };
        evidence.samples.push(Sample { status, diagnostics, request_us });
    }
    let overviews = || evidence.samples.iter().filter_map(|it| it.status.overview.as_ref());
    if overviews().next().is_some() {
        let is_at_rest = overviews().all(|overview| overview.moves.is_empty());
        let plan = async { if is_at_rest { admin.plan_rebalance().await.ok() } else { None } };
        let (plan, upgrade) = tokio::join!(plan, admin.upgrade_status());
        (evidence.plan, evidence.upgrade) = (plan, upgrade.ok());
    }
    Ok(evidence)
}

fn text(report: &Report) -> String {
    let mut out = match report.findings.len() {
        0 => "No problems found.\n".to_owned(),
        1 => "Found 1 problem.\n".to_owned(),
        count => format!("Found {count} problems.\n"),
    };
    // Writing to a string cannot fail.
    for Finding { severity, check, problem, action, .. } in &report.findings {
        let severity = if *severity == Severity::Critical { "critical" } else { "warning" };
        let _ = write!(out, "\n{severity}: {check}\n  {problem}\n  Action: {action}\n");
    }
    for Advice { kind, reasons, action, .. } in &report.advice {
        let _ = write!(out, "\nadvice: {kind}\n  {}\n  Action: {action}\n", reasons.join("\n  "));
    }
    if !report.skipped.is_empty() {
        let _ = write!(out, "\nNot checked:\n  {}\n", report.skipped.join("\n  "));
    }
    out
}
