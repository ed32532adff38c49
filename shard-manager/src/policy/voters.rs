//! Chooses the voters of the manager's own group (H9). Pure.
//!
//! Three nodes with the manager role vote, or five if there are at least nine. The others are candidates. Every change
//! puts at risk the group that repairs all others, so changes are rare. A voter is replaced if its replica is lost or
//! corrupt, or if its node is draining, has lost the manager role, or has been down for `down_after_ms`. New voters are
//! spread over the zones. A healthy voter is replaced only to let the group survive the loss of any one zone.
//!
//! If no node can replace a draining voter, not even one that is briefly down, the voter is removed without
//! replacement. But while its data cannot leave either, it keeps voting unless `min(3, replication)` other voters
//! remain: a group of two voters tolerates no failure.
//!
//! Steps are planned one at a time. While a failed step backs off (see `backoff`), the next candidate is tried, so a
//! permanent failure blocks nothing else. A voter stays while all candidates to replace it are backing off.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_ring::crowded_zone;
use annulus_types::features::PLACEMENT_VERSION;
use annulus_types::limits::RECOVERY_EPOCH_GAP;

use crate::policy::backoff::Backoff;
use crate::policy::planner_adapter::is_dead;
use crate::stored::first_table::voter_count;
use crate::stored::state::{StateExt, id_of, is_up, members_on};

/// While a draining node still holds data, at least this many voters are kept, capped by the replication factor.
const MIN_VOTERS: usize = 3;

/// The next step for the manager's group, ignoring backoff. Returns `None` if no change is needed or possible.
#[must_use]
pub fn next_step(
    state: &v1::ManagerState,
    corrupt: &BTreeSet<u64>,
    now_ms: u64,
) -> Option<v1::Move> {
    next_due(state, corrupt, now_ms, &Backoff::default())
}

/// The next step that is not backing off.
#[must_use]
pub(crate) fn next_due(
    state: &v1::ManagerState,
    corrupt: &BTreeSet<u64>,
    now_ms: u64,
    backoff: &Backoff,
) -> Option<v1::Move> {
    let is_due = |step: &v1::Move| !backoff.is_delayed(step, now_ms);
    let group = state.group(0)?;
    let eligible: Vec<&v1::NodeRecord> =
        state.nodes.iter().filter(|node| is_eligible(node)).collect();
    let candidates: Vec<&v1::NodeRecord> = eligible
        .iter()
        .copied()
        .filter(|node| members_on(group, id_of(node)).next().is_none())
        .collect();
    let ready: Vec<&v1::NodeRecord> = candidates
        .iter()
        .copied()
        .filter(|node| is_due(&step(None, Some(id_of(node)), "")))
        .collect();
    let voters: Vec<v1::MemberRoute> =
        group.members.iter().copied().filter(|member| !member.learner).collect();
    let may_return = |node: &v1::NodeRecord| {
        let is_candidate = has_role(node) && !node.draining;
        let is_briefly_down = node.state() == v1::NodeState::Down && !is_dead(state, node, now_ms);
        is_candidate && is_briefly_down && members_on(group, id_of(node)).next().is_none()
    };
    let has_successor = !candidates.is_empty() || state.nodes.iter().any(may_return);
    let has_spare_voter = voters.len() > MIN_VOTERS.min(state.replication as usize);
    for from in &voters {
        let node = state.node(from.node);
        let is_bad = corrupt.contains(&from.replica) || state.is_lost(from.replica);
        let holds_data =
            || state.groups.iter().any(|it| members_on(it, from.node).next().is_some());
        let keeps_voting = !has_successor
            && !has_spare_voter
            && node.is_some_and(|node| is_up(node) && has_role(node))
            && holds_data();
        let should_leave = !keeps_voting
            && node.is_none_or(|node| {
                node.draining || !has_role(node) || is_dead(state, node, now_ms)
            });
        if is_bad && (keeps_voting || node.is_some_and(is_eligible)) {
            let in_place = step(Some(*from), Some(from.node), "the replica is corrupt or lost");
            if is_due(&in_place) {
                return Some(in_place);
            }
            continue;
        }
        if !is_bad && !should_leave {
            continue;
        }
        let rest: Vec<u32> =
            voters.iter().filter(|voter| voter.replica != from.replica).map(|v| v.node).collect();
        if let Some(to) = best(state, &ready, &rest) {
            let rule = "the voter's node is draining, dead, or no longer a manager";
            return Some(step(Some(*from), Some(to), rule));
        }
        // A dead voter stays, because it may return. A live voter that should leave does so if another voter is up.
        let leaves = !has_successor && should_leave && node.is_some_and(is_up);
        if leaves && rest.iter().any(|other| state.node(*other).is_some_and(is_up)) {
            let leaving =
                step(Some(*from), None, "the voter's node is draining or no longer a manager");
            if is_due(&leaving) {
                return Some(leaving);
            }
        }
    }
    if voters.len() < voter_count(eligible.len()) {
        let nodes: Vec<u32> = voters.iter().map(|voter| voter.node).collect();
        let to = best(state, &ready, &nodes)?;
        let rule = format!(
            "the group has only {} of {} voters",
            voters.len(),
            voter_count(eligible.len())
        );
        return Some(step(None, Some(to), &rule));
    }
    None
}

