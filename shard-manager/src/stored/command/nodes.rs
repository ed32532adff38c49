//! Node commands: admitting a node's incarnation (data directory id, N1), marking nodes down, and operators' changes.
//!
//! Each node id has one admitted incarnation. A new incarnation is admitted only while the current one is down or
//! silent. The previous incarnation is then rejected forever, and its replicas are lost whatever the disk contains: a
//! wiped node with its old replica ids would be an empty voter.
//!
//! After an adoption, a node's admitted incarnation may be unknown. The first incarnation to connect is then admitted.
//! It may have been wiped, so any replica that it lacks is lost.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_proto::v1::node_change::Change as Wanted;
use annulus_ring::placement::MAX_WEIGHT;

use super::change::{Change, Rejection, Subject};
use crate::stored::state::{StateExt, id_of, is_up, may_rejoin, members_on, new_node};

const MAX_ZONE_BYTES: usize = 64;

/// Whether a node may be part of the cluster with the data directory that it presents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The data directory is already admitted, and the node's record is up to date.
    Known,
    /// The node may join, return or update its addresses, once an `AdmitNode` command has committed.
    Enter,
    Refused {
        reason: String,
        /// Whether the rejection is permanent.
        dead: bool,
    },
}

/// Decides whether to admit a data directory. `former_silent` means that the admitted one sent no heartbeat for 10 s.
#[must_use]
pub fn admission(
    state: &v1::ManagerState,
    info: &v1::NodeInfo,
    incarnation: u64,
    former_silent: bool,
) -> Admission {
    let id = info.id;
    let refused = |dead: bool, reason: String| Admission::Refused { reason, dead };
    if id == 0 || incarnation == 0 {
        return refused(false, "a node needs a non-zero id and incarnation".to_owned());
    }
    let Some(known) = state.node(id) else {
        return match check_new(info) {
            Ok(()) => Admission::Enter,
            Err(reason) => refused(false, reason),
        };
    };
    if may_rejoin(state, known) {
        if !known.former.contains(&incarnation) {
            return Admission::Enter;
        }
        return refused(true, format!("a recovery declared this data directory of node {id} lost"));
    }
    if known.state() == v1::NodeState::Removed {
        return refused(true, format!("node {id} was removed, and its id cannot be reused"));
    }
    if known.former.contains(&incarnation) {
        let here = peer_addr(known);
        return refused(true, format!("node {id} now runs with another data directory, at {here}"));
    }
    if known.incarnation == incarnation {
        let new_info = updated(known, info);
        let has_changed = !is_up(known) || known.info.as_ref() != Some(&new_info);
        return if has_changed { Admission::Enter } else { Admission::Known };
    }
    // 0 means that the node's data directory id is unknown, so the first directory to connect is trusted.
    if known.incarnation == 0 || !is_up(known) || former_silent {
        return Admission::Enter;
    }
    let (here, there) = (peer_addr(known), &info.peer_addr);
    refused(
        false,
        format!("node {id} is alive at {here}; the process at {there} has another data directory"),
    )
}

/// Returns the reason to reject a new data directory of node `id` while the admitted one may have the last copy of a
/// group: the others are lost, `corrupt` or on nodes that are not up.
/// An unmounted volume looks like a new directory, and admitting that would reject the real one forever.
///
/// Only the leader checks this, because older releases must apply `AdmitNode` with the same result.
#[must_use]
pub fn last_copy(
    state: &v1::ManagerState,
    id: u32,
    incarnation: u64,
    corrupt: &BTreeSet<u64>,
) -> Option<String> {
    let known = state.node(id).filter(|known| !may_rejoin(state, known))?;
    let is_only_here = |group: &&v1::GroupRecord| {
        let copies = group.members.iter().filter(|it| !it.learner && !state.is_lost(it.replica));
        let is_available = |it: &&v1::MemberRoute| {
            state.node(it.node).is_some_and(is_up) && !corrupt.contains(&it.replica)
        };
        copies.filter(|it| it.node == id || is_available(it)).map(|it| it.node).eq([id])
    };
    let groups = state.groups.iter().filter(is_only_here).count();
    (groups > 0 && ![0, incarnation].contains(&known.incarnation)).then(|| {
        format!(
            "the previous data directory of node {id} has the only copy of {groups} of the groups that can be \
                reached; start the node with that directory, bring back their other nodes, or give up their keys \
                with `kvctl recover --lost {id}`"
        )
    })
}

/// Returns the reason to reject a node whose highest state machine version, `known`, is below the cluster's version,
/// `needed` (W8). Release 0.1.1 reports 0 and supports version 1.
#[must_use]
pub fn outdated(node: u32, known: u32, needed: u16) -> Option<String> {
    let known = known.max(1);
    (known < u32::from(needed)).then(|| {
        format!(
            "the cluster uses state machine version {needed}, but node {node} supports only up to {known}: upgrade \
                that node"
        )
    })
}

