//! The checks at the end of a run, after all faults have ended.
//!
//! The cluster must become idle with every node at its quota, every key must be readable, a backup must succeed,
//! nothing may be left over, all replicas must converge, and the stored data must match the replies that clients
//! received. The timeouts are generous, because they test liveness and not speed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::EngineError;
use annulus_engine::key::{self, Prefix};
use annulus_harness::history::Call;
use annulus_proto::v1;
use annulus_raft::GroupStatus;
use annulus_runtime::Random;
use annulus_server::stored::ShardHead;
use annulus_shard_manager::state::id_of;
use annulus_types::{GroupId, NamespaceId, NodeId, Revision, token_of};
use tokio::time::Instant;

use crate::clients::{Client, TXN_KEYS, find_cluster, key_name};
use crate::invariants::acknowledged::StoredKey;
use crate::invariants::convergence::{self, GroupCopy, ShardCopy};
use crate::invariants::quotas::{self, Load};
use crate::invariants::{Violation, linearizable};
use crate::process::Process;
use crate::requests::{OpResult, Request, number_of};
use crate::world::World;
use crate::{backups, idle, leftovers, overload};

/// Time allowed for the operator's remaining steps and the moves they cause. A failed move is retried after 30 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(240);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Deadline of each final read, including the wait for a leader.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Time allowed for all TTL keys to expire. An idle group advances its replicated clock only every 10 s.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for all replicas to apply all log entries.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Length of the node-local prefix of a data key.
const PREFIX_BYTES: usize = 9;

/// Checks a run after its clients have stopped.
pub(crate) async fn check(world: &Arc<World>) {
    await_idle(world).await;
    Box::pin(read_every_key(world)).await;
    Box::pin(take_backup(world)).await;
    leftovers::check(world).await;
    Box::pin(overload::check(world)).await;
    let converged = world.wait_until(CONVERGENCE_TIMEOUT, || difference(world).is_none());
    if !converged.await {
        let detail = difference(world).unwrap_or_default();
        world.violation(Violation::new("liveness", format!("not converged: {detail}")));
        return;
    }
    // The rest of this function never awaits, so no other task can change the cluster.
    world.trace.line("world", "all replicas have applied everything");
    if let Err(error) = compare(world) {
        world.violation(Violation::new("R3 stored data is readable", error.to_string()));
    }
    match world.recorder.history() {
        Ok(history) => {
            if let Some(violation) = linearizable::check(&history) {
                world.violation(violation);
            }
        }
        Err(error) => world.violation(Violation::new("simulation", error.to_string())),
    }
    let counts = world.seen.lock().counts;
    if counts.answered == 0 || counts.scans.completed == 0 {
        world.violation(Violation::new(
            "simulation",
            "no operation or no scan completed, so the run proves nothing",
        ));
    }
}

/// Waits until the cluster is idle, then checks the placement against the quotas.
async fn await_idle(world: &Arc<World>) {
    let deadline = Instant::now() + IDLE_TIMEOUT;
    loop {
        let pending_work = if world.operator_done() {
            idle::pending_splits_or_work(world).await
        } else {
            Some("the simulated operator has not finished its steps".to_owned())
        };
        let Some(detail) = pending_work else { break };
        if Instant::now() >= deadline {
            world.violation(Violation::new(
                "liveness",
                format!("the cluster is still busy: {detail}"),
            ));
            break;
        }
        tokio::time::sleep(IDLE_POLL_INTERVAL).await;
    }
    let state = idle::manager(world).and_then(|(_, manager)| manager.state().ok());
    let Some(state) = state else { return };
    world.trace.line("world", "the cluster is idle");
    world.count_moves(&state);
    let leaders = idle::leaders(&world.processes());
    let loads = |size: &dyn Fn(u64) -> Load| {
        let mut loads: BTreeMap<NodeId, Load> = BTreeMap::new();
        for record in &state.groups {
            loads.entry(NodeId(record.home)).or_default().homes += size(record.id).homes;
        }
        for (group, leader) in leaders.iter().filter(|(group, _)| **group != GroupId::MANAGER) {
            for member in &leader.members {
                loads.entry(member.node).or_default().replicas += size(group.0).replicas;
            }
        }
        loads
    };
    let taking = state.nodes.iter().filter(|node| !node.draining);
    let active_nodes: Vec<NodeId> = taking.map(|node| NodeId(id_of(node))).collect();
    let groups = u64::try_from(state.groups.len()).unwrap_or(u64::MAX);
    let voters = u64::from(world.plan.size.voters);
    let mut violation =
        quotas::check(&loads(&|_| Load { homes: 1, replicas: 1 }), &active_nodes, groups, voters);
    // A cluster that has not stored the change may still keep its quotas.
    if state
        .growth
        .as_ref()
        .is_some_and(|it| it.counts_shards || (it.enabled && violation.is_some()))
    {
        let (total, slack) = total_and_slack(&state);
        let loads = loads(&|group| weight_of(&state, group));
        violation = quotas::check_shares(&loads, &active_nodes, total, slack, voters);
    }
    if let Some(violation) = violation {
        world.violation(violation);
    }
}

