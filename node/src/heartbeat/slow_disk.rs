//! Decides when a node asks not to lead because its disk is slow, and when it may lead again. Pure.
//!
//! The node compares its sync latency with that of its peers, which the manager returns in heartbeat replies. A cluster
//! whose disks are all slow therefore does nothing. The decision stays on the node, so it survives a change of the
//! manager's leader, but not a restart of the node.
//!
//! Three things prevent flapping. The disk must be slow for [`SLOW_FOR_MS`]. It counts as recovered only at half the
//! latency that made it slow. It must then stay recovered for a hold-off, which doubles with every relapse.

use annulus_proto::v1;

/// A disk is slow above this latency, if it is also [`SLOW_FACTOR`] times slower than the peers' disks.
const MIN_SLOW_US: u64 = 25_000;
const SLOW_FACTOR: u64 = 5;
const SLOW_FOR_MS: u64 = 5_000;
const MIN_HOLD_OFF_MS: u64 = 10_000;
const MAX_HOLD_OFF_MS: u64 = 600_000;
/// The hold-off returns to its minimum after the node has been allowed to lead for this long.
const RELAPSE_WINDOW_MS: u64 = 1_800_000;

/// The sync latency that a node reports, or `None` if it has not synced recently. A past stall does not count, but a
/// sync that hangs does.
pub(super) fn sync_us(sync: &v1::SyncLatency) -> Option<u64> {
    Some(sync.typical_us.min(sync.latest_us).max(sync.pending_us)).filter(|_| *sync != IDLE)
}

const IDLE: v1::SyncLatency =
    v1::SyncLatency { seconds: 0, typical_us: 0, latest_us: 0, max_us: 0, pending_us: 0 };

#[derive(Debug, Default)]
pub(super) struct SlowDisk {
    is_slow: bool,
    /// Since when every measurement has contradicted `is_slow`.
    contradicted_since_ms: Option<u64>,
    /// The last known latency of the peers. Idle peers report none.
    peer_us: Option<u64>,
    hold_off_ms: u64,
    recovered_at_ms: Option<u64>,
}

impl SlowDisk {
    pub fn is_slow(&self) -> bool {
        self.is_slow
    }

    /// Whether the decision depends on further measurements, which an idle node must get by probing its disk.
    pub fn needs_probe(&self) -> bool {
        self.is_slow || self.contradicted_since_ms.is_some()
    }

    /// Records the latencies of one heartbeat. Returns whether [`Self::is_slow`] has changed.
    pub fn record(&mut self, own_us: Option<u64>, peer_us: Option<u64>, now_ms: u64) -> bool {
        self.peer_us = peer_us.or(self.peer_us);
        let is_contradicted = own_us.zip(self.peer_us).is_some_and(|(own_us, peer_us)| {
            let limit_us = peer_us.saturating_mul(SLOW_FACTOR).max(MIN_SLOW_US);
            if self.is_slow { own_us < limit_us / 2 } else { own_us >= limit_us }
        });
        if !is_contradicted {
            self.contradicted_since_ms = None;
            return false;
        }
        let for_ms = now_ms.saturating_sub(*self.contradicted_since_ms.get_or_insert(now_ms));
        if for_ms < if self.is_slow { self.hold_off_ms } else { SLOW_FOR_MS } {
            return false;
        }
        if self.is_slow {
            self.recovered_at_ms = Some(now_ms);
        } else {
            let is_recent = |at_ms| now_ms.saturating_sub(at_ms) < RELAPSE_WINDOW_MS;
            self.hold_off_ms = if self.recovered_at_ms.is_some_and(is_recent) {
                (self.hold_off_ms * 2).min(MAX_HOLD_OFF_MS)
            } else {
                MIN_HOLD_OFF_MS
            };
        }
        (self.is_slow, self.contradicted_since_ms) = (!self.is_slow, None);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Run {
        disk: SlowDisk,
        now_ms: u64,
    }

    impl Run {
        /// Records latencies in milliseconds once a second, for at most `seconds`. Returns when the decision changed.
        fn changes_after(&mut self, own: u64, peer: Option<u64>, seconds: u64) -> Option<u64> {
            (0..seconds).find(|_| {
                self.now_ms += 1_000;
                self.disk.record(Some(own * 1_000), peer.map(|ms| ms * 1_000), self.now_ms)
            })
        }
    }

    #[test]
    fn disk_is_slow_only_if_it_stays_far_behind_its_peers() {
        for (own, peer) in [(20, Some(1)), (200, Some(100)), (200, None)] {
            let mut run = Run::default();
            assert_eq!(run.changes_after(own, peer, 100), None, "{own} {peer:?}");
            assert!(!run.disk.needs_probe());
        }
        let mut run = Run::default();
        for _ in 0..10 {
            assert_eq!(run.changes_after(200, Some(1), 5), None);
            assert!(run.disk.needs_probe());
            assert_eq!(run.changes_after(1, Some(1), 1), None);
        }
        assert_eq!(run.changes_after(200, Some(1), 100), Some(5));
        assert!(run.disk.is_slow());
    }

    #[test]
    fn disk_recovers_below_half_the_limit_or_when_its_peers_are_as_slow() {
        for (own, peer) in [(12, None), (200, Some(200))] {
            let mut run = Run::default();
            run.changes_after(200, Some(1), 100);
            assert_eq!(run.changes_after(13, Some(1), 100), None);
            assert_eq!(run.changes_after(own, peer, 100), Some(10));
            assert!(!run.disk.is_slow() && !run.disk.needs_probe());
        }
    }

    #[test]
    fn hold_off_doubles_with_each_relapse_and_resets_after_a_quiet_period() {
        let mut run = Run::default();
        let relapse = |run: &mut Run| {
            assert_eq!(run.changes_after(200, Some(1), 100), Some(5));
            run.changes_after(1, Some(1), 1_000).unwrap()
        };
        let hold_offs: Vec<u64> = (0..8).map(|_| relapse(&mut run)).collect();
        assert_eq!(hold_offs, [10, 20, 40, 80, 160, 320, 600, 600]);
        run.now_ms += RELAPSE_WINDOW_MS;
        assert_eq!(relapse(&mut run), 10);
    }

    #[test]
    fn reported_latency_ignores_a_past_stall_but_not_a_hanging_sync() {
        let stalled = v1::SyncLatency {
            seconds: 9,
            typical_us: 5,
            latest_us: 900,
            max_us: 900,
            pending_us: 0,
        };
        assert_eq!(sync_us(&stalled), Some(5));
        assert_eq!(sync_us(&v1::SyncLatency { pending_us: 700, ..IDLE }), Some(700));
        assert_eq!(sync_us(&IDLE), None);
    }
}
