//! Watches the manager split groups and rebalance after a node joins.
//!
//! The splits and moves are those that `kvctl moves --all` lists, and each node's share comes from the routing table.
//! Rebalancing is complete when the manager has nothing left to do, and every node leads shards, and none leads or holds
//! more than its limit.
//!
//! Failed requests are retried. If rebalancing takes too long, it is paused and the running moves get a short time to
//! finish, so that the tour continues with a stable routing table.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_client::{Client, NodeId, RoutingTable};
use annulus_proto::v1;
use annulus_runtime::Env;
use annulus_text::names::GroupNames;
use annulus_text::units::human_bytes;
use annulus_types::MemberRole;
use anyhow::bail;

use super::report::Report;
use super::text::seconds;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a new node may take until the manager marks it as up.
const UP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long running moves may take to finish after rebalancing is paused.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's share of the shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Share {
    /// The number of shards in the node's voting replicas.
    pub(super) replicas: u32,
    /// The number of shards whose preferred leader is this node.
    pub(super) homes: u32,
}

pub(super) fn shares(table: &RoutingTable) -> BTreeMap<NodeId, Share> {
    let mut shares: BTreeMap<NodeId, Share> =
        table.nodes.iter().map(|node| (node.id, Share::default())).collect();
    for group in &table.groups {
        let shards = table.shards.iter().filter(|shard| shard.group == group.id).count() as u32;
        shares.entry(group.home).or_default().homes += shards;
        for member in group.members.iter().filter(|member| member.role == MemberRole::Voter) {
            shares.entry(member.node).or_default().replicas += shards;
        }
    }
    shares
}

/// Whether there are `nodes` nodes and their shares are balanced.
fn is_balanced(shares: &BTreeMap<NodeId, Share>, nodes: usize) -> bool {
    let is_level = |of: fn(&Share) -> u32| {
        let (total, count) = (shares.values().map(of).sum::<u32>(), nodes as u32);
        let limit = (total * 115 / (100 * count)).max(total.div_ceil(count));
        shares.values().map(of).all(|has| (1..=limit).contains(&has))
    };
    shares.len() == nodes && is_level(|share| share.replicas) && is_level(|share| share.homes)
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Joined {
    /// Time from the start of the process until the manager marked the node as up.
    pub(super) up_us: u64,
    /// Time from when the node was up until the last move finished or rebalancing was paused.
    pub(super) moving_us: u64,
    /// The number of completed splits.
    pub(super) splits: u64,
    /// The number of planned moves.
    pub(super) moves: u64,
    /// Finished moves, including those that were rolled back.
    pub(super) finished: u64,
    /// Moves that were rolled back and replaced by others.
    pub(super) rolled_back: u64,
    /// Bytes copied, excluding log entries.
    pub(super) bytes: u64,
    /// Whether rebalancing timed out and was paused.
    pub(super) timed_out: bool,
}

/// Tracks the splits and moves that the join caused. The cluster has no earlier splits.
#[derive(Debug, Default)]
struct MoveTracker {
    /// Moves that existed before the join.
    former: BTreeSet<u64>,
    finished: BTreeSet<u64>,
    splits: BTreeSet<u64>,
}

impl MoveTracker {
    fn new(former: &[v1::Move]) -> Self {
        Self { former: former.iter().map(|step| step.id).collect(), ..Self::default() }
    }

    /// Updates `joined` from the current splits. Describes those that have completed since the last call.
    fn update_splits(&mut self, listed: &[v1::Split], joined: &mut Joined) -> Vec<String> {
        let done = listed.iter().filter(|split| split.state() == v1::SplitState::Done);
        let lines = done.filter(|split| self.splits.insert(split.id)).map(split_line).collect();
        joined.splits = self.splits.len() as u64;
        lines
    }

    /// Updates `joined` from the current list. Returns the moves that have finished since the last call.
    fn update<'m>(&mut self, listed: &'m [v1::Move], joined: &mut Joined) -> Vec<&'m v1::Move> {
        let own = listed.iter().filter(|step| !self.former.contains(&step.id));
        let (mut moves, mut bytes) = (0, 0);
        let mut news = Vec::new();
        for step in own {
            moves += 1;
            bytes += step.bytes_done;
            if has_finished(step) && self.finished.insert(step.id) {
                joined.rolled_back += u64::from(step.state() == v1::MoveState::Cancelled);
                news.push(step);
            }
        }
        // The manager keeps a bounded history, so old moves may drop out of the list.
        joined.moves = joined.moves.max(moves);
        joined.bytes = joined.bytes.max(bytes);
        joined.finished = self.finished.len() as u64;
        news
    }
}

fn has_finished(step: &v1::Move) -> bool {
    matches!(step.state(), v1::MoveState::Done | v1::MoveState::Cancelled)
}

fn is_running(step: &v1::Move) -> bool {
    !has_finished(step) && step.state() != v1::MoveState::Planned
}

fn split_line(split: &v1::Split) -> String {
    let v1::Split { home, lane, child_lane, .. } = split;
    let given = split.command.as_ref().map_or(0, |command| command.give.len());
    format!(
        "group {home}/{lane}: split, {given} shards given to the new group {home}/{child_lane}, nothing copied"
    )
}

