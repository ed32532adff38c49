//! The rules about nodes that refuse or delay calls because they have more work than they can finish.
//!
//! The rule about refusals needs only two replies of a node, a second apart, because an overloaded node may miss
//! samples, and its leases may lapse for a moment. A node does not count refusals for a rate limit, a quota or a locked
//! key as overload.

use std::collections::BTreeMap;

use annulus_proto::v1;

use crate::capacity::{self, added_requests};
use crate::evidence::Evidence;
use crate::finding::Finding;

/// The share of a node's requests that it may refuse.
const MAX_REFUSED_PERCENT: u64 = 1;
/// A node is judged only if its first and last readings are at least this far apart.
const MIN_PERIOD_MS: u64 = 1_000;
const REMEDY: &str = "Send fewer calls, or add nodes or cores. If only some nodes refuse calls, look for a hot key \
    with `kvctl hot`.";
/// The share of the time for which a node's writes may wait for compaction.
const MAX_COMPACTION_WAIT_PERCENT: u32 = 10;

type Readings<'a> = (&'a v1::NodeDiagnostics, &'a v1::NodeDiagnostics);

/// The first and the last reply of each node, if they are far enough apart.
fn readings(evidence: &Evidence) -> BTreeMap<u32, Readings<'_>> {
    let mut readings = BTreeMap::new();
    for sample in evidence.older.iter().chain(&evidence.samples) {
        for (id, node) in sample.all_measured() {
            readings.entry(id).or_insert((node, node)).1 = node;
        }
    }
    readings.retain(|_, (first, last)| last.uptime_ms >= first.uptime_ms + MIN_PERIOD_MS);
    readings
}

/// The findings do not change the verdict, because the data is safe and the nodes keep serving.
pub fn check(evidence: &Evidence) -> Vec<Finding> {
    let readings = readings(evidence).into_iter();
    readings.filter_map(|(id, (first, last))| refusals(id, first, last)).collect()
}

fn refusals(id: u32, first: &v1::NodeDiagnostics, last: &v1::NodeDiagnostics) -> Option<Finding> {
    let refused = added_requests(first, last, |totals| totals.overloaded)?;
    // A request may have begun before the period in which it is refused.
    let requests = added_requests(first, last, |totals| totals.requests)?.max(refused);
    if refused * 100 <= requests * MAX_REFUSED_PERCENT {
        return None;
    }
    let elapsed_s = (last.uptime_ms - first.uptime_ms) / 1_000;
    let problem = format!(
        "Node {id} is overloaded: it refused {refused} of {requests} calls in the last {elapsed_s} s, and did not \
            apply them."
    );
    Some(Finding::new("overloaded", Some(id), problem, REMEDY))
}

/// Reports a node whose writes outrun its compactions.
pub fn slowed_by_compaction(id: u32, node: &v1::NodeDiagnostics) -> Option<Finding> {
    let percent = node.compaction_wait_percent;
    if percent <= MAX_COMPACTION_WAIT_PERCENT {
        return None;
    }
    let problem = format!(
        "Node {id} receives writes faster than it compacts them, so they have recently waited for compaction \
            {percent}% of the time."
    );
    let action = "A bulk load or a copy may go on at this pace. If this is the usual load, use faster disks or cores, \
        or add nodes.";
    Some(Finding::new("compaction-behind", Some(id), problem, action))
}

