//! The placement command, which changes the replication factor and the leader zones.
//!
//! The command only stores the settings. The planner and the executor then bring the groups in line with them.
//!
//! Invariant: the factor is never raised above the number of storage nodes that are up and not draining. It may
//! always be lowered, because that is the way out for a cluster that has lost nodes.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_ring::placement::MAX_REPLICATION;

use super::change::{Change, Rejection, Subject};
use crate::stored::state::{is_recovering, is_up};

const MAX_LEADER_ZONES: usize = 16;
/// The reason is replicated text, like the decisions below, and must never change (see `Change::decide`).
const REASON: &str = "an operator changed the setting";
/// The start of the decision that records a new factor. The backoff looks for it.
pub(crate) const FACTOR_CHANGES: &str = "the replication factor changes";

pub(super) fn apply(change: &mut Change, wanted: &v1::PlacementChange) -> Result<(), Rejection> {
    if wanted.replication.is_none() && wanted.leader_zones.is_none() {
        return Err(Rejection::invalid("change", "must set replication or leader_zones"));
    }
    let before = change.state.replication;
    if let Some(factor) = wanted.replication.filter(|factor| *factor != before) {
        check_factor(&change.state, factor)?;
        change.state.replication = factor;
        let what = format!("{FACTOR_CHANGES} from {before} to {factor}");
        change.decide(Subject::default(), what, REASON);
    }
    let zones = wanted.leader_zones.as_ref().map(|list| &list.zones);
    if let Some(zones) = zones.filter(|zones| **zones != change.state.leader_zones) {
        check_zones(&change.state, zones).map_err(|it| Rejection::invalid("leader_zones", it))?;
        change.state.leader_zones.clone_from(zones);
        let what = if zones.is_empty() {
            // A home needs no pin any more, and the pin would block merges.
            for group in change.state.groups.iter_mut().filter(|group| group.pinned == group.home) {
                group.pinned = 0;
            }
            "leaders prefer no zone".to_owned()
        } else {
            format!("leaders prefer the zones {zones:?}")
        };
        change.decide(Subject::default(), what, REASON);
    }
    Ok(())
}

fn storage_nodes(
    state: &v1::ManagerState,
) -> impl Iterator<Item = (&v1::NodeRecord, &v1::NodeInfo)> {
    let present = state.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed);
    present.filter_map(|node| Some((node, node.info.as_ref().filter(|info| info.storage)?)))
}

fn check_factor(state: &v1::ManagerState, factor: u32) -> Result<(), Rejection> {
    let usable = storage_nodes(state).filter(|(node, _)| is_up(node) && !node.draining).count();
    let message = if !(1..=MAX_REPLICATION).contains(&factor) {
        format!("must be from 1 to {MAX_REPLICATION}, got {factor}")
    } else if is_recovering(state) {
        "cannot change during a recovery; wait until `kvctl recover` has finished".to_owned()
    } else if factor > state.replication && factor as usize > usable {
        format!(
            "{factor} replicas need {factor} storage nodes that are up and not draining, but the cluster has \
                {usable}; add, start or undrain nodes first"
        )
    } else {
        return Ok(());
    };
    Err(Rejection::invalid("replication", message))
}

fn check_zones(state: &v1::ManagerState, zones: &[String]) -> Result<(), String> {
    if zones.len() > MAX_LEADER_ZONES {
        return Err(format!("must name at most {MAX_LEADER_ZONES} zones, got {}", zones.len()));
    }
    let known = storage_nodes(state).map(|(_, info)| info.zone.as_str());
    let known: BTreeSet<&str> = known.filter(|zone| !zone.is_empty()).collect();
    for (at, zone) in zones.iter().enumerate() {
        if !known.contains(zone.as_str()) {
            let shown: Vec<&str> = known.iter().copied().take(MAX_LEADER_ZONES).collect();
            let hint = match known.len() - shown.len() {
                _ if known.is_empty() => "no storage node has a zone yet".to_owned(),
                0 => format!("the zones are {}", shown.join(", ")),
                more => format!("the zones are {} and {more} more", shown.join(", ")),
            };
            let zone: String = zone.chars().take(64).collect();
            return Err(format!("no storage node is in the zone {zone:?}; {hint}"));
        }
        if zones[..at].contains(zone) {
            return Err(format!("names the zone {zone:?} twice; name each zone once"));
        }
    }
    Ok(())
}
