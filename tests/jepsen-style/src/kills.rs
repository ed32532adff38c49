//! Kills nodes under load, measures the downtime, and checks that no acknowledged write is lost.
//!
//! Every put goes to a new key, so `checkers::acknowledged` can verify each key separately. The *gap* of a kill is the
//! longest time after the kill without an acknowledged write to any shard that the killed node led. It is measured on
//! the clients' monotonic clock.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::{Client, Consistency, NodeId};
use annulus_runtime::{Env, Random};
use anyhow::{Result, bail, ensure};
use futures_util::StreamExt as _;
use parking_lot::Mutex;

use crate::client_tasks::ClientTasks;
use crate::cluster::Cluster;
use crate::process::wait_until;
use crate::write_outcomes::{WriteOutcomes, read_back};

#[derive(Default)]
struct Writers {
    stop: AtomicBool,
    next: AtomicU64,
    acknowledged: AtomicU64,
    outcomes: Mutex<WriteOutcomes>,
    /// The shard and time in microseconds of each acknowledged write.
    acks: Mutex<Vec<(u64, u64)>>,
}

async fn write(client: Client, writers: Arc<Writers>, env: Env, deadline: Duration) {
    while !writers.stop.load(Ordering::Relaxed) {
        let number = writers.next.fetch_add(1, Ordering::Relaxed);
        let (key, value) = (format!("kill-{number}"), format!("value-{number}"));
        let sent = client.put(key.clone(), value.clone()).deadline(deadline).await;
        if let Ok(written) = &sent {
            writers.acknowledged.fetch_add(1, Ordering::Relaxed);
            writers.acks.lock().push((written.receipt.shard.0, env.clock.monotonic_us()));
        }
        writers.outcomes.lock().record(key, value, &sent);
    }
}

