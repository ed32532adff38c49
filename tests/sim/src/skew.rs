//! Makes sizes and loads uneven, so that the manager balances them under the faults and checks of a run.
//!
//! A few tags of one group get large values before the faults begin. A few tags of one group are hot, and other tags
//! take their place every few seconds. Once the faults end the load stays as it is, and the manager must come to rest.
//!
//! Faults rarely leave the cluster calm enough to store loads. They therefore begin as soon as the first loads are
//! stored, and hit the splits and leader changes that follow.

#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::time::Duration;

use annulus_client::{Client as Library, Error};
use annulus_proto::v1;
use annulus_types::{RoutingTable, token_of};
use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::{OP_TIMEOUT, find_cluster, workload_client};
use crate::idle;
use crate::invariants::Violation;
use crate::operator::BALANCE;
use crate::plan::Plan;
use crate::requests::{body_of, classify_error};
use crate::world::World;

/// The number of values under each large tag. Together they exceed `max_group_bytes`.
const LARGE_KEYS: [u64; 3] = [14, 8, 4];
const VALUE_BYTES: u64 = 48 << 10;
/// At the usual rate, a copy of the large values would outlast the faults.
const SNAPSHOT_RATE: u64 = 1 << 20;
const HOT_TAGS: usize = 3;
/// A hot tag gets 800 requests per second, so two on one node exceed the manager's threshold.
const KEYS_PER_READ: u64 = 100;
const READ_INTERVAL: Duration = Duration::from_millis(125);
const SHIFT_INTERVAL: Duration = Duration::from_secs(8);
/// The manager is at rest if it has no work and decides nothing for this long.
const REST_TIME: Duration = Duration::from_secs(4);
const REST_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Turns skew on in two of seven seeds, among those that begin with spare groups.
pub(crate) fn add_to(plan: &mut Plan, seed: u64) {
    if plan.spare_groups > 0 && matches!(seed % 7, 1 | 4) {
        plan.is_skewed = true;
        plan.snapshot_rate = SNAPSHOT_RATE;
    }
}

/// Runs the fault phase. If the plan has skew, adds it and then waits until the manager is at rest.
pub(crate) async fn around(world: &World, fault_phase: impl Future<Output = ()>) {
    if !world.plan.is_skewed {
        return fault_phase.await;
    }
    if let Err(error) = Box::pin(run(world, fault_phase)).await {
        world.violation(Violation::new("balancing", format!("{error:#}")));
    }
}

async fn run(world: &World, fault_phase: impl Future<Output = ()>) -> Result<()> {
    let library = find_cluster(world).await;
    let table = library.routes().await?;
    let values = large_values(&table);
    for (key, value) in &values {
        library.put(key.clone(), value.clone()).deadline(CALL_TIMEOUT).await?;
    }
    Box::pin(library.admin().change_balance(BALANCE, false)).await?;
    let resting = async {
        if world.plan.size.initial_nodes > 1 {
            world.wait_until(SHIFT_INTERVAL, || world.seen.lock().counts.balance.loads > 0).await;
        }
        fault_phase.await;
        await_rest(world, || world.operator_done()).await
    };
    tokio::select! {
        biased;
        rested = Box::pin(resting) => rested?,
        never = Box::pin(shift_load(world)) => match never {},
    }
    for (key, value) in values {
        let found = library.get(key.clone()).deadline(CALL_TIMEOUT).await?;
        ensure!(found.value == Some(value), "{key} has lost its value");
    }
    Ok(())
}

/// Returns one tag for each shard. Those of the largest group come first.
fn tags_by_group(table: &RoutingTable) -> Vec<String> {
    let size_of = |group| table.shards.iter().filter(|shard| shard.group == group).count();
    let mut shards: Vec<_> = table.shards.iter().collect();
    shards.sort_by_key(|shard| (size_of(shard.group), shard.group));
    let tags = shards.into_iter().rev().filter_map(|shard| {
        let mut candidates = (0..u32::MAX).map(|number| format!("{{skew-{number}}}"));
        candidates.find(|tag| table.shard_of(token_of(tag.as_bytes())) == Some(shard))
    });
    tags.collect()
}

