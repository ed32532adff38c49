//! The phase must reach waiting repairs, and must fail if the nodes misjudge their space.

use super::*;

/// Seeds that lose a node. Timing decides which of them shows an effect, so a test runs as many as it needs.
const SEEDS: [u64; 6] = [0, 1, 7, 8, 14, 15];

fn assert_detected(rules: &[&str], reported_size: ReportedSize) {
    let is_detected = SEEDS.into_iter().any(|seed| {
        let report = run_with(seed, Trace::new(false), reported_size).unwrap();
        rules.iter().all(|rule| report.violations.iter().any(|found| found.rule == *rule))
    });
    assert!(is_detected, "no seed violates {rules:?}");
}

#[test]
fn repairs_wait_for_space_and_then_finish() {
    let has_waited = SEEDS.into_iter().any(|seed| {
        let report = run(seed, false).unwrap();
        assert!(report.violations.is_empty(), "{report:?}");
        report.waiting_groups > 0
    });
    assert!(has_waited, "every repair fitted at once");
}

#[test]
fn phase_fails_if_nodes_keep_no_reserve() {
    assert_detected(&[RESERVE_RULE], |_, _| 4);
}

#[test]
fn phase_fails_if_nodes_hide_their_space() {
    assert_detected(&[AMPLE_RULE, PROGRESS_RULE], |free_bytes, _| {
        4 * (free_bytes - LOG_GROWTH_BYTES)
    });
}
