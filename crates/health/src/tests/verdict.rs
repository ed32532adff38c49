//! The findings that change the verdict, and those that do not.

use super::*;

fn judged(plant: impl Fn(&mut Sample)) -> String {
    let evidence = evidence(3, plant);
    format!("{}: {}", diagnose(&evidence).unwrap().verdict.name(), summary(&evidence))
}

fn groups(sample: &mut Sample) -> &mut Vec<v1::GroupRoute> {
    &mut sample.status.table.as_mut().unwrap().groups
}

#[test]
fn only_findings_about_the_data_change_the_verdict() {
    let expires = |ms| judged(|it| it.diagnostics.nodes[0].certificate_expires_at_ms = Some(ms));
    for (found, expected) in [
        (judged(|_| {}), "healthy: "),
        (
            judged(|it| it.diagnostics.nodes[0].max_open_files = Some(256)),
            "healthy: low-file-limit 1",
        ),
        (judged(|it| it.diagnostics.nodes[0].release = "9".into()), "healthy: mixed-versions"),
        (judged(|it| it.status.nodes[0].disk_free_bytes = GIB), "healthy: low-disk-space 1"),
        (expires(DAY_MS + 1), "healthy: certificate-expiry 1"),
        (expires(DAY_MS), "degraded: certificate-expiry 1"),
        (judged(|it| it.status.nodes[0].is_disk_full = Some(true)), "degraded: disk-full 1"),
        (judged(|it| it.status.nodes[0].replicas.truncate(1)), "degraded: replica-missing 1"),
        (judged(|it| it.status.nodes[0].replicas[1].applied_index = 0), "degraded: replica-lag 1"),
        (judged(|it| it.status.overview = None), "degraded: no-manager"),
        (judged(|it| it.status.nodes[0].replicas[0].gate_open = false), "unavailable: no-leader"),
    ] {
        assert_eq!(found, expected);
    }
}

#[test]
fn headline_of_a_healthy_cluster_mentions_its_findings() {
    let limited = evidence(3, |it| it.diagnostics.nodes[0].max_open_files = Some(256));
    assert!(diagnose(&limited).unwrap().headline.ends_with("date. 1 problem needs attention."));
}

#[test]
fn node_that_returns_without_its_replicas_is_never_healthy_in_between() {
    let mut wiped = evidence(3, |it| it.status.nodes[2].replicas.clear());
    wiped.samples[0].status.nodes.pop();
    let Report { verdict, findings, .. } = diagnose(&wiped).unwrap();
    assert_ne!(verdict, Verdict::Healthy);
    assert!(findings.iter().any(|it| it.check == "replica-missing"), "{findings:?}");
}

#[test]
fn nodes_that_are_down_in_turn_are_never_healthy_in_between() {
    let mut in_turn = evidence(3, |_| {});
    for (sample, down) in in_turn.samples.iter_mut().zip([2, 2, 1, 1]) {
        sample.status.nodes.remove(down);
    }
    assert_eq!(summary(&in_turn), "node-down 2");
}

#[test]
fn older_node_has_a_full_disk_below_the_default_reserve() {
    let with_mib = |free: u64, total: u64| {
        let mut evidence = evidence(3, |it| {
            let node = &mut it.status.nodes[0];
            (node.is_disk_full, node.disk_free_bytes) = (None, free << 20);
            it.diagnostics.nodes[0].disk_total_bytes = total << 20;
            it.estimate_full_disks();
        });
        let skipped = diagnose(&evidence).unwrap().skipped;
        assert!(skipped[0].ends_with("of node 1 (older release)"), "{skipped:?}");
        let sample = evidence.samples.remove(0);
        let is_full = sample.status.nodes[0].is_disk_full();
        assert_eq!(
            (sample.unchecked_disks(1), sample.unchecked_disks(2).is_none()),
            (None, is_full)
        );
        is_full
    };
    assert!(with_mib(927, 100_000) && with_mib(149, 600));
    assert!(!with_mib(928, 100_000) && !with_mib(150, 600));
}

#[test]
fn full_disk_says_whether_writes_fail() {
    for (full, effect) in [(1, "Writes still work"), (2, "fail in 3 of the shards")] {
        let fill = |it: &mut Sample| {
            it.status.nodes[..full].iter_mut().for_each(|node| node.is_disk_full = Some(true));
        };
        let Report { headline, findings, .. } = diagnose(&evidence(3, fill)).unwrap();
        assert!(headline.starts_with("All data can be read; the disk"), "{headline}");
        assert!(findings[0].problem.contains(effect), "{findings:?}");
    }
}

#[test]
fn last_known_leader_of_the_manager_is_not_shown() {
    let cut_off =
        evidence(3, |it| (it.status.overview, it.status.manager_leader) = (None, Some(1)));
    assert_eq!(cut_off.cluster().unwrap().status().manager.leader, None);
}

