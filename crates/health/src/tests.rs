//! Each rule fires on a cluster with one planted problem, and stays silent just below its limit.

use annulus_proto::v1;

use super::*;

mod leader_zones;
mod partitions;
mod quick;
mod slow_nodes;
mod space;
mod stranded;
mod verdict;

const GIB: u64 = 1 << 30;
const DAY_MS: u64 = 86_400_000;

/// Equal, healthy nodes that have run for two minutes. Node N leads group N, whose members are the next two nodes.
fn sample(count: u32, second: u64) -> Sample {
    let ids = || 1..=count;
    let info = |id| v1::NodeInfo { id, weight: 100, storage: true, ..Default::default() };
    let member = |node: u32| v1::MemberRoute { node, replica: node.into(), learner: false };
    let group = |home: u32| v1::GroupRoute {
        id: home.into(),
        home,
        members: (0..3).map(|offset| member((home - 1 + offset) % count + 1)).collect(),
        ..Default::default()
    };
    let shard = |id: u32| v1::ShardRoute { id: id.into(), group: id.into(), ..Default::default() };
    let replica = |id: u32, home: u32| v1::ReplicaStatus {
        group: home.into(),
        replica: id.into(),
        role: if id == home { v1::Role::Leader } else { v1::Role::Follower }.into(),
        gate_open: id == home,
        // Followers trail their leader by a second.
        applied_index: 100 * (second + u64::from(id == home)),
        ..Default::default()
    };
    let status = |id| v1::NodeStatus {
        info: Some(info(id)),
        replicas: ids().map(|home| replica(id, home)).collect(),
        engine_bytes: GIB,
        disk_free_bytes: 20 * GIB,
        is_disk_full: Some(false),
        wanted_voters: Some(v1::WantedVoters { data: 3, manager: 3 }),
        shards: vec![v1::ShardStatus {
            group: 1,
            has_restore_marker: Some(false),
            ..Default::default()
        }],
        ..Default::default()
    };
    let link = |node| v1::PeerLink {
        node,
        round_trip_us: Some(300),
        is_broken: false,
        is_heard: true,
        clock_offset_ms: Some(0),
    };
    let measured = |id| v1::NodeDiagnostics {
        info: Some(info(id)),
        uptime_ms: 120_000 + second * 1_000,
        wall_ms: DAY_MS,
        cores: 2,
        sync: syncs_in(1),
        peers: ids().filter(|other| *other != id).map(link).collect(),
        max_open_files: Some(4_096),
        max_client_connections: 3_000,
        disk_free_bytes: 20 * GIB,
        disk_total_bytes: 1_000 * GIB,
        ..Default::default()
    };
    let table = v1::RoutingTable {
        nodes: ids().map(info).collect(),
        groups: ids().map(group).collect(),
        shards: ids().map(shard).collect(),
        ..Default::default()
    };
    Sample {
        request_us: 50_000,
        began_us: second * 1_000_000,
        ended_us: second * 1_000_000,
        status: v1::StatusReply {
            table: Some(table),
            nodes: ids().map(status).collect(),
            overview: Some(v1::OverviewReply::default()),
            ..Default::default()
        },
        diagnostics: v1::DiagnosticsReply {
            nodes: ids().map(measured).collect(),
            ..Default::default()
        },
    }
}

#[expect(clippy::unnecessary_wraps, reason = "the field is optional")]
fn syncs_in(ms: u64) -> Option<v1::SyncLatency> {
    let us = ms * 1_000;
    Some(v1::SyncLatency { seconds: 5, typical_us: us, latest_us: us, max_us: us, pending_us: 0 })
}

pub fn evidence(count: u32, plant: impl Fn(&mut Sample)) -> Evidence {
    let mut samples: Vec<Sample> = (0..4).map(|second| sample(count, second)).collect();
    samples.iter_mut().for_each(plant);
    let (plan, upgrade) = (Some(v1::RebalancePlan::default()), Some(v1::UpgradeStatus::default()));
    Evidence { samples, plan, upgrade, ..Evidence::default() }
}

