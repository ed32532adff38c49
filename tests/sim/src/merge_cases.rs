//! Scripted runs, each of which disturbs one merge at exact stages.
//!
//! Three nodes have one spare group, which the manager merges with its parent. Their logs are purged, so a lost replica
//! cannot be replayed. Messages take 5 ms, and an act follows its stage by 2 ms. The node at that stage has then synced
//! its log, but no other node has heard from it.
//!
//! The merge's command is repeated at every node throughout (M3). Clients run in every case without a recovery, which
//! may lose their writes. Each run ends with the checks of a seed, and must have merged.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use annulus_client::Client as Library;
use annulus_shard_manager::state::{StateExt as _, members_on};
use annulus_simulated::Cut;
use annulus_types::NodeId;
use anyhow::{Context as _, Result, ensure};
use tokio::time::{sleep, timeout};

use crate::clients::find_cluster;
use crate::directed::{self, TIMEOUT};
use crate::merges::{self, STAGE_POLL_INTERVAL, Stage, Target};
use crate::plan::{Fault, Growth, MERGE_AFTER, MIN_SEGMENT_BYTES, Part, Plan, Span};
use crate::routes::{Size, client_addr};
use crate::scans::Scans;
use crate::trace::Trace;
use crate::world::World;
use crate::{coordination, faults, final_checks, idle, leftovers, operator, run_on_thread};

const LATENCY_MS: u64 = 5;
const ACT_DELAY: Duration = Duration::from_millis(2);
/// Longer than an election.
const OUTAGE_MS: u64 = 3_000;
const LAG_MS: u64 = 400;
/// How long the clients run before merging is turned on.
const WARM_UP: Duration = Duration::from_secs(1);
/// How long the harness's workloads run, which covers the merge and an outage.
const WORKLOAD_TIME: Duration = Duration::from_secs(6);
const REPEAT_INTERVAL: Duration = Duration::from_millis(100);
/// How often the command is repeated. Each attempt pauses the groups, so endless ones would starve a repair.
const REPEATS: usize = 100;

/// A voter of the sources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Leader,
    Follower,
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Act {
    /// Waits until any node has reached the stage.
    Await(Stage),
    /// Waits until all running voters have reached the stage.
    AwaitAll(Stage),
    Kill(Role),
    PowerCut(Role),
    CheckpointCut(Role),
    Isolate(Role),
    /// Delays the leader's messages to the node.
    Lag(Role),
    LoseFirst(Role),
    LoseSecond(Role),
    LoseEngine(Role),
    /// Cuts the power until `Start` or the end of the script.
    Stop(Role),
    Start(Role),
    /// Moves all replicas of the node to a new one.
    Replace(Role),
    /// Replaces the manager.
    Adopt,
    /// Loses the two other nodes for good, recovers, and adds two new nodes.
    RecoverOn(Role),
    /// Requires that every shard accepts a write.
    Serves,
    /// Requires this outcome.
    IsAborted(bool),
}

/// The cases that CI runs too.
fn essential() -> Vec<Vec<Act>> {
    use Act::*;
    use Role::*;
    use Stage::*;
    vec![
        // A follower applies the seal while its strict reads wait for their grants (M2).
        vec![Await(Sealed), Lag(Other), IsAborted(false)],
        // A new leader overwrites the second seal with its blank entry (M4, M5).
        vec![Await(Sealed), Isolate(Leader), IsAborted(true)],
        // A new leader commits the second seal.
        vec![Await(Logged), Isolate(Leader), IsAborted(false)],
        // The power fails between the base state and its sync (M7).
        vec![Await(Logged), CheckpointCut(Leader), IsAborted(false)],
        // A voter sleeps until the sources are destroyed, and then the child needs it (M6, M8, M9).
        vec![
            Await(Sealed),
            Stop(Other),
            AwaitAll(Retired),
            Stop(Leader),
            Stop(Follower),
            Start(Follower),
            Start(Other),
            Serves,
        ],
        // The child needs a voter that cannot learn the outcome (M8).
        vec![Await(Sealed), LoseSecond(Other), Await(Settled), Stop(Follower), Serves],
        // Only one node can build the child.
        vec![Await(Sealed), LoseFirst(Follower), LoseSecond(Other), Serves],
        // The survivor has one part, and an uncommitted seal in the second source (H8).
        vec![Await(Sealed), RecoverOn(Leader)],
        vec![Await(Sealed), Adopt],
    ]
}

