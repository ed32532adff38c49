//! Performs a rolling upgrade under load, and then grows the cluster.
//!
//! All nodes start with the old binary. Each in turn is stopped with SIGTERM, restarted with the new binary, and
//! awaited as described in `docs/operations/upgrade.md`. Leadership is transferred continuously, so that old nodes lead
//! new ones and vice versa. After `kvctl upgrade finish`, growth is turned on and six nodes join.
//!
//! Three kinds of clients run throughout:
//!
//! - a steady load of puts and verified linearizable gets;
//! - library clients that each increment their own counter, so that every result is predictable;
//! - the same increments through the old binary's `kvctl`, with one process per increment and per read.
//!
//! # Pass criteria
//!
//! - No operation of any client fails or has an unknown outcome within its 5 s deadline.
//! - No acknowledged write is lost, and the counters are exact.
//! - Further clients read snapshots throughout. Each is correct or fails, and one succeeds at the end.
//! - `kvctl verify` of both binaries finds no difference.
//! - No node ever counts a broken link, or hands over because of one.
//! - Every node received a leadership while the binaries were mixed. Otherwise the run proves nothing.
//! - Until `kvctl upgrade finish`, every group keeps its state machine version, and a node can be rolled back. Below
//!   version 3, a range delete fails with an error that names the command. The command is refused while a node runs the
//!   old binary.
//! - Afterwards a range delete removes exactly its keys, and the old binary rejects a data directory with a clear
//!   error.
//! - Below version 4, transactions, `Expire` and fences across tags fail with an error that names the command. Below
//!   version 5, a transaction that scans is refused. All of them work from those versions on.
//! - If both binaries have the same state machine version, there is nothing to finish. A node can then still be rolled
//!   back at the end.
//! - Groups are split as nodes join, until no node leads or holds more than 1.15 times its share of shards, or its
//!   share rounded up.
//! - A second cluster, which the old binary has grown, keeps its placement until an operator applies a plan (`finer`).

mod finer;
mod finish;
mod grow;
mod snapshots;
mod transactions;

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_client::{Client, NodeId};
use anyhow::{Result, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use super::setup::{Seed, on_cluster, positive};
use crate::cluster::{Cluster, Layout, READY};
use crate::faults::{admin, links, nodes};
use crate::load::{Counters, Load, Op, Order, Spec};
use crate::process::{ticker, wait_until};
use crate::program::{Program, binary};
use crate::secure::Operator;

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

#[derive(Debug, Args)]
pub struct Options {
    /// The older annulus binary
    #[arg(long, value_name = "PATH", value_parser = binary)]
    from: PathBuf,
    #[command(flatten)]
    program: Program,
    /// Concurrent clients
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = positive())]
    clients: u64,
    #[command(flatten)]
    seed: Seed,
}

/// The three kinds of clients.
struct Clients {
    steady: Load,
    counters: Load,
    old: Operator,
    /// The duration of each increment through the old `kvctl`, including its read.
    old_latencies: RefCell<Vec<Duration>>,
    is_over: Cell<bool>,
}

impl Clients {
    async fn start(cluster: &Cluster, options: &Options) -> Result<Self> {
        let steady = Spec::steady(options.clients * KEYS, options.seed.get()).must_succeed();
        let counters = Spec {
            mix: vec![(Op::Increment, 1), (Op::CounterGet, 1)],
            order: Order::Rotating,
            counters: Counters::PerCaller(1),
            ..steady.clone()
        };
        Ok(Self {
            steady: Load::start(steady, cluster.clients(options.clients).await?),
            counters: Load::start(counters, cluster.clients(options.clients).await?),
            old: Operator::new(&options.from, cluster, Vec::new()),
            old_latencies: RefCell::default(),
            is_over: Cell::new(false),
        })
    }