/// The nodes that fail calls while their CPU is busy, as they do before refusals start, and with older releases.
pub fn busy_and_failing(evidence: &Evidence) -> Vec<Finding> {
    let mut readings = readings(evidence);
    readings.retain(|id, (first, last)| capacity::failing_requests(*id, first, last).is_some());
    readings
        .into_iter()
        .filter_map(|(id, (first, last))| capacity::busy_node(id, first, last))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{evidence, summary};
    use crate::{Sample, Verdict, diagnose};

    /// Node 2 gets 1,000 requests a second. Of those, `faults` fail, which includes the `overloaded` ones.
    fn failing(faults: u64, overloaded: u64) -> Evidence {
        evidence(3, |sample| {
            let node = &mut sample.diagnostics.nodes[1];
            let seconds = node.uptime_ms / 1_000;
            node.writes = Some(v1::RequestTotals {
                requests: 1_000 * seconds,
                faults: faults * seconds,
                overloaded: overloaded * seconds,
                ..Default::default()
            });
        })
    }

    /// Lets the last node report that group 1 had a leader `seconds` ago.
    fn led_ago(sample: &mut Sample, seconds: u64) {
        let staleness_us = Some(seconds * 1_000_000);
        let lag = v1::ReplicaLag { group: 1, staleness_us, ..Default::default() };
        sample.diagnostics.nodes.last_mut().unwrap().replicas.push(lag);
    }

    #[test]
    fn only_refusals_for_too_much_work_are_overload() {
        assert_eq!(summary(&failing(10, 10)), "");
        assert_eq!(summary(&failing(11, 11)), "overloaded 2");
        let rate_limited = failing(500, 0);
        assert_eq!(summary(&rate_limited), "failing-requests 2");
        assert!(!rate_limited.is_overloaded());
    }

    #[test]
    fn newest_reply_shows_that_writes_wait_for_compaction() {
        for (percent, expected) in [(10, ""), (11, "compaction-behind 2")] {
            let mut evidence = evidence(3, |_| {});
            let newest = evidence.samples.last_mut().unwrap();
            newest.diagnostics.nodes[1].compaction_wait_percent = percent;
            assert_eq!(summary(&evidence), expected, "at {percent}%");
            assert_eq!(diagnose(&evidence).unwrap().verdict, Verdict::Healthy);
        }
    }

    #[test]
    fn leader_that_misses_the_samples_of_an_overloaded_cluster_is_not_missing() {
        let verdict = |mut evidence: Evidence, followed: Option<u32>| {
            for sample in &mut evidence.samples {
                sample.status.nodes.remove(0);
                sample.diagnostics.nodes.remove(0);
                led_ago(sample, 2);
                for node in &mut sample.status.nodes {
                    node.replicas[0].leader = followed;
                    node.peers = sample.diagnostics.nodes[0].peers.clone();
                }
            }
            diagnose(&evidence).unwrap().verdict
        };
        assert_eq!(verdict(failing(500, 500), Some(1)), Verdict::Degraded);
        assert_eq!(verdict(failing(500, 500), None), Verdict::Unavailable);
        assert_eq!(verdict(failing(0, 0), Some(1)), Verdict::Unavailable);
    }

    #[test]
    fn overload_excuses_a_lapsed_lease_for_ten_seconds() {
        for (seconds, expected) in [(9, "overloaded 2"), (10, "no-leader, overloaded 2")] {
            let mut evidence = failing(500, 500);
            for sample in &mut evidence.samples {
                sample.status.nodes[0].replicas[0].gate_open = false;
                led_ago(sample, seconds);
            }
            assert_eq!(summary(&evidence), expected, "after {seconds} s");
        }
    }

    #[test]
    fn overload_does_not_excuse_a_stuck_merge() {
        let mut evidence = failing(500, 500);
        for sample in &mut evidence.samples {
            sample.status.nodes[0].replicas[0].is_sealed = true;
            led_ago(sample, 0);
        }
        assert_eq!(diagnose(&evidence).unwrap().verdict, Verdict::Unavailable);
    }

    #[test]
    fn busy_and_failing_node_is_reported_once_whichever_sample_it_misses() {
        for missed in 0..4 {
            let mut evidence = failing(500, 0);
            for sample in &mut evidence.samples {
                let node = &mut sample.diagnostics.nodes[1];
                node.cpu_us = node.uptime_ms * 2_000;
            }
            evidence.samples[missed].diagnostics.nodes.remove(1);
            let summary = summary(&evidence);
            assert_eq!(summary.matches("busy-node 2").count(), 1, "sample {missed}: {summary}");
        }
    }

    #[test]
    fn busy_node_that_lets_calls_time_out_is_reported_after_two_samples() {
        let mut evidence = failing(500, 0);
        evidence.samples.truncate(2);
        evidence.samples[1].diagnostics.nodes[1].cpu_us = 2_000_000;
        assert!(evidence.is_overloaded());
        assert_eq!(summary(&evidence), "busy-node 2");
    }

    #[test]
    fn two_replies_name_the_node_and_the_remedy() {
        let mut evidence = failing(500, 500);
        evidence.samples.truncate(3);
        evidence.samples[2].diagnostics.nodes.remove(1);
        assert!(evidence.is_overloaded());
        let report = diagnose(&evidence).unwrap();
        assert_eq!(report.verdict, Verdict::Healthy);
        assert!(report.headline.contains("; node 2 is overloaded."), "{}", report.headline);
        let Finding { problem, action, .. } = &report.findings[0];
        assert!(problem.contains("refused 500 of 1000 calls in the last 1 s"), "{problem}");
        assert!(action.contains("add nodes"), "{action}");
    }
}
