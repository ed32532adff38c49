//! Collects everything that the console shows. All sources are queried concurrently and have timeouts, so a dead node
//! or manager delays a snapshot by about a second and leaves its fields empty.

use std::sync::Arc;
use std::time::Duration;

use annulus_auth::Authority;
use annulus_proto::v1;
use annulus_runtime::Env;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::traffic::Traffic;
use crate::forwarding::forwarded_request;
use crate::local::Local;
use crate::report::diagnostics::Diagnostics;
use crate::report::health::Readiness;
use crate::report::monitor::Monitor;
use crate::view::{ClusterView, ManagerLeader};

/// The timeout for the manager's moves, splits and merges, excluding network latency.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(1);
/// An older snapshot is not compared with the present, because rates would average over the time that nobody watched.
const MAX_COMPARED_AGE: Duration = Duration::from_secs(15);
const HOT_SHARDS: u32 = 100;
const HOT_KEYS: usize = 8;
/// The number of finished changes that are listed after the unfinished ones.
const FINISHED_CHANGES: usize = 5;

/// The components that a snapshot is collected from.
pub(crate) struct Sources {
    pub(crate) local: Arc<Local>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) diagnostics: Arc<Diagnostics>,
    pub(crate) monitor: Arc<Monitor>,
}

/// The cluster at one moment.
#[derive(Default)]
pub(super) struct Snapshot {
    /// Everything that each monitor may see.
    pub(super) json: String,
    /// These have names, whoever asked for the snapshot.
    pub(super) hot_keys: Vec<v1::HotKey>,
    finished_us: u64,
    /// The counters from which the next snapshot computes rates.
    measurements: Vec<v1::NodeDiagnostics>,
}

impl Snapshot {
    pub(super) fn age(&self, env: &Env) -> Duration {
        Duration::from_micros(env.clock.monotonic_us().saturating_sub(self.finished_us))
    }

    pub(super) async fn collect(sources: &Sources, previous: Option<&Self>) -> Self {
        let Sources { local, authority, readiness, diagnostics, monitor, .. } = sources;
        let previous = previous.filter(|it| it.age(&local.env) < MAX_COMPARED_AGE);
        let itself = authority.node();
        let busiest = v1::HotRequest { limit: HOT_SHARDS, ..Default::default() };
        let (assessment, hot, plans) = tokio::join!(
            Box::pin(monitor.assess()),
            Box::pin(diagnostics.hot(&busiest, &itself)),
            Box::pin(fetch_plans(&sources.view)),
        );
        let (finished_us, at_ms) = (local.env.clock.monotonic_us(), local.env.clock.wall_ms());
        let mut view = json!({ "node": local.info.id.0, "at_ms": at_ms });
        let Some(assessment) = assessment else {
            view["verdict"] = waiting(
                local.info.id.0,
                readiness.not_ready(),
                sources.view.serving.knows_cluster(),
            );
            return Self { json: view.to_string(), finished_us, ..Self::default() };
        };
        let (measurements, mut hot) =
            (assessment.sample.diagnostics.nodes.clone(), hot.unwrap_or_default());
        let before = previous.map_or(&[][..], |it| &it.measurements);
        let cluster = Cluster::new(&assessment, before);
        view["verdict"] = json!({
            "level": assessment.report.verdict,
            "headline": assessment.report.headline,
            "findings": assessment.report.findings,
            "advice": assessment.report.advice,
            "skipped": assessment.report.skipped,
        });
        view["layout"] = json!(cluster);
        view["storage"] = json!(assessment.report.storage);
        view["quotas"] =
            assessment.sample.diagnostics.quotas.iter().filter_map(describe_quota).collect();
        view["traffic"] = json!(Traffic::between(before, &measurements));
        let balance = plans.as_ref().and_then(|(_, growth)| growth.balance.as_ref());
        view["layout"]["balance"] =
            balance.iter().flat_map(|balance| &balance.nodes).map(describe_balance).collect();
        view["plans"] = json!(plans.map(|(moves, growth)| describe_plans(&moves, &growth)));
        let rate =
            |it: &v1::HotShard| json!([it.shard, it.reads_per_second + it.writes_per_second]);
        view["hot"] = json!({
            "shards": hot.shards.iter().map(rate).collect::<Value>(),
            "total": hot.reads_per_second + hot.writes_per_second,
            "window_ms": hot.window_ms,
        });
        hot.keys.truncate(HOT_KEYS);
        Self { json: view.to_string(), hot_keys: hot.keys, finished_us, measurements }
    }
}

/// A manager of an older release counts only requests as load.
pub(super) fn describe_balance(node: &v1::NodeBalance) -> Value {
    json!({
        "node": node.node,
        "bytes": node.bytes,
        "share_bytes": node.share_bytes,
        "requests_per_second": node.requests_per_second,
        "share_requests_per_second": node.share_requests_per_second,
        "load_per_second": node.load_per_second.unwrap_or(node.requests_per_second),
        "share_load_per_second": node.share_load_per_second.unwrap_or(node.share_requests_per_second),
    })
}

