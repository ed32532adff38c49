//! The pure function from a policy and a series of loads to a node count.
//!
//! Each signal needs its total divided by its target, and the highest need counts. With leader zones, CPU use and
//! requests follow the leaders, so each zone must meet those two targets with its own nodes.
//!
//! Invariants:
//! - The count changes only if every reading of a whole window asks for it, and only as far as all of them do.
//! - The windows restart when the count changes, so two changes are at least a window apart.
//! - After a scale-in, every signal is at most at [`SCALE_IN_SHARE`] of its target, unless `max-nodes` forced it.
//! - Traffic that new nodes would not take over causes no scale-out, but still prevents a scale-in.
//!
//! A signal that is not measured prevents a scale-in, but the others can still cause a scale-out.

use std::collections::VecDeque;
use std::time::Duration;

use annulus_text::units::counted;

use super::policy::Policy;

/// The share of its target that a signal may reach after a scale-in.
pub const SCALE_IN_SHARE: f64 = 0.8;
/// Readings that are further apart than the interval plus this do not cover the time between them.
const MAX_DELAY: Duration = Duration::from_secs(60);
/// How long no scale-in follows one that ran short of disk space.
const SCALE_IN_PAUSE: Duration = Duration::from_hours(24);

/// The sums over all storage nodes. A sum is `None` unless every node has reported its part.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Load {
    pub cpu_percent: Option<f64>,
    pub disk_percent: Option<f64>,
    pub requests_per_second: Option<f64>,
    pub connections: Option<f64>,
    /// Whether a repair waits for disk space. The sums do not show this, because a lost node reports nothing.
    pub has_waiting_repair: bool,
    /// Whether new nodes would not lower the CPU use and the requests of the present ones.
    pub is_traffic_stuck: bool,
    /// The number of zones, if each holds a copy of all data. Disks then gain space only from a node in every zone.
    pub full_zones: Option<u32>,
    /// The node count and the load of each zone. Empty without leader zones.
    pub by_zone: Vec<(u32, Load)>,
}

#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// On a clock that never jumps back.
    pub elapsed: Duration,
    /// The minute of the UTC day.
    pub minute: u32,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Decision {
    pub target: u32,
    /// The count that this load needs, which may exceed `max-nodes`.
    pub needed: u32,
    pub reason: String,
}

#[derive(Debug)]
struct Reading {
    at: Duration,
    /// The count at which no signal is above its target.
    needed: u32,
    /// The count below which a scale-in must not go.
    kept: u32,
}

/// The readings of the longest window, oldest first. All were taken with `nodes` nodes.
#[derive(Debug, Default)]
pub struct Scaler {
    nodes: u32,
    readings: VecDeque<Reading>,
    /// No reading before this time asks for a scale-in.
    paused_until: Duration,
}

impl Scaler {
    pub fn restart_windows(&mut self) {
        self.readings.clear();
    }

    /// Call after a drain ran short of disk space. The estimate that allowed it would allow it again.
    pub fn pause_scale_in(&mut self, now: Duration) {
        self.paused_until = now + SCALE_IN_PAUSE;
    }

    pub fn decide(&mut self, policy: &Policy, now: Now, nodes: u32, load: &Load) -> Decision {
        let is_stale = |last: &Reading| now.elapsed > last.at + policy.interval + MAX_DELAY;
        if nodes != self.nodes || self.readings.back().is_some_and(is_stale) {
            self.restart_windows();
        }
        self.nodes = nodes;
        let (mut reading, mut facts) = read(policy, now, nodes, load);
        if now.elapsed < self.paused_until {
            reading.kept = reading.kept.max(nodes);
            facts +=
                ", a drain ran short of disk space (no scale-in for a day, or until a restart)";
        }
        let (unlimited, kept) = (reading.needed, reading.kept);
        let needed = unlimited.min(policy.max_nodes);
        self.readings.push_back(Reading { needed, ..reading });
        let longest = policy.scale_out_window.max(policy.scale_in_window);
        while self.readings.get(1).is_some_and(|next| next.at + longest <= now.elapsed) {
            self.readings.pop_front();
        }

        let window = |span: Duration| {
            let first = self.readings.iter().rposition(|it| it.at + span <= now.elapsed);
            self.readings.range(first.unwrap_or(self.readings.len())..)
        };
        let more = window(policy.scale_out_window).map(|it| it.needed).min();
        let fewer = window(policy.scale_in_window).map(|it| it.kept).max();
        let [out_span, in_span] =
            [policy.scale_out_window, policy.scale_in_window].map(humantime::format_duration);
        let count = |nodes: u32| counted(nodes.into(), "node");
        let (target, verdict) = match (more, fewer) {
            (Some(more), _) if more > nodes => (
                more.min(nodes + policy.scale_out_step),
                format!("at least {more} nodes were needed for {out_span}"),
            ),
            (_, Some(fewer)) if fewer < nodes => (
                fewer.max(nodes.saturating_sub(policy.scale_in_step)),
                format!("{} would have been enough for {in_span}", count(fewer)),
            ),
            _ if needed > nodes => (nodes, format!("{needed} nodes if this lasts for {out_span}")),
            _ if kept < nodes => (nodes, format!("{} if this lasts for {in_span}", count(kept))),
            _ => (nodes, "no change".to_owned()),
        };
        Decision { target, needed: unlimited, reason: format!("{verdict}; {facts}") }
    }
}

