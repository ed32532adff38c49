//! Recoveries that meet a merge. Its sources are the first two groups of the cluster.

use super::*;
use crate::policy::observed::merge_reports::Parties;
use crate::stored::command::splits::publish;

/// The last index of every replica's log before the merge.
const LAST_INDEX: u64 = 50;

/// Adds what the test has set for the replica. A seal that is not applied yet shows only after a freeze.
pub(super) fn with_details(
    all: &BTreeMap<u64, v1::GroupReport>,
    mut report: v1::GroupReport,
) -> v1::GroupReport {
    let Some(details) = all.get(&report.replica).cloned() else { return report };
    let v1::GroupReport { seal, origin, applied_index, halted, is_distrusted, seats, .. } = details;
    let seal = seal.filter(|_| report.frozen || applied_index > LAST_INDEX);
    if seal.is_some() && !report.frozen {
        report.part = std::mem::take(&mut report.shards);
    }
    v1::GroupReport { seal, origin, applied_index, halted, is_distrusted, seats, ..report }
}

fn voters(members: &[v1::MemberRoute]) -> Vec<v1::SeatReport> {
    let voter = |it: &v1::MemberRoute| v1::SeatReport {
        node: it.node,
        replica: it.replica,
        voter: true,
        matched: 0,
    };
    members.iter().map(voter).collect()
}

struct Scene {
    world: World,
    merge: Parties,
    /// The shards of both sources.
    shards: Vec<u64>,
}

impl Scene {
    fn new(nodes: u32, down: &[u32]) -> Self {
        let world = World::new(nodes, nodes, down);
        let (first, second) = (world.state.groups[0].id, world.state.groups[1].id);
        let hosted = world.state.shards.iter().filter(|it| [first, second].contains(&it.group));
        let shards = hosted.map(|it| it.id).collect();
        Self { world, merge: Parties { first, second, child: CHILD }, shards }
    }

    fn replica(&mut self, node: u32, group: u64) -> (&mut Replica, &mut v1::GroupReport) {
        let replicas = self.world.nodes.get_mut(&node).unwrap();
        let replica = replicas.iter_mut().find(|it| it.group == group).unwrap();
        let details = self.world.details.entry(replica.id).or_default();
        (replica, details)
    }

    fn sources(&self) -> [v1::MergeSource; 2] {
        self.merge.sources().map(|group| v1::MergeSource { group, ..Default::default() })
    }

    fn seal(&mut self, node: u32, group: u64, is_applied: bool) {
        let [first, second] = self.sources().map(Some);
        let command = Some(v1::MergeGroups { child: CHILD, first, second, ..Default::default() });
        let (replica, details) = self.replica(node, group);
        replica.log.index += 1;
        details.applied_index = LAST_INDEX + u64::from(is_applied);
        details.seal =
            Some(v1::AppliedSeal { command, second_after: LAST_INDEX, ..Default::default() });
    }

    fn child(&self) -> v1::HostedShards {
        let member =
            |node| v1::MemberRoute { node, replica: CHILD + u64::from(node), learner: false };
        let shards = self.shards.iter().map(|&shard| v1::ShardEpoch { shard, epoch: 2 }).collect();
        let members = (1..=3).map(member).collect();
        v1::HostedShards { group: CHILD, membership_index: 1, members, shards }
    }

    /// Seals both sources on the node, and moves their parts into the child.
    fn build_child(&mut self, node: u32, applied_index: u64) {
        for group in self.merge.sources() {
            self.seal(node, group, true);
            self.replica(node, group).0.log.shards.clear();
        }
        let v1::HostedShards { members, shards, .. } = self.child();
        let log = v1::FrozenReplica { index: applied_index, shards, ..Default::default() };
        let id = CHILD + u64::from(node);
        let child = Replica { group: CHILD, id, log, is_frozen: false, leads: false };
        self.world.nodes.get_mut(&node).unwrap().push(child);
        let origin =
            v1::AppliedMerge { child: CHILD, sources: self.sources().into(), ..Default::default() };
        let details = self.replica(node, CHILD).1;
        (details.origin, details.applied_index) = (Some(origin), applied_index);
        details.seats = voters(&members);
    }

