//! Forecasts when the disks will be full.
//!
//! Disk usage is a poor measure of growth, because log purging, compactions and moves change it. Each node therefore
//! records the live bytes of *every* shard once an hour ([`record_sizes`]), and derives its own growth from the shards
//! that it holds now ([`forecast_disk`]). [`Capacity`] sums up the nodes' forecasts.
//!
//! Invariants:
//! - Growth is the median change between samples that are a day apart. A daily cycle thus cancels out, and a single
//!   import or deletion, which affects the pairs of one day, is outvoted.
//! - The median of the recent pairs counts if it is higher than the week's. A faster rate thus shows within three days,
//!   and a quiet weekend does not hide the growth of the working days.
//! - Watch history takes room, but is not growth, because its size is limited.
//! - With too few such pairs there are no figures, only the time that is still needed.

use annulus_proto::v1;
use annulus_text::units::human_bytes;
use serde::Serialize;

use crate::sample::Sample;
use crate::text::name_nodes;

const HOUR_MS: u64 = 3_600_000;
const DAY_HOURS: u64 = 24;
const MAX_AGE_HOURS: u64 = 7 * DAY_HOURS;
/// The pairs of one day must be a minority. Three days of samples provide this many.
const MIN_PAIRS: u64 = 2 * DAY_HOURS + 1;
/// The pairs of the last three days are a majority of this many.
const RECENT_PAIRS: usize = 2 * MIN_PAIRS as usize - 1;
/// With less data, the engine's size mostly shows its journal, and not the cost of a byte.
const MIN_MEASURABLE_BYTES: u64 = 256 << 20;
/// A week of history says nothing about a later date.
const HORIZON_DAYS: u64 = 365;

/// A node's disk at one moment.
#[derive(Debug, Default)]
pub struct DiskUse {
    /// The ids of the shards on the node.
    pub shards: Vec<u64>,
    /// The size of their keys and values.
    pub live_bytes: u64,
    /// The size of their watch history.
    pub history_bytes: u64,
    /// The disk space that they take.
    pub stored_bytes: u64,
    /// The disk space that they may take before the node rejects writes.
    pub limit_bytes: u64,
}

fn hour(sample: &v1::SizeSample) -> u64 {
    sample.at_ms / HOUR_MS
}

/// Whether a sample is recent enough to use. One from the future means that the clock was set back.
fn is_current(sample: &v1::SizeSample, now_ms: u64) -> bool {
    (now_ms / HOUR_MS).checked_sub(hour(sample)).is_some_and(|age| age <= MAX_AGE_HOURS)
}

/// Whether `history` lacks a sample of the current hour.
#[must_use]
pub fn are_sizes_due(history: &v1::SizeHistory, now_ms: u64) -> bool {
    history.samples.last().is_none_or(|last| hour(last) != now_ms / HOUR_MS)
}

/// Adds a sample and drops the outdated ones. Returns `false`, and changes nothing, if `status` lacks a shard.
pub fn record_sizes(
    history: &mut v1::SizeHistory,
    status: &v1::StatusReply,
    disk: &DiskUse,
    now_ms: u64,
) -> bool {
    let mut newest = vec![None; status.table.as_ref().map_or(0, |table| table.shards.len())];
    for copy in status.nodes.iter().flat_map(|node| &node.shards) {
        if let Some(known) = newest.get_mut(copy.shard as usize) {
            *known = Some((copy.epoch, copy.revision, copy.bytes)).max(*known);
        }
    }
    let sizes: Option<Vec<u64>> = newest.into_iter().map(|copy| Some(copy?.2)).collect();
    let Some(shard_bytes) = sizes.filter(|sizes| !sizes.is_empty()) else { return false };
    history.samples.retain(|it| is_current(it, now_ms) && hour(it) != now_ms / HOUR_MS);
    let DiskUse { live_bytes, history_bytes, stored_bytes, .. } = *disk;
    history.samples.push(v1::SizeSample {
        at_ms: now_ms,
        shard_bytes,
        live_bytes,
        history_bytes,
        stored_bytes,
    });
    true
}

fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

