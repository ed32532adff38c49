//! The phase with tight disks: an event calls for copies that may not fit, while a client keeps writing.
//!
//! The phase starts a new cluster of four to seven nodes with three replicas per group, so it can be replayed alone.
//! The event happens while moves are paused and space is ample. Then each disk shrinks to a size of its own, and moves
//! resume. Once the cluster is at rest, it may get an empty node. Finally every disk gets ample space again.
//!
//! Invariants, besides those of the observer:
//! - With ample space, the manager's plan equals the one that ignores space.
//! - No write fails, and no copy uses a disk's reserve. No event leaves a group with only one intact replica.
//! - At rest, no waiting repair or drain fits on any node, and the manager reports each of them.
//! - A change in free space alone moves nothing in a balanced table.
//! - Waiting copies start within 15 s of gaining space. In the end, each replica is complete and in its proper zone.

mod checks;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::Client as Library;
use annulus_proto::v1;
use annulus_shard_manager::state::{StateExt as _, is_up};
use annulus_types::NodeId;
use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::clients::{find_cluster, key_name};
use crate::invariants::Violation;
use crate::plan::{Growth, MIN_SEGMENT_BYTES, Plan};
use crate::requests::body_of;
use crate::routes::Size;
use crate::trace::Trace;
use crate::world::World;
use crate::{directed, idle, operator, run_on_thread};

const AMPLE_RULE: &str = "ample space changes no plan";
const RESERVE_RULE: &str = "N4 copies leave the reserve";
const PROGRESS_RULE: &str = "a copy that fits does not wait";
const STABILITY_RULE: &str = "free space alone moves nothing";

const VOTERS: u32 = 3;
/// These keys are written once, and make up nearly all of the data.
const LARGE_KEYS: u64 = 128;
const VALUE_BYTES: u64 = 32 << 10;
/// The client keeps overwriting this many further keys.
const SMALL_KEYS: u64 = 16;
const WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// Long enough for a failover.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Even the tightest disk has this much above its reserve, because the log grows between two purges without any copy.
const LOG_GROWTH_BYTES: u64 = 16 * MIN_SEGMENT_BYTES;
const AMPLE_BYTES: u64 = 256 << 20;
/// The time until the manager knows of a change in free space.
const REPORT_DELAY: Duration = Duration::from_secs(1);
const DOWN_AFTER_MS: u64 = 1_000;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    LoseNode,
    LoseZone,
    Drain,
    Join,
    RaiseFactor,
    /// One disk is already below its reserve.
    LowerFactor,
}

impl Event {
    fn of_seed(seed: u64) -> Self {
        match seed % 7 {
            0 | 1 => Self::LoseNode,
            2 => Self::LoseZone,
            3 => Self::Drain,
            4 => Self::Join,
            5 => Self::RaiseFactor,
            _ => Self::LowerFactor,
        }
    }
}

/// Maps a disk's free and total bytes to the total that its node sees. Tests lie here to make the checks fail.
type ReportedSize = fn(u64, u64) -> u64;

#[derive(Debug, Default)]
pub(crate) struct Report {
    seed: u64,
    setting: String,
    /// The groups whose repair or drain waited for space.
    pub(crate) waiting_groups: usize,
    /// The groups that had a replica outside its proper zone.
    misplaced_groups: usize,
    /// Empty if the phase passed.
    pub(crate) violations: Vec<Violation>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, setting, waiting_groups, misplaced_groups, violations } = self;
        let verdict = if violations.is_empty() { "ok" } else { "FAILED" };
        write!(
            f,
            "seed {seed}: {verdict}, {setting}, {waiting_groups} groups waited for space, \
             {misplaced_groups} used another zone"
        )
    }
}

/// Runs the phase on a dedicated thread. Fails if the cluster does not work before its disks shrink.
pub(crate) fn run(seed: u64, prints: bool) -> Result<Report> {
    run_with(seed, Trace::new(prints), |_, total_bytes| total_bytes)
}

fn run_with(seed: u64, trace: Trace, reported_size: ReportedSize) -> Result<Report> {
    run_on_thread(seed, move || async move {
        let event = Event::of_seed(seed);
        let world = World::new(seed, trace, |random| {
            // Three nodes must survive the loss of a zone.
            let min_nodes = if event == Event::LoseZone { 5 } else { 4 };
            let initial_nodes = min_nodes + random.below(u64::from(8 - min_nodes)) as u32;
            let size = Size { voters: VOTERS, initial_nodes, nodes: initial_nodes + 1 };
            let growth = if random.below(2) == 0 { Growth::Off } else { Growth::FromStart };
            let mut drawn = Plan::draw(random, size, growth, Duration::ZERO);
            for machine in &mut drawn.machines {
                machine.keeps_engine = true;
                machine.segment_bytes = MIN_SEGMENT_BYTES;
            }
            Plan {
                latency_ms: drawn.latency_ms,
                machines: drawn.machines,
                zones: if event == Event::LoseZone || random.below(2) == 0 { 3 } else { 0 },
                snapshot_rate: 2 << 20,
                sample_interval: SAMPLE_INTERVAL,
                ..Plan::quiet(size, growth)
            }
        });
        world.trace.line("plan", &world.plan);
        let Plan { size: Size { initial_nodes, .. }, zones, growth, .. } = world.plan;
        let setting =
            format!("{initial_nodes} tight disks, {zones} zones, growth {growth:?}, {event:?}");
        let mut report = Report { seed, setting, ..Report::default() };
        let outcome = Box::pin(simulate(&world, event, reported_size, &mut report)).await;
        report.violations = world.seen.lock().violations.clone();
        world.end().await;
        outcome.map(|()| report)
    })?
}

