//! Tests of whole recoveries, with the real state machine and a model of the nodes.

mod merges;
mod spares;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_proto::v1::command_request::Command as NodeAction;
use annulus_proto::v1::manager_command::Command;
use annulus_types::ErrorKind;

use super::*;
use crate::policy::executor::Action;
use crate::policy::node_command::{NodeCommand, Response};
use crate::policy::observed::ObservedState;
use crate::stored::command::nodes::{Admission, admission};
use crate::stored::state::{StateExt, from_plan, id_of, is_up};
use crate::testing::{node_of, plan_of, put};

const LEASE: Duration = Duration::from_secs(3);
const HEARTBEAT_MS: u64 = 500;
/// The data directory id of every node in [`plan_of`].
const FIRST_DIRECTORY: u64 = 7;
const CHILD: u64 = 900;

#[derive(Clone)]
struct Replica {
    group: u64,
    id: u64,
    log: v1::FrozenReplica,
    is_frozen: bool,
    leads: bool,
}

struct World {
    state: v1::ManagerState,
    observed: ObservedState,
    now_ms: u64,
    /// The replicas of each node.
    nodes: BTreeMap<u32, Vec<Replica>>,
    /// The children of unapplied splits, by the id of the replica whose freeze opens them.
    unopened: BTreeMap<u64, Replica>,
    /// The fields of a report that concern a merge, by replica id.
    details: BTreeMap<u64, v1::GroupReport>,
    /// The table version that nodes report, if they lag behind.
    stale_table: Option<u64>,
    /// Whether nodes behave like release 0.1.3, which reports nothing about its frozen replicas.
    is_old_release: bool,
    /// The commands that nodes have executed, with their times.
    executed: Vec<(u64, NodeCommand)>,
}

impl World {
    /// A cluster with one group per node, whose nodes in `down` have just been marked down.
    fn new(nodes: u32, replication: u32, down: &[u32]) -> Self {
        let plan = v1::Plan { shards: 16, lanes: 1, replication, ..plan_of(nodes) };
        let state = from_plan(&plan).unwrap();
        let mut nodes: BTreeMap<u32, Vec<Replica>> = BTreeMap::new();
        for group in &state.groups {
            let hosted = state.shards.iter().filter(|it| it.group == group.id);
            let shards =
                hosted.map(|it| v1::ShardEpoch { shard: it.id, epoch: it.epoch }).collect();
            let log =
                v1::FrozenReplica { term: 2, leader: 1, index: 50, shards, ..Default::default() };
            for member in &group.members {
                let (group, id, log) = (group.id, member.replica, log.clone());
                let replica = Replica { group, id, log, is_frozen: false, leads: false };
                nodes.entry(member.node).or_default().push(replica);
            }
        }
        let (observed, executed) = (ObservedState::new(0), Vec::new());
        let (unopened, stale_table, is_old_release) = (BTreeMap::new(), None, false);
        let mut world = Self {
            state,
            observed,
            now_ms: 0,
            nodes,
            unopened,
            details: BTreeMap::new(),
            stale_table,
            is_old_release,
            executed,
        };
        down.iter().for_each(|node| world.stop(*node));
        world.send_heartbeats();
        world
    }

    fn stop(&mut self, node: u32) {
        let silent = v1::NodeSilent { node, incarnation: FIRST_DIRECTORY };
        put(&mut self.state, Command::Silent(silent), self.now_ms).unwrap();
    }

    fn rejoin_empty(&mut self, node: u32) {
        let admit =
            v1::AdmitNode { info: Some(node_of(node)), incarnation: 8, ..Default::default() };
        put(&mut self.state, Command::Admit(admit), self.now_ms).unwrap();
        self.nodes.insert(node, Vec::new());
        self.send_heartbeats();
    }