/// The stored load and size of a group. A shard without a stored figure counts as 1.
fn weight_of(state: &v1::ManagerState, group: u64) -> Load {
    let balance = state.growth.as_ref().and_then(|growth| growth.balance.as_ref());
    let sum = |stats: Option<&v1::ShardStats>| {
        let shards = state.shards.iter().filter(|shard| shard.group == group);
        shards
            .map(|shard| stats.map_or(1, |stats| u64::from(stats.relative[shard.id as usize])))
            .sum()
    };
    Load {
        homes: sum(balance.and_then(|balance| balance.loads.as_ref())),
        replicas: sum(balance.and_then(|balance| balance.sizes.as_ref())),
    }
}

/// The weight of all groups, and that of the heaviest if the manager has stored any figures.
fn total_and_slack(state: &v1::ManagerState) -> (Load, Load) {
    let balance = state.growth.as_ref().and_then(|growth| growth.balance.as_ref());
    let has_figures =
        balance.is_some_and(|balance| balance.sizes.is_some() || balance.loads.is_some());
    let mut total = Load::default();
    let mut slack = Load::default();
    for group in &state.groups {
        let weight = weight_of(state, group.id);
        total.homes += weight.homes;
        total.replicas += weight.replicas;
        if has_figures {
            slack.homes = slack.homes.max(weight.homes);
            slack.replicas = slack.replicas.max(weight.replicas);
        }
    }
    (total, slack)
}

/// Reads the final value of every key. These reads are the last operations in the checked history.
async fn read_every_key(world: &Arc<World>) {
    let id = world.plan.clients + 1;
    let reader = Client::connect(Arc::clone(world), id, Random::seeded(id)).await;
    let Some(mut reader) = reader else { return };
    for position in 0..world.plan.keys + TXN_KEYS {
        let request = Request::Read { strict: true };
        let ended = reader.operate(position, Call::Read, request, READ_TIMEOUT).await;
        if !matches!(ended, OpResult::Answered(_)) {
            let detail = format!("{} is unreadable after all faults ended", key_name(position));
            world.violation(Violation::new("liveness", detail));
        }
    }
    reader.check_counters(READ_TIMEOUT).await;
    reader.await_ttl_expiry(EXPIRY_TIMEOUT).await;
}

async fn take_backup(world: &World) {
    let taking = async { backups::take(world, &find_cluster(world).await).await };
    let problem = match tokio::time::timeout(IDLE_TIMEOUT, Box::pin(taking)).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    let detail = format!("a backup failed after all faults ended: {problem}");
    world.violation(Violation::new("liveness", detail));
}

/// The status of a group's leader, and the processes of all members.
type Members<'a> = (GroupStatus, Vec<&'a Arc<Process>>);

/// Returns the members of every group, including the manager group. Fails if a replica is missing or orphaned.
fn members<'a>(world: &World, processes: &'a [Arc<Process>]) -> Result<Vec<Members<'a>>, String> {
    if processes.len() < world.node_ids().len() {
        return Err("not every node is up".to_owned());
    }
    if let Some(detail) = idle::membership_problem(world, processes) {
        return Err(detail);
    }
    let mut all = Vec::new();
    for (id, leader) in idle::leaders(processes) {
        let mut hosts = Vec::new();
        for member in &leader.members {
            let open = processes.iter().find(|process| {
                let group = process.group(id);
                process.id == member.node
                    && group.is_some_and(|group| group.replica() == member.replica)
            });
            let (replica, node) = (member.replica, member.node);
            let open = open.ok_or_else(|| {
                format!("replica {replica} of group {id} is not open on node {node}")
            })?;
            hosts.push(open);
        }
        all.push((leader, hosts));
    }
    Ok(all)
}

