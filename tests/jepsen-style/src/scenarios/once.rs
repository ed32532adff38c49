//! Checks that every mutation applies exactly once although one reply in three is lost.
//!
//! Clients increment a few counters over networks that drop replies ([`super::lossy`]), and retry automatically through
//! any node. At a quarter, half and three quarters of the increments, respectively, a node is drained, a leader is
//! killed and restarted, and a leadership is transferred. Increments continue until all of that is done, so there may
//! be more than requested.
//!
//! # Pass criteria
//!
//! - No call fails or has an unknown outcome within its 30 s deadline.
//! - Each counter equals the number of increments sent to it, and they all returned distinct values.
//! - At least one reply in five was lost (a safe margin for a few hundred replies), and the counters' groups had at
//!   least one replica replacement and one leader change. Otherwise the run proves nothing.
//!
//! After a broken connection, a client avoids that node for a second. To keep up the load, each client has several
//! library instances, each with its own connections and writers (client sessions) and one increment in flight.
//!
//! The client library never reuses an operation id for a different mutation, so `annulus/tests/once.rs` covers that
//! case.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::{Client, MoveKind, MoveState, NodeChange, NodeChangeKind, NodeId};
use annulus_runtime::{Env, Random};
use annulus_types::{GroupId, MemberRole};
use anyhow::{Context, Result, ensure};

use super::counters::{COUNTERS, Counters};
use super::lossy::{Losses, LossyNetwork};
use crate::client_tasks::ClientTasks;
use crate::cluster::{Cluster, READY};
use crate::process::wait_until;

const NODES: u16 = 4;
/// Raft groups per node. A single group keeps the drain short.
const LANES: u32 = 1;
const HANDLES: u64 = 8;
/// One in this many replies is dropped.
const DROP_ONE_IN: u64 = 3;
/// At least one in this many replies must actually have been lost.
const MIN_LOSS_ONE_IN: u64 = 5;
/// Time allowed for a drain or a leadership transfer.
const MOVES_TIMEOUT: Duration = Duration::from_secs(240);
/// Time allowed for all increments. If progress stops, a call fails long before this.
const INCREMENTS_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Number of increments to wait for while the killed node is down.
const INCREMENTS_WHILE_DOWN: u64 = 100;

#[derive(Clone, Debug)]
pub struct Options {
    pub program: PathBuf,
    /// Minimum number of increments.
    pub increments: u64,
    /// Number of clients. Each runs eight instances of the client library, with separate connections.
    pub clients: u64,
    /// Random seed for counters, dropped replies and fault targets. Timing is not reproducible.
    pub seed: u64,
}

/// State shared by all client tasks.
#[derive(Debug)]
struct Work {
    increments: u64,
    counters: Counters,
    claimed: AtomicU64,
    /// Set once all faults are over.
    faults_finished: AtomicBool,
}

impl Work {
    /// Returns whether to send another increment.
    fn should_continue(&self) -> bool {
        let is_missing = self.claimed.fetch_add(1, Ordering::Relaxed) < self.increments;
        !self.counters.has_failed() && (is_missing || !self.faults_finished.load(Ordering::Relaxed))
    }

    /// Waits until `done` increments have succeeded. Fails if any increment has failed.
    async fn wait_for_increments(&self, done: u64) -> Result<()> {
        wait_until("enough increments have completed", INCREMENTS_TIMEOUT, || {
            let is_reached = self.counters.done() >= done;
            std::future::ready(is_reached || self.counters.has_failed())
        })
        .await?;
        self.counters.ensure_no_failures()
    }
}

async fn count(client: Client, work: Arc<Work>, random: Random) {
    while work.should_continue() {
        work.counters.add(&client, &random).await;
    }
}

pub async fn run(options: &Options) -> Result<()> {
    let mut cluster = Cluster::start_with_lanes(&options.program, NODES, "once", LANES).await?;
    let outcome = drive(&mut cluster, options).await;
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let env = Env::real()?;
    let client = cluster.client().await?;
    let table = client.routes().await?;
    let work = Arc::new(Work {
        increments: options.increments,
        counters: Counters::new(&table)?,
        claimed: AtomicU64::new(0),
        faults_finished: AtomicBool::new(false),
    });
    let losses = Arc::new(Losses::default());
    let client_tasks = start(&env, cluster, options, &work, &losses).await?;
    let replacements =
        inject_faults(cluster, &client, &work, &Random::seeded(options.seed)).await?;
    work.faults_finished.store(true, Ordering::Relaxed);
    client_tasks.join().await?;
    let counters = &work.counters;
    counters.ensure_no_failures()?;
    let done = counters.done();
    let (replies, lost) = (losses.replies(), losses.lost());
    let changes = counters.leader_changes();
    println!("increments: {done} on {COUNTERS} counters, 0 failed or unknown");
    println!("attempts: {}", counters.attempts());
    println!("replies: {replies}, of which {lost} were lost with their connection");
    println!(
        "replicas replaced in the counters' groups: {replacements}; leader changes seen: {changes}"
    );
    counters.verify(&client).await?;
    println!(
        "every counter equals its number of increments, and all increments returned distinct values"
    );
    ensure!(lost * MIN_LOSS_ONE_IN >= replies, "too few replies were lost: {lost} of {replies}");
    ensure!(
        replacements > 0 && changes > 0,
        "expected replica replacements and leader changes, got {replacements} and {changes}"
    );
    Ok(())
}