#[test]
fn groups_with_too_few_voters_are_under_replicated() {
    let recovered = evidence(3, |it| {
        groups(it)[0].members.truncate(2);
        groups(it)[0].members[1].learner = true;
        it.status.manager = vec![v1::MemberRoute { node: 1, replica: 9, learner: false }];
        it.status.nodes[0].replicas.push(v1::ReplicaStatus { replica: 9, ..Default::default() });
    });
    let Report { verdict, findings, .. } = diagnose(&recovered).unwrap();
    assert_eq!((verdict, findings[0].severity), (Verdict::Degraded, Severity::Critical));
    assert_eq!(
        findings[0].problem,
        "1 of 3 shards have too few copies, as few as 1 of 3. The manager has 1 of 3 voters."
    );
    let shards = recovered.cluster().unwrap().status().shards;
    assert_eq!((shards.under_replicated, shards.healthy), (1, 2));
}

#[test]
fn leader_of_the_manager_has_the_last_word_on_the_wanted_voters() {
    let with_leader_wanting = |data: Option<u32>| {
        found(|it| {
            groups(it)[0].members.truncate(2);
            it.status.manager_leader = Some(2);
            it.status.nodes[1].wanted_voters =
                data.map(|data| v1::WantedVoters { data, manager: 1 });
        })
    };
    assert_eq!([Some(2), None].map(with_leader_wanting), ["", "under-replicated"]);
}

#[test]
fn move_is_no_fault() {
    let moving = found(|it| {
        groups(it)[0].members.push(v1::MemberRoute { node: 2, replica: 8, learner: true });
        let left = v1::ReplicaStatus {
            group: 2,
            replica: 7,
            halted: "closed".into(),
            ..Default::default()
        };
        it.status.nodes[0].replicas.push(left);
    });
    assert_eq!(moving, "");
}

#[test]
fn restore_marker_is_read_from_the_most_advanced_replica_in_use() {
    let marked = |group, revision| {
        judged(|it| {
            it.status.nodes[0].shards[0].revision = 5;
            let has_restore_marker = Some(true);
            it.status.nodes[1].shards =
                vec![v1::ShardStatus { group, revision, has_restore_marker, ..Default::default() }];
        })
    };
    assert_eq!(marked(1, 6), "degraded: restore-incomplete");
    assert_eq!([marked(1, 4), marked(77, 6)], ["healthy: "; 2]);
}

#[test]
fn standby_replaces_the_incomplete_restore_and_is_no_problem_while_it_is_fresh() {
    let report = |as_of_ms, age_ms| {
        let evidence = evidence(3, |it| {
            it.status.nodes.iter_mut().for_each(|it| it.shards[0].has_restore_marker = Some(true));
            it.status.nodes[0].shards[0].standby = Some(v1::StandbyStatus { as_of_ms, age_ms });
        });
        assert_eq!(summary(&evidence), "standby");
        diagnose(&evidence).unwrap().headline
    };
    assert_eq!(report(1, 9_000), "All data is available, and all replicas are up to date.");
    assert!(report(1, 900_000).ends_with("1 problem needs attention."));
    assert_eq!(report(0, 0), "Every shard has a leader; the standby's first copy is incomplete.");
}

#[test]
fn restore_is_not_ruled_out_by_a_replica_that_is_behind_an_unread_one() {
    for (revision, skipped) in [(0, 0), (1, 1)] {
        let evidence = evidence(3, |it| {
            it.status.nodes[0].shards[0].has_restore_marker = None;
            it.status.nodes[0].shards[0].revision = revision;
        });
        assert_eq!(diagnose(&evidence).unwrap().skipped.len(), skipped);
    }
}

#[test]
fn checks_that_older_releases_cannot_answer_are_skipped() {
    assert_eq!(diagnose(&evidence(3, |_| {})).unwrap().skipped, [""; 0]);
    let older = evidence(3, |it| {
        groups(it)[0].members.truncate(1);
        for node in &mut it.status.nodes {
            node.wanted_voters = None;
            (node.is_disk_full, node.shards[0].has_restore_marker) = (None, None);
        }
    });
    let Report { findings, skipped, .. } = diagnose(&older).unwrap();
    assert_eq!((findings.len(), skipped.len()), (0, 3), "{skipped:?}");
}

#[test]
fn requests_fail_if_over_one_percent_are_faults() {
    let failing = |per_mille| {
        on_node_2(|node| {
            let (requests, faults) = (node.uptime_ms, node.uptime_ms / 1_000 * per_mille);
            node.writes = Some(v1::RequestTotals { requests, faults, ..Default::default() });
        })
    };
    assert_eq!([failing(10), failing(11)], ["", "failing-requests 2"]);

    let mut late = evidence(3, |_| {});
    let totals = v1::RequestTotals { requests: 44, faults: 50, ..Default::default() };
    late.samples[3].diagnostics.nodes[1].writes = Some(totals);
    assert!(diagnose(&late).unwrap().findings[0].problem.starts_with("50 of 50 requests"));

    let mut split = evidence(3, |_| {});
    let refused = v1::RequestTotals { requests: 100, faults: 50, ..Default::default() };
    split.samples[3].diagnostics.nodes[1].writes = Some(refused);
    split.samples[3].status.nodes[1]
        .replicas
        .push(v1::ReplicaStatus { group: 9, ..Default::default() });
    assert_eq!((summary(&split).as_str(), diagnose(&split).unwrap().skipped.len()), ("", 1));
}