/// The step that takes a vote from a zone whose loss would stop the group. Every voter must be healthy. The step fills
/// no other zone beyond a minority, so no later step reverses it. There is no step while the state machine `version`
/// still allows a rollback, while the group has a move, or while a zone change awaits `kvctl rebalance apply`.
pub(crate) fn spreading_step(
    state: &v1::ManagerState,
    corrupt: &BTreeSet<u64>,
    now_ms: u64,
    backoff: &Backoff,
    version: u16,
) -> Option<v1::Move> {
    let is_pending =
        |node: &v1::NodeRecord| is_eligible(node) && zone_of(node) != node.planned_zone;
    let is_moving = state.unfinished().any(|step| step.group == 0);
    if version < PLACEMENT_VERSION || is_moving || state.nodes.iter().any(is_pending) {
        return None;
    }
    let members = &state.group(0)?.members;
    let is_healthy = |it: &v1::MemberRoute| {
        let is_intact = !corrupt.contains(&it.replica) && !state.is_lost(it.replica);
        !it.learner && is_intact && state.node(it.node).is_some_and(is_eligible)
    };
    if !members.iter().all(is_healthy) {
        return None;
    }
    let voters: Vec<u32> = members.iter().map(|member| member.node).collect();
    let mut nodes: Vec<&v1::NodeRecord> = state.nodes.iter().filter(|it| is_eligible(it)).collect();
    let infos: Vec<&v1::NodeInfo> =
        nodes.iter().copied().filter_map(|it| it.info.as_ref()).collect();
    let crowded = crowded_zone(&voters, &infos)?;
    let is_in = |node: u32, zone: &str| state.node(node).is_some_and(|it| zone_of(it) == zone);
    nodes.retain(|node| {
        let (id, zone) = (id_of(node), zone_of(node));
        let inside = voters.iter().filter(|voter| is_in(**voter, zone)).count();
        let has_room = !zone.is_empty() && 2 * (inside + 1) < voters.len();
        has_room && !voters.contains(&id) && !backoff.is_delayed(&step(None, Some(id), ""), now_ms)
    });
    let from = members.iter().filter(|it| is_in(it.node, crowded)).max_by_key(|it| it.node)?;
    let rule = format!("the group would lose its majority with the zone {crowded:?}");
    Some(step(Some(*from), Some(best(state, &nodes, &voters)?), &rule))
}

/// The number of voters below which a data group is under-replicated.
///
/// A cluster that was created with fewer nodes than its replication factor is small on purpose. A drain never takes a
/// group below the factor, so removed nodes still count. An adoption may forget them, but not a recovery.
pub(crate) fn wanted_in_data_groups(state: &v1::ManagerState) -> u32 {
    if state.shards.iter().any(|shard| shard.epoch >= RECOVERY_EPOCH_GAP) {
        return state.replication;
    }
    let stores = state.nodes.iter().filter(|node| node.info.as_ref().is_some_and(|it| it.storage));
    state.replication.min(stores.count() as u32)
}

/// The same for the manager's group, which may shrink with the cluster, but not below what the data has.
pub(crate) fn wanted_in_manager_group(state: &v1::ManagerState) -> u32 {
    let managers = || state.nodes.iter().filter(|node| has_role(node));
    let staying = managers().filter(|it| !it.draining && it.state() != v1::NodeState::Removed);
    let least = managers().count().min(MIN_VOTERS).min(state.replication as usize);
    voter_count(staying.count().max(least)) as u32
}

fn is_eligible(node: &v1::NodeRecord) -> bool {
    is_up(node) && !node.draining && has_role(node)
}

fn has_role(node: &v1::NodeRecord) -> bool {
    node.info.as_ref().is_some_and(|info| info.manager)
}

/// Picks the candidate whose zone has the fewest of the voters in `rest`. The lower id wins a tie.
fn best(state: &v1::ManagerState, candidates: &[&v1::NodeRecord], rest: &[u32]) -> Option<u32> {
    let others: Vec<&str> = rest.iter().filter_map(|node| state.node(*node)).map(zone_of).collect();
    let voters_in_zone = |node: &v1::NodeRecord| {
        let own = zone_of(node);
        (others.iter().filter(|other| **other == own).count(), id_of(node))
    };
    candidates.iter().copied().map(voters_in_zone).min().map(|(_, id)| id)
}