fn describe_quota(usage: &v1::QuotaUsage) -> Option<Value> {
    let quota = usage.quota.as_ref()?;
    Some(json!({
        "prefix": quota.label(),
        "max_bytes": quota.max_bytes,
        "max_keys": quota.max_keys,
        "evict": quota.evict,
        "bytes": usage.bytes,
        "keys": usage.keys,
        "is_complete": usage.is_complete,
        "is_full": usage.is_full,
    }))
}

/// Takes the place of the verdict while the node is not part of a running cluster.
fn waiting(id: u32, reason: Option<String>, knows_cluster: bool) -> Value {
    let action = if knows_cluster {
        "Wait, or open the console of another node. If this lasts, check the node's log."
    } else {
        "For a new cluster, run `annulus init`. Otherwise check the node's log and its `--join` addresses."
    };
    let reason = reason.as_deref().unwrap_or("is starting");
    // Some reasons have their own subject.
    let problem = if reason.starts_with("is ") || reason.starts_with("has ") {
        format!("Node {id} {reason}.")
    } else {
        format!("Node {id} is not ready: {reason}.")
    };
    let finding = json!({
        "check": "not-serving",
        "severity": "warning",
        "node": id,
        "problem": problem,
        "action": action,
    });
    json!({ "level": "waiting", "headline": "This node is not serving yet.", "findings": [finding], "skipped": [] })
}

/// Asks the manager's leader for its moves, splits and merges, including the finished ones.
async fn fetch_plans(view: &ClusterView) -> Option<(Vec<v1::Move>, v1::GrowthStatus)> {
    let limit = view.with_latency(MANAGER_TIMEOUT);
    let fetch = async {
        // A manager of an older release has moves but no splits.
        match view.manager_leader() {
            ManagerLeader::Here(manager) => {
                Some((manager.moves(true).await.ok()?, manager.growth().await.unwrap_or_default()))
            }
            ManagerLeader::At(leader) => {
                let mut admin = view.connect_admin(leader).await?;
                let request = v1::ListMovesRequest { header: None, ended: true };
                let moves = admin.list_moves(forwarded_request(request, limit)).await.ok()?;
                let request = forwarded_request(v1::GetGrowthRequest::default(), limit);
                let growth = admin.get_growth(request).await.map(tonic::Response::into_inner);
                Some((moves.into_inner().moves, growth.unwrap_or_default()))
            }
            ManagerLeader::Unknown => None,
        }
    };
    tokio::time::timeout(limit, fetch).await.ok().flatten()
}

/// Lists moves, splits and merges together: the unfinished ones, and then the latest finished ones.
pub(super) fn describe_plans(moves: &[v1::Move], growth: &v1::GrowthStatus) -> Value {
    let moves = moves.iter().map(|it| {
        let is_finished = matches!(it.state(), v1::MoveState::Done | v1::MoveState::Cancelled);
        let change = json!({
            "kind": it.kind().as_str_name(),
            "state": it.state().as_str_name(),
            "group": it.group,
            "from": it.from.as_ref().map(|member| member.node),
            "to": it.to.as_ref().map(|member| member.node),
            "reason": it.rule,
            "waiting": it.waiting,
            "bytes": it.bytes,
            "bytes_done": it.bytes_done,
        });
        (is_finished.then_some(it.ended_ms), change)
    });
    let splits = growth.splits.iter().chain(&growth.planned).map(|it| {
        let is_finished = matches!(it.state(), v1::SplitState::Done | v1::SplitState::Failed);
        let change = json!({
            "kind": "SPLIT",
            "state": it.state().as_str_name(),
            "group": it.group,
            "child": it.command.as_ref().map(|command| command.child),
            "shards": it.command.as_ref().map(|command| command.give.len()),
            "reason": it.rule,
        });
        (is_finished.then_some(it.ended_ms), change)
    });
    let merges = growth.merges.iter().chain(&growth.planned_merges).map(|it| {
        let is_finished = !matches!(it.state(), v1::MergeState::Planned | v1::MergeState::Running);
        let sources = it.command.iter().flat_map(|it| it.first.iter().chain(&it.second));
        let name = |lane: u32| format!("{}/{lane}", it.home);
        let change = json!({
            "kind": "MERGE",
            "state": it.state().as_str_name(),
            "sources": sources.clone().map(|source| source.group).collect::<Value>(),
            // The routing table no longer has the groups of a finished merge.
            "names": is_finished.then(|| [it.first_lane, it.second_lane].map(name)),
            "shards": sources.map(|source| source.shards.len()).sum::<usize>(),
            "reason": it.rule,
        });
        (is_finished.then_some(it.ended_ms), change)
    });
    let (mut finished, unfinished): (Vec<_>, Vec<_>) =
        splits.chain(moves).chain(merges).partition(|(ended_ms, _)| ended_ms.is_some());
    finished.sort_by_key(|(ended_ms, _)| *ended_ms);
    json!({
        "unfinished": unfinished.into_iter().map(|it| it.1).collect::<Value>(),
        "finished": finished.into_iter().rev().take(FINISHED_CHANGES).map(|it| it.1).collect::<Value>(),
        "blocked": growth.blocked,
        "merges_blocked": growth.merges_blocked,
    })
}
