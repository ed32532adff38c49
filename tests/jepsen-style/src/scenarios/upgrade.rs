//! Performs a rolling upgrade under load, and then grows the cluster.
//!
//! All nodes start with the old binary. Each in turn is stopped with SIGTERM, restarted with the new binary, and
//! awaited as described in `docs/operations.md`. Leadership is transferred continuously, so that old nodes lead new
//! ones and vice versa. After `kvctl upgrade finish`, growth is turned on and six nodes join.
//!
//! Three kinds of clients run throughout:
//!
//! - a [`Steady`] load of puts and verified linearizable gets;
//! - library clients that each increment their own counter, so that every result is predictable;
//! - the same increments through the old binary's `kvctl`, with one process per increment and per read.
//!
//! # Pass criteria
//!
//! - No operation of any client fails or has an unknown outcome within its 5 s deadline.
//! - No acknowledged write is lost, and the counters are exact.
//! - `kvctl verify` of both binaries finds no difference.
//! - Every node received a leadership while the binaries were mixed. Otherwise the run proves nothing.
//! - Until `kvctl upgrade finish`, every group keeps its state machine version, and a node can be rolled back. Below
//!   version 3, a range delete fails with an error that names the command. The command is refused while a node runs the
//!   old binary.
//! - Afterwards a range delete removes exactly its keys, and the old binary rejects a data directory with a clear
//!   error.
//! - If both binaries have the same state machine version, there is nothing to finish. A node can then still be rolled
//!   back at the end.
//! - Groups are split as nodes join, until max/mean is at most 1.25 for shard copies and 1.5 for leaders.

mod finish;
mod grow;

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
use crate::client_tasks::ClientTasks;
use crate::cluster::{Cluster, READY};
use crate::process::wait_until;

const NODES: u16 = 3;
/// Keys per client of the steady load.
const KEYS: u64 = 64;
/// Deadline of each operation.
const DEADLINE: Duration = Duration::from_secs(5);
/// Number of concurrent processes of the old `kvctl`.
const OLD_CLIENTS: u64 = 2;
const TRANSFER_INTERVAL: Duration = Duration::from_millis(250);
/// Number of operations that each kind of client must complete between two steps.
const OPS_PER_STEP: u64 = 100;

#[derive(Clone, Debug)]
pub struct Options {
    /// The binary to upgrade from.
    pub old: PathBuf,
    /// The binary to upgrade to.
    pub new: PathBuf,
    /// Number of clients of the steady load, and also of incrementing library clients.
    pub clients: u64,
    /// Random seed for keys and leadership transfers. Timing is not reproducible.
    pub seed: u64,
}

/// Runs the `kvctl` subcommand of a binary.
#[derive(Clone, Debug)]
struct Kvctl {
    program: PathBuf,
    endpoints: String,
}

impl Kvctl {
    fn new(program: &std::path::Path, cluster: &Cluster) -> Self {
        Self { program: program.to_owned(), endpoints: cluster.endpoints().join(",") }
    }

