//! Two fault-free scenarios, traced message by message: a put and a replica move.
//!
//! The traces are checked in under `docs/traces`. A test compares against them, so any change in the message flow shows
//! up in review. `annulus-sim --story` regenerates them.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::Client as Library;
use annulus_proto::v1;
use annulus_types::{GroupId, NodeId};
use anyhow::Context as _;

use crate::plan::{Growth, Plan};
use crate::routes::{Size, client_addr, client_host, host_of};
use crate::trace::Trace;
use crate::wire::{Described, Party, Tap};
use crate::world::World;
use crate::{idle, operator, run_on_thread};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const KEY: &str = "greeting";

const TIMES: &str = "\
Each message and each log sync takes 1 ms. Requests are shown at their send time and replies at their
arrival time. Followers learn of a commit with the next entry, or after 5 ms.";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// A client writes a key.
    Put,
    /// A node joins and receives a replica.
    Move,
}

impl Scenario {
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "put" => Some(Self::Put),
            "move" => Some(Self::Move),
            _ => None,
        }
    }

    /// Runs the scenario and returns its message trace.
    ///
    /// # Errors
    /// Fails if the cluster does not complete the scenario.
    pub fn run(self) -> anyhow::Result<String> {
        run_on_thread(1, move || async move {
            let plan = Plan { captures_traffic: true, ..Plan::quiet(Size::DEFAULT, Growth::Off) };
            let world = World::new(1, Trace::new(false), |_| plan);
            anyhow::ensure!(world.bootstrap().await, "cluster bootstrap failed");
            let actual = match self {
                Self::Put => put(&world).await,
                Self::Move => replica_moves(&world).await,
            };
            world.end().await;
            actual
        })?
    }
}

async fn settle(world: &World) -> anyhow::Result<()> {
    let is_idle = world.wait_until(WAIT_TIMEOUT, || idle::pending_work(world).is_none()).await;
    anyhow::ensure!(is_idle, "the cluster is still busy: {:?}", idle::pending_work(world));
    Ok(())
}

fn messages(world: &World) -> Vec<Described> {
    world.tap.as_ref().map(Tap::messages).unwrap_or_default()
}

async fn put(world: &World) -> anyhow::Result<String> {
    settle(world).await?;
    let endpoints = Size::DEFAULT.initial_node_ids().map(client_addr);
    let library = Library::builder().endpoints(endpoints).env(world.env()).connect().await?;
    // The first write also opens the client's writer (session), which the trace should not show.
    library.put(KEY, "hello").await?;
    let group = world.initial_route(KEY.as_bytes()).group;
    applied_everywhere(world, group).await?;
    let before = messages(world).len();
    library.put(KEY, "hello again").await?;
    applied_everywhere(world, group).await?;

    let messages = messages(world);
    let relevant = messages[before..].iter().filter(|it| it.group.is_none_or(|id| id == group.0));
    // Replies to earlier messages may still be in flight.
    let trace = text(relevant.skip_while(|message| message.from != Party::Host(client_host())));
    Ok(format!(
        "A client writes a key for the second time, directly to the leader of the key's group.\n{TIMES}\n\n{trace}"
    ))
}

/// Waits until all replicas of the group have the same applied index.
async fn applied_everywhere(world: &World, group: GroupId) -> anyhow::Result<()> {
    let are_equal = || {
        let replicas = world.processes().into_iter().filter_map(|process| process.group(group));
        let applied: BTreeSet<u64> = replicas.map(|replica| replica.applied_index()).collect();
        applied.len() == 1
    };
    anyhow::ensure!(world.wait_until(WAIT_TIMEOUT, are_equal).await, "a follower did not catch up");
    Ok(())
}

async fn replica_moves(world: &Arc<World>) -> anyhow::Result<String> {
    settle(world).await?;
    let node = NodeId(Size::DEFAULT.nodes);
    operator::join(world, node).await;
    let first = || {
        let (_, manager) = idle::manager(world)?;
        let state = manager.state().ok()?;
        let targets_node = |it: &&v1::Move| it.to.as_ref().is_some_and(|to| to.node == node.0);
        state.moves.iter().find(|it| it.state() == v1::MoveState::Done && targets_node(it)).cloned()
    };
    anyhow::ensure!(
        world.wait_until(WAIT_TIMEOUT, || first().is_some()).await,
        "no move completed"
    );
    let done = first().context("the completed move disappeared")?;
    let replaced = NodeId(done.from.as_ref().context("the move replaces no member")?.node);
    let messages = messages(world);
    let relevant = messages.iter().filter(|it| it.group == Some(done.group));
    let relevant = relevant.skip_while(|message| message.from != Party::Manager);
    // The manager's first command creates the new replica, and its second asks the leader to seed it.
    let seed = relevant.clone().filter(|message| message.from == Party::Manager).nth(1);
    let leader = name(seed.context("the manager sent no second command")?.to);
    Ok(format!(
        "Node {} has joined a three-node cluster and replaces node {} as a member of one group, whose leader\n\
         is {leader}. Pings, polls, reports and heartbeats are omitted.\n{TIMES}\n\n{}",
        node.0,
        replaced.0,
        text(relevant)
    ))
}

/// Formats one line per message, with milliseconds since the first. Each manager command starts a paragraph. Identical,
/// simultaneous messages are sorted by node.
fn text<'a>(messages: impl Iterator<Item = &'a Described>) -> String {
    let mut messages: Vec<&Described> = messages.collect();
    for same in
        messages.chunk_by_mut(|one, next| (one.at_us, &one.what) == (next.at_us, &next.what))
    {
        same.sort_by_key(|it| (it.from, it.to));
    }
    let mut text = String::new();
    let mut began_us = None;
    for Described { at_us, from, to, what, .. } in messages {
        let at_ms = (*at_us - *began_us.get_or_insert(*at_us)) / 1000;
        let gap = if *from == Party::Manager && !text.is_empty() { "\n" } else { "" };
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{gap}{at_ms:>5} ms  {:>7} -> {}: {what}", name(*from), name(*to));
    }
    text
}

fn name(party: Party) -> String {
    match party {
        Party::Manager => "manager".to_owned(),
        Party::Host(host) if host == client_host() => "client".to_owned(),
        Party::Host(host) => {
            let node = Size::DEFAULT.machine_ids().find(|node| host_of(*node) == host);
            node.map_or_else(|| host.to_string(), |node| format!("node {node}"))
        }
    }
}
