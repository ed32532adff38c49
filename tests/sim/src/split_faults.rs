//! Aims faults and backups at splits, which are too short for the planned faults to hit them often.
//!
//! Whenever the manager starts a split, a backup is requested. Three of four splits also get a fault, at a random
//! [`Stage`]. It hits the parent's leader, any of its voters, or the manager's leader. In a run with corruption, that
//! node may also be corrupted.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::Random;
use annulus_simulated::Cut;
use annulus_types::{GroupId, NodeId};
use tokio::time::sleep;

use crate::plan::{Fault, Span, draw_corruption};
use crate::process::Process;
use crate::world::World;
use crate::{faults, idle};

const MANAGER_POLL_INTERVAL: Duration = Duration::from_millis(5);
const STAGE_POLL_INTERVAL: Duration = Duration::from_millis(1);
const SHORT_OUTAGE_MS: Span = Span { min: 50, max: 1_500 };
/// Long enough for a small log to purge the split entry, so that the victim skips it (S5).
const LONG_OUTAGE_MS: Span = Span { min: 3_000, max: 6_000 };

/// The progress of a split, on the node that is furthest ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The manager has stored the split and is sending the command.
    Started,
    /// The parent has given up the shards.
    Applied,
    /// The child has a log.
    Opened,
    /// The child has a leader with a valid lease.
    Elected,
}

/// A running split.
struct Target {
    parent: GroupId,
    command: v1::SplitGroup,
    /// The node of the manager's leader.
    manager: NodeId,
}

/// Runs until the recovery phase begins.
pub(crate) async fn run(world: Arc<World>, random: Random) {
    let mut last_child = None;
    while !world.faults_stopped() {
        sleep(MANAGER_POLL_INTERVAL).await;
        let Some(target) = running_split(&world) else { continue };
        if last_child.replace(target.command.child) == Some(target.command.child) {
            continue;
        }
        world.regrouping.notify_waiters();
        if !world.plan.faults.is_empty() && random.below(4) > 0 {
            strike(&world, &random, &target).await;
        }
    }
}

fn running_split(world: &World) -> Option<Target> {
    let (process, manager) = idle::manager(world)?;
    let state = manager.state().ok()?;
    let splits = &state.growth.as_ref()?.splits;
    let split = splits.iter().find(|split| split.state() == v1::SplitState::Running)?;
    let command = split.command.clone()?;
    Some(Target { parent: GroupId(split.group), command, manager: process.id })
}

/// Waits for a random stage of the split and injects a fault. Gives up if another split starts first.
async fn strike(world: &Arc<World>, random: &Random, target: &Target) {
    let stages = [Stage::Started, Stage::Started, Stage::Applied, Stage::Opened, Stage::Elected];
    let stage = stages[random.below(stages.len() as u64) as usize];
    while !world.processes().iter().any(|process| target.has_reached(stage, process)) {
        let next = running_split(world).filter(|next| next.command.child != target.command.child);
        if world.faults_stopped() || next.is_some() {
            return;
        }
        sleep(STAGE_POLL_INTERVAL).await;
    }
    if random.below(2) == 0 {
        // Up to two round trips, so that the fault also falls between the stages.
        sleep(Duration::from_millis(random.below(4 * world.plan.latency_ms.max))).await;
    }
    if world.faults_stopped() {
        return;
    }
    let node = target.draw_victim(world, random);
    world.trace.line(format_args!("group {}", target.parent), format_args!("split is {stage:?}"));
    world.seen.lock().counts.splits.aimed_faults += 1;
    if !world.plan.corrupts.is_empty() && random.below(2) == 0 {
        faults::start(world, draw_corruption(random, world.plan.corrupts, node));
    }
    faults::start(world, draw_fault(random, stage == Stage::Started, node));
}

impl Target {
    fn has_reached(&self, stage: Stage, process: &Process) -> bool {
        let child = process.group(GroupId(self.command.child));
        match stage {
            Stage::Started => true,
            Stage::Applied => {
                let shards = process.shards_of(self.parent);
                let has = |ids: &[u64]| shards.iter().any(|shard| ids.contains(&shard.0));
                child.is_some() || (has(&self.command.keep) && !has(&self.command.give))
            }
            Stage::Opened => child.is_some(),
            Stage::Elected => child.is_some_and(|child| child.status().lease_valid),
        }
    }

    fn draw_victim(&self, world: &World, random: &Random) -> NodeId {
        let voters = &self.command.replicas;
        let chosen = match random.below(5) {
            0 | 1 => idle::leaders(&world.processes()).get(&self.parent).and_then(|it| it.leader),
            2 | 3 => {
                voters.get(random.below(voters.len() as u64) as usize).map(|it| NodeId(it.node))
            }
            _ => None,
        };
        chosen.unwrap_or(self.manager)
    }
}

/// `is_before_sync` says that the next checkpoint is probably the one for the child's base state.
pub(crate) fn draw_fault(random: &Random, is_before_sync: bool, node: NodeId) -> Fault {
    let down_ms = if random.below(4) == 0 { LONG_OUTAGE_MS } else { SHORT_OUTAGE_MS }.draw(random);
    match random.below(9) {
        0 | 1 => Fault::Kill { node, down_ms },
        2 | 3 if is_before_sync => Fault::CheckpointCut { node, down_ms },
        2..=4 => Fault::PowerCut { node, after_changes: None, down_ms },
        5 => Fault::PowerCut { node, after_changes: Some(random.below(8)), down_ms },
        6 => Fault::Blackout { down_ms: SHORT_OUTAGE_MS.draw(random) },
        7 => Fault::Isolate { node, how: Cut::Hold, for_ms: down_ms },
        _ => Fault::Isolate { node, how: Cut::Reset, for_ms: down_ms },
    }
}
