//! Scenarios for single moves. `timeouts` covers moves that cannot finish, `members` the protection of a group's size,
//! `copies` long copies, `notes` the notes for operators, `slow_disks` hand-overs, and `properties` random faults.

mod busy_nodes;
mod copies;
mod disks;
mod members;
mod notes;
mod properties;
mod replication;
mod slow_nodes;
mod stand_ins;
mod timeouts;
mod world;
mod zones;

use super::*;
use crate::policy::node_command::{CommandKind, NodeCommand};
use crate::testing::put;
use world::World;

/// A move in the first group that removes the member at index `from` and adds node `to`.
fn replacement(world: &World, from: Option<usize>, to: Option<u32>) -> v1::Move {
    let group = &world.state.groups[0];
    let member = |node| v1::MemberRoute { node, replica: 0, learner: false };
    v1::Move {
        group: group.id,
        from: from.map(|place| group.members[place]),
        to: to.map(member),
        ..Default::default()
    }
}

fn add(world: &mut World, moves: Vec<v1::Move>) -> Vec<u64> {
    let table_version = world.state.table_version;
    let plan = v1::AddMoves { plan: 1, table_version, moves, ..Default::default() };
    put(&mut world.state, Change::AddMoves(plan), world.now.group_ms).unwrap();
    world.state.unfinished().map(|step| step.id).collect()
}

fn move_of(world: &World, id: u64) -> v1::Move {
    world.state.moves.iter().find(|step| step.id == id).unwrap().clone()
}

/// A node that is not a member of the first group.
fn outsider(world: &World) -> u32 {
    let group = &world.state.groups[0];
    (1..).find(|node| members_on(group, *node).next().is_none()).unwrap()
}

/// Runs one simulation step without faults and returns the commands sent.
fn turn(world: &mut World) -> Vec<NodeCommand> {
    world.tick(250);
    world.settle();
    world.heartbeats();
    world.round(usize::MAX);
    let sent: Vec<NodeCommand> = world.in_flight.iter().map(|sent| sent.request.clone()).collect();
    while !world.in_flight.is_empty() {
        world.deliver(0, true);
    }
    sent
}

/// Runs the simulation until `done`. Returns the states that the move passed through and the commands sent.
fn run(
    world: &mut World,
    id: u64,
    done: impl Fn(&World) -> bool,
) -> (Vec<MoveState>, Vec<CommandKind>) {
    let (mut states, mut kinds) = (Vec::new(), Vec::new());
    for _ in 0..400 {
        let state = move_of(world, id).state();
        if states.last() != Some(&state) {
            states.push(state);
        }
        if done(world) {
            return (states, kinds);
        }
        kinds.extend(turn(world).iter().map(|request| request.key().kind));
    }
    panic!("not done after 400 turns: {:?} {:?}", states, move_of(world, id));
}

fn ended(id: u64) -> impl Fn(&World) -> bool {
    move |world| crate::stored::state::is_ended(move_of(world, id).state())
}

fn reached(id: u64, state: MoveState) -> impl Fn(&World) -> bool {
    move |world| move_of(world, id).state() == state
}

fn voters(world: &World, group: u64) -> Vec<u32> {
    let mut nodes: Vec<u32> =
        world.groups[&group].members.values().filter(|(_, voter)| *voter).map(|m| m.0).collect();
    nodes.sort_unstable();
    nodes
}

#[test]
fn replacing_a_follower_passes_through_every_state_and_leaves_nothing_behind() {
    use MoveState::{CatchUp, Create, Done, Lead, Planned, Retire, Seed, Swap, Verify};
    let mut world = World::new(5, 3);
    let (group, node) = (world.state.groups[0].id, outsider(&world));
    let step = replacement(&world, Some(2), Some(node));
    let left = step.from.unwrap();
    let id = add(&mut world, vec![step])[0];
    let (states, kinds) = run(&mut world, id, ended(id));
    assert_eq!(states, [Planned, Create, Seed, CatchUp, Verify, Lead, Swap, Retire, Done]);
    let expected = [
        CommandKind::Create,
        CommandKind::Seed,
        CommandKind::Change,
        CommandKind::Verify,
        CommandKind::Change,
        CommandKind::Retire,
    ];
    assert_eq!(kinds, expected);
    assert!(voters(&world, group).contains(&node) && !voters(&world, group).contains(&left.node));
    assert!(!world.nodes[&left.node].replicas.contains_key(&left.replica));
    let stored: Vec<u32> = world.state.groups[0].members.iter().map(|m| m.node).collect();
    assert!(stored.contains(&node) && stored.len() == 3);
    assert_eq!(move_of(&world, id).bytes_done, 100);
}

