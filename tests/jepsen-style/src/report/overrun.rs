//! Finds outages that outlast their fault.
//!
//! The cluster is *out* while one group acknowledges no probe, or while the workloads have collapsed: within ten
//! seconds, at least half of their calls fail, and they have under a tenth of the successes of their best ten seconds.
//! A slow machine lowers only the successes, and lost races raise only the failures, so neither counts.
//!
//! The time counts from the end of the fault with which the outage began. Later faults do not restart it, because a
//! nemesis waits for progress before it heals, and would therefore hide the outage for as long as it lasts.

use std::ops::Range;
use std::time::Duration;

use super::{Fault, Report, duration};
use crate::journal::Completion;
use crate::nemesis::Nemesis;

const SECOND_US: u64 = 1_000_000;
/// Twice the deadline of a call, so that every waiting client reports a failure in each window.
const WINDOW_SECONDS: usize = 10;
const WINDOW_US: u64 = WINDOW_SECONDS as u64 * SECOND_US;
/// A window can start this long before the outage that it shows.
const LEAD_US: u64 = 2 * SECOND_US;
/// Twice the time in which calls resume even if the fault stays.
const MIN_LIMIT: Duration = Duration::from_secs(30);

impl Report {
    /// Describes the longest outage that outlasted an injected fault by `recovery`, and by at least 30 s.
    pub(crate) fn find_overrun(&self, recovery: Duration) -> Option<String> {
        let limit = recovery.max(MIN_LIMIT);
        let gaps = self.availability.iter().flat_map(|availability| &availability.gaps);
        let gaps = gaps.map(|gap| (gap.clone(), "a group accepted no write"));
        let collapses = collapses(self).into_iter().map(|span| (span, "most calls failed"));
        let overruns = gaps.chain(collapses).filter_map(|(outage, symptom)| {
            let fault = origin(&self.faults, outage.start)?;
            let overrun_us = outage.end.checked_sub(fault.span_us.end.max(outage.start))?;
            Some((overrun_us, symptom, fault))
        });
        let (overrun_us, symptom, fault) = overruns.max_by_key(|(overrun_us, ..)| *overrun_us)?;
        if Duration::from_micros(overrun_us) < limit {
            return None;
        }
        Some(format!(
            "{symptom} for {} after the fault {} ({}) had ended at {}; the limit is {} s (--recovery-seconds)",
            duration(overrun_us),
            fault.name,
            fault.detail,
            duration(fault.span_us.end),
            limit.as_secs()
        ))
    }
}

/// Returns the first fault that was in place, or had just ended, when an outage began.
fn origin(faults: &[Fault], start_us: u64) -> Option<&Fault> {
    // A network fault or an overload may rightly fail most calls while it lasts, so its predecessor is not to blame.
    let in_place = faults.iter().find(|fault| {
        let may_fail_calls = Nemesis::NAMES.iter().any(|(name, nemesis)| {
            *name == fault.name && (nemesis.needs_proxy() || *nemesis == Nemesis::Overload)
        });
        may_fail_calls && fault.span_us.contains(&(start_us + LEAD_US))
    });
    in_place.or_else(|| {
        faults.iter().find(|fault| start_us <= fault.span_us.end.saturating_add(WINDOW_US))
    })
}