/// Describes why the replicas have not converged, such as a missing leader or a lagging replica. `None` if they have.
fn difference(world: &World) -> Option<String> {
    let processes = world.processes();
    let members = match members(world, &processes) {
        Ok(members) => members,
        Err(detail) => return Some(detail),
    };
    members.iter().find_map(|(leader, hosts)| {
        let status_of = |process: &&Arc<Process>| Some(process.group(leader.group)?.status());
        let positions: Vec<(u64, u64)> = hosts
            .iter()
            .filter_map(status_of)
            .map(|status| (status.last_index, status.applied_index))
            .collect();
        let first = *positions.first()?;
        let is_even = first.0 == first.1 && positions.iter().all(|position| *position == first);
        (!is_even)
            .then(|| format!("group {}: (last, applied) indexes are {positions:?}", leader.group))
    })
}

/// Compares the replicas with each other, and one replica per group with the acknowledged writes.
fn compare(world: &World) -> Result<(), EngineError> {
    let processes = world.processes();
    let Ok(members) = members(world, &processes) else { return Ok(()) };
    for (leader, hosts) in &members {
        let mut copies: Vec<(NodeId, GroupCopy)> = Vec::new();
        for process in hosts {
            copies.extend(copy_of(leader.group, process)?.map(|copy| (process.id, copy)));
        }
        if let Some(violation) = convergence::check(leader.group, &copies) {
            world.violation(violation);
        }
        if leader.group == GroupId::MANAGER {
            let states: Vec<_> =
                hosts.iter().map(|process| process.node()?.manager()?.state().ok()).collect();
            if states.windows(2).any(|pair| pair[0] != pair[1]) {
                let detail = "the manager's state differs between replicas";
                world.violation(Violation::new("W8 replicas are equal", detail));
            }
        }
    }
    for position in 0..world.plan.keys {
        let name = key_name(position);
        let found = held(&members, &name)?;
        let violation = world.seen.lock().ledger.check(&name, found);
        if let Some(violation) = violation {
            world.violation(violation);
        }
    }
    Ok(())
}

/// Reads one process's copy of a group from its engine.
fn copy_of(id: GroupId, process: &Process) -> Result<Option<GroupCopy>, EngineError> {
    let Some(group) = process.group(id) else { return Ok(None) };
    let status = group.status();
    let mut shards = BTreeMap::new();
    let Some(node) = process.node() else { return Ok(None) };
    let (held, engine) = (node.shards(), node.engine());
    for shard in held.all().into_iter().filter(|shard| shard.group == id) {
        let Some(head) = held.head(&shard)? else { continue };
        let rows = engine.rows(key::data_range(head.prefix), usize::MAX)?;
        let rows =
            rows.into_iter().map(|(key, value)| (key.slice(PREFIX_BYTES.min(key.len())..), value));
        let mut record = engine.rows(key::record_range(id, shard.id), usize::MAX)?;
        // The shard's metadata row contains the node-local key prefix, so it is compared separately.
        record.retain(|(row, _)| *row != key::record(id, shard.id, 0, &[]));
        let head = ShardHead { prefix: Prefix(0), ..head };
        shards.insert(shard.id, ShardCopy { head, rows: rows.collect(), record });
    }
    let (applied, group_time_ms) = (status.applied_index, status.group_time_ms);
    Ok(Some(GroupCopy { applied, group_time_ms, shards }))
}

/// Reads a key from the engine of one member of its group.
fn held(members: &[Members<'_>], name: &str) -> Result<StoredKey, EngineError> {
    let absent = StoredKey { revision: Revision(0), value: None };
    let token = token_of(name.as_bytes());
    let found = members.iter().find_map(|(leader, hosts)| {
        let node = hosts.first()?.node()?;
        let shard = node.shards().find(token)?;
        (shard.group == leader.group && shard.owns(token)).then_some((node, shard))
    });
    let Some((node, shard)) = found else { return Ok(absent) };
    let Some(seen) = node.shards().read(&shard, NamespaceId::default(), name.as_bytes())? else {
        return Ok(absent);
    };
    let value = seen.value.and_then(|value| Some((number_of(&value.value)?, value.revision)));
    Ok(StoredKey { revision: seen.head.revision, value })
}
