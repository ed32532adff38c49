//! A slow or crashing node is named, and no text denies what it still leads.

use annulus_proto::v1::SlowCause;

use super::partitions::{lead_all, text};
use super::*;

fn slow_down(sample: &mut Sample, node: usize, cause: SlowCause) {
    let own_us = if cause == SlowCause::HungReads { 6_000_000 } else { 80_000 };
    sample.diagnostics.nodes[node - 1].slowness =
        Some(v1::Slowness { cause: cause.into(), own_us, peer_us: 500, is_recovering: false });
}

#[test]
fn finding_and_headline_name_the_node_and_only_a_hang_changes_the_verdict() {
    for (cause, problem, headline, verdict) in [
        (SlowCause::Replies, "Node 2 replies 80 ms late", "node 2 is slow", Verdict::Healthy),
        (SlowCause::Reads, "Node 2 takes 80 ms to read", "node 2 is slow", Verdict::Healthy),
        (SlowCause::HungReads, "hung for 6 s", "the disk of node 2 hangs", Verdict::Degraded),
    ] {
        let seen = evidence(3, |sample| {
            lead_all(sample, 1);
            slow_down(sample, 2, cause);
        });
        assert_eq!(summary(&seen), "slow-node 2", "the imbalance of leaders is explained");
        let text = text(&seen);
        assert!(text.contains(problem) && text.contains("leads no group"), "{text}");
        let report = diagnose(&seen).unwrap();
        assert!(report.headline.contains(headline), "{}", report.headline);
        assert_eq!(report.verdict, verdict);
    }
}

#[test]
fn node_that_still_leads_is_not_said_to_avoid_it() {
    let check = |why: &str, plant: fn(&mut Sample)| {
        for is_disk in [false, true] {
            let text = text(&evidence(3, |sample| {
                if is_disk {
                    sample.diagnostics.nodes[1].has_slow_disk = true;
                } else {
                    slow_down(sample, 2, SlowCause::Replies);
                }
                plant(sample);
            }));
            assert!(text.contains(&format!("still leads 1 group. {why}")), "{text}");
            assert!(!text.contains("avoid"), "{text}");
        }
    };
    check("One leadership moves", |_| {});
    check("One leadership moves", |sample| {
        let without_lease = &mut sample.status.nodes[1].replicas[1];
        without_lease.gate_open = false;
        without_lease.leader = Some(2);
    });
    check("Moves are paused", |sample| sample.status.overview.as_mut().unwrap().paused = true);
    check("The manager has no leader", |sample| sample.status.overview = None);
    check("Node 3 is slow too", |sample| slow_down(sample, 3, SlowCause::Reads));
    check("A group keeps its leader", |sample| {
        let step = v1::Move { group: 2, state: v1::MoveState::Seed.into(), ..Default::default() };
        sample.status.overview.as_mut().unwrap().moves.push(step);
    });
}

#[test]
fn starved_node_gets_no_advice_to_replace_its_disk() {
    let seen = evidence(4, |sample| {
        slow_down(sample, 2, SlowCause::Replies);
        sample.diagnostics.nodes[1].sync = syncs_in(80);
    });
    assert_eq!(summary(&seen), "slow-node 2, slow-disk 2");
    assert!(!text(&seen).contains("faster disk"), "{}", text(&seen));
}

#[test]
fn warning_is_given_only_if_a_remaining_majority_needs_the_slow_node() {
    let mut sample = sample(5, 0);
    slow_down(&mut sample, 2, SlowCause::Replies);
    let slow = SlowNodes::of(&sample.diagnostics.nodes);
    let cluster = Cluster::new(&sample.status).unwrap();
    let warning = slow.majority_warning(&cluster, &[1]).unwrap();
    assert!(warning.starts_with("without node 1, the majority of 2 groups"), "{warning}");
    assert!(warning.contains("Node 2 replies 80 ms late"), "{warning}");
    for leaving in [&[][..], &[2], &[1, 3, 4, 5]] {
        assert_eq!(slow.majority_warning(&cluster, leaving), None, "without {leaving:?}");
    }
    assert!(slow.balance_warning().unwrap().contains("Node 2 replies"));
    assert_eq!(SlowNodes::default().balance_warning(), None);
    assert!(slow.replication_warning(&cluster, 2).is_some());
    assert_eq!(slow.replication_warning(&cluster, 3), None);

    sample.status.nodes.pop();
    let cluster = Cluster::new(&sample.status).unwrap();
    let warning = slow.majority_warning(&cluster, &[4]).unwrap();
    assert!(
        warning.contains("of 1 group"),
        "the group of nodes 5, 1 and 2 is unaffected: {warning}"
    );
}

#[test]
fn third_crash_is_a_finding() {
    assert_eq!(on_node_2(|node| node.crashes_at_ms = vec![DAY_MS; 2]), "");
    assert_eq!(on_node_2(|node| node.crashes_at_ms = vec![DAY_MS; 3]), "node-crashing 2");
}

#[test]
fn node_that_misses_samples_is_judged_by_its_newest_reply() {
    for missed in 0..4 {
        let mut seen = evidence(3, |sample| {
            slow_down(sample, 2, SlowCause::Replies);
            sample.diagnostics.nodes[1].crashes_at_ms = vec![DAY_MS; 3];
        });
        seen.samples[missed].diagnostics.nodes.remove(1);
        assert_eq!(summary(&seen), "slow-node 2, node-crashing 2", "without sample {missed}");
    }
    let mut seen = evidence(3, |_| {});
    slow_down(&mut seen.samples[2], 2, SlowCause::Replies);
    assert_eq!(summary(&seen), "");
}

#[test]
fn running_node_without_measurements_is_not_taken_for_fast() {
    let mut sample = sample(3, 0);
    let unchecked = |sample: &Sample| {
        SlowNodes::unchecked(&sample.diagnostics.nodes, &Cluster::new(&sample.status).unwrap())
    };
    assert_eq!(unchecked(&sample), None);
    sample.diagnostics.nodes.pop();
    assert_eq!(unchecked(&sample).unwrap(), "node 3 did not answer in time");
    sample.status.nodes.pop();
    assert_eq!(unchecked(&sample), None, "node 3 is down");
}
