//! Tests of running merges, with the real state machine, splitter and executor, and nodes that act at once.

mod pairs;
mod zones;

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::MergeState::{Aborted, Done, Failed};
use annulus_proto::v1::command_request::Command as NodeAction;
use annulus_proto::v1::growth_command::Command as Growth;
use annulus_proto::v1::manager_command::Command as Change;
use annulus_types::features::MERGE_VERSION;

use super::merger::MERGE_TIMEOUT_MS;
use super::readiness::READY_TIMEOUT_MS;
use super::*;
use crate::policy::backoff::INITIAL_BACKOFF_MS;
use crate::policy::executor::{self, Action, Now};
use crate::policy::growth::{self, Splitter, Turn};
use crate::policy::observed::ObservedState;
use crate::policy::observed::merge_reports::Parties;
use crate::stored::command::merges::{DEFAULT_MERGE_AFTER_MS, running, stored};
use crate::stored::command::splits::{self, is_approved, publish};
use crate::stored::state::{StateExt, check, from_plan, id_of, is_up, members_on};
use crate::testing::{node_of, plan_of, put};

/// The nodes' reaction to a merge command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reaction {
    Merge,
    Abort,
    Refuse,
}

struct World {
    state: v1::ManagerState,
    splitter: Splitter,
    merger: Merger,
    now_ms: u64,
    reaction: Reaction,
    /// Changes each heartbeat before the manager sees it.
    fault: Box<dyn Fn(&mut v1::HeartbeatRequest)>,
    /// The report of a child that the table does not list yet.
    child: Option<v1::GroupReport>,
    /// The groups that have transferred their leadership, with their leaders.
    leaders: BTreeMap<u64, u32>,
    /// The number of merge commands sent.
    sent: usize,
}

fn report_of(group: &v1::GroupRecord, shards: Vec<v1::ShardEpoch>) -> v1::GroupReport {
    let voter = |it: &v1::MemberRoute| v1::SeatReport {
        replica: it.replica,
        node: it.node,
        voter: true,
        matched: 0,
    };
    v1::GroupReport {
        group: group.id,
        membership_index: group.membership_index,
        membership_committed: true,
        seats: group.members.iter().map(voter).collect(),
        machine_version: MERGE_VERSION.into(),
        bytes: group.bytes,
        shards,
        ..Default::default()
    }
}

impl World {
    /// Three nodes with this many groups each, at the time when merges are due.
    fn new(lanes: u32) -> Self {
        let plan = v1::Plan { lanes, growth: true, machine_version: 5, ..plan_of(3) };
        Self {
            state: from_plan(&plan).unwrap(),
            splitter: Splitter::default(),
            merger: Merger::default(),
            now_ms: DEFAULT_MERGE_AFTER_MS,
            reaction: Reaction::Merge,
            fault: Box::new(|_| {}),
            child: None,
            leaders: BTreeMap::new(),
            sent: 0,
        }
    }

    /// A cluster with a running merge whose command has no effect.
    fn stalled() -> (Self, v1::MergeGroups) {
        let mut world = Self { reaction: Reaction::Refuse, ..Self::new(2) };
        world.run();
        let command = running(&world.state).unwrap().command.clone().unwrap();
        (world, command)
    }

    fn put(&mut self, change: Change) {
        put(&mut self.state, change, self.now_ms).unwrap();
    }

    fn epochs(&self, groups: &[u64], raise: u64) -> Vec<v1::ShardEpoch> {
        let hosted = self.state.shards.iter().filter(|shard| groups.contains(&shard.group));
        hosted.map(|it| v1::ShardEpoch { shard: it.id, epoch: it.epoch + raise }).collect()
    }