    fn send_heartbeats(&mut self) {
        let report = |it: &Replica| v1::GroupReport {
            group: it.group,
            replica: it.id,
            last_index: it.log.index,
            gate_open: it.leads,
            role: if it.leads { v1::Role::Leader } else { v1::Role::Follower }.into(),
            membership_index: self.state.group(it.group).map_or(0, |it| it.membership_index),
            frozen: it.is_frozen && !self.is_old_release,
            shards: if it.is_frozen && self.is_old_release {
                Vec::new()
            } else {
                it.log.shards.clone()
            },
            ..Default::default()
        };
        let report = |it: &Replica| merges::with_details(&self.details, report(it));
        for node in self.state.nodes.iter().filter(|node| is_up(node)) {
            let replicas = &self.nodes[&id_of(node)];
            let heartbeat = v1::HeartbeatRequest {
                info: node.info.clone(),
                incarnation: node.incarnation,
                table_version: self.stale_table.unwrap_or(self.state.table_version),
                groups: replicas.iter().filter(|it| !it.is_frozen).map(report).collect(),
                absent: replicas.iter().filter(|it| it.is_frozen).map(report).collect(),
                ..Default::default()
            };
            self.observed.record_heartbeat(&heartbeat, self.now_ms);
        }
    }

    fn survey(&self) -> Survey<'_> {
        Survey { state: &self.state, observed: &self.observed, now_ms: self.now_ms }
    }

    fn refusal(&self, lost: &[u32]) -> String {
        let request = v1::RecoverRequest { lost: lost.to_vec(), ..Default::default() };
        let error = self.survey().assess(&request).unwrap_err();
        assert!(matches!(error.kind, ErrorKind::BadRequest { .. }), "{error}");
        error.to_string()
    }

    /// Starts a recovery if there is work, and returns the groups to rebuild.
    fn recover(&mut self, lost: &[u32], allow_empty: bool) -> Vec<v1::LostGroup> {
        let request = v1::RecoverRequest { lost: lost.to_vec(), allow_empty, ..Default::default() };
        let (reply, start) = self.survey().assess(&request).unwrap();
        if !reply.groups.is_empty() {
            let command = Some(v1::recovery_command::Command::Start(start));
            let command = Command::Recovery(v1::RecoveryCommand { command });
            put(&mut self.state, command, self.now_ms).unwrap();
        }
        reply.groups
    }

    fn execute(&mut self, request: NodeCommand) {
        let replicas = self.nodes.get_mut(&request.node).unwrap();
        let mut reply = v1::CommandReply::default();
        match &request.command {
            NodeAction::Freeze(freeze) => {
                reply.frozen = Some(v1::FrozenReplica::default());
                if let Some(replica) = replicas.iter_mut().find(|it| it.id == freeze.replica) {
                    (replica.is_frozen, replica.leads) = (true, false);
                    let log = &mut replica.log;
                    log.rebuild_epoch = log.rebuild_epoch.max(freeze.rebuild_epoch);
                    if freeze.rebuild_epoch != 0 {
                        log.highest_revision = log.highest_revision.max(freeze.highest_revision);
                    }
                    reply.frozen = Some(replica.log.clone());
                    replicas.extend(self.unopened.remove(&freeze.replica));
                }
            }
            NodeAction::Rebuild(rebuild) => {
                let given = rebuild.shards.iter();
                let shards = given.map(|it| v1::ShardEpoch { shard: it.shard, epoch: it.epoch });
                let log = v1::FrozenReplica { shards: shards.collect(), ..Default::default() };
                let (group, id) = (request.group, rebuild.replica);
                for source in replicas.iter_mut().filter(|it| it.id == rebuild.source_replica) {
                    let is_given = |shard| rebuild.shards.iter().any(|it| it.shard == shard);
                    source.log.shards.retain(|it| !is_given(it.shard));
                }
                if replicas.iter().all(|it| it.id != id) {
                    replicas.push(Replica { group, id, log, is_frozen: false, leads: true });
                }
            }
            NodeAction::Discard(discard) => {
                assert!(!is_recovering(&self.state), "a copy is destroyed too early");
                replicas.retain(|it| it.id != discard.replica || !it.is_frozen);
            }
            other => panic!("unexpected command {other:?}"),
        }
        self.observed.sent(request.key(), self.now_ms);
        self.observed.record_response(request.key(), Response::Done(reply), self.now_ms);
        self.executed.push((self.now_ms, request));
    }

    fn tick(&mut self) {
        self.now_ms += HEARTBEAT_MS;
        self.send_heartbeats();
        for action in next(&self.state, &self.observed, self.now_ms, LEASE) {
            match action {
                Action::NodeCommand(request) => self.execute(request),
                Action::Propose(change) => {
                    put(&mut self.state, change.command.unwrap(), self.now_ms).unwrap();
                }
            }
        }
    }

    fn run(&mut self) {
        (0..30).for_each(|_| self.tick());
    }

    fn run_until_chosen(&mut self) {
        for _ in 0..30 {
            self.tick();
            if self.survey().rebuilds().next().is_some() {
                return;
            }
        }
        panic!("no copies were chosen");
    }

    /// The node and source group from which each shard was last rebuilt.
    fn sources(&self) -> BTreeMap<u64, (u32, u64)> {
        let mut sources = BTreeMap::new();
        for (_, request) in &self.executed {
            if let NodeAction::Rebuild(rebuild) = &request.command {
                let source = (request.node, rebuild.source_group);
                sources.extend(rebuild.shards.iter().map(|it| (it.shard, source)));
            }
        }
        sources
    }

    /// Splits the first shard off the node's first replica, on that node only. Returns the parent and the shard.
    fn split_on(&mut self, node: u32) -> (u64, u64) {
        let replicas = self.nodes.get_mut(&node).unwrap();
        let parent = &mut replicas[0];
        let v1::ShardEpoch { shard, epoch } = parent.log.shards.remove(0);
        parent.log.index += 1;
        let shards = vec![v1::ShardEpoch { shard, epoch: epoch + 1 }];
        let log = v1::FrozenReplica { index: 1, shards, ..Default::default() };
        let (group, child) =
            (parent.group, Replica { group: CHILD, id: 901, log, ..parent.clone() });
        replicas.push(child);
        (group, shard)
    }

    fn assert_recovered(&self) {
        assert!(!is_recovering(&self.state));
        let abandoned = &self.state.recovery.as_ref().unwrap().abandoned;
        assert!(self.state.groups.iter().all(|group| !abandoned.contains(&group.id)));
        let mut left = self.nodes.iter().filter(|(id, _)| self.state.node(**id).is_some_and(is_up));
        let is_spare = |it: &Replica| it.is_frozen && !it.log.shards.is_empty();
        assert!(
            left.all(|(_, all)| all
                .iter()
                .all(|it| !abandoned.contains(&it.group) || is_spare(it)))
        );
        assert_eq!(self.survey().lost_groups(&[]), BTreeSet::new());
        crate::stored::state::check(&self.state).unwrap();
    }
}

