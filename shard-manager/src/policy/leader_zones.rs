//! Applies the setting `leader_zones` to the manager's state. Pure.
//!
//! [`LeaderZones`] makes the choice. This module says which voters are usable, and lets an operator's pin overrule it.
//!
//! Invariants:
//! - Only lasting conditions make a voter unusable, so a late heartbeat or a lagging log changes no preferred leader.
//! - The manager's own group has no preferred leader. Without the setting no group has one here, and callers use the
//!   home.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_ring::LeaderZones;

use crate::policy::observed::ObservedState;
use crate::stored::state::{id_of, is_up, members_on};

/// The setting with the nodes that are not removed, or `None` if it is off.
pub(crate) fn of(state: &v1::ManagerState) -> Option<LeaderZones<'_>> {
    let present = state.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed);
    LeaderZones::new(&state.leader_zones, present.filter_map(|node| node.info.as_ref()))
}

/// The preferred leaders by group id if the voters that satisfy `is_usable` can lead, without regard to pins.
pub(crate) fn choose(
    state: &v1::ManagerState,
    is_usable: impl Fn(&v1::MemberRoute) -> bool,
) -> BTreeMap<u64, u32> {
    let Some(zones) = of(state) else { return BTreeMap::new() };
    let groups = state.groups.iter().map(|group| (group.id, group.home, &group.members[..]));
    zones.preferred_leaders(groups, &state.shards, is_usable)
}

/// The preferred leaders by group id. A usable voter is intact and has disk space, and its node is up, is not
/// draining and is not slow. A pinned voter may be slow.
pub(crate) fn preferred(state: &v1::ManagerState, observed: &ObservedState) -> BTreeMap<u64, u32> {
    if state.leader_zones.is_empty() {
        return BTreeMap::new();
    }
    let staying = state.nodes.iter().filter(|node| is_up(node) && !node.draining);
    let staying: BTreeSet<u32> = staying.map(id_of).collect();
    let unfit = observed
        .reported(state)
        .filter(|it| it.absent || !it.report.halted.is_empty() || it.report.has_full_disk);
    let lost = state.nodes.iter().flat_map(|node| node.lost.iter().copied());
    let broken: BTreeSet<u64> = unfit.map(|it| it.report.replica).chain(lost).collect();
    let serves = |it: &v1::MemberRoute| {
        !it.learner && staying.contains(&it.node) && !broken.contains(&it.replica)
    };
    let mut leaders = choose(state, |it| serves(it) && !observed.is_slow(it.node));
    let has_pin = |group: &&v1::GroupRecord| members_on(group, group.pinned).any(|it| serves(&it));
    leaders.extend(state.groups.iter().filter(has_pin).map(|group| (group.id, group.pinned)));
    leaders
}

/// Tells an operator that groups have no voter in the first zone, if so.
pub(crate) fn warning(state: &v1::ManagerState) -> Option<String> {
    of(state)?.shortfall(state.groups.iter().map(|group| &group.members[..]))
}