fn zone_of(node: &v1::NodeRecord) -> &str {
    node.info.as_ref().map_or("", |info| info.zone.as_str())
}

fn step(from: Option<v1::MemberRoute>, to: Option<u32>, rule: &str) -> v1::Move {
    v1::Move {
        kind: v1::MoveKind::Reseat.into(),
        group: 0,
        from,
        to: to.map(|node| v1::MemberRoute { node, replica: 0, learner: false }),
        rule: rule.to_owned(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::state::from_plan;
    use crate::testing::plan_of;

    fn none() -> BTreeSet<u64> {
        BTreeSet::new()
    }

    /// The outgoing and the incoming node, or 0 for none.
    fn nodes(step: &v1::Move) -> (u32, u32) {
        let node = |member: Option<v1::MemberRoute>| member.map_or(0, |member| member.node);
        (node(step.from), node(step.to))
    }

    fn zoned(zones: &[&str]) -> v1::ManagerState {
        let mut state = from_plan(&plan_of(u32::try_from(zones.len()).unwrap())).unwrap();
        for (node, zone) in state.nodes.iter_mut().zip(zones) {
            node.info.as_mut().unwrap().zone = (*zone).to_owned();
            node.planned_zone = (*zone).to_owned();
        }
        state
    }

    #[test]
    fn only_a_cluster_that_never_had_enough_nodes_wants_fewer_voters() {
        let wanted = |state: &v1::ManagerState| {
            (wanted_in_data_groups(state), wanted_in_manager_group(state))
        };
        let of = |count| from_plan(&plan_of(count)).unwrap();
        assert_eq!([1, 2, 3, 9].map(|count| wanted(&of(count))), [(1, 1), (2, 1), (3, 3), (3, 5)]);

        let mut shrunk = of(9);
        shrunk.nodes[1..].iter_mut().for_each(|node| node.set_state(v1::NodeState::Removed));
        assert_eq!(wanted(&shrunk), (3, 3));
        shrunk.replication = 1;
        assert_eq!(wanted(&shrunk), (1, 1));

        let mut recovered = of(1);
        recovered.shards[0].epoch += RECOVERY_EPOCH_GAP;
        assert_eq!(wanted(&recovered).0, 3);
    }

    #[test]
    fn healthy_manager_group_is_not_changed() {
        for count in [1, 2, 3, 8] {
            let state = from_plan(&plan_of(count)).unwrap();
            assert_eq!(next_step(&state, &none(), 0), None, "{count} nodes");
        }
    }

    #[test]
    fn dead_voter_is_replaced_by_a_candidate_in_the_same_zone() {
        // The initial voters are 1, 2 and 3. Node 5 is the only candidate in node 2's zone.
        let mut state = zoned(&["a", "b", "c", "a", "b"]);
        state.nodes[1].set_state(v1::NodeState::Down);
        state.nodes[1].down_since_ms = 1_000;
        assert_eq!(next_step(&state, &none(), 300_999), None);
        let step = next_step(&state, &none(), 301_000).unwrap();
        assert_eq!(nodes(&step), (2, 5));
    }

    #[test]
    fn vote_leaves_a_zone_only_if_the_group_then_survives_the_loss_of_any_zone() {
        let spread = |state: &v1::ManagerState| {
            let step = spreading_step(state, &none(), 0, &Backoff::default(), PLACEMENT_VERSION);
            step.map(|step| nodes(&step))
        };
        let mut state = zoned(&["a", "b", "a", "b", "c"]);
        assert_eq!(spread(&state), Some((3, 5)));
        let mut pending = state.clone();
        pending.nodes[2].planned_zone = "c".to_owned();
        assert_eq!(spread(&pending), None, "a zone change is not applied");
        state.nodes[1].set_state(v1::NodeState::Down);
        assert_eq!(spread(&state), None, "a voter is down");
        for zones in [["a", "b", "c", "d"], ["a", "a", "a", "b"], ["a", "b", "a", ""], [""; 4]] {
            assert_eq!(spread(&zoned(&zones)), None, "{zones:?}");
        }
    }

    #[test]
    fn draining_voter_is_replaced_by_a_candidate_or_stays_while_it_holds_data() {
        let mut state = from_plan(&plan_of(4)).unwrap();
        state.nodes[0].draining = true;
        assert_eq!(nodes(&next_step(&state, &none(), 0).unwrap()), (1, 4));
        let mut small = from_plan(&plan_of(3)).unwrap();
        small.nodes[0].draining = true;
        assert_eq!(next_step(&small, &none(), 0), None, "three copies need three nodes");
        // While the node votes, its corrupt replica is still repaired.
        let corrupt = BTreeSet::from([small.group(0).unwrap().members[0].replica]);
        assert_eq!(nodes(&next_step(&small, &corrupt, 0).unwrap()), (1, 1));
        let fewer_copies = v1::ManagerState { replication: 2, ..small.clone() };
        assert_eq!(nodes(&next_step(&fewer_copies, &none(), 0).unwrap()), (1, 0));
        // Now its data has moved elsewhere, for example to storage-only nodes.
        for group in &mut small.groups {
            group.members.retain(|member| member.node != 1);
        }
        assert_eq!(nodes(&next_step(&small, &none(), 0).unwrap()), (1, 0));
        // A dead voter without a replacement stays: it may return, and removing it gains nothing.
        let mut dead = from_plan(&plan_of(3)).unwrap();
        dead.nodes[0].set_state(v1::NodeState::Down);
        assert_eq!(next_step(&dead, &none(), 10_000_000), None);
    }

    #[test]
    fn draining_voter_waits_for_a_candidate_that_is_briefly_down() {
        let mut state = from_plan(&plan_of(4)).unwrap();
        state.nodes[0].draining = true;
        state.nodes[3].set_state(v1::NodeState::Down);
        state.nodes[3].down_since_ms = 1_000;
        for group in &mut state.groups {
            group.members.retain(|member| member.node != 1);
        }
        assert_eq!(next_step(&state, &none(), 300_999), None);
        assert_eq!(nodes(&next_step(&state, &none(), 301_000).unwrap()), (1, 0));
    }

    #[test]
    fn corrupt_replica_is_replaced_in_place() {
        let state = from_plan(&plan_of(5)).unwrap();
        let corrupt = BTreeSet::from([state.group(0).unwrap().members[1].replica]);
        assert_eq!(nodes(&next_step(&state, &corrupt, 0).unwrap()), (2, 2));
    }

    fn failed(state: &mut v1::ManagerState, step: &v1::Move, ended_ms: u64) {
        let mut failed = v1::Move { id: ended_ms, ended_ms, ..step.clone() };
        failed.set_state(v1::MoveState::Cancelled);
        state.moves.push(failed);
    }

    #[test]
    fn permanently_failing_step_does_not_block_other_steps() {
        let mut state = from_plan(&plan_of(5)).unwrap();
        let members = state.group(0).unwrap().members.clone();
        let corrupt = BTreeSet::from([members[0].replica, members[1].replica]);
        let due = |state: &v1::ManagerState, now_ms| {
            next_due(state, &corrupt, now_ms, &Backoff::of(state)).map(|step| nodes(&step))
        };
        assert_eq!(due(&state, 1_000), Some((1, 1)));
        let first = next_step(&state, &corrupt, 1_000).unwrap();
        failed(&mut state, &first, 1_000);
        assert_eq!(due(&state, 1_001), Some((2, 2)));
        assert_eq!(due(&state, 31_000), Some((1, 1)));
        // `next_step` ignores the backoff.
        assert_eq!(next_step(&state, &corrupt, 1_001), Some(first));
    }

    #[test]
    fn candidates_are_tried_in_turn_and_the_voter_stays_if_all_of_them_fail() {
        let mut state = from_plan(&plan_of(5)).unwrap();
        state.nodes[0].draining = true;
        let due = |state: &v1::ManagerState, now_ms| {
            next_due(state, &none(), now_ms, &Backoff::of(state))
        };
        for (at_ms, node) in [(1_000, 4), (2_000, 5)] {
            let step = due(&state, at_ms).unwrap();
            assert_eq!(nodes(&step), (1, node));
            failed(&mut state, &step, at_ms);
        }
        // The voter is not removed without replacement while candidates exist.
        assert_eq!(due(&state, 3_000), None);
        assert_eq!(nodes(&due(&state, 31_000).unwrap()), (1, 4));
    }

    #[test]
    fn group_grows_to_five_voters_at_nine_manager_nodes_and_does_not_shrink_at_eight() {
        let mut state = from_plan(&plan_of(8)).unwrap();
        let mut ninth = state.nodes[7].clone();
        ninth.info.as_mut().unwrap().id = 9;
        state.nodes.push(ninth);
        let mut added = Vec::new();
        while let Some(step) = next_step(&state, &none(), 0) {
            let (from, to) = nodes(&step);
            assert_eq!(from, 0);
            added.push(to);
            let member = v1::MemberRoute { node: to, replica: 100 + u64::from(to), learner: false };
            state.manager.as_mut().unwrap().members.push(member);
        }
        assert_eq!(added, [4, 5]);
        state.nodes[8].set_state(v1::NodeState::Down);
        assert_eq!(next_step(&state, &none(), 10_000_000), None);
    }
}
