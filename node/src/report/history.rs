//! A node's memory of the recent past: an hour of its counters, and events such as failovers and backups.
//!
//! # Invariants
//!
//! - Recording uses no network or disk, and all of it is bounded.
//! - Times are reported as ages on the boot clock, so the nodes' wall clocks need not agree.
//!
//! A restart loses everything except the manager's history and the time of the last backup.

mod events;
mod manager_clock;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::GroupId;

pub(crate) use self::events::keep_latest;
use self::manager_clock::ManagerClock;
use super::diagnostics::Collected;
use crate::{Node, process};

/// The length of an interval of counters.
pub(crate) const STEP_MS: u64 = 10_000;
/// The number of intervals in an hour.
pub(crate) const STEPS: usize = 360;
/// How often the manager's clock is read, which is the precision of its events.
const TICK: Duration = Duration::from_secs(1);
const MAX_BACKUPS: usize = 100;

#[derive(Default)]
pub(crate) struct History {
    /// The reading at which the newest interval ends.
    last: Option<Reading>,
    /// Newest first.
    intervals: VecDeque<v1::HistoryInterval>,
    /// When backups were stored, on the boot clock.
    backups_ms: VecDeque<u64>,
    manager_clock: ManagerClock,
}

/// The counters at one moment.
#[derive(Default)]
struct Reading {
    at_ms: u64,
    /// The reads and the writes. `None` if request metrics are off.
    totals: Option<[v1::RequestTotals; 2]>,
    cpu_us: u64,
    resident_bytes: Option<u64>,
}

impl Reading {
    fn since(&self, before: &Self) -> v1::HistoryInterval {
        let pair = before.totals.as_ref().zip(self.totals.as_ref());
        let [reads, writes] =
            [0, 1].map(|index| pair.map(|(before, now)| counts(&before[index], &now[index])));
        v1::HistoryInterval {
            length_ms: self.at_ms.saturating_sub(before.at_ms),
            reads,
            writes,
            cpu_us: self.cpu_us.saturating_sub(before.cpu_us),
            resident_bytes: self.resident_bytes,
        }
    }
}

/// The requests between two readings of a node's totals.
pub(crate) fn counts(before: &v1::RequestTotals, now: &v1::RequestTotals) -> v1::RequestCounts {
    let buckets = now.latency.iter().zip(&before.latency);
    v1::RequestCounts {
        requests: now.requests.saturating_sub(before.requests),
        faults: now.faults.saturating_sub(before.faults),
        finished: now.finished.saturating_sub(before.finished),
        latency: buckets.map(|(now, before)| now.count.saturating_sub(before.count)).collect(),
    }
}

impl History {
    fn record(&mut self, now: Reading) {
        if let Some(last) = &self.last {
            self.intervals.truncate(STEPS - 1);
            self.intervals.push_front(now.since(last));
        }
        self.last = Some(now);
    }

    /// The recorded intervals, after the unfinished one that ends `now`.
    fn intervals_until(&self, now: &Reading) -> Vec<v1::HistoryInterval> {
        let unfinished = self.last.iter().map(|last| now.since(last));
        unfinished.chain(self.intervals.iter().cloned()).collect()
    }
}

/// Records until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let mut ticker = node.env.clock.interval(TICK);
    let mut due_ms = 0;
    loop {
        ticker.tick().await;
        node.read_manager_clock();
        if node.boot_ms() >= due_ms {
            let reading = node.read_counters();
            // Half a tick early, so that jitter does not postpone a reading by a whole tick.
            due_ms = reading.at_ms + STEP_MS - TICK.as_millis() as u64 / 2;
            node.history.lock().record(reading);
        }
    }
}

impl Node {
    /// Handles the `History` call.
    pub(crate) fn own_history(&self) -> v1::HistoryReply {
        let now = self.read_counters();
        let buckets = now.totals.iter().flat_map(|[reads, _]| &reads.latency);
        let intervals = self.history.lock().intervals_until(&now);
        v1::HistoryReply {
            node: self.info.id.0,
            latency_bounds_us: buckets.map(|bucket| bucket.max_us).collect(),
            intervals,
            events: self.past_events(),
            has_manager_events: self.manager().is_some_and(|manager| manager.state().is_ok()),
        }
    }

    /// Asks all nodes for their history.
    pub(crate) async fn collect_history(&self) -> Collected<v1::HistoryReply> {
        let own = self.own_history();
        let ask = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.history(v1::HistoryRequest::default()).await
        };
        let mut all = self.collect(false, ask).await;
        all.replies.push(own);
        all.replies.sort_by_key(|reply| reply.node);
        all
    }

    /// Notes that a backup with data from this node has been stored.
    pub(crate) fn record_backup(&self) {
        self.last_backup.record();
        let backups_ms = &mut self.history.lock().backups_ms;
        backups_ms.truncate(MAX_BACKUPS - 1);
        backups_ms.push_front(self.boot_ms());
    }

    fn boot_ms(&self) -> u64 {
        self.env.clock.boot().0 / 1_000
    }

    fn read_counters(&self) -> Reading {
        Reading {
            at_ms: self.boot_ms(),
            totals: self.options.observer.has_metrics.then(|| self.observer.totals()),
            cpu_us: process::cpu_us(),
            resident_bytes: process::resident_bytes(),
        }
    }

    fn read_manager_clock(&self) {
        if let Some(group) = self.opening_host().and_then(|host| host.group(GroupId::MANAGER)) {
            self.history.lock().manager_clock.observe(group.group_time_ms(), self.boot_ms());
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn busy_node_keeps_one_hour_in_a_small_reply() {
        let reading = |step: u64| {
            let count = step * 10_000_000;
            let latency = vec![v1::LatencyBucket { max_us: 1, count }; 15];
            let totals = v1::RequestTotals { requests: count, latency, ..Default::default() };
            let totals = Some([totals.clone(), totals]);
            Reading { at_ms: step * STEP_MS, totals, ..Reading::default() }
        };
        let mut history = History::default();
        (0..1_000).for_each(|step| history.record(reading(step)));
        let intervals = history.intervals_until(&Reading { at_ms: 9_990_700, ..reading(999) });
        let [unfinished, finished @ ..] = &intervals[..] else { panic!("no intervals") };
        assert_eq!((unfinished.length_ms, unfinished.reads.as_ref().unwrap().requests), (700, 0));
        assert_eq!(finished.iter().map(|it| it.length_ms).sum::<u64>(), 3_600_000);
        assert!(finished.iter().all(|it| it.writes.as_ref().unwrap().requests == 10_000_000));
        assert!(v1::HistoryReply { intervals, ..Default::default() }.encoded_len() < 64 << 10);
    }
}
