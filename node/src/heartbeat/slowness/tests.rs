//! Tests when a node counts as slow, and when it has recovered.

use annulus_runtime::BootTime;
use annulus_types::NodeId;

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
    let stalled =
        v1::SyncLatency { seconds: 9, typical_us: 5, latest_us: 900, max_us: 900, pending_us: 0 };
    assert_eq!(sync_us(&stalled), Some(5));
    assert_eq!(sync_us(&v1::SyncLatency { pending_us: 700, ..IDLE }), Some(700));
    assert_eq!(sync_us(&IDLE), None);
}

#[derive(Default)]
struct NodeRun {
    node: SlowNode,
    speeds: Speeds,
    now_ms: u64,
    peer_ms: u64,
    distance_ms: u64,
    lookup_ms: Option<u64>,
    pending_s: u64,
}

impl NodeRun {
    /// Repeats these reply delays, one per second, for at most 1,000 s. Returns when the decision changed.
    fn changes_after(&mut self, delays_ms: &[u64]) -> Option<usize> {
        (1..=1_000).find(|second| {
            self.now_ms += 1_000;
            let now = BootTime(self.now_ms * 1_000);
            let report = v1::SpeedReport {
                receiver_delay_us: delays_ms[second % delays_ms.len()] * 1_000,
                lowest_round_trip_us: self.distance_ms * 1_000,
                delay_us: self.peer_ms * 1_000,
                lookup_us: self.peer_ms * 1_000,
            };
            self.speeds.record_ping(NodeId(2), Some(report), now);
            self.speeds.record_lookups(self.lookup_ms.map(|ms| ms * 1_000), self.pending_s);
            self.speeds.end_second(now);
            self.node.record(&self.speeds, self.now_ms)
        })
    }

    fn reason(&self) -> Option<(SlowCause, u64)> {
        self.node.slowness().map(|it| (it.cause(), it.own_us / 1_000))
    }
}

#[test]
fn pauses_equal_overload_and_delays_below_the_distance_do_not_make_a_node_slow() {
    assert_eq!(NodeRun::default().changes_after(&[900, 900, 900, 0, 0]), None);
    assert_eq!(NodeRun::default().changes_after(&[24]), None);
    let mut equal = NodeRun { peer_ms: 35, lookup_ms: Some(170), ..NodeRun::default() };
    assert_eq!(equal.changes_after(&[170]), None);
    assert_eq!(NodeRun { distance_ms: 80, ..NodeRun::default() }.changes_after(&[70]), None);
}

#[test]
fn late_node_recovers_after_a_minute_below_half_the_limit_despite_rare_spikes() {
    let mut run = NodeRun::default();
    assert_eq!(run.changes_after(&[40]), Some(7));
    assert_eq!(run.reason(), Some((SlowCause::Replies, 40)));
    assert_eq!(run.changes_after(&[13]), None);
    assert_eq!(run.changes_after(&[90, 1, 1, 1, 1, 1, 1, 1, 1, 1]), Some(68));
    assert_eq!(run.reason(), None);
    run.changes_after(&[40]).unwrap();
    assert_eq!(run.changes_after(&[1]), Some(128), "a relapse doubles the hold-off");
}

#[test]
fn reads_are_blamed_unless_a_lack_of_cpu_could_explain_them() {
    for (delay_ms, reason) in [(0, (SlowCause::Reads, 200)), (50, (SlowCause::Replies, 50))] {
        let mut run = NodeRun { lookup_ms: Some(200), ..NodeRun::default() };
        assert_eq!(run.changes_after(&[delay_ms]), Some(7));
        assert_eq!(run.reason(), Some(reason));
        run.lookup_ms = None;
        assert_eq!(run.changes_after(&[0]), Some(68));
    }
}

#[test]
fn hang_is_reported_at_once_and_only_while_it_lasts() {
    let mut run = NodeRun { pending_s: 5, ..NodeRun::default() };
    assert_eq!(run.changes_after(&[0]), Some(1));
    assert_eq!(run.reason(), Some((SlowCause::HungReads, 5_000)));
    run.speeds.record_lookups(None, 0);
    run.node.record(&run.speeds, run.now_ms);
    let slowness = run.node.slowness().unwrap();
    assert_eq!((slowness.cause(), slowness.is_recovering), (SlowCause::Reads, true));
}

#[test]
fn wait_for_a_used_up_cpu_does_not_make_the_disk_slow() {
    for (is_cpu_used_up, reply_ms, sync_ms, is_slow) in [
        (true, Some(40), 199, false),
        (true, Some(40), 200, true),
        (false, Some(40), 25, true),
        (true, None, 1_999, false),
        (true, Some(900), 2_000, true),
    ] {
        let mut node = NodeRun::default();
        if let Some(reply_ms) = reply_ms {
            node.changes_after(&[reply_ms]);
        }
        let mut run = Run::default();
        run.disk.allow_for_cpu(&node.speeds, is_cpu_used_up);
        run.changes_after(sync_ms, Some(1), 100);
        assert_eq!(run.disk.is_slow(), is_slow, "syncs of {sync_ms} ms, replies {reply_ms:?}");
    }
}

#[test]
fn slow_disk_does_not_recover_because_the_cpu_is_used_up() {
    let mut run = Run::default();
    run.changes_after(200, Some(1), 100);
    run.disk.allow_for_cpu(&Speeds::default(), true);
    assert_eq!(run.changes_after(200, Some(1), 100), None);
}

#[test]
fn slow_syncs_hide_late_replies_but_not_a_hung_read() {
    let found = |cause: SlowCause| Some(v1::Slowness { cause: cause.into(), ..Default::default() });
    assert_eq!(reported(found(SlowCause::Replies), false), found(SlowCause::Replies));
    assert_eq!(reported(found(SlowCause::Replies), true), None);
    assert_eq!(reported(found(SlowCause::HungReads), true), found(SlowCause::HungReads));
}
