//! Merges the nodes' histories into the series of the charts and one timeline. Does no I/O.
//!
//! A node has a value only for the steps in which it was recording, and a step without any node is null. A node that is
//! missing, in whole or in part, is named in `omissions`.

use std::collections::BTreeMap;

use annulus_proto::v1::{self, EventKind};
use serde_json::{Value, json};

use super::traffic::{Sum, Traffic};
use crate::forwarding::Collected;
use crate::report::history::keep_latest;
use crate::state::history::{STEP_MS, STEPS};

/// Each node of a backup records it separately, within this time.
const SAME_BACKUP_MS: u64 = 5_000;

/// The requests of all nodes in one step.
#[derive(Default)]
struct Step {
    reads: Sum,
    writes: Sum,
    nodes: usize,
}

/// Describes the histories that were collected at the wall time `at_ms`. All series are newest first.
pub(super) fn describe(all: &Collected<v1::HistoryReply>, at_ms: u64) -> Value {
    // Steps are aligned with the wall clock, so that the lines keep their shape between updates.
    let ahead_ms = STEP_MS - 1 - at_ms % STEP_MS;
    let mut steps: Vec<Step> = (0..STEPS).map(|_| Step::default()).collect();
    let nodes: Vec<_> = all.replies.iter().map(|it| add_node(it, ahead_ms, &mut steps)).collect();
    let traffic = |step: &Step| {
        let traffic = Traffic { reads: step.reads.rates(), writes: step.writes.rates() };
        (step.nodes > 0).then(|| json!({ "traffic": traffic, "nodes": step.nodes }))
    };
    let event = |it: &v1::PastEvent| {
        json!({
            "at_ms": at_ms.saturating_sub(it.age_ms),
            "may_be_older": it.may_be_older,
            "kind": it.kind().as_str_name().trim_start_matches("EVENT_KIND_").to_lowercase(),
            "what": it.what,
            "why": it.why,
        })
    };
    let lacks_metrics = |reply: &&v1::HistoryReply| reply.latency_bounds_us.is_empty();
    json!({
        "at_ms": at_ms,
        "end_ms": at_ms + ahead_ms,
        "step_ms": STEP_MS,
        "steps": steps.iter().map(traffic).collect::<Value>(),
        "nodes": nodes,
        "events": timeline(&all.replies).iter().map(event).collect::<Value>(),
        "omissions": {
            "silent": all.silent,
            "outdated": all.outdated,
            "without_metrics": all.replies.iter().filter(lacks_metrics).map(|it| it.node).collect::<Value>(),
            "manager": !all.replies.iter().any(|reply| reply.has_manager_events),
        },
    })
}

/// Adds a node's requests to `steps`, and returns its own series. Each interval is divided among the steps that it
/// overlaps. Times count back from the end of the newest step, which is `ahead_ms` from now.
fn add_node(reply: &v1::HistoryReply, ahead_ms: u64, steps: &mut [Step]) -> Value {
    let recorded_ms: u64 = reply.intervals.iter().map(|it| it.length_ms).sum();
    let overlap_ms = |index: usize, from_ms: u64, length_ms: u64| {
        let start_ms = index as u64 * STEP_MS;
        (from_ms + length_ms).min(start_ms + STEP_MS).saturating_sub(from_ms.max(start_ms))
    };
    let (mut usage, mut from_ms) = (BTreeMap::<usize, (f64, Option<u64>)>::new(), ahead_ms);
    for interval in reply.intervals.iter().filter(|it| it.length_ms > 0) {
        for (index, step) in steps.iter_mut().enumerate().skip((from_ms / STEP_MS) as usize) {
            let share = match overlap_ms(index, from_ms, interval.length_ms) {
                0 => break,
                ms => ms as f64 / interval.length_ms as f64,
            };
            let per_second = share * 1_000.0 / overlap_ms(index, ahead_ms, recorded_ms) as f64;
            if let (Some(reads), Some(writes)) = (&interval.reads, &interval.writes) {
                step.reads.add(reads, &reply.latency_bounds_us, per_second);
                step.writes.add(writes, &reply.latency_bounds_us, per_second);
                step.nodes += usize::from(!usage.contains_key(&index));
            }
            let (cpu_us, resident_bytes) = usage.entry(index).or_default();
            *cpu_us += interval.cpu_us as f64 * per_second;
            *resident_bytes = interval.resident_bytes.max(*resident_bytes);
        }
        from_ms += interval.length_ms;
    }
    json!({
        "id": reply.node,
        "recorded_ms": recorded_ms,
        "cpu_percent": usage.values().map(|it| (it.0 / 1_000.0).round() / 10.0).collect::<Value>(),
        "resident_mib": usage.values().map(|it| it.1.map(|bytes| bytes >> 20)).collect::<Value>(),
    })
}

