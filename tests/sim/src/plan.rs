//! The plan that a seed determines before the run starts: sizes, latencies, operator steps and the fault schedule.
//!
//! A plan is a pure function of the seed, the replication factor and the run's duration. All other choices are made
//! during the run, by generators derived from the same seed.

use std::fmt;
use std::time::Duration;

use annulus_runtime::Random;
use annulus_simulated::Cut;
use annulus_types::{GroupId, NodeId};

use crate::Bug;
use crate::routes::Size;

/// An inclusive range to draw random numbers from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) min: u64,
    pub(crate) max: u64,
}

impl Span {
    pub(crate) fn draw(self, random: &Random) -> u64 {
        self.min + random.below(self.max.saturating_sub(self.min) + 1)
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..{}", self.min, self.max)
    }
}

/// Whether the manager splits groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Growth {
    /// The cluster keeps one group per initial node.
    Off,
    /// The cluster starts with fixed groups, and the operator turns growth on after the first join.
    OptIn,
    /// The cluster is created without a number of lanes.
    FromStart,
}

/// Returns the kind of cluster that a seed runs. Five consecutive seeds cover every kind.
pub(crate) fn cluster_of(seed: u64, voters: u32) -> (Size, Growth) {
    let (growth, starts_alone) = match seed % 5 {
        0 => (Growth::Off, false),
        1 => (Growth::FromStart, false),
        2 => (Growth::OptIn, false),
        3 => (Growth::FromStart, true),
        _ => (Growth::FromStart, seed % 2 == 1),
    };
    // Larger groups would need too many joins and nodes for one run.
    let is_small = voters == Size::DEFAULT.voters;
    let initial_nodes = if is_small && starts_alone { 1 } else { voters };
    let has_fifth_node = is_small && growth != Growth::Off && seed / 5 % 3 == 2;
    (Size { voters, initial_nodes, nodes: voters + 1 + u32::from(has_fifth_node) }, growth)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MachinePlan {
    pub(crate) node: NodeId,
    /// Clock speed in thousandths of the normal rate. The safety rules tolerate a ratio of 4/3 between two clocks.
    pub(crate) clock_per_mille: u64,
    /// Duration of one log write and sync.
    pub(crate) sync_ms: Span,
    pub(crate) segment_bytes: u64,
    /// Whether the engine survives restarts, which lets the node purge its log.
    pub(crate) keeps_engine: bool,
    pub(crate) bug: Option<Bug>,
}

impl MachinePlan {
    /// The log's disk budget. Four segments are the minimum that a node allows.
    pub(crate) fn log_budget(self) -> u64 {
        4 * self.segment_bytes
    }
}

/// The part of a node's stored data that is corrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The engine's rows of one shard, or of two neighbours.
    Data,
    /// The engine's shard records, group states and node metadata.
    Records,
    Log,
    /// The engine's state row of one group, which costs exactly that replica.
    Replica(GroupId),
    /// The whole engine, which is empty at the next start.
    Engine,
}