fn check_new(info: &v1::NodeInfo) -> Result<(), String> {
    if info.weight == 0 || info.weight > MAX_WEIGHT {
        return Err(format!("the weight must be from 1 to {MAX_WEIGHT}, got {}", info.weight));
    }
    if info.zone.len() > MAX_ZONE_BYTES {
        return Err(format!(
            "the zone must be at most {MAX_ZONE_BYTES} bytes, got {}",
            info.zone.len()
        ));
    }
    if !info.storage && !info.manager {
        return Err("a node needs the storage role, the manager role, or both".to_owned());
    }
    Ok(())
}

fn peer_addr(node: &v1::NodeRecord) -> &str {
    node.info.as_ref().map_or("", |info| info.peer_addr.as_str())
}

/// Merges a node's reported info into its record. Keeps the zone and weight, which only operators change.
fn updated(known: &v1::NodeRecord, reported: &v1::NodeInfo) -> v1::NodeInfo {
    let Some(info) = &known.info else { return reported.clone() };
    v1::NodeInfo { zone: info.zone.clone(), weight: info.weight, ..reported.clone() }
}

pub(super) fn admit(change: &mut Change, admit: &v1::AdmitNode) -> Result<(), Rejection> {
    let Some(reported) = &admit.info else {
        return Err(Rejection::Malformed("the node info is missing".to_owned()));
    };
    match admission(&change.state, reported, admit.incarnation, admit.former_silent) {
        Admission::Known => return Ok(()),
        Admission::Enter => {}
        Admission::Refused { reason, .. } => return Err(Rejection::Stale(reason)),
    }
    let (id, addr) = (reported.id, &reported.peer_addr);
    let Some(known) = change.state.node(id).cloned() else {
        change.state.nodes.push(new_node(reported.clone(), admit.incarnation));
        change.state.nodes.sort_by_key(id_of);
        if let Some(growth) = &mut change.state.growth {
            // The operator approved a plan without this node.
            growth.approved = false;
        }
        // Replicated text: never change it (see `Change::decide`).
        change.decide(Subject::node(id), format!("node {id} joins at {addr}"), "it is new");
        return Ok(());
    };
    // The id of the lost data directory may have been unknown, but only that directory can hold replicas.
    if may_rejoin(&change.state, &known) && !admit.held.is_empty() {
        let reason = format!("node {id} was declared lost and needs an empty data directory");
        return Err(Rejection::Stale(reason));
    }
    let mut next = known.clone();
    next.info = Some(updated(&known, reported));
    next.set_state(v1::NodeState::Up);
    next.down_since_ms = 0;
    // Replicated text: never change `what` or `why` in any branch (see `Change::decide`).
    let (what, why) = if known.incarnation == admit.incarnation {
        let why = if is_up(&known) { "its description changed" } else { "it is heard again" };
        (format!("node {id} is up at {addr}"), why)
    } else if known.incarnation == 0 {
        let replicas = held_by(&change.state, id).into_iter();
        next.lost.extend(replicas.filter(|replica| !admit.held.contains(replica)));
        next.lost.sort_unstable();
        next.lost.dedup();
        (format!("node {id} is up at {addr}"), "nobody remembers which data folder it had")
    } else {
        next.former.push(known.incarnation);
        next.lost.extend(held_by(&change.state, id));
        let why = "the data folder that was admitted before is silent";
        (format!("node {id} begins anew at {addr}; its seats are damaged"), why)
    };
    next.incarnation = admit.incarnation;
    if let Some(record) = change.node_mut(id) {
        *record = next;
    }
    change.decide(Subject::node(id), what, why);
    Ok(())
}

/// The replicas that a node holds or that a move is adding to it.
fn held_by(state: &v1::ManagerState, node: u32) -> Vec<u64> {
    let current = state.all_groups().flat_map(|group| members_on(group, node));
    let incoming =
        state.unfinished().filter_map(|step| step.to).filter(|member| member.node == node);
    current.chain(incoming).map(|member| member.replica).filter(|replica| *replica != 0).collect()
}

pub(super) fn silent(change: &mut Change, silent: v1::NodeSilent) -> Result<(), Rejection> {
    let id = silent.node;
    let now_ms = change.now_ms;
    let record = change.node_mut(id).filter(|node| is_up(node));
    let Some(record) = record.filter(|node| node.incarnation == silent.incarnation) else {
        return Err(Rejection::Stale(format!("node {id} is not up with that directory id")));
    };
    record.set_state(v1::NodeState::Down);
    record.down_since_ms = now_ms.max(1);
    // Replicated text: never change it (see `Change::decide`).
    change.decide(Subject::node(id), format!("node {id} is down"), "it was not heard for 3 s");
    Ok(())
}