#[test]
fn command_is_sent_only_after_the_state_of_its_move_is_stored() {
    let mut world = World::new(5, 3);
    let step = replacement(&world, Some(2), Some(outsider(&world)));
    add(&mut world, vec![step]);
    world.heartbeats();
    let first = next(&world.state, &world.observations, world.now);
    assert!(first.iter().all(|action| matches!(action, Action::Propose(_))), "{first:?}");
    // The same inputs give the same actions.
    assert_eq!(next(&world.state, &world.observations, world.now), first);
}

#[test]
fn leader_transfers_leadership_before_it_is_removed() {
    let mut world = World::new(5, 3);
    let group = world.state.groups[0].id;
    let home = world.state.groups[0].home;
    assert_eq!(world.leader_node(group), Some(home));
    let step = replacement(&world, Some(0), Some(outsider(&world)));
    let id = add(&mut world, vec![step])[0];
    let (_, kinds) = run(&mut world, id, ended(id));
    let transfer = kinds.iter().position(|kind| *kind == CommandKind::Transfer).unwrap();
    let last_change = kinds.iter().rposition(|kind| *kind == CommandKind::Change).unwrap();
    assert!(transfer < last_change);
    assert_eq!(move_of(&world, id).state(), MoveState::Done);
    assert_ne!(world.leader_node(group), Some(home));
}

#[test]
fn leadership_transfer_is_repeated_if_the_outgoing_member_is_reelected() {
    let mut world = World::new(5, 3);
    let group = world.state.groups[0].id;
    let step = replacement(&world, Some(0), Some(outsider(&world)));
    let left = step.from.unwrap();
    let id = add(&mut world, vec![step])[0];
    run(&mut world, id, reached(id, MoveState::Swap));
    // The old leader wins an election before the membership changes.
    let place = world.groups[&group].members.iter().filter(|(_, member)| member.1);
    let place = place.map(|(replica, _)| *replica).position(|replica| replica == left.replica);
    world.elect(group, place.unwrap());
    let (_, kinds) = run(&mut world, id, ended(id));
    assert!(kinds.contains(&CommandKind::Transfer), "{kinds:?}");
    assert_eq!(move_of(&world, id).state(), MoveState::Done);
}

#[test]
fn next_leader_completes_an_interrupted_joint_consensus_change() {
    for leads in [1, 2] {
        let mut world = World::new(5, 3);
        let (group, node) = (world.state.groups[0].id, outsider(&world));
        let step = replacement(&world, Some(2), Some(node));
        let left = step.from.unwrap();
        let next = world.state.groups[0].members[leads].replica;
        let id = add(&mut world, vec![step])[0];
        run(&mut world, id, reached(id, MoveState::Swap));
        world.is_slow = true;
        turn(&mut world);
        assert!(world.is_joint(group));
        // Before the final, non-joint membership is written, elect a remaining member or the outgoing one.
        let voters_of = world.groups[&group].members.iter().filter(|(_, member)| member.1);
        let place = voters_of.map(|(replica, _)| *replica).position(|replica| replica == next);
        world.elect(group, place.unwrap());
        world.is_slow = false;
        let (_, kinds) = run(&mut world, id, ended(id));
        assert_eq!(move_of(&world, id).state(), MoveState::Done);
        assert_eq!(kinds.contains(&CommandKind::Transfer), next == left.replica, "{kinds:?}");
        let voters = voters(&world, group);
        assert!(voters.contains(&node) && !voters.contains(&left.node), "{voters:?}");
    }
}

#[test]
fn joint_consensus_change_is_completed_even_if_it_belongs_to_no_move() {
    for place in [0, 2] {
        let mut world = World::new(5, 3);
        let group = world.state.groups[0].id;
        // Remove the leader in one run and a follower in the other.
        let gone = world.state.groups[0].members[place];
        turn(&mut world);
        world.leave_joint(group, gone.replica);
        for _ in 0..120 {
            turn(&mut world);
        }
        assert!(!world.is_joint(group));
        assert!(!world.groups[&group].members.contains_key(&gone.replica));
        assert!(!world.nodes[&gone.node].replicas.contains_key(&gone.replica));
    }
}

