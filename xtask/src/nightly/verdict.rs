//! Compares the outcomes of the nightly checks with the list of known failures.
//!
//! The run passes only if the list is exact: every listed check exists and fails as listed, and every other check
//! passes. An exit code does not say why a check failed, so an entry also names the errors that its log may contain.
//! If one of those messages is reworded, the run fails until the entry follows. An entry does not limit how far a bound
//! may be missed.

/// The checks that are known to fail.
pub const KNOWN_FAILURES: &[KnownFailure] = &[];

/// A line with one of these reports an error of the harness or of a benchmark.
const ERROR_MARKS: [&str; 4] = ["annulus-harness: ", "bench: ", "NOT MET: ", "panicked at "];

pub struct KnownFailure {
    pub check: &'static str,
    pub reason: &'static str,
    /// Each error in the log must contain one of these.
    pub errors: &'static [&'static str],
}

pub enum Outcome {
    Passed,
    /// The check exited with code 1.
    Failed {
        log: String,
    },
    /// The check could not start, crashed or ran out of time.
    Aborted {
        cause: String,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    /// A known failure, with its reason.
    Known(&'static str),
    /// Fails the run.
    Unexpected(String),
}

pub fn judge(known: &[KnownFailure], check: &str, outcome: &Outcome) -> Verdict {
    let problem = match (outcome, known.iter().find(|it| it.check == check)) {
        (Outcome::Passed, None) => return Verdict::Passed,
        (Outcome::Passed, Some(_)) => "passed, but is listed in KNOWN_FAILURES".to_owned(),
        (Outcome::Aborted { cause }, _) => format!("failed ({cause})"),
        (Outcome::Failed { log }, None) => format!("failed ({})", last_line(log)),
        (Outcome::Failed { log }, Some(known)) => {
            let errors = log.lines().filter(|line| ERROR_MARKS.iter().any(|it| line.contains(it)));
            let is_listed = |line: &&str| known.errors.iter().any(|it| line.contains(it));
            match errors.chain([last_line(log)]).find(|line| !is_listed(line)) {
                Some(line) => format!("failed, but not as listed in KNOWN_FAILURES ({line})"),
                None => return Verdict::Known(known.reason),
            }
        }
    };
    Verdict::Unexpected(problem)
}

/// Returns a line for each entry that names none of `checks`.
pub fn stale_entries(known: &[KnownFailure], checks: &[&str]) -> Vec<String> {
    let stale = known.iter().filter(|it| !checks.contains(&it.check));
    stale
        .map(|it| format!("{} is listed in KNOWN_FAILURES, but is not a check", it.check))
        .collect()
}

fn last_line(log: &str) -> &str {
    log.trim_end().lines().last().unwrap_or("no output")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: &str = "NOT MET: too slow\nok: 0 lost\nbench: missed\n";
    const KNOWN: &[KnownFailure] =
        &[KnownFailure { check: "listed", reason: "why", errors: &["too slow", "missed"] }];

    fn failed(log: &str) -> Outcome {
        Outcome::Failed { log: log.to_owned() }
    }

    fn fails_run(check: &str, outcome: &Outcome) -> bool {
        matches!(judge(KNOWN, check, outcome), Verdict::Unexpected(_))
    }

    #[test]
    fn list_must_be_right_in_both_directions() {
        assert_eq!(judge(KNOWN, "other", &Outcome::Passed), Verdict::Passed);
        assert_eq!(judge(KNOWN, "listed", &failed(SLOW)), Verdict::Known("why"));
        assert!(fails_run("listed", &Outcome::Passed));
        assert!(fails_run("other", &failed(SLOW)));
    }

    #[test]
    fn listed_check_may_fail_only_as_listed() {
        for log in [
            "",
            "annulus-harness: a write was lost\n",
            &format!("NOT MET: 3 lost\n{SLOW}"),
            &format!("thread 'load' panicked at load.rs:1:1:\n{SLOW}"),
            &format!("{SLOW}cannot stop the nodes\n"),
        ] {
            assert!(fails_run("listed", &failed(log)), "{log}");
        }
        assert!(fails_run("listed", &Outcome::Aborted { cause: "too slow".to_owned() }));
    }

    #[test]
    fn listed_name_must_be_a_check() {
        assert!(stale_entries(KNOWN, &["other", "listed"]).is_empty());
        assert_eq!(stale_entries(KNOWN, &["other"]).len(), 1);
    }
}
