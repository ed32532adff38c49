//! Compares this node's speed with that of the peers that share a group with it, from the reports in their pings. Pure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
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

#[derive(Clone, Debug)]
struct Received {
    at: BootTime,
    report: v1::SpeedReport,
    /// The lowest round trip from before the present delay, which a new connection would take for distance.
    lowest_us: u64,
}

impl Received {
    fn delay_us(&self) -> u64 {
        let hidden_us = self.report.lowest_round_trip_us - self.lowest_us;
        self.report.receiver_delay_us.saturating_add(hidden_us)
    }
}

#[derive(Clone, Debug, Default)]
pub struct Speeds {
    reports: BTreeMap<NodeId, Received>,
    /// The figures that this node reports about itself.
    pub(crate) own: v1::SpeedReport,
    lookup_us: u64,
    /// The means of the last two seconds that had lookups.
    last_means_us: (u64, u64),
    pending_s: u64,
    recent: VecDeque<Speed>,
    left_out: BTreeSet<NodeId>,
}

impl Speeds {
    pub fn record_ping(&mut self, from: NodeId, report: Option<v1::SpeedReport>, now: BootTime) {
        let Some(report) = report else { return };
        let mut lowest_us = report.lowest_round_trip_us;
        if let Some(previous) = self.reports.get(&from)
            && previous.delay_us() >= MIN_SLOW_US
        {
            lowest_us = lowest_us.min(previous.lowest_us);
        }
        self.reports.insert(from, Received { at: now, report, lowest_us });
    }

    /// Whether the last figures of `node` make it a poor choice as a leader.
    #[must_use]
    pub fn seems_slow(&self, node: NodeId) -> bool {
        self.reports
            .get(&node)
            .is_some_and(|it| it.report.delay_us.max(it.report.lookup_us) >= MIN_SLOW_US)
    }

    /// The round-trip time to the farthest peer that is in use, without the delay that load adds.
    #[must_use]
    pub fn farthest_us(&self) -> u64 {
        self.reports.values().map(|received| received.lowest_us).max().unwrap_or(0)
    }

    /// Leaves these peers out of the comparison, until the next call.
    pub fn leave_out(&mut self, peers: BTreeSet<NodeId>) {
        self.left_out = peers;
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

    /// Ends a second that must not count against this node. Its peers still learn of its delay, or they would take
    /// that for their own.
    pub fn skip_second(&mut self, now: BootTime) -> Speed {
        self.reports.retain(|_, it| now.since(it.at) <= KEPT_FOR);
        let speed = self.compare(now).unwrap_or_default();
        self.own.delay_us = speed.reply_delay.own_us;
        speed
    }

    pub fn end_second(&mut self, now: BootTime) {
        let speed = self.skip_second(now);
        if self.recent.len() == KEPT_SECONDS {
            self.recent.pop_front();
        }
        self.recent.push_back(speed);
    }

    /// Of two middle values, the one that favours this node counts. A slow peer sees delays everywhere, so it takes a
    /// majority of the peers to blame this node.
    fn compare(&self, now: BootTime) -> Option<Speed> {
        let mut valid = Vec::new();
        for (peer, received) in &self.reports {
            if now.since(received.at) <= VALID_FOR && !self.left_out.contains(peer) {
                valid.push(received);
            }
        }
        let lower = valid.len().checked_sub(1)? / 2;
        let upper = valid.len() / 2;
        let nth = |place: usize, figure: fn(&Received) -> u64| {
            let mut figures = Vec::from_iter(valid.iter().map(|it| figure(it)));
            figures.sort_unstable();
            figures[place]
        };
        let own_us = match valid[..] {
            // That peer may be the slow one, and have forgotten it in a restart.
            [only] => only.report.receiver_delay_us,
            _ => nth(lower, Received::delay_us),
        };
        Some(Speed {
            reply_delay: Compared { own_us, peer_us: nth(upper, |it| it.report.delay_us) },
            lookup: Compared {
                own_us: self.lookup_us,
                peer_us: nth(upper, |it| it.report.lookup_us),
            },
            distance_us: nth(0, |it| it.lowest_us),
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
    fn idle_peers_that_are_left_out_do_not_make_a_busy_node_look_slow() {
        let mut speeds = Speeds::default();
        for (node, delay_us) in [(2, 140_000), (3, 150_000), (4, 900), (5, 900), (6, 900)] {
            let report = v1::SpeedReport { delay_us, ..Default::default() };
            speeds.record_ping(NodeId(node), Some(report), BootTime(0));
        }
        assert_eq!(speeds.skip_second(BootTime(0)).reply_delay.peer_us, 900);
        speeds.leave_out([4, 5, 6].map(NodeId).into());
        assert_eq!(speeds.skip_second(BootTime(0)).reply_delay.peer_us, 150_000);
    }

    #[test]
    fn longer_round_trip_counts_only_if_several_peers_saw_a_delay_before_they_reconnected() {
        for (peers, delay_us, expected_us) in [(2, 99_000, 99_000), (2, 0, 0), (1, 99_000, 0)] {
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
                for peer in 1..=peers {
                    speeds.record_ping(NodeId(peer), Some(report), now);
                }
                speeds.end_second(now);
            }
            assert_eq!(speeds.own.delay_us, expected_us);
        }
    }

    #[test]
    fn skipped_second_is_reported_to_the_peers_but_not_judged() {
        let mut speeds = Speeds::default();
        let report = v1::SpeedReport { receiver_delay_us: 40_000, ..Default::default() };
        speeds.record_ping(NodeId(1), Some(report), BootTime(0));
        speeds.skip_second(BootTime(0));
        assert_eq!(speeds.own.delay_us, 40_000);
        assert!(speeds.recent().is_empty());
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