/// The forecast of one node.
#[must_use]
pub fn forecast_disk(history: &v1::SizeHistory, disk: &DiskUse, now_ms: u64) -> v1::DiskForecast {
    let samples: Vec<_> = history.samples.iter().filter(|it| is_current(it, now_ms)).collect();
    let day_later = |earlier: &v1::SizeSample| {
        let found = samples.binary_search_by_key(&(hour(earlier) + DAY_HOURS), |it| hour(it));
        Some(samples[found.ok()?])
    };
    let pairs: Vec<_> = samples.iter().filter_map(|it| Some((*it, day_later(it)?))).collect();
    let ends = samples.first().zip(samples.last());
    let history_hours = ends.map_or(0, |(first, last)| hour(last).saturating_sub(hour(first)));
    let Some((first, last)) = ends.filter(|_| pairs.len() as u64 >= MIN_PAIRS) else {
        let until_pairs = (DAY_HOURS - 1).saturating_sub(history_hours);
        let missing_hours = until_pairs + MIN_PAIRS - pairs.len() as u64;
        return v1::DiskForecast { missing_hours, history_hours, ..Default::default() };
    };

    let total = |it: &v1::SizeSample| it.shard_bytes.iter().map(|size| *size as f64).sum::<f64>();
    let own = |it: &v1::SizeSample| {
        let sizes = disk.shards.iter().filter_map(|id| it.shard_bytes.get(*id as usize));
        sizes.map(|size| *size as f64).sum::<f64>()
    };
    let per_day = |size: &dyn Fn(&v1::SizeSample) -> f64| {
        let rates = pairs.iter().map(|(earlier, later)| {
            let days = (later.at_ms - earlier.at_ms) as f64 / (DAY_HOURS * HOUR_MS) as f64;
            (size(later) - size(earlier)) / days
        });
        let recent = median(rates.clone().rev().take(RECENT_PAIRS)).unwrap_or_default();
        median(rates).unwrap_or_default().max(recent)
    };
    // The typical cost of a byte of data or history, whatever garbage the engine holds at the moment.
    let held = |sample: &v1::SizeSample| sample.live_bytes + sample.history_bytes;
    let measurable = samples.iter().filter(|sample| held(sample) >= MIN_MEASURABLE_BYTES);
    let cost = median(measurable.map(|sample| sample.stored_bytes as f64 / held(sample) as f64));
    let cost = cost.unwrap_or(1.0);
    // The history counts at no more than its own size, because samples of older releases include it in the cost.
    let used_bytes =
        (disk.live_bytes as f64 * cost + disk.history_bytes as f64 * cost.min(1.0)) as u64;
    v1::DiskForecast {
        missing_hours: 0,
        history_hours,
        data_bytes_per_day: per_day(&total) as i64,
        data_change_bytes: (total(last) - total(first)) as i64,
        disk_bytes_per_day: (per_day(&own) * cost) as i64,
        room_bytes: disk.limit_bytes.saturating_sub(used_bytes),
    }
}

/// The days until the node rejects writes, which are infinite if its data does not grow. `None` without a forecast.
#[must_use]
pub fn days_until_full(forecast: &v1::DiskForecast) -> Option<f64> {
    (forecast.missing_hours == 0).then(|| match forecast.disk_bytes_per_day {
        _ if forecast.room_bytes == 0 => 0.0,
        ..=0 => f64::INFINITY,
        growth => forecast.room_bytes as f64 / growth as f64,
    })
}

/// The forecasts of all storage nodes.
#[derive(Debug, Default, Serialize)]
pub struct Capacity {
    /// The typical growth of all keys and values, without their copies. `None` if no node has a forecast.
    pub growth_bytes_per_day: Option<i64>,
    /// The nodes that have a forecast, starting with the first to fill up.
    pub nodes: Vec<NodeCapacity>,
    /// The nodes without a forecast.
    pub unknown_nodes: Vec<u32>,
    /// Sentences with the main figures, and with the reason for each missing forecast.
    pub summary: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct NodeCapacity {
    pub node: u32,
    pub growth_bytes_per_day: i64,
    pub room_bytes: u64,
    /// Rounded down. `None` if the disk lasts for more than a year.
    pub days_until_full: Option<u64>,
}

impl NodeCapacity {
    fn of(node: u32, forecast: &v1::DiskForecast) -> Self {
        let days = days_until_full(forecast).map(|days| days as u64);
        Self {
            node,
            growth_bytes_per_day: forecast.disk_bytes_per_day,
            room_bytes: forecast.room_bytes,
            days_until_full: days.filter(|days| *days <= HORIZON_DAYS),
        }
    }

