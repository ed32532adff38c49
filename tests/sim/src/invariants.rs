//! The invariants of every run. Each has its own file, which names the safety rule that it checks.
//!
//! The checks are pure: they take observations and return violations.
//!
//! - During a run, every 20 simulated milliseconds or on every reply: [`single_lease`], [`fresh_lease`], [`revisions`],
//!   [`owners`], [`merges`], [`voters`], [`destroyed`] and [`alive`].
//! - After every scan or backup: [`scans`] and [`backups`].
//! - After recovery: [`quotas`], [`convergence`], [`acknowledged`] and [`linearizable`].
//! - Both: [`at_most_once`] and [`time_to_live`].

use std::fmt;

pub(crate) mod acknowledged;
pub(crate) mod alive;
pub(crate) mod at_most_once;
pub(crate) mod backups;
pub(crate) mod convergence;
pub(crate) mod destroyed;
pub(crate) mod fresh_lease;
pub(crate) mod linearizable;
pub(crate) mod merges;
pub(crate) mod owners;
pub(crate) mod quotas;
pub(crate) mod revisions;
pub(crate) mod scans;
pub(crate) mod single_lease;
pub(crate) mod time_to_live;
pub(crate) mod voters;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub rule: &'static str,
    /// Describes the observation that violates the rule.
    pub detail: String,
}

impl Violation {
    pub(crate) fn new(rule: &'static str, detail: impl Into<String>) -> Self {
        Self { rule, detail: detail.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}