/// The [`essential`] cases, a few slower ones, and every disturbance of every node at every stage.
pub(crate) fn all() -> Vec<Vec<Act>> {
    use Act::*;
    use Role::*;
    use Stage::*;
    let mut cases = essential();
    for stage in [Sealed, Opened] {
        cases.push(vec![Await(stage), Stop(Other), AwaitAll(Retired), Replace(Other)]);
    }
    cases.push(vec![
        Await(Sealed),
        Isolate(Leader),
        Stop(Leader),
        AwaitAll(Retired),
        IsAborted(true),
        Replace(Leader),
    ]);
    let disturbances: [fn(Role) -> Act; 8] =
        [Kill, PowerCut, CheckpointCut, Isolate, LoseFirst, LoseSecond, LoseEngine, RecoverOn];
    let acts = disturbances.into_iter().flat_map(|act| [Leader, Follower, Other].map(act));
    for act in acts.chain([Adopt]) {
        cases.extend(Stage::ALL.map(|stage| vec![Await(stage), act]));
    }
    cases
}

fn plan() -> Plan {
    let mut plan = Plan::quiet(Size { voters: 3, initial_nodes: 3, nodes: 5 }, Growth::FromStart);
    plan.machines.iter_mut().for_each(|machine| machine.segment_bytes = MIN_SEGMENT_BYTES);
    Plan {
        spare_groups: 1,
        latency_ms: Span { min: LATENCY_MS, max: LATENCY_MS },
        clients: 2,
        keys: 20,
        think_ms: Span { min: 20, max: 200 },
        forwards: [false, true],
        ..plan
    }
}

/// Runs a case. With `is_thorough`, so do the harness's workloads.
pub(crate) fn run(acts: Vec<Act>, is_thorough: bool, prints: bool) -> Result<()> {
    run_on_thread(1, move || async move {
        let world = World::new(1, Trace::new(prints), |_| plan());
        let result = Box::pin(simulate(&world, &acts, is_thorough)).await;
        world.end().await;
        let violations = &world.seen.lock().violations;
        ensure!(violations.is_empty(), "{violations:#?}");
        result
    })?
}

async fn simulate(world: &Arc<World>, acts: &[Act], is_thorough: bool) -> Result<()> {
    ensure!(world.bootstrap().await, "the cluster did not start");
    let library = find_cluster(world).await;
    let keys = library.routes().await?.key_in_each_shard("kept");
    for key in &keys {
        // Together, these values exceed the budget of the log.
        library.put(key.clone(), vec![0; MIN_SEGMENT_BYTES as usize]).await?;
        library.put(key.clone(), key.clone()).await?;
    }
    ensure!(Box::pin(merges::split_spare_groups(world)).await, "there is nothing to merge");
    let mut played = Ok(());
    let playing = Box::pin(async { played = play(world, &library, acts).await });
    if acts.iter().any(|act| matches!(act, Act::RecoverOn(_))) {
        playing.await;
        played?;
        directed::join_and_settle(world, &[4, 5]).await;
        ensure!(operator::is_fully_replicated(world), "a group lacks replicas");
        leftovers::check(world).await;
    } else {
        let scans = Scans::prepare(world).await.context("cannot prepare the scans")?;
        let workloads = async {
            if is_thorough {
                let reads = Box::pin(coordination::run_reads(world, WORKLOAD_TIME));
                tokio::join!(reads, Box::pin(coordination::run(world, WORKLOAD_TIME, None)));
            }
        };
        tokio::join!(Box::pin(world.run_fault_phase(scans, playing)), workloads);
        played?;
        Box::pin(final_checks::check(world)).await;
    }
    for key in keys {
        let value = library.get(key.clone()).deadline(TIMEOUT).await?.value;
        ensure!(value.as_deref() == Some(key.as_bytes()), "{key} has the value {value:?}");
    }
    Ok(())
}

/// Polls often enough to catch a stage.
async fn until<T>(what: &str, found: impl Fn() -> Option<T>) -> Result<T> {
    let polling = async {
        loop {
            if let Some(found) = found() {
                return found;
            }
            sleep(STAGE_POLL_INTERVAL).await;
        }
    };
    timeout(TIMEOUT, polling).await.with_context(|| format!("timed out waiting for {what}"))
}

