//! Tests of the advice for a node that receives no writes for lack of disk space.

use super::*;

/// Node 3 lags, and has filled its disk of 100 GiB. Each of its three groups now has `group_gib`.
fn strand(sample: &mut Sample, group_gib: u64) {
    for (node, status) in (1..).zip(&mut sample.status.nodes) {
        let (revision, bytes) = if node == 3 { (1, 30 * GIB) } else { (2, group_gib * GIB) };
        let shard =
            |group| v1::ShardStatus { shard: group, group, revision, bytes, ..Default::default() };
        status.shards = (1..=3).map(shard).collect();
        status.dead_bytes = Some(0);
        for replica in &mut status.replicas {
            let leader = if replica.group == 2 { 2 } else { 1 };
            replica.leader = Some(leader);
            replica.gate_open = node == leader;
            replica.set_role(if node == leader { v1::Role::Leader } else { v1::Role::Follower });
            if node == 3 {
                replica.applied_index = 0;
                replica.last_index = 0;
            }
        }
    }
    for info in sample.status.nodes.iter_mut().filter_map(|status| status.info.as_mut()) {
        info.peer_addr = format!("host{}:7401", info.id);
    }
    let status = &mut sample.status.nodes[2];
    status.is_disk_full = Some(true);
    status.engine_bytes = 100 * GIB;
    status.disk_free_bytes = GIB / 8;
    let measured = &mut sample.diagnostics.nodes[2];
    measured.disk_total_bytes = 100 * GIB;
    measured.disk_reserve_bytes = GIB;
    measured.replicas =
        vec![v1::ReplicaLag { group: 1, rejects_entries: true, ..Default::default() }];
}

/// Sets the end of node 3's log in each data group.
fn end_data_logs_at(sample: &mut Sample, last_index: u64) {
    for replica in &mut sample.status.nodes[2].replicas {
        if replica.group != 0 {
            replica.last_index = last_index;
        }
    }
}

fn action(check: &str, plant: impl Fn(&mut Sample)) -> String {
    let findings = diagnose(&evidence(3, plant)).unwrap().findings;
    let found = findings.iter().find(|found| found.check == check && found.node == Some(3));
    found.unwrap_or_else(|| panic!("no {check} in {findings:?}")).action.clone()
}

#[test]
fn node_is_rebuilt_from_the_other_nodes_if_its_replicas_would_fit() {
    let advice = action("disk-full", |sample| strand(sample, 10));
    assert!(advice.contains("`kvctl node can-stop 3 --wait`"), "{advice}");
    assert!(advice.contains("`--node-id 3 --join host1:7401,host2:7401`"), "{advice}");
    for check in ["replica-lag", "low-disk-space"] {
        let advice = action(check, |sample| strand(sample, 10));
        assert_eq!(advice, "See the finding `disk-full` of node 3.", "{check}");
    }
}

#[test]
fn node_is_drained_if_a_rebuild_would_not_fit() {
    // The replicas would fit, but not together with the files of their snapshots.
    let advice = action("disk-full", |sample| strand(sample, 20));
    assert!(advice.contains("with `--join`, then run `kvctl node drain 3`"), "{advice}");
    assert!(!advice.contains("can-stop"), "{advice}");
}

#[test]
fn added_space_covers_the_missed_data_and_a_snapshot() {
    // A third more than 30 GiB of missed data, 90.7 GiB for the snapshot, and 1.5 GiB that stay free.
    let advice = action("disk-full", |sample| strand(sample, 40));
    assert!(advice.contains("Enlarge its disk by 162.9 GiB"), "{advice}");
}

#[test]
fn data_directory_is_kept_while_a_rebuild_is_unsafe() {
    let obstacles: [fn(&mut Sample); 2] = [
        |sample| sample.status.nodes[1].replicas[0].halted = "corrupt".to_owned(),
        |sample| sample.status.overview.as_mut().unwrap().paused = true,
    ];
    for obstacle in obstacles {
        let advice = action("disk-full", |sample| {
            strand(sample, 10);
            obstacle(sample);
        });
        assert!(advice.contains("Keep its data directory"), "{advice}");
    }
}

#[test]
fn lagging_node_above_its_reserve_is_stranded_only_if_it_has_refused_a_snapshot() {
    for (missing_snapshot_bytes, expected) in [(GIB, "no room for the snapshot"), (0, "wait while")]
    {
        let advice = action("replica-lag", |sample| {
            strand(sample, 10);
            sample.status.nodes[2].is_disk_full = Some(false);
            sample.diagnostics.nodes[2].replicas[0].missing_snapshot_bytes = missing_snapshot_bytes;
        });
        assert!(advice.contains(expected), "{advice}");
    }
}

#[test]
fn node_of_an_older_release_is_judged_by_the_default_reserve() {
    // In the last case, the node lacks only the manager's entries.
    for (free_bytes, last_index, is_stranded) in
        [(GIB / 8, 0, true), (GIB / 2, 0, false), (GIB / 8, 1 << 20, false)]
    {
        let advice = action("disk-full", |sample| {
            strand(sample, 10);
            end_data_logs_at(sample, last_index);
            sample.status.nodes[2].disk_free_bytes = free_bytes;
            sample.diagnostics.nodes[2].disk_reserve_bytes = 0;
            sample.diagnostics.nodes[2].replicas.clear();
        });
        assert_eq!(advice.contains("rejects log entries"), is_stranded, "{advice}");
    }
}

#[test]
fn node_that_rejects_only_the_managers_entries_still_receives_deletions() {
    let advice = action("disk-full", |sample| {
        strand(sample, 40);
        sample.diagnostics.nodes[2].replicas[0].group = annulus_types::GroupId::MANAGER.0;
    });
    assert!(advice.contains("Deleting keys"), "{advice}");
}

#[test]
fn node_that_its_groups_need_is_stranded_once_it_has_no_room_to_catch_up() {
    // In the last case, the node has the entries and has only to apply them.
    for (free_bytes, last_index, is_stranded) in
        [(GIB / 8, 0, false), (GIB / 32, 0, true), (GIB / 32, 1 << 20, false)]
    {
        let advice = action("disk-full", |sample| {
            strand(sample, 40);
            sample.diagnostics.nodes[2].replicas[0].rejects_entries = false;
            sample.status.nodes[2].disk_free_bytes = free_bytes;
            end_data_logs_at(sample, last_index);
        });
        assert_eq!(advice.contains("deletions do not reach it"), is_stranded, "{advice}");
    }
}