async fn simulate(
    world: &Arc<World>,
    event: Event,
    reported_size: ReportedSize,
    report: &mut Report,
) -> Result<()> {
    for machine in world.machines() {
        machine.engine.store_on(machine.disk.clone());
    }
    ensure!(Box::pin(world.bootstrap()).await, "the cluster did not start");
    let library = Box::pin(find_cluster(world)).await;
    let phase = Phase { world, library, reported_size, reserves: Mutex::default() };
    Box::pin(phase.prepare()).await?;
    phase.record(STABILITY_RULE, Box::pin(phase.vary_free_space()).await);
    phase.enlarge_disks();
    // The disk that was filled on purpose must not count as full when a node is lost.
    sleep(REPORT_DELAY).await;
    let script = async {
        Box::pin(phase.library.admin().pause_rebalance(true, false)).await?;
        Box::pin(phase.cause(event)).await?;
        phase.record(AMPLE_RULE, Box::pin(checks::plan_ignores_space(world, &phase.library)).await);
        phase.record(PROGRESS_RULE, Box::pin(phase.move_replicas(event, report)).await);
        Ok(())
    };
    let outcome = tokio::select! {
        outcome = Box::pin(script) => outcome,
        failure = Box::pin(phase.keep_writing()) => {
            phase.record(RESERVE_RULE, failure);
            Ok(())
        }
    };
    phase.check_reserves();
    outcome
}

struct Phase<'a> {
    world: &'a Arc<World>,
    library: Library,
    reported_size: ReportedSize,
    /// The reserve of each limited disk that was not filled on purpose.
    reserves: Mutex<BTreeMap<NodeId, u64>>,
}

