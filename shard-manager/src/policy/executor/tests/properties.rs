//! Property tests of the executor under transient and permanent faults.

use annulus_proto::v1;
use annulus_proto::v1::MoveState;
use annulus_proto::v1::manager_command::Command as Change;
use proptest::collection::vec;
use proptest::prelude::*;

use super::world::World;
use crate::policy::node_command::CommandKind;
use crate::stored::state::{StateExt, members_on};

const NODES: u32 = 6;

/// The next step or transient fault of the simulation.
#[derive(Clone, Copy, Debug)]
enum Event {
    Round { max_actions: usize, with_heartbeats: bool },
    Deliver { at: usize, with_reply: bool },
    Lose(usize),
    Repeat(usize),
    Manager,
    Power(u32),
    Wipe(u32),
    Elect(usize),
    Cancel(usize),
    Slow(bool),
    Settle,
    BadDigest,
    Wait(u64),
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => (prop_oneof![4 => Just(99usize), 1 => 0usize..4], any::<bool>())
            .prop_map(|(max_actions, with_heartbeats)| Event::Round { max_actions, with_heartbeats }),
        10 => (any::<usize>(), prop_oneof![4 => Just(true), 1 => Just(false)])
            .prop_map(|(at, with_reply)| Event::Deliver { at, with_reply }),
        1 => any::<usize>().prop_map(Event::Lose),
        2 => any::<usize>().prop_map(Event::Repeat),
        1 => Just(Event::Manager),
        1 => (1..=NODES).prop_map(Event::Power),
        1 => (1..=NODES).prop_map(Event::Wipe),
        1 => any::<usize>().prop_map(Event::Elect),
        1 => any::<usize>().prop_map(Event::Cancel),
        1 => any::<bool>().prop_map(Event::Slow),
        1 => Just(Event::Settle),
        1 => Just(Event::BadDigest),
        2 => prop_oneof![Just(200u64), Just(2_500), Just(20_000)].prop_map(Event::Wait),
    ]
}

/// Builds a move for a random group. `kind` selects one of the kinds that the planner produces.
fn step(state: &v1::ManagerState, (group, kind, pick): (usize, usize, usize)) -> v1::Move {
    let groups: Vec<&v1::GroupRecord> = state.all_groups().collect();
    let group = groups[group % groups.len()];
    let from = group.members[pick % group.members.len()];
    let outside = (1..=NODES).filter(|node| members_on(group, *node).next().is_none());
    let outside: Vec<u32> = outside.collect();
    let to = |node: u32| Some(v1::MemberRoute { node, replica: 0, learner: false });
    let (kind, from, to) = match kind % 6 {
        0 | 1 => (v1::MoveKind::Reseat, Some(from), to(outside[pick % outside.len()])),
        // Skip single-member groups: leadership cannot be transferred between two replicas on one node.
        2 if group.members.len() > 1 => (v1::MoveKind::Reseat, Some(from), to(from.node)),
        2 | 3 => (v1::MoveKind::Reseat, None, to(outside[pick % outside.len()])),
        4 => (v1::MoveKind::Transfer, None, to(from.node)),
        _ => (v1::MoveKind::Rehome, None, to(from.node)),
    };
    let priority = (pick % 3) as u32;
    v1::Move { kind: kind.into(), group: group.id, from, to, priority, ..Default::default() }
}

/// Builds a move that removes a member, usually preceded by one that adds a member, as in a real plan.
fn drop_steps(state: &v1::ManagerState, (group, pick): (usize, usize)) -> Vec<v1::Move> {
    let group = &state.groups[group % state.groups.len()];
    let from = Some(group.members[pick % group.members.len()]);
    let removal = v1::Move { group: group.id, from, ..Default::default() };
    if pick / 7 % 4 == 0 {
        return vec![removal];
    }
    let outside = (1..=NODES).filter(|node| members_on(group, *node).next().is_none());
    let node =
        outside.cycle().nth(pick % 5).expect("a group has fewer members than there are nodes");
    let to = Some(v1::MemberRoute { node, replica: 0, learner: false });
    vec![v1::Move { to, from: None, ..removal.clone() }, removal]
}

