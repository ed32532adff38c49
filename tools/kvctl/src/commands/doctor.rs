//! `kvctl doctor`: looks for problems in the cluster, and says what to do about each.
//!
//! It applies the same rules as `status` ([`annulus_health`]), but watches for longer. It therefore ignores more short
//! stalls, and can measure CPU use, failing requests and overload.

use std::fmt::Write as _;
use std::time::Duration;

use annulus_client::Error;
use annulus_health::{Advice, Evidence, Finding, NodeStorage, Report, Sample, Verdict, diagnose};
use annulus_text::units::human_bytes;
use serde::Serialize;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::commands::observe::{Depth, MirrorView, Observer, mirrors};
use crate::context::Context;
use crate::exit;
use crate::output::{Answer, Table, numbers};

pub const HELP: &str = "\
Watches the cluster for about three seconds, and reports the problems that last that long: missing copies,
lag, overload, slow nodes, slow or broken links, wrong clocks, low limits, full disks, expiring certificates,
mixed versions and poor placement. It shows the age of the backup log, and warns if it has fallen behind.
It also advises when to add or drain a node, when sizes or loads are uneven, when listings without a {tag}
are costly, and when the shard count limits the cluster. Once the nodes have three days of history, it shows
the growth per day and the days until the first disk is full. Idle nodes measure their disks with a few small
writes; nothing else is changed.
A table shows each node's live data, watch history, dead bytes and log.
--timeout applies to each request.

Examples:
  kvctl doctor
  kvctl doctor -o json

Exit codes:
  0  no warning or critical finding; there may be advice
  1  at least one warning or critical finding
See `kvctl --help` for the other codes.";

/// The most samples that the rules see. If a problem appears meanwhile, newer samples replace the oldest.
const SAMPLES: usize = 4;
/// An idle node probes its disk at most once a second.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1_050);
/// An overloaded cluster answers slowly, and its operator needs the report soon.
const OVERLOAD_TIME_LIMIT: Duration = Duration::from_millis(4_600);
/// The most prefixes that `Admin.Hot` reports.
const HOT_LIMIT: u32 = 100;

#[derive(Serialize)]
struct View {
    #[serde(flatten)]
    report: Report,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    mirrors: Vec<MirrorView>,
}

pub async fn run(context: &Context) -> Result<Answer, Error> {
    let overload_deadline = Instant::now() + OVERLOAD_TIME_LIMIT;
    let client = context.connect_for_bulk().await?;
    let observer =
        Observer::new(&client, Depth::Thorough, context.limit).across_partitions(context);
    let mut evidence = watch(|| Box::pin(observer.sample()), overload_deadline).await?;
    let deadline = evidence.is_overloaded().then_some(overload_deadline);
    let ask_manager = async {
        observer.ask_manager(&mut evidence).await;
        if evidence.overview().is_some() {
            evidence.growth = observer.client().admin().growth().await.ok();
        }
    };
    // The report lists the checks that lack an answer.
    let admin = observer.client().admin();
    let (_, hot) = tokio::join!(
        until(deadline, Box::pin(ask_manager)),
        until(deadline, Box::pin(admin.hot(HOT_LIMIT))),
    );
    let listings = hot.and_then(Result::ok).map(|hot| hot.listings);
    let has_listings = listings.is_some();
    evidence.listings = listings.unwrap_or_default();
    let mut report = diagnose(&evidence)?;
    if !has_listings {
        report.skipped.push("listings without a tag (the nodes did not report them)".to_owned());
    }
    if evidence.growth.is_none() {
        report.skipped.push(
            "shard count, sizes and loads (the manager did not report its growth settings)"
                .to_owned(),
        );
    }
    let code = if report.findings.iter().any(Finding::is_problem) { exit::NO } else { exit::DONE };
    let limit = deadline.map_or(context.limit, |deadline| {
        context.limit.min(deadline.saturating_duration_since(Instant::now()))
    });
    let mirrors =
        mirrors(context, observer.client(), limit, report.verdict, &mut report.skipped).await;
    let answer = Answer::one(context.format, &View { report, mirrors }, |view| {
        let lines = view.mirrors.iter().flat_map(|it| ["  ", &it.text, "\n"]);
        let title = if view.mirrors.is_empty() { "" } else { "\nMirrors to this cluster:\n" };
        format!("{}{title}{}", text(&view.report), String::from_iter(lines))
    });
    Ok(Answer { code, ..answer })
}

/// Takes the samples. Once they show overload, it stops at `overload_deadline` with those that it has.
async fn watch<F>(sample: impl Fn() -> F, overload_deadline: Instant) -> Result<Evidence, Error>
where
    F: Future<Output = Result<Sample, Error>>,
{
    let mut evidence = Evidence::default();
    let started = Instant::now();
    evidence.samples.push(sample().await?);
    // The schedule leaves three seconds between the first sample and the last, which rates need.
    let mut scheduled = Instant::now();
    // A problem that appears meanwhile is watched for just as long.
    for _ in 1..2 * SAMPLES {
        let is_overloaded = evidence.is_overloaded();
        if evidence.samples.len() == SAMPLES {
            if is_overloaded || !evidence.has_new_problem() {
                break;
            }
            evidence.samples.remove(0);
        }
        scheduled += SAMPLE_INTERVAL;
        let due = if evidence.samples.len() == 1 && started.elapsed() >= SAMPLE_INTERVAL {
            // It takes a second sample to tell whether overload has delayed the first.
            Instant::now()
        } else if is_overloaded {
            scheduled
        } else {
            scheduled.max(Instant::now() + SAMPLE_INTERVAL)
        };
        let next = async {
            sleep_until(due).await;
            sample().await
        };
        match until(is_overloaded.then_some(overload_deadline), next).await {
            Some(Ok(next)) => evidence.samples.push(next),
            Some(Err(error)) if !is_overloaded => return Err(error),
            Some(Err(_)) | None => break,
        }
    }
    Ok(evidence)
}

