//! Tests of the split policy and the splitter, with the real planner and nodes that execute commands at once.

mod balance;
mod spread;

use std::collections::BTreeSet;
use std::sync::Arc;

use annulus_proto::v1::growth_command::Command as Growth;
use annulus_proto::v1::manager_command::Command as Change;
use annulus_proto::v1::{MoveKind, SplitState};
use annulus_ring::{PlacementNode, first_nodes};
use annulus_types::features::SPLIT_VERSION;

use super::splitter::{READY_TIMEOUT_MS, SPLIT_TIMEOUT_MS};
use super::*;
use crate::policy::backoff::INITIAL_BACKOFF_MS;
use crate::policy::executor::{Action, Now};
use crate::policy::observed::ObservedState;
use crate::stored::command::splits::{counts_shards, is_approved, running, shards_of, stored};
use crate::stored::state::{check, from_plan, id_of, is_ended, is_up, members_on, new_node};
use crate::testing::{node_of, plan_of, put};

struct World {
    state: v1::ManagerState,
    splitter: Splitter,
    now_ms: u64,
    /// Changes each heartbeat before the manager sees it.
    fault: fn(&mut v1::HeartbeatRequest),
    /// Whether leaders execute split commands.
    can_commit: bool,
    /// The reports of children that the table does not list yet.
    children: Vec<v1::GroupReport>,
    /// The manager group's state machine version.
    version: u16,
}

impl World {
    fn new(nodes: u32) -> Self {
        let state = from_plan(&v1::Plan { lanes: 1, growth: true, ..plan_of(nodes) }).unwrap();
        let splitter = Splitter::default();
        let (children, version) = (Vec::new(), SPLIT_VERSION);
        Self { state, splitter, now_ms: 1, fault: |_| {}, can_commit: true, children, version }
    }

    /// Four nodes that lead 22, 43, 42 and 21 shards, as release 0.1.4 leaves them after a join.
    fn upgraded(version: u16) -> Self {
        let mut world = Self::new(3);
        world.put(limit(1 << 20));
        world.state.groups[0].bytes = 3 << 19;
        world.run();
        world.state.growth = None;
        world.resize(4);
        world.run();
        world.state.growth = Some(v1::Growth { enabled: true, ..Default::default() });
        Self { version, ..world }
    }

    fn put(&mut self, change: Change) {
        put(&mut self.state, change, self.now_ms).unwrap();
    }

    /// Adds or drains nodes until `count` are left.
    fn resize(&mut self, count: u32) {
        let known = self.state.nodes.len() as u32;
        for id in known + 1..=count {
            let info = Some(node_of(id));
            self.put(Change::Admit(v1::AdmitNode { info, incarnation: 7, ..Default::default() }));
        }
        for node in count + 1..=known {
            let change = Some(v1::node_change::Change::Draining(true));
            self.put(Change::ChangeNode(v1::NodeChange { node, change }));
        }
    }

    fn report(&self, group: &v1::GroupRecord, member: v1::MemberRoute) -> v1::GroupReport {
        let leads = member.node == group.home;
        let voter = |it: &v1::MemberRoute| v1::SeatReport {
            replica: it.replica,
            node: it.node,
            voter: true,
            matched: 0,
        };
        let hosted = self.state.shards.iter().filter(|shard| shard.group == group.id);
        v1::GroupReport {
            group: group.id,
            replica: member.replica,
            role: if leads { v1::Role::Leader } else { v1::Role::Follower }.into(),
            gate_open: leads,
            membership_index: group.membership_index,
            membership_committed: true,
            seats: group.members.iter().map(voter).collect(),
            machine_version: SPLIT_VERSION.into(),
            shards: hosted.map(|it| v1::ShardEpoch { shard: it.id, epoch: it.epoch }).collect(),
            ..Default::default()
        }
    }

    fn observe(&self) -> (ObservedState, Now) {
        let mut observed = ObservedState::new(0);
        for node in self.state.nodes.iter().filter(|node| is_up(node)) {
            let mut groups = self.children.clone();
            for group in &self.state.groups {
                groups.extend(members_on(group, id_of(node)).map(|it| self.report(group, it)));
            }
            let mut heartbeat = v1::HeartbeatRequest {
                info: node.info.clone(),
                incarnation: node.incarnation,
                table_version: self.state.table_version,
                machine_version: SPLIT_VERSION.into(),
                can_split: true,
                groups,
                ..Default::default()
            };
            (self.fault)(&mut heartbeat);
            observed.record_heartbeat(&heartbeat, self.now_ms);
        }
        (observed, Now { mono_ms: self.now_ms, group_ms: self.now_ms })
    }

