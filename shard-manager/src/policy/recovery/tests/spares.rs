//! Tests of the frozen copies that outlive a recovery.

use annulus_types::limits::RECOVERY_EPOCH_GAP;

use super::*;

impl World {
    /// A cluster that has just recovered from the loss of a majority. Node 1 had the newest logs.
    fn recovered(nodes: u32, is_old_release: bool) -> Self {
        let lost: Vec<u32> = (nodes / 2 + 1..=nodes).collect();
        let mut world = Self { is_old_release, ..Self::new(nodes, nodes, &lost) };
        world.make_newest(1);
        world.recover(&lost, false);
        world.run();
        world.assert_recovered();
        world
    }

    fn make_newest(&mut self, node: u32) {
        self.nodes.get_mut(&node).unwrap().iter_mut().for_each(|it| it.log.index += 1);
    }

    /// Gives every group a member on `node` that has the state of node 1.
    fn add_members(&mut self, node: u32, learner: bool) {
        for group in &mut self.state.groups {
            let id = group.id + (u64::from(node) << 20);
            group.members.retain(|it| it.node != node);
            group.members.push(v1::MemberRoute { node, replica: id, learner });
            let leader = self.nodes[&1].iter().find(|it| it.group == group.id).unwrap().clone();
            let replicas = self.nodes.get_mut(&node).unwrap();
            replicas.retain(|it| it.id != id);
            replicas.push(Replica { id, leads: false, ..leader });
        }
        self.run();
    }

    /// The number of shards of which the node has a frozen copy.
    fn spare_shards(&self, node: u32) -> usize {
        self.nodes[&node].iter().filter(|it| it.is_frozen).map(|it| it.log.shards.len()).sum()
    }

    /// Loses what an adoption without an export loses.
    fn forget_recovery(&mut self) {
        self.state.recovery = None;
        self.observed = ObservedState::new(self.now_ms);
        self.run();
    }
}

#[test]
fn copies_stay_until_the_new_group_has_as_many_voters_as_survived() {
    for (is_old_release, is_adopted) in [(false, false), (true, false), (false, true)] {
        let mut world = World::recovered(7, is_old_release);
        if is_adopted {
            world.forget_recovery();
        }
        for (node, learner) in [(2, false), (3, true)] {
            world.add_members(node, learner);
            assert_eq!([1, 2, 3].map(|node| world.spare_shards(node)), [0, 16, 16]);
        }
        world.add_members(3, false);
        assert!((1..=3).all(|node| world.nodes[&node].iter().all(|it| !it.is_frozen)));
    }
}

#[test]
fn silent_node_counts_as_a_survivor_but_not_as_a_new_copy() {
    let mut world = World::recovered(7, false);
    world.add_members(3, false);
    world.stop(3);
    world.add_members(2, false);
    assert_eq!(world.spare_shards(2), 16);
}

#[test]
fn second_recovery_uses_the_spare_copies_and_says_that_they_are_outdated() {
    for is_adopted in [false, true] {
        let mut world = World::recovered(5, false);
        world.stop(1);
        if is_adopted {
            world.forget_recovery();
        }
        for group in world.recover(&[1], false) {
            assert_eq!((group.survivors, group.empty_slices), (vec![2], Vec::new()));
            assert_eq!(group.outdated_slices, group.slices);
        }
        world.run();
        world.assert_recovered();
        assert!(world.sources().values().all(|(node, _)| *node == 2));
        assert!(world.state.shards.iter().all(|it| it.epoch == 2 * RECOVERY_EPOCH_GAP));
    }
}

#[test]
fn member_that_lists_no_shards_does_not_hide_that_the_spare_copies_are_outdated() {
    for is_old_release in [false, true] {
        let mut world = World::recovered(7, is_old_release);
        world.add_members(3, true);
        let members = world.nodes.get_mut(&3).unwrap().iter_mut().filter(|it| !it.is_frozen);
        members.for_each(|it| (it.log.index, it.log.shards) = (1, Vec::new()));
        world.stop(1);
        world.tick();
        let groups = world.recover(&[1], false);
        assert_eq!(groups.iter().map(|it| it.outdated_slices.len()).sum::<usize>(), 16);
        let rebuilt: Vec<u64> = groups.iter().map(|it| it.group).collect();
        world.run();
        world.assert_recovered();
        assert!(world.sources().values().all(|(_, group)| *group != 0 && !rebuilt.contains(group)));
    }
}

#[test]
fn spare_copy_never_wins_against_a_copy_of_the_rebuilt_group() {
    let mut world = World::new(7, 7, &[4, 5, 6, 7]);
    // The spare on node 2 overrules this split, but not a later recovery.
    world.split_on(3);
    for node in [1, 2] {
        world.nodes.get_mut(&node).unwrap().iter_mut().for_each(|it| it.log.term += 1);
    }
    world.make_newest(1);
    world.recover(&[4, 5, 6, 7], false);
    world.run();
    world.add_members(3, true);
    let rebuilt: Vec<u64> = world.state.groups.iter().map(|it| it.id).collect();
    world.stop(1);
    assert!(world.recover(&[1], false).iter().all(|it| it.outdated_slices.is_empty()));
    world.run();
    world.assert_recovered();
    assert!(world.sources().values().all(|(node, group)| *node == 3 && rebuilt.contains(group)));
}

#[test]
fn second_recovery_passes_a_first_one_that_no_surviving_table_shows() {
    let mut world = World::new(5, 5, &[3, 4, 5]);
    world.observed.highest_revision = 7 << 40;
    world.make_newest(1);
    world.recover(&[3, 4, 5], false);
    let before = world.state.clone();
    world.run();
    world.state = before;
    world.stop(1);
    world.forget_recovery();
    assert_eq!(world.spare_shards(2), 16);
    world.executed.clear();
    world.recover(&[1], false);
    world.run();
    world.assert_recovered();
    assert!(world.state.shards.iter().all(|it| it.epoch == 2 * RECOVERY_EPOCH_GAP));
    for (_, request) in &world.executed {
        if let NodeAction::Rebuild(rebuild) = &request.command {
            assert_eq!(rebuild.highest_revision, 7 << 40);
        }
    }
}