/// The findings and the advice, as in "slow-disk 2, add-node".
pub fn summary(evidence: &Evidence) -> String {
    let report = diagnose(evidence).unwrap();
    let findings = report.findings.iter().map(|it| (it.check, it.node));
    let all = findings.chain(report.advice.iter().map(|it| (it.kind, it.node)));
    let named = all.map(|(name, node)| node.map_or(name.to_owned(), |id| format!("{name} {id}")));
    named.collect::<Vec<_>>().join(", ")
}

pub fn found(plant: impl Fn(&mut Sample)) -> String {
    summary(&evidence(3, plant))
}

pub fn on_node_2(plant: impl Fn(&mut v1::NodeDiagnostics)) -> String {
    found(|it| plant(&mut it.diagnostics.nodes[1]))
}

fn set_zones(sample: &mut Sample, zones: &[&str]) {
    for (info, zone) in sample.status.table.as_mut().unwrap().nodes.iter_mut().zip(zones) {
        info.zone = (*zone).to_owned();
    }
}

#[test]
fn healthy_cluster_has_no_findings_even_if_one_sample_shows_problems() {
    let mut evidence = evidence(5, |_| {});
    assert_eq!(summary(&evidence), "");
    evidence.samples[3].diagnostics.nodes[0].sync = syncs_in(900);
    evidence.samples[3].status.nodes.pop();
    assert_eq!(summary(&evidence), "");
    let skipped = diagnose(&evidence).unwrap().skipped.concat();
    assert!(evidence.has_new_problem() && skipped.contains("node-down on node 5"), "{skipped}");
}

#[test]
fn busy_node_has_a_slow_disk_only_if_it_says_so_or_a_sync_hangs() {
    for (sync_ms, has_slow_disk, is_found) in
        [(300, false, false), (300, true, true), (2_000, false, true)]
    {
        let seen = evidence(3, |sample| {
            let node = &mut sample.diagnostics.nodes[1];
            node.cpu_us = node.uptime_ms * 1_800;
            node.sync = syncs_in(sync_ms);
            node.has_slow_disk = has_slow_disk;
        });
        let findings = diagnose(&seen).unwrap().findings;
        let slow_disk = findings.iter().find(|finding| finding.check == "slow-disk");
        assert_eq!(slow_disk.is_some(), is_found, "{sync_ms} ms, marked: {has_slow_disk}");
        if has_slow_disk {
            let problem = &slow_disk.unwrap().problem;
            assert!(problem.contains("the node is overloaded"), "{problem}");
        }
    }
}

#[test]
fn disk_is_slow_relative_to_the_others_or_above_a_limit() {
    assert_eq!(on_node_2(|node| node.sync = syncs_in(24)), "");
    assert_eq!(on_node_2(|node| node.sync = syncs_in(25)), "slow-disk 2, add-node");
    let hangs = Some(v1::SyncLatency { pending_us: 900_000, ..Default::default() });
    assert_eq!(on_node_2(|node| node.sync = hangs), "slow-disk 2, add-node");
    for (pending_us, verdict) in [(900_000, Verdict::Healthy), (2_000_000, Verdict::Degraded)] {
        let sync = Some(v1::SyncLatency { pending_us, ..Default::default() });
        let seen = evidence(3, |sample| sample.diagnostics.nodes[1].sync = sync);
        assert_eq!(diagnose(&seen).unwrap().verdict, verdict);
    }
    assert_eq!(on_node_2(|node| node.has_slow_disk = true), "disk-recovering 2");
    let all =
        |ms| found(|it| it.diagnostics.nodes.iter_mut().for_each(|node| node.sync = syncs_in(ms)));
    assert_eq!(all(199), "");
    assert_eq!(all(200), "slow-disk 1, slow-disk 2, slow-disk 3");
    let spare = evidence(4, |it| it.diagnostics.nodes[1].sync = syncs_in(80));
    assert_eq!(summary(&spare), "slow-disk 2, drain-node 2");
    let problem = &diagnose(&spare).unwrap().findings[0].problem;
    assert_eq!(problem, "Node 2 takes 80 ms to sync its log; other nodes take 1.0 ms.");
}