#[test]
fn move_is_cancelled_if_the_group_loses_its_leader_before_the_learner_is_added() {
    for state in [MoveState::Create, MoveState::Seed] {
        let mut world = World::new(5, 3);
        let node = outsider(&world);
        let step = replacement(&world, Some(2), Some(node));
        let others: Vec<u32> =
            world.state.groups[0].members[..2].iter().map(|member| member.node).collect();
        let id = add(&mut world, vec![step])[0];
        run(&mut world, id, reached(id, state));
        for other in &others {
            world.kill(*other);
        }
        let since = world.now.mono_ms;
        run(&mut world, id, ended(id));
        assert!(world.now.mono_ms - since >= MOVE_TIMEOUT_MS);
        let ended = move_of(&world, id);
        assert_eq!((ended.state(), ended.cancel), (MoveState::Cancelled, false));
        // The new replica is destroyed only after the group confirms that it is not a member.
        let replica = ended.to.unwrap().replica;
        assert!(world.nodes[&node].replicas.contains_key(&replica));
        for other in others {
            world.revive(other);
        }
        for _ in 0..120 {
            turn(&mut world);
        }
        assert!(!world.nodes[&node].replicas.contains_key(&replica));
    }
}

#[test]
fn move_does_not_start_without_a_group_leader() {
    let mut world = World::new(5, 3);
    let step = replacement(&world, Some(2), Some(outsider(&world)));
    let killed: Vec<u32> =
        world.state.groups[0].members[..2].iter().map(|member| member.node).collect();
    for node in killed {
        world.kill(node);
    }
    world.tick(4_000);
    turn(&mut world);
    let id = add(&mut world, vec![step])[0];
    for _ in 0..4 {
        turn(&mut world);
    }
    let waiting = move_of(&world, id);
    assert_eq!(waiting.state(), MoveState::Planned);
    assert_eq!(waiting.waiting, "a group leader");
}

#[test]
fn concurrency_limit_does_not_apply_to_a_node_that_is_down() {
    let mut world = World::new(6, 3);
    let replica_count = |node: &u32| {
        world.state.groups.iter().filter(|group| members_on(group, *node).next().is_some()).count()
    };
    let dead = (1..=6).max_by_key(replica_count).unwrap();
    world.kill(dead);
    world.tick(4_000);
    turn(&mut world);
    let mut incoming: BTreeMap<u32, usize> = BTreeMap::new();
    let mut moves = Vec::new();
    for group in &world.state.groups {
        let Some(from) = members_on(group, dead).next() else { continue };
        let free = (1..=6).find(|node| {
            members_on(group, *node).next().is_none()
                && incoming.get(node).is_none_or(|n| *n < MAX_REPLACEMENTS_PER_NODE)
        });
        let Some(node) = free else { continue };
        *incoming.entry(node).or_default() += 1;
        let to = Some(v1::MemberRoute { node, replica: 0, learner: false });
        moves.push(v1::Move { group: group.id, from: Some(from), to, ..Default::default() });
    }
    let count = moves.len();
    assert!(count > MAX_REPLACEMENTS_PER_NODE);
    add(&mut world, moves);
    turn(&mut world);
    assert_eq!(world.state.running().count(), count);
}

#[test]
fn only_member_promotes_its_replacement_before_it_transfers_leadership() {
    let mut world = World::new(3, 1);
    let (group, node) = (world.state.groups[0].id, outsider(&world));
    let step = replacement(&world, Some(0), Some(node));
    let id = add(&mut world, vec![step])[0];
    let (_, kinds) = run(&mut world, id, ended(id));
    let changes = kinds.iter().filter(|kind| **kind == CommandKind::Change).count();
    // Add the learner, promote it, and remove the old member after the transfer.
    assert_eq!(changes, 3, "{kinds:?}");
    assert_eq!(voters(&world, group), [node]);
}

#[test]
fn last_member_is_never_removed() {
    let mut world = World::new(3, 1);
    let step = replacement(&world, Some(0), None);
    let id = add(&mut world, vec![step])[0];
    let (states, kinds) = run(&mut world, id, ended(id));
    assert_eq!(states, [MoveState::Planned, MoveState::Cancelled]);
    assert!(kinds.is_empty());
}