/// Starts the client tasks that send the increments.
async fn start(
    env: &Env,
    cluster: &Cluster,
    options: &Options,
    work: &Arc<Work>,
    losses: &Arc<Losses>,
) -> Result<ClientTasks> {
    let random = Random::seeded(options.seed.wrapping_add(1));
    let mut clients = Vec::new();
    for _ in 0..options.clients.saturating_mul(HANDLES) {
        let network_random = Random::seeded(random.u64());
        let network = LossyNetwork::new(
            Arc::clone(&env.network),
            network_random,
            DROP_ONE_IN,
            Arc::clone(losses),
        );
        let building = Client::builder().endpoints(cluster.endpoints());
        clients.push(building.network(Arc::new(network)).connect().await?);
    }
    losses.arm();
    let mut client_tasks = ClientTasks::new(&env.tasks);
    for client in clients {
        client_tasks.add(count(client, Arc::clone(work), Random::seeded(random.u64())));
    }
    Ok(client_tasks)
}

/// Injects the three faults as the increments progress. Returns how many replicas the counters' groups replaced.
async fn inject_faults(
    cluster: &mut Cluster,
    client: &Client,
    work: &Work,
    random: &Random,
) -> Result<usize> {
    work.wait_for_increments(work.increments / 4).await?;
    let before = replacements(client, work).await?;
    let drained = u16::try_from(random.below(u64::from(NODES)) + 1)?;
    drain(client, u32::from(drained)).await?;
    let replacements = replacements(client, work).await?.saturating_sub(before);
    println!("node {drained} is drained");

    work.wait_for_increments(work.increments / 2).await?;
    let counter = work.counters.any(random)?;
    let killed = cluster.leader_of(client, &counter.key).await?;
    cluster.kill(killed)?;
    work.wait_for_increments(work.counters.done() + INCREMENTS_WHILE_DOWN).await?;
    cluster.start_node(killed)?;
    cluster.wait_ready().await?;
    println!("node {killed} was killed and restarted");

    work.wait_for_increments(work.increments / 4 * 3).await?;
    let to = move_leader(client, counter.group).await?;
    println!("leadership of group {} was transferred to node {to}", counter.group);
    Ok(replacements)
}

/// Counts completed replica replacements in the counters' groups, within the manager's retained history.
async fn replacements(client: &Client, work: &Work) -> Result<usize> {
    let groups = work.counters.groups();
    let moves = client.admin().moves(true).await?;
    let done = moves.iter().filter(|step| {
        step.kind() == MoveKind::Reseat
            && step.state() == MoveState::Done
            && groups.contains(&GroupId(step.group))
    });
    Ok(done.count())
}

/// Drains a node and waits until it is empty.
async fn drain(client: &Client, node: u32) -> Result<()> {
    let change = NodeChange { node, change: Some(NodeChangeKind::Draining(true)) };
    client.admin().change_node(change, false).await?;
    wait_until("the node is drained and all moves have finished", MOVES_TIMEOUT, || async {
        let Ok(overview) = client.admin().overview().await else { return false };
        let mut nodes = overview.nodes.iter();
        overview.moves.is_empty() && nodes.any(|known| known.node == node && known.seats == 0)
    })
    .await
}

/// Transfers a group's leadership to another member and waits until that member leads.
async fn move_leader(client: &Client, group: GroupId) -> Result<NodeId> {
    let wanted = Cell::new(None);
    // The manager rejects the transfer until it has had a heartbeat from the restarted member.
    wait_until("the manager accepts the leadership transfer", MOVES_TIMEOUT, || async {
        wanted.set(transfer_leadership(client, group).await);
        wanted.get().is_some()
    })
    .await?;
    wait_until("another member leads the group", MOVES_TIMEOUT, || async {
        let Ok(table) = client.routes().await else { return false };
        table.group(group).is_some_and(|route| route.leader == wanted.get())
    })
    .await?;
    wanted.get().context("no transfer target was chosen")
}

async fn transfer_leadership(client: &Client, group: GroupId) -> Option<NodeId> {
    let table = client.routes().await.ok()?;
    let route = table.group(group)?;
    let leader = route.leader?;
    let mut voters = route.members.iter().filter(|member| member.role == MemberRole::Voter);
    let to = voters.find(|member| member.node != leader)?.node;
    client.admin().deadline(READY).move_leader(group.0, to.0, false).await.ok()?;
    Some(to)
}
