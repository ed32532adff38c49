//! An hour of a node's counters, and the times of its recent backups.

use std::collections::VecDeque;

use annulus_proto::v1;

use super::manager_clock::ManagerClock;

/// The length of an interval of counters.
pub(crate) const STEP_MS: u64 = 10_000;
/// The number of intervals in an hour.
pub(crate) const STEPS: usize = 360;

#[derive(Default)]
pub(crate) struct History {
    /// The reading at which the newest interval ends.
    last: Option<Reading>,
    /// Newest first.
    intervals: VecDeque<v1::HistoryInterval>,
    /// When backups were stored, on the boot clock.
    pub(crate) backups_ms: VecDeque<u64>,
    pub(crate) manager_clock: ManagerClock,
}

/// The counters at one moment.
#[derive(Default)]
pub(crate) struct Reading {
    pub(crate) at_ms: u64,
    /// The reads and the writes. `None` if request metrics are off.
    pub(crate) totals: Option<[v1::RequestTotals; 2]>,
    pub(crate) cpu_us: u64,
    pub(crate) resident_bytes: Option<u64>,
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
        forwarded: now.forwarded.saturating_sub(before.forwarded),
        finished: now.finished.saturating_sub(before.finished),
        latency: buckets.map(|(now, before)| now.count.saturating_sub(before.count)).collect(),
    }
}

impl History {
    pub(crate) fn record(&mut self, now: Reading) {
        if let Some(last) = &self.last {
            self.intervals.truncate(STEPS - 1);
            self.intervals.push_front(now.since(last));
        }
        self.last = Some(now);
    }

    /// The recorded intervals, after the unfinished one that ends `now`.
    pub(crate) fn intervals_until(&self, now: &Reading) -> Vec<v1::HistoryInterval> {
        let unfinished = self.last.iter().map(|last| now.since(last));
        unfinished.chain(self.intervals.iter().cloned()).collect()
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
