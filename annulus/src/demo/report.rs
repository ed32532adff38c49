//! Prints the demo's progress, check results and final summary.
//!
//! All numbers are measured. A failed check stays failed, and a skipped check fails the demo too.

use super::text::{grouped, grouped_count};

const MAX_PROBLEMS_SHOWN: usize = 5;

/// Collects checks and the lines of the summary.
#[derive(Debug, Default)]
pub(super) struct Report {
    passed: u64,
    failed: u64,
    /// Each skipped check with its reason.
    skipped: Vec<String>,
    summary: Vec<(&'static str, String)>,
}

impl Report {
    /// Prints the heading of a step.
    pub(super) fn step(&self, title: &str) {
        println!("\n{title}");
    }

    /// Prints a `kvctl` command that shows the same thing.
    pub(super) fn command(&self, line: &str) {
        println!("  $ annulus kvctl {line}");
    }

    /// Prints information that does not affect the result.
    pub(super) fn note(&self, text: &str) {
        println!("  {text}");
    }

    /// Records a check of a guarantee. It passes if `found` lists no problems.
    pub(super) fn check(&mut self, guarantee: &str, found: &[String]) {
        if found.is_empty() {
            self.passed += 1;
            println!("  ok      {guarantee}");
            return;
        }
        self.failed += 1;
        println!("  FAILED  {guarantee}");
        for problem in found.iter().take(MAX_PROBLEMS_SHOWN) {
            println!("          {problem}");
        }
        if found.len() > MAX_PROBLEMS_SHOWN {
            println!("          and {} more", grouped((found.len() - MAX_PROBLEMS_SHOWN) as u64));
        }
    }

    /// Records that a guarantee could not be checked.
    pub(super) fn skip(&mut self, guarantee: &str, reason: &str) {
        println!("  SKIPPED {guarantee}\n          {reason}");
        self.skipped.push(format!("{guarantee}: {reason}"));
    }

    /// Adds a line to the summary.
    pub(super) fn add_summary(&mut self, what: &'static str, text: String) {
        self.summary.push((what, text));
    }

    /// Whether at least one check ran, and none failed or was skipped.
    pub(super) fn is_success(&self) -> bool {
        self.failed == 0 && self.skipped.is_empty() && self.passed > 0
    }

    pub(super) fn print_summary(&self) {
        println!("\nSummary");
        for (what, text) in &self.summary {
            println!("  {what:<10} {text}");
        }
        println!("  {:<10} {}", "checks", self.verdict());
    }

    /// Counts the checks, and lists the skipped ones on further lines.
    pub(super) fn verdict(&self) -> String {
        let held = grouped_count(self.passed, "check");
        let counts = match self.failed {
            0 => format!("{held} passed, none failed"),
            failed => format!("{held} passed, {} FAILED", grouped(failed)),
        };
        if self.skipped.is_empty() {
            return counts;
        }
        let skipped = self.skipped.iter().map(|line| format!("\n  {:<10} {line}", "skipped"));
        let count = grouped(self.skipped.len() as u64);
        format!("{counts}, {count} SKIPPED{}", String::from_iter(skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demo_succeeds_only_if_a_check_passed_and_none_failed() {
        let mut report = Report::default();
        assert!(!report.is_success());
        report.check("a guarantee", &[]);
        assert!(report.is_success());
        report.check("another", &["a key is lost".to_owned()]);
        report.check("a third", &[]);
        assert!(!report.is_success());
    }
}
