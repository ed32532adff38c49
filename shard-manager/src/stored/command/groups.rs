//! Group commands: memberships reported by leaders, and leadership transfers.
//!
//! A reported membership is stored only if it is newer than the stored one (H6). A report never changes the preferred
//! leader (home), which is desired state.

use annulus_proto::v1;

use super::change::{Change, Rejection, Subject};
use super::{merges, moves};
use crate::stored::state::{StateExt, is_up, members_on, order_members};

pub(super) fn observe(change: &mut Change, observed: &v1::ObserveGroups) {
    for seen in &observed.groups {
        let Some(group) = change.group_mut(seen.group) else { continue };
        if seen.membership_index < group.membership_index {
            continue;
        }
        group.bytes = seen.bytes;
        if seen.membership_index == group.membership_index {
            continue;
        }
        let mut members = seen.members.clone();
        order_members(&mut members, group.home);
        let mut known = group.members.clone();
        order_members(&mut known, group.home);
        group.membership_index = seen.membership_index;
        group.members.clone_from(&members);
        if known != members {
            // Replicated text, including the format of `list`: never change it (see `Change::decide`).
            let what = format!("group {} has the members {}", seen.group, list(&members));
            let why = format!("its entry {} says so", seen.membership_index);
            change.decide(Subject::group(seen.group), what, why);
        }
    }
}

/// Formats the members as node ids, with learners in parentheses.
fn list(members: &[v1::MemberRoute]) -> String {
    let one = |member: &v1::MemberRoute| {
        if member.learner { format!("({})", member.node) } else { member.node.to_string() }
    };
    members.iter().map(one).collect::<Vec<_>>().join(", ")
}

pub(super) fn transfer(change: &mut Change, wanted: v1::TransferTo) -> Result<(), Rejection> {
    let (id, node) = (wanted.group, wanted.node);
    if change.state.settings().paused {
        return Err(Rejection::invalid("group", "moves are paused"));
    }
    let Some(group) = change.state.group(id) else {
        return Err(Rejection::invalid("group", format!("there is no group {id}")));
    };
    if !members_on(group, node).any(|member| !member.learner) {
        return Err(Rejection::invalid(
            "node",
            format!("node {node} is not a voter in group {id}"),
        ));
    }
    if !change.state.node(node).is_some_and(is_up) {
        return Err(Rejection::invalid("node", format!("node {node} is not up")));
    }
    // With leader zones, even a home keeps its leadership only if it is pinned.
    let needs_pin = group.home != node || !change.state.leader_zones.is_empty();
    if let Some(step) = change.state.running().find(|step| step.group == id) {
        return Err(Rejection::invalid(
            "group",
            format!("move {} of this group is in progress; retry when it has finished", step.id),
        ));
    }
    if let Some(merge) = merges::running_on(&change.state, id) {
        let message = format!("merge {} ends this group; retry with the new one", merge.id);
        return Err(Rejection::invalid("group", message));
    }
    if let Some(group) = change.group_mut(id).filter(|_| id != 0) {
        group.pinned = if needs_pin { node } else { 0 };
    }
    let step = v1::Move {
        kind: v1::MoveKind::Transfer.into(),
        group: id,
        to: Some(v1::MemberRoute { node, replica: 0, learner: false }),
        // Replicated text: never change it (see `Change::decide`).
        rule: "an operator asked for it".to_owned(),
        ..Default::default()
    };
    change.outcome.id = moves::push(change, step)?;
    Ok(())
}

pub(super) fn balance_leaders(change: &mut Change) {
    let mut freed = 0;
    for group in change.state.groups.iter_mut().filter(|group| group.pinned != 0) {
        group.pinned = 0;
        freed += 1;
    }
    // Replicated text: never change it (see `Change::decide`).
    let what = if change.state.leader_zones.is_empty() {
        format!("homes lead their groups again; {freed} were led by others on demand")
    } else {
        format!("the leader zones decide who leads; pinned leaders released: {freed}")
    };
    change.decide(Subject::default(), what, "an operator said so");
}