fn apply_event(world: &mut World, event: Event, wiped: &mut Option<u32>) {
    world.tick(100);
    match event {
        Event::Round { max_actions, with_heartbeats } => {
            if with_heartbeats {
                world.heartbeats();
            }
            world.round(max_actions);
        }
        Event::Deliver { at, with_reply } => world.deliver(at, with_reply),
        Event::Lose(at) => world.lose(at),
        Event::Repeat(at) => world.repeat(at),
        Event::Manager => world.change_manager(),
        Event::Power(node) => {
            let down = world.nodes.iter().find(|(_, node)| !node.is_up).map(|(id, _)| *id);
            match down {
                Some(down) => world.revive(down),
                None if wiped.is_none() => world.kill(node),
                None => {}
            }
        }
        // Fail one node at a time, so that every group keeps a majority.
        Event::Wipe(node) => {
            if wiped.is_none() && world.nodes.values().all(|node| node.is_up) {
                world.wipe(node);
                *wiped = Some(node);
            }
        }
        Event::Elect(pick) => {
            let ids: Vec<u64> = world.groups.keys().copied().collect();
            world.elect(ids[pick % ids.len()], pick / 7);
        }
        Event::Cancel(pick) => {
            let ids: Vec<u64> = world.state.unfinished().map(|step| step.id).collect();
            if !ids.is_empty() {
                let id = ids[pick % ids.len()];
                world.propose(Change::Cancel(v1::CancelMove { id }));
            }
        }
        Event::Slow(is_slow) => world.is_slow = is_slow,
        Event::Settle => world.settle(),
        Event::BadDigest => world.bad_digests = 1,
        Event::Wait(ms) => world.tick(ms),
    }
}

fn has_converged(world: &World) -> bool {
    let members_agree = world.state.all_groups().all(|record| {
        let group = &world.groups[&record.id];
        record.members.len() == group.members.len()
            && record
                .members
                .iter()
                .all(|member| group.members.get(&member.replica) == Some(&(member.node, true)))
    });
    let replicas_are_members = world.nodes.values().all(|node| {
        node.replicas.iter().all(|(id, held)| world.groups[&held.group].members.contains_key(id))
    });
    members_agree && replicas_are_members && world.state.unfinished().next().is_none()
}

/// Stops all faults and runs until nothing is left to do.
fn run_without_faults(world: &mut World) {
    let ids: Vec<u32> = world.nodes.keys().copied().collect();
    for id in ids {
        world.revive(id);
    }
    (world.is_slow, world.bad_digests) = (false, 0);
    for _ in 0..800 {
        world.tick(250);
        world.settle();
        world.heartbeats();
        world.round(usize::MAX);
        while !world.in_flight.is_empty() {
            world.deliver(0, true);
        }
        if has_converged(world) {
            return;
        }
    }
    let moves: Vec<&v1::Move> = world.state.unfinished().collect();
    panic!("the cluster did not converge: {moves:?} {:?} {:?}", world.groups, world.nodes);
}

fn add(world: &mut World, moves: Vec<v1::Move>) {
    let table_version = world.state.table_version;
    let plan = v1::AddMoves { plan: 1, table_version, moves, ..Default::default() };
    crate::testing::put(&mut world.state, Change::AddMoves(plan), world.now.group_ms).unwrap();
}

/// A fault that lasts for the rest of the run. The exception is `Leaderless`, which `Led` ends.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Leaderless(usize),
    Led(usize),
    Refuses(u32, CommandKind),
    RefusesLeadership(u32),
    KillPermanently(u32),
}

fn any_fault() -> impl Strategy<Value = Fault> {
    let kind = prop_oneof![
        Just(CommandKind::Create),
        Just(CommandKind::Seed),
        Just(CommandKind::Change),
        Just(CommandKind::Verify),
        Just(CommandKind::Transfer),
        Just(CommandKind::Retire),
        Just(CommandKind::Cancel),
    ];
    prop_oneof![
        3 => any::<usize>().prop_map(Fault::Leaderless),
        2 => any::<usize>().prop_map(Fault::Led),
        3 => (1..=NODES, kind).prop_map(|(node, kind)| Fault::Refuses(node, kind)),
        2 => (1..=NODES).prop_map(Fault::RefusesLeadership),
        1 => (1..=NODES).prop_map(Fault::KillPermanently),
    ]
}