/// Returns the periods in which the workloads had collapsed.
fn collapses(report: &Report) -> Vec<Range<u64>> {
    let seconds = (report.length_us / SECOND_US) as usize;
    let mut successes = vec![0_u64; seconds];
    let mut failures = vec![0_u64; seconds];
    for timing in report.checks.iter().flat_map(|check| &check.timings) {
        let counts = if timing.end == Completion::Ok(()) { &mut successes } else { &mut failures };
        if let Some(count) = counts.get_mut((timing.completed_us / SECOND_US) as usize) {
            *count += 1;
        }
    }
    let by_window = |counts: &[u64]| -> Vec<u64> {
        counts.windows(WINDOW_SECONDS).map(|window| window.iter().sum()).collect()
    };
    let successes = by_window(&successes);
    let failures = by_window(&failures);
    let best = successes.iter().copied().max().unwrap_or(0);
    let mut periods: Vec<Range<u64>> = Vec::new();
    for (second, (succeeded, failed)) in (0..).zip(successes.into_iter().zip(failures)) {
        if succeeded > failed || succeeded * 10 >= best {
            continue;
        }
        let start_us = second * SECOND_US;
        match periods.last_mut() {
            Some(last) if start_us < last.end => last.end = start_us + WINDOW_US,
            _ => periods.push(start_us..start_us + WINDOW_US),
        }
    }
    periods
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::Timing;
    use crate::report::{Availability, Check, Verdict};
    use crate::workloads::Kind;

    /// Successes and failures per second.
    type Rates = (usize, usize);
    const HEALTHY: Rates = (300, 20);
    const OUT: Rates = (3, 16);

    fn micros(seconds: &Range<u64>) -> Range<u64> {
        seconds.start * SECOND_US..seconds.end * SECOND_US
    }

    /// A run whose checks passed. Each phase lasts until the given second.
    fn run(phases: &[(u64, Rates)], faults: &[(&str, Range<u64>)]) -> Report {
        let mut report = Report::default();
        let mut timings = Vec::new();
        for &(until, (succeeded, failed)) in phases {
            while report.length_us < until * SECOND_US {
                let timing = |end| Timing { invoked_us: 0, completed_us: report.length_us, end };
                timings.extend(vec![timing(Completion::Ok(())); succeeded]);
                timings.extend(vec![timing(Completion::Failed); failed]);
                report.length_us += SECOND_US;
            }
        }
        let verdict = Verdict::Passed(String::new());
        report.checks.push(Check { workload: Kind::Register, verdict, timings });
        for (name, seconds) in faults {
            let detail = "node 1".to_owned();
            report.faults.push(Fault {
                name: (*name).to_owned(),
                detail,
                span_us: micros(seconds),
            });
        }
        report
    }

    #[test]
    fn outage_of_46_s_after_a_partition_fails_the_run_despite_later_faults() {
        let phases = [(20, HEALTHY), (72, OUT), (90, HEALTHY)];
        for later in [("kill", 80..82), ("backup", 27..73), ("isolate", 35..73)] {
            let mut report = run(&phases, &[("pause", 16..19), ("one-way", 20..26), later]);
            assert!(report.has_passed());
            assert_eq!(report.find_overrun(Duration::from_secs(60)), None);
            report.overrun = report.find_overrun(MIN_LIMIT);
            assert!(!report.has_passed());
            assert_eq!(report.headline(), "Failed: an outage outlasted its fault");
            for text in [report.to_string(), report.to_html()] {
                assert!(text.contains("calls failed for 46 s after the fault one-way"), "{text}");
            }
        }
    }

    #[test]
    fn outage_that_begins_just_after_the_heal_is_found() {
        let report = run(&[(28, HEALTHY), (72, OUT)], &[("one-way", 20..26), ("stop", 27..72)]);
        assert!(report.find_overrun(MIN_LIMIT).unwrap().contains("44 s after the fault one-way"));
    }

    #[test]
    fn one_group_that_stays_out_is_found_but_slow_probes_are_not() {
        let mut report = run(&[(90, HEALTHY)], &[("kill", 20..26)]);
        let slow = (20..80).map(|second| (0, micros(&(second..second + 1)))).collect();
        report.availability = Some(Availability::new(5, slow, Vec::new()));
        assert_eq!(report.find_overrun(MIN_LIMIT), None);
        report.availability = Some(Availability::new(5, vec![(0, micros(&(20..60)))], Vec::new()));
        assert!(report.find_overrun(MIN_LIMIT).unwrap().contains("no write for 34 s"));
    }

    #[test]
    fn slow_machines_lost_races_and_faults_in_place_are_not_flagged() {
        let kill = [("kill", 20..26)];
        let halves = [("kill", 15..19), ("halves", 20..85)];
        let separate = [(20, HEALTHY), (45, OUT), (46, HEALTHY), (70, OUT)];
        for (case, report) in [
            ("a starved machine", run(&[(20, HEALTHY), (90, (4, 2))], &kill)),
            ("lost races", run(&[(90, (20, 300))], &kill)),
            ("a slow restart", run(&[(20, HEALTHY), (54, (0, 0)), (90, HEALTHY)], &kill)),
            ("a long partition", run(&[(20, HEALTHY), (90, OUT)], &halves)),
            ("progress between two outages", run(&separate, &[("kill", 20..26), ("kill", 46..50)])),
            ("a short run", run(&[(5, OUT)], &[("kill", 0..1)])),
        ] {
            assert_eq!(report.find_overrun(Duration::from_secs(1)), None, "{case}");
        }
    }
}
