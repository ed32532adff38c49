//! Two stories, told message by message: what a cluster does for a put, and for a replica that moves.
//!
//! Nothing goes wrong in them. They stand in `docs/traces`, and a test compares: a change that makes the cluster
//! say more or less for the same thing shows there. `annulus-sim --story` prints them anew.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::Client as Library;
use annulus_proto::v1;
use annulus_types::{GroupId, NodeId, token_of};
use anyhow::Context as _;

use crate::plan::Plan;
use crate::routes::{Size, client_addr, desk, host_of};
use crate::trace::Trace;
use crate::wire::{Party, Said, Tap};
use crate::world::World;
use crate::{on_a_thread, rest};

/// Whatever is awaited here takes less.
const LIMIT: Duration = Duration::from_secs(60);
const KEY: &str = "greeting";

const TIMES: &str = "\
Each message and each sync of a log takes a millisecond. A request has the time at which it left, an
answer the time at which it arrived. Followers hear of a commit with the next entry, or 5 ms later.";

/// What can be told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Story {
    /// A client writes a key.
    Put,
    /// A node has joined and gets a replica.
    Move,
}

impl Story {
    /// The story of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "put" => Some(Self::Put),
            "move" => Some(Self::Move),
            _ => None,
        }
    }

    fn introduction(self) -> &'static str {
        match self {
            Self::Put => {
                "A client writes a key for the second time. The node that it asks leads the key's group."
            }
            Self::Move => {
                "A fourth node has joined three others. It gets a replica of a group, in place of node 3. Node 1\n\
                 leads both that group and the manager. Pings, polls, reports and heartbeats are left out."
            }
        }
    }

    /// Plays the story and returns it as text.
    ///
    /// # Errors
    /// When the cluster does not do what the story is about.
    pub fn tell(self) -> anyhow::Result<String> {
        on_a_thread(1, move || async move {
            let world = World::new(1, Trace::new(false), |_| Plan::quiet());
            anyhow::ensure!(world.birth().await, "the cluster was not born");
            let told = match self {
                Self::Put => put(&world).await,
                Self::Move => replica_moves(&world).await,
            };
            world.end().await;
            Ok(format!("{}\n{TIMES}\n\n{}", self.introduction(), told?))
        })?
    }
}

async fn settle(world: &World) -> anyhow::Result<()> {
    let rests = world.wait_until(LIMIT, || rest::unrest(world).is_none()).await;
    anyhow::ensure!(rests, "the cluster does not come to rest: {:?}", rest::unrest(world));
    Ok(())
}

fn said(world: &World) -> Vec<Said> {
    world.tap.as_ref().map(Tap::said).unwrap_or_default()
}

async fn put(world: &World) -> anyhow::Result<String> {
    settle(world).await?;
    let endpoints = Size::DEFAULT.founder_ids().map(client_addr);
    let library = Library::builder().endpoints(endpoints).env(world.env()).connect().await?;
    // The first write opens the client's writer.
    library.put(KEY, "hello").await?;
    let routes = world.routes();
    let shard = routes.shard_of(token_of(KEY.as_bytes()));
    let group = routes.group_of(shard).context("no group has the key")?.id;
    applied_everywhere(world, group).await?;
    let before = said(world).len();
    library.put(KEY, "hello again").await?;
    applied_everywhere(world, group).await?;

    let said = said(world);
    let about = said[before..].iter().filter(|said| said.group.is_none_or(|it| it == group.0));
    Ok(text(about))
}

/// Waits until the followers have applied what the leader has.
async fn applied_everywhere(world: &World, group: GroupId) -> anyhow::Result<()> {
    let are_equal = || {
        let replicas = world.processes().into_iter().filter_map(|process| process.group(group));
        let applied: BTreeSet<u64> = replicas.map(|replica| replica.applied_index()).collect();
        applied.len() == 1
    };
    anyhow::ensure!(world.wait_until(LIMIT, are_equal).await, "a follower stays behind");
    Ok(())
}

async fn replica_moves(world: &Arc<World>) -> anyhow::Result<String> {
    settle(world).await?;
    let node = NodeId(Size::DEFAULT.nodes());
    world.machine(node).set_in_service(true);
    world.boot(node).await;
    let first = || {
        let (_, manager) = rest::manager(world)?;
        let state = manager.state().ok()?;
        let comes = |it: &&v1::Move| it.to.as_ref().is_some_and(|to| to.node == node.0);
        state.moves.iter().find(|it| it.state() == v1::MoveState::Done && comes(it)).cloned()
    };
    anyhow::ensure!(world.wait_until(LIMIT, || first().is_some()).await, "nothing moved");
    let done = first().context("the move is forgotten")?;
    let said = said(world);
    let about = said.iter().filter(|said| said.group == Some(done.group));
    Ok(text(about.skip_while(|said| said.from != Party::Manager)))
}

/// One line for each message, with milliseconds since the first. Each order of the manager begins a paragraph.
/// When several say the same at the same time, they stand in the order of the nodes.
fn text<'a>(said: impl Iterator<Item = &'a Said>) -> String {
    let mut said: Vec<&Said> = said.collect();
    for same in said.chunk_by_mut(|one, next| (one.at_us, &one.what) == (next.at_us, &next.what)) {
        same.sort_by_key(|said| (said.from, said.to));
    }
    let mut text = String::new();
    let mut began_us = None;
    for Said { at_us, from, to, what, .. } in said {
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
        Party::Host(host) if host == desk() => "client".to_owned(),
        Party::Host(host) => {
            let node = Size::DEFAULT.machine_ids().find(|node| host_of(*node) == host);
            node.map_or_else(|| host.to_string(), |node| format!("node {node}"))
        }
    }
}
