//! Checks groups again while their verdict is unknown and the command has time left.
//!
//! Each check reads all rows of a group, so it is repeated only once the cluster status shows that it can succeed. A
//! node that is missing from the status is awaited while its port is open, because it is then starting or busy. A
//! stopped node, a halted replica or one behind a broken link is given up after [`GRACE`].

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_client::{Client, Error};
use annulus_proto::v1;
use annulus_runtime::{Network as _, RealNetwork};
use annulus_text::names::GroupNames;
use annulus_types::{GroupId, NodeId, RoutingTable};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{GroupView, MANAGER, Verdict, check, take_moved};
use crate::context::Context;

const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// How long a node may take to open its port again, and the routing table to show a move, a split or a merge.
const GRACE: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// No round starts with less time than this.
const MIN_ROUND_TIME: Duration = Duration::from_millis(300);

/// The next step for a group whose verdict is unknown.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    Check,
    /// Another check would fail too. These nodes, if any, are needed and have not reported.
    Await(Vec<u32>),
}

/// Replaces the unknown results in `views` as far as possible. Fails only if access is denied.
pub(super) async fn check_unknown(
    context: &Context,
    client: &Client,
    shard: Option<u64>,
    views: &mut Vec<GroupView>,
    names: &mut GroupNames,
) -> Result<(), Error> {
    let mut pause = MIN_PAUSE;
    let mut give_up_at = None;
    while views.iter().any(|view| view.verdict == Verdict::Unknown)
        && context.budget() >= MIN_ROUND_TIME
        && give_up_at.is_none_or(|at| Instant::now() < at)
    {
        sleep(pause.min(context.budget() / 4)).await;
        pause = (pause * 2).min(MAX_PAUSE);
        let Ok(Ok(table)) = timeout(context.budget(), client.routes()).await else { break };
        names.add_new(&table);
        let moved = take_moved(views, &table);
        let mut has_checked = !moved.is_empty();
        let status = timeout(context.budget() / 2, client.status(false)).await;
        let status = status.ok().and_then(Result::ok).unwrap_or_default();
        let mut awaited = BTreeSet::new();
        for view in std::mem::take(views) {
            if view.verdict != Verdict::Unknown {
                views.push(view);
            } else if let Next::Await(nodes) = next_step(&view, &table, &status) {
                awaited.extend(nodes);
                views.push(view);
            } else {
                has_checked = true;
                views.extend(Box::pin(check_again(context, client, view, shard)).await?);
            }
        }
        for (group, shards) in moved {
            views.extend(Box::pin(check(context, client, group, shards, shard)).await?);
        }
        if has_checked || is_any_listening(&table, &awaited, context.budget() / 2).await {
            give_up_at = None;
        } else if give_up_at.is_none() {
            give_up_at = Some(Instant::now() + GRACE);
            pause = MIN_PAUSE;
        }
    }
    Ok(())
}

async fn check_again(
    context: &Context,
    client: &Client,
    earlier: GroupView,
    shard: Option<u64>,
) -> Result<Vec<GroupView>, Error> {
    let views = check(context, client, earlier.group, earlier.shards.clone(), shard).await?;
    let has_failed = views.iter().all(|view| view.verdict == Verdict::Unknown);
    // A check that the timeout cut short says less than the earlier one.
    if has_failed && context.budget() < MIN_ROUND_TIME {
        return Ok(vec![earlier]);
    }
    Ok(views)
}

pub(super) fn next_step(view: &GroupView, table: &RoutingTable, status: &v1::StatusReply) -> Next {
    let report_of = |id: u32| {
        status.nodes.iter().find(|node| node.info.as_ref().is_some_and(|info| info.id == id))
    };
    let members: Vec<u32> = match table.group(GroupId(view.group)) {
        Some(route) => route.members.iter().map(|member| member.node.0).collect(),
        None if view.group == MANAGER => status.manager.iter().map(|member| member.node).collect(),
        // A check shows that the group has ended, and its shards are then looked up.
        None => return Next::Check,
    };
    let leads = |replica: &v1::ReplicaStatus| replica.group == view.group && replica.gate_open;
    let leader = status.nodes.iter().find(|node| node.replicas.iter().any(leads));
    if view.members.is_empty() {
        if leader.is_some() {
            return Next::Check;
        }
        return Next::Await(members.into_iter().filter(|id| report_of(*id).is_none()).collect());
    }
    let mut awaited = Vec::new();
    for member in view.members.iter().filter(|member| member.verdict == Verdict::Unknown) {
        let has_left = !members.is_empty() && !members.contains(&member.node);
        let report = report_of(member.node);
        let mut replicas = report.iter().flat_map(|node| &node.replicas);
        let is_running =
            replicas.any(|replica| replica.group == view.group && replica.halted.is_empty());
        let mut links = leader.iter().flat_map(|node| &node.peers);
        let is_cut_off = links
            .any(|link| link.node == member.node && link.is_broken && link.round_trip_us.is_none());
        if has_left || (is_running && !is_cut_off) {
            return Next::Check;
        }
        if report.is_none() {
            awaited.push(member.node);
        }
    }
    Next::Await(awaited)
}

async fn is_any_listening(table: &RoutingTable, nodes: &BTreeSet<u32>, limit: Duration) -> bool {
    let mut attempts = Vec::new();
    for node in nodes.iter().filter_map(|id| table.node(NodeId(*id))) {
        attempts.push(timeout(limit.min(CONNECT_TIMEOUT), RealNetwork.connect(&node.addr)));
    }
    join_all(attempts).await.iter().any(|attempt| matches!(attempt, Ok(Ok(_))))
}
