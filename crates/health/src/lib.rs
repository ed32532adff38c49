//! The health model: a pure function from observations of a cluster to findings and a verdict.

mod capacity;
mod cluster;
mod finding;
#[doc(hidden)]
pub mod fixture;
mod groups;
mod nodes;
mod sample;
mod setup;
#[cfg(test)]
mod tests;
mod text;

use annulus_proto::v1;
use annulus_types::Error;
use serde::Serialize;

pub use crate::capacity::Advice;
pub use crate::cluster::{
    Baseline, Blocker, Cluster, GroupView, LostMajority, MemberView, NodeView, ShardView,
    StatusView,
};
pub use crate::finding::{Finding, Severity, Verdict};
pub use crate::sample::Sample;
use crate::text::name_nodes;

/// A key that exists while a restore replaces the cluster's data. A cut that has it is not backed up.
pub const RESTORE_MARKER: &[u8] = b"annulus/restore-in-progress";

/// Everything that the command has learned about the cluster.
#[derive(Debug, Default)]
pub struct Evidence {
    /// Oldest first.
    pub samples: Vec<Sample>,
    /// A new rebalance plan. `None` while moves are running, or without a manager.
    pub plan: Option<v1::RebalancePlan>,
    pub upgrade: Option<v1::UpgradeStatus>,
}

#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Critical findings first.
    pub findings: Vec<Finding>,
    pub advice: Vec<Advice>,
    /// The checks that could not run, with the reasons.
    pub skipped: Vec<String>,
}

/// Applies all rules. Fails with `NotReady` if there is no cluster yet.
pub fn diagnose(evidence: &Evidence) -> Result<Report, Error> {
    let (Some(first), Some(last)) = (evidence.samples.first(), evidence.samples.last()) else {
        return Ok(Report::default());
    };
    let baseline = Baseline::of(&first.status);
    let check = |sample: &Sample| {
        let cluster = Cluster::since(&sample.status, &baseline)?;
        Ok::<_, Error>(
            [groups::check(sample, &cluster), nodes::check(sample), setup::check(sample)].concat(),
        )
    };
    let mut findings = check(last)?;
    for sample in &evidence.samples {
        let seen = check(sample)?;
        findings.retain(|finding| seen.iter().any(|other| other.is_same_problem(finding)));
    }
    findings.extend(evidence.plan.as_ref().and_then(groups::pending_rebalance));
    findings.extend(evidence.upgrade.as_ref().and_then(nodes::unfinished_upgrade));
    findings.extend(capacity::busy_nodes(first, last));
    findings.sort_by_key(|finding| finding.severity);
    let advice = capacity::advise(first, last, &findings);

    let mut skipped = Vec::new();
    let measured = "disk latency, links, limits, certificates and CPU";
    let outdated = &last.diagnostics.outdated;
    if !outdated.is_empty() {
        skipped.push(format!("{measured} of {} (older release)", name_nodes(outdated)));
    }
    let unmeasured = |id: &u32| !outdated.contains(id) && last.measured(*id).is_none();
    let silent: Vec<u32> = last.diagnostics.silent.iter().copied().filter(unmeasured).collect();
    if !silent.is_empty() {
        skipped.push(format!("{measured} of {} (no response)", name_nodes(&silent)));
    }
    if evidence.plan.is_none() {
        skipped
            .push("replica balance (moves are pending, or the manager did not respond)".to_owned());
    }
    Ok(Report { findings, advice, skipped })
}