    /// Leaves the group with an intact replica only on node 1.
    fn corrupt(&mut self, group: u64) {
        for node in [2, 3] {
            self.damage(node, group);
        }
    }

    /// Halts the replica, and returns the details of its report.
    fn damage(&mut self, node: u32, group: u64) -> &mut v1::GroupReport {
        let (replica, details) = self.replica(node, group);
        replica.log.shards.clear();
        details.halted = "corrupt".to_owned();
        details
    }

    /// Makes the replica report its group's members, so that they are known after the group has left the table.
    fn report_members(&mut self, node: u32, group: u64) {
        let seats = voters(&self.world.state.group(group).unwrap().members);
        self.replica(node, group).1.seats = seats;
    }

    fn publish_child(&mut self) {
        let child = self.child();
        publish(&mut self.world.state, &child);
    }

    /// Runs a recovery that loses no shard, and returns whether it abandoned the sources and the child.
    fn recover(&mut self, lost: &[u32]) -> [bool; 3] {
        self.world.send_heartbeats();
        let groups = self.world.recover(lost, false);
        assert!(!groups.is_empty() && groups.iter().all(|group| group.empty_slices.is_empty()));
        self.world.run();
        self.world.assert_recovered();
        let abandoned = &self.world.state.recovery.as_ref().unwrap().abandoned;
        [self.merge.first, self.merge.second, CHILD].map(|id| abandoned.contains(&id))
    }

    /// The nodes and groups from which the sources' shards were rebuilt.
    fn rebuilt_from(&self) -> BTreeSet<(u32, u64)> {
        let sources = self.world.sources();
        self.shards.iter().map(|shard| sources[shard]).collect()
    }
}

#[test]
fn survivor_gives_the_child_or_else_its_parts_or_sources_at_every_step() {
    for (step, is_published) in (0..=3).flat_map(|step| [(step, false), (step, true)]) {
        let mut scene = Scene::new(3, &[2, 3]);
        let mut expected = BTreeSet::from(scene.merge.sources().map(|group| (1, group)));
        if step == 3 {
            scene.build_child(1, 1);
            expected = BTreeSet::from([(1, CHILD)]);
        } else {
            scene.merge.sources()[..step].iter().for_each(|group| scene.seal(1, *group, true));
        }
        if is_published {
            scene.publish_child();
        }
        scene.recover(&[2, 3]);
        assert_eq!(scene.rebuilt_from(), expected, "step {step}, published: {is_published}");
    }
}

#[test]
fn uncommitted_seal_does_not_outrank_a_newer_log() {
    let mut scene = Scene::new(5, &[3, 4, 5]);
    scene.seal(1, scene.merge.first, false);
    scene.world.nodes.get_mut(&2).unwrap().iter_mut().for_each(|it| it.log.term += 1);
    scene.recover(&[3, 4, 5]);
    assert!(scene.rebuilt_from().iter().all(|(node, _)| *node == 2));
}

#[test]
fn lost_source_takes_the_undecided_merge_with_it() {
    for (lost, is_applied) in [(0, true), (0, false), (1, true)] {
        let mut scene = Scene::new(3, &[]);
        let other = scene.world.state.groups[2].id;
        scene.seal(1, scene.merge.first, is_applied);
        scene.corrupt(scene.merge.sources()[lost]);
        assert_eq!(scene.recover(&[]), [true; 3], "source {lost}, applied: {is_applied}");
        assert!(scene.world.state.group(other).is_some());
    }
}

#[test]
fn second_source_is_spared_only_if_it_has_passed_its_index_without_a_seal() {
    for has_joined in [false, true] {
        let mut scene = Scene::new(3, &[]);
        let Parties { first, second, .. } = scene.merge;
        scene.seal(1, first, true);
        scene.corrupt(first);
        scene.replica(2, second).1.applied_index = LAST_INDEX + 1;
        if has_joined {
            scene.seal(2, second, true);
        }
        assert_eq!(scene.recover(&[]), [true, has_joined, true]);
    }
}