/// The record of a node that exists and has not been removed.
fn changeable(state: &v1::ManagerState, id: u32) -> Result<&v1::NodeRecord, Rejection> {
    let Some(record) = state.node(id) else {
        return Err(Rejection::invalid("node", format!("there is no node {id}")));
    };
    if record.state() == v1::NodeState::Removed {
        return Err(Rejection::invalid("node", format!("node {id} has been removed")));
    }
    Ok(record)
}

pub(super) fn set_surplus(change: &mut Change, wanted: v1::SurplusChange) -> Result<(), Rejection> {
    let v1::SurplusChange { node: id, surplus } = wanted;
    let record = changeable(&change.state, id)?;
    // Replicated text: never change it (see `Change::decide`).
    let (what, why) = match (surplus, record.draining) {
        (true, false) => (format!("node {id} is draining"), "a scale-down removes it"),
        (false, true) if record.surplus => {
            (format!("node {id} takes its share again"), "the scale-down was cancelled")
        }
        _ => return Ok(()),
    };
    if let Some(record) = change.node_mut(id) {
        (record.draining, record.surplus) = (surplus, surplus);
    }
    change.decide(Subject::node(id), what, why);
    Ok(())
}

pub(super) fn change_node(change: &mut Change, wanted: &v1::NodeChange) -> Result<(), Rejection> {
    let id = wanted.node;
    let record = changeable(&change.state, id)?;
    let Some(wanted) = &wanted.change else {
        return Err(Rejection::invalid("change", "is missing"));
    };
    let mut next = record.clone();
    let mut info = next.info.take().unwrap_or_default();
    // Replicated text: never change `what` or the reason below (see `Change::decide`).
    let what = match wanted {
        Wanted::Draining(true) => {
            (next.draining, next.surplus) = (true, false);
            format!("everything is taken off node {id}")
        }
        Wanted::Draining(false) => {
            (next.draining, next.surplus) = (false, false);
            format!("node {id} takes its share again")
        }
        Wanted::Weight(weight) => {
            if *weight == 0 || *weight > MAX_WEIGHT {
                let message = format!("must be from 1 to {MAX_WEIGHT}, got {weight}");
                return Err(Rejection::invalid("weight", message));
            }
            info.weight = *weight;
            format!("node {id} weighs {weight} hundredths from the next rebalance on")
        }
        Wanted::Zone(zone) => {
            check_zone(zone)?;
            info.zone.clone_from(zone);
            format!("node {id} is in the zone {zone:?} from the next rebalance on")
        }
        Wanted::Remove(_) => {
            check_empty(&change.state, id)?;
            next.set_state(v1::NodeState::Removed);
            next.former.push(next.incarnation);
            format!("node {id} is removed for ever")
        }
    };
    next.info = Some(info);
    if *record == next {
        return Ok(());
    }
    if let Some(record) = change.node_mut(id) {
        *record = next;
    }
    change.decide(Subject::node(id), what, "an operator said so");
    Ok(())
}

fn check_zone(zone: &str) -> Result<(), Rejection> {
    let plain = |c: char| c != ',' && !c.is_whitespace() && !c.is_control();
    if zone.len() > MAX_ZONE_BYTES {
        let message = format!("must be at most {MAX_ZONE_BYTES} bytes, got {}", zone.len());
        return Err(Rejection::invalid("zone", message));
    }
    if !zone.chars().all(plain) {
        let message = format!("{zone:?} contains a comma, whitespace or a control character");
        return Err(Rejection::invalid("zone", message));
    }
    Ok(())
}

/// Checks that no group depends on the node, because it may hold the last copy.
fn check_empty(state: &v1::ManagerState, id: u32) -> Result<(), Rejection> {
    let count = state.groups.iter().filter(|group| members_on(group, id).next().is_some()).count();
    if count > 0 {
        let message = format!(
            "node {id} has replicas in {count} groups: drain it first or, if it is down, wait until they are \
                replaced; add a node if no other can take them"
        );
        return Err(Rejection::invalid("node", message));
    }
    if state.manager.as_ref().is_some_and(|group| members_on(group, id).next().is_some()) {
        let message = format!(
            "node {id} has a replica in the manager's group: drain it first; if it is down, another node with the \
                manager role must take its place"
        );
        return Err(Rejection::invalid("node", message));
    }
    let adds = |step: &&v1::Move| step.to.is_some_and(|to| to.node == id);
    if let Some(step) = state.unfinished().find(adds) {
        let message = format!("move {} is about to use node {id}: cancel it first", step.id);
        return Err(Rejection::invalid("node", message));
    }
    Ok(())
}