/// Kills a leader under load `kills` times, then the whole cluster `kills` times, restarting the latter on new ports.
/// Fails if an acknowledged write is lost or an unexpected one appears.
pub async fn run(program: &Path, kills: u64, seed: u64) -> Result<()> {
    let env = Env::real()?;
    let mut cluster = Cluster::start(program, 3, "kills").await?;
    let outcome = leaders_and_all(&env, &mut cluster, kills, seed).await;
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

async fn leaders_and_all(env: &Env, cluster: &mut Cluster, kills: u64, seed: u64) -> Result<()> {
    let random = Random::seeded(seed);
    let writers = Arc::new(Writers::default());
    for round in 0..kills {
        let (victim, led) = pick_leader(cluster, &random).await?;
        let client_tasks = start_writers(env, cluster, &writers).await?;
        wait_for_acks(&writers, 300).await?;
        let killed_at = env.clock.monotonic_us();
        cluster.kill(victim)?;
        // The outage is over once every shard that the killed node led has acknowledged a write.
        wait_until("every shard of the killed node accepts writes again", READY, || async {
            let acks = writers.acks.lock();
            led.iter().all(|shard| acks.iter().any(|(s, at)| s == shard && *at > killed_at))
        })
        .await?;
        stop_writers(&writers, client_tasks).await?;
        let gap = longest_gap(&writers, &led, killed_at);
        println!(
            "kill {}: node {victim} led {} shards; writes were unavailable for {} ms",
            round + 1,
            led.len(),
            gap / 1000
        );
        cluster.start_node(victim)?;
        cluster.wait_ready().await?;
    }
    for round in 0..kills {
        let client_tasks = start_writers(env, cluster, &writers).await?;
        wait_for_acks(&writers, 300).await?;
        cluster.kill_all()?;
        stop_writers(&writers, client_tasks).await?;
        cluster.reassign_ports()?;
        let started_at = env.clock.monotonic_us();
        for node in cluster.nodes() {
            cluster.start_node(node)?;
        }
        cluster.wait_ready().await?;
        let serving_ms = (env.clock.monotonic_us() - started_at) / 1000;
        println!(
            "kill {} of all nodes: every shard was serving {serving_ms} ms after the restart",
            round + 1
        );
    }
    let client = cluster.client().await?;
    let keys = writers.outcomes.lock().keys();
    let found = read_back(&client, keys).await?;
    let outcomes = writers.outcomes.lock();
    println!(
        "writes: {} acknowledged, {} unknown, {} definitely not applied; {} keys found",
        outcomes.acknowledged.len(),
        outcomes.unknown.len(),
        outcomes.rejected.len(),
        found.len()
    );
    outcomes.check(&found)?;
    println!("no acknowledged write was lost, and no unexpected write appeared");
    Ok(())
}

const READY: Duration = Duration::from_secs(60);

async fn led_by(cluster: &Cluster, node: u16) -> Result<Vec<u64>> {
    let status = cluster.client().await?.status(false).await?;
    let Some(table) = status.table else { return Ok(Vec::new()) };
    let own =
        status.nodes.iter().find(|n| n.info.as_ref().is_some_and(|i| i.id == u32::from(node)));
    let groups: Vec<u64> = own
        .map(|node| node.replicas.iter().filter(|r| r.gate_open).map(|r| r.group).collect())
        .unwrap_or_default();
    Ok(table.shards.iter().filter(|s| groups.contains(&s.group)).map(|s| s.id).collect())
}

/// Picks a node that leads at least one shard, and returns it with those shards.
pub(crate) async fn pick_leader(cluster: &Cluster, random: &Random) -> Result<(u16, Vec<u64>)> {
    let first = random.below(3);
    for step in 0..3 {
        let node = u16::try_from((first + step) % 3 + 1)?;
        let led = led_by(cluster, node).await?;
        if !led.is_empty() {
            return Ok((node, led));
        }
    }
    bail!("no node leads any shard")
}

async fn start_writers(
    env: &Env,
    cluster: &Cluster,
    writers: &Arc<Writers>,
) -> Result<ClientTasks> {
    writers.stop.store(false, Ordering::Relaxed);
    let mut client_tasks = ClientTasks::new(&env.tasks);
    for _ in 0..16 {
        let client = cluster.client().await?;
        let deadline = Duration::from_secs(5);
        client_tasks.add(write(client, Arc::clone(writers), env.clone(), deadline));
    }
    Ok(client_tasks)
}

async fn stop_writers(writers: &Writers, client_tasks: ClientTasks) -> Result<()> {
    writers.stop.store(true, Ordering::Relaxed);
    client_tasks.join().await
}

async fn wait_for_acks(writers: &Writers, count: u64) -> Result<()> {
    let before = writers.acknowledged.load(Ordering::Relaxed);
    wait_until("more writes are acknowledged", READY, || async {
        writers.acknowledged.load(Ordering::Relaxed) >= before + count
    })
    .await
}

/// Returns the longest time after the kill, in microseconds, without an acknowledged write to any shard in `led`.
fn longest_gap(writers: &Writers, led: &[u64], killed_at: u64) -> u64 {
    let mut acks = std::mem::take(&mut *writers.acks.lock());
    acks.retain(|(shard, at)| led.contains(shard) && *at > killed_at);
    let mut times: Vec<u64> = acks.into_iter().map(|(_, at)| at).collect();
    times.sort_unstable();
    let mut last = killed_at;
    let mut longest = 0;
    for at in times {
        longest = longest.max(at - last);
        last = at;
    }
    longest
}

/// Kills two of three nodes and checks the survivor. At least 99% of the writes sent a second or more later must be
/// rejected as definitely not applied, and none of those may appear after a restart. An `any` read must still succeed.
pub async fn minority(program: &Path, writes: u64) -> Result<()> {
    let env = Env::real()?;
    let mut cluster = Cluster::start(program, 3, "minority").await?;
    let client = cluster.client().await?;
    let deadline = Duration::from_secs(2);
    client.put("seen", "before").deadline(READY).await?;
    // A replica serves reads locally only after it has learned the commit index from a leader.
    let survivor = NodeId(3);
    wait_until("the node that will survive serves local reads", READY, || async {
        let read = client.get("seen").consistency(Consistency::Any).from_node(survivor).await;
        read.is_ok_and(|found| found.value.is_some())
    })
    .await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let killed_at = env.clock.monotonic_us();
    let outcomes = Arc::new(Mutex::new(WriteOutcomes::default()));
    wait_until("a second has passed", READY, || async {
        env.clock.monotonic_us() >= killed_at + 1_000_000
    })
    .await?;
    let mut longest = 0;
    // Limit concurrency, so that client-side overhead does not use up the deadlines.
    let sent = futures_util::stream::iter(0..writes).map(|number| {
        let (client, outcomes, env) = (client.clone(), Arc::clone(&outcomes), &env);
        async move {
            let (key, value) = (format!("kill-{number}"), format!("value-{number}"));
            let began = env.clock.monotonic_us();
            let sent = client.put(key.clone(), value.clone()).deadline(deadline).await;
            let took = env.clock.monotonic_us() - began;
            outcomes.lock().record(key, value, &sent);
            took
        }
    });
    let mut sent = std::pin::pin!(sent.buffer_unordered(64));
    while let Some(took) = sent.next().await {
        longest = longest.max(took);
    }
    let any = client.get("seen").consistency(Consistency::Any).await?;
    println!("node {} served an `any` read", any.receipt.node);
    cluster.start_node(1)?;
    cluster.start_node(2)?;
    cluster.wait_ready().await?;
    let keys = outcomes.lock().keys();
    let found = read_back(&cluster.client().await?, keys).await?;
    let outcomes = outcomes.lock();
    println!(
        "{writes} writes sent a second after the kill: {} definitely not applied, {} unknown, {} acknowledged; \
            slowest response {} ms",
        outcomes.rejected.len(),
        outcomes.unknown.len(),
        outcomes.acknowledged.len(),
        longest / 1000
    );
    outcomes.check(&found)?;
    ensure!(
        outcomes.rejected.len() as u64 * 100 >= writes * 99,
        "fewer than 99% of the writes were rejected"
    );
    println!("no rejected write appeared after the restart");
    Ok(())
}