#[test]
fn child_survives_the_loss_of_a_source_only_once_it_has_committed_an_entry() {
    for (applied_index, is_lost) in [(1, true), (2, false)] {
        let mut scene = Scene::new(3, &[]);
        scene.build_child(1, applied_index);
        scene.corrupt(scene.merge.first);
        scene.world.send_heartbeats();
        let (_, start) = scene.world.survey().assess(&v1::RecoverRequest::default()).unwrap();
        let has = |id| start.groups.contains(&id);
        assert_eq!(
            [scene.merge.first, scene.merge.second, CHILD].map(has),
            [true, is_lost, is_lost]
        );
    }
}

#[test]
fn lost_child_is_rebuilt_from_sources_that_still_have_their_majority() {
    let mut scene = Scene::new(3, &[]);
    for group in scene.merge.sources() {
        scene.seal(3, group, true);
        scene.report_members(3, group);
    }
    for node in [1, 2] {
        scene.build_child(node, 1);
        scene.damage(node, CHILD);
    }
    scene.publish_child();
    assert_eq!(scene.recover(&[]), [true; 3]);
    assert_eq!(scene.rebuilt_from(), BTreeSet::from(scene.merge.sources().map(|group| (3, group))));
}

#[test]
fn sealed_group_is_lost_once_a_forgotten_recovery_has_replaced_the_other_source() {
    let mut scene = Scene::new(3, &[]);
    let Parties { first, second, .. } = scene.merge;
    (1..=3).for_each(|node| scene.seal(node, first, true));
    scene.world.send_heartbeats();
    assert!(scene.world.recover(&[], false).is_empty(), "the merge can still finish");
    let mut rebuilt = v1::HostedShards { group: 800, ..scene.child() };
    let state = &mut scene.world.state;
    rebuilt.shards.retain(|it| {
        state.shards.iter().any(|route| (route.id, route.group) == (it.shard, second))
    });
    publish(state, &rebuilt);
    scene.world.nodes.values_mut().for_each(|all| all.retain(|it| it.group != second));
    assert_eq!(scene.recover(&[]), [true; 3]);
}

#[test]
fn published_child_is_lost_if_no_survivor_can_build_it() {
    let mut scene = Scene::new(3, &[1]);
    let Parties { first, second, .. } = scene.merge;
    // Node 2 has lost a source, and node 3 has missed both seals.
    for group in [first, second] {
        scene.seal(2, group, true);
        scene.report_members(3, group);
    }
    scene.damage(2, first);
    scene.publish_child();
    assert_eq!(scene.recover(&[1]), [true; 3]);
    assert_eq!(scene.rebuilt_from(), BTreeSet::from([(3, first), (2, second)]));
}

#[test]
fn sealed_sources_are_recovered_if_no_node_trusts_both() {
    let mut scene = Scene::new(3, &[]);
    let Parties { first, second, .. } = scene.merge;
    for node in 1..=3 {
        scene.seal(node, first, true);
        scene.seal(node, second, true);
    }
    for (node, group) in [(1, first), (2, second), (3, first), (3, second)] {
        scene.damage(node, group).is_distrusted = true;
    }
    assert_eq!(scene.recover(&[]), [true; 3]);
    assert_eq!(scene.rebuilt_from(), BTreeSet::from([(2, first), (1, second)]));
}

#[test]
fn sources_that_return_after_their_child_was_rebuilt_are_destroyed() {
    let mut scene = Scene::new(3, &[2, 3]);
    let sources = scene.merge.sources();
    let is_source = |it: &Replica| sources.contains(&it.group);
    scene.build_child(1, 2);
    scene.publish_child();
    scene.world.nodes.get_mut(&1).unwrap().retain(|it| !is_source(it));
    assert_eq!(scene.recover(&[2, 3]), [true; 3]);

    let mut remains = scene.world.nodes[&2].clone();
    remains.retain(is_source);
    scene.world.nodes.get_mut(&1).unwrap().extend(remains);
    scene.world.run();
    assert!(!scene.world.nodes[&1].iter().any(is_source));
}