    /// Runs a command and parses its JSON output.
    async fn run(&self, timeout: Duration, arguments: &[&str]) -> Result<Value> {
        let timeout = format!("{}ms", timeout.as_millis());
        let output = tokio::process::Command::new(&self.program)
            .args(["kvctl", "-o", "json", "--endpoints", &self.endpoints, "--timeout", &timeout])
            .args(arguments)
            .kill_on_drop(true)
            .output()
            .await?;
        if !output.status.success() {
            let output_text = String::from_utf8_lossy(&output.stderr);
            bail!(
                "kvctl {} failed, {}: {}",
                arguments.join(" "),
                output.status,
                output_text.trim()
            );
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

/// A client that increments a counter and reads it back.
enum Incrementer {
    Library(Client),
    Kvctl(Kvctl),
}

impl Incrementer {
    /// Increments `key`. Returns the result of the increment and the value read afterwards.
    async fn add(&self, key: &str) -> Result<(i64, i64)> {
        match self {
            Self::Library(client) => {
                let counted = client.incr(key.to_owned(), 1).deadline(DEADLINE).await?;
                let found = client.get(key.to_owned()).deadline(DEADLINE).await?;
                let value = found.value.context("the counter is missing")?;
                Ok((counted.value, std::str::from_utf8(&value)?.parse()?))
            }
            Self::Kvctl(kvctl) => {
                let counted = kvctl.run(DEADLINE, &["incr", key]).await?;
                let found = kvctl.run(DEADLINE, &["get", key]).await?;
                let value = found["value"].as_str().context("the counter is missing")?;
                Ok((
                    counted["value"].as_i64().context("kvctl incr printed no value")?,
                    value.parse()?,
                ))
            }
        }
    }
}

/// State shared by the incrementing clients.
#[derive(Debug, Default)]
struct Counting {
    stop: AtomicBool,
    by_library: AtomicU64,
    by_kvctl: AtomicU64,
    longest_us: AtomicU64,
    failures: Mutex<Vec<String>>,
}

impl Counting {
    fn done(&self, incrementer: &Incrementer) -> &AtomicU64 {
        match incrementer {
            Incrementer::Library(_) => &self.by_library,
            Incrementer::Kvctl(_) => &self.by_kvctl,
        }
    }

    fn ensure_no_failures(&self) -> Result<()> {
        let failures = self.failures.lock();
        ensure!(failures.is_empty(), "increments failed: {}", failures.join("; "));
        Ok(())
    }

    /// Waits until each kind of client has completed `count` more increments. Fails if any increment has failed.
    async fn wait_for_ops(&self, count: u64) -> Result<()> {
        let done = [&self.by_library, &self.by_kvctl];
        let before = done.map(|done| done.load(Ordering::Relaxed));
        wait_until("more increments complete", READY, || {
            let mut pairs = done.iter().zip(before);
            let have_progressed =
                pairs.all(|(done, before)| done.load(Ordering::Relaxed) >= before + count);
            std::future::ready(have_progressed || !self.failures.lock().is_empty())
        })
        .await?;
        self.ensure_no_failures()
    }
}

/// Increments a key that no other client uses. Stops at the first error or unexpected result.
async fn count(incrementer: Incrementer, key: String, env: Env, counting: Arc<Counting>) {
    let mut sum = 0;
    while !counting.stop.load(Ordering::Relaxed) {
        sum += 1;
        let began_us = env.clock.monotonic_us();
        let result = incrementer.add(&key).await;
        counting.longest_us.fetch_max(env.clock.monotonic_us() - began_us, Ordering::Relaxed);
        match result {
            Ok(result) if result == (sum, sum) => {
                counting.done(&incrementer).fetch_add(1, Ordering::Relaxed);
            }
            Ok(result) => {
                counting.failures.lock().push(format!("{key}: got {result:?}, expected {sum}"));
                return;
            }
            Err(error) => {
                counting.failures.lock().push(format!("{key}: {error:#}"));
                return;
            }
        }
    }
}

/// State shared with the task that transfers leadership, including the target of each accepted transfer.
#[derive(Debug, Default)]
struct Transfers {
    stop: AtomicBool,
    targets: Mutex<Vec<u32>>,
}

/// Repeatedly transfers the leadership of a random group. Ignores failures, which are expected while a node is down or
/// the manager has no leader.
async fn transfer_leadership(client: Client, random: Random, transfers: Arc<Transfers>) {
    let mut pace = tokio::time::interval(TRANSFER_INTERVAL);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !transfers.stop.load(Ordering::Relaxed) {
        pace.tick().await;
        let Ok(table) = client.routes().await else { continue };
        let index = usize::try_from(random.below(table.groups.len().max(1) as u64)).unwrap_or(0);
        let Some(group) = table.groups.get(index) else { continue };
        let others: Vec<u32> = group
            .members
            .iter()
            .filter(|member| member.role == MemberRole::Voter && Some(member.node) != group.leader)
            .map(|member| member.node.0)
            .collect();
        let index = usize::try_from(random.below(others.len().max(1) as u64)).unwrap_or(0);
        let Some(to) = others.get(index) else { continue };
        if client.admin().deadline(DEADLINE).move_leader(group.id.0, *to, false).await.is_ok() {
            transfers.targets.lock().push(*to);
        }
    }
}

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
    let (counting, transfers) = (Arc::new(Counting::default()), Arc::new(Transfers::default()));
    let mut client_tasks = ClientTasks::new(&env.tasks);
    let old = Kvctl::new(&options.old, cluster);
    for number in 0..options.clients + OLD_CLIENTS {
        let (name, incrementer) = match number.checked_sub(options.clients) {
            None => ("new", Incrementer::Library(cluster.client().await?)),
            Some(_) => ("old", Incrementer::Kvctl(old.clone())),
        };
        let key = format!("{name}-client-{number}");
        client_tasks.add(count(incrementer, key, env.clone(), Arc::clone(&counting)));
    }
    let random = Random::seeded(options.seed.wrapping_add(1));
    let client = cluster.client().await?;
    let mut transfer_task = ClientTasks::new(&env.tasks);
    transfer_task.add(transfer_leadership(client.clone(), random, Arc::clone(&transfers)));

    wait_for_progress(&steady, &counting).await?;
    let new = Kvctl::new(&options.new, cluster);
    finish::write_keys(&client).await?;
    let old_version = finish::old_version(cluster).await?;
    let raises_version = old_version < finish::NEW_VERSION;
    // The last node is upgraded, rolled back and upgraded again.
    let upgrades = cluster.nodes().map(|node| (node, "new", &options.new));
    let rollback = [(NODES, "old", &options.old), (NODES, "new", &options.new)];
    for (node, name, program) in upgrades.chain(rollback) {
        let arguments = ["node", "can-stop", &node.to_string(), "--wait"];
        let can_stop = tokio::time::timeout(READY, new.run(DEADLINE, &arguments)).await;
        can_stop.with_context(|| format!("node {node} did not become safe to stop"))??;
        cluster.stop(node).await?;
        cluster.set_program(node, program, &[]);
        cluster.start_node(node)?;
        wait_healthy(&new).await?;
        transfers.targets.lock().clear();
        wait_for_progress(&steady, &counting).await?;
        println!(
            "node {node} runs the {name} binary; {} leadership transfers since its restart",
            wait_for_transfers(&transfers).await?
        );
        if raises_version {
            let has_old_node = node < NODES || name == "old";
            finish::check_unfinished(cluster, &new, old_version, has_old_node).await?;
        }
    }
    finish::finish_and_delete(cluster, &client, &new).await?;
    wait_for_progress(&steady, &counting).await?;

    transfers.stop.store(true, Ordering::Relaxed);
    transfer_task.join().await?;
    Box::pin(grow::split_and_balance(cluster, &client, &new, &options.new)).await?;
    wait_for_progress(&steady, &counting).await?;

    counting.stop.store(true, Ordering::Relaxed);
    steady.stop().await?;
    client_tasks.join().await?;
    steady.ensure_no_failures()?;
    counting.ensure_no_failures()?;
    let keys = steady.check(&cluster.client().await?).await?;
    println!(
        "puts and gets: {}, 0 failed; {keys} keys read back, no acknowledged write lost",
        steady.succeeded()
    );
    println!(
        "increments: {} through the client library, {} through the old kvctl, 0 failed, all exact; the slowest took \
            {} ms including its read",
        counting.by_library.load(Ordering::Relaxed),
        counting.by_kvctl.load(Ordering::Relaxed),
        counting.longest_us.load(Ordering::Relaxed) / 1_000
    );
    verify_replicas(&old, &new).await?;
    if raises_version {
        check_downgrade_rejected(cluster, options).await?;
        return wait_healthy(&new).await;
    }
    cluster.stop(NODES).await?;
    cluster.set_program(NODES, &options.old, &[]);
    cluster.start_node(NODES)?;
    cluster.wait_ready().await?;
    wait_healthy(&new).await?;
    println!("node {NODES} runs the old binary again, on the data of the grown cluster");
    verify_replicas(&old, &new).await
}

/// Checks that the old binary rejects an upgraded data directory, then restarts the node with the new binary.
async fn check_downgrade_rejected(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let node = NODES;
    cluster.stop(node).await?;
    cluster.set_program(node, &options.old, &[]);
    let log = cluster.path().join(format!("node-{node}.log"));
    let before = std::fs::read_to_string(&log)?.len();
    cluster.start_node(node)?;
    let mut status = None;
    wait_until("the old binary has exited", READY, || {
        status = cluster.exit_status(node).ok().flatten();
        std::future::ready(status.is_some())
    })
    .await?;
    ensure!(
        !status.is_some_and(|status| status.success()),
        "the old binary accepted the upgraded data directory"
    );
    let output_text = std::fs::read_to_string(&log)?;
    let output_text = output_text.get(before..).unwrap_or_default().trim();
    ensure!(
        // Release 0.1.1 already rejects the log, whose format has version 2.
        [finish::NEW_VERSION, 2].iter().any(|it| output_text.contains(&format!("version {it}"))),
        "the old binary's error does not name the version: {output_text}"
    );
    println!("the old binary rejects the data directory of node {node}: {output_text}");
    cluster.set_program(node, &options.new, &[]);
    cluster.start_node(node)
}

/// Waits for every kind of client to make progress without failures.
async fn wait_for_progress(steady: &Steady, counting: &Counting) -> Result<()> {
    counting.wait_for_ops(OPS_PER_STEP).await?;
    steady.wait_for_ops(OPS_PER_STEP).await?;
    steady.ensure_no_failures()
}

/// Waits until every group has a leader and all of its members, so that the next node can be stopped.
async fn wait_healthy(kvctl: &Kvctl) -> Result<()> {
    wait_until("all groups are healthy", READY, || async {
        let Ok(status) = kvctl.run(DEADLINE, &["status"]).await else { return false };
        let groups = &status["groups"];
        groups["total"].as_u64().is_some_and(|total| total > 0)
            && groups["healthy"] == groups["total"]
    })
    .await
}

/// Waits until leadership has been transferred to every node. Returns the number of transfers recorded.
async fn wait_for_transfers(transfers: &Transfers) -> Result<usize> {
    wait_until("leadership has been transferred to every node", READY, || {
        let targets: BTreeSet<u32> = transfers.targets.lock().iter().copied().collect();
        std::future::ready(targets.len() == usize::from(NODES))
    })
    .await?;
    Ok(transfers.targets.lock().len())
}

/// Runs `kvctl verify` with both binaries.
async fn verify_replicas(old: &Kvctl, new: &Kvctl) -> Result<()> {
    for (name, kvctl) in [("new", new), ("old", old)] {
        // The command fails if replicas differ or a replica is unreachable.
        kvctl.run(READY, &["verify"]).await?;
        println!("kvctl verify of the {name} binary finds no difference");
    }
    Ok(())
}
