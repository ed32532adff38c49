//! Says whether the cluster is well and, if not, where to look. It covers availability and replication, and leaves
//! slow links, limits and balance to `kvctl doctor`.

use std::collections::BTreeSet;

use serde::Serialize;

use super::cluster::{Cluster, GroupRow, MemberState, NodeRow, NodeState};

/// A node is reported if more than this share of its requests fails because of the cluster.
const MAX_FAULT_SHARE: f64 = 0.01;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Level {
    Healthy,
    Degraded,
    Unavailable,
    /// The node is not part of a running cluster.
    Waiting,
}

#[derive(Debug, Serialize)]
pub(super) struct Verdict {
    pub(super) level: Level,
    pub(super) headline: String,
    /// The most serious comes first.
    pub(super) findings: Vec<Finding>,
}

#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) problem: String,
    /// Commands are in backticks.
    advice: String,
}

impl Finding {
    fn new(problem: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { problem: problem.into(), advice: advice.into() }
    }
}

impl Verdict {
    pub(super) fn waiting(node: u32, reason: Option<String>) -> Self {
        let problem = format!("Node {node} {}.", reason.as_deref().unwrap_or("is starting"));
        let advice = "For a new cluster, run `annulus init`. Otherwise check the node's log and its `--join` addresses.";
        let headline = "This node is not serving yet.".to_owned();
        Self { level: Level::Waiting, headline, findings: vec![Finding::new(problem, advice)] }
    }

    /// `was_leaderless` holds the groups that had no leader in the previous snapshot, if there is a recent one.
    pub(super) fn of(cluster: &Cluster, was_leaderless: Option<&BTreeSet<u64>>) -> Self {
        // Every leadership transfer and split leaves a group without a lease for a moment.
        let is_changing_leader = |group: &GroupRow| {
            was_leaderless.is_some_and(|groups| !groups.contains(&group.id))
                && group.members.iter().all(|member| member.state != MemberState::Missing)
        };
        let stopped: Vec<u64> =
            cluster.leaderless().filter(|it| !is_changing_leader(it)).map(|it| it.id).collect();
        let mut findings = Vec::new();
        if !stopped.is_empty() {
            findings.push(Finding::new(
                format!("No leader in {}.", name_groups(&stopped)),
                "An election takes a few seconds. If a majority is gone, start its nodes or follow `kvctl status`.",
            ));
        }
        findings.extend(cluster.nodes.iter().flat_map(|node| node_findings(cluster, node)));
        match &cluster.manager {
            None => findings.push(Finding::new(
                "The manager does not respond, so moves, splits and drains are unknown.",
                "Reads and writes do not need it, but repairs do. Start a majority of its nodes; see `kvctl status`.",
            )),
            Some(manager) if manager.is_paused && manager.moves > 0 => findings.push(Finding::new(
                "Moves are paused, and some are waiting.",
                "Continue them with `kvctl rebalance resume`.",
            )),
            Some(_) => {}
        }
        let (level, headline) = if !stopped.is_empty() {
            let shards =
                cluster.shards.iter().filter(|shard| stopped.contains(&shard.group)).count();
            (
                Level::Unavailable,
                format!("{shards} of {} shards have no leader.", cluster.shards.len()),
            )
        } else if findings.is_empty() {
            (Level::Healthy, "All data is available, and all replicas are up to date.".to_owned())
        } else {
            (
                Level::Degraded,
                "Every shard has a leader, but the cluster needs attention.".to_owned(),
            )
        };
        Self { level, headline, findings }
    }
}

fn node_findings(cluster: &Cluster, node: &NodeRow) -> Vec<Finding> {
    let NodeRow { id, addr, .. } = node;
    let groups_with = |state| -> Vec<u64> {
        let groups = cluster.groups.iter();
        let groups =
            groups.filter(|it| it.members.iter().any(|it| (it.node, it.state) == (*id, state)));
        groups.map(|group| group.id).collect()
    };
    let (missing, lagging) = (groups_with(MemberState::Missing), groups_with(MemberState::Lagging));
    match node.state {
        NodeState::Down => {
            let shards = cluster.shards.iter().filter(|it| missing.contains(&it.group)).count();
            return vec![Finding::new(
                format!("Node {id} ({addr}) is down, with replicas of {shards} shards."),
                format!(
                    "Start it again. Otherwise the manager replaces its replicas after `down_after_ms` if other \
                    nodes can take them, and `kvctl node remove {id}` then removes it."
                ),
            )];
        }
        NodeState::Unreachable => {
            return vec![Finding::new(
                format!("Node {id} ({addr}) does not respond to this node or to the manager."),
                "It has just stopped or started, is overloaded, or has a broken link. Run `kvctl doctor`.",
            )];
        }
        NodeState::Up | NodeState::Draining => {}
    }
    let mut findings = Vec::new();
    if !missing.is_empty() {
        let reason = node.halted.iter().find(|(group, _)| missing.contains(group));
        let reason = reason.map(|(_, reason)| format!(": {reason}")).unwrap_or_default();
        findings.push(Finding::new(
            format!("Node {id} has no running replica of {}{reason}.", name_groups(&missing)),
            "The manager replaces failed replicas. If this lasts, read the node's log.",
        ));
    }
    if !lagging.is_empty() {
        findings.push(Finding::new(
            format!("Node {id} lags in {}.", name_groups(&lagging)),
            "This is normal after a restart. If it lasts, run `kvctl doctor`.",
        ));
    }
    if node.has_slow_disk {
        findings.push(Finding::new(
            format!("Node {id} has a slow disk, and avoids leading groups."),
            "Check the disk. `kvctl doctor` compares it with the others.",
        ));
    }
    if let Some(traffic) = &node.traffic {
        let faults = traffic.reads.faults_per_second + traffic.writes.faults_per_second;
        if faults > (traffic.reads.per_second + traffic.writes.per_second) * MAX_FAULT_SHARE {
            findings.push(Finding::new(
                format!("Requests fail on node {id}, at {faults:.1} per second."),
                "Run `kvctl doctor`. The metric `annulus_request_errors_total` has the kinds of errors.",
            ));
        }
    }
    findings
}

/// Formats "group 1" or "groups 1, 2".
fn name_groups(ids: &[u64]) -> String {
    let plural = if ids.len() == 1 { "" } else { "s" };
    format!("group{plural} {}", ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", "))
}