#[test]
fn digest_mismatch_rolls_the_move_back_and_destroys_the_new_replica() {
    let mut world = World::new(5, 3);
    let (group, node) = (world.state.groups[0].id, outsider(&world));
    let before = voters(&world, group);
    let step = replacement(&world, Some(2), Some(node));
    let id = add(&mut world, vec![step])[0];
    world.bad_digests = 1;
    run(&mut world, id, ended(id));
    let replica = move_of(&world, id).to.unwrap().replica;
    assert_eq!(move_of(&world, id).state(), MoveState::Cancelled);
    assert_eq!(voters(&world, group), before);
    assert!(!world.groups[&group].members.contains_key(&replica));
    assert!(!world.nodes[&node].replicas.contains_key(&replica));
    let why: Vec<&str> =
        world.state.history.iter().filter(|d| d.move_id == id).map(|d| d.why.as_str()).collect();
    assert!(why.contains(&"the new replica's digest differs from the leader's"), "{why:?}");
}

#[test]
fn new_manager_leader_resumes_a_move_from_every_state() {
    use MoveState::{CatchUp, Create, Lead, Retire, Seed, Swap, Verify};
    for state in [Create, Seed, CatchUp, Verify, Lead, Swap, Retire] {
        let mut world = World::new(5, 3);
        let step = replacement(&world, Some(0), Some(outsider(&world)));
        let id = add(&mut world, vec![step])[0];
        run(&mut world, id, reached(id, state));
        world.change_manager();
        run(&mut world, id, ended(id));
        assert_eq!(move_of(&world, id).state(), MoveState::Done, "stuck after {state:?}");
    }
}

#[test]
fn move_is_rolled_back_if_the_new_replica_is_lost_just_before_promotion() {
    let mut world = World::new(5, 3);
    let (group, node) = (world.state.groups[0].id, outsider(&world));
    let before = voters(&world, group);
    let step = replacement(&world, Some(2), Some(node));
    let id = add(&mut world, vec![step])[0];
    run(&mut world, id, reached(id, MoveState::Swap));
    world.wipe(node);
    world.tick(4_000);
    // Admitting the node's new data directory marks the replica as lost.
    turn(&mut world);
    let (states, _) = run(&mut world, id, ended(id));
    assert!(states.contains(&MoveState::Undo), "{states:?}");
    assert_eq!(voters(&world, group), before);
}

#[test]
fn pausing_blocks_only_moves_that_have_not_started() {
    let mut world = World::new(5, 3);
    let step = replacement(&world, Some(2), Some(outsider(&world)));
    let other = v1::Move {
        group: world.state.groups[1].id,
        to: Some(world.state.groups[1].members[1]),
        kind: MoveKind::Transfer.into(),
        ..Default::default()
    };
    let first = add(&mut world, vec![step])[0];
    run(&mut world, first, reached(first, MoveState::Seed));
    let second = add(&mut world, vec![other])[1];
    let pause = |paused| {
        Change::Settings(v1::SettingsChange { paused: Some(paused), ..Default::default() })
    };
    put(&mut world.state, pause(true), 5).unwrap();
    run(&mut world, first, ended(first));
    assert_eq!(move_of(&world, first).state(), MoveState::Done);
    assert_eq!(move_of(&world, second).state(), MoveState::Planned);
    put(&mut world.state, pause(false), 6).unwrap();
    run(&mut world, second, ended(second));
}

#[test]
fn each_node_runs_at_most_two_replacements_and_the_most_urgent_start_first() {
    let mut world = World::new(6, 3);
    turn(&mut world);
    // Add this node to groups that it is not a member of.
    let node = 6;
    let moves: Vec<v1::Move> = world
        .state
        .groups
        .iter()
        .filter(|group| members_on(group, node).next().is_none())
        .zip([2, 2, 0])
        .map(|(group, priority)| v1::Move {
            group: group.id,
            to: Some(v1::MemberRoute { node, replica: 0, learner: false }),
            priority,
            ..Default::default()
        })
        .collect();
    assert_eq!(moves.len(), 3);
    let ids = add(&mut world, moves);
    turn(&mut world);
    let started =
        |world: &World| -> Vec<u64> { world.state.running().map(|step| step.id).collect() };
    assert_eq!(started(&world), [ids[0], ids[2]]);
    run(&mut world, ids[1], ended(ids[1]));
    run(&mut world, ids[2], ended(ids[2]));
    assert!(started(&world).is_empty());
}

#[test]
fn planned_move_is_cancelled_if_it_is_no_longer_valid() {
    let mut world = World::new(5, 3);
    let (first, second) = {
        let node = outsider(&world);
        let step = replacement(&world, Some(2), Some(node));
        // Both moves remove the same member.
        let ids = add(&mut world, vec![step.clone(), step]);
        (ids[0], ids[1])
    };
    run(&mut world, second, ended(second));
    assert_eq!(move_of(&world, first).state(), MoveState::Done);
    assert_eq!(move_of(&world, second).state(), MoveState::Cancelled);
}