async fn until<T>(deadline: Option<Instant>, work: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline, work).await.ok(),
        None => Some(work.await),
    }
}

fn text(report: &Report) -> String {
    let mut out = match report.findings.iter().filter(|it| it.is_problem()).count() {
        0 => "No problems found.\n".to_owned(),
        1 => "Found 1 problem.\n".to_owned(),
        count => format!("Found {count} problems.\n"),
    };
    if report.verdict != Verdict::Healthy {
        out = format!("{} The cluster is {}.\n", out.trim_end(), report.verdict.name());
    }
    // Writing to a string cannot fail.
    for Finding { severity, check, problem, action, .. } in &report.findings {
        let severity = severity.name();
        let _ = write!(out, "\n{severity}: {check}\n  {problem}\n  Action: {action}\n");
    }
    for Advice { kind, reasons, action, .. } in &report.advice {
        let _ = write!(out, "\nadvice: {kind}\n  {}\n  Action: {action}\n", reasons.join("\n  "));
    }
    if report.backup_log.is_reported() {
        let _ = write!(out, "\nBackup log: {}\n", report.backup_log.text());
    }
    if !report.storage.is_empty() {
        out.push_str(
            "\nDisk use (ENGINE includes DEAD; LIVE and HISTORY are before compression):\n",
        );
        for line in storage_table(&report.storage).lines() {
            let _ = writeln!(out, "  {line}");
        }
        out.push_str(
            "  The engine's journal, the ballast file and snapshots take further space.\n",
        );
    }
    if !report.capacity.summary.is_empty() {
        let _ = write!(out, "\nCapacity:\n  {}\n", report.capacity.summary.join("\n  "));
    }
    if !report.skipped.is_empty() {
        let _ = write!(out, "\nNot checked:\n  {}\n", report.skipped.join("\n  "));
    }
    out
}

fn storage_table(nodes: &[NodeStorage]) -> String {
    fn size(bytes: Option<u64>) -> String {
        bytes.map_or_else(|| "unknown".to_owned(), human_bytes)
    }
    let table = Table::of(
        nodes,
        [
            (numbers("NODE"), |row| row.node.to_string()),
            (numbers("LIVE"), |row| size(row.live_bytes)),
            (numbers("HISTORY"), |row| size(row.history_bytes)),
            (numbers("ENGINE"), |row| size(row.engine_bytes)),
            (numbers("DEAD"), |row| size(row.dead_bytes)),
            (numbers("LOG"), |row| size(row.log_bytes)),
            (numbers("FREE"), |row| size(row.disk_free_bytes)),
        ],
    );
    table.to_string()
}

#[cfg(test)]
mod tests {
    use annulus_health::fixture;
    use annulus_proto::v1;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn overloaded_cluster_with_slow_replies_is_reported_in_time() {
        let started = Instant::now();
        let sample = || async move {
            tokio::time::sleep(Duration::from_secs(2)).await;
            let uptime_ms = started.elapsed().as_millis() as u64;
            let status = fixture::reply();
            let writes = v1::RequestTotals {
                requests: uptime_ms,
                overloaded: uptime_ms,
                ..Default::default()
            };
            let node = v1::NodeDiagnostics {
                info: status.nodes[0].info.clone(),
                uptime_ms,
                writes: Some(writes),
                ..Default::default()
            };
            let diagnostics = v1::DiagnosticsReply { nodes: vec![node], ..Default::default() };
            Ok(Sample { status, diagnostics, ..Sample::default() })
        };
        let evidence = watch(sample, started + OVERLOAD_TIME_LIMIT).await.unwrap();
        assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
        let shown = text(&diagnose(&evidence).unwrap());
        assert!(shown.contains("warning: overloaded\n  Node 1 is overloaded"), "{shown}");
    }

    #[test]
    fn report_lists_findings_with_their_actions_and_skipped_checks() {
        assert_eq!(text(&Report::default()), "No problems found.\n");
        let mut status = fixture::reply();
        status.nodes.pop();
        let samples = vec![Sample { status, ..Sample::default() }];
        let shown = text(&diagnose(&Evidence { samples, ..Evidence::default() }).unwrap());
        let expected = "The cluster is degraded.\n\ncritical: node-down\n  \
            Node 3 (n3:7400) is down: it does not respond.\n  Action: Start the node";
        assert!(shown.contains(expected) && shown.contains("\nNot checked:\n  "), "{shown}");
        assert!(shown.contains("\nCapacity:\n  No forecast for nodes 1, 2, 3: "), "{shown}");
        let words = shown.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.contains("LOG FREE 1 140 B 60 B 1000 B 200 B 1 B 4.9 KiB 2 "), "{shown}");
        assert!(words.contains(&format!(" 3{}", " unknown".repeat(6))), "{shown}");
    }
}