    fn observe(&self) -> (ObservedState, Now) {
        let mut observed = ObservedState::new(0);
        for node in self.state.nodes.iter().filter(|node| is_up(node)) {
            let mut groups = Vec::from_iter(self.child.clone());
            for group in &self.state.groups {
                let leads = *self.leaders.get(&group.id).unwrap_or(&group.home) == id_of(node);
                groups.extend(members_on(group, id_of(node)).map(|member| v1::GroupReport {
                    replica: member.replica,
                    role: if leads { v1::Role::Leader } else { v1::Role::Follower }.into(),
                    gate_open: leads,
                    ..report_of(group, self.epochs(&[group.id], 0))
                }));
            }
            let mut heartbeat = v1::HeartbeatRequest {
                info: node.info.clone(),
                incarnation: node.incarnation,
                table_version: self.state.table_version,
                machine_version: MERGE_VERSION.into(),
                can_split: true,
                groups,
                ..Default::default()
            };
            (self.fault)(&mut heartbeat);
            observed.record_heartbeat(&heartbeat, self.now_ms);
        }
        (observed, Now { mono_ms: self.now_ms, group_ms: self.now_ms })
    }

    /// Makes the nodes report the child of a merge.
    fn build_child(&mut self, command: &v1::MergeGroups) {
        let sources = Parties::of(Some(command)).sources();
        let joined = if self.reaction == Reaction::Abort { &sources[..1] } else { &sources[..] };
        let member = |it: &v1::ReplicaPair| v1::MemberRoute {
            node: it.node,
            replica: it.child,
            learner: false,
        };
        let members = command.first.iter().flat_map(|it| &it.replicas).map(member).collect();
        let child = v1::GroupRecord {
            id: command.child,
            membership_index: 1,
            members,
            ..Default::default()
        };
        self.child = Some(report_of(&child, self.epochs(joined, 1)));
    }

    /// Makes all replicas of the merge's first group report its seal.
    fn seal(&mut self, command: &v1::MergeGroups) {
        let first = Parties::of(Some(command)).first;
        let seal = v1::AppliedSeal { command: Some(command.clone()), ..Default::default() };
        self.fault = Box::new(move |heartbeat| {
            for report in heartbeat.groups.iter_mut().filter(|it| it.group == first) {
                (report.part, report.seal) =
                    (std::mem::take(&mut report.shards), Some(seal.clone()));
            }
        });
    }

    /// Runs one round of the driver, and returns whether anything changed. Replicas are never replaced.
    fn round(&mut self) -> bool {
        let (state, (observed, now)) = (Arc::new(self.state.clone()), self.observe());
        if let Some(record) = growth::unrecorded(&state, &observed) {
            self.child = None;
            self.put(record.command.unwrap());
            return true;
        }
        let (mut proposals, mut has_acted) = (Vec::new(), false);
        let actions = executor::next(&state, &observed, now);
        for action in actions.into_iter().chain(advance(&state, &observed, now)) {
            match action {
                Action::Propose(command) => proposals.push(command),
                Action::NodeCommand(request) => {
                    has_acted |= self.execute(request.group, &request.command)
                }
            }
        }
        // The driver drops the notes about a merge's groups.
        proposals.retain(|it| !matches!(it.command, Some(Change::Note(_))));
        if proposals.is_empty() {
            self.splitter.prepare(&state, MERGE_VERSION);
            self.merger.prepare(&state, MERGE_VERSION, now.group_ms);
            let turn = self.splitter.turn(&state, &observed, now);
            let (turn, merge) = self.merger.turn(turn, &state, &observed, now);
            proposals = self.splitter.next(turn, &state, &observed.corrupt(&state), self.now_ms);
            if proposals.is_empty() {
                proposals.extend(merge);
            }
        }
        has_acted |= !proposals.is_empty();
        proposals.into_iter().for_each(|proposal| self.put(proposal.command.unwrap()));
        has_acted
    }

    /// Returns whether the command had an effect.
    fn execute(&mut self, group: u64, command: &NodeAction) -> bool {
        self.sent += usize::from(matches!(command, NodeAction::Merge(_)));
        match command {
            NodeAction::Merge(merge) if self.reaction != Reaction::Refuse => {
                self.build_child(merge)
            }
            NodeAction::Transfer(it) => self.leaders.extend([(group, it.to)]),
            _ => return false,
        }
        true
    }

    fn run(&mut self) {
        assert!((0..200).any(|_| !self.round()), "the manager never comes to rest");
        check(&self.state).unwrap();
    }

    fn run_after(&mut self, ms: u64) {
        self.now_ms += ms;
        self.run();
    }

