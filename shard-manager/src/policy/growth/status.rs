//! Describes splits to operators: which are needed, why they do not start, and whether the cluster is at rest. Pure.

use annulus_proto::v1;
use annulus_types::features::SPLIT_VERSION;

use super::needed;
use super::readiness::{Obstacle, first_ready};
use crate::policy::backoff::Backoff;
use crate::policy::executor::Now;
use crate::policy::leader_zones;
use crate::policy::observed::ObservedState;
use crate::policy::planner_adapter::{WeightSource, has_unapplied_weights};
use crate::policy::schedule::{has_delayed_moves, is_manual};
use crate::policy::space;
use crate::policy::voters::spreading_step;
use crate::stored::command::splits::{is_enabled, max_group_bytes, running, stored};
use crate::stored::state::{StateExt, is_up, members_on};

/// Builds the reply to `Admin.GetGrowth`. `version` is the manager group's state machine version, and `is_idle` says
/// whether the driver has evaluated this very state and found nothing to propose.
pub(crate) fn status(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    version: u16,
    is_idle: bool,
) -> v1::GrowthStatus {
    let mut planned = needed(state, WeightSource::Applied);
    let needs_apply = planned.is_empty() && has_unapplied_weights(state);
    if needs_apply {
        planned = needed(state, WeightSource::Wanted);
    }
    let obstacle = first_ready(state, observed, now, &planned).err();
    let blocked = match obstacle {
        _ if planned.is_empty() => String::new(),
        Some(Obstacle::Engine(node)) => format!(
            "the storage engine of node {node} cannot split groups; replace it with a node that uses fjall"
        ),
        _ if !is_enabled(state) && version < SPLIT_VERSION => {
            "growth is off; run `kvctl upgrade finish`, and then `kvctl settings set growth on`"
                .to_owned()
        }
        _ if !is_enabled(state) => "growth is off; run `kvctl settings set growth on`".to_owned(),
        _ if version < SPLIT_VERSION => {
            "the manager runs an older state machine version; run `kvctl upgrade finish`".to_owned()
        }
        _ if state.settings().paused => "moves are paused; run `kvctl rebalance resume`".to_owned(),
        Some(Obstacle::Down(node)) => {
            format!("node {node} is down; start it, or wait until its replicas are replaced")
        }
        _ if needs_apply || is_manual(state) => {
            "the splits wait for an operator; run `kvctl rebalance apply`".to_owned()
        }
        _ => String::new(),
    };
    let is_due = !planned.is_empty() && blocked.is_empty();
    let is_running = running(state).is_some() || crate::stored::state::is_recovering(state);
    let settled = is_idle && !is_due && !is_running && is_at_rest(state, observed, now, version);
    if let Some(split) = running(state) {
        // The table does not show the running split yet, so the policy still asks for it.
        let same = planned.iter().position(|planned| planned.group == split.group);
        if let Some(at) = same {
            planned.remove(at);
        }
    }
    v1::GrowthStatus {
        enabled: is_enabled(state),
        max_group_bytes: max_group_bytes(state),
        splits: stored(state).to_vec(),
        blocked: if planned.is_empty() { String::new() } else { blocked },
        planned,
        settled,
        ..Default::default()
    }
}

/// The number of splits that an operator's plan needs and that can run before its rebalancing steps.
pub(crate) fn leading_splits(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    version: u16,
) -> usize {
    if !is_enabled(state) || version < SPLIT_VERSION {
        return 0;
    }
    let planned = needed(state, WeightSource::Wanted);
    match first_ready(state, observed, now, &planned) {
        Ok(_) | Err(Obstacle::Busy) => planned.len(),
        Err(_) => 0,
    }
}

/// Whether no move or leadership transfer is running or due, and every node that is up has the table.
fn is_at_rest(state: &v1::ManagerState, observed: &ObservedState, now: Now, version: u16) -> bool {
    let has_table = |node: &v1::NodeRecord| {
        observed.table_version(node).is_some_and(|(version, _)| version >= state.table_version)
    };
    if !state.nodes.iter().filter(|node| is_up(node)).all(has_table) {
        return false;
    }
    if state.settings().paused {
        return state.running().next().is_none();
    }
    let (leaders, corrupt) = (observed.leaders(state, now.mono_ms), observed.corrupt(state));
    let preferred = leader_zones::preferred(state, observed);
    let has_its_leader = |group: &v1::GroupRecord| {
        let can_lead = |id: &u32| {
            state.node(*id).is_some_and(|node| is_up(node) && !node.draining)
                && !observed.has_full_disk(*id)
                && members_on(group, *id).any(|member| {
                    let is_broken =
                        corrupt.contains(&member.replica) || state.is_lost(member.replica);
                    !member.learner && !is_broken
                })
        };
        let home = Some(group.home).filter(|home| !observed.is_slow(*home));
        let without_zones = || [group.pinned].into_iter().chain(home).find(can_lead);
        let wanted = preferred.get(&group.id).copied().or_else(without_zones);
        let wanted =
            wanted.filter(|node| *node == group.pinned || !observed.is_slow_too(state, *node));
        leaders.get(&group.id).is_some_and(|leader| wanted.is_none_or(|node| node == leader.node))
    };
    state.unfinished().next().is_none()
        && state.groups.iter().all(has_its_leader)
        && !has_delayed_moves(state, &corrupt, &space::observe(state, observed), now.group_ms)
        && spreading_step(state, &corrupt, now.group_ms, &Backoff::default(), version).is_none()
}
