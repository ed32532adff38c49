//! Samples every replica at the plan's interval, checks the continuous invariants, and traces changes.
//!
//! A sample is taken in one simulation step, so it is consistent across replicas. Killed processes are skipped, because
//! no client can reach them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_raft::GroupStatus;
use annulus_server::stored::ShardHead;
use annulus_shard_manager::state::StateExt as _;
use annulus_types::{GroupId, NodeId, ReplicaId, ShardId};
use annulus_wal::StreamId;

use crate::invariants::merges::Sighting;
use crate::invariants::single_lease::{Holder, holders};
use crate::invariants::{Violation, alive, destroyed, fresh_lease, owners};
use crate::process::Process;
use crate::world::World;
use crate::{Counts, corruption, idle};

/// Disk and log statistics are added to the trace once per this many samples.
const SAMPLES_PER_COUNTER_LINE: u64 = 25;

/// Runs until the task is aborted.
pub(crate) async fn run(world: Arc<World>) {
    let mut ticker = tokio::time::interval(world.plan.sample_interval);
    let mut leads: BTreeMap<GroupId, Holder> = BTreeMap::new();
    let mut samples = 0_u64;
    let mut last_traced = None;
    loop {
        ticker.tick().await;
        if let Some(state) = idle::manager(&world).and_then(|(_, manager)| manager.state().ok()) {
            trace_decisions(&world, &state, &mut last_traced);
            let is_moving = state.running().any(|it| it.kind() == v1::MoveKind::Reseat);
            world.seen.lock().disruptions.move_samples += u64::from(is_moving);
        }
        let seen = sample(&world);
        let mut open = Vec::new();
        for (process, statuses) in &seen {
            for status in statuses.iter().filter(|status| status.lease_valid) {
                open.push((status.group, (process.id, status.term)));
            }
        }
        match holders(&open) {
            Ok(now) => {
                trace_lease_changes(&world, &leads, &now);
                leads = now;
            }
            Err(violation) => world.violation(violation),
        }
        for (process, statuses) in &seen {
            for violation in check(&world, process, statuses) {
                world.violation(violation);
            }
        }
        for violation in [check_merges(&world, &seen), check_members(&world, &seen)].concat() {
            world.violation(violation);
        }
        count_children(&world);
        if samples.is_multiple_of(SAMPLES_PER_COUNTER_LINE) {
            trace_counters(&world, &seen);
        }
        samples += 1;
    }
}

/// A process and the status of each of its replicas.
type Sample = (Arc<Process>, Vec<GroupStatus>);

fn sample(world: &World) -> Vec<Sample> {
    let status_of = |process: Arc<Process>| {
        let statuses: Vec<GroupStatus> =
            process.host().iter().flat_map(|host| host.groups()).map(|it| it.status()).collect();
        (process, statuses)
    };
    let mut seen: Vec<Sample> = world.processes().into_iter().map(status_of).collect();
    // A replacement manager reuses the group id. Ignore the previous manager's replicas, which are fenced (H6).
    let epochs = seen.iter().filter_map(|(process, _)| Some(process.host()?.manager_epoch()));
    let epoch = epochs.max().unwrap_or_default();
    for (_, statuses) in &mut seen {
        statuses.retain(|it| it.group != GroupId::MANAGER || epoch.admits(it.replica));
    }
    seen
}

/// Checks the invariants that concern a single process.
fn check(world: &World, process: &Process, statuses: &[GroupStatus]) -> Vec<Violation> {
    let node = process.id;
    let mut violations = Vec::new();
    if !process.env.tasks.is_stopping() && !world.machine(node).is_doomed() {
        let halted = statuses.iter().filter_map(|it| Some((it.group, it.halted.as_deref()?)));
        let intact =
            halted.filter(|(group, why)| !corruption::affects(world, process, *group, why));
        violations.extend(intact.filter_map(|(group, why)| alive::halted(node, group, Some(why))));
    }
    let Some(shards) = process.node().map(|node| node.shards()) else { return violations };
    for shard in shards.all() {
        let Some(status) = statuses.iter().find(|it| it.group == shard.group) else { continue };
        match shards.head(&shard) {
            Ok(Some(head)) => {
                violations.extend(check_shard(world, process, status, shard.id, &head))
            }
            Ok(None) => {}
            Err(_) if world.machine(node).engine.holes().await_restart() => {}
            Err(error) => {
                let what = format!("node {node}: {error}");
                violations.push(Violation::new("R3 stored data is readable", what));
            }
        }
    }
    violations
}

/// Checks one shard of a replica.
fn check_shard(
    world: &World,
    process: &Process,
    status: &GroupStatus,
    shard: ShardId,
    &ShardHead { epoch, revision, .. }: &ShardHead,
) -> Vec<Violation> {
    let seen = &mut *world.seen.lock();
    let mut violations = Vec::new();
    violations.extend(seen.revisions.observed(status.replica, process.boot.count, shard, revision));
    violations.extend(seen.owners.observed(status.group, shard, epoch, revision));
    // Followers may apply an entry that the leader holds back or fails to apply. The leader then grants no read (R2).
    let group = process.host().and_then(|host| host.group(status.group));
    if group.is_some_and(|group| group.read_grant_now().is_some()) {
        let acknowledged = seen.revisions.min_revision(shard);
        violations.extend(fresh_lease::check(process.id, shard, revision, acknowledged));
    }
    violations
}