fn any_turn() -> impl Strategy<Value = Result<Event, Fault>> {
    prop_oneof![
        12 => any_event().prop_map(Ok::<Event, Fault>),
        1 => any_fault().prop_map(Err::<Event, Fault>),
    ]
}

fn inject_fault(world: &mut World, fault: Fault) {
    let ids: Vec<u64> = world.groups.keys().copied().collect();
    match fault {
        Fault::Leaderless(pick) => {
            world.leaderless.insert(ids[pick % ids.len()]);
        }
        Fault::Led(pick) => {
            world.leaderless.remove(&ids[pick % ids.len()]);
        }
        Fault::Refuses(node, kind) => {
            world.rejections.insert((node, kind));
        }
        Fault::RefusesLeadership(node) => {
            world.refuses_leadership.insert(node);
        }
        // Only one node is down at a time, as with `Event::Power`.
        Fault::KillPermanently(node) => {
            if world.nodes.values().all(|node| node.is_up) {
                world.kill_permanently(node);
            }
        }
    }
}

/// The first move that should have ended but has not. A move that never started may keep waiting for a leader or for a
/// membership change to finish.
fn overdue_move(world: &World) -> Option<String> {
    let may_wait = |step: &&v1::Move| {
        let is_settled = world.groups[&step.group].next.is_none();
        let has_leader = world.leader_node(step.group).is_some();
        step.state() == MoveState::Planned && !(has_leader && is_settled)
    };
    world.state.unfinished().find(|step| !may_wait(step)).map(|step| format!("{step:?}"))
}

/// The first group whose preferred leader could lead but does not.
fn not_at_home(world: &World) -> Option<String> {
    let away = world.state.groups.iter().find(|record| {
        let group = &world.groups[&record.id];
        let Some(leader) = world.leader_node(record.id) else { return false };
        let known = |replica: &u64| record.members.iter().any(|member| member.replica == *replica);
        let member = group.members.iter().find(|(replica, (node, voter))| {
            *node == record.home
                && *voter
                && known(replica)
                && world.is_alive(**replica, *node)
                && !world.state.is_lost(**replica)
        });
        let is_blocked = world.rejections.contains(&(leader, CommandKind::Transfer))
            || world.refuses_leadership.contains(&record.home)
            || group.next.is_some();
        let moves = world.state.running().any(|step| step.group == record.id);
        member.is_some() && !is_blocked && !moves && leader != record.home
    });
    away.map(|record| format!("{record:?} is led by {:?}", world.leader_node(record.id)))
}

/// The first orphan replica or learner that could have been cleaned up.
fn left_over(world: &World) -> Option<String> {
    // An outgoing leader must be able to transfer leadership before its change can finish.
    let blocks_transfer = |node: u32| {
        let refuses = |kind| world.rejections.contains(&(node, kind));
        refuses(CommandKind::Change)
            || refuses(CommandKind::Transfer)
            || world.refuses_leadership.contains(&node)
    };
    let has_leader = |id: u64| {
        let mut members = world.groups[&id].members.values();
        world.leader_node(id).is_some() && members.all(|(node, _)| !blocks_transfer(*node))
    };
    let refuses = |node: u32| {
        [CommandKind::Retire, CommandKind::Cancel]
            .iter()
            .any(|kind| world.rejections.contains(&(node, *kind)))
    };
    for (id, node) in world.nodes.iter().filter(|(id, node)| node.is_up && !refuses(**id)) {
        let orphan = node.replicas.iter().find(|(replica, held)| {
            has_leader(held.group) && !world.groups[&held.group].members.contains_key(*replica)
        });
        if let Some((replica, held)) = orphan {
            return Some(format!("replica {replica} on node {id}: {held:?}"));
        }
    }
    let has_learner = |id: &u64| {
        let group = &world.groups[id];
        group.next.is_some() || group.members.values().any(|(_, voter)| !voter)
    };
    world
        .groups
        .keys()
        .find(|id| has_leader(**id) && has_learner(id))
        .map(|id| format!("group {id}"))
}

