//! `kvctl doctor`: looks for problems in the cluster, and says what to do about each.
//!
//! The command takes [`SAMPLES`] samples of the status and the nodes' diagnostics, and [`diagnose`] turns them into a
//! report without I/O. A problem counts only if every sample shows it, so a short stall or an election is not reported.
//! `nodes` checks the machines, `groups` the replicas and their placement, and `capacity` the number of nodes.
//!
//! A check whose data is missing, because the manager is down or a node runs an older release, is listed as skipped.

mod capacity;
mod finding;
mod groups;
mod nodes;
mod sample;

use std::fmt::Write as _;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind};
use annulus_proto::v1;
use serde::Serialize;
use tokio::time::Instant;

use self::capacity::Advice;
use self::finding::{Finding, Severity, name_nodes};
use self::sample::Sample;
use crate::cluster::{Baseline, Cluster};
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

/// Everything that the command has learned about the cluster.
#[derive(Debug, Default)]
struct Evidence {
    /// Oldest first.
    samples: Vec<Sample>,
    /// A new rebalance plan. `None` while moves are running, or without a manager.
    plan: Option<v1::RebalancePlan>,
    upgrade: Option<v1::UpgradeStatus>,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    /// Critical findings first.
    findings: Vec<Finding>,
    advice: Vec<Advice>,
    /// The checks that could not run, with the reasons.
    skipped: Vec<String>,
}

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

/// Applies all rules. Fails with `NotReady` if there is no cluster yet.
fn diagnose(evidence: &Evidence) -> Result<Report, Error> {
    let (Some(first), Some(last)) = (evidence.samples.first(), evidence.samples.last()) else {
        return Ok(Report::default());
    };
    let baseline = Baseline::of(&first.status);
    let check = |sample: &Sample| {
        let cluster = Cluster::since(&sample.status, &baseline)?;
        Ok::<_, Error>([groups::check(sample, &cluster), nodes::check(sample)].concat())
    };
    let mut findings = check(last)?;
    for sample in &evidence.samples {
        let seen = check(sample)?;
        findings.retain(|finding| seen.iter().any(|other| other.is_same_problem(finding)));
    }
    findings.extend(evidence.plan.as_ref().and_then(groups::pending_rebalance));
    findings.extend(evidence.upgrade.as_ref().and_then(nodes::unfinished_upgrade));
    findings.extend(capacity::busy_nodes(first, last));
    findings.sort_by_key(|finding| finding.severity);
    let advice = capacity::advise(first, last, &findings);

    let mut skipped = Vec::new();
    let measured = "disk latency, links, limits, certificates and CPU";
    let outdated = &last.diagnostics.outdated;
    if !outdated.is_empty() {
        skipped.push(format!("{measured} of {} (older release)", name_nodes(outdated)));
    }
    let unmeasured = |id: &u32| !outdated.contains(id) && last.measured(*id).is_none();
    let silent: Vec<u32> = last.diagnostics.silent.iter().copied().filter(unmeasured).collect();
    if !silent.is_empty() {
        skipped.push(format!("{measured} of {} (no response)", name_nodes(&silent)));
    }
    if evidence.plan.is_none() {
        skipped
            .push("replica balance (moves are pending, or the manager did not respond)".to_owned());
    }
    Ok(Report { findings, advice, skipped })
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

#[cfg(test)]
mod tests;