#[test]
fn slow_and_broken_links_are_listed_under_their_common_node() {
    let links = |us: Option<u64>, zones: &[&str]| {
        found(|it| {
            set_zones(it, zones);
            it.diagnostics.nodes[..2].iter_mut().for_each(|node| node.peers[1].round_trip_us = us);
        })
    };
    assert_eq!(links(Some(24_999), &[]), "");
    assert_eq!(links(Some(25_000), &[]), "slow-link 3");
    assert_eq!(links(Some(99_999), &["a", "b", "c"]), "");
    assert_eq!(links(Some(100_000), &["a", "b", "c"]), "slow-link 3");
    assert_eq!(links(None, &[]), "link-down 3");

    let all_slow = |request_us| {
        found(|it| {
            it.request_us = request_us;
            let links = it.diagnostics.nodes.iter_mut().flat_map(|node| &mut node.peers);
            links.for_each(|link| link.round_trip_us = Some(200_000));
        })
    };
    assert_eq!(all_slow(1_000), "slow-link 1, slow-link 2");
    assert_eq!(all_slow(100_000), "", "the machine is busy");
}

#[test]
fn limits_certificates_and_disk_space_are_reported_before_they_run_out() {
    assert_eq!(on_node_2(|node| node.max_open_files = Some(4_095)), "low-file-limit 2");
    assert_eq!(on_node_2(|node| node.max_open_files = None), "");
    assert_eq!(on_node_2(|node| node.client_connections = 2_400), "low-file-limit 2");
    let expires = |ms| on_node_2(|node| node.certificate_expires_at_ms = Some(ms));
    assert_eq!(expires(15 * DAY_MS), "");
    assert_eq!([expires(15 * DAY_MS - 1), expires(1)], ["certificate-expiry 2"; 2]);
    assert_eq!(found(|it| it.status.nodes[0].disk_free_bytes = GIB), "low-disk-space 1");
    assert_eq!(found(|it| it.status.nodes[0].disk_free_bytes = 0), "low-disk-space 1");
    assert_eq!(on_node_2(|node| node.disk_reserve_bytes = 9 * GIB), "");
    assert_eq!(on_node_2(|node| node.disk_reserve_bytes = 10 * GIB), "low-disk-space 2");
    assert_eq!(found(|it| it.status.nodes[0].engine_bytes = 80 * GIB), "low-disk-space 1");
}

#[test]
fn older_releases_are_reported_only_if_they_are_mixed_with_newer_ones() {
    assert_eq!(on_node_2(|node| node.release = "9.0.0".to_owned()), "mixed-versions");
    let older = |count: usize| {
        evidence(3, |it| {
            let nodes = it.diagnostics.nodes.drain(..count);
            it.diagnostics.outdated = nodes.map(|node| node.info.unwrap().id).collect();
        })
    };
    assert_eq!([summary(&older(1)), summary(&older(3))], ["mixed-versions", ""]);
    assert!(diagnose(&older(3)).unwrap().skipped[0].ends_with("nodes 1, 2, 3 (older release)"));

    let upgrade = |supported: [Option<u32>; 2]| {
        let nodes =
            supported.map(|supported_version| v1::NodeVersion { node: 1, supported_version });
        let upgrade = v1::UpgradeStatus { version: 2, nodes: nodes.to_vec(), ..Default::default() };
        summary(&Evidence { upgrade: Some(upgrade), ..evidence(3, |_| {}) })
    };
    assert_eq!(upgrade([Some(3); 2]), "unfinished-upgrade");
    assert_eq!([[Some(2); 2], [Some(2), Some(3)], [None, Some(3)]].map(upgrade), [""; 3]);
}

