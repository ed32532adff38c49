//! Derives the planner's [`Constraints`] from the nodes' reports and the unfinished moves. Pure.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_proto::v1::MoveState;
use annulus_types::{GroupId, NodeId};

use crate::policy::observed::ObservedState;
use crate::policy::planner::{Constraints, Disk};
use crate::stored::state::{StateExt, id_of, is_up};

/// The disks and the groups as the nodes last reported them. No move has claimed any space yet.
pub(crate) fn observe(state: &v1::ManagerState, observed: &ObservedState) -> Constraints {
    let mut constraints = Constraints::default();
    for node in &state.nodes {
        if let Some(v1::NodeSpace { free_bytes, reserve_bytes, is_full }) = observed.space(node) {
            let is_crash_safe = observed.can_split(id_of(node));
            let disk =
                Disk { free_bytes, reserve_bytes, is_full, is_crash_safe, ..Disk::default() };
            constraints.disks.insert(NodeId(id_of(node)), disk);
        }
    }
    // The leader's estimate is the best, but the leader may run a release that makes none.
    let mut estimates: BTreeMap<u64, (bool, u64)> = BTreeMap::new();
    let mut broken = BTreeSet::new();
    for seen in observed.reported(state) {
        let report = &seen.report;
        if seen.absent || !report.halted.is_empty() {
            broken.insert(report.replica);
        } else if report.snapshot_bytes > 0 {
            let best = estimates.entry(report.group).or_default();
            *best = (*best).max((report.gate_open, report.snapshot_bytes));
        }
    }
    let is_intact = |member: &&v1::MemberRoute| {
        !member.learner
            && !broken.contains(&member.replica)
            && !state.is_lost(member.replica)
            && state.node(member.node).is_some_and(is_up)
    };
    for group in &state.groups {
        let size = estimates.get(&group.id).map_or(group.bytes, |(_, bytes)| *bytes);
        constraints.sizes.insert(GroupId(group.id), size);
        for member in group.members.iter().filter(is_intact) {
            if let Some(disk) = constraints.disks.get_mut(&NodeId(member.node)) {
                disk.stored_bytes += size;
            }
        }
        let leads = estimates.get(&group.id).is_some_and(|(leads, _)| *leads);
        let voters = group.members.iter().filter(|member| !member.learner).count();
        // A group that lacks a leader may only be waiting for a restart, and can copy nothing meanwhile.
        let can_copy = leads || voters == 1;
        if state.replication > 1 && can_copy && group.members.iter().filter(is_intact).count() == 1
        {
            constraints.last_copies.insert(GroupId(group.id));
        }
    }
    constraints
}

/// Claims the space for the move's copy, unless it has none or the copy has arrived.
pub(crate) fn claim(constraints: &mut Constraints, step: &v1::Move) {
    let is_pending = matches!(
        step.state(),
        MoveState::Planned | MoveState::Create | MoveState::Seed | MoveState::CatchUp
    );
    if let Some(to) = step.to
        && step.kind() == v1::MoveKind::Reseat
        && is_pending
    {
        constraints.claim(GroupId(step.group), NodeId(to.node));
    }
}

/// Adds the unfinished moves and the nodes that are down to the `observed` constraints.
pub(crate) fn for_next_plan(state: &v1::ManagerState, observed: &Constraints) -> Constraints {
    let mut constraints = observed.clone();
    for step in state.unfinished() {
        claim(&mut constraints, step);
    }
    constraints.moving = state.unfinished().map(|step| GroupId(step.group)).collect();
    let down = state.nodes.iter().filter(|node| !is_up(node));
    constraints.down = down.map(|node| NodeId(id_of(node))).collect();
    constraints
}
