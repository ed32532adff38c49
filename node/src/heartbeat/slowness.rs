//! Decides when a node asks not to lead because it is slow, and when it may lead again. Pure.
//!
//! The node compares its syncs, lookups and replies with those of its peers, so a cluster whose nodes are all slow does
//! nothing. The peers' sync latency comes from the manager, and their other figures from their pings. The decision
//! stays on the node, so it survives a change of the manager's leader, but not a restart of the node.
//!
//! The time of a sync includes the wait for the CPU. A node that has used up its CPU time therefore compares its syncs
//! with the delay of its own replies too, which includes the same wait.
//!
//! Three things prevent flapping. A figure must be slow for several seconds. It counts as recovered only at half the
//! limit that made it slow. It must then stay recovered for a hold-off, which doubles with every relapse.

use annulus_health::HUNG_SYNC_US;
use annulus_peers::{Compared, MIN_SLOW_US, Speed, Speeds};
use annulus_proto::v1::{self, SlowCause};

/// A figure is slow from this many times that of the peers.
const SLOW_FACTOR: u64 = 5;
const SYNCS_SLOW_FOR_MS: u64 = 5_000;
/// Replies or lookups are slow if this many of the last ten seconds were. One long pause would dominate their mean.
const MIN_SLOW_SECONDS: usize = 7;
/// They have recovered if at most this many of those seconds reached half the limit.
const MAX_SPIKES: usize = 2;
const SYNC_HOLD_OFF_MS: u64 = 10_000;
/// This is longer, because a node that leads nothing may only seem to have recovered.
const HOLD_OFF_MS: u64 = 60_000;
const MAX_HOLD_OFF_MS: u64 = 600_000;
/// The hold-off returns to its minimum after the node has been allowed to lead for this long.
const RELAPSE_WINDOW_MS: u64 = 1_800_000;

/// The sync latency that a node reports, or `None` if it has not synced recently. A past stall does not count, but a
/// sync that hangs does.
pub(super) fn sync_us(sync: &v1::SyncLatency) -> Option<u64> {
    (*sync != IDLE).then_some(sync.typical_us.min(sync.latest_us).max(sync.pending_us))
}

/// The cause that a heartbeat names. The manager recognises slow syncs by the lack of another cause. A hang comes
/// first, because the manager never blames it on the load.
pub(super) fn reported(found: Option<v1::Slowness>, has_slow_disk: bool) -> Option<v1::Slowness> {
    found.filter(|slowness| !has_slow_disk || slowness.cause() == SlowCause::HungReads)
}

const IDLE: v1::SyncLatency =
    v1::SyncLatency { seconds: 0, typical_us: 0, latest_us: 0, max_us: 0, pending_us: 0 };

fn limit_us(peer_us: u64) -> u64 {
    peer_us.saturating_mul(SLOW_FACTOR).max(MIN_SLOW_US)
}

/// A decision that changes only once the measurements have contradicted it for long enough.
#[derive(Debug, Default)]
struct Mark {
    is_slow: bool,
    /// Since when every measurement has contradicted `is_slow`.
    contradicted_since_ms: Option<u64>,
    hold_off_ms: u64,
    recovered_at_ms: Option<u64>,
}

impl Mark {
    /// Returns whether `is_slow` has changed.
    fn update(
        &mut self,
        is_contradicted: bool,
        slow_for_ms: u64,
        min_hold_off_ms: u64,
        now_ms: u64,
    ) -> bool {
        if !is_contradicted {
            self.contradicted_since_ms = None;
            return false;
        }
        let for_ms = now_ms.saturating_sub(*self.contradicted_since_ms.get_or_insert(now_ms));
        if for_ms < if self.is_slow { self.hold_off_ms } else { slow_for_ms } {
            return false;
        }
        if self.is_slow {
            self.recovered_at_ms = Some(now_ms);
        } else {
            let is_recent = |at_ms| now_ms.saturating_sub(at_ms) < RELAPSE_WINDOW_MS;
            self.hold_off_ms = if self.recovered_at_ms.is_some_and(is_recent) {
                (self.hold_off_ms * 2).min(MAX_HOLD_OFF_MS)
            } else {
                min_hold_off_ms
            };
        }
        (self.is_slow, self.contradicted_since_ms) = (!self.is_slow, None);
        true
    }
}

/// Judges the syncs of the log.
#[derive(Debug, Default)]
pub(super) struct SlowDisk {
    mark: Mark,
    /// The last known latency of the peers. Idle peers report none.
    peer_us: Option<u64>,
    /// A lack of CPU time may explain syncs that are faster than this.
    explained_us: u64,
}

