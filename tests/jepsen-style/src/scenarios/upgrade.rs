//! Nodes are upgraded one by one while clients work: no operation fails, nothing acknowledged is lost.
//!
//! Every node begins with the old binary. One after the other is stopped with SIGTERM, started with the new one,
//! and waited for as `docs/operations.md` tells operators to. Meanwhile leaderships are handed from node to
//! node, so that old nodes lead new ones and the other way round, and three kinds of clients work:
//!
//! - a [`Steady`] load: puts and linearizable gets, every answer judged;
//! - exact increments: each client has a counter of its own, so every sum is known before it is told;
//! - the same through `kvctl` of the old binary, a process for each increment and for the read behind it.
//!
//! # Bounds
//!
//! - No operation fails or stays unknown (deadline 5 s each), of whatever client.
//! - Acknowledged writes are there in the end, and counters are exact.
//! - `kvctl verify` of both binaries finds no difference.
//! - Each node was led by others and led others while binaries were mixed: leaderships moved, or the run showed
//!   nothing.
//! - All groups end up at the next state machine version. If the old binary does not support that version, no group
//!   switches before the last node is upgraded, and the old binary then refuses a data directory with a clear error.
//!   Otherwise a node can be rolled back.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::Client;
use annulus_runtime::{Env, Random};
use annulus_types::MemberRole;
use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use serde_json::Value;

use super::steady::{Shape, Steady};
use crate::cluster::{Cluster, READY};
use crate::crew::Crew;
use crate::load::{metrics, values};
use crate::process::wait_until;

const NODES: u16 = 3;
/// Keys of each client of the steady load.
const KEYS: u64 = 64;
/// Deadline of an operation.
const DEADLINE: Duration = Duration::from_secs(5);
/// Processes of the old `kvctl` at a time.
const OLD_CLIENTS: u64 = 2;
/// New nodes let the cluster go over to this state machine version.
const RAISED: u64 = 2;
/// Between two leaderships that are handed over.
const HAND_OVER_PACE: Duration = Duration::from_millis(250);
/// Operations of each kind of client between two steps.
const MORE: u64 = 100;

/// How the scenario looks.
#[derive(Clone, Debug)]
pub struct Options {
    /// The binary that all nodes run at first.
    pub old: PathBuf,
    /// The one that they run in the end.
    pub new: PathBuf,
    /// Clients of the steady load, and as many that count.
    pub clients: u64,
    /// Decides keys and who leads; not what the machine does.
    pub seed: u64,
}

/// The `kvctl` of a binary.
#[derive(Clone, Debug)]
struct Tool {
    program: PathBuf,
    endpoints: String,
}

impl Tool {
    fn new(program: &std::path::Path, cluster: &Cluster) -> Self {
        Self { program: program.to_owned(), endpoints: cluster.endpoints().join(",") }
    }

