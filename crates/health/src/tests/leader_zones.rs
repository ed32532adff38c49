//! The choice of preferred leaders under `leader_zones`, and the findings that follow from it.

use super::*;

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

fn prefer(sample: &mut Sample, zone: &str) {
    set_zones(sample, &["a", "b", "c", "d"]);
    let placement = v1::PlacementSettings { replication: 3, leader_zones: vec![zone.to_owned()] };
    sample.status.nodes.iter_mut().for_each(|node| node.placement = Some(placement.clone()));
}

/// Makes the node lead all groups of which it is a member.
fn lead_all(sample: &mut Sample, leader: u32) {
    let joined = sample.groups().filter(|it| it.members.iter().any(|it| it.node == leader));
    let joined: Vec<u64> = joined.map(|group| group.id).collect();
    let replicas = sample.status.nodes.iter_mut().flat_map(|node| &mut node.replicas);
    for replica in replicas.filter(|it| joined.contains(&it.group)) {
        replica.gate_open = replica.replica == u64::from(leader);
        replica.set_role(if replica.gate_open { v1::Role::Leader } else { v1::Role::Follower });
    }
}

#[test]
fn only_leaders_outside_the_first_zone_are_an_imbalance() {
    assert_eq!(found(|it| prefer(it, "a")), "leader-imbalance 2, leader-imbalance 3");
    let gathered = found(|it| {
        prefer(it, "a");
        lead_all(it, 1);
    });
    assert_eq!(gathered, "");
}

#[test]
fn groups_without_a_voter_in_the_first_zone_are_reported() {
    let partial = evidence(4, |it| {
        prefer(it, "a");
        lead_all(it, 1);
    });
    assert_eq!(summary(&partial), "leader-zone");
    let finding = diagnose(&partial).unwrap().findings.remove(0);
    assert!(finding.problem.contains("1 of the 4 groups") && !finding.is_problem(), "{finding:?}");

    let finding = diagnose(&evidence(3, |it| prefer(it, "x"))).unwrap().findings.remove(0);
    assert!(finding.problem.contains("no storage node") && finding.is_problem(), "{finding:?}");
}

#[test]
fn full_disk_explains_leaders_outside_the_first_zone() {
    let summary = found(|it| {
        prefer(it, "a");
        lead_all(it, 2);
        it.status.nodes[0].is_disk_full = Some(true);
    });
    assert!(summary.contains("disk-full 1") && !summary.contains("imbalance"), "{summary}");
}

#[test]
fn busy_leader_zone_needs_a_node() {
    let busy = evidence(3, |it| {
        prefer(it, "a");
        lead_all(it, 1);
        let node = &mut it.diagnostics.nodes[0];
        node.cpu_us = node.uptime_ms * 1_800;
    });
    assert_eq!(summary(&busy), "busy-node 1, add-node");
    assert!(diagnose(&busy).unwrap().advice[0].reasons[0].contains("in the zone \"a\""));
}
