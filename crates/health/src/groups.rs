//! The rules about replicas and their placement: availability, lag, balance and zones.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_types::GroupId;

use crate::cluster::{Cluster, NodeView, StatusView};
use crate::finding::Finding;
use crate::sample::Sample;
use crate::text::{commas, name_nodes};

/// Leaderships need some time to return to a node that has started.
const MIN_UPTIME_MS: u64 = 60_000;
/// The most shards that a node may lead, as a percentage of those whose home it is.
const MAX_LEADERS_PERCENT: usize = 150;

pub fn check(sample: &Sample, cluster: &Cluster<'_>) -> Vec<Finding> {
    let status = cluster.status();
    let mut findings = Vec::new();
    findings.extend(leaderless(&status));
    findings.extend(no_manager(sample));
    findings.extend(status.nodes.iter().filter_map(unreachable));
    findings.extend(sample.all_reported().filter_map(|(id, node)| halted(sample, id, node)));
    findings.extend(status.nodes.iter().filter_map(lag));
    findings.extend(paused(sample));
    findings.extend(uneven_leaders(sample, &status));
    findings.extend(zones(sample));
    findings
}

fn leaderless(status: &StatusView) -> Option<Finding> {
    let (shards, total) = (status.shards.no_leader, status.shards.total);
    (shards > 0).then(|| {
        let problem = format!("Writes to {shards} of {total} shards fail, because their groups have no leader.");
        let action = "Start the nodes that are down, or repair their links. If they are lost for good, see \
            `kvctl recover --help`.";
        Finding::new("no-leader", None, problem, action).critical_if(true)
    })
}

fn no_manager(sample: &Sample) -> Option<Finding> {
    let mut replicas = sample.status.nodes.iter().flat_map(|node| &node.replicas);
    let has_leader =
        replicas.any(|replica| replica.group == GroupId::MANAGER.0 && replica.gate_open);
    (!has_leader && sample.status.overview.is_none()).then(|| {
        let problem = "The manager has no leader. Reads and writes do not need it, but no replica is repaired or moved.";
        let action = "Start a majority of the manager's nodes. If they are lost for good, see `annulus init --help` \
            for `--adopt`.";
        Finding::new("no-manager", None, problem, action)
    })
}

fn unreachable(node: &NodeView) -> Option<Finding> {
    let id = node.id;
    (node.state == "down").then(|| {
        let problem = format!("Node {id} ({}) does not respond.", node.addr.escape_debug());
        let action = format!(
            "Start the node, or check its log and network. If it is lost for good, run `kvctl node remove {id}`."
        );
        Finding::new("node-down", Some(id), problem, action).critical_if(true)
    })
}

/// Ignores groups that are not in the routing table. Their replicas are the spare copies of a recovery.
fn halted(sample: &Sample, id: u32, node: &v1::NodeStatus) -> Option<Finding> {
    let is_in_use = |group| group == GroupId::MANAGER.0 || sample.groups().any(|it| it.id == group);
    let replica = node.replicas.iter().find(|it| !it.halted.is_empty() && is_in_use(it.group))?;
    let problem = format!(
        "The replica of group {} on node {id} is out of service: {}.",
        replica.group,
        replica.halted.escape_debug()
    );
    let action = "Check the node's log and disk. The manager replaces the replica; follow that with `kvctl moves`.";
    Some(Finding::new("replica-halted", Some(id), problem, action).critical_if(true))
}

/// A replica lags if it has not applied the entries that its group had applied in the first sample.
fn lag(node: &NodeView) -> Option<Finding> {
    let (id, count) = (node.id, node.catching_up);
    (count > 0).then(|| {
        let problem = format!("Node {id} is more than three seconds behind in {count} of its groups.");
        let action = "After a restart, wait while the lag in `kvctl groups` shrinks. Otherwise check the node's disk, \
            links and CPU, and stop no other node until it has caught up.";
        Finding::new("replica-lag", Some(id), problem, action)
    })
}

fn paused(sample: &Sample) -> Option<Finding> {
    sample.status.overview.as_ref().filter(|overview| overview.paused).map(|_| {
        let problem = "Moves are paused, so no replica is repaired or rebalanced, and no leadership is moved.";
        Finding::new("moves-paused", None, problem, "Run `kvctl rebalance resume`.")
    })
}

pub fn pending_rebalance(plan: &v1::RebalancePlan) -> Option<Finding> {
    (!plan.steps.is_empty()).then(|| {
        let problem = format!(
            "Replicas are not spread according to the nodes' weights and zones. Moves needed: {}; running: none.",
            plan.steps.len()
        );
        let action = "Run `kvctl rebalance plan`, and then `kvctl rebalance apply` with the plan's id.";
        Finding::new("replica-imbalance", None, problem, action)
    })
}

/// Reports nothing if a failure, a restart, a move or a slow disk explains the imbalance.
fn uneven_leaders(sample: &Sample, status: &StatusView) -> Vec<Finding> {
    let can_lead = |node: &NodeView| {
        let measured = sample.measured(node.id);
        node.state == "up"
            && measured.is_some_and(|it| it.uptime_ms >= MIN_UPTIME_MS && !it.has_slow_disk)
    };
    let is_moving =
        sample.status.overview.as_ref().is_none_or(|overview| !overview.moves.is_empty());
    if is_moving || !status.nodes.iter().all(|node| node.state == "removed" || can_lead(node)) {
        return Vec::new();
    }
    let uneven =
        status.nodes.iter().filter(|node| node.leaders * 100 > node.homes * MAX_LEADERS_PERCENT);
    let finding = |&NodeView { id, leaders, homes, .. }: &NodeView| {
        let problem =
            format!("Node {id} leads {leaders} shards, but is the preferred leader of {homes}.");
        let action = "Run `kvctl leader balance`, unless you moved these leaderships on purpose.";
        Finding::new("leader-imbalance", Some(id), problem, action)
    };
    uneven.map(finding).collect()
}

/// A cluster in a single zone, and a group that is too small to survive any failure, are deliberate.
fn zones(sample: &Sample) -> Option<Finding> {
    let stores = || sample.members().filter(|info| info.storage);
    let zones: BTreeSet<&str> = stores().map(|info| info.zone.as_str()).collect();
    if zones.len() < 2 {
        return None;
    }
    let unset: Vec<u32> =
        stores().filter(|info| info.zone.is_empty()).map(|info| info.id).collect();
    if !unset.is_empty() {
        let problem =
            format!("No zone is set for {}, although other nodes have one.", name_nodes(&unset));
        let action =
            "Run `kvctl node zone ID ZONE` for each, and then `kvctl rebalance plan` and `apply`.";
        return Some(Finding::new("missing-zone", None, problem, action));
    }
    let is_vital = |zone: &&&str| {
        let mut data = sample.groups().map(|group| &group.members);
        data.any(|members| {
            let voters = || members.iter().filter(|member| !member.learner);
            let inside = voters().filter(|member| sample.zone(member.node) == **zone).count();
            voters().count() >= 3 && 2 * inside >= voters().count()
        })
    };
    let vital: Vec<String> =
        zones.iter().filter(is_vital).map(|zone| format!("{zone:?}")).collect();
    (!vital.is_empty()).then(|| {
        let problem = format!(
            "Some groups lose their majority if one of these zones fails: {}.",
            commas(vital)
        );
        let action = if zones.len() < 3 {
            "Add a node in a third zone; `kvctl what-if` predicts the result."
        } else {
            "Run `kvctl rebalance plan`. If it has no moves, add nodes to the smallest zones."
        };
        Finding::new("zone-majority", None, problem, action)
    })
}