    fn status(&self) -> v1::GrowthStatus {
        let (observed, now) = self.observe();
        let mut status = growth::status(&self.state, &observed, now, MERGE_VERSION, true);
        add_status(&mut status, &self.state, &observed, now, MERGE_VERSION);
        status
    }

    fn outcomes(&self) -> Vec<v1::MergeState> {
        stored(&self.state).iter().map(v1::Merge::state).collect()
    }

    /// Checks that no merge starts, that nobody waits for one, and that the status gives this reason.
    fn assert_blocked(&mut self, reason: &str) {
        let before = self.outcomes();
        self.run();
        let status = self.status();
        assert!(status.merges_blocked.contains(reason) && status.settled, "{reason}: {status:?}");
        assert_eq!(self.outcomes(), before);
    }
}

fn growth_change(command: Growth) -> Change {
    Change::Growth(v1::GrowthCommand { command: Some(command) })
}

fn merge_after(ms: u64) -> Change {
    growth_change(Growth::MergeAfterMs(ms))
}

fn admit(id: u32) -> Change {
    Change::Admit(v1::AdmitNode { info: Some(node_of(id)), incarnation: 7, ..Default::default() })
}

#[test]
fn merges_follow_each_other_once_the_nodes_have_been_unchanged() {
    let mut world = World::new(4);
    world.put(Change::Silent(v1::NodeSilent { node: 3, incarnation: 7 }));
    assert!(world.status().merges_blocked.contains("node 3 is down"));
    world.put(admit(3));
    world.now_ms += DEFAULT_MERGE_AFTER_MS - 1;
    world.assert_blocked("for another 1 s");
    assert_eq!((world.status().planned_merges.len(), world.status().merges_due_in_ms), (9, 1));
    world.now_ms += 1;
    assert!(!world.status().settled);
    world.run();
    assert_eq!((world.outcomes(), world.sent), (vec![Done; 9], 9));
    let mut names: Vec<_> = world.state.groups.iter().map(|it| (it.home, it.lane)).collect();
    names.sort_unstable();
    assert_eq!(names, [(1, 0), (2, 0), (3, 0)]);
    assert!(world.status().settled && world.state.moves.is_empty());
}

#[test]
fn nothing_merges_while_the_setting_is_off_or_an_upgraded_cluster_keeps_its_balance() {
    let mut off = World::new(2);
    off.put(merge_after(0));
    let mut upgraded = World::new(2);
    upgraded.state.growth = Some(v1::Growth { enabled: true, ..Default::default() });
    for world in [&mut off, &mut upgraded] {
        world.run_after(10 * DEFAULT_MERGE_AFTER_MS);
        assert!(world.outcomes().is_empty() && world.status().planned_merges.is_empty());
    }
    upgraded.put(growth_change(Growth::Approve(true)));
    upgraded.run();
    upgraded.assert_blocked("for another 600 s");
    upgraded.run_after(DEFAULT_MERGE_AFTER_MS);
    off.put(merge_after(1));
    off.run();
    assert_eq!([off.outcomes(), upgraded.outcomes()], [[Done; 3]; 2]);
}

#[test]
fn status_names_the_remedy_until_the_merges_may_start() {
    let mut world = World::new(2);
    let settings = |paused| {
        let (paused, rebalance_manual) = (Some(paused), Some(true));
        Change::Settings(v1::SettingsChange { paused, rebalance_manual, ..Default::default() })
    };
    world.put(settings(true));
    world.fault = Box::new(|heartbeat| heartbeat.can_split = false);
    world.assert_blocked("storage engine");
    world.fault = Box::new(|_| {});
    world.assert_blocked("`kvctl rebalance resume`");
    world.put(settings(false));
    world.assert_blocked("`kvctl rebalance apply`");
    world.put(growth_change(Growth::Approve(true)));
    world.run();
    assert_eq!((world.outcomes(), is_approved(&world.state)), (vec![Done; 3], false));
}

