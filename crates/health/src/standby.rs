//! The finding for a standby, which is a restore that follows the log of another cluster.
//!
//! Invariant: nodes read only the first line of the restore marker, so the rest can change between releases. Their
//! reports have a time, and nothing else of the key's value.

use annulus_proto::v1;
use annulus_types::reserved::standby_as_of_ms;

use crate::finding::{Finding, Severity};
use crate::text::age_text;

/// The log of an idle source has a step every minute.
const MAX_AGE_MS: u64 = 5 * 60_000;

/// The report of a node that has this restore marker, and whose wall time is `now_ms`.
#[must_use]
pub fn standby_status(marker: &[u8], now_ms: u64) -> Option<v1::StandbyStatus> {
    let as_of_ms = standby_as_of_ms(marker)?;
    let age_ms = now_ms.checked_signed_diff(as_of_ms).unwrap_or(i64::MIN);
    Some(v1::StandbyStatus { as_of_ms, age_ms })
}

pub(crate) fn finding(status: v1::StandbyStatus) -> Finding {
    let new = |problem: &str, action: &str| Finding::new("standby", None, problem, action);
    if status.as_of_ms == 0 {
        let problem = "This standby has not finished its first copy, so keys are missing and it cannot be promoted.";
        let action = "Wait for `kvctl restore DEST --follow`. If it has stopped, run it again.";
        return new(problem, action).degrades_if(true);
    }
    let age = age_text(status.age_ms.unsigned_abs());
    if status.age_ms.unsigned_abs() <= MAX_AGE_MS {
        let age = if status.age_ms < 0 { "0 s" } else { &age };
        let problem = format!("This cluster is a standby, with the source's data of {age} ago.");
        let action = "This age must stay low. If it grows, check that `kvctl restore DEST --follow` and the log are \
            running. To fail over, run `kvctl restore DEST --promote`. Do not write to it before that.";
        return Finding { severity: Severity::Info, ..new(&problem, action) };
    }
    if status.age_ms < 0 {
        let problem =
            format!("The age of this standby is unknown: its last mark is {age} in the future.");
        return new(
            &problem,
            "Correct the clocks of these nodes and of `kvctl backup DEST --follow`.",
        );
    }
    let problem = format!("This standby has fallen behind: it has the source's data of {age} ago.");
    let action = "Check that `kvctl backup DEST --follow` and `kvctl restore DEST --follow` are running. If the source \
        is lost, run `kvctl restore DEST --promote`.";
    new(&problem, action)
}

#[cfg(test)]
mod tests {
    use annulus_types::reserved::STANDBY_PREFIX;

    use super::*;
    use crate::finding::Verdict;

    #[test]
    fn only_a_first_line_with_a_number_makes_a_standby() {
        for as_of_ms in (0..64).map(|shift| u64::MAX >> shift).chain([0]) {
            let marker = format!("{STANDBY_PREFIX}{as_of_ms}\n{{\"a\":\n1}}").into_bytes();
            assert_eq!(standby_status(&marker, 5).map(|it| it.as_of_ms), Some(as_of_ms));
            for at in 0..marker.len() {
                let mut damaged = marker.clone();
                damaged[at] ^= 0x80;
                let is_in_first_line = !marker[..at].contains(&b'\n');
                assert_eq!(standby_as_of_ms(&damaged).is_none(), is_in_first_line);
            }
        }
        for other in ["", "standby ", "standby -1\n", "standby 99999999999999999999", "backup 7"] {
            assert_eq!(standby_as_of_ms(other.as_bytes()), None, "{other}");
        }
    }

    #[test]
    fn standby_is_a_warning_only_while_it_is_incomplete_or_not_fresh() {
        let now_ms = 100_000_000;
        for (as_of_ms, severity, verdict, text) in [
            (0, Severity::Warning, Verdict::Degraded, "first copy"),
            (now_ms - 12_000, Severity::Info, Verdict::Healthy, "of 12 s ago"),
            (now_ms + 2_000, Severity::Info, Verdict::Healthy, "of 0 s ago"),
            (now_ms - MAX_AGE_MS, Severity::Info, Verdict::Healthy, "of 5 min ago"),
            (now_ms - MAX_AGE_MS - 1, Severity::Warning, Verdict::Healthy, "fallen behind"),
            (now_ms + 7_200_000, Severity::Warning, Verdict::Healthy, "2 h in the future"),
            (u64::MAX, Severity::Warning, Verdict::Healthy, "in the future"),
        ] {
            let marker = format!("standby {as_of_ms}\n");
            let found = finding(standby_status(marker.as_bytes(), now_ms).unwrap());
            assert_eq!((found.severity, found.verdict), (severity, verdict), "{as_of_ms}");
            assert!(found.problem.contains(text), "{}", found.problem);
            assert!(found.action.contains("--follow`"), "{}", found.action);
        }
    }
}
