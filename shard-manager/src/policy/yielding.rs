//! Decides which moves may yield to requests on a busy node. The nodes then pace their copies.
//!
//! Only a rebalance can wait. It keeps its full pace while any replica needs a repair or a drain, because those may be
//! waiting for its group or for its nodes.

use annulus_proto::v1;

use crate::policy::observed::ObservedState;
use crate::policy::planner_adapter::{REBALANCE, is_dead};
use crate::policy::voters::wanted_in_data_groups;
use crate::stored::command::splits;
use crate::stored::state::StateExt;

/// The data groups whose copies may yield. `now_ms` is on the replicated clock.
pub(crate) fn groups(state: &v1::ManagerState, observed: &ObservedState, now_ms: u64) -> Vec<u64> {
    let is_copy = |step: &&v1::Move| step.group != 0 && step.kind() == v1::MoveKind::Reseat;
    let copies: Vec<&v1::Move> = state.unfinished().filter(is_copy).collect();
    // A join begins with splits, and any name in the list paces the nodes' merges. The child has nothing to copy yet.
    let split = splits::running(state).map(splits::child_of);
    if (copies.is_empty() && split.is_none())
        || copies.iter().any(|step| step.priority != REBALANCE)
    {
        return Vec::new();
    }
    let corrupt = observed.corrupt(state);
    let must_go = |member: &v1::MemberRoute| {
        corrupt.contains(&member.replica)
            || state.is_lost(member.replica)
            || state.node(member.node).is_none_or(|it| it.draining || is_dead(state, it, now_ms))
    };
    let wanted = wanted_in_data_groups(state) as usize;
    let is_short = |group: &v1::GroupRecord| {
        group.members.iter().filter(|member| !member.learner).count() < wanted
    };
    let mut members = state.all_groups().flat_map(|group| &group.members);
    if members.any(must_go) || state.groups.iter().any(is_short) {
        return Vec::new();
    }
    // The other groups copy only to let a lagging voter catch up, which must not wait.
    state.running().filter(is_copy).map(|step| step.group).chain(split).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::planner_adapter::DRAIN;
    use crate::stored::state::from_plan;
    use crate::testing::plan_of;

    #[test]
    fn rebalance_yields_unless_a_repair_or_a_drain_is_waiting() {
        let mut rebalancing = from_plan(&plan_of(5)).unwrap();
        let group = rebalancing.groups[0].id;
        let planned = v1::Move { group: group + 1, priority: REBALANCE, ..Default::default() };
        let running = v1::Move { group, state: v1::MoveState::Seed.into(), ..planned.clone() };
        rebalancing.moves = vec![running, planned];
        let yielding = |change: &dyn Fn(&mut v1::ManagerState), now_ms| {
            let mut state = rebalancing.clone();
            change(&mut state);
            groups(&state, &ObservedState::new(0), now_ms)
        };
        assert_eq!(yielding(&|_| {}, 0), [group]);
        let goes_down =
            |state: &mut v1::ManagerState| state.nodes[4].set_state(v1::NodeState::Down);
        assert_eq!(yielding(&goes_down, 1_000), [group]);
        assert_eq!(yielding(&goes_down, rebalancing.settings().down_after_ms), [0; 0]);

        let only_splits = |state: &mut v1::ManagerState| {
            state.moves.clear();
            let mut split =
                v1::Split { group, state: v1::SplitState::Running.into(), ..Default::default() };
            split.command.get_or_insert_default().child = 99;
            state.growth.get_or_insert_default().splits.push(split);
        };
        assert_eq!(yielding(&only_splits, 0), [99], "a voter of the parent may need to catch up");

        let member = rebalancing.groups[1].members[0];
        let reasons: [&dyn Fn(&mut v1::ManagerState); 6] = [
            &|state| state.replication = 5,
            &|state| state.moves.clear(),
            &|state| state.moves[1].priority = 0,
            &|state| state.moves[1].priority = DRAIN,
            &|state| state.nodes[4].draining = true,
            &|state| state.nodes[member.node as usize - 1].lost.push(member.replica),
        ];
        for (at, reason) in reasons.into_iter().enumerate() {
            assert_eq!(yielding(reason, 0), [0; 0], "{at}");
        }
    }
}