#[test]
fn leadership_returns_to_the_preferred_leaders_one_group_at_a_time() {
    let mut world = World::new(5, 3);
    let homes: BTreeMap<u64, u32> = world.state.groups.iter().map(|g| (g.id, g.home)).collect();
    let pinned = world.state.groups[1].id;
    let wanted = world.state.groups[1].members[1].node;
    world.state.groups[1].pinned = wanted;
    for id in homes.keys() {
        let group = &world.groups[id];
        let away = group.members.keys().position(|replica| *replica != group.leader).unwrap();
        world.elect(*id, away);
    }
    let is_settled = |world: &World| {
        homes.iter().all(|(id, home)| {
            let lead = if *id == pinned { wanted } else { *home };
            world.leader_node(*id) == Some(lead)
        })
    };
    let mut returned_home = 0;
    for _ in 0..400 {
        let before = world.now.mono_ms;
        let kinds: Vec<CommandKind> =
            turn(&mut world).iter().map(|request| request.key().kind).collect();
        returned_home += kinds.len();
        assert!(
            kinds.len() <= 1 && kinds.iter().all(|kind| *kind == CommandKind::Transfer),
            "{kinds:?}"
        );
        assert!(before >= 1_000 + MIN_LEADER_AGE_MS || kinds.is_empty(), "transferred too early");
        if is_settled(&world) {
            assert!(returned_home <= homes.len());
            return;
        }
    }
    panic!("leadership did not return to the preferred leaders");
}

/// Slightly less than the constant of the same name in `leadership`.
const MIN_LEADER_AGE_MS: u64 = 2_500;

#[test]
fn orphan_replica_is_destroyed_only_when_it_provably_cannot_be_a_member() {
    let mut world = World::new(5, 3);
    let (group, node) = (world.state.groups[0].id, outsider(&world));
    // Three orphans: one removed while its node was down, one never added, and one from an unknown manager.
    let step = replacement(&world, Some(2), Some(node));
    let left = step.from.unwrap();
    let id = add(&mut world, vec![step])[0];
    run(&mut world, id, reached(id, MoveState::Swap));
    world.kill(left.node);
    world.tick(4_000);
    run(&mut world, id, ended(id));
    assert!(world.nodes[&left.node].replicas.contains_key(&left.replica));
    world.revive(left.node);
    world.state.counter += 1;
    let unused = annulus_types::ids::allocated_id(world.state.incarnation, world.state.counter);
    let foreign = annulus_types::ids::allocated_id(77, 4);
    for replica in [unused, foreign] {
        world.plant(left.node, group, replica);
    }
    let voter = world.state.groups[0].home;
    world.unfenced.insert(voter);
    for _ in 0..120 {
        turn(&mut world);
    }
    let held = &world.nodes[&left.node].replicas;
    assert!(!held.contains_key(&left.replica), "retired");
    assert!(!held.contains_key(&unused), "cancelled");
    assert!(held.contains_key(&foreign), "another manager's replica must not be destroyed yet");
    let notes = world.state.history.iter().filter(|d| d.what.contains(&foreign.to_string()));
    assert_eq!(notes.count(), 1);
    // Now all voters have fenced off the manager that created the replica.
    world.unfenced.clear();
    for _ in 0..60 {
        turn(&mut world);
    }
    assert!(!world.nodes[&left.node].replicas.contains_key(&foreign), "cancelled");
}

#[test]
fn corrupt_replica_of_the_manager_group_is_replaced() {
    let mut world = World::new(5, 3);
    let own = world.state.group(0).unwrap().clone();
    let bad = own.members[0];
    world.nodes.get_mut(&bad.node).unwrap().replicas.get_mut(&bad.replica).unwrap().halted = true;
    turn(&mut world);
    let corrupt = world.observations.corrupt(&world.state);
    assert_eq!(corrupt, BTreeSet::from([bad.replica]));
    let step =
        crate::policy::voters::next_step(&world.state, &corrupt, world.now.group_ms).unwrap();
    let id = add(&mut world, vec![step])[0];
    run(&mut world, id, ended(id));
    assert_eq!(move_of(&world, id).state(), MoveState::Done);
    assert_eq!(voters(&world, 0), [1, 2, 3]);
    assert!(!world.groups[&0].members.contains_key(&bad.replica));
    assert!(!world.nodes[&bad.node].replicas.contains_key(&bad.replica));
}