#[test]
fn failures_are_reported_without_a_manager() {
    let mut down = evidence(3, |it| {
        it.status.overview = None;
        it.status.nodes.pop();
        it.diagnostics.nodes.pop();
        it.diagnostics.silent = vec![3];
        it.diagnostics.nodes[0].peers[1].round_trip_us = None;
    });
    down.plan = None;
    assert_eq!(summary(&down), "no-leader, node-down 3, no-manager");
    assert_eq!(diagnose(&down).unwrap().skipped.len(), 2);
    assert_eq!(found(|it| it.status.nodes[1].replicas[0].applied_index = 99), "replica-lag 2");
    assert_eq!(
        found(|it| it.status.nodes[1].replicas[0].halted = "corrupt".into()),
        "replica-halted 2"
    );
}

#[test]
fn spare_copy_is_no_failure_and_hides_none() {
    fn add_spare(node: &mut v1::NodeStatus) {
        let spare = v1::ReplicaStatus { group: 77, halted: "frozen".into(), ..Default::default() };
        node.replicas.insert(0, spare);
    }
    assert_eq!(found(|it| add_spare(&mut it.status.nodes[1])), "");
    let both = evidence(3, |it| {
        it.status.nodes[1].replicas[0].halted = "bad checksum".into();
        add_spare(&mut it.status.nodes[1]);
    });
    let findings = diagnose(&both).unwrap().findings;
    assert!(findings.iter().any(|it| it.problem.contains("bad checksum")));
}

#[test]
fn imbalance_is_reported_unless_a_restart_or_a_slow_disk_explains_it() {
    let led_by_1 = |explain: fn(&mut v1::NodeDiagnostics)| {
        found(|it| {
            it.status.nodes[1].replicas[1].gate_open = false;
            it.status.nodes[0].replicas[1].gate_open = true;
            it.status.nodes[0].replicas[1].set_role(v1::Role::Leader);
            explain(&mut it.diagnostics.nodes[1]);
        })
    };
    assert_eq!(led_by_1(|_| {}), "leader-imbalance 1");
    assert_eq!(led_by_1(|node| node.uptime_ms = 5_000), "");
    assert_eq!(led_by_1(|node| node.peers[0].is_broken = true), "");
    assert_eq!(led_by_1(|node| node.has_slow_disk = true), "disk-recovering 2");

    let mut unbalanced = evidence(3, |it| it.status.overview.as_mut().unwrap().paused = true);
    unbalanced.plan.as_mut().unwrap().steps.push(v1::Move::default());
    assert_eq!(summary(&unbalanced), "moves-paused, replica-imbalance");
    unbalanced.samples.iter_mut().for_each(|it| it.status.nodes[0].replicas.truncate(1));
    assert_eq!(summary(&unbalanced), "replica-missing 1, moves-paused");
}

#[test]
fn manager_in_one_zone_is_reported_only_if_it_could_be_spread() {
    let is_reported = |zones: [&str; 4], voters: [u32; 3]| {
        let mut sample = sample(4, 0);
        set_zones(&mut sample, &zones);
        sample.status.table.as_mut().unwrap().nodes.iter_mut().for_each(|it| it.manager = true);
        sample.status.manager =
            voters.map(|node| v1::MemberRoute { node, ..Default::default() }).to_vec();
        crate::manager_zones::check(&sample).is_some()
    };
    assert!(is_reported(["a", "b", "c", "a"], [1, 2, 4]));
    assert!(!is_reported(["a", "b", "c", "a"], [1, 2, 3]));
    assert!(!is_reported(["a", "b", "b", "a"], [1, 2, 4]));
    assert!(!is_reported(["a", "b", "", "a"], [1, 2, 4]));
}

#[test]
fn zones_are_reported_if_one_is_missing_or_holds_a_majority() {
    let zones = |zones: [&str; 3]| found(|it| set_zones(it, &zones));
    assert_eq!([["a", "b", "c"], ["a"; 3]].map(zones), [""; 2]);
    assert_eq!(zones(["a", "a", "b"]), "zone-majority");
    assert_eq!(zones(["a", "b", ""]), "missing-zone");
}

