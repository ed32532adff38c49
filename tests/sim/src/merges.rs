//! Brings merges about, tracks their stages, and aims faults and backups at them.
//!
//! The manager merges only in a quiet cluster, which a run rarely has between its first join and the end of its faults.
//! A growing cluster therefore starts with *spare* groups, and gets some time to merge them before the operator's
//! first step. More merges follow the drain.
//!
//! Whenever the manager starts a merge, a backup is requested. Three of four merges also get a fault, at a random
//! [`Stage`]. In a run with corruption, a node may also lose a source or its engine.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_raft::MemberView;
use annulus_runtime::Random;
use annulus_shard_manager::policy::growth;
use annulus_shard_manager::policy::planner_adapter::WeightSource;
use annulus_shard_manager::state::StateExt as _;
use annulus_types::ids::allocated_id;
use annulus_types::{GroupId, NodeId};
use anyhow::Context as _;
use tokio::time::{sleep, timeout};

use crate::invariants::Violation;
use crate::invariants::merges::BASE_INDEX;
use crate::plan::{Fault, Growth, MERGE_AFTER, Part, Plan, Step};
use crate::process::Process;
use crate::world::World;
use crate::{faults, idle, split_faults};

/// A run with a shorter fault phase has no merges.
const MIN_ACTIVE: Duration = Duration::from_secs(12);
/// The time in which the spare groups merge.
const LEAD_TIME: Duration = Duration::from_secs(5);
/// When merging is turned on, after the clients have started.
const START_MS: u64 = 500;
/// The ids of spare groups start here, which the manager's counter never reaches.
const FIRST_SPARE_ID: u32 = 1_000_000;
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const MANAGER_POLL_INTERVAL: Duration = Duration::from_millis(5);
pub(crate) const STAGE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How much longer than `active` the fault phase lasts, for the merges of spare groups.
pub(crate) fn lead_time(growth: Growth, active: Duration) -> Duration {
    if growth == Growth::FromStart && active >= MIN_ACTIVE { LEAD_TIME } else { Duration::ZERO }
}

/// Turns merging on in a plan that was drawn for `active` and its [`lead_time`].
pub(crate) fn add_to(plan: &mut Plan, active: Duration) {
    // With merges, only one node can be corrupted, so these runs go without.
    let corrupts_several = plan.growth == Growth::OptIn && plan.corrupts == [Part::Data];
    if plan.growth != Growth::Off && active >= MIN_ACTIVE && !corrupts_several {
        plan.merge_after = Some(MERGE_AFTER);
    }
    let lead_ms = lead_time(plan.growth, active).as_millis() as u64;
    if lead_ms > 0 {
        plan.steps.iter_mut().for_each(|(at_ms, _)| *at_ms += lead_ms);
        plan.steps.insert(0, (START_MS, Step::EnableGrowth));
        plan.spare_groups = 2;
        // From five nodes on, the manager halves every group first, which would leave no shard to spare.
        if plan.size.initial_nodes >= 5 {
            plan.shards = plan.shards.max(16);
        }
    }
}

/// Splits the plan's spare groups off the largest ones. Records a violation and returns false if that fails.
pub(crate) async fn split_spare_groups(world: &World) -> bool {
    for number in 0..world.plan.spare_groups {
        let splitting = async {
            while let Err(error) = Box::pin(split_largest(world, number)).await {
                world.trace.line("world", format_args!("has no spare group yet: {error:#}"));
                sleep(RETRY_DELAY).await;
            }
        };
        if timeout(SETUP_TIMEOUT, splitting).await.is_err() {
            world.violation(Violation::new("liveness", "a spare group was not split off"));
            return false;
        }
    }
    true
}

/// Halves a group without the manager, which has no reason to. It learns of the child from reports (S9).
async fn split_largest(world: &World, number: u32) -> anyhow::Result<()> {
    if let Some(detail) = idle::pending_work(world) {
        anyhow::bail!(detail);
    }
    let state = idle::manager(world).context("the manager has no leader")?.1.state()?;
    let is_halving = world.plan.size.initial_nodes >= 5
        && !growth::needed(&state, WeightSource::Applied).is_empty();
    anyhow::ensure!(!is_halving, "the manager has splits of its own");
    let id = |offset: u32| allocated_id(state.incarnation, FIRST_SPARE_ID + 10 * number + offset);
    let child = id(0);
    let shards_of = |group| -> Vec<u64> {
        state.shards.iter().filter(|it| it.group == group).map(|it| it.id).collect()
    };
    if state.group(child).is_some() {
        return Ok(());
    }
    let parent = state.groups.iter().min_by_key(|it| Reverse(shards_of(it.id).len()));
    let parent = parent.context("there is no group")?;
    let process = world.machine(NodeId(parent.home)).process().context("the home is down")?;
    let (host, group) =
        process.host().zip(process.group(GroupId(parent.id))).context("no replica")?;
    let (status, mut keep) = (group.status(), shards_of(parent.id));
    keep.sort_unstable();
    let give = keep.split_off(keep.len().div_ceil(2));
    let pair = |(voter, offset): (&MemberView, u32)| v1::ReplicaPair {
        parent: voter.replica.0,
        child: id(offset),
        node: voter.node.0,
    };
    let replicas = status.members.iter().zip(1..).map(pair).collect();
    let membership_index = status.membership_index;
    host.split(group, v1::SplitGroup { child, membership_index, replicas, keep, give }).await?;
    anyhow::bail!("the child is not in the table")
}