#[test]
fn remains_and_lagging_replicas_hold_merges_back_but_not_those_who_wait() {
    type Fault = fn(&mut v1::HeartbeatRequest);
    let faults: [(Fault, &str); 3] = [
        (
            |it| it.absent.push(v1::GroupReport { group: 9, ..Default::default() }),
            "group 9, which has ended; if it stays, replace the node",
        ),
        (|it| it.groups[0].seal = Some(v1::AppliedSeal::default()), "in an unfinished merge"),
        (|it| it.groups.iter_mut().for_each(|it| it.machine_version = 4), "is behind"),
    ];
    for (fault, reason) in faults {
        let mut world = World { fault: Box::new(fault), ..World::new(2) };
        world.run();
        assert!(world.outcomes().is_empty() && !world.status().settled, "{reason}");
        world.now_ms += READY_TIMEOUT_MS;
        world.assert_blocked(reason);
        world.fault = Box::new(|_| {});
        world.run();
        assert_eq!(world.outcomes(), [Done; 3]);
    }
}

#[test]
fn failed_merge_backs_off_and_yields_to_other_groups() {
    let (mut world, command) = World::stalled();
    world.run_after(MERGE_TIMEOUT_MS);
    assert_eq!(world.outcomes(), [Failed]);
    world.reaction = Reaction::Merge;
    world.now_ms += INITIAL_BACKOFF_MS - 1;
    world.assert_blocked("retrying in 1 s");
    world.run_after(1);
    assert_eq!(world.outcomes(), [Failed, Done, Done, Done]);
    let retried = Parties::of(stored(&world.state)[1].command.as_ref());
    assert!(!Parties::of(Some(&command)).sources().contains(&retried.first));
}

#[test]
fn merge_fails_at_once_if_a_voter_goes_down_before_the_seal() {
    for (is_sealed, outcome) in [(false, Failed), (true, v1::MergeState::Running)] {
        let (mut world, command) = World::stalled();
        if is_sealed {
            world.seal(&command);
        }
        world.put(Change::Silent(v1::NodeSilent { node: 3, incarnation: 7 }));
        world.sent = 0;
        world.round();
        assert_eq!((world.outcomes(), world.sent), (vec![outcome], 0));
    }
}

#[test]
fn merge_makes_way_for_the_repair_of_a_voter_that_is_lost_before_the_seal() {
    let (mut world, command) = World::stalled();
    let voter = command.second.unwrap().replicas[1];
    world.state.nodes[voter.node as usize - 1].lost.push(voter.parent);
    world.round();
    assert_eq!(world.outcomes(), [Failed]);
}

#[test]
fn policy_runs_only_once_merges_are_due() {
    let world = World::new(2);
    let (state, (observed, now)) = (Arc::new(world.state.clone()), world.observe());
    let mut merger = Merger::default();
    for (prepared_ms, has_chosen) in [(now.group_ms - 1, false), (now.group_ms, true)] {
        merger.prepare(&state, MERGE_VERSION, prepared_ms);
        assert_eq!(merger.turn(Turn::Rebalance, &state, &observed, now).1.is_some(), has_chosen);
    }
}

#[test]
fn status_plans_no_merges_while_splits_are_planned() {
    let world = World::new(2);
    let (observed, now) = world.observe();
    let mut status = v1::GrowthStatus { planned: vec![v1::Split::default()], ..Default::default() };
    add_status(&mut status, &world.state, &observed, now, MERGE_VERSION);
    assert!(status.planned_merges.is_empty() && status.merges_blocked.contains("a split or move"));
}

#[test]
fn status_names_a_down_node_without_replicas_until_it_is_removed() {
    let mut world = World::new(2);
    world.put(admit(4));
    world.put(Change::Silent(v1::NodeSilent { node: 4, incarnation: 7 }));
    assert_eq!(world.status().merges_blocked, "node 4 is down; start it, or remove it");
    world.state.nodes[3].set_state(v1::NodeState::Removed);
    assert_eq!(world.status().planned_merges.len(), 3);
}

#[test]
fn late_child_completes_a_failed_merge() {
    let (mut world, command) = World::stalled();
    world.run_after(MERGE_TIMEOUT_MS);
    world.reaction = Reaction::Merge;
    world.build_child(&command);
    world.run();
    assert_eq!(world.outcomes(), [Done; 3]);
}

