//! Whether the next merge may start, and if not, why. Pure.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_types::features::MERGE_VERSION;

use crate::policy::backoff::{Backoff, delay_ms};
use crate::policy::executor::Now;
use crate::policy::growth::lacks_checkpoints;
use crate::policy::leader_zones;
use crate::policy::observed::ObservedState;
use crate::policy::observed::merge_reports::Parties;
use crate::policy::pacing::merges_from_ms;
use crate::policy::planner_adapter::has_unapplied_weights;
use crate::policy::schedule::is_manual;
use crate::policy::shares::Owners;
use crate::stored::command::balance::{loads, mode, weight};
use crate::stored::command::merges::{merge_after_ms, recent_failures};
use crate::stored::command::splits::shards_of;
use crate::stored::state::{StateExt, id_of, is_recovering, is_settled, is_up};

/// How long a merge counts as due while the nodes are not ready for it. Remains go within a minute.
pub(super) const READY_TIMEOUT_MS: u64 = 90_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    /// The merge is due, and the nodes are expected to be ready for it soon.
    Soon,
    /// The merge is not due, for this reason.
    Blocked(String),
}

/// When the nodes will have been unchanged for `merge_after`, on the replicated clock.
pub(super) fn due_at_ms(state: &v1::ManagerState) -> u64 {
    let changed_ms = state.growth.as_ref().map_or(0, |growth| growth.nodes_changed_ms);
    changed_ms.saturating_add(merge_after_ms(state))
}

/// When the backoff expires on the replicated clock, or 0 if the last merge succeeded. It applies to all groups,
/// because an aborted merge gives one of its groups a new id.
fn retry_at_ms(state: &v1::ManagerState) -> u64 {
    let mut failures = recent_failures(state);
    let Some(last) = failures.next() else { return 0 };
    last.ended_ms + delay_ms(1 + failures.count() as u32)
}

/// Checks the first planned merge. `version` is the manager group's state machine version.
pub(super) fn check(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    version: u16,
    merge: &v1::Merge,
) -> Readiness {
    let reason = match version {
        MERGE_VERSION.. => blocker(state, observed, now, merge),
        _ => Some("the manager runs an older state machine version".to_owned()),
    };
    if let Some(reason) = reason {
        return Readiness::Blocked(reason);
    }
    let Some(reason) = obstacle(state, observed, now, merge) else { return Readiness::Ready };
    let decided_ms = state.history.last().map_or(0, |decision| decision.at_ms);
    let since_ms =
        decided_ms.max(due_at_ms(state)).max(retry_at_ms(state)).max(merges_from_ms(state));
    if now.group_ms.saturating_sub(since_ms) < READY_TIMEOUT_MS {
        Readiness::Soon
    } else {
        Readiness::Blocked(reason)
    }
}

/// A reason that lasts until an operator acts or a timer expires.
fn blocker(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    merge: &v1::Merge,
) -> Option<String> {
    let Parties { first, second, .. } = Parties::of(merge.command.as_ref());
    let mut voters = state.group(first).into_iter().flat_map(|it| &it.members).map(|it| it.node);
    let to = Some(v1::MemberRoute { node: merge.home, ..Default::default() });
    let rehome = v1::Move { group: second, to, ..Default::default() };
    Some(if let Some(node) = voters.find(|id| lacks_checkpoints(state, observed, now, *id)) {
        format!(
            "the storage engine of node {node} cannot merge groups; replace it with a node that uses fjall"
        )
    } else if let Some(reason) = cluster_blocker(state, now.group_ms) {
        reason
    } else if observed.is_slow(merge.home)
        && !leader_zones::preferred(state, observed).contains_key(&first)
    {
        format!("node {} must lead both groups, but it is slow", merge.home)
    } else if would_overload(state, observed, now, second, merge.home) {
        format!("node {} would serve too much of the load with both groups", merge.home)
    } else if Backoff::of(state).is_delayed(&rehome, now.group_ms) {
        format!("a move of group {second} has failed, and is retried later")
    } else {
        return None;
    })
}

/// Whether the group's present load would help to overload `home`, so that a split for load might undo the merge.
fn would_overload(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    group: u64,
    home: u32,
) -> bool {
    if mode(state) != v1::BalanceMode::Load || !state.leader_zones.is_empty() {
        return false;
    }
    let Some(measured) = observed.meter.measurements(now.mono_ms) else { return false };
    let mut leaders = Owners::leaders(state, now.group_ms);
    let mut rate = 0;
    let mut stored = 0;
    for shard in state.shards.iter().filter(|shard| shard.group == group) {
        leaders.by_shard[shard.slice as usize] = vec![home];
        rate += measured.rates[shard.slice as usize];
        stored += weight(loads(state), shard);
    }
    // The merge policy has already allowed for a load that the stored figures show.
    let stored_total: u64 = state.shards.iter().map(|shard| weight(loads(state), shard)).sum();
    if 2 * rate * stored_total <= 3 * stored * measured.rates.iter().sum::<u64>() {
        return false;
    }
    let portion = leaders.divide(&measured.rates).into_iter().find(|portion| portion.node == home);
    // No split helps if the group has hardly any of that load, or nearly all.
    portion.is_some_and(|portion| {
        portion.is_overloaded(state)
            && (portion.amount / 20..portion.amount * 4 / 5).contains(&rate)
    })
}

