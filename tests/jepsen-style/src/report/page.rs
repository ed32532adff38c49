//! Lays out the HTML page: verdicts, counterexamples, the timeline, and then details.

use maud::{DOCTYPE, Html, html};

use super::series::Summary;
use super::{
    Availability, Check, MIN_OUTAGE_US, Report, Verdict, counterexample, duration, number, timeline,
};
use crate::workloads::Kind;

/// Longer lists of faults start collapsed.
const MAX_OPEN_FAULTS: usize = 24;

pub(super) fn render(report: &Report) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'";
                title { (report.headline()) " · Annulus harness" }
                style { (Html::from_already_escaped_const(include_str!("style.css"))) }
            }
            body {
                header class=(if report.has_passed() { "passed" } else { "violated" }) {
                    p.hint { "Annulus harness report" }
                    h1 { (report.headline()) }
                    @if let Some(overrun) = &report.overrun { p.error { (sentence(overrun)) } }
                    @if let Some(error) = &report.error { p.error { (sentence(error)) } }
                    @if report.checks.is_empty() { p { "No workload ran, so nothing was checked." } }
                    @if let Some(note) = annulus_runtime::UNOPTIMISED_NOTE { p.hint { (note) } }
                }
                @if !report.checks.is_empty() { (verdicts(report)) }
                @for check in report.checks.iter().filter(|check| check.verdict.is_violation()) { (evidence(check)) }
                @if let Some(availability) = &report.availability {
                    section {
                        h2 { "Timeline" }
                        (figures(report, availability))
                        .scroll { (timeline::render(report, availability)) }
                        p.hint {
                            "Writes count as unavailable while the probe of any Raft group waits for "
                            (duration(MIN_OUTAGE_US)) " or more. Shading marks the faults. "
                            "Operations that lose a race, such as a transfer from a changed account, are not applied."
                        }
                    }
                    (faults(report, availability))
                }
                section {
                    h2 { "Run" }
                    dl { @for (name, value) in &report.settings { dt { (name) } dd { (value) } } }
                    @for note in &report.notes { p { (note) "." } }
                }
            }
        }
    }
}

/// Capitalises a message.
fn sentence(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().into_iter().flat_map(char::to_uppercase).chain(chars).collect()
}

fn guarantee(workload: Kind) -> &'static str {
    match workload {
        Kind::Register => "Reads and writes are linearizable",
        Kind::Set => "Acknowledged writes are never lost",
        Kind::Counter => "Increments apply exactly once",
        Kind::Bank => "Batches and snapshots are atomic",
        Kind::Modes => "Replica reads are as fresh as requested",
        Kind::Watch => "Watches miss no change",
        Kind::Lease => "Leases last as promised, and their keys disappear",
        Kind::Lock => "Locks exclude and fence",
        Kind::Append => "Logs have no gaps or duplicates",
        Kind::Transfer => "Transactions are atomic, and apply exactly once",
        Kind::Cycle => "Transactions are strictly serializable",
        Kind::Booking => "Scans in transactions see no phantoms",
    }
}

fn verdicts(report: &Report) -> Html {
    let mut checks: Vec<&Check> = report.checks.iter().collect();
    checks.sort_by_key(|check| {
        (!check.verdict.is_violation(), matches!(check.verdict, Verdict::Passed(_)))
    });
    html! {
        section {
            h2 { "Verdicts" }
            .scroll { table {
                tr {
                    th { "Verdict" } th { "Workload" } th { "Guarantee and evidence" }
                    @for name in ["Succeeded", "Not applied", "Unknown", "Median", "p99"] { th.number { (name) } }
                }
                @for Check { workload, verdict, timings } in checks {
                    @let summary = Summary::of(timings);
                    @let link = format!("#{}", workload.name());
                    tr {
                        td { span class={ "badge " (verdict.label()) } { (verdict.label()) } }
                        td { code { (workload.name()) } }
                        td { (guarantee(*workload)) .hint {
                            @match verdict {
                                Verdict::Passed(text) | Verdict::Inconclusive(text) => (sentence(text)),
                                Verdict::NotLinearizable(_) | Verdict::Violated(_) => { a href=(link) { "See the counterexample" } }
                            }
                        } }
                        @for count in [summary.counts.succeeded, summary.counts.failed, summary.counts.unknown] {
                            td.number { (number(count)) }
                        }
                        @for percent in [50, 99] { td.number { (latency(&summary, percent)) } }
                    }
                }
            } }
        }
    }
}

fn latency(summary: &Summary, percent: usize) -> String {
    summary.percentile_us(percent).map_or("–".to_owned(), duration)
}

fn evidence(check: &Check) -> Html {
    let name = check.workload.name();
    html! {
        section.counterexample id=(name) {
            h2 { "Counterexample: " (name) }
            @match &check.verdict {
                Verdict::NotLinearizable(example) => (counterexample::linearizability(example)),
                Verdict::Violated(violations) => (counterexample::violations(violations)),
                Verdict::Passed(_) | Verdict::Inconclusive(_) => {}
            }
            p.hint { "The whole history is in " code { (name) "/history.jsonl" } ", next to this report." }
        }
    }
}

fn figures(report: &Report, availability: &Availability) -> Html {
    let timings = report.checks.iter().flat_map(|check| &check.timings);
    let all = Summary::of(timings.filter(|timing| timing.completed_us < report.length_us));
    let outages = availability.outages.len() as u64;
    let mean_us = availability.lengths_us().sum::<u64>().checked_div(outages);
    let figures = [
        (duration(report.length_us), "length"),
        (
            number(all.counts.succeeded * 1_000_000 / report.length_us.max(1)),
            "successes per second",
        ),
        (latency(&all, 99), "p99 latency"),
        (format!("{:.1} %", availability.percent(report.length_us)), "write availability"),
        (number(outages), if outages == 1 { "outage" } else { "outages" }),
        (mean_us.map_or("–".to_owned(), duration), "mean outage"),
        (availability.lengths_us().max().map_or("–".to_owned(), duration), "longest outage"),
    ];
    html! { .figures { @for (value, name) in figures { div { b { (value) } .hint { (name) } } } } }
}

fn faults(report: &Report, availability: &Availability) -> Html {
    html! {
        section {
            h2 { "Faults" }
            @if report.are_faults_observed {
                p.hint {
                    "The harness injected no faults. It lists the endpoints that did not answer it for a second or "
                    "more. A partition between nodes shows only in the timeline, as leader changes and outages."
                }
            }
            @if report.faults.is_empty() {
                p { "None." }
            } @else {
                details open[report.faults.len() <= MAX_OPEN_FAULTS] {
                    summary { (report.faults.len()) " in total" }
                    .scroll { table {
                        tr { th.number { "Start" } th.number { "Length" } th { "Fault" } th { "Detail" } th.number { "Longest outage" } }
                        @for fault in &report.faults {
                            @let (start, end) = (fault.span_us.start, fault.span_us.end);
                            // An outage begins with the next write, which can follow a short fault.
                            @let overlapping = availability.outages.iter().map(|(span, _)| span)
                                .filter(|span| span.start < end.saturating_add(MIN_OUTAGE_US) && start < span.end);
                            tr {
                                td.number { (format!("{:.1} s", start as f64 / 1e6)) }
                                td.number { @if end == u64::MAX { "to the end" } @else { (duration(end - start)) } }
                                td { code { (fault.name) } }
                                td { (fault.detail) }
                                td.number { (overlapping.map(|span| span.end - span.start).max().map_or("–".to_owned(), duration)) }
                            }
                        }
                    } }
                }
            }
        }
    }
}