#[test]
fn survivor_is_frozen_after_it_rejects_the_lost_nodes_and_rebuilt_one_lease_later() {
    let mut world = World::new(3, 3, &[2, 3]);
    world.stale_table = Some(world.state.table_version);
    let groups = world.recover(&[2, 3], false);
    assert_eq!(groups.iter().map(|group| group.slices.len()).sum::<usize>(), 16);
    assert!(groups.iter().all(|group| group.survivors == [1] && group.empty_slices.is_empty()));
    world.run();
    assert!(world.executed.is_empty(), "node 1 still accepts the lost nodes");

    world.stale_table = None;
    world.run();
    world.assert_recovered();
    let time_of = |is_kind: fn(&NodeAction) -> bool| {
        world.executed.iter().find(|(_, it)| is_kind(&it.command)).unwrap().0
    };
    let waited_ms = time_of(|it| matches!(it, NodeAction::Rebuild(_)))
        - time_of(|it| matches!(it, NodeAction::Freeze(_)));
    assert!(Duration::from_millis(waited_ms) >= LEASE);
    assert!(world.state.shards.iter().all(|shard| shard.epoch == 1 << 20));
    assert!(world.recover(&[2, 3], false).is_empty(), "a repeated request changes nothing");
}

#[test]
fn rebuilds_carry_the_highest_revision_that_any_node_has_reported() {
    let mut world = World::new(3, 1, &[1]);
    let info = Some(node_of(1));
    let last = v1::HeartbeatRequest { info, highest_revision: 7 << 40, ..Default::default() };
    world.observed.record_heartbeat(&last, 0);
    world.rejoin_empty(1);
    world.recover(&[1], true);
    world.run();
    world.assert_recovered();
    let revisions = world.executed.iter().filter_map(|(_, it)| match &it.command {
        NodeAction::Rebuild(rebuild) => Some(rebuild.highest_revision),
        _ => None,
    });
    assert_eq!(revisions.collect::<Vec<_>>(), [7 << 40]);
}