    /// Increments and reads a counter through the old `kvctl`. Stops at the first error or unexpected result.
    async fn count_with_old_kvctl(&self, number: u64) -> Result<()> {
        for sum in (1_u64..).take_while(|_| !self.is_over.get()) {
            let (key, began) = (format!("old-client-{number}"), Instant::now());
            let counted = self.old.json(DEADLINE, &format!("incr {key}")).await?;
            let found = self.old.json(DEADLINE, &format!("get {key}")).await?;
            let is_exact = counted["value"] == sum && found["value"] == sum.to_string().as_str();
            ensure!(is_exact, "{key}: got {counted} and {found}, expected {sum}");
            self.old_latencies.borrow_mut().push(began.elapsed());
        }
        Ok(())
    }

    /// Waits for every kind of client to make progress without failures.
    async fn wait_for_progress(&self) -> Result<()> {
        let done = || self.old_latencies.borrow().len() as u64;
        let wanted = done() + OPS_PER_STEP;
        wait_until("more increments complete", READY, || async { done() >= wanted }).await?;
        self.counters.wait_for_ops(2 * OPS_PER_STEP).await?;
        self.steady.wait_for_ops(OPS_PER_STEP).await
    }

    async fn finish(&mut self, client: &Client) -> Result<()> {
        self.steady.finish(client).await?;
        self.counters.finish(client).await?;
        let (old, new) =
            (self.old_latencies.take(), self.counters.stats().count(|_, op| op.is_write()));
        let slowest = Duration::from_micros(self.counters.total().longest_us);
        println!(
            "increments: {} through the client library, {} through the old kvctl, 0 failed, all exact; the slowest \
             took {} ms",
            new.succeeded,
            old.len(),
            old.iter().copied().fold(slowest, Duration::max).as_millis()
        );
        Ok(())
    }
}

pub async fn run(options: &Options) -> Result<()> {
    let (old, program) = (&Program::at(&options.from), &options.program.find()?);
    on_cluster(old, "upgrade", Layout::default(), async |cluster| {
        let mut clients = Clients::start(cluster, options).await?;
        let (client, new) = (cluster.client().await?, Operator::new(program, cluster, Vec::new()));
        let readers = Box::pin(snapshots::Readers::connect(cluster, options.seed.get())).await?;
        let steps = Box::pin(async {
            let was_raised = Box::pin(upgrade(cluster, options, &new, &clients)).await?;
            grow::split_and_balance(cluster, &client, &new, program).await?;
            clients.wait_for_progress().await?;
            readers.finish().await?;
            clients.is_over.set(true);
            Ok(was_raised)
        });
        let counting = (0..OLD_CLIENTS).map(|number| clients.count_with_old_kvctl(number));
        let reading = Box::pin(readers.run());
        let (was_raised, ..) = tokio::try_join!(steps, try_join_all(counting), reading)?;
        clients.finish(&cluster.client().await?).await?;
        verify_replicas(&clients.old, &new).await?;
        if was_raised {
            check_downgrade_rejected(cluster, &options.from, program).await?;
            wait_healthy(&new).await?;
            return links::ensure_none_broken(cluster);
        }
        nodes::restart_as(cluster, NODES, &options.from, &[]).await?;
        cluster.wait_ready().await?;
        wait_healthy(&new).await?;
        println!("node {NODES} runs the old binary again, on the data of the grown cluster");
        verify_replicas(&clients.old, &new).await?;
        links::ensure_none_broken(cluster)
    })
    .await?;
    on_cluster(old, "upgrade-grown", Layout::default(), async |cluster| {
        Box::pin(finer::check(cluster, options, program)).await?;
        links::ensure_none_broken(cluster)
    })
    .await
}

