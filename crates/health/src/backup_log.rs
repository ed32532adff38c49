//! The age of the backup log, from the reports that `kvctl backup --follow` sends to the nodes.
//!
//! Invariants:
//! - The age keeps growing while no report arrives, so a logger that has died cannot look current.
//! - The clocks of different machines are never compared.
//!
//! The newest report counts. With several logs, it describes the one that stored a step last.

use annulus_proto::v1;
use serde::Serialize;

use crate::finding::{Finding, Severity};
use crate::text::age_text;

/// The log of an idle cluster has a step every minute.
const IDLE_INTERVAL_MS: u64 = 60_000;
/// A log has fallen behind once it is older than this many intervals.
const MAX_AGE_INTERVALS: u64 = 3;
/// A log that was stopped on purpose is a problem only for this long, so that an operator can give it up.
const RETIREMENT_MS: u64 = 86_400_000;

/// The state of the backup log. The fields are part of the JSON output of `kvctl`.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct BackupLog {
    /// False if a node did not answer, or runs an older release. It may have a later report.
    pub is_known: bool,
    /// The age of the newest restorable state. `None` without a report, or if the log cannot be restored.
    pub age_ms: Option<u64>,
    #[serde(skip)]
    report: Option<v1::BackupLogReport>,
}

impl BackupLog {
    pub(crate) fn of(reply: &v1::DiagnosticsReply) -> Self {
        let is_known = !reply.nodes.is_empty()
            && reply.silent.is_empty()
            && reply.outdated.is_empty()
            && reply.nodes.iter().all(|node| node.backup_log.is_some());
        let reports = reply.nodes.iter().filter_map(|node| {
            let record = node.backup_log?;
            // A clock that was set back must not make an old report look new.
            Some((node.wall_ms.abs_diff(record.received_at_ms), record.report?))
        });
        let Some((elapsed_ms, report)) = reports.min_by_key(|(elapsed_ms, _)| *elapsed_ms) else {
            return Self { is_known, ..Self::default() };
        };
        let age_ms = report.age_ms.map(|age_ms| age_ms.saturating_add(elapsed_ms));
        Self { is_known, age_ms, report: Some(report) }
    }

    /// Whether any node that answered has heard of a log.
    #[must_use]
    pub fn is_reported(&self) -> bool {
        self.report.is_some()
    }

    /// For example `restorable up to 12 s ago`.
    #[must_use]
    pub fn text(&self) -> String {
        match self.age_ms {
            Some(age_ms) => format!("restorable up to {} ago", age_text(age_ms)),
            None if self.is_reported() => "not restorable until a backup is complete".to_owned(),
            None if self.is_known => "none reported".to_owned(),
            None => "unknown, a node did not answer or runs an older release".to_owned(),
        }
    }

    pub(crate) fn finding(&self) -> Option<Finding> {
        let report = self.report?;
        let Some(age_ms) = self.age_ms else {
            let problem =
                "The end of the backup log cannot be restored, because no backup leads to it.";
            let action = "Wait for the backup that `kvctl backup DEST --follow` takes. If that process has stopped, \
                run it again.";
            return Some(Finding::new("backup-log", None, problem, action));
        };
        let interval_ms = report.interval_ms.max(IDLE_INTERVAL_MS);
        if age_ms <= interval_ms.saturating_mul(MAX_AGE_INTERVALS) {
            return None;
        }
        let age = age_text(age_ms);
        if !report.has_stopped {
            let problem = format!("The backup log has fallen behind: it lacks the last {age}.");
            let action = "Check that `kvctl backup DEST --follow` is running, and read its messages. To give the log \
                up, run it once more and stop it with Ctrl-C.";
            return Some(Finding::new("backup-log", None, problem, action));
        }
        let problem = format!("The backup log was stopped, and lacks the last {age}.");
        let action = "Run `kvctl backup DEST --follow` again, unless you have given the log up. This is a warning \
            only for the first day.";
        let severity = if age_ms > RETIREMENT_MS { Severity::Info } else { Severity::Warning };
        Some(Finding { severity, ..Finding::new("backup-log", None, problem, action) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(
        wall_ms: u64,
        received_at_ms: u64,
        report: Option<v1::BackupLogReport>,
    ) -> v1::NodeDiagnostics {
        let backup_log = Some(v1::BackupLogRecord { report, received_at_ms });
        v1::NodeDiagnostics { wall_ms, backup_log, ..Default::default() }
    }

    fn log(nodes: Vec<v1::NodeDiagnostics>) -> BackupLog {
        BackupLog::of(&v1::DiagnosticsReply { nodes, ..Default::default() })
    }

    #[test]
    fn newest_report_counts_and_ages_by_the_clock_of_its_node() {
        let report = |age_ms| Some(v1::BackupLogReport { age_ms, ..Default::default() });
        let older = node(900_000, 800_000, report(Some(0)));
        let newer = node(50_000, 40_000, report(Some(2_000)));
        assert_eq!(log(vec![older.clone(), newer]).text(), "restorable up to 12 s ago");
        let lost = node(50_000, 40_000, report(None));
        assert!(log(vec![older, lost]).text().starts_with("not restorable"));
    }

    #[test]
    fn missing_log_is_told_from_an_unknown_one() {
        let none = log(vec![node(1, 0, None)]);
        assert_eq!(none.text(), "none reported");
        assert!(none.finding().is_none());
        let mixed = log(vec![node(1, 0, None), v1::NodeDiagnostics::default()]);
        assert!(mixed.text().starts_with("unknown"));
    }

    #[test]
    fn log_is_a_problem_while_it_is_behind_unless_it_was_given_up() {
        for (age_ms, interval_ms, has_stopped, severity) in [
            (Some(180_000), 100, false, None),
            (Some(180_001), 100, false, Some(Severity::Warning)),
            (Some(3_700_000), 3_600_000, false, None),
            (Some(u64::MAX), 100, false, Some(Severity::Warning)),
            (Some(RETIREMENT_MS), 100, true, Some(Severity::Warning)),
            (Some(RETIREMENT_MS + 1), 100, true, Some(Severity::Info)),
            (None, 100, false, Some(Severity::Warning)),
        ] {
            let report = v1::BackupLogReport { age_ms, interval_ms, has_stopped };
            let found = log(vec![node(7, 7, Some(report))]).finding();
            assert_eq!(found.map(|finding| finding.severity), severity, "{report:?}");
        }
    }
}