    /// Applies the split in its group, whose replicas then report the child.
    fn commit(&mut self, split: &v1::SplitGroup) {
        let voter = |pair: &v1::ReplicaPair| v1::SeatReport {
            replica: pair.child,
            node: pair.node,
            voter: true,
            matched: 0,
        };
        let given = self.state.shards.iter().filter(|shard| split.give.contains(&shard.id));
        self.children.push(v1::GroupReport {
            group: split.child,
            replica: split.replicas[0].child,
            membership_index: 1,
            membership_committed: true,
            seats: split.replicas.iter().map(voter).collect(),
            shards: given.map(|it| v1::ShardEpoch { shard: it.id, epoch: it.epoch + 1 }).collect(),
            ..Default::default()
        });
    }

    fn finish_moves(&mut self) {
        let v1::ManagerState { moves, groups, manager, .. } = &mut self.state;
        for step in moves.iter_mut().filter(|step| !is_ended(step.state())) {
            let mut all = groups.iter_mut().chain(manager.as_mut());
            let group = all.find(|group| group.id == step.group).unwrap();
            match step.kind() {
                MoveKind::Reseat => {
                    group.members.retain(|member| Some(*member) != step.from);
                    group
                        .members
                        .extend(step.to.map(|to| v1::MemberRoute { replica: step.id, ..to }));
                    group.membership_index += 1;
                }
                MoveKind::Rehome => (group.home, group.lane) = (step.to.unwrap().node, step.lane),
                MoveKind::Transfer => {}
            }
            step.set_state(v1::MoveState::Done);
        }
    }

    /// Runs one round of the driver, and returns whether anything changed.
    fn round(&mut self) -> bool {
        let (observed, now) = self.observe();
        let proposals = if let Some(record) = unrecorded(&self.state, &observed) {
            self.children.clear();
            vec![record]
        } else {
            match advance(&self.state, &observed, now) {
                Some(Action::Propose(command)) => vec![command],
                Some(Action::NodeCommand(request)) if self.can_commit => {
                    let v1::command_request::Command::Split(split) = request.command else {
                        panic!("{request:?}");
                    };
                    self.commit(&split);
                    return true;
                }
                _ => {
                    let state = Arc::new(self.state.clone());
                    self.splitter.prepare(&state, self.version);
                    let turn = self.splitter.turn(&state, &observed, now);
                    self.splitter.next(turn, &state, &observed.corrupt(&state), self.now_ms)
                }
            }
        };
        let has_changed = !proposals.is_empty();
        for proposal in proposals {
            self.put(proposal.command.unwrap());
        }
        self.finish_moves();
        has_changed
    }

    fn run(&mut self) {
        assert!((0..500).any(|_| !self.round()), "the manager never comes to rest");
        check(&self.state).unwrap();
    }

    fn status(&self, version: u16) -> v1::GrowthStatus {
        let (observed, now) = self.observe();
        status(&self.state, &observed, now, version, true)
    }

    /// The number of shards that a node holds, and the number that it leads.
    fn load(&self, node: u32) -> (u64, u64) {
        let groups = || self.state.shards.iter().map(|it| self.state.group(it.group).unwrap());
        let copies = groups().flat_map(|group| members_on(group, node)).count();
        (copies as u64, groups().filter(|group| group.home == node).count() as u64)
    }

    fn assert_balanced(&self, nodes: u32) {
        let (count, copies) = (u64::from(nodes), 128 * u64::from(nodes.min(3)));
        let loads: Vec<(u64, u64)> = (1..=nodes).map(|node| self.load(node)).collect();
        assert_eq!(loads.iter().map(|load| load.0).sum::<u64>(), copies, "{loads:?}");
        for (held, led) in &loads {
            assert!(held * count * 100 <= copies * 115, "{loads:?}");
            assert!(*led > 0 && led * count * 100 <= 128 * 115, "{loads:?}");
        }
        let names: BTreeSet<_> = self.state.groups.iter().map(|it| (it.home, it.lane)).collect();
        assert_eq!(names.len(), self.state.groups.len());
        assert!(self.status(SPLIT_VERSION).settled);
    }
}

fn growth(command: Growth) -> Change {
    Change::Growth(v1::GrowthCommand { command: Some(command) })
}

fn limit(bytes: u64) -> Change {
    growth(Growth::Settings(v1::GrowthChange {
        max_group_bytes: Some(bytes),
        ..Default::default()
    }))
}

#[test]
fn cluster_is_balanced_after_every_join_and_drain() {
    let paths: [&[u32]; 3] =
        [&[1, 3, 6, 9, 3], &[1, 2, 3, 4, 5, 6, 7, 8, 9, 8, 7, 6, 5, 4, 3], &[3, 4, 5, 9, 3]];
    for path in paths {
        let mut world = World::new(path[0]);
        for nodes in path {
            world.resize(*nodes);
            world.run();
            world.assert_balanced(*nodes);
        }
    }
}