async fn play(world: &Arc<World>, library: &Library, acts: &[Act]) -> Result<()> {
    sleep(WARM_UP).await;
    operator::enable_growth(world, Some(MERGE_AFTER)).await;
    let target = until("a merge to start", || Target::running(world)).await?;
    let acting = async {
        for act in acts {
            world.trace.line("script", format_args!("{act:?}"));
            let performing = timeout(TIMEOUT, Box::pin(perform(world, library, &target, *act)));
            performing.await.with_context(|| format!("{act:?} timed out"))??;
        }
        if matches!(acts.last(), Some(Act::RecoverOn(_))) {
            return Ok(());
        }
        for node in &target.nodes {
            if !world.machine(*node).is_in_service() {
                operator::join(world, *node).await;
            }
        }
        sleep(Duration::from_millis(OUTAGE_MS)).await;
        until("a child", || (world.seen.lock().counts.merges.total > 0).then_some(())).await?;
        // After an abort, the next merge would take half a minute to start.
        timeout(TIMEOUT, operator::enable_growth(world, Some(Duration::ZERO))).await?;
        Ok(())
    };
    let repeating = async {
        for _ in 0..REPEATS {
            sleep(REPEAT_INTERVAL).await;
            for host in world.processes().iter().filter_map(|process| process.host()) {
                // Most nodes refuse. The invariants show whether one has wrongly accepted.
                let _ =
                    timeout(REPEAT_INTERVAL, Box::pin(host.merge(target.command.clone()))).await;
            }
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        result = acting => result,
        never = repeating => never,
    }
}

async fn perform(world: &Arc<World>, library: &Library, target: &Target, act: Act) -> Result<()> {
    let node = |role: Role| target.nodes[role as usize];
    let inject = |fault| faults::start(world, fault);
    let lose = |role, part| inject(Fault::Corrupt { node: node(role), part, exit_ms: Some(0) });
    let (down_ms, for_ms) = (OUTAGE_MS, OUTAGE_MS);
    match act {
        Act::Await(stage) | Act::AwaitAll(stage) => {
            let is_enough = |reached: Vec<bool>| match act {
                Act::Await(_) => reached.contains(&true),
                _ => !reached.contains(&false),
            };
            until("the stage", || is_enough(target.reached(world, stage)).then_some(())).await?;
            sleep(ACT_DELAY).await;
        }
        Act::Kill(role) => inject(Fault::Kill { node: node(role), down_ms }),
        Act::PowerCut(role) => {
            inject(Fault::PowerCut { node: node(role), after_changes: None, down_ms });
        }
        Act::CheckpointCut(role) => inject(Fault::CheckpointCut { node: node(role), down_ms }),
        Act::Isolate(role) => inject(Fault::Isolate { node: node(role), how: Cut::Reset, for_ms }),
        Act::Lag(role) => {
            let (node, peer) = (node(Role::Leader), Some(node(role)));
            inject(Fault::SlowLink { node, peer, out_ms: LAG_MS, in_ms: 0, for_ms });
        }
        Act::LoseFirst(role) => lose(role, Part::Replica(target.sources[0])),
        Act::LoseSecond(role) => lose(role, Part::Replica(target.sources[1])),
        Act::LoseEngine(role) => lose(role, Part::Engine),
        Act::Stop(role) => directed::lose(world, &[node(role).0]),
        Act::Start(role) => operator::join(world, node(role)).await,
        Act::Replace(role) => replace(world, node(role)).await?,
        Act::Adopt => {
            let endpoints: Vec<String> = world.node_ids().into_iter().map(client_addr).collect();
            while operator::request_adoption(world, &endpoints[0], &endpoints).await.is_err() {
                sleep(REPEAT_INTERVAL).await;
            }
            operator::enable_growth(world, Some(MERGE_AFTER)).await;
        }
        Act::RecoverOn(role) => {
            let others = target.nodes.iter().filter(|it| **it != node(role));
            let lost: Vec<u32> = others.map(|it| it.0).collect();
            directed::lose(world, &lost);
            directed::adopt_at(world, node(role).0).await;
            directed::recover(world, library, &lost).await;
        }
        Act::Serves => {
            let table = world.initial_table.get().context("there is no routing table")?;
            for key in table.key_in_each_shard("served") {
                library
                    .put(key, "")
                    .deadline(TIMEOUT / 4)
                    .await
                    .context("a shard is not served")?;
            }
        }
        Act::IsAborted(expected) => {
            let outcome =
                || Some(world.seen.lock().merges.origins().get(&target.child)?.is_aborted);
            ensure!(until("the child", outcome).await? == expected, "the other outcome occurred");
        }
    }
    Ok(())
}

async fn replace(world: &Arc<World>, node: NodeId) -> Result<()> {
    operator::join(world, NodeId(4)).await;
    operator::drain(world, node).await;
    until("the node to be empty", || {
        let state = idle::manager(world)?.1.state().ok()?;
        let is_empty = state.all_groups().all(|group| members_on(group, node.0).next().is_none());
        is_empty.then_some(())
    })
    .await
}