/// The progress of a merge on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The manager has stored the merge and is sending the command.
    Started,
    /// The first source has applied its seal (M2).
    Sealed,
    /// A follower of the second source has logged the entry that decides the merge (M5).
    Logged,
    /// The second source has applied that entry.
    Decided,
    /// The child has a log (M7).
    Opened,
    /// The child has a leader with a valid lease.
    Elected,
    /// The child has applied an entry after its base state (M8).
    Settled,
    /// The first source is destroyed (M9).
    Retired,
}

impl Stage {
    pub(crate) const ALL: [Self; 8] = [
        Self::Started,
        Self::Sealed,
        Self::Logged,
        Self::Decided,
        Self::Opened,
        Self::Elected,
        Self::Settled,
        Self::Retired,
    ];
}

/// A merge that the manager has started.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) command: v1::MergeGroups,
    pub(crate) sources: [GroupId; 2],
    pub(crate) child: GroupId,
    /// The nodes of the voters, with the sources' home first.
    pub(crate) nodes: Vec<NodeId>,
}

impl Target {
    pub(crate) fn running(world: &World) -> Option<Self> {
        let state = idle::manager(world)?.1.state().ok()?;
        let merges = &state.growth.as_ref()?.merges;
        let merge = merges.iter().find(|merge| merge.state() == v1::MergeState::Running)?;
        let command = merge.command.clone()?;
        let (first, second) = command.first.as_ref().zip(command.second.as_ref())?;
        let mut nodes: Vec<NodeId> = first.replicas.iter().map(|it| NodeId(it.node)).collect();
        nodes.sort_by_key(|node| (node.0 != merge.home, *node));
        let sources = [GroupId(first.group), GroupId(second.group)];
        Some(Self { sources, child: GroupId(command.child), nodes, command })
    }

    /// Whether each running voter has reached `stage`.
    pub(crate) fn reached(&self, world: &World, stage: Stage) -> Vec<bool> {
        let [first, second] = self.sources;
        let mut processes = world.processes();
        processes.retain(|process| self.nodes.contains(&process.id));
        let seal_on = |process: &Arc<Process>| process.group(first)?.seal();
        let after = processes.iter().find_map(seal_on).map_or(u64::MAX, |seal| seal.second_after);
        let has_reached = |process: &Arc<Process>| {
            let (second, child) = (process.group(second), process.group(self.child));
            match stage {
                Stage::Started => true,
                Stage::Sealed => seal_on(process).is_some(),
                Stage::Logged => {
                    second.is_some_and(|it| !it.is_leader() && it.status().last_index > after)
                }
                Stage::Decided => second.is_some_and(|it| it.applied_index() > after),
                Stage::Opened => child.is_some(),
                Stage::Elected => child.is_some_and(|it| it.status().lease_valid),
                Stage::Settled => child.is_some_and(|it| it.applied_index() > BASE_INDEX),
                Stage::Retired => process
                    .host()
                    .is_some_and(|host| host.stored_replicas().iter().all(|it| it.0 != first)),
            }
        };
        processes.iter().map(has_reached).collect()
    }
}

/// Runs until the recovery phase begins.
pub(crate) async fn aim_faults(world: Arc<World>, random: Random) {
    let mut last_child = None;
    while !world.faults_stopped() {
        sleep(MANAGER_POLL_INTERVAL).await;
        let Some(target) = Target::running(&world) else { continue };
        if last_child.replace(target.child) == Some(target.child) {
            continue;
        }
        world.regrouping.notify_waiters();
        if random.below(4) > 0 {
            strike(&world, &random, &target).await;
        }
    }
}

/// Waits for a random stage of the merge on any node, and injects a fault. Gives up if another merge starts first.
async fn strike(world: &Arc<World>, random: &Random, target: &Target) {
    let stage = Stage::ALL[random.below(Stage::ALL.len() as u64) as usize];
    while !target.reached(world, stage).contains(&true) {
        if world.faults_stopped()
            || Target::running(world).is_some_and(|it| it.child != target.child)
        {
            return;
        }
        sleep(STAGE_POLL_INTERVAL).await;
    }
    if random.below(2) == 0 {
        // Up to one round trip, so that the fault also falls between the stages.
        sleep(Duration::from_millis(random.below(2 * world.plan.latency_ms.max))).await;
    }
    if world.faults_stopped() {
        return;
    }
    let voter = target.nodes[random.below(target.nodes.len() as u64) as usize];
    let node = match random.below(5) {
        0 | 1 => target.nodes[0],
        2 | 3 => voter,
        _ => idle::manager(world).map_or(voter, |(process, _)| process.id),
    };
    world.trace.line(format_args!("group {}", target.child), format_args!("merge is {stage:?}"));
    world.seen.lock().counts.merges.aimed_faults += 1;
    let [first, second] = target.sources.map(Part::Replica);
    let fault = if !world.plan.corrupts.is_empty() && random.below(2) == 0 {
        let part = [first, second, Part::Engine][random.below(3) as usize];
        Fault::Corrupt { node, part, exit_ms: Some(0) }
    } else {
        let is_before_sync = matches!(stage, Stage::Started | Stage::Sealed | Stage::Logged);
        split_faults::draw_fault(random, is_before_sync, node)
    };
    faults::start(world, fault);
}