impl Phase<'_> {
    fn record(&self, rule: &'static str, outcome: Result<()>) {
        if let Err(error) = outcome {
            self.world.violation(Violation::new(rule, format!("{error:#}")));
        }
    }

    async fn prepare(&self) -> Result<()> {
        let change =
            v1::SettingsChange { down_after_ms: Some(DOWN_AFTER_MS), ..Default::default() };
        Box::pin(self.library.admin().change_settings(change, false)).await?;
        let put = |key| self.library.put(key_name(key), body_of(key, VALUE_BYTES)).into_future();
        try_join_all((0..LARGE_KEYS).map(put)).await?;
        directed::settle(self.world).await;
        Box::pin(checks::everything_finishes(self.world)).await
    }

    /// Returns only if a write fails or is lost.
    async fn keep_writing(&self) -> Result<()> {
        let mut versions = BTreeMap::new();
        for number in 0_u64.. {
            let key = key_name(LARGE_KEYS + number % SMALL_KEYS);
            let write = self.library.cas(key.clone(), versions.remove(&key), body_of(number, 0));
            let written = write.deadline(WRITE_TIMEOUT).await.context("a write failed")?;
            versions.insert(key, written.version);
            sleep(WRITE_INTERVAL).await;
        }
        Ok(())
    }

    fn any_node(&self) -> NodeId {
        let nodes = self.world.node_ids();
        nodes[self.world.random.below(nodes.len() as u64) as usize]
    }

    /// Resizes a disk so that `available_bytes` are free above its reserve, which is a quarter of the disk.
    fn resize_disk(&self, node: NodeId, available_bytes: u64) {
        self.check_reserves();
        let disk = &self.world.machine(node).disk;
        let reserve_bytes = (disk.usage().used_bytes + available_bytes) / 3;
        let free_bytes = reserve_bytes + available_bytes;
        disk.set_space(free_bytes, (self.reported_size)(free_bytes, 4 * reserve_bytes));
        self.reserves.lock().insert(node, reserve_bytes);
        self.world.trace.line(
            format_args!("node {node}"),
            format_args!("{available_bytes} bytes available above a reserve of {reserve_bytes}"),
        );
    }

    fn enlarge_disks(&self) {
        for node in self.world.node_ids() {
            self.resize_disk(node, AMPLE_BYTES);
        }
    }

    /// Leaves half of the disks no space for a typical copy, and the others space for up to a few.
    fn shrink_disks(&self) {
        let random = &self.world.random;
        let group_bytes = LARGE_KEYS * VALUE_BYTES / u64::from(self.world.plan.size.initial_nodes);
        for node in self.world.node_ids() {
            let max_bytes = if random.below(2) == 0 { group_bytes } else { 8 * group_bytes };
            self.resize_disk(node, LOG_GROWTH_BYTES + random.below(max_bytes));
        }
    }

    /// Lets another program use a third of one disk's reserve.
    fn fill_any_disk(&self) {
        let node = self.any_node();
        let reserve_bytes = self.reserves.lock().remove(&node).expect("the disk is limited");
        self.world.machine(node).disk.set_space(reserve_bytes * 2 / 3, 4 * reserve_bytes);
        self.world.trace.line(format_args!("node {node}"), "the disk is below its reserve");
    }

    /// Checks that no disk has been below its reserve since it was resized, however briefly.
    fn check_reserves(&self) {
        for (node, reserve_bytes) in self.reserves.lock().iter() {
            let free_bytes = self.world.machine(*node).disk.usage().min_free_bytes;
            if free_bytes < *reserve_bytes {
                let detail = format!(
                    "node {node} had {free_bytes} bytes free, but reserves {reserve_bytes}"
                );
                self.world.violation(Violation::new(RESERVE_RULE, detail));
            }
        }
    }

    async fn vary_free_space(&self) -> Result<()> {
        let before = manager_state(self.world)?;
        for has_full_disk in [false, true] {
            self.shrink_disks();
            if has_full_disk {
                self.fill_any_disk();
            }
            sleep(REPORT_DELAY).await;
            let plan = Box::pin(self.library.admin().plan_rebalance()).await?;
            ensure!(plan.steps.is_empty() && plan.shortages.is_empty(), "the plan is {plan:?}");
        }
        let after = manager_state(self.world)?;
        ensure!(after.moves == before.moves, "the manager started {:?}", after.moves.last());
        ensure!(after.shards == before.shards, "a group was split or merged");
        Ok(())
    }

    /// Causes the event, and waits until the manager would act on it.
    async fn cause(&self, event: Event) -> Result<()> {
        let world = self.world;
        let node = self.any_node();
        world.trace.line("operator", format_args!("{event:?}"));
        match event {
            Event::LoseNode => directed::lose(world, &[node.0]),
            Event::LoseZone => {
                for other in world.node_ids() {
                    if world.plan.zone_of(other) == world.plan.zone_of(node) {
                        directed::lose(world, &[other.0]);
                    }
                }
            }
            Event::Drain => operator::drain(world, node).await,
            Event::Join => self.add_node().await,
            Event::RaiseFactor | Event::LowerFactor => {
                let factor = if event == Event::RaiseFactor { VOTERS + 1 } else { VOTERS - 1 };
                let change = v1::PlacementChange { replication: Some(factor), leader_zones: None };
                Box::pin(self.library.admin().change_placement(change, false)).await?;
            }
        }
        let is_known = || {
            let Ok(state) = manager_state(world) else { return false };
            world.machines().iter().all(|machine| {
                state.node(machine.plan.node.0).is_some_and(is_up) == machine.is_in_service()
            })
        };
        ensure!(world.wait_until(directed::TIMEOUT, is_known).await, "the event went unnoticed");
        sleep(Duration::from_millis(DOWN_AFTER_MS) + REPORT_DELAY / 2).await;
        Ok(())
    }

    async fn add_node(&self) {
        let node = NodeId(self.world.plan.size.nodes);
        self.resize_disk(node, AMPLE_BYTES);
        operator::join(self.world, node).await;
    }

    /// Lets the moves run on tight disks, and then adds space until all have finished.
    async fn move_replicas(&self, event: Event, report: &mut Report) -> Result<()> {
        let world = self.world;
        self.shrink_disks();
        if event == Event::LowerFactor {
            self.fill_any_disk();
        }
        sleep(REPORT_DELAY).await;
        Box::pin(self.library.admin().pause_rebalance(false, false)).await?;
        let state = checks::at_rest(world, |state, status| {
            checks::nothing_fits(world, state, status, &self.reserves.lock())
        });
        let state = Box::pin(state).await.context("on tight disks")?;
        report.waiting_groups = checks::waiting_groups(&state).len();
        report.misplaced_groups = checks::misplaced_groups(&state).len();

        if report.waiting_groups > 0 && world.random.below(2) == 0 {
            self.add_node().await;
            checks::copying_starts(world).await?;
            let repaired = checks::at_rest(world, |state, _| checks::nothing_waits(state));
            Box::pin(repaired).await.context("with an empty node")?;
        }
        self.enlarge_disks();
        checks::copying_starts(world).await?;
        Box::pin(checks::everything_finishes(world)).await.context("with ample space")
    }
}

fn manager_state(world: &World) -> Result<Arc<v1::ManagerState>> {
    let (_, manager) = idle::manager(world).context("the manager has no leader")?;
    Ok(manager.state()?)
}
