//! Corrupts the engines and logs of running nodes, and tells which failures that may cause (E7, L4).
//!
//! Invariant: no group ever has corrupt replicas on two nodes, so the cluster must heal without losing a write. A hole
//! in the data of some groups leaves the other groups to other nodes. Any other corruption may affect every replica
//! that its node has or will get, and so rules out corruption on other nodes for the rest of the run. So does a hole in
//! a run with merges, which may join any two groups.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use annulus_engine::key::{self, Prefix};
use annulus_raft::machine::state_key;
use annulus_runtime::Random;
use annulus_types::{GroupId, NodeId, ShardId};
use bytes::Bytes;

use crate::operator;
use crate::plan::Part;
use crate::process::Process;
use crate::world::{Extent, World};

const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often a place is drawn on one node before the next is tried.
const DRAWS_PER_NODE: usize = 4;
/// The longest time between a failed read and the arrival of its error at a client.
const ERROR_DELAY: Duration = Duration::from_secs(10);

impl Extent {
    fn conflicts_with(&self, other: &Self) -> bool {
        let both = self.shards.as_ref().zip(other.shards.as_ref());
        self.node != other.node && both.is_none_or(|(one, two)| !one.is_disjoint(two))
    }
}

/// Corrupts `part` of a node where the invariant allows it, and returns that node. Intact nodes are tried first, from
/// `preferred` on. The caller must wipe the engine for [`Part::Engine`], because that ends the process.
pub(crate) async fn inject(world: &World, preferred: NodeId, part: Part) -> Option<NodeId> {
    let size = world.plan.size;
    let is_first = || world.seen.lock().corruptions.is_empty();
    while size.initial_nodes < size.voters && is_first() && !operator::is_fully_replicated(world) {
        tokio::time::sleep(RETRY_DELAY).await;
        if world.faults_stopped() {
            return None;
        }
    }
    let mut processes = world.processes();
    let is_corrupt = |node| world.seen.lock().corruptions.iter().any(|it| it.node == node);
    processes.sort_by_key(|process| (is_corrupt(process.id), process.id < preferred));
    let random = Random::seeded(world.random.u64());
    processes.iter().flat_map(|process| [process; DRAWS_PER_NODE]).find_map(|process| {
        let (node, machine) = (process.id, world.machine(process.id));
        let (range, shards) = match part {
            Part::Data => data_of_some_shard(process, &random)?,
            Part::Replica(group) => {
                let row = state_key(group);
                (
                    row.clone()..key::after(&row),
                    Some(process.shards_of(group).into_iter().collect()),
                )
            }
            Part::Records | Part::Log | Part::Engine => {
                (key::records_range(GroupId::MANAGER).start..key::node("~"), None)
            }
        };
        let all =
            world.plan.merge_after.map(|_| (0..world.plan.shards.into()).map(ShardId).collect());
        let extent = Extent { node, shards: shards.map(|own| all.unwrap_or(own)) };
        let seen = &mut *world.seen.lock();
        if process.host().is_none() || seen.corruptions.iter().any(|it| it.conflicts_with(&extent))
        {
            return None;
        }
        let place = if part == Part::Log {
            flip_log_byte(world, process, &random)?
        } else if part == Part::Engine {
            "every row".to_owned()
        } else {
            let Range { start, end } = machine.engine.add_hole(range)?;
            format!("{}..{}", start.escape_ascii(), end.escape_ascii())
        };
        let what = format_args!("is corrupt at {place}, shards {:?}", extent.shards);
        world.trace.line(format_args!("node {node}"), what);
        seen.corruptions.push(extent);
        seen.counts.corruptions += 1;
        Some(node)
    })
}

/// Returns the data range of a random shard and sometimes its neighbour, with all shards of their groups.
fn data_of_some_shard(
    process: &Process,
    random: &Random,
) -> Option<(Range<Bytes>, Option<BTreeSet<ShardId>>)> {
    let shards = process.node()?.shards();
    let all = shards.all().into_iter();
    let all: Vec<(Prefix, GroupId)> =
        all.filter_map(|it| Some((shards.head(&it).ok()??.prefix, it.group))).collect();
    let first = all.get(random.below(all.len().max(1) as u64) as usize)?;
    let next = all.iter().find(|(prefix, _)| prefix.0 == first.0.0 + 1);
    let last = next.filter(|_| random.below(3) == 0).unwrap_or(first);
    let affected = [first.1, last.1].into_iter().flat_map(|group| process.shards_of(group));
    Some((key::data_range(first.0).start..key::data_range(last.0).end, Some(affected.collect())))
}

/// Flips a synced byte, in the active segment or a full one, and returns its place.
fn flip_log_byte(world: &World, process: &Process, random: &Random) -> Option<String> {
    let (host, machine) = (process.host()?, world.machine(process.id));
    let (end, full) = (host.wal().durable_position(), host.wal().full_segments());
    let (segment, len) = match full.get(random.below(2 * full.len() as u64 + 1) as usize) {
        Some(segment) => (*segment, machine.plan.segment_bytes),
        None => (end.segment, end.offset),
    };
    let path = process.data_dir().join(format!("log/{segment:020}.wal"));
    let offset = random.below(len.max(1));
    machine.disk.flip_byte(&path, offset).ok()?;
    Some(format!("byte {offset} of {}", path.display()))
}

/// Whether injected corruption may explain why the process's replica of `group` has halted for `reason`.
pub(crate) fn affects(world: &World, process: &Process, group: GroupId, reason: &str) -> bool {
    let hosted = process.shards_of(group);
    let covers = |shards: &BTreeSet<ShardId>| {
        group != GroupId::MANAGER && hosted.iter().all(|it| shards.contains(it))
    };
    // A replica that cannot read its rows for a digest is told that it differs.
    let is_unreadable = world.machine(process.id).engine.holes().await_restart();
    if !reason.contains("corrupt") && !is_unreadable {
        return false;
    }
    let seen = world.seen.lock();
    seen.corruptions.iter().any(|it| it.node == process.id && it.shards.as_ref().is_none_or(covers))
}

/// Whether an internal error that a client gets now may come from a read in a hole.
pub(crate) fn explains_internal_error(world: &World) -> bool {
    world.machines().iter().any(|it| it.engine.holes().failed_a_read_within(ERROR_DELAY))
}

/// Describes corruption that has not healed yet. A flipped log byte counts only once it has cost a replica.
pub(crate) fn unhealed(world: &World) -> Option<String> {
    let nodes: BTreeSet<NodeId> = world.seen.lock().corruptions.iter().map(|it| it.node).collect();
    nodes.into_iter().map(|node| world.machine(node)).find_map(|machine| {
        let node = machine.plan.node;
        if !machine.engine.holes().is_empty() {
            return Some(format!("node {node} has a corrupt table"));
        }
        let host = machine.process()?.host()?;
        let halted =
            host.groups().into_iter().filter_map(|it| Some((it.id(), it.status().halted?)));
        let closed = host.absent().into_iter().map(|(group, _, reason)| (group, reason));
        let (group, reason) = halted.chain(closed).next()?;
        Some(format!("group {group} is out of service on node {node}: {reason}"))
    })
}
