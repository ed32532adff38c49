//! Merges in a cluster with leader zones.

use super::*;

#[test]
fn groups_merge_under_their_preferred_leader_instead_of_their_home() {
    let mut world = World::new(2);
    world.state.leader_zones = vec!["1".to_owned()];
    for node in &mut world.state.nodes {
        node.planned_zone = id_of(node).to_string();
        node.info.as_mut().unwrap().zone.clone_from(&node.planned_zone);
    }
    world.leaders = world.state.groups.iter().map(|group| (group.id, 1)).collect();
    world.run();
    assert!(world.leaders.values().all(|leader| *leader == 1));
    assert_eq!(world.outcomes(), [Done; 3]);
}
