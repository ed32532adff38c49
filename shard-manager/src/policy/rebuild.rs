//! Tells a node how many of its replicas have yet to be rebuilt, and what prevents that. Pure.
//!
//! A node with a new data directory cannot know this itself, because its routing table omits the replicas that it lost
//! (N1). A group without another voter is not counted: it has no copy to rebuild from, and no majority to protect.
//! Nor is a replica that has panicked, if its group has no leader. The same entry may have halted all of them, and
//! unready nodes would then take their other groups out of service.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_types::halt;

use crate::stored::state::{StateExt, id_of, is_up};

/// Fills in the reply to the heartbeat of an admitted node. `is_heard` tells whether a node sends heartbeats, because a
/// leader that has lost its majority cannot record that in `state`.
pub(crate) fn report(
    state: &v1::ManagerState,
    heartbeat: &v1::HeartbeatRequest,
    is_heard: &dyn Fn(&v1::NodeRecord) -> bool,
    has_leader: &dyn Fn(u64) -> bool,
    reply: &mut v1::HeartbeatReply,
) {
    let Some(node) = heartbeat.info.as_ref().and_then(|info| state.node(info.id)) else { return };
    let mut missing = missing(state, heartbeat, node);
    for report in heartbeat.groups.iter().chain(&heartbeat.absent) {
        if halt::is_panic(&report.halted) && !has_leader(report.group) {
            missing.retain(|group| group.id != report.group);
        }
    }
    reply.missing_replicas = u32::try_from(missing.len()).unwrap_or(u32::MAX);
    reply.rebuild_obstacle = obstacle(state, node, &missing, is_heard);
}

/// Returns the groups that lack a working voter on the node that sent `heartbeat`.
fn missing<'a>(
    state: &'a v1::ManagerState,
    heartbeat: &v1::HeartbeatRequest,
    node: &v1::NodeRecord,
) -> Vec<&'a v1::GroupRecord> {
    let id = id_of(node);
    // A frozen replica belongs to a group that a recovery has abandoned.
    let reports = heartbeat.groups.iter().chain(&heartbeat.absent);
    let sound = reports.filter(|it| it.halted.is_empty() || it.frozen).map(|it| it.replica);
    let sound: BTreeSet<u64> = sound.collect();
    // A recovery forgets the lost replicas, and leaves groups that are too small instead.
    let was_declared_lost = state.recovery.as_ref().is_some_and(|it| it.lost.contains(&id));
    let takes_data = |it: &v1::NodeRecord| {
        is_up(it) && !it.draining && it.info.as_ref().is_some_and(|info| info.storage)
    };
    let lacks_replica = |group: &&v1::GroupRecord| match voters(group).find(|it| it.node == id) {
        Some(_) if voters(group).count() == 1 => false,
        // The node may not have received the table that creates the replicas of a new cluster.
        Some(own) if group.membership_index == 0 => {
            node.lost.contains(&own.replica)
                || heartbeat.absent.iter().any(|it| it.replica == own.replica && !it.frozen)
        }
        Some(own) => !sound.contains(&own.replica),
        None => {
            let is_short = group.id != 0 && voters(group).count() < state.replication as usize;
            was_declared_lost && takes_data(node) && is_short
        }
    };
    state.all_groups().filter(lacks_replica).collect()
}

/// Returns why the `missing` replicas of `node` are not being rebuilt, or an empty string.
fn obstacle(
    state: &v1::ManagerState,
    node: &v1::NodeRecord,
    missing: &[&v1::GroupRecord],
    is_heard: &dyn Fn(&v1::NodeRecord) -> bool,
) -> String {
    let can_vote = |it: &&v1::MemberRoute| {
        it.node != id_of(node)
            && !state.is_lost(it.replica)
            && state.node(it.node).is_some_and(|it| is_up(it) && is_heard(it))
    };
    let has_no_majority = |group: &&&v1::GroupRecord| {
        voters(group).filter(can_vote).count() * 2 <= voters(group).count()
    };
    if missing.is_empty() {
        String::new()
    } else if let Some(group) = missing.iter().find(has_no_majority) {
        format!("group {} has no majority; start its other nodes, or run `kvctl recover`", group.id)
    } else if state.settings().paused {
        "moves are paused; run `kvctl rebalance resume`".to_owned()
    } else if state.unfinished().any(|step| missing.iter().any(|group| group.id == step.group)) {
        String::new()
    } else {
        "no move is planned yet; if this lasts, run `kvctl rebalance plan`".to_owned()
    }
}

