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
use crate::policy::observed::{ObservedState, REPORT_TTL_MS, SlowMark};
use crate::policy::shares::{Owners, min_rate};
use crate::stored::state::{StateExt, is_up, members_on};

/// A node counts as overloaded for this long, which bridges dips in the load and gaps in its measurements.
const OVERLOAD_MS: u64 = 10_000;
/// With leader zones, a new mark waits this long for those of the zone's other nodes.
const ZONE_WAIT_MS: u64 = 4_000;

/// Judges the mark in a heartbeat that `observed` has recorded.
pub(crate) fn record(
    state: &v1::ManagerState,
    observed: &mut ObservedState,
    request: &v1::HeartbeatRequest,
    now: Now,
) {
    let node = request.info.as_ref().map_or(0, |info| info.id);
    let mark = request.has_slow_disk.then(|| judge(state, observed, request, node, now));
    observed.set_slow_mark(node, mark);
}

fn judge(
    state: &v1::ManagerState,
    observed: &ObservedState,
    request: &v1::HeartbeatRequest,
    node: u32,
    now: Now,
) -> SlowMark {
    let cause = request.slow_cause();
    if observed.is_slow(node) || !matches!(cause, SlowCause::Replies | SlowCause::Reads) {
        return SlowMark::Honoured(cause);
    }
    let leads = request.groups.iter().any(|it| it.group != 0 && it.role() == v1::Role::Leader);
    let at_least_until_ms = match observed.slow_mark(node) {
        // An earlier leader of the manager may have relieved the node.
        None if !leads => now.mono_ms,
        _ if is_overloaded(state, observed, node, now) => now.mono_ms + OVERLOAD_MS,
        Some(SlowMark::Ignored { at_least_until_ms }) => at_least_until_ms,
        _ if !state.leader_zones.is_empty() => now.mono_ms + ZONE_WAIT_MS,
        // A new leader of the manager first learns of the relieved nodes, and of the load.
        _ => observed.since_ms + REPORT_TTL_MS,
    };
    if now.mono_ms >= at_least_until_ms && is_in_minority(state, observed, node) {
        return SlowMark::Honoured(cause);
    }
    SlowMark::Ignored { at_least_until_ms }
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

/// Whether the node is busy, and is either far above its share or no slower than most nodes that should lead.
///
/// The latter happens with leader zones, where a node can compare itself only with peers that lead nothing.
fn is_overloaded(state: &v1::ManagerState, observed: &ObservedState, node: u32, now: Now) -> bool {
    let Some(measured) = observed.meter.measurements(now.mono_ms) else { return false };
    let portions = Owners::leaders(state, now.group_ms).divide(&measured.rates);
    let Some(own) = portions.iter().find(|portion| portion.node == node) else { return false };
    let marked =
        portions.iter().filter(|it| it.node == node || observed.slow_mark(it.node).is_some());
    own.amount > min_rate(state) && (own.is_above() || 2 * marked.count() > portions.len())
}
