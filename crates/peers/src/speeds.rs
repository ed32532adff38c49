//! Compares this node's speed with that of the peers that share a group with it, from the reports in their pings. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::BootTime;
use annulus_types::NodeId;

/// No shorter sync, lookup or reply delay counts as slow.
pub const MIN_SLOW_US: u64 = 25_000;
/// A report stays valid while the next one is delayed by the very fault that it describes.
const VALID_FOR: Duration = Duration::from_secs(5);
/// A report is kept for this long, which outlasts a restart of its sender.
const KEPT_FOR: Duration = Duration::from_secs(3_600);
const KEPT_SECONDS: usize = 10;
const HUNG_S: u64 = 5;

/// A time of this node, and the median of its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    pub own_us: u64,
    pub peer_us: u64,
}

/// The figures of one second. All are 0 if no peer has reported any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Speed {
    pub reply_delay: Compared,
    pub lookup: Compared,
    /// The lowest round-trip time to any peer.
    pub distance_us: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Speeds {
    reports: BTreeMap<NodeId, (BootTime, v1::SpeedReport)>,
    /// The figures that this node reports about itself.
    pub(crate) own: v1::SpeedReport,
    lookup_us: u64,
    /// The means of the last two seconds that had lookups.
    last_means_us: (u64, u64),
    pending_s: u64,
    recent: VecDeque<Speed>,
}

impl Speeds {
    pub fn record_ping(&mut self, from: NodeId, report: Option<v1::SpeedReport>, now: BootTime) {
        let Some(mut report) = report else { return };
        // A new connection would take a delay that has already begun for distance.
        if let Some((_, previous)) = self.reports.get(&from)
            && previous.receiver_delay_us >= MIN_SLOW_US
        {
            let hidden_us =
                report.lowest_round_trip_us.saturating_sub(previous.lowest_round_trip_us);
            report.receiver_delay_us = report.receiver_delay_us.saturating_add(hidden_us);
            report.lowest_round_trip_us -= hidden_us;
        }
        self.reports.insert(from, (now, report));
    }

    /// Whether the last figures of `node` make it a poor choice as a leader.
    #[must_use]
    pub fn seems_slow(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|(_, it)| it.delay_us.max(it.lookup_us) >= MIN_SLOW_US)
    }

    /// Records the mean time of the last second's lookups, and the age of the oldest pending one.
    ///
    /// A second without lookups counts as fast, or a node that leads nothing would never recover. Peers keep getting
    /// the last real figure, or the only node that reads would seem slow on disks that are all alike.
    pub fn record_lookups(&mut self, mean_us: Option<u64>, pending_s: u64) {
        self.pending_s = pending_s;
        self.lookup_us = mean_us.unwrap_or(0).max(pending_s * 1_000_000);
        if let Some(mean_us) = mean_us {
            self.last_means_us = (self.last_means_us.1, mean_us);
        }
        // An outlier that stayed in the report would hide a slow peer.
        let (earlier_us, later_us) = self.last_means_us;
        self.own.lookup_us = earlier_us.min(later_us).max(pending_s * 1_000_000);
    }

    /// The time of a lookup in the last second.
    #[must_use]
    pub fn lookup_us(&self) -> u64 {
        self.lookup_us
    }

    #[must_use]
    pub fn has_hung_reads(&self) -> bool {
        self.pending_s >= HUNG_S
    }

    /// The last ten seconds, oldest first.
    #[must_use]
    pub fn recent(&self) -> &VecDeque<Speed> {
        &self.recent
    }

    pub fn end_second(&mut self, now: BootTime) {
        self.reports.retain(|_, (at, _)| now.since(*at) <= KEPT_FOR);
        let speed = self.compare(now).unwrap_or_default();
        self.own.delay_us = speed.reply_delay.own_us;
        if self.recent.len() == KEPT_SECONDS {
            self.recent.pop_front();
        }
        self.recent.push_back(speed);
    }

    /// Of two middle values, the one that favours this node counts. A slow peer sees delays everywhere, so it takes a
    /// majority of the peers to blame this node.
    fn compare(&self, now: BootTime) -> Option<Speed> {
        let valid: Vec<_> =
            self.reports.values().filter(|(at, _)| now.since(*at) <= VALID_FOR).collect();
        let lower = valid.len().checked_sub(1)? / 2;
        let upper = valid.len() / 2;
        let nth = |place: usize, figure: fn(&v1::SpeedReport) -> u64| {
            let mut figures = Vec::from_iter(valid.iter().map(|(_, it)| figure(it)));
            figures.sort_unstable();
            figures[place]
        };
        Some(Speed {
            reply_delay: Compared {
                own_us: nth(lower, |it| it.receiver_delay_us),
                peer_us: nth(upper, |it| it.delay_us),
            },
            lookup: Compared { own_us: self.lookup_us, peer_us: nth(upper, |it| it.lookup_us) },
            distance_us: nth(0, |it| it.lowest_round_trip_us),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_peer_cannot_blame_this_node_and_silent_peers_are_forgotten() {
        let mut speeds = Speeds::default();
        for (node, us) in [(1, 900), (2, 5)] {
            let report =
                v1::SpeedReport { receiver_delay_us: us, delay_us: us, ..Default::default() };
            speeds.record_ping(NodeId(node), Some(report), BootTime(0));
        }
        speeds.record_lookups(Some(70), 0);
        speeds.end_second(BootTime(0));
        speeds.end_second(BootTime(6_000_000));
        assert_eq!(speeds.recent[0].reply_delay, Compared { own_us: 5, peer_us: 900 });
        assert_eq!(speeds.recent[0].lookup, Compared { own_us: 70, peer_us: 0 });
        assert_eq!(speeds.recent[1], Speed::default());
    }

    #[test]
    fn reconnection_hides_no_delay_and_a_peer_that_has_moved_away_adds_none() {
        for delay_us in [99_000, 0] {
            let mut speeds = Speeds::default();
            for (minute, receiver_delay_us, lowest_round_trip_us) in
                [(0, delay_us, 1_000), (1, 0, 100_000), (2, 0, 100_000)]
            {
                let now = BootTime(minute * 60_000_000);
                let report = v1::SpeedReport {
                    receiver_delay_us,
                    lowest_round_trip_us,
                    ..Default::default()
                };
                speeds.end_second(now);
                speeds.record_ping(NodeId(1), Some(report), now);
                speeds.end_second(now);
            }
            assert_eq!(speeds.own.delay_us, delay_us);
        }
    }

    #[test]
    fn node_without_lookups_counts_as_fast_and_reports_its_last_usual_figure() {
        let mut speeds = Speeds::default();
        speeds.record_lookups(Some(70), 0);
        speeds.record_lookups(Some(9_000), 3);
        speeds.record_lookups(None, 0);
        assert_eq!((speeds.lookup_us(), speeds.own.lookup_us), (0, 70));
    }
}