/// Stops transient faults, keeps permanent ones, and runs until the cluster converges.
fn settle_with_faults(world: &mut World) {
    let ids: Vec<u32> = world.nodes.keys().copied().collect();
    for id in ids {
        world.revive(id);
    }
    (world.is_slow, world.bad_digests) = (false, 0);
    let mut wrong = None;
    // Long enough for five moves of one group to time out twice each.
    for _ in 0..1_500 {
        world.tick(1_000);
        world.settle();
        world.heartbeats();
        world.round(usize::MAX);
        while !world.in_flight.is_empty() {
            world.deliver(0, true);
        }
        wrong = overdue_move(world).or_else(|| not_at_home(world)).or_else(|| left_over(world));
        if wrong.is_none() {
            return;
        }
    }
    let faults =
        (&world.rejections, &world.refuses_leadership, &world.leaderless, &world.permanently_dead);
    panic!("{wrong:?} with {faults:?}, {:?} {:?}", world.groups, world.nodes);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Moves end despite leaderless groups, dead nodes, and nodes that reject commands or leadership. Healthy groups
    /// are unaffected. `World` itself asserts that no live voter is lost and nothing is destroyed without proof.
    #[test]
    fn every_move_ends_despite_permanent_faults(
        steps in vec((any::<usize>(), any::<usize>(), any::<usize>()), 1..4),
        dropped in proptest::option::of((any::<usize>(), any::<usize>())),
        replication in 1u32..=3,
        events in vec(any_turn(), 0..150),
    ) {
        let mut world = World::new(NODES, replication);
        let mut moves: Vec<v1::Move> =
            steps.into_iter().map(|choice| step(&world.state, choice)).collect();
        // This removal may conflict with other moves of the same group.
        moves.extend(dropped.into_iter().flat_map(|choice| drop_steps(&world.state, choice)));
        add(&mut world, moves);
        let mut wiped = None;
        for event in events {
            match event {
                // The wiped node could be the only member of a small group.
                Ok(Event::Wipe(_)) if replication < 3 => {}
                Ok(event) => apply_event(&mut world, event, &mut wiped),
                Err(fault) => inject_fault(&mut world, fault),
            }
        }
        settle_with_faults(&mut world);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// `World` itself panics if a member is destroyed or lost, or is promoted without a digest comparison.
    #[test]
    fn every_move_ends_and_leaves_nothing_behind(
        steps in vec((any::<usize>(), any::<usize>(), any::<usize>()), 1..8),
        dropped in proptest::option::of((any::<usize>(), any::<usize>())),
        replication in 1u32..=3,
        events in vec(any_event(), 0..250),
    ) {
        // A node failure would cost a small group its majority, so small groups skip node failures.
        let mut world = World::new(NODES, replication);
        let is_small = replication < 3;
        let mut moves: Vec<v1::Move> =
            steps.into_iter().map(|choice| step(&world.state, choice)).collect();
        // This removal may conflict with other moves of the same group.
        moves.extend(dropped.into_iter().flat_map(|choice| drop_steps(&world.state, choice)));
        add(&mut world, moves);
        let mut wiped = None;
        for event in events {
            let is_power = matches!(event, Event::Power(_) | Event::Wipe(_));
            if !is_small || !is_power {
                apply_event(&mut world, event, &mut wiped);
            }
        }
        run_without_faults(&mut world);
        let ended = |step: &v1::Move| {
            matches!(step.state(), MoveState::Done | MoveState::Cancelled)
        };
        prop_assert!(world.state.moves.iter().all(ended));
        // Every completed move really changed the membership.
        for step in world.state.moves.iter().filter(|step| step.state() == MoveState::Done) {
            let members = &world.groups[&step.group].members;
            let (from, to) = (step.from, step.to.filter(|to| to.replica != 0));
            prop_assert!(from.is_none_or(|from| !members.contains_key(&from.replica)));
            let later = |other: &v1::Move| {
                other.group == step.group
                    && other.state() == MoveState::Done
                    && other.from.map(|member| member.replica) == to.map(|member| member.replica)
            };
            let replaced = world.state.moves.iter().any(later);
            prop_assert!(replaced || to.is_none_or(|to| members.contains_key(&to.replica)));
        }
    }
}
