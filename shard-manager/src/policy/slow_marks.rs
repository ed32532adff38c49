//! Decides whether leaders leave a node that marks itself as slow. Pure.
//!
//! A sync or a read that hangs always counts. Late replies, slow reads and slow syncs may come from the load, which
//! would follow the leaders to their next node. The manager therefore ignores those causes:
//!
//! - at an overloaded node, because an honoured mark would suspend the balancing that relieves it;
//! - except for syncs, at a node that has used up its CPU time during a rebalance, because the load is uneven until
//!   that ends; and
//! - beyond a minority of any group's voters, so that a handover cannot start a cascade.
//!
//! The load delays syncs through the wait for the CPU, so those of a node with CPU time to spare always count too.
//!
//! Load never ends an honoured mark, or the rate that the handover has restored would bring the leaders back. A mark
//! for replies that only waits for its hold-off yields to a node that is slow now. One for reads does not, because a
//! follower reads too little to show a recovery. A mark that has yielded cannot displace another, so a load that slows
//! down each of its leaders moves only about twice per hold-off.

use annulus_health::HUNG_SYNC_US;
use annulus_proto::v1::{self, SlowCause};

use crate::policy::executor::Now;
use crate::policy::observed::{ObservedState, REPORT_TTL_MS, SlowMark};
use crate::policy::planner_adapter::REBALANCE;
use crate::policy::shares::{Owners, min_rate};
use crate::stored::state::{StateExt, is_up, members_on};

/// A node counts as overloaded for this long, which bridges dips in the load and gaps in its measurements.
const OVERLOAD_MS: u64 = 10_000;
/// A new leader of the manager waits this long for the first figures of every shard before it judges a busy node.
const FIGURES_WAIT_MS: u64 = 60_000;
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
    if !request.has_slow_disk {
        return observed.set_slow_mark(node, None);
    }
    let cause = request.slow_cause();
    let is_recovering = request.is_recovering;
    let honoured = SlowMark::Honoured { cause, is_recovering };
    if observed.is_slow(node) || hangs(request) || (!is_recovering && blames_disk(request)) {
        return observed.set_slow_mark(node, Some(honoured));
    }
    let leads = request.groups.iter().any(|it| it.group != 0 && it.role() == v1::Role::Leader);
    let previous = observed.slow_mark(node);
    let is_new_term = now.mono_ms < observed.since_ms + REPORT_TTL_MS;
    let at_least_until_ms = match previous {
        // An earlier leader of the manager may have relieved the node. A joining node leads nothing either, but will.
        None if !leads && (is_new_term || !is_busy_rebalancing(state, request)) => now.mono_ms,
        _ if load_explains(state, observed, request, now) => now.mono_ms + OVERLOAD_MS,
        Some(SlowMark::Ignored { at_least_until_ms, .. }) => at_least_until_ms,
        _ if !state.leader_zones.is_empty() => now.mono_ms + ZONE_WAIT_MS,
        // A new leader of the manager first learns of the relieved nodes, and of the load.
        _ => observed.since_ms + REPORT_TTL_MS,
    };
    let may_displace = match previous {
        Some(SlowMark::Ignored { may_displace, .. }) => may_displace,
        // A mark from before this term may have yielded then.
        _ => !is_new_term,
    };
    let yields = |rival: &u32| {
        let recovered = SlowMark::Honoured { cause: SlowCause::Replies, is_recovering: true };
        may_displace && !is_recovering && observed.slow_mark(*rival) == Some(recovered)
    };
    let rivals = rivals(state, observed, node);
    // A node that has recovered while it leads needs no relief.
    if (leads && is_recovering) || now.mono_ms < at_least_until_ms || !rivals.iter().all(yields) {
        let ignored = SlowMark::Ignored { cause, at_least_until_ms, may_displace, is_recovering };
        return observed.set_slow_mark(node, Some(ignored));
    }
    observed.set_slow_mark(node, Some(honoured));
    let yielded = SlowMark::Ignored {
        cause: SlowCause::Replies,
        at_least_until_ms,
        may_displace: false,
        is_recovering: true,
    };
    for rival in rivals {
        observed.set_slow_mark(rival, Some(yielded));
    }
}

fn hangs(request: &v1::HeartbeatRequest) -> bool {
    request.slow_cause() == SlowCause::HungReads
        || request.sync_us.is_some_and(|sync_us| sync_us >= HUNG_SYNC_US)
}

/// Whether the mark is for slow syncs on a node that has CPU time to spare.
fn blames_disk(request: &v1::HeartbeatRequest) -> bool {
    request.slow_cause() == SlowCause::Unspecified && request.is_cpu_used_up == Some(false)
}

/// A rebalance does not excuse slow syncs, because the node has already allowed for its wait for the CPU.
fn is_busy_rebalancing(state: &v1::ManagerState, request: &v1::HeartbeatRequest) -> bool {
    request.is_cpu_used_up()
        && request.slow_cause() != SlowCause::Unspecified
        && state.running().any(|step| step.priority == REBALANCE)
}

/// The slow nodes with which `node` would make up half of a group's voters.
fn rivals(state: &v1::ManagerState, observed: &ObservedState, node: u32) -> Vec<u32> {
    let is_slow = |node: &u32| observed.is_slow(*node) && state.node(*node).is_some_and(is_up);
    let mut rivals = Vec::new();
    for group in state.groups.iter().filter(|group| members_on(group, node).next().is_some()) {
        let voters =
            group.members.iter().filter(|member| !member.learner).map(|member| member.node);
        let slow: Vec<u32> = voters.clone().filter(is_slow).collect();
        if 2 * (slow.len() + 1) >= voters.count() {
            rivals.extend(slow);
        }
    }
    rivals
}

/// Whether the node's load may be the cause of its mark.
fn load_explains(
    state: &v1::ManagerState,
    observed: &ObservedState,
    request: &v1::HeartbeatRequest,
    now: Now,
) -> bool {
    !blames_disk(request)
        && (is_busy_rebalancing(state, request) || is_overloaded(state, observed, request, now))
}

/// Whether the node is busy, and is either far above its share or no slower than most nodes that should lead.
///
/// The latter happens with leader zones, where a node can compare itself only with peers that lead nothing.
fn is_overloaded(
    state: &v1::ManagerState,
    observed: &ObservedState,
    request: &v1::HeartbeatRequest,
    now: Now,
) -> bool {
    let node = request.info.as_ref().map_or(0, |info| info.id);
    let rates = match observed.meter.measurements(now.mono_ms) {
        Some(measured) => measured.rates,
        None if !request.is_cpu_used_up() => return false,
        // The late figures may be this node's own, whether it is overloaded or starved.
        None => {
            let known = observed.meter.last_rates(state);
            if known.contains(&None) && now.mono_ms < observed.since_ms + FIGURES_WAIT_MS {
                return true;
            }
            known.into_iter().map(Option::unwrap_or_default).collect()
        }
    };
    let portions = Owners::leaders(state, now.group_ms).divide(&rates);
    let Some(own) = portions.iter().find(|portion| portion.node == node) else { return false };
    let is_slow_now = |other| match observed.slow_mark(other) {
        Some(
            SlowMark::Honoured { is_recovering, .. } | SlowMark::Ignored { is_recovering, .. },
        ) => !is_recovering,
        None => false,
    };
    let marked = portions.iter().filter(|it| it.node == node || is_slow_now(it.node));
    // A few costly requests, such as scans, can saturate a small node.
    let is_busy = own.amount > min_rate(state) || request.is_cpu_used_up();
    is_busy && (own.is_above() || 2 * marked.count() > portions.len())
}