/// A lasting reason that applies to every merge. `now_ms` is on the replicated clock.
pub(super) fn cluster_blocker(state: &v1::ManagerState, now_ms: u64) -> Option<String> {
    let wait_s = |until_ms: u64| until_ms.saturating_sub(now_ms).div_ceil(1_000);
    Some(if state.settings().paused {
        "moves are paused; run `kvctl rebalance resume`".to_owned()
    } else if is_recovering(state) {
        "a recovery is running".to_owned()
    } else if let Some(reason) = node_blocker(state) {
        reason
    } else if now_ms < due_at_ms(state) {
        format!("the nodes must stay unchanged for another {} s", wait_s(due_at_ms(state)))
    } else if now_ms < merges_from_ms(state) {
        let seconds = wait_s(merges_from_ms(state));
        format!("the stored sizes and loads must stay unchanged for another {seconds} s")
    } else if now_ms < retry_at_ms(state) {
        format!("the last merge did not complete; retrying in {} s", wait_s(retry_at_ms(state)))
    } else if is_manual(state) {
        "the merges wait for an operator; run `kvctl rebalance apply`".to_owned()
    } else {
        return None;
    })
}

/// A change of the nodes that an operator has yet to complete.
pub(super) fn node_blocker(state: &v1::ManagerState) -> Option<String> {
    if let Some(node) = state.nodes.iter().find(|node| node.state() == v1::NodeState::Down) {
        return Some(format!("node {} is down; start it, or remove it", id_of(node)));
    }
    has_unapplied_weights(state)
        .then(|| "a weight or zone has changed; run `kvctl rebalance apply`".to_owned())
}

/// A reason that normally goes away within seconds.
fn obstacle(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    merge: &v1::Merge,
) -> Option<String> {
    let mut up = state.nodes.iter().filter(|node| is_up(node));
    if let Some(node) = up.find(|node| observed.supported_version(node, now.mono_ms).is_none()) {
        return Some(format!("node {} has not sent a heartbeat", id_of(node)));
    }
    let is_healthy = |member: &v1::MemberRoute| {
        let seen = observed.replica(member.node, member.replica, now.mono_ms);
        !member.learner && seen.is_some_and(|seen| !seen.absent && seen.report.halted.is_empty())
    };
    if let Some(group) = state.groups.iter().find(|group| !group.members.iter().all(is_healthy)) {
        return Some(format!("group {} has a replica that is not in service", group.id));
    }
    let known: BTreeSet<u64> = state.all_groups().map(|group| group.id).collect();
    let reports = || observed.reported(state).map(|seen| (seen.node, &seen.report));
    if let Some((_, it)) = reports().find(|(_, it)| it.seal.is_some() && known.contains(&it.group))
    {
        return Some(format!("group {} is in an unfinished merge; run `kvctl doctor`", it.group));
    }
    // This comes after the other groups' checks, because its remedy is safe only if no group needs the remains.
    if let Some((node, it)) = reports().find(|(_, it)| !known.contains(&it.group)) {
        return Some(format!(
            "node {node} still has a replica of group {}, which has ended; if it stays, replace the node",
            it.group
        ));
    }
    let leaders = observed.leaders(state, now.mono_ms);
    let preferred = leader_zones::preferred(state, observed);
    let is_ready = |group: &v1::GroupRecord| {
        let shards = shards_of(state, group.id);
        let matches_table = |member: &v1::MemberRoute| {
            let seen = observed.replica(member.node, member.replica, now.mono_ms);
            observed.can_split(member.node)
                && seen.map(|seen| &seen.report).is_some_and(|report| {
                    is_settled(report)
                        && report.membership_index == group.membership_index
                        && report.machine_version >= u32::from(MERGE_VERSION)
                        && report.shards.iter().map(|it| it.shard).collect::<BTreeSet<_>>()
                            == shards
                })
        };
        let wanted = preferred.get(&group.id).copied().unwrap_or(group.home);
        leaders.get(&group.id).is_some_and(|leader| leader.node == wanted)
            && group.members.iter().all(matches_table)
    };
    let mut sources = Parties::of(merge.command.as_ref()).sources().into_iter();
    let group = sources.find(|id| !state.group(*id).is_some_and(is_ready))?;
    let leader = if preferred.is_empty() { "home" } else { "preferred leader" };
    Some(format!("group {group} is not led by its {leader}, or has a replica that is behind"))
}