#[test]
fn upgraded_cluster_keeps_its_groups_until_a_node_joins_or_a_plan_is_applied() {
    type Trigger = fn(&mut World);
    let triggers: [(Trigger, u32); 3] = [
        (|world| world.resize(5), 5),
        (|world| world.resize(3), 3),
        (|world| world.put(growth(Growth::Approve(true))), 4),
    ];
    for (version, (trigger, nodes)) in [4, 5].into_iter().flat_map(|it| triggers.map(|t| (it, t))) {
        let mut world = World::upgraded(version);
        assert!((1..=4).any(|node| world.load(node).1 == 43));
        let before = world.state.clone();
        world.run();
        assert!(world.state == before && world.status(version).planned.is_empty());
        trigger(&mut world);
        world.run();
        world.assert_balanced(nodes);
        assert_eq!(counts_shards(&world.state), version == 5);
    }
}

#[test]
fn drain_that_ends_within_the_quotas_still_evens_out_the_cluster() {
    for version in [4, 5] {
        let mut world = World { version, ..World::new(4) };
        world.resize(3);
        world.run();
        world.assert_balanced(3);
    }
}

#[test]
fn turning_growth_off_moves_nothing() {
    let mut world = World { version: 5, ..World::new(3) };
    world.resize(4);
    world.run();
    world.put(growth(Growth::Settings(v1::GrowthChange {
        enabled: Some(false),
        ..Default::default()
    })));
    assert!(!world.round());
}

#[test]
fn upgrade_with_a_replaced_node_and_a_lost_replica_only_repairs_that_replica() {
    let mut world = World::upgraded(5);
    world.state.nodes.push(new_node(node_of(5), 7));
    world.put(Change::Silent(v1::NodeSilent { node: 5, incarnation: 7 }));
    world.now_ms += world.state.settings().down_after_ms;
    let member = world.state.groups[1].members[1];
    world.state.nodes[member.node as usize - 1].lost.push(member.replica);
    let loads = [1, 2, 3, 4].map(|node| world.load(node));
    world.run();
    assert!(!world.state.groups[1].members.contains(&member));
    assert_eq!([1, 2, 3, 4].map(|node| world.load(node)), loads);
    assert!(!counts_shards(&world.state) && stored(&world.state).is_empty());
}

#[test]
fn repairs_come_before_splits_and_rebalancing_after_them() {
    let mut world = World::new(1);
    world.resize(6);
    world.run();
    let splits = stored(&world.state);
    assert_eq!(splits.len(), 5);
    for step in world.state.moves.iter().filter(|step| step.group != 0) {
        let is_in_order =
            if step.priority == 0 { step.id < splits[0].id } else { step.id > splits[4].id };
        assert!(is_in_order, "{step:?}");
    }
}

#[test]
fn new_cluster_and_outage_need_no_split() {
    for nodes in [1, 2, 3, 5, 9] {
        let mut world = World::new(nodes);
        world.put(Change::Silent(v1::NodeSilent { node: 1, incarnation: 7 }));
        assert_eq!(needed(&world.state, WeightSource::Applied), []);
    }
}

#[test]
fn predicted_splits_match_the_real_ones_and_follow_the_ring() {
    let mut world = World::new(3);
    world.resize(6);
    let nodes: Vec<PlacementNode> = (1..=6)
        .map(|id| PlacementNode { id: annulus_types::NodeId(id), weight: 100, zone: String::new() })
        .collect();
    let first = first_nodes(&nodes, 128);
    for split in needed(&world.state, WeightSource::Applied) {
        let v1::SplitGroup { keep, give, .. } = split.command.unwrap();
        assert!(keep.iter().chain(&give).is_sorted_by_key(|shard| first[*shard as usize]));
    }
    let (predicted, count) = with_splits(&world.state, WeightSource::Applied);
    world.run();
    let layout = |state: &v1::ManagerState| -> BTreeSet<BTreeSet<u64>> {
        state.groups.iter().map(|group| shards_of(state, group.id)).collect()
    };
    assert_eq!((count, layout(&predicted)), (3, layout(&world.state)));
}

#[test]
fn large_group_is_halved_until_it_fits() {
    let mut world = World::new(1);
    let rejected = put(&mut world.state, limit(1_000), 1).unwrap_err();
    assert!(rejected.to_string().starts_with("max_group_bytes: must be at least"), "{rejected}");
    world.put(limit(1 << 20));
    world.state.groups[0].bytes = 3 << 20;
    world.run();
    let sizes: Vec<u64> = world.state.groups.iter().map(|group| group.bytes).collect();
    assert_eq!(sizes, [3 << 18; 4]);
}