fn voters(group: &v1::GroupRecord) -> impl Iterator<Item = &v1::MemberRoute> {
    group.members.iter().filter(|member| !member.learner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::state::{DEFAULT_SETTINGS, from_plan, members_on, new_node};
    use crate::testing::{node_of, plan_of};

    /// Three nodes with three data groups, and the heartbeat of node 3 with all of its replicas.
    fn cluster(replication: u32) -> (v1::ManagerState, v1::HeartbeatRequest) {
        let mut state = from_plan(&v1::Plan { lanes: 1, replication, ..plan_of(3) }).unwrap();
        state.groups.iter_mut().chain(&mut state.manager).for_each(|it| it.membership_index = 1);
        let own = state.all_groups().flat_map(|group| members_on(group, 3));
        let groups = own.map(|it| v1::GroupReport { replica: it.replica, ..Default::default() });
        let heartbeat = v1::HeartbeatRequest { groups: groups.collect(), ..Default::default() };
        (state, heartbeat)
    }

    fn verdict(state: &v1::ManagerState, heartbeat: &v1::HeartbeatRequest) -> (usize, String) {
        let node = state.nodes.last().unwrap();
        let missing = missing(state, heartbeat, node);
        (missing.len(), obstacle(state, node, &missing, &|_| true))
    }

    #[test]
    fn wiped_node_lacks_its_replicas_and_learns_what_blocks_them() {
        let (mut state, heartbeat) = cluster(3);
        assert_eq!(verdict(&state, &heartbeat), (0, String::new()));
        let empty = v1::HeartbeatRequest::default();
        let expect = |state: &v1::ManagerState, text: &str| {
            let (count, obstacle) = verdict(state, &empty);
            let is_expected = obstacle.contains(text) && obstacle.is_empty() == text.is_empty();
            assert!(count == 4 && is_expected, "{count}: {obstacle}");
        };
        expect(&state, "no move is planned");
        state.moves.push(v1::Move { group: state.groups[0].id, ..Default::default() });
        expect(&state, "");
        state.settings = Some(v1::ClusterSettings { paused: true, ..DEFAULT_SETTINGS });
        expect(&state, "paused");
        state.nodes[0].set_state(v1::NodeState::Down);
        expect(&state, "no majority");
        assert_eq!(verdict(&state, &heartbeat).0, 0, "another node's failure does not count");
    }

    #[test]
    fn halted_replica_is_missing_unless_it_is_frozen_or_the_only_copy() {
        for (replication, frozen, expected) in [(3, false, 1), (3, true, 0), (1, false, 0)] {
            let (state, mut heartbeat) = cluster(replication);
            let report = heartbeat.groups.remove(0);
            heartbeat.absent.push(v1::GroupReport { halted: "closed".into(), frozen, ..report });
            assert_eq!(verdict(&state, &heartbeat).0, expected, "{replication} {frozen}");
        }
    }

    #[test]
    fn panicked_replica_is_missing_only_if_its_group_can_replace_it() {
        let (state, mut heartbeat) = cluster(3);
        heartbeat.info = Some(node_of(3));
        heartbeat.groups[0].group = state.all_groups().next().unwrap().id;
        heartbeat.groups[0].halted = halt::PANICKED.to_owned();
        for has_leader in [false, true] {
            let mut reply = v1::HeartbeatReply::default();
            report(&state, &heartbeat, &|_| true, &|_| has_leader, &mut reply);
            assert_eq!(reply.missing_replicas, u32::from(has_leader));
        }
    }

    #[test]
    fn new_cluster_lacks_only_lost_replicas() {
        let mut state = from_plan(&plan_of(3)).unwrap();
        let empty = v1::HeartbeatRequest::default();
        assert_eq!(verdict(&state, &empty).0, 0);
        state.nodes[2].lost = members_on(&state.groups[0], 3).map(|it| it.replica).collect();
        assert_eq!(verdict(&state, &empty).0, 1);
    }

    #[test]
    fn node_without_replicas_waits_for_small_groups_only_after_a_recovery_lost_it() {
        let (mut state, _) = cluster(3);
        state.nodes.push(new_node(node_of(4), 7));
        state.groups[0].members.truncate(1);
        let empty = v1::HeartbeatRequest::default();
        assert_eq!(verdict(&state, &empty).0, 0);
        state.recovery = Some(v1::Recovery { lost: vec![4], ..Default::default() });
        assert_eq!(verdict(&state, &empty).0, 1);
    }
}
