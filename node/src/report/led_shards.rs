//! Measures the size and load of the shards that this node leads.
//!
//! Each measurement carries its own interval, so a lost heartbeat does not distort the rate.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_server::Shards;
use annulus_types::ShardId;

/// Some heartbeats follow each other within milliseconds, and one batch would then look like a very high rate.
const MIN_INTERVAL_MS: u64 = 250;

/// A shard's counters since the node started.
#[derive(Clone, Copy, Default)]
struct Totals {
    requests: u64,
    extra_units: u64,
}

/// The time and the totals of the previous measurement.
pub(super) struct ShardMeter {
    measured_ms: u64,
    totals: BTreeMap<ShardId, Totals>,
}

impl ShardMeter {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { measured_ms: now_ms, totals: BTreeMap::new() }
    }

    /// Measures the shards of the groups that have a valid leader lease according to `reports`. The result is empty if
    /// the previous measurement is too recent, and the requests then count in the next one.
    pub(super) fn measure(
        &mut self,
        now_ms: u64,
        shards: &Shards,
        reports: &[v1::GroupReport],
    ) -> v1::LedShards {
        let interval_ms = now_ms.saturating_sub(self.measured_ms);
        if interval_ms < MIN_INTERVAL_MS {
            return v1::LedShards::default();
        }
        self.measured_ms = now_ms;

        let leaders = reports.iter().filter(|report| report.role() == v1::Role::Leader);
        let led_groups: BTreeSet<u64> =
            leaders.filter(|report| report.gate_open).map(|report| report.group).collect();
        let mut led = v1::LedShards { interval_ms, ..Default::default() };
        // If several local groups have a shard, the last one serves it (S8).
        for copies in shards.all().chunk_by(|first, second| first.id == second.id) {
            let shard = &copies[copies.len() - 1];
            // Followers advance too, so that requests from an earlier leadership do not count in a later one.
            let total = Totals {
                requests: shards.leader_requests.total(shard),
                extra_units: shards.leader_requests.extra_units(shard),
            };
            let previous = self.totals.insert(shard.id, total).unwrap_or_default();
            if led_groups.contains(&shard.group.0)
                && let Some(head) = shards.cached_head(shard.group, shard.id)
            {
                led.shards.push(shard.id.0);
                led.bytes.push(head.bytes);
                led.history_bytes.push(shards.history_bytes(shard));
                let requests = total.requests - previous.requests;
                led.requests.push(requests);
                led.load_units.push(requests + (total.extra_units - previous.extra_units));
            }
        }
        led
    }
}