/// The events of all nodes, newest first and without duplicates.
fn timeline(replies: &[v1::HistoryReply]) -> Vec<v1::PastEvent> {
    let (mut events, mut decided) = (Vec::new(), BTreeMap::new());
    for event in replies.iter().flat_map(|reply| &reply.events) {
        let Some(manager_ms) = event.manager_ms else {
            events.push(event.clone());
            continue;
        };
        // Each replica of the manager reports a lower bound for the age.
        let known = decided.entry((manager_ms, &event.what)).or_insert_with(|| event.clone());
        known.age_ms = known.age_ms.max(event.age_ms);
        known.may_be_older &= event.may_be_older;
    }
    // Of two decisions with the same age, the later one comes first.
    events.extend(decided.into_values().rev());
    events.sort_by_key(|event| event.age_ms);
    let mut next_backup_ms = 0;
    events.retain(|event| {
        let is_backup = event.kind() == EventKind::Backup;
        let is_duplicate = is_backup && event.age_ms < next_backup_ms;
        if is_backup && !is_duplicate {
            next_backup_ms = event.age_ms + SAME_BACKUP_MS;
        }
        !is_duplicate
    });
    keep_latest(&mut events);
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last millisecond of a step.
    const NOW_MS: u64 = 1_000 * STEP_MS - 1;

    /// Each interval is a length and a number of reads.
    fn node(node: u32, intervals: &[(u64, u64)]) -> v1::HistoryReply {
        let interval = |&(length_ms, count): &(u64, u64)| v1::HistoryInterval {
            length_ms,
            reads: Some(v1::RequestCounts {
                requests: count,
                faults: 0,
                forwarded: 0,
                finished: count,
                latency: vec![count],
            }),
            writes: Some(v1::RequestCounts::default()),
            cpu_us: length_ms * 500,
            resident_bytes: Some(64 << 20),
        };
        let intervals = intervals.iter().map(interval).collect();
        v1::HistoryReply { node, intervals, latency_bounds_us: vec![1_000], ..Default::default() }
    }

    fn merge(replies: Vec<v1::HistoryReply>) -> Value {
        describe(&Collected { replies, silent: vec![8], outdated: vec![9] }, NOW_MS)
    }

    #[test]
    fn missing_nodes_leave_gaps_and_are_named() {
        let stalled = node(1, &[(5_000, 50), (20_000, 2_000), (5_000, 0)]);
        let restarted = node(2, &[(0, 0), (2_000, 2_000)]);
        let unmeasured = v1::HistoryInterval { length_ms: 90_000, ..Default::default() };
        let off = v1::HistoryReply { node: 3, intervals: vec![unmeasured], ..Default::default() };
        let merged = merge(vec![stalled, restarted, off]);
        let step = |index: usize| {
            let step = &merged["steps"][index];
            let rate = step["traffic"]["reads"]["per_second"].as_f64().map(f64::round);
            (rate, step["nodes"].as_u64())
        };
        let expected = [(1_055.0, 2), (100.0, 1), (50.0, 1)].map(|(a, b)| (Some(a), Some(b)));
        assert_eq!(([0, 1, 2].map(step), step(3)), (expected, (None, None)));
        assert_eq!(merged["steps"][1]["traffic"]["reads"]["p50_us"], 500.0);
        assert_eq!(
            merged["nodes"][1],
            json!({ "id": 2, "recorded_ms": 2_000, "cpu_percent": [50.0], "resident_mib": [64] })
        );
        assert_eq!(
            merged["omissions"],
            json!({ "silent": [8], "outdated": [9], "without_metrics": [3], "manager": true })
        );
    }

    #[test]
    fn event_that_several_nodes_report_appears_once() {
        let of = |kind: EventKind, age_ms, manager_ms, may_be_older| v1::PastEvent {
            kind: kind.into(),
            age_ms,
            manager_ms,
            may_be_older,
            ..Default::default()
        };
        let backup = |age_ms| of(EventKind::Backup, age_ms, None, false);
        let down = |age_ms, may_be_older| of(EventKind::NodeDown, age_ms, Some(7), may_be_older);
        let replies = [
            vec![backup(100), down(300, true), backup(60_000)],
            vec![backup(400), down(9_000, false)],
        ];
        let replies = replies.map(|events| v1::HistoryReply { events, ..Default::default() });
        assert_eq!(timeline(&replies), [backup(100), down(9_000, false), backup(60_000)]);
    }

    #[test]
    fn hundred_busy_nodes_fit_in_one_reply() {
        let mut busy = node(1, &[(STEP_MS, 7_777_777); STEPS + 1]);
        let event = |index: i32| v1::PastEvent {
            kind: index % 10,
            age_ms: u64::from(index.cast_unsigned()) * 1_000,
            what: "x".repeat(300),
            why: "x".repeat(300),
            ..Default::default()
        };
        busy.events = (0..2_000).map(event).collect();
        assert!(merge(vec![busy; 100]).to_string().len() < 4 << 20);
    }
}