#[test]
fn advice_follows_cpu_and_disk_use() {
    let load = |nodes, busy: usize, cpu_percent: u64, age_ms| {
        summary(&evidence(nodes, |it| {
            it.diagnostics.nodes.iter_mut().for_each(|node| node.uptime_ms += age_ms);
            for node in &mut it.diagnostics.nodes[..busy] {
                node.cpu_us = node.uptime_ms * 20 * cpu_percent;
            }
        }))
    };
    assert_eq!(load(3, 3, 79, 0), "");
    assert_eq!(load(3, 1, 80, 0), "busy-node 1");
    assert_eq!(load(3, 2, 80, 0), "busy-node 1, busy-node 2, add-node");
    assert_eq!(load(4, 4, 22, DAY_MS), "drain-node 4");
    assert_eq!([load(4, 4, 23, DAY_MS), load(4, 4, 1, 0), load(3, 3, 1, DAY_MS)], [""; 3]);
    let half_a_core = found(|it| {
        let node = &mut it.diagnostics.nodes[0];
        (node.millicores, node.cpu_us) = (500, node.uptime_ms * 450);
    });
    assert_eq!(half_a_core, "busy-node 1");
    let data =
        |gib| found(|it| it.status.nodes.iter_mut().for_each(|node| node.engine_bytes = gib * GIB));
    assert_eq!([data(46), data(47)], ["", "add-node"]);
}

#[test]
fn node_with_a_corrupt_table_restarts_only_in_turn_and_if_no_group_needs_it() {
    let mut sample = sample(3, 0);
    let replicas = sample.status.nodes.iter_mut().flat_map(|node| &mut node.replicas);
    replicas.for_each(|replica| replica.applied_index = 100);
    let corruption = v1::Corruption { awaits_restart: true, ..Default::default() };
    let distrust = |sample: &mut Sample, node: usize| {
        let replica = &mut sample.status.nodes[node].replicas[0];
        (replica.halted, replica.is_distrusted) = ("corrupt".to_owned(), true);
    };
    let next_to_restart = |sample: &Sample| {
        let baseline = crate::cluster::Baseline::of(&sample.status);
        next_to_restart(sample, &crate::Cluster::since(&sample.status, &baseline).unwrap())
    };
    assert_eq!(next_to_restart(&sample), None);
    for node in [2, 1] {
        sample.diagnostics.nodes[node].corruptions.push(corruption.clone());
        assert_eq!(next_to_restart(&sample), Some(node as u32 + 1));
    }
    let mut lagging = sample.clone();
    for node in [1, 2] {
        lagging.status.nodes[node].replicas[0].applied_index += 1;
    }
    assert_eq!(next_to_restart(&lagging), None, "node 1 is catching up");
    distrust(&mut sample, 2);
    assert_eq!(next_to_restart(&sample), Some(3), "the manager may close the replica on node 3");
    distrust(&mut sample, 1);
    assert_eq!(next_to_restart(&sample), None, "each must wait for the other's replacement");
}

#[test]
fn healed_corruption_and_its_leftovers_are_findings_of_a_healthy_cluster() {
    let report = diagnose(&evidence(3, |it| {
        let node = &mut it.diagnostics.nodes[1];
        node.corruptions = vec![v1::Corruption { place: "7\n".into(), ..Default::default() }; 4];
        node.damaged_copies = vec![v1::DamagedCopy { path: "old".into(), bytes: GIB }];
    }));
    let report = report.unwrap();
    let problems: Vec<&str> = report.findings.iter().map(|it| it.problem.as_str()).collect();
    let found = r"Node 2 found corrupt data 24 h ago in 7\n, 7\n, 7\n and 1 more.";
    assert_eq!(problems, [found, "Node 2 keeps 1.0 GiB of corrupt files: old."]);
    assert_eq!(report.verdict, Verdict::Healthy);
}
