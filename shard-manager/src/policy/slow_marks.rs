//! Decides whether leaders leave a node that marks itself as slow. Pure.
//!
//! Slow syncs and hung reads always count. Late replies and slow reads may come from the load, which would follow the
//! leaders to their next node. The manager therefore ignores those causes:
//!
//! - at an overloaded node, because an honoured mark would suspend the balancing that relieves it; and
//! - beyond a minority of any group's voters, so that a handover cannot start a cascade.
//!
//! An honoured mark stays so until the node withdraws it. Otherwise the rate that the handover has restored would look
//! like overload, and bring the leaders back.

use annulus_proto::v1::{self, SlowCause};

use crate::policy::executor::Now;
use crate::policy::observed::{ObservedState, REPORT_TTL_MS};
use crate::policy::shares::{Owners, min_rate};
use crate::stored::state::{StateExt, is_up, members_on};

/// Judges the mark in a heartbeat that `observed` has recorded.
pub(crate) fn record(
    state: &v1::ManagerState,
    observed: &mut ObservedState,
    request: &v1::HeartbeatRequest,
    now: Now,
) {
    let node = request.info.as_ref().map_or(0, |info| info.id);
    let cause = request.slow_cause();
    let is_honoured = if !request.has_slow_disk {
        false
    } else if observed.is_slow(node) || !matches!(cause, SlowCause::Replies | SlowCause::Reads) {
        true
    } else if request.groups.iter().all(|it| it.group == 0 || it.role() != v1::Role::Leader) {
        // An earlier leader of the manager may have relieved the node.
        is_in_minority(state, observed, node)
    } else {
        // A new leader of the manager first learns of those nodes, and of the load.
        now.mono_ms >= observed.since_ms + REPORT_TTL_MS
            && is_in_minority(state, observed, node)
            && !is_overloaded(state, observed, node, now)
    };
    observed.set_slow_cause(node, is_honoured.then_some(cause));
}

/// Whether the node would be the only slow voter of each of its groups, or one of a minority.
fn is_in_minority(state: &v1::ManagerState, observed: &ObservedState, node: u32) -> bool {
    let is_slow = |node| observed.is_slow(node) && state.node(node).is_some_and(is_up);
    let mut groups = state.groups.iter().filter(|group| members_on(group, node).next().is_some());
    groups.all(|group| {
        let voters = group.members.iter().filter(|member| !member.learner);
        let others = voters.clone().filter(|voter| is_slow(voter.node)).count();
        others == 0 || 2 * (others + 1) < voters.count()
    })
}

/// Whether the node is busy, and far busier than its peers. With leader zones, those lead nothing.
fn is_overloaded(state: &v1::ManagerState, observed: &ObservedState, node: u32, now: Now) -> bool {
    let Some(measured) = observed.meter.measurements(now.mono_ms) else { return false };
    let portions = Owners::leaders(state, now.group_ms).divide(&measured.rates);
    let Some(own) = portions.iter().find(|portion| portion.node == node) else { return false };
    own.amount > min_rate(state) && (own.is_above() || !state.leader_zones.is_empty())
}
