//! Tests of the simulation itself. A seed produces a byte-identical trace, within one process and across processes.
//! Short runs under faults also pass all invariants, and runs with a planted bug do not.

use std::process::Command;
use std::time::Duration;

use annulus_sim::{Bug, Counts, Options, Report, Violation, run};

const SECONDS: u64 = 2;

fn short(seed: u64) -> Report {
    let options = Options { active: Duration::from_secs(SECONDS), ..Options::new(seed) };
    run(&options).expect("the simulation runs")
}

/// Runs the seed in a child process and returns its standard output.
fn trace_of_process(seed: u64) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_annulus-sim"))
        .args(["--seed", &seed.to_string(), "--seconds", &SECONDS.to_string(), "--trace"])
        .output()
        .expect("the simulation's binary starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    String::from_utf8(output.stdout).expect("the trace is UTF-8")
}

/// Asserts that two traces are equal, and reports the first differing line.
fn assert_equal(one: &str, two: &str) {
    for (number, (left, right)) in one.lines().zip(two.lines()).enumerate() {
        assert_eq!(left, right, "the traces differ at line {}", number + 1);
    }
    assert_eq!(one, two, "one trace is a prefix of the other");
}

fn printed(report: &Report) -> String {
    let mut text = report.trace.join("\n");
    text.push_str(&format!("\n{report}\n"));
    text
}

#[test]
fn trace_is_determined_by_the_seed() {
    let (first, second) = (short(7), short(7));
    assert!(first.trace.len() > 100, "the trace is too short to compare");
    assert_equal(&printed(&first), &printed(&second));

    assert_equal(&trace_of_process(7), &printed(&first));

    let other = short(8);
    assert_ne!(first.trace, other.trace);
}

/// Runs a seed and asserts that it violates no invariant.
#[track_caller]
fn passed(options: &Options) -> Report {
    let report = run(options).expect("the simulation runs");
    assert!(report.violations.is_empty(), "{:#?}\nreplay: {}", report.violations, options.replay());
    report
}

#[test]
fn short_runs_under_faults_violate_no_invariant() {
    let (mut has_disrupted_scans, mut has_disrupted_split, mut was_corrupted) =
        (false, false, false);
    let (mut has_fenced, mut has_counted) = (false, false);
    let mut has_snapshot = false;
    // Timing decides which seeds have these overlaps, so the test runs as many as it needs.
    for seed in [1, 7, 4, 5, 8, 2, 3, 6, 9] {
        let report = passed(&Options { active: Duration::from_secs(4), ..Options::new(seed) });
        let Counts { answered, faults, moves, scans, splits, backups, .. } = report.counts;
        assert!(answered > 0 && faults > 0 && backups.completed > 0, "{report}");
        assert!(moves > 0, "the new node received no replica: {report}");
        has_disrupted_scans |= scans.during_kills > 0 && scans.during_moves > 0;
        has_disrupted_split |= splits.total > 0 && splits.aimed_faults > 0;
        was_corrupted |= report.counts.corruptions > 0;
        has_fenced |= report.counts.fenced_commits > 0;
        has_counted |= report.counts.quotas.kept > 0;
        has_snapshot |= report.counts.snapshots > 0;
        let has_faults = has_disrupted_scans && has_disrupted_split && was_corrupted;
        if has_faults && has_fenced && has_counted && has_snapshot {
            return;
        }
    }
    panic!(
        "scans: {has_disrupted_scans}, split: {has_disrupted_split}, \
         corruption: {was_corrupted}, fence: {has_fenced}, usage: {has_counted}, snapshot: {has_snapshot}"
    );
}

#[test]
fn scan_checker_detects_an_engine_that_skips_the_first_key_of_a_range() {
    let active = Duration::from_secs(SECONDS);
    // Timing decides whether a scan of a short run starts at a key that exists.
    let mut runs = (7..16).map(|seed| {
        let options = Options { active, bug: Some(Bug::ScanSkipsStart), ..Options::new(seed) };
        run(&options).expect("the simulation runs").violations
    });
    let violations = runs.find(|found| !found.is_empty()).expect("the planted bug is detected");
    for Violation { rule, detail } in violations {
        assert!(rule.starts_with("scans") && detail.contains("is missing"), "{rule}: {detail}");
    }
}

/// Asserts that one of the first seeds reports the bug, with `text` in a violation of the workload's rule.
#[track_caller]
fn assert_detected(bug: Bug, workload: &str, text: &str) {
    // Watchers read stored history only if they lag at a leader change, which is rare in the shortest runs.
    let active = Duration::from_secs(if bug == Bug::HistoryIsLost { 8 } else { 3 });
    let is_detected = |seed| {
        let options = Options { active, bug: Some(bug), ..Options::new(seed) };
        let violations = run(&options).expect("the simulation runs").violations;
        violations.iter().any(|it| it.rule == workload && it.detail.contains(text))
    };
    assert!((1..10).any(is_detected), "{bug:?} was not detected");
}

#[test]
fn watch_checker_detects_missing_history() {
    assert_detected(Bug::HistoryIsLost, "watch", "no event for");
}

#[test]
fn lease_checker_detects_an_early_end_and_a_remaining_key() {
    assert_detected(Bug::LeaseEndsEarly, "lease", "ended early");
    assert_detected(Bug::LeasedKeyStays, "lease", "outlived its lease");
}

#[test]
fn lock_checker_detects_a_write_without_a_fence() {
    assert_detected(Bug::FenceIsOmitted, "lock", "superseded token");
}

#[test]
fn register_history_detects_a_transaction_without_a_fence() {
    assert_detected(Bug::FenceIsOmitted, "R1 linearizable", "");
}

#[test]
fn append_checker_detects_a_lost_key() {
    assert_detected(Bug::AppendLosesKey, "append", "lacks");
}

#[test]
fn group_of_five_voters_stays_safe_when_leadership_transfers_stall() {
    let has_stalled_transfer = |seed| {
        let active = Duration::from_secs(3);
        let report = passed(&Options { active, voters: 5, ..Options::new(seed) });
        report.trace.iter().any(|line| line.ends_with("has a stalled transfer"))
    };
    assert!((105..115).any(has_stalled_transfer));
}