#[test]
fn aborted_merge_replaces_only_its_first_group_and_is_retried() {
    let mut world = World { reaction: Reaction::Abort, ..World::new(2) };
    world.run();
    assert_eq!(world.outcomes(), [Aborted]);
    let Parties { first, second, child } = Parties::of(stored(&world.state)[0].command.as_ref());
    assert_eq!(
        [first, second, child].map(|id| world.state.group(id).is_some()),
        [false, true, true]
    );
    world.reaction = Reaction::Merge;
    world.run_after(INITIAL_BACKOFF_MS);
    assert_eq!(world.outcomes(), [Aborted, Done, Done, Done]);
}

#[test]
fn new_leader_resends_the_stored_command_until_a_group_is_sealed() {
    let (mut world, command) = World::stalled();
    (world.splitter, world.merger, world.sent) = (Splitter::default(), Merger::default(), 0);
    world.run();
    assert_eq!((world.sent, stored(&world.state).len()), (1, 1));
    let [first, second] = [&command.first, &command.second].map(|it| it.clone().unwrap().replicas);
    let children =
        |pairs: &[v1::ReplicaPair]| Vec::from_iter(pairs.iter().map(|it| (it.node, it.child)));
    assert!(first.len() == 3 && children(&first) == children(&second));
    world.seal(&command);
    world.run();
    assert_eq!(world.sent, 1);
}

#[test]
fn repairs_wait_for_a_running_merge_and_never_start_on_a_sealed_group() {
    let (mut world, command) = World::stalled();
    let Parties { first, second, .. } = Parties::of(Some(&command));
    for id in [first, second] {
        let lost = world.state.group(id).unwrap().members[1];
        world.state.nodes[lost.node as usize - 1].lost.push(lost.replica);
    }
    let states = |world: &World| {
        [first, second]
            .map(|id| world.state.moves.iter().find(|it| it.group == id).unwrap().state())
    };
    world.seal(&command);
    world.run();
    assert_eq!(states(&world), [v1::MoveState::Planned; 2]);
    let pin = Change::Transfer(v1::TransferTo { group: second, node: 1 });
    assert!(put(&mut world.state, pin, 0).unwrap_err().to_string().contains("ends this group"));

    world.run_after(MERGE_TIMEOUT_MS);
    assert_eq!(states(&world), [v1::MoveState::Planned, v1::MoveState::Create]);
    world.build_child(&command);
    assert!(world.round());
    assert_eq!(states(&world), [v1::MoveState::Cancelled; 2]);
}

#[test]
fn node_that_joins_waits_for_the_running_merge_and_postpones_the_others() {
    let (mut world, command) = World::stalled();
    world.put(admit(4));
    world.run();
    assert!(world.state.moves.is_empty() && splits::stored(&world.state).is_empty());
    world.build_child(&command);
    world.run();
    assert!(!world.state.moves.is_empty() || splits::running(&world.state).is_some());
    assert_eq!(
        (world.outcomes(), world.status().merges_due_in_ms),
        (vec![Done], DEFAULT_MERGE_AFTER_MS)
    );
}

#[test]
fn group_gets_a_new_home_rather_than_merge_with_a_pinned_one() {
    let mut world = World::new(1);
    let pinned = world.state.groups[0].clone();
    let shards = world.epochs(&[pinned.id], 1)[..3].to_vec();
    let member = |it: &v1::MemberRoute| v1::MemberRoute { replica: it.node.into(), ..*it };
    let members = pinned.members.iter().map(member).collect();
    publish(&mut world.state, &v1::HostedShards { group: 9, membership_index: 1, members, shards });
    world.state.groups.iter_mut().find(|it| it.id == pinned.id).unwrap().pinned =
        pinned.members[1].node;
    world.run();
    let moves: Vec<_> =
        world.state.moves.iter().map(|it| (it.group, it.kind(), it.state())).collect();
    assert_eq!(moves, [(9, v1::MoveKind::Rehome, v1::MoveState::Done)]);
    assert_eq!((world.outcomes(), world.state.groups.len()), (vec![Done], 3));
    assert!(world.state.group(pinned.id).is_some());
}