/// Upgrades every node while leadership keeps moving. Returns whether the state machine version was raised.
async fn upgrade(
    cluster: &mut Cluster,
    options: &Options,
    kvctl: &Operator,
    clients: &Clients,
) -> Result<bool> {
    let (client, random) = (cluster.client().await?, options.seed.random());
    let (targets, is_over) = (RefCell::new(Vec::new()), Cell::new(false));
    let transfers = async {
        let mut ticks = ticker(TRANSFER_INTERVAL);
        while !is_over.get() {
            ticks.tick().await;
            // Failures are expected while a node is down or the manager has no leader.
            let Ok(group) = admin::pick_group(&client, &random).await else { continue };
            let accepted = admin::request_transfer(&client, group, &random).await;
            targets.borrow_mut().extend(accepted);
        }
        anyhow::Ok(())
    };
    let steps = async {
        clients.wait_for_progress().await?;
        finish::write_keys(&client).await?;
        let (old_version, new) = (cluster.machine_version().await?, options.program.find()?);
        let raises_version = old_version < finish::NEW_VERSION;
        // The last node is upgraded, rolled back and upgraded again.
        let upgrades = cluster.nodes().map(|node| (node, "new", &new));
        let rollback = [(NODES, "old", &options.from), (NODES, "new", &new)];
        for (node, name, program) in upgrades.chain(rollback) {
            kvctl.json(DEADLINE, &format!("node can-stop {node} --wait")).await?;
            nodes::restart_as(cluster, node, program, &[]).await?;
            wait_healthy(kvctl).await?;
            targets.take();
            clients.wait_for_progress().await?;
            wait_until("leadership has been transferred to every node", READY, || async {
                cluster.nodes().all(|node| targets.borrow().contains(&NodeId(node.into())))
            })
            .await?;
            let count = targets.borrow().len();
            println!(
                "node {node} runs the {name} binary; {count} leadership transfers since its restart"
            );
            if raises_version {
                let has_old_node = node < NODES || name == "old";
                finish::check_unfinished(cluster, kvctl, old_version, has_old_node).await?;
                Box::pin(transactions::check(cluster, old_version)).await?;
            }
        }
        finish::finish_and_delete(cluster, &client, kvctl).await?;
        Box::pin(transactions::check(cluster, finish::NEW_VERSION)).await?;
        clients.wait_for_progress().await?;
        is_over.set(true);
        Ok(raises_version)
    };
    Ok(tokio::try_join!(steps, transfers)?.0)
}

/// Checks that the old binary rejects an upgraded data directory, then restarts the node with the new binary.
async fn check_downgrade_rejected(cluster: &mut Cluster, old: &Path, new: &Path) -> Result<()> {
    let node = NODES;
    cluster.stop(node).await?;
    cluster.set_program(node, old, &[]);
    let log = cluster.path().join(format!("node-{node}.log"));
    let before = std::fs::read_to_string(&log)?.len();
    cluster.start_node(node)?;
    let exit = nodes::wait_exit(cluster, node, READY).await?;
    ensure!(!exit.success(), "the old binary accepted the upgraded data directory");
    let output_text = std::fs::read_to_string(&log)?;
    let output_text = output_text.get(before..).unwrap_or_default().trim();
    ensure!(
        // Release 0.1.1 already rejects the log, whose format has version 2.
        [finish::NEW_VERSION, 2].iter().any(|it| output_text.contains(&format!("version {it}"))),
        "the old binary's error does not name the version: {output_text}"
    );
    println!("the old binary rejects the data directory of node {node}: {output_text}");
    cluster.set_program(node, new, &[]);
    cluster.start_node(node)
}

/// Waits until every group has a leader and all of its members, so that the next node can be stopped.
async fn wait_healthy(kvctl: &Operator) -> Result<()> {
    wait_until("all groups are healthy", READY, || async {
        let Ok(status) = kvctl.json(DEADLINE, "status").await else { return false };
        let groups = &status["groups"];
        groups["total"].as_u64().is_some_and(|total| total > 0)
            && groups["healthy"] == groups["total"]
    })
    .await
}

/// Runs `kvctl verify` with both binaries.
async fn verify_replicas(old: &Operator, new: &Operator) -> Result<()> {
    for (name, kvctl) in [("new", new), ("old", old)] {
        // The command fails if replicas differ or a replica is unreachable.
        kvctl.json(READY, "verify").await?;
        println!("kvctl verify of the {name} binary finds no difference");
    }
    Ok(())
}