/// Checks the seal and origin of every replica, and that no two groups serve a shard.
fn check_merges(world: &World, seen: &[Sample]) -> Vec<Violation> {
    let (mut violations, mut served) = (Vec::new(), Vec::new());
    for (process, _) in seen {
        let Some((node, host)) = process.node().zip(process.host()) else { continue };
        let all = node.shards().all();
        for group in host.groups() {
            let (id, seal, origin) = (group.id(), group.seal(), group.origin());
            let shards = || all.iter().filter(|shard| shard.group == id);
            let sighting = Sighting {
                applied: group.applied_index(),
                has_shards: shards().next().is_some(),
                seal: seal.as_deref(),
                origin: origin.as_deref(),
            };
            violations.extend(world.seen.lock().merges.observed(id, sighting));
            if group.read_grant_now().is_some() {
                served.extend(shards().map(|shard| (shard.id, id)));
            }
        }
    }
    violations.extend(owners::check_serving(served));
    violations
}

/// Counts the merges, and every other group as one split, unless the run has started with it.
fn count_children(world: &World) {
    let seen = &mut *world.seen.lock();
    let (Counts { splits, merges, .. }, origins) = (&mut seen.counts, seen.merges.origins());
    merges.total = origins.len() as u64;
    merges.aborted = origins.values().filter(|origin| origin.is_aborted).count() as u64;
    let initial = world.plan.size.initial_nodes + world.plan.spare_groups;
    let groups = seen.owners.groups().len() as u64;
    splits.total = groups.saturating_sub(u64::from(initial) + merges.total);
    if !world.faults_stopped() {
        (splits.under_faults, merges.under_faults) = (splits.total, merges.total);
    }
}

/// Checks the memberships of leaders with a valid lease, because only they are sure to know what is committed.
fn check_members(world: &World, seen: &[Sample]) -> Vec<Violation> {
    let now_ms = world.clock.monotonic_us() / 1_000;
    let all = || seen.iter().flat_map(|(_, statuses)| statuses);
    let open: BTreeSet<ReplicaId> = all().map(|status| status.replica).collect();
    let tombstones: BTreeMap<NodeId, BTreeSet<StreamId>> = seen
        .iter()
        .filter_map(|(process, _)| {
            Some((process.id, process.host()?.wal().tombstones().into_iter().collect()))
        })
        .collect();
    let mut violations = Vec::new();
    let mut guard = world.seen.lock();
    guard.voters.sample(now_ms, &open);
    for status in all().filter(|status| status.lease_valid) {
        let voters = || status.members.iter().filter(|member| member.voter);
        let members = voters().map(|member| (member.node, member.replica));
        if !guard.merges.ended().contains(&status.group) {
            let tombstones_of = |node| tombstones.get(&node);
            violations.extend(destroyed::check(status.group, members, tombstones_of));
        }
        if status.membership_committed && !status.joint {
            let voting = voters().map(|member| member.replica).collect();
            let membership = (status.membership_index, voting);
            violations.extend(guard.voters.settled(status.group, membership, now_ms));
        }
    }
    violations
}

/// Adds the manager's decisions that are newer than `last_traced` to the trace.
fn trace_decisions(
    world: &World,
    state: &v1::ManagerState,
    last_traced: &mut Option<v1::Decision>,
) {
    if state.history.last() == last_traced.as_ref() {
        return;
    }
    let known = state.history.iter().rposition(|decision| Some(decision) == last_traced.as_ref());
    for v1::Decision { what, why, .. } in state.history.iter().skip(known.map_or(0, |at| at + 1)) {
        world.trace.line("manager", format_args!("{what} ({why})"));
        let counts = &mut world.seen.lock().counts.balance;
        match what.as_str() {
            "the manager stores the shards' sizes" => counts.sizes += 1,
            "the manager stores the shards' loads" => counts.loads += 1,
            _ => continue,
        }
        counts.under_faults += u64::from(!world.faults_stopped());
    }
    *last_traced = state.history.last().cloned();
}

fn trace_lease_changes(
    world: &World,
    before: &BTreeMap<GroupId, Holder>,
    now: &BTreeMap<GroupId, Holder>,
) {
    let groups: BTreeSet<GroupId> = before.keys().chain(now.keys()).copied().collect();
    for group in groups {
        let (was, is) = (before.get(&group), now.get(&group));
        if was == is {
            continue;
        }
        let who = format!("group {group}");
        match is {
            Some((node, term)) => {
                world.trace.line(who, format_args!("lease valid at node {node} in term {term}"));
            }
            None => world.trace.line(who, "no valid lease"),
        }
    }
}

fn trace_counters(world: &World, seen: &[Sample]) {
    for machine in world.machines().iter().filter(|machine| machine.is_in_service()) {
        let node = machine.plan.node;
        let disk = machine.disk.counters();
        let mut what = format!(
            "disk {} writes, {} bytes, {} syncs, {} names",
            disk.writes, disk.bytes, disk.syncs, disk.names
        );
        let Some((process, statuses)) = seen.iter().find(|(process, _)| process.id == node) else {
            world.trace.line(format_args!("node {node}"), format_args!("{what}; down"));
            continue;
        };
        let log = process.host().map(|host| host.wal().stats()).unwrap_or_default();
        // Writing to a string cannot fail.
        let _ = write!(what, "; log {} batches, {} records; groups", log.batches, log.records);
        for status in statuses {
            let (term, last, applied) = (status.term, status.last_index, status.applied_index);
            let _ = write!(what, " {}:{term}/{last}/{applied}", status.group);
        }
        world.trace.line(format_args!("node {node}"), what);
    }
}
