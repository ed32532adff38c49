//! The findings that follow from the setting `leader_zones`.

use super::*;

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