    /// What a command prints.
    async fn run(&self, timeout: Duration, words: &[&str]) -> Result<Value> {
        let timeout = format!("{}ms", timeout.as_millis());
        let output = tokio::process::Command::new(&self.program)
            .args(["kvctl", "-o", "json", "--endpoints", &self.endpoints, "--timeout", &timeout])
            .args(words)
            .kill_on_drop(true)
            .output()
            .await?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            bail!("kvctl {}: {}: {}", words.join(" "), output.status, said.trim());
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

/// Who adds 1 to a counter and reads it back.
enum Hand {
    Library(Client),
    Tool(Tool),
}

impl Hand {
    /// The sum that it was told, and the value that it read afterwards.
    async fn add(&self, key: &str) -> Result<(i64, i64)> {
        match self {
            Self::Library(client) => {
                let counted = client.incr(key.to_owned(), 1).deadline(DEADLINE).await?;
                let found = client.get(key.to_owned()).deadline(DEADLINE).await?;
                let value = found.value.context("the counter is gone")?;
                Ok((counted.value, std::str::from_utf8(&value)?.parse()?))
            }
            Self::Tool(tool) => {
                let counted = tool.run(DEADLINE, &["incr", key]).await?;
                let found = tool.run(DEADLINE, &["get", key]).await?;
                let value = found["value"].as_str().context("the counter is gone")?;
                Ok((counted["value"].as_i64().context("no sum was told")?, value.parse()?))
            }
        }
    }
}

/// What those who count have in common.
#[derive(Debug, Default)]
struct Counting {
    stop: AtomicBool,
    by_library: AtomicU64,
    by_tool: AtomicU64,
    longest_us: AtomicU64,
    failures: Mutex<Vec<String>>,
}

impl Counting {
    fn done(&self, hand: &Hand) -> &AtomicU64 {
        match hand {
            Hand::Library(_) => &self.by_library,
            Hand::Tool(_) => &self.by_tool,
        }
    }

    fn none_failed(&self) -> Result<()> {
        let failures = self.failures.lock();
        ensure!(failures.is_empty(), "increments failed: {}", failures.join("; "));
        Ok(())
    }

    /// Waits until so many more increments are done by each kind of client, or one has failed.
    async fn more(&self, count: u64) -> Result<()> {
        let done = [&self.by_library, &self.by_tool];
        let before = done.map(|done| done.load(Ordering::Relaxed));
        wait_until("increments are done", READY, || {
            let mut pairs = done.iter().zip(before);
            let are_there =
                pairs.all(|(done, before)| done.load(Ordering::Relaxed) >= before + count);
            std::future::ready(are_there || !self.failures.lock().is_empty())
        })
        .await?;
        self.none_failed()
    }
}

/// Counts on a key that nobody else touches. Ends at the first answer that is not the one expected.
async fn count(hand: Hand, key: String, env: Env, counting: Arc<Counting>) {
    let mut sum = 0;
    while !counting.stop.load(Ordering::Relaxed) {
        sum += 1;
        let began_us = env.clock.monotonic_us();
        let told = hand.add(&key).await;
        counting.longest_us.fetch_max(env.clock.monotonic_us() - began_us, Ordering::Relaxed);
        match told {
            Ok(told) if told == (sum, sum) => {
                counting.done(&hand).fetch_add(1, Ordering::Relaxed);
            }
            Ok(told) => {
                counting.failures.lock().push(format!("{key}: {told:?} was told, not {sum}"));
                return;
            }
            Err(error) => {
                counting.failures.lock().push(format!("{key}: {error:#}"));
                return;
            }
        }
    }
}

/// Leaderships that were handed over, as node that took one; shared with the task that does it.
#[derive(Debug, Default)]
struct Handed {
    stop: AtomicBool,
    takers: Mutex<Vec<u32>>,
}

/// Has one group after the other led by another member. What the manager refuses, because a node is down or
/// nobody leads it, is left out.
async fn hand_over(client: Client, random: Random, handed: Arc<Handed>) {
    let mut pace = tokio::time::interval(HAND_OVER_PACE);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !handed.stop.load(Ordering::Relaxed) {
        pace.tick().await;
        let Ok(table) = client.routes().await else { continue };
        let place = usize::try_from(random.below(table.groups.len().max(1) as u64)).unwrap_or(0);
        let Some(group) = table.groups.get(place) else { continue };
        let others: Vec<u32> = group
            .members
            .iter()
            .filter(|member| member.role == MemberRole::Voter && Some(member.node) != group.leader)
            .map(|member| member.node.0)
            .collect();
        let place = usize::try_from(random.below(others.len().max(1) as u64)).unwrap_or(0);
        let Some(to) = others.get(place) else { continue };
        if client.admin().deadline(DEADLINE).move_leader(group.id.0, *to, false).await.is_ok() {
            handed.takers.lock().push(*to);
        }
    }
}

/// Runs the scenario.
///
/// # Errors
/// When a bound does not hold, or the run itself fails.
pub async fn run(options: &Options) -> Result<()> {
    let mut cluster = Cluster::start(&options.old, NODES, "upgrade").await?;
    let outcome = drive(&mut cluster, options).await;
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let env = Env::real()?;
    let shape = Shape {
        clients: options.clients,
        keys: KEYS,
        deadline: DEADLINE,
        pace: None,
        seed: options.seed,
    };
    let mut steady = Steady::start(&env, cluster, shape).await?;
    let (counting, handed) = (Arc::new(Counting::default()), Arc::new(Handed::default()));
    let mut crew = Crew::new(&env.tasks);
    let old = Tool::new(&options.old, cluster);
    for number in 0..options.clients + OLD_CLIENTS {
        let (name, hand) = match number.checked_sub(options.clients) {
            None => ("new", Hand::Library(cluster.client().await?)),
            Some(_) => ("old", Hand::Tool(old.clone())),
        };
        let key = format!("{name}-client-{number}");
        crew.add(count(hand, key, env.clone(), Arc::clone(&counting)));
    }
    let random = Random::seeded(options.seed.wrapping_add(1));
    crew.add(hand_over(cluster.client().await?, random, Arc::clone(&handed)));

    go_on(&steady, &counting).await?;
    let new = Tool::new(&options.new, cluster);
    // The first release has neither this metric nor the next version.
    let can_roll_back = !versions(cluster, 1).await?.is_empty();
    for node in cluster.nodes() {
        let words = ["node", "can-stop", &node.to_string(), "--wait"];
        let can_stop = tokio::time::timeout(READY, new.run(DEADLINE, &words)).await;
        can_stop.with_context(|| format!("node {node} cannot be stopped"))??;
        cluster.stop(node).await?;
        run_new(cluster, node, options)?;
        whole(&new).await?;
        handed.takers.lock().clear();
        go_on(&steady, &counting).await?;
        println!("node {node} runs the new binary; led by turns: {}", turns(&handed).await?);
        if node < NODES && !can_roll_back {
            let versions = versions(cluster, node).await?;
            ensure!(
                versions == BTreeSet::from([1]),
                "too early: state machine versions {versions:?}"
            );
        }
    }
    wait_until("every group has gone over", READY, || async {
        versions(cluster, NODES).await.is_ok_and(|versions| versions == BTreeSet::from([RAISED]))
    })
    .await?;
    go_on(&steady, &counting).await?;
    println!("every group went over to state machine version {RAISED}");

    handed.stop.store(true, Ordering::Relaxed);
    counting.stop.store(true, Ordering::Relaxed);
    steady.stop().await?;
    crew.ended().await?;
    steady.none_failed()?;
    counting.none_failed()?;
    let keys = steady.check(&cluster.client().await?).await?;
    println!(
        "puts and gets: {}, 0 failed; {keys} keys read back, nothing acknowledged is lost",
        steady.answered()
    );
    println!(
        "increments: {} through the client library, {} through the old kvctl, 0 failed, all exact; the longest \
         with its read took {} ms",
        counting.by_library.load(Ordering::Relaxed),
        counting.by_tool.load(Ordering::Relaxed),
        counting.longest_us.load(Ordering::Relaxed) / 1_000
    );
    upgraded(&old, &new).await?;
    if can_roll_back {
        cluster.stop(NODES).await?;
        cluster.exchange_program(NODES, &options.old, &[]);
        cluster.start_node(NODES)?;
        whole(&new).await?;
        println!("node {NODES} is rolled back to the old binary");
        return upgraded(&old, &new).await;
    }
    refused(cluster, options).await?;
    whole(&new).await
}

/// Starts a node with the new binary.
fn run_new(cluster: &mut Cluster, node: u16, options: &Options) -> Result<()> {
    let version = RAISED.to_string();
    cluster.exchange_program(node, &options.new, &["--unsafe-machine-version", &version]);
    cluster.start_node(node)
}

/// The state machine versions of all groups on the nodes up to this one.
async fn versions(cluster: &Cluster, last: u16) -> Result<BTreeSet<u64>> {
    let mut found = BTreeSet::new();
    for node in 1..=last {
        let told = metrics(&cluster.http(node)).await?;
        found.extend(values(&told, "annulus_group_machine_version"));
    }
    Ok(found)
}

/// The old binary does not open a folder whose groups have gone over, and the new one goes on with it.
async fn refused(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let node = NODES;
    cluster.stop(node).await?;
    cluster.exchange_program(node, &options.old, &[]);
    let log = cluster.path().join(format!("node-{node}.log"));
    let before = std::fs::read_to_string(&log)?.len();
    cluster.start_node(node)?;
    let mut status = None;
    wait_until("the old binary has ended", READY, || {
        status = cluster.ended(node).ok().flatten();
        std::future::ready(status.is_some())
    })
    .await?;
    ensure!(!status.is_some_and(|status| status.success()), "the old binary took the folder");
    let said = std::fs::read_to_string(&log)?;
    let said = said.get(before..).unwrap_or_default().trim();
    ensure!(said.contains("version 2"), "the old binary does not say why it refuses: {said}");
    println!("the old binary refuses the folder of node {node}: {said}");
    run_new(cluster, node, options)
}

/// Waits until every kind of client has done some more, none of which may fail.
async fn go_on(steady: &Steady, counting: &Counting) -> Result<()> {
    counting.more(MORE).await?;
    steady.more(MORE).await?;
    steady.none_failed()
}

/// Waits until the next node may be stopped: every group has a leader and all of its members.
async fn whole(tool: &Tool) -> Result<()> {
    wait_until("all groups are healthy", READY, || async {
        let Ok(status) = tool.run(DEADLINE, &["status"]).await else { return false };
        let groups = &status["groups"];
        groups["total"].as_u64().is_some_and(|total| total > 0)
            && groups["healthy"] == groups["total"]
    })
    .await
}

/// Waits until each node has taken a leadership, and says how many were handed over since the last look.
async fn turns(handed: &Handed) -> Result<usize> {
    wait_until("each node has taken a leadership", READY, || {
        let takers: BTreeSet<u32> = handed.takers.lock().iter().copied().collect();
        std::future::ready(takers.len() == usize::from(NODES))
    })
    .await?;
    Ok(handed.takers.lock().len())
}

/// What holds when the last node is new.
async fn upgraded(old: &Tool, new: &Tool) -> Result<()> {
    for (name, tool) in [("new", new), ("old", old)] {
        // It fails for a difference, and when a replica could not be asked.
        tool.run(READY, &["verify"]).await?;
        println!("kvctl verify of the {name} binary finds no difference");
    }
    Ok(())
}