#[test]
fn lost_directory_is_rejected_but_its_node_may_rejoin_empty() {
    let mut world = World::new(3, 3, &[2, 3]);
    world.recover(&[2, 3], false);
    let admitted = world.state.admitted();
    let replaced = admitted.iter().filter(|it| it.incarnation != FIRST_DIRECTORY);
    assert_eq!(replaced.map(|it| it.node).collect::<Vec<_>>(), [2, 3]);
    let is_dead = |world: &World, directory| {
        let verdict = admission(&world.state, &node_of(2), directory, true);
        matches!(verdict, Admission::Refused { dead: true, .. })
    };
    assert!(is_dead(&world, FIRST_DIRECTORY));
    let info = Some(node_of(2));
    let with_data = v1::AdmitNode { info, incarnation: 9, held: vec![1], ..Default::default() };
    put(&mut world.state, Command::Admit(with_data), 0).unwrap_err();

    world.rejoin_empty(2);
    world.run();
    world.assert_recovered();
    assert!(is_dead(&world, FIRST_DIRECTORY));
    let change = Some(v1::node_change::Change::Remove(v1::Plain::default()));
    world.state.manager = None;
    put(&mut world.state, Command::ChangeNode(v1::NodeChange { node: 2, change }), 0).unwrap();
    assert!(is_dead(&world, 9), "an ordinary removal is final");
}

#[test]
fn nodes_that_have_already_rejoined_empty_stay() {
    let mut world = World::new(3, 3, &[2, 3]);
    world.rejoin_empty(2);
    world.rejoin_empty(3);
    assert_eq!(world.recover(&[2, 3], false).len(), 3);
    world.run();
    world.assert_recovered();
    assert!(world.state.nodes.iter().all(is_up));
    assert!(world.recover(&[2, 3], false).is_empty());
}

#[test]
fn request_must_name_exactly_the_unavailable_nodes_of_lost_groups() {
    let mut world = World::new(5, 5, &[2, 3, 4, 5]);
    assert!(world.recover(&[], false).is_empty(), "no replica is corrupt");
    assert!(world.refusal(&[2, 9]).contains("there is no node 9"));
    assert!(world.refusal(&[1, 2]).contains("node 1 is alive"));
    assert!(world.refusal(&[2, 3, 4]).contains("node 5 is down"));
    assert!(world.recover(&[2, 3], false).is_empty(), "the other nodes may return");
}

#[test]
fn newest_log_wins_even_against_an_uncommitted_split() {
    let mut world = World::new(5, 5, &[3, 4, 5]);
    let (parent, shard) = world.split_on(1);
    world.nodes.get_mut(&2).unwrap().iter_mut().for_each(|it| it.log.term += 1);
    world.recover(&[3, 4, 5], false);
    world.run();
    world.assert_recovered();
    assert!(world.sources().values().all(|(node, _)| *node == 2));
    assert_eq!(world.sources()[&shard], (2, parent));
}

#[test]
fn child_that_appears_during_the_freeze_is_recovered_too() {
    let mut world = World::new(5, 5, &[3, 4, 5]);
    world.recover(&[3, 4, 5], false);
    let (_, shard) = world.split_on(1);
    world.run();
    world.assert_recovered();
    assert_eq!(world.sources()[&shard], (1, CHILD));
}

#[test]
fn shard_of_a_child_without_a_copy_comes_from_a_parent_that_missed_the_split() {
    let mut world = World::new(3, 3, &[2, 3]);
    let route = world.state.shards[0];
    let member = |node| v1::MemberRoute { node, replica: CHILD + u64::from(node), learner: false };
    let members = vec![member(2), member(3)];
    world.state.groups.insert(0, v1::GroupRecord { id: CHILD, members, ..Default::default() });
    world.state.shards[0] = v1::ShardRoute { group: CHILD, epoch: route.epoch + 1, ..route };
    assert!(world.recover(&[2, 3], false).iter().all(|group| group.empty_slices.is_empty()));
    world.run();
    world.assert_recovered();
    assert_eq!(world.sources()[&route.id], (1, route.group));
}

#[test]
fn shards_without_a_copy_are_recreated_only_with_permission() {
    let mut world = World::new(3, 1, &[3]);
    let groups = world.recover(&[3], false);
    assert_eq!((groups.len(), &groups[0].empty_slices), (1, &groups[0].slices));
    world.run();
    assert!(world.executed.is_empty());
    assert_eq!(steps::progress(world.survey(), LEASE).empty_slices.len(), groups[0].slices.len());

    world.recover(&[3], true);
    world.run();
    world.assert_recovered();
    assert_eq!(world.sources().len(), groups[0].slices.len());
    assert!(world.sources().values().all(|(_, group)| *group == 0));
    assert!(!world.state.recovery.unwrap().allow_empty, "the permission is for one recovery");
}

