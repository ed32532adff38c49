//! A problem that `kvctl doctor` reports.

use serde::Serialize;

use crate::output::commas;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Requests fail now, or will soon.
    Critical,
    Warning,
}

#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// The rule's name, such as `slow-disk`. Scripts depend on it.
    pub check: &'static str,
    pub severity: Severity,
    /// The node that has the problem, or `None` if it concerns the cluster.
    pub node: Option<u32>,
    pub problem: String,
    pub action: String,
}

impl Finding {
    /// Creates a warning.
    pub fn new(
        check: &'static str,
        node: Option<u32>,
        problem: impl Into<String>,
        action: impl Into<String>,
    ) -> Self {
        let (problem, action) = (problem.into(), action.into());
        Self { check, severity: Severity::Warning, node, problem, action }
    }

    pub fn critical_if(self, is_critical: bool) -> Self {
        if is_critical { Self { severity: Severity::Critical, ..self } } else { self }
    }

    /// Whether both are the same rule's findings about the same node. Their figures may differ.
    pub fn is_same_problem(&self, other: &Self) -> bool {
        (self.check, self.node) == (other.check, other.node)
    }
}

/// Formats ids as "node 1" or "nodes 1, 2".
pub fn name_nodes(ids: &[u32]) -> String {
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, commas(ids))
}