impl SlowDisk {
    pub fn is_slow(&self) -> bool {
        self.mark.is_slow
    }

    /// Whether the decision depends on further measurements, which an idle node must get by probing its disk.
    pub fn needs_probe(&self) -> bool {
        self.mark.is_slow || self.mark.contradicted_since_ms.is_some()
    }

    /// Estimates how much of a sync's time is a wait for the CPU.
    pub fn allow_for_cpu(&mut self, speeds: &Speeds, is_cpu_used_up: bool) {
        if !is_cpu_used_up {
            self.explained_us = 0;
            return;
        }
        let mut delays_us: Vec<u64> =
            speeds.recent().iter().map(|speed| speed.reply_delay.own_us).collect();
        delays_us.sort_unstable();
        // A node has no figures while it catches up after its start.
        let typical_us = delays_us.get(delays_us.len() / 2).copied().unwrap_or(u64::MAX);
        self.explained_us = limit_us(typical_us).min(HUNG_SYNC_US);
    }

    /// Records the latencies of one heartbeat. Returns whether [`Self::is_slow`] has changed.
    pub fn record(&mut self, own_us: Option<u64>, peer_us: Option<u64>, now_ms: u64) -> bool {
        self.peer_us = peer_us.or(self.peer_us);
        let is_contradicted = own_us.zip(self.peer_us).is_some_and(|(own_us, peer_us)| {
            let limit_us = limit_us(peer_us);
            if self.is_slow() {
                // The load must not make a slow disk seem to have recovered.
                own_us < limit_us / 2
            } else {
                own_us >= limit_us.max(self.explained_us)
            }
        });
        self.mark.update(is_contradicted, SYNCS_SLOW_FOR_MS, SYNC_HOLD_OFF_MS, now_ms)
    }
}

/// Judges replies and lookups.
#[derive(Debug, Default)]
pub(super) struct SlowNode {
    mark: Mark,
    slowness: v1::Slowness,
}

impl SlowNode {
    /// The cause and its figures, while the node asks not to lead.
    pub fn slowness(&self) -> Option<v1::Slowness> {
        self.mark.is_slow.then_some(self.slowness)
    }

    /// Returns whether the node has begun or ceased to be slow.
    pub fn record(&mut self, speeds: &Speeds, now_ms: u64) -> bool {
        let previous = match self.slowness.cause() {
            SlowCause::HungReads => SlowCause::Reads,
            cause => cause,
        };
        // Replies come first, because a lack of CPU time slows down lookups too.
        let causes = [SlowCause::Replies, SlowCause::Reads];
        let mut found = causes
            .into_iter()
            .find(|cause| slow_seconds(speeds, *cause, 1).len() >= MIN_SLOW_SECONDS);
        if speeds.has_hung_reads() {
            found = Some(SlowCause::HungReads);
        } else if found.is_none() && self.mark.is_slow {
            let mut causes = [previous].into_iter().chain(causes);
            found = causes.find(|cause| slow_seconds(speeds, *cause, 2).len() > MAX_SPIKES);
        }
        let cause = found.unwrap_or(previous);
        let mut seconds = match found {
            Some(_) => slow_seconds(speeds, cause, 2),
            None => speeds.recent().iter().map(|speed| figure(speed, cause)).collect(),
        };
        seconds.sort_by_key(|second| second.own_us);
        let typical = seconds.get(seconds.len() / 2).copied().unwrap_or_default();
        self.slowness = v1::Slowness {
            cause: cause.into(),
            own_us: if speeds.has_hung_reads() { speeds.lookup_us() } else { typical.own_us },
            peer_us: typical.peer_us,
            is_recovering: found.is_none(),
        };
        self.mark.update(found.is_some() != self.mark.is_slow, 0, HOLD_OFF_MS, now_ms)
    }
}

fn figure(speed: &Speed, cause: SlowCause) -> Compared {
    if cause == SlowCause::Replies { speed.reply_delay } else { speed.lookup }
}

/// The figures of the recent seconds that reached the limit divided by `divisor`. The limit is at least the distance to
/// the nearest peer, which a leader elsewhere would add to every call.
fn slow_seconds(speeds: &Speeds, cause: SlowCause, divisor: u64) -> Vec<Compared> {
    let mut slow = Vec::new();
    for speed in speeds.recent() {
        let figure = figure(speed, cause);
        if figure.own_us >= limit_us(figure.peer_us).max(speed.distance_us) / divisor {
            slow.push(figure);
        }
    }
    slow
}

#[cfg(test)]
mod tests;
