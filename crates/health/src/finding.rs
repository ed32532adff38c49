//! A problem in the cluster, and its effect on the verdict.

use serde::Serialize;

/// A recommendation, which changes neither the verdict nor an exit code.
#[derive(Clone, Debug, Serialize)]
pub struct Advice {
    /// The rule's name, such as `add-node`. Scripts depend on it.
    pub kind: &'static str,
    /// The node to act on.
    pub node: Option<u32>,
    pub reasons: Vec<String>,
    pub action: String,
}

/// The state of the data. A finding changes it only if the data is less available, less redundant or less complete
/// than it should be, or is about to be. A slow, busy or badly configured cluster can be healthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    #[default]
    Healthy,
    /// Every group has a leader.
    Degraded,
    /// Some group has no leader, or only a corrupt one.
    Unavailable,
}

impl Verdict {
    pub const ALL: [Self; 3] = [Self::Healthy, Self::Degraded, Self::Unavailable];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Requests fail now, or will soon.
    Critical,
    Warning,
    /// Not a problem, but an operator should know it.
    Info,
}

impl Severity {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Info => "info",
        }
    }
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
    /// The verdict if this is the only finding.
    #[serde(skip)]
    pub(crate) verdict: Verdict,
    /// Whether a healthy cluster shows it for a moment, so that one sample proves nothing.
    #[serde(skip)]
    pub(crate) can_be_brief: bool,
    /// Whether the sample itself shows that the problem is less than a second old.
    #[serde(skip)]
    pub(crate) is_new: bool,
    /// The groups that have the problem. Empty if it is not about groups.
    #[serde(skip)]
    pub(crate) groups: Vec<u64>,
}

impl Finding {
    /// Whether the finding needs attention.
    #[must_use]
    pub fn is_problem(&self) -> bool {
        self.severity != Severity::Info
    }

    /// Creates a warning that does not change the verdict.
    pub(crate) fn new(
        check: &'static str,
        node: Option<u32>,
        problem: impl Into<String>,
        action: impl Into<String>,
    ) -> Self {
        Self {
            check,
            severity: Severity::Warning,
            node,
            problem: problem.into(),
            action: action.into(),
            verdict: Verdict::Healthy,
            can_be_brief: false,
            is_new: false,
            groups: Vec::new(),
        }
    }

    pub(crate) fn critical_if(self, is_critical: bool) -> Self {
        if is_critical { Self { severity: Severity::Critical, ..self } } else { self }
    }

    /// See [`Verdict`] for the findings that qualify.
    pub(crate) fn degrades_if(self, degrades: bool) -> Self {
        if degrades { Self { verdict: Verdict::Degraded, ..self } } else { self }
    }

    pub(crate) fn brief_if(self, can_be_brief: bool) -> Self {
        Self { can_be_brief, ..self }
    }

    pub(crate) fn in_groups(self, groups: Vec<u64>) -> Self {
        Self { groups, ..self }
    }

    /// Whether both are the same rule's findings about the same node, and share a group if they name any. Their
    /// figures may differ. The stages in which a node loses and regains its replicas count as one rule, and
    /// so do nodes that are down in turn.
    pub(crate) fn is_same_problem(&self, other: &Self) -> bool {
        const STAGES: [&str; 5] =
            ["node-down", "node-unreachable", "replica-halted", "replica-missing", "replica-lag"];
        let are_stages = STAGES.contains(&self.check) && STAGES.contains(&other.check);
        let share_group = self.groups.is_empty()
            || other.groups.is_empty()
            || self.groups.iter().any(|id| other.groups.contains(id));
        let are_down = [self.check, other.check]
            .iter()
            .all(|check| matches!(*check, "node-down" | "node-unreachable"));
        are_down
            || self.node == other.node && (self.check == other.check || are_stages) && share_group
    }
}