#[test]
fn new_leader_executes_the_stored_choice() {
    let mut world = World::new(3, 3, &[2, 3]);
    world.recover(&[2, 3], false);
    world.run_until_chosen();
    world.observed = ObservedState::new(world.now_ms);
    world.run();
    world.assert_recovered();
    assert_eq!(world.nodes[&1].len(), 3, "each group is rebuilt once");
}

#[test]
fn new_leader_rebuilds_only_after_every_node_has_reported_its_highest_revision() {
    let mut world = World::new(5, 5, &[3, 4, 5]);
    world.recover(&[3, 4, 5], false);
    world.run_until_chosen();
    world.observed = ObservedState::new(world.now_ms);
    for node in [1, 2] {
        let progress = steps::progress(world.survey(), LEASE);
        assert!(progress.actions.is_empty());
        assert_eq!(progress.waiting, format!("a heartbeat from node {node}"));
        let heartbeat = v1::HeartbeatRequest {
            info: Some(node_of(node)),
            incarnation: FIRST_DIRECTORY,
            highest_revision: u64::from(node) << 40,
            ..Default::default()
        };
        world.observed.record_heartbeat(&heartbeat, world.now_ms);
    }
    world.run();
    world.assert_recovered();
    for (_, request) in &world.executed {
        if let NodeAction::Rebuild(rebuild) = &request.command {
            assert_eq!(rebuild.highest_revision, 2 << 40);
        }
    }
}

#[test]
fn choice_is_made_again_if_its_node_is_lost_too() {
    let mut world = World::new(5, 5, &[3, 4, 5]);
    world.nodes.get_mut(&2).unwrap().iter_mut().for_each(|it| it.log.index += 1);
    world.recover(&[3, 4, 5], false);
    world.run_until_chosen();
    world.stop(2);
    world.run();
    assert!(steps::progress(world.survey(), LEASE).waiting.contains("node 2"));

    world.recover(&[2], false);
    world.run();
    world.assert_recovered();
    assert!(world.sources().values().all(|(node, _)| *node == 1));
    assert!(world.state.shards.iter().all(|shard| shard.epoch == 2 << 20));
}

#[test]
fn child_that_is_created_after_its_freeze_is_frozen_again() {
    // A child that fails to open is reported as absent, so only the order of the freezes reveals it.
    for (splits, opens) in (1..=3).flat_map(|splits| [(splits, true), (splits, false)]) {
        let mut world = World::new(3, 3, &[2, 3]);
        let (_, shard) = world.split_on(1);
        let mut child = world.nodes.get_mut(&1).unwrap().pop().unwrap();
        child.is_frozen = !opens;
        let mut parent = world.nodes[&1][0].id;
        // Each child has a lower id than its parent, so it is frozen first.
        for _ in 1..splits {
            let mut next = Replica { group: child.group - 10, id: child.id - 10, ..child.clone() };
            next.log.shards[0].epoch += 1;
            child.log.shards.clear();
            world.unopened.insert(std::mem::replace(&mut parent, child.id), child);
            child = next;
        }
        let (group, epoch) = (child.group, child.log.shards[0].epoch);
        let member =
            |node| v1::MemberRoute { node, replica: group + u64::from(node), learner: false };
        let members = (1..=3).map(member).collect();
        world.state.groups.insert(0, v1::GroupRecord { id: group, members, ..Default::default() });
        let route = world.state.shards.iter_mut().find(|it| it.id == shard).unwrap();
        (route.group, route.epoch) = (group, epoch);
        world.unopened.insert(parent, child);
        world.recover(&[2, 3], true);
        world.run();
        world.assert_recovered();
        assert_eq!(world.sources()[&shard], (1, group), "{splits} splits, opens: {opens}");
    }
}

#[test]
fn node_that_an_adoption_forgot_is_still_accepted_after_the_recovery() {
    let mut world = World::new(3, 3, &[2, 3]);
    world.state.nodes.retain(|node| id_of(node) != 2);
    world.recover(&[2, 3], false);
    world.run();
    assert!(!is_recovering(&world.state));
    assert!(world.recover(&[2, 3], false).is_empty());
}