    /// Says when the disk is full, if that is within `max_days`.
    pub(crate) fn fills_within(&self, max_days: u64) -> Option<String> {
        let Self { node, growth_bytes_per_day, room_bytes, .. } = *self;
        let when = match self.days_until_full.filter(|days| *days <= max_days)? {
            _ if room_bytes == 0 => return Some(format!("Node {node} has no room to grow.")),
            0 => "within a day".to_owned(),
            1 => "in 1 day".to_owned(),
            days => format!("in {days} days"),
        };
        let (growth, room) = (signed_bytes(growth_bytes_per_day), human_bytes(room_bytes));
        Some(format!(
            "The disk of node {node} will be full {when}: {growth} per day, with room for {room}."
        ))
    }
}

fn signed_bytes(bytes: i64) -> String {
    format!("{}{}", if bytes < 0 { '-' } else { '+' }, human_bytes(bytes.unsigned_abs()))
}

impl Capacity {
    pub(crate) fn of(sample: &Sample) -> Self {
        let mut known = Vec::new();
        let mut unknown = std::collections::BTreeMap::<String, Vec<u32>>::new();
        for id in sample.members().filter(|info| info.storage).map(|info| info.id) {
            match forecast_of(sample, id) {
                Ok(forecast) => known.push((id, forecast)),
                Err(reason) => unknown.entry(reason).or_default().push(id),
            }
        }
        let mut nodes: Vec<_> = known.iter().map(|(id, it)| NodeCapacity::of(*id, it)).collect();
        nodes.sort_by_key(|it| (it.days_until_full.unwrap_or(u64::MAX), it.node));
        let longest = known.iter().map(|(_, it)| it).max_by_key(|it| it.history_hours);
        let growth = longest.map(|it| {
            format!(
                "Keys and values: {} on a typical day, and {} in the last {} hours.",
                signed_bytes(it.data_bytes_per_day),
                signed_bytes(it.data_change_bytes),
                it.history_hours
            )
        });
        let first = nodes.first().map(|first| {
            let which = if unknown.is_empty() { "no disk" } else { "no disk with a forecast" };
            let never = || format!("At this rate, {which} will be full within a year.");
            first.fills_within(HORIZON_DAYS).unwrap_or_else(never)
        });
        let reasons =
            unknown.iter().map(|(why, ids)| format!("No forecast for {}: {why}.", name_nodes(ids)));
        let summary = growth.into_iter().chain(first).chain(reasons).collect();
        let mut unknown_nodes: Vec<u32> = unknown.into_values().flatten().collect();
        unknown_nodes.sort_unstable();
        let growth_bytes_per_day = longest.map(|it| it.data_bytes_per_day);
        Self { growth_bytes_per_day, nodes, unknown_nodes, summary }
    }
}

/// A node's forecast, or the reason why it has none.
fn forecast_of(sample: &Sample, id: u32) -> Result<v1::DiskForecast, String> {
    const OLDER: &str = "older release, there or on the node that was asked";
    let Some(node) = sample.measured(id) else {
        let is_older = sample.diagnostics.outdated.contains(&id);
        return Err(if is_older { OLDER } else { "no response" }.to_owned());
    };
    match node.forecast {
        None if node.disk_total_bytes == 0 => Err("the disk's size is unknown".to_owned()),
        None => Err(OLDER.to_owned()),
        Some(forecast) if forecast.missing_hours == 0 => Ok(forecast),
        Some(it) => Err(format!("too little history, for at least another {} h", it.missing_hours)),
    }
}

#[cfg(test)]
mod tests;