#[test]
fn status_names_the_remedy_until_the_splits_may_start() {
    let mut world = World::new(3);
    world.state.growth = None;
    let settings = |paused| {
        let (paused, rebalance_manual) = (Some(paused), Some(true));
        Change::Settings(v1::SettingsChange { paused, rebalance_manual, ..Default::default() })
    };
    world.put(settings(true));
    world.resize(6);
    assert!(world.status(2).blocked.contains("`kvctl upgrade finish`"));
    let enable = v1::GrowthChange { enabled: Some(true), ..Default::default() };
    let steps = [
        ("`kvctl settings set growth on`", growth(Growth::Settings(enable))),
        ("`kvctl rebalance resume`", settings(false)),
        ("`kvctl rebalance apply`", growth(Growth::Approve(true))),
    ];
    for (remedy, change) in steps {
        world.run();
        let status = world.status(SPLIT_VERSION);
        assert!(status.blocked.contains(remedy) && status.settled, "{status:?}");
        assert_eq!((status.planned.len(), status.splits.len()), (3, 0));
        world.put(change);
    }
    assert!(!world.status(SPLIT_VERSION).settled);
    world.run();
    world.assert_balanced(6);
    assert!(!is_approved(&world.state));
}

#[test]
fn failed_split_backs_off_and_its_late_child_is_recorded() {
    let mut world = World::new(3);
    world.resize(4);
    assert!((0..20).any(|_| !world.round() || world.state.groups.len() == 5));
    world.can_commit = false;
    world.run();
    let split = running(&world.state).unwrap().clone();
    assert_eq!(world.load(4), (0, 0), "rebalancing waits for the split");

    world.now_ms += SPLIT_TIMEOUT_MS;
    world.run();
    assert_eq!(stored(&world.state)[2].state(), SplitState::Failed);
    assert!(world.load(4).0 > 0, "a failed split blocks no plan");
    world.now_ms += INITIAL_BACKOFF_MS - 1;
    world.run();
    assert!(running(&world.state).is_none() && !world.status(SPLIT_VERSION).settled);

    world.commit(&split.command.unwrap());
    world.run();
    assert_eq!(stored(&world.state)[2].state(), SplitState::Done);
    world.assert_balanced(4);
}

#[test]
fn approval_outlasts_the_backoff_of_a_failed_split() {
    let mut world = World::new(1);
    let manual = v1::SettingsChange { rebalance_manual: Some(true), ..Default::default() };
    world.put(Change::Settings(manual));
    world.put(limit(1 << 20));
    world.state.groups[0].bytes = 3 << 19;
    world.put(growth(Growth::Approve(true)));
    world.can_commit = false;
    world.run();
    world.now_ms += SPLIT_TIMEOUT_MS;
    world.run();
    assert_eq!(stored(&world.state)[0].state(), SplitState::Failed);
    world.can_commit = true;
    world.now_ms += INITIAL_BACKOFF_MS;
    world.run();
    assert_eq!((world.state.groups.len(), is_approved(&world.state)), (2, false));
}

#[test]
fn group_that_cannot_split_is_rebalanced_as_it_is() {
    let mut sled = World::new(3);
    sled.fault = |heartbeat| heartbeat.can_split = false;
    sled.resize(4);
    sled.run();
    assert!(stored(&sled.state).is_empty() && sled.load(4).0 > 0);
    assert!(sled.status(SPLIT_VERSION).blocked.contains("storage engine"));

    let mut outdated = World::new(3);
    outdated.fault = |heartbeat| heartbeat.groups.iter_mut().for_each(|it| it.machine_version = 2);
    outdated.resize(4);
    outdated.run();
    assert_eq!(outdated.load(4), (0, 0));
    outdated.now_ms += READY_TIMEOUT_MS;
    outdated.run();
    assert!(stored(&outdated.state).is_empty() && outdated.load(4).0 > 0);
}

#[test]
fn reports_publish_a_child_that_this_manager_never_started() {
    let mut world = World::new(3);
    let parent = world.state.groups[0].clone();
    let pair = |it: &v1::MemberRoute| v1::ReplicaPair {
        parent: it.replica,
        child: it.node.into(),
        node: it.node,
    };
    let give: Vec<u64> = shards_of(&world.state, parent.id).into_iter().take(2).collect();
    let replicas = parent.members.iter().map(pair).collect();
    let split = v1::SplitGroup { child: 9, replicas, give: give.clone(), ..Default::default() };
    world.commit(&split);
    let version = world.state.table_version;
    assert!(world.round());
    let child = world.state.group(9).unwrap();
    assert_eq!((child.home, child.lane, child.membership_index), (parent.home, 1, 1));
    assert_eq!(Vec::from_iter(shards_of(&world.state, 9)), give);
    assert!(world.state.table_version > version);

    // A rebuilt group takes over all shards, so the former group leaves the table.
    world.commit(&v1::SplitGroup { child: 8, ..split });
    assert!(world.round());
    assert!(world.state.group(9).is_none());
    assert_eq!(Vec::from_iter(shards_of(&world.state, 8)), give);
}