/// Returns the counts that one load asks for, and describes the facts behind them.
fn read(policy: &Policy, now: Now, nodes: u32, load: &Load) -> (Reading, String) {
    let scheduled = policy.scheduled_nodes(now.minute);
    let floor = scheduled.unwrap_or(policy.min_nodes);
    let (mut needed, mut kept, mut facts) = (floor, floor, Vec::new());
    // `max-nodes` may overload the nodes, but must not fill their disks.
    for (name, unit, target, total, most_kept) in [
        ("CPU", "%", Some(policy.cpu_percent), load.cpu_percent, policy.max_nodes),
        ("disk", "%", Some(policy.disk_percent), load.disk_percent, u32::MAX),
        ("requests", "/s", policy.requests_per_second, load.requests_per_second, policy.max_nodes),
        ("connections", "", policy.connections, load.connections, policy.max_nodes),
    ] {
        let Some(target) = target else { continue };
        let Some(total) = total else {
            kept = kept.max(nodes);
            facts.push(format!("{name} not measured on every node (no scale-in)"));
            continue;
        };
        let row = load.full_zones.filter(|_| name == "disk").unwrap_or(1);
        let part = |(size, zone): &(u32, Load)| match name {
            "CPU" => Some((*size, zone.cpu_percent?)),
            "requests" => Some((*size, zone.requests_per_second?)),
            _ => None,
        };
        let zones: Vec<(u32, f64)> = load.by_zone.iter().filter_map(part).collect();
        let nodes_at = |share: f64| {
            nodes_for_zones(&zones, f64::from(target) * share).unwrap_or_else(|| {
                ((total / (f64::from(target * row) * share)).ceil() as u32).saturating_mul(row)
            })
        };
        if load.is_traffic_stuck && matches!(name, "CPU" | "requests") {
            needed = needed.max(nodes_at(1.0).min(nodes));
        } else {
            needed = needed.max(nodes_at(1.0));
        }
        kept = kept.max(nodes_at(SCALE_IN_SHARE).min(most_kept));
        let busiest = zones.iter().map(|(size, total)| total / f64::from(*size)).reduce(f64::max);
        let mean = busiest.unwrap_or(total / f64::from(nodes.max(1)));
        let place = if busiest.is_some() { " in the busiest zone" } else { "" };
        facts.push(format!("{name} {mean:.0}{unit}{place} (target {target}{unit})"));
    }
    if load.has_waiting_repair {
        needed = needed.max(nodes + 1);
        kept = kept.max(needed);
        facts.push("a repair waits for disk space".to_owned());
    }
    if needed > policy.max_nodes || nodes > policy.max_nodes {
        let needed = counted(needed.into(), "node");
        facts.push(format!("the load needs {needed} and max-nodes is {}", policy.max_nodes));
    } else if kept == floor {
        let source = if scheduled.is_some() { "the scheduled minimum" } else { "min-nodes" };
        facts.push(format!("{source} is {floor}"));
    }
    (Reading { at: now.elapsed, needed, kept }, facts.join(", "))
}

/// The count at which CPU use and requests would meet their targets if they spread evenly.
pub fn nodes_for_traffic(policy: &Policy, load: &Load) -> u32 {
    let nodes_for = |target: Option<u32>, signal: fn(&Load) -> Option<f64>| {
        let limit = f64::from(target?);
        let without_zones = (signal(load)? / limit).ceil() as u32;
        let zones: Vec<(u32, f64)> =
            load.by_zone.iter().filter_map(|(size, zone)| Some((*size, signal(zone)?))).collect();
        Some(nodes_for_zones(&zones, limit).unwrap_or(without_zones))
    };
    let for_cpu = nodes_for(Some(policy.cpu_percent), |load| load.cpu_percent);
    let for_requests = nodes_for(policy.requests_per_second, |load| load.requests_per_second);
    for_cpu.max(for_requests).unwrap_or(0)
}

/// The count at which each zone, given as its size and total, is at most at `limit` per node. Nodes join the smallest
/// zone and leave the largest, so a zone reaches a size only together with the others. `None` without zones.
fn nodes_for_zones(zones: &[(u32, f64)], limit: f64) -> Option<u32> {
    let count = |&(size, total): &(u32, f64)| {
        let wanted = (total / limit).ceil() as u32;
        let resize = if wanted > size { u32::max } else { u32::min };
        zones.iter().map(|(other, _)| resize(*other, wanted)).fold(0, u32::saturating_add)
    };
    zones.iter().map(count).max()
}

#[cfg(test)]
mod tests;