/// An injected fault. The cluster must recover from each without an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Kills the process. The machine stays up.
    Kill { node: NodeId, down_ms: u64 },
    /// Cuts the power, so unsynced data may be lost. With `after_changes`, the power fails after that many more disk
    /// operations.
    PowerCut { node: NodeId, after_changes: Option<u64>, down_ms: u64 },
    /// Cuts the power during the engine's next sync, such as the one between a split and the start of the child.
    CheckpointCut { node: NodeId, down_ms: u64 },
    /// Cuts the power of all machines at once.
    Blackout { down_ms: u64 },
    /// Fails the next log sync. The node must stop on its own.
    SyncFailure { node: NodeId, down_ms: u64 },
    /// Blocks the path between two nodes, in one direction or both.
    Cut { from: NodeId, to: NodeId, both: bool, how: Cut, for_ms: u64 },
    /// Blocks all paths between a node and the other nodes.
    Isolate { node: NodeId, how: Cut, for_ms: u64 },
    /// Holds all messages of a node, including those of clients, and stalls its log.
    Pause { node: NodeId, for_ms: u64 },
    /// Increases network latency.
    SlowNetwork { latency_ms: Span, for_ms: u64 },
    /// Delays the messages between a node and another node or, without `peer`, the clients. Each direction has its own
    /// delay.
    SlowLink { node: NodeId, peer: Option<NodeId>, out_ms: u64, in_ms: u64, for_ms: u64 },
    /// Increases the log latency of one node.
    SlowDisk { node: NodeId, by_ms: u64, for_ms: u64 },
    /// Transfers a group's leadership and delays all messages from the target (R1 e). `group_percent` is a position
    /// in the list of the data groups at that time, followed by the manager group.
    StalledTransfer { group_percent: usize, to: NodeId, for_ms: u64 },
    /// Corrupts a running node, preferably this one. After `exit_ms`, a compaction meets the hole and fails the engine,
    /// or a power cut makes the node read its log again.
    Corrupt { node: NodeId, part: Part, exit_ms: Option<u64> },
    /// Lets another program fill the disk of one node or, without `node`, of all nodes.
    FullDisk { node: Option<NodeId>, free_bytes: u64, for_ms: u64 },
    /// Sets a node's wall clock, until its next start, to this distance from the correct time.
    WallJump { node: NodeId, offset_ms: i64 },
    /// Slows down every log by `sync_ms`, and floods the cluster with writes.
    Overload { sync_ms: u64, for_ms: u64 },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = |how: Cut| match how {
            Cut::Hold => "held",
            Cut::Reset => "reset",
        };
        match *self {
            Self::Kill { node, down_ms } => write!(f, "kill of node {node} for {down_ms} ms"),
            Self::PowerCut { node, after_changes: None, down_ms } => {
                write!(f, "power cut at node {node} for {down_ms} ms")
            }
            Self::PowerCut { node, after_changes: Some(count), down_ms } => {
                write!(f, "power cut at node {node} after {count} disk operations for {down_ms} ms")
            }
            Self::CheckpointCut { node, down_ms } => {
                write!(f, "power cut at node {node} during a checkpoint for {down_ms} ms")
            }
            Self::Blackout { down_ms } => write!(f, "power cut at every node for {down_ms} ms"),
            Self::SyncFailure { node, down_ms } => {
                write!(f, "failing sync at node {node}, down for {down_ms} ms")
            }
            Self::Cut { from, to, both, how, for_ms } => {
                let (arrow, how) = (if both { "<->" } else { "->" }, word(how));
                write!(f, "path {from} {arrow} {to} {how} for {for_ms} ms")
            }
            Self::Isolate { node, how, for_ms } => {
                write!(f, "paths of node {node} {} for {for_ms} ms", word(how))
            }
            Self::Pause { node, for_ms } => write!(f, "pause of node {node} for {for_ms} ms"),
            Self::SlowNetwork { latency_ms, for_ms } => {
                write!(f, "messages take {latency_ms} ms for {for_ms} ms")
            }
            Self::SlowLink { node, peer, out_ms, in_ms, for_ms } => {
                let peer = peer.map_or("clients".to_owned(), |peer| peer.to_string());
                write!(
                    f,
                    "path {node} -> {peer} delayed by {out_ms} ms, and back by {in_ms} ms, for {for_ms} ms"
                )
            }
            Self::StalledTransfer { group_percent, to, for_ms } => {
                write!(
                    f,
                    "transfer of the group at {group_percent} % to node {to} stalled for {for_ms} ms"
                )
            }
            Self::Corrupt { node, part, exit_ms } => {
                write!(f, "corruption of {part:?} at node {node}, exit after {exit_ms:?} ms")
            }
            Self::FullDisk { node, free_bytes, for_ms } => {
                let node = node.map_or("every node".to_owned(), |node| format!("node {node}"));
                write!(f, "{free_bytes} bytes free at {node} for {for_ms} ms")
            }
            Self::WallJump { node, offset_ms } => {
                write!(f, "wall clock of node {node} off by {offset_ms} ms")
            }
            Self::SlowDisk { node, by_ms, for_ms } => {
                write!(f, "log of node {node} slower by {by_ms} ms for {for_ms} ms")
            }
            Self::Overload { sync_ms, for_ms } => {
                write!(f, "overload with logs slower by {sync_ms} ms for {for_ms} ms")
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Adds a node to the cluster.
    Join { node: NodeId },
    /// Lets the manager split groups, and sets the plan's `merge_after` and the settings for skew.
    EnableGrowth,
    /// Moves all replicas off a node.
    Drain { node: NodeId },
    /// Wipes a node's data directory and restarts the node under the same id.
    Wipe { node: NodeId, down_ms: u64 },
    /// Replaces the manager with a new one. With `rivals`, two nodes try this at once, and one must win.
    Replace { rivals: bool },
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Join { node } => write!(f, "node {node} joins"),
            Self::EnableGrowth => f.write_str("growth is turned on"),
            Self::Drain { node } => write!(f, "node {node} is drained"),
            Self::Wipe { node, down_ms } => {
                write!(f, "node {node} is wiped, down for {down_ms} ms")
            }
            Self::Replace { rivals: false } => f.write_str("a new manager takes over"),
            Self::Replace { rivals: true } => f.write_str("one of two new managers takes over"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) size: Size,
    pub(crate) growth: Growth,
    /// Replaces the default, which is too long for any run.
    pub(crate) merge_after: Option<Duration>,
    /// How many groups are split off before the clients start, so that the manager has something to merge.
    pub(crate) spare_groups: u32,
    /// Whether some tags are large or hot, and the manager balances them at once.
    pub(crate) is_skewed: bool,
    pub(crate) shards: u32,
    pub(crate) latency_ms: Span,
    /// The settings of each machine, in node id order.
    pub(crate) machines: Vec<MachinePlan>,
    pub(crate) clients: u64,
    pub(crate) keys: u64,
    /// Size of most values. A few use [`LARGE_BYTES`] instead.
    pub(crate) value_bytes: Span,
    /// Delay between a reply and the client's next operation.
    pub(crate) think_ms: Span,
    /// Operator steps, sorted by their start time in milliseconds since the clients started.
    pub(crate) steps: Vec<(u64, Step)>,
    /// Faults, sorted by their start time in milliseconds since the clients started.
    pub(crate) faults: Vec<(u64, Fault)>,
    /// The parts that faults corrupt. If there are any, no node is wiped, which could cost a group a second voter.
    pub(crate) corrupts: &'static [Part],
    /// Whether the cluster upgrades to the newest state machine version once all nodes are up (W8).
    pub(crate) upgrades_version: bool,
    /// Whether the even and the odd clients of each workload send their calls to an endpoint, which forwards them.
    pub(crate) forwards: [bool; 2],
    pub(crate) captures_traffic: bool,
    /// The interval at which the observer checks the invariants.
    pub(crate) sample_interval: Duration,
    /// Whether nodes ping and poll as often as in production. The time to detect a broken link depends on that.
    pub(crate) has_default_timing: bool,
    /// Whether leaders stay on nodes with broken links, to show that a check can fail.
    pub(crate) ignores_broken_links: bool,
    /// The number of zones, to which the nodes are assigned in turn. With 0, nodes have no zone.
    pub(crate) zones: u32,
    /// The snapshot rate limit in bytes per second.
    pub(crate) snapshot_rate: u64,
}

/// Size of large values, which exceed one chunk of a message between nodes, or a small log segment.
pub(crate) const LARGE_BYTES: Span = Span { min: 50_000, max: 90_000 };
/// One value in this many is large.
pub(crate) const LARGE_ODDS: u64 = 30;

pub(crate) const MERGE_AFTER: Duration = Duration::from_millis(500);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// Low, so that even small snapshots are throttled.
const SNAPSHOT_RATE: u64 = 64 << 10;
const CLIENTS: u64 = 3;
const KEYS: u64 = 20;
pub(crate) const MIN_SEGMENT_BYTES: u64 = 64 << 10;
/// The size of a disk that fills up. A node reserves a quarter of it.
pub(crate) const SMALL_DISK_BYTES: u64 = 256 << 20;
/// The free space of such a disk: none, a few log batches, and one amount for each of the node's limits (N4).
const FREE_BYTES: [u64; 5] = [0, 100 << 10, 8 << 20, 32 << 20, 100 << 20];

impl Plan {
    pub(crate) fn draw(random: &Random, size: Size, growth: Growth, active: Duration) -> Self {
        let shards = if random.below(2) == 0 { 8 } else { 16 };
        let min = 1 + random.below(4);
        let latency_ms = Span { min, max: min + random.below(16) };
        let mut machines: Vec<_> =
            size.machine_ids().map(|node| draw_machine(node, random)).collect();
        let value_bytes = Span { min: 12, max: 12 + random.below(1000) };
        let think_ms = Span { min: 5, max: 30 + random.below(60) };
        let active_ms = u64::try_from(active.as_millis()).unwrap_or(u64::MAX);
        let corrupts: &[Part] = match random.below(6) {
            0 | 1 => &[Part::Data],
            2 => &[Part::Log, Part::Records],
            _ => &[],
        };
        let mut steps = draw_steps(random, size, growth, active_ms);
        steps.retain(|(_, step)| corrupts.is_empty() || !matches!(step, Step::Wipe { .. }));
        let faults = draw_faults(random, size, corrupts, active_ms);
        let (clients, keys) = (CLIENTS, KEYS);
        // Only a cluster that starts at the newest version has growth from the start.
        let upgrades_version = random.below(2) == 0 && growth != Growth::FromStart;
        if growth != Growth::Off {
            // With small logs everywhere, a replica that misses a split soon needs a snapshot.
            let has_small_logs = random.below(2) == 0;
            for machine in &mut machines {
                // Splits need an engine with checkpoints.
                machine.keeps_engine = true;
                if has_small_logs {
                    machine.segment_bytes = MIN_SEGMENT_BYTES;
                }
            }
        }
        let even_forwards = random.below(2) == 0;
        Self {
            size,
            growth,
            merge_after: None,
            spare_groups: 0,
            is_skewed: false,
            shards,
            latency_ms,
            machines,
            clients,
            keys,
            value_bytes,
            think_ms,
            steps,
            faults,
            corrupts,
            upgrades_version,
            forwards: [even_forwards, !even_forwards],
            captures_traffic: false,
            sample_interval: SAMPLE_INTERVAL,
            has_default_timing: false,
            ignores_broken_links: false,
            zones: 0,
            snapshot_rate: SNAPSHOT_RATE,
        }
    }

    pub(crate) fn zone_of(&self, node: NodeId) -> String {
        node.0.checked_rem(self.zones).map(|zone| format!("zone-{zone}")).unwrap_or_default()
    }

    /// A plan without faults, steps or clients, in which every message and sync takes one millisecond.
    pub(crate) fn quiet(size: Size, growth: Growth) -> Self {
        let one = Span { min: 1, max: 1 };
        let machine = |node| MachinePlan {
            node,
            clock_per_mille: 1000,
            sync_ms: one,
            segment_bytes: 1 << 20,
            keeps_engine: growth != Growth::Off,
            bug: None,
        };
        Self {
            size,
            growth,
            merge_after: None,
            spare_groups: 0,
            is_skewed: false,
            shards: 8,
            latency_ms: one,
            machines: size.machine_ids().map(machine).collect(),
            clients: 0,
            keys: 0,
            value_bytes: one,
            think_ms: one,
            steps: Vec::new(),
            faults: Vec::new(),
            corrupts: &[],
            upgrades_version: false,
            forwards: [false; 2],
            captures_traffic: false,
            sample_interval: SAMPLE_INTERVAL,
            has_default_timing: false,
            ignores_broken_links: false,
            zones: 0,
            snapshot_rate: SNAPSHOT_RATE,
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shards, latency_ms, machines, clients, keys, value_bytes, think_ms, .. } = self;
        write!(
            f,
            "{shards} shards, messages {latency_ms} ms, {clients} clients on {keys} keys, values \
             {value_bytes} bytes, think {think_ms} ms, {} faults",
            self.faults.len()
        )?;
        write!(f, "; {} initial nodes, growth {:?}", self.size.initial_nodes, self.growth)?;
        write!(f, "; even and odd clients forward: {:?}", self.forwards)?;
        if let Some(time) = self.merge_after {
            write!(f, "; {} spare groups, merges after {time:?}", self.spare_groups)?;
        }
        if self.is_skewed {
            f.write_str("; skewed sizes and loads")?;
        }
        if self.upgrades_version {
            f.write_str("; upgrades to the newest state machine version")?;
        }
        for (at_ms, step) in &self.steps {
            write!(f, "; after {at_ms} ms {step}")?;
        }
        for machine in machines {
            let MachinePlan { node, clock_per_mille, sync_ms, segment_bytes, keeps_engine, .. } =
                machine;
            let engine = if *keeps_engine { "kept" } else { "lost at each start" };
            write!(
                f,
                "; node {node}: clock {clock_per_mille} per mille, sync {sync_ms} ms, segments \
                 {segment_bytes} bytes, engine {engine}"
            )?;
        }
        Ok(())
    }
}

fn draw_machine(node: NodeId, random: &Random) -> MachinePlan {
    let clock_per_mille = Span { min: 900, max: 1100 }.draw(random);
    let min = 1 + random.below(4);
    let sync_ms = Span { min, max: min + random.below(8) };
    let segment_bytes = MIN_SEGMENT_BYTES << random.below(4);
    let keeps_engine = random.below(4) > 0;
    MachinePlan { node, clock_per_mille, sync_ms, segment_bytes, keeps_engine, bug: None }
}

/// Draws the operator's steps in a fixed order, a few seconds apart, so that each may overlap the moves of the previous
/// one. Omits steps that do not fit into a short run.
fn draw_steps(random: &Random, size: Size, growth: Growth, active_ms: u64) -> Vec<(u64, Step)> {
    let nodes = u64::from(size.nodes);
    let nth = |index: u64| NodeId(u32::try_from(index % nodes).unwrap_or(0) + 1);
    let drained = random.below(u64::from(size.voters));
    // Do not wipe the drained node, which would have no data to lose.
    let wiped = nth(drained + 1 + random.below(nodes - 1));
    let down_ms = Span { min: 200, max: 4000 }.draw(random);
    let join = |(node, turn): (u32, u64)| {
        (2_000 * turn + 300 + random.below(700), Step::Join { node: NodeId(node) })
    };
    let mut steps: Vec<_> = (size.initial_nodes + 1..=size.nodes).zip(0..).map(join).collect();
    if growth == Growth::OptIn {
        steps.insert(1, (1_200, Step::EnableGrowth));
    }
    // A drain may make pending splits unnecessary, so a growing cluster gets more time before it.
    let drain_ms = if growth == Growth::Off { 6_000 } else { 9_000 };
    steps.extend([
        (drain_ms + random.below(2_000), Step::Drain { node: nth(drained) }),
        (12_000 + random.below(2_000), Step::Wipe { node: wiped, down_ms }),
        (18_000 + random.below(2_000), Step::Replace { rivals: random.below(3) == 0 }),
    ]);
    steps.retain(|(at_ms, _)| at_ms + 200 < active_ms);
    steps
}

fn draw_faults(
    random: &Random,
    size: Size,
    corrupts: &[Part],
    active_ms: u64,
) -> Vec<(u64, Fault)> {
    let mut faults = Vec::new();
    let mut at_ms = 200 + random.below(600);
    // Leave time for the last fault to have an effect.
    while at_ms + 200 < active_ms {
        faults.push((at_ms, draw_fault(random, size)));
        at_ms += 100 + random.below(2400);
    }
    let any_node = || NodeId(1 + random.below(size.nodes.into()) as u32);
    for _ in 0..active_ms / 3_000 {
        // From a fraction of a second to 35 years, in either direction.
        let distance_ms = random.below(1_024 << random.below(31)) as i64;
        let offset_ms = if random.below(2) == 0 { distance_ms } else { -distance_ms };
        faults.push((random.below(active_ms), Fault::WallJump { node: any_node(), offset_ms }));
    }
    // Corruption comes early, so that it heals under faults.
    for _ in 0..if corrupts.is_empty() { 0 } else { 1 + active_ms / 8_000 } {
        faults
            .push((random.below(active_ms / 2 + 1), draw_corruption(random, corrupts, any_node())));
    }
    faults.sort_by_key(|(at_ms, _)| *at_ms);
    faults
}

pub(crate) fn draw_corruption(random: &Random, parts: &[Part], node: NodeId) -> Fault {
    let part = parts[random.below(parts.len() as u64) as usize];
    Fault::Corrupt { node, part, exit_ms: (random.below(2) == 0).then(|| random.below(3_000)) }
}

fn draw_fault(random: &Random, size: Size) -> Fault {
    let nodes = u64::from(size.nodes);
    let nth = |index: u64| NodeId(u32::try_from(index % nodes).unwrap_or(0) + 1);
    let index = random.below(nodes);
    let (node, other) = (nth(index), nth(index + 1 + random.below(nodes - 1)));
    let how = if random.below(2) == 0 { Cut::Hold } else { Cut::Reset };
    let down_ms = Span { min: 50, max: 2500 }.draw(random);
    let for_ms = Span { min: 100, max: 2500 }.draw(random);
    // Stall more leadership transfers in larger groups, which can elect a leader without two of their voters.
    let transfers = 2 * u64::from(size.voters.saturating_sub(2));
    match random.below(24 + transfers) {
        0..=2 => Fault::Kill { node, down_ms },
        3 | 4 => Fault::PowerCut { node, after_changes: None, down_ms },
        5 | 6 => Fault::PowerCut { node, after_changes: Some(random.below(8)), down_ms },
        7 => Fault::Blackout { down_ms },
        8 => Fault::SyncFailure { node, down_ms },
        9 | 10 => Fault::Cut { from: node, to: other, both: true, how, for_ms },
        11 => Fault::Cut { from: node, to: other, both: false, how, for_ms },
        12 | 13 => Fault::Isolate { node, how, for_ms },
        14 => {
            let min = 5 + random.below(20);
            let latency_ms = Span { min, max: min + random.below(100) };
            Fault::SlowNetwork { latency_ms, for_ms }
        }
        15 => Fault::SlowDisk { node, by_ms: 10 + random.below(300), for_ms },
        16..=18 => {
            let long_ms = Span { min: 200, max: 2500 }.draw(random);
            let short_ms = random.below(2) * random.below(long_ms);
            let (out_ms, in_ms) =
                if random.below(2) == 0 { (long_ms, short_ms) } else { (short_ms, long_ms) };
            let peer = (random.below(3) > 0).then_some(other);
            Fault::SlowLink { node, peer, out_ms, in_ms, for_ms: long_ms + for_ms }
        }
        19 | 20 => Fault::Pause { node, for_ms },
        21..=23 => {
            let free_bytes = FREE_BYTES[random.below(FREE_BYTES.len() as u64) as usize];
            Fault::FullDisk { node: (random.below(3) > 0).then_some(node), free_bytes, for_ms }
        }
        _ => {
            let group_percent = usize::try_from(random.below(100)).unwrap_or(0);
            Fault::StalledTransfer { group_percent, to: node, for_ms }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan_for(seed: u64, seconds: u64) -> Plan {
        let (size, growth) = cluster_of(seed, 3);
        Plan::draw(&Random::seeded(seed), size, growth, Duration::from_secs(seconds))
    }

    fn plan(seed: u64) -> Plan {
        plan_for(seed, 24)
    }

    #[test]
    fn plan_is_determined_by_the_seed() {
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7), plan(12));
    }

    #[test]
    fn operator_steps_are_ordered_and_never_wipe_the_drained_node() {
        for seed in 0..100 {
            let Plan { steps, size, corrupts, .. } = plan(seed);
            assert!(steps.windows(2).all(|pair| pair[0].0 < pair[1].0));
            match steps[..] {
                [.., (_, Step::Drain { node }), (_, Step::Wipe { node: wiped, .. }), _] => {
                    assert!(node != wiped && corrupts.is_empty());
                }
                [.., (_, Step::Drain { .. }), _] => assert!(!corrupts.is_empty()),
                _ => panic!("{steps:?}"),
            }
            let joins = steps.iter().filter(|(_, step)| matches!(step, Step::Join { .. }));
            assert_eq!(joins.count(), (size.nodes - size.initial_nodes) as usize);
            let short = plan_for(seed, 2).steps;
            assert!((1..=2).contains(&short.len()) && steps.starts_with(&short), "{short:?}");
        }
    }

    #[test]
    fn plans_contain_every_kind_of_fault_and_name_only_valid_nodes() {
        let mut kinds = std::collections::BTreeSet::new();
        for seed in 0..100 {
            let Plan { faults, size, .. } = plan(seed);
            assert!(faults.is_sorted_by_key(|(at_ms, _)| at_ms));
            for (at_ms, fault) in faults {
                assert!(at_ms < 24_000);
                let kind = match fault {
                    Fault::Kill { .. } => 0,
                    Fault::PowerCut { after_changes: None, .. } => 1,
                    Fault::PowerCut { after_changes: Some(_), .. } => 2,
                    Fault::Blackout { .. } => 3,
                    Fault::SyncFailure { .. } => 4,
                    Fault::Cut { from, to, both, .. } => {
                        assert!(from != to && size.machine_ids().any(|node| node == to));
                        if both { 5 } else { 6 }
                    }
                    Fault::Isolate { .. } => 7,
                    Fault::SlowNetwork { .. } => 8,
                    Fault::SlowDisk { .. } => 9,
                    Fault::StalledTransfer { .. } => 10,
                    Fault::SlowLink { peer: Some(_), .. } => 11,
                    Fault::SlowLink { peer: None, .. } => 12,
                    Fault::Pause { .. } => 13,
                    Fault::FullDisk { .. } => 14,
                    Fault::WallJump { .. } => 15,
                    Fault::Corrupt { part: Part::Data, .. } => 16,
                    Fault::Corrupt { part: Part::Records, .. } => 17,
                    Fault::Corrupt { .. } => 18,
                    Fault::CheckpointCut { .. } => panic!("this fault is only aimed"),
                    Fault::Overload { .. } => panic!("this fault is only added on request"),
                };
                kinds.insert(kind);
            }
        }
        assert_eq!(kinds.len(), 19);
    }
}
