//! The simulated operator. It performs the plan's steps in order: it adds, drains and wipes nodes, turns growth on,
//! and replaces the manager.
//!
//! A step starts at its planned time, regardless of faults. It completes when the change is accepted, not when the
//! resulting moves finish. A step that times out is a violation. In a cluster that started with one node, a wipe waits
//! until every group can lose a voter.
//!
//! # Replacing the manager
//!
//! A working manager is replaced as with `annulus init --adopt --force`, which rebuilds its state from the nodes'
//! reports. The operator waits until all nodes are up and no move is running, because state that only the old manager
//! knows would be lost. A split or merge may be running (S9). Settings are lost, so the operator turns growth on
//! again.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::node_change::Change;
use annulus_raft::GroupStatus;
use annulus_shard_manager::state::StateExt as _;
use annulus_types::NodeId;
use futures_util::future::join_all;
use tokio::time::Instant;
use tonic::{Request, Status};

use crate::invariants::Violation;
use crate::plan::{Growth, Step};
use crate::process::Process;
use crate::routes::client_addr;
use crate::world::{Exit, World};
use crate::{corruption, idle};

/// The settings of a run with skew, which are the lowest that the manager accepts.
const MAX_GROUP_BYTES: u64 = 1 << 20;
pub(crate) const BALANCE: v1::BalanceChange =
    v1::BalanceChange { mode: Some(v1::BalanceMode::Load as i32), after_ms: Some(1_000) };

/// Timeout of one step. Faults can block a step for the whole fault phase.
const STEP_TIMEOUT: Duration = Duration::from_secs(200);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const ADOPT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run(world: &Arc<World>) {
    let began = Instant::now();
    for (at_ms, step) in world.plan.steps.clone() {
        tokio::time::sleep_until(began + Duration::from_millis(at_ms)).await;
        world.trace.line("operator", step);
        let taken = Box::pin(perform(world, step));
        if tokio::time::timeout(STEP_TIMEOUT, taken).await.is_err() {
            world.violation(Violation::new("liveness", format!("operator step timed out: {step}")));
        }
    }
    world.trace.line("operator", "all steps completed");
}

async fn perform(world: &Arc<World>, step: Step) {
    match step {
        Step::Join { node } => join(world, node).await,
        Step::EnableGrowth => enable_growth(world, world.plan.merge_after).await,
        Step::Drain { node } => drain(world, node).await,
        Step::Wipe { node, down_ms } => wipe(world, node, down_ms).await,
        Step::Replace { rivals } => {
            replace_manager(world, if rivals { 2 } else { 1 }).await;
            if world.plan.growth != Growth::Off {
                enable_growth(world, world.plan.merge_after).await;
            }
        }
    }
}

pub(crate) async fn join(world: &Arc<World>, node: NodeId) {
    world.machine(node).set_in_service(true);
    world.boot(node).await;
}

/// Retries until the manager has a leader and the newest state machine version.
pub(crate) async fn enable_growth(world: &World, merge_after: Option<Duration>) {
    let began = Instant::now();
    loop {
        if let Some((_, manager)) = idle::manager(world) {
            let pending = Box::pin(async {
                if let Some(time) = merge_after {
                    manager.set_merge_after(time.as_millis() as u64, false).await?;
                }
                let max_group_bytes = world.plan.is_skewed.then_some(MAX_GROUP_BYTES);
                let change = v1::GrowthChange { enabled: Some(true), max_group_bytes };
                let reply = manager.change_growth(change, false).await?;
                if world.plan.is_skewed {
                    // An adopted cluster may count groups, and refuse this setting, until an operator applies a plan.
                    if began.elapsed() > STEP_TIMEOUT / 4 {
                        manager.apply_plan(manager.plan().await?.plan, false).await?;
                    }
                    return manager.change_balance(BALANCE, false).await;
                }
                Ok(reply)
            });
            if let Ok(Ok(_)) = tokio::time::timeout(CALL_TIMEOUT, pending).await {
                return;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

pub(crate) async fn drain(world: &Arc<World>, node: NodeId) {
    loop {
        if let Some((_, manager)) = idle::manager(world) {
            let change = Some(Change::Draining(true));
            let change = v1::NodeChange { node: node.0, change };
            let pending = Box::pin(manager.change_node(change, false));
            if let Ok(Ok(_)) = tokio::time::timeout(CALL_TIMEOUT, pending).await {
                return;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn wipe(world: &Arc<World>, node: NodeId, down_ms: u64) {
    let size = world.plan.size;
    while size.initial_nodes < size.voters && !is_fully_replicated(world) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    let machine = world.machine(node);
    // Keeps other tasks from booting the machine.
    machine.set_in_service(false);
    world.end_process(node, None, Exit::Kill);
    tokio::time::sleep(Duration::from_millis(down_ms)).await;
    machine.wipe();
    join(world, node).await;
}

/// Whether every group, including the manager's, has a stable membership of at least three voters.
pub(crate) fn is_fully_replicated(world: &World) -> bool {
    let processes = world.processes();
    let voters = |leader: &GroupStatus| leader.members.iter().filter(|it| it.voter).count();
    idle::leader_problem(world, &processes).is_none()
        && idle::leaders(&processes).values().all(|leader| voters(leader) >= 3)
}

/// Asks `coordinators` nodes concurrently to create a new manager, and retries until one succeeds.
async fn replace_manager(world: &Arc<World>, coordinators: usize) {
    loop {
        if let Some((_, manager)) = idle::manager(world)
            && let Ok(previous) = manager.state()
            && may_be_replaced(world, &previous)
        {
            let endpoints: Vec<String> = world.node_ids().into_iter().map(client_addr).collect();
            let chosen = endpoints.iter().take(coordinators);
            let results = join_all(
                chosen.map(|coordinator| request_adoption(world, coordinator, &endpoints)),
            )
            .await;
            for status in results.iter().filter_map(|results| results.as_ref().err()) {
                let what = format_args!("adoption failed: {}", status.message());
                world.trace.line("operator", what);
            }
            if results.iter().any(Result::is_ok) {
                return world.count_moves(&previous);
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Asks one node to create a new manager for the existing nodes (an adoption).
pub(crate) async fn request_adoption(
    world: &World,
    coordinator: &str,
    endpoints: &[String],
) -> Result<(), Status> {
    let connecting = annulus_peers::channel(&world.env(), coordinator).await;
    let channel = connecting.map_err(|error| Status::unavailable(error.to_string()))?;
    let mut request = Request::new(v1::AdoptNodesRequest {
        endpoints: endpoints.to_vec(),
        force: true,
        ..v1::AdoptNodesRequest::default()
    });
    request.set_timeout(ADOPT_TIMEOUT);
    AdminClient::new(channel).adopt_nodes(request).await.map(drop)
}

/// Whether all nodes are healthy and no work is in progress that only the manager knows about.
fn may_be_replaced(world: &World, state: &v1::ManagerState) -> bool {
    let processes = world.processes();
    // A node whose disk is about to fail could not store the new manager's epoch, so adoption would fail halfway.
    let is_available = |process: &Arc<Process>| {
        let is_failing = process.is_exiting(world) || world.machine(process.id).is_out_of_space();
        process.host().is_some() && !is_failing
    };
    processes.len() == world.node_ids().len()
        && processes.iter().all(is_available)
        && state.running().next().is_none()
        && idle::membership_problem(world, &processes).is_none()
        && corruption::unhealed(world).is_none()
        // The new manager takes the replication factor from the size of the groups.
        && is_fully_replicated(world)
}
