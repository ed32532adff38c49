//! Tests of the report's figures, verdicts and escaping.

use anyhow::anyhow;

use super::series::{Summary, round_step, slices};
use super::*;
use crate::journal::Completion;

fn timing(invoked_us: u64, completed_us: u64, end: Completion<()>) -> Timing {
    Timing { invoked_us, completed_us, end }
}

#[test]
fn overlapping_gaps_of_groups_form_one_outage() {
    let gaps = vec![(0, 700..800), (1, 150..300), (0, 100..400), (2, 350..500)];
    let availability = Availability::new(3, gaps, Vec::new());
    let expected = [(100..500, BTreeSet::from([0, 1, 2])), (700..800, BTreeSet::from([0]))];
    assert_eq!(availability.outages, expected);
    assert_eq!(format!("{:.1}", availability.percent(2_000)), "75.0");
}

#[test]
fn operations_count_in_the_slice_where_they_complete() {
    let mut timings: Vec<Timing> = (1..=100).map(|us| timing(0, us, Completion::Ok(()))).collect();
    let summary = Summary::of(&timings);
    assert_eq!([50, 99, 100].map(|percent| summary.percentile_us(percent).unwrap()), [50, 99, 100]);
    timings
        .extend([timing(0, 299_999, Completion::Unknown), timing(0, 300_000, Completion::Failed)]);
    let slices = slices(timings.iter(), 300_000);
    assert_eq!(slices.iter().map(|it| it.counts.total()).collect::<Vec<_>>(), [100, 0, 1]);
    assert_eq!(slices[2].percentile_us(50), None);
}

#[test]
fn figures_are_rounded_for_reading() {
    assert_eq!(
        [999, 1_000, 1_250, 100_000, 20_040_000].map(duration),
        ["999 µs", "1 ms", "1.25 ms", "100 ms", "20 s"]
    );
    assert_eq!([999, 1_002_030].map(number), ["999", "1,002,030"]);
    assert_eq!([0, 4, 5, 801].map(|max| round_step(max, 4)), [1, 1, 2, 500]);
}

#[test]
fn only_proof_passes_and_all_text_is_escaped() {
    const TEXT: &str = "<script>\"&";
    let check = |workload, checked| Check {
        workload,
        verdict: Verdict::from(checked),
        timings: Vec::new(),
    };
    let mut report = Report::default();
    assert!(!report.has_passed(), "a run without checks proves nothing");
    report.checks.push(check(Kind::Bank, Ok(TEXT.to_owned())));
    assert!(report.has_passed());
    report.checks.push(check(Kind::Lock, Err(anyhow!(TEXT))));
    assert_eq!(report.headline(), "Failed: nothing was proved for lock");
    report.checks.push(check(Kind::Set, Err(Violations(vec![TEXT.to_owned()]).into())));
    assert_eq!(report.headline(), "Failed: a guarantee was violated in set");

    report.error = Some(TEXT.to_owned());
    report.notes.push(TEXT.to_owned());
    report.settings.push(("Key prefix", TEXT.to_owned()));
    report.faults.push(Fault {
        name: TEXT.to_owned(),
        detail: TEXT.to_owned(),
        span_us: 0..u64::MAX,
    });
    report.availability = Some(Availability::new(1, Vec::new(), vec![(0, TEXT.to_owned())]));
    let page = report.to_html();
    assert!(page.contains("&lt;script&gt;&quot;&amp;") && !page.contains("<script"));
    assert!(!page.contains("NaN"), "an empty run must still draw");
}
