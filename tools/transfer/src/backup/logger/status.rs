//! The progress of a logger, which its activities share.
//!
//! Invariant: the age and the restorable time move only while a backup is known to lead to the stored steps.

use std::time::Duration;

use annulus_runtime::{BootTime, Clock};

use crate::backup::log::Moment;
use crate::errors::StorageFailure;

/// Each has its own current problem.
#[derive(Clone, Copy, Debug)]
pub enum Activity {
    Following,
    Probing,
    Uploading,
    BackingUp,
}

/// Whether a backup leads to the end of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cover {
    #[default]
    Unknown,
    Missing,
    /// A backup was just taken, and is being checked.
    Taken,
    From(Moment),
}

/// The counters describe this process.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LoggerStatus {
    pub steps: u64,
    pub changes: u64,
    pub stored_bytes: u64,
    /// The runs that had to begin although the cluster had a log, and the times that steps were lost.
    pub gaps: u64,
    pub backups: u64,
    pub mark_failures: u64,
    /// The total time for which marks have paused all writes. A failed attempt counts with its whole pause, if known.
    pub write_pause: Duration,
    /// The Unix time of the newest restorable state.
    pub restorable_to_ms: Option<u64>,
    /// That state has every write that was acknowledged before this time.
    as_of: Option<BootTime>,
    /// The end of the last stored step, and when its mark was requested.
    pub(super) stored: Option<(Moment, BootTime)>,
    /// Counts the stored steps that do not follow the one before.
    pub(super) starts: u64,
    pub(super) cover: Cover,
    pub(super) is_taking_backup: bool,
    /// Whether the last request to the destination failed for lack of room.
    pub(super) is_dest_full: bool,
    problems: [Option<String>; 4],
    warnings: [String; 2],
}

impl LoggerStatus {
    pub fn state(&self) -> &'static str {
        match self.cover {
            Cover::Unknown => "starting",
            Cover::Missing | Cover::Taken => "backing-up",
            Cover::From(_) => "following",
        }
    }

    /// An upper bound on the age of the newest restorable state, if there is one.
    pub fn age(&self, clock: &Clock) -> Option<Duration> {
        self.as_of.map(|time| clock.boot().since(time))
    }

    /// The failures that are being retried.
    pub fn problem(&self) -> Option<String> {
        let problems: Vec<&str> = self.problems.iter().flatten().map(String::as_str).collect();
        (!problems.is_empty()).then(|| problems.join("; and "))
    }

    /// Why the destination is not taking steps, if it is not.
    pub(super) fn storage_failure(&self) -> Option<StorageFailure> {
        let failure =
            if self.is_dest_full { StorageFailure::Full } else { StorageFailure::Unavailable };
        self.problems[Activity::Uploading as usize].is_some().then_some(failure)
    }

    /// Returns whether that is a change.
    pub(super) fn set_problem(&mut self, activity: Activity, problem: Option<String>) -> bool {
        let old = std::mem::replace(&mut self.problems[activity as usize], problem);
        old != self.problems[activity as usize]
    }

    /// Returns whether `warning` is new. A retry meets the same step and the same backup again.
    pub(super) fn note_warning(&mut self, warning: &str) -> bool {
        let is_new = self.warnings.iter().all(|it| it != warning);
        if is_new {
            self.warnings.rotate_left(1);
            warning.clone_into(&mut self.warnings[1]);
        }
        is_new
    }

    /// Records a stored step. `is_start` says that this process has not stored its predecessor.
    pub(super) fn add_step(&mut self, end: Moment, requested_at: BootTime, is_start: bool) {
        (self.steps, self.stored) = (self.steps + 1, Some((end, requested_at)));
        if is_start {
            (self.starts, self.cover) = (self.starts + 1, Cover::Unknown);
        }
        self.set_cover(self.starts, self.cover);
    }

    /// Records the result of a check that began when [`Self::starts`] was `start`. Returns whether the log has lost
    /// its cover.
    pub(super) fn set_cover(&mut self, start: u64, cover: Cover) -> bool {
        if start != self.starts {
            return false;
        }
        match (std::mem::replace(&mut self.cover, cover), cover, self.stored) {
            (_, Cover::From(base), Some((end, requested_at))) => {
                self.restorable_to_ms = Some(base.max(end).time_ms);
                self.as_of = Some(requested_at);
            }
            // Files were damaged or deleted, so the reported state is no longer restorable.
            (Cover::From(_), Cover::Missing, _) => {
                (self.restorable_to_ms, self.as_of) = (None, None);
                return true;
            }
            _ => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::log::History;

    fn moment(place: u64) -> Moment {
        let history = History { cluster: Default::default(), epochs: 0 };
        Moment { history, place: place.into(), time_ms: place }
    }

    #[test]
    fn only_states_that_a_backup_leads_to_are_reported() {
        let mut status = LoggerStatus::default();
        status.add_step(moment(10), BootTime(10), true);
        assert_eq!((status.state(), status.as_of), ("starting", None));
        status.set_cover(1, Cover::From(moment(15)));
        assert_eq!((status.state(), status.restorable_to_ms), ("following", Some(15)));
        status.add_step(moment(20), BootTime(20), false);
        status.add_step(moment(90), BootTime(90), true);
        status.set_cover(1, Cover::From(moment(15)));
        status.set_cover(2, Cover::Missing);
        assert_eq!((status.state(), status.as_of), ("backing-up", Some(BootTime(20))));
        status.set_cover(2, Cover::From(moment(90)));
        assert!(status.set_cover(2, Cover::Missing) && !status.set_cover(2, Cover::Missing));
        assert_eq!(status.as_of, None);
    }
}