fn large_values(table: &RoutingTable) -> Vec<(String, Bytes)> {
    let mut values = Vec::new();
    for (tag, keys) in tags_by_group(table).iter().zip(LARGE_KEYS) {
        for number in 0..keys {
            values.push((format!("{tag}/large-{number}"), body_of(number, VALUE_BYTES)));
        }
    }
    values
}

/// Keeps some neighbouring tags hot, and chooses new ones for as long as the faults last.
async fn shift_load(world: &World) -> Infallible {
    let library = workload_client(world, 0, false).await;
    let mut tags = tags_by_group(world.initial_table.get().expect("the cluster is bootstrapped"));
    let check_error = |error: Error| {
        if let Some(violation) = classify_error(&error).violation(world) {
            world.violation(violation);
        }
    };
    loop {
        world.trace.line("skew", format_args!("the hot tags are {:?}", &tags[..HOT_TAGS]));
        let Err(_) = timeout(SHIFT_INTERVAL, heat(&library, &tags[..HOT_TAGS], check_error)).await;
        if !world.faults_stopped() {
            let distance = world.random.below(tags.len() as u64) as usize;
            tags.rotate_left(distance);
        }
    }
}

/// Reads missing keys of each tag at a steady rate.
async fn heat(library: &Library, tags: &[String], on_error: impl Fn(Error)) -> Infallible {
    let read_forever = async |tag: &String| -> Infallible {
        let keys: Vec<Bytes> =
            (0..KEYS_PER_READ).map(|number| format!("{tag}/{number}").into()).collect();
        loop {
            let pause = sleep(READ_INTERVAL);
            if let Err(error) = library.multi_get(keys.clone()).deadline(OP_TIMEOUT).await {
                on_error(error.into());
            }
            pause.await;
        }
    };
    join_all(tags.iter().map(read_forever)).await[0]
}

/// Waits until `is_ready` holds, and the manager has then been at rest for [`REST_TIME`].
async fn await_rest(world: &World, is_ready: impl Fn() -> bool) -> Result<()> {
    let began = Instant::now();
    let mut last_busy = began;
    let mut last_decision = None;
    while last_busy.elapsed() < REST_TIME {
        sleep(POLL_INTERVAL).await;
        let problem = match timeout(CALL_TIMEOUT, Box::pin(idle_decision(world))).await? {
            Err(error) => error.to_string(),
            Ok(_) if !is_ready() => "an expected change has not happened".to_owned(),
            Ok(decision) if decision == last_decision => continue,
            Ok(decision) => {
                last_decision = decision;
                format!("it has just decided {last_decision:?}")
            }
        };
        ensure!(began.elapsed() < REST_TIMEOUT, "the manager does not come to rest: {problem}");
        last_busy = Instant::now();
    }
    world.trace.line("skew", "the manager is at rest");
    Ok(())
}

/// Returns the manager's latest decision. Fails if the manager has work, or intends to correct an imbalance.
async fn idle_decision(world: &World) -> Result<Option<v1::Decision>> {
    if let Some(detail) = idle::pending_splits_or_work(world).await {
        bail!(detail);
    }
    let (_, manager) = idle::manager(world).context("the manager has no leader")?;
    let status = Box::pin(manager.growth()).await?.balance.unwrap_or_default();
    ensure!(!status.nodes.is_empty(), "the shards are not measured");
    if let Some(imbalance) = status.imbalances.iter().find(|imbalance| imbalance.is_pending) {
        bail!("an imbalance is pending: {}", imbalance.reasons.join(" "));
    }
    Ok(manager.state()?.history.last().cloned())
}