/// Describes a finished move.
fn line(step: &v1::Move, names: &GroupNames) -> String {
    let group = names.name(step.group);
    let node = |member: &Option<v1::MemberRoute>| match member {
        Some(member) => format!("node {}", member.node),
        None => "none".to_owned(),
    };
    let (from, to) = (node(&step.from), node(&step.to));
    let what = match step.kind() {
        v1::MoveKind::Reseat => {
            let sent = human_bytes(step.bytes_done);
            format!("group {group}: replica moved from {from} to {to}, {sent} copied")
        }
        v1::MoveKind::Rehome => {
            let home = step.to.map_or(0, |member| member.node);
            format!("group {group}: home changed to {to}, new name {home}/{}", step.lane)
        }
        v1::MoveKind::Transfer => format!("group {group}: leadership transferred to {to}"),
    };
    match step.state() {
        v1::MoveState::Cancelled => format!("{what}; rolled back"),
        _ => what,
    }
}

/// Watches the rebalancing that follows the addition of one node.
pub(super) struct Join<'a> {
    pub(super) env: &'a Env,
    pub(super) client: &'a Client,
    pub(super) report: &'a Report,
    /// The number of nodes, including the new one.
    pub(super) nodes: u32,
    /// The time limit for the moves.
    pub(super) limit: Duration,
}

impl Join<'_> {
    /// Lists all moves, including finished ones.
    pub(super) async fn listed(&self) -> anyhow::Result<Vec<v1::Move>> {
        Ok(self.client.admin().deadline(REQUEST_TIMEOUT).moves(true).await?)
    }

    /// Waits until the new node is up and the cluster is balanced, and prints each split and move as it finishes.
    /// `former` holds the moves that existed before the join.
    pub(super) async fn follow(&self, former: &[v1::Move]) -> anyhow::Result<Joined> {
        let mut joined = Joined { up_us: self.until_up().await?, ..Joined::default() };
        let began_us = self.env.clock.monotonic_us();
        let passed_us = || self.env.clock.monotonic_us().saturating_sub(began_us);
        let mut followed = MoveTracker::new(former);
        let note = |line: &str| self.report.note(&format!("{:>7}  {line}", seconds(passed_us())));
        // A group keeps its first name here, so that all lines about it use the same one.
        let mut names = GroupNames::default();
        loop {
            let admin = self.client.admin().deadline(REQUEST_TIMEOUT);
            let replies = (self.listed().await, admin.growth().await, self.client.routes().await);
            if let (Ok(listed), Ok(growth), Ok(table)) = replies {
                names.add_new(&table);
                for line in followed.update_splits(&growth.splits, &mut joined) {
                    note(&line);
                }
                let is_first = joined.moves == 0;
                let news = followed.update(&listed, &mut joined);
                if is_first && joined.moves > 0 {
                    self.report.note(&format!("{} moves planned", joined.moves));
                }
                for step in news {
                    note(&line(step, &names));
                }
                let is_idle =
                    growth.settled && joined.finished > 0 && joined.finished == joined.moves;
                if is_idle && is_balanced(&shares(&table), self.nodes as usize) {
                    break;
                }
            }
            if u128::from(passed_us()) >= self.limit.as_micros() {
                self.pause_and_wait(&mut followed, &mut joined).await;
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        joined.moving_us = passed_us();
        Ok(joined)
    }

    async fn until_up(&self) -> anyhow::Result<u64> {
        let began_us = self.env.clock.monotonic_us();
        loop {
            let overview = self.client.admin().deadline(REQUEST_TIMEOUT).overview().await;
            let nodes = overview.map(|overview| overview.nodes).unwrap_or_default();
            let is_it = |node: &v1::NodeOverview| node.node == self.nodes;
            let waited_us = self.env.clock.monotonic_us().saturating_sub(began_us);
            if nodes.iter().any(|node| is_it(node) && node.state() == v1::NodeState::Up) {
                return Ok(waited_us);
            }
            if u128::from(waited_us) >= UP_TIMEOUT.as_micros() {
                bail!("node {} was not up after {} s", self.nodes, UP_TIMEOUT.as_secs());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Pauses rebalancing and waits for the running moves.
    async fn pause_and_wait(&self, followed: &mut MoveTracker, joined: &mut Joined) {
        joined.timed_out = true;
        // A manager that does not respond cannot start moves either.
        let _ = self.client.admin().deadline(REQUEST_TIMEOUT).pause_rebalance(true, false).await;
        let ending = async {
            loop {
                if let Ok(listed) = self.listed().await {
                    followed.update(&listed, joined);
                    if !listed.iter().any(is_running) {
                        return;
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // Moves that outlast the timeout continue in the background. The report shows how many finished.
        let _ = tokio::time::timeout(FINISH_TIMEOUT, ending).await;
    }
}

/// Formats one line per node, with its share before and after.
pub(super) fn before_and_after(
    before: &BTreeMap<NodeId, Share>,
    after: &BTreeMap<NodeId, Share>,
) -> Vec<String> {
    let nodes: BTreeSet<NodeId> = before.keys().chain(after.keys()).copied().collect();
    let of =
        |shares: &BTreeMap<NodeId, Share>, node| shares.get(&node).copied().unwrap_or_default();
    let line = |node: NodeId| {
        let (was, is) = (of(before, node), of(after, node));
        format!(
            "node {node}: shard copies {:>3} -> {:>3}, home shards {:>2} -> {:>2}",
            was.replicas, is.replicas, was.homes, is.homes
        )
    };
    nodes.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests;
