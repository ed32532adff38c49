//! The choice of preferred leaders under `leader_zones`.

use annulus_proto::v1;

use crate::LeaderZones;

/// The preferred leaders of groups of one shard, each given as its voters with the home first. Node N is in the zone
/// that the Nth letter of `zones` names, and the setting is `a,b`.
fn leaders(zones: &str, groups: &[&[u32]], unusable: &[u32]) -> Vec<u32> {
    let info = |(id, zone): (u32, char)| v1::NodeInfo {
        id,
        zone: zone.to_string(),
        weight: 100,
        storage: true,
        ..Default::default()
    };
    let nodes: Vec<_> = (1..).zip(zones.chars()).map(info).collect();
    let member = |node: &u32| v1::MemberRoute { node: *node, ..Default::default() };
    let groups: Vec<Vec<_>> = groups.iter().map(|it| it.iter().map(member).collect()).collect();
    let shard = |group| v1::ShardRoute { group, ..Default::default() };
    let shards: Vec<_> = (0..groups.len() as u64).map(shard).collect();
    let setting = ["a", "b"].map(str::to_owned);
    let groups = (0..).zip(&groups).map(|(id, members)| (id, members[0].node, &members[..]));
    let zones = LeaderZones::new(&setting, &nodes).unwrap();
    let chosen = zones.preferred_leaders(groups, &shards, |it| !unusable.contains(&it.node));
    chosen.into_values().collect()
}

#[test]
fn group_is_led_in_the_best_zone_with_a_usable_voter() {
    let groups: [&[u32]; 2] = [&[4, 1, 2, 3], &[3, 1, 2, 4]];
    assert_eq!(leaders("abcd", &groups, &[]), [1, 1]);
    assert_eq!(leaders("abcd", &groups, &[1]), [2, 2]);
    assert_eq!(leaders("abcd", &groups, &[1, 2]), [4, 3], "unlisted zones are equal");
    assert_eq!(leaders("abcd", &groups, &[1, 2, 3, 4]), [0; 0]);
}

#[test]
fn leaders_spread_over_the_zone_around_its_homes() {
    let groups: [&[u32]; 4] = [&[3, 1, 2], &[4, 1, 2], &[1, 2, 3], &[1, 2, 4]];
    assert_eq!(leaders("aabb", &groups, &[]), [2, 2, 1, 1]);
    assert_eq!(leaders("aabb", &groups[..2], &[]), [1, 2]);
}

#[test]
fn groups_that_can_merge_have_one_leader() {
    assert_eq!(leaders("aab", &[&[3, 1, 2], &[3, 2, 1]], &[]), [1, 1]);
}
