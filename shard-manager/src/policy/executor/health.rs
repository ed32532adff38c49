//! Replica health, and whether a group can afford to lose a member.
//!
//! Health comes from each node's latest report on its replicas, not from the leader's view of its followers: a halted
//! replica may still have every log entry.
//!
//! # Invariants
//!
//! - A replica without a fresh report never counts as healthy. A move waits if the node's heartbeat is late, and treats
//!   the replica as broken otherwise.
//! - A member is removed without replacement only if the healthy voters that remain are a majority and reach the
//!   group's target size. That size is the replication factor, capped by the number of eligible nodes.
//! - A data group with surplus members keeps its healthy voters while it has a broken one.
//! - A data group drops a healthy voter only on reports that are newer than the move, so a node that failed before the
//!   move was planned never counts as healthy.

use annulus_proto::v1;

use super::view::{View, is_caught_up};
use crate::policy::observed::REPORT_TTL_MS;
use crate::policy::planner_adapter::is_dead;
use crate::stored::state::{StateExt, is_up};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    /// The replica has a fresh report and is serving.
    Healthy,
    /// The node is up but its heartbeat is late. It will soon report or be marked down.
    Unknown,
    /// The replica is lost, missing or not serving, or its node is down.
    Broken,
}

/// Whether a group can afford to lose the outgoing member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removable {
    Yes,
    /// The answer depends on voters whose heartbeats are late.
    Unknown,
    No(&'static str),
}

impl View<'_> {
    pub(super) fn health(&self, node: u32, replica: u64) -> Health {
        let Some(known) = self.state.node(node).filter(|known| is_up(known)) else {
            return Health::Broken;
        };
        if self.state.is_lost(replica) {
            return Health::Broken;
        }
        let now_ms = self.now.mono_ms;
        // This is also `None` if the only heartbeats came from the node's previous data directory.
        let Some(heartbeat_age_ms) = self.observations.heartbeat_age_ms(known, now_ms) else {
            return Health::Unknown;
        };
        match self.observations.replica(node, replica, now_ms) {
            Some(seen) if !seen.absent && seen.report.halted.is_empty() => Health::Healthy,
            None if heartbeat_age_ms > REPORT_TTL_MS => Health::Unknown,
            _ => Health::Broken,
        }
    }

    /// Whether the voters of a leader's `report` have a running majority without those on `node`. Distrusted replicas
    /// count, because they vote.
    pub(super) fn has_majority_without(&self, report: &v1::GroupReport, node: u32) -> bool {
        let is_running = |it: &&v1::SeatReport| {
            let seen = self.observations.replica(it.node, it.replica, self.now.mono_ms);
            let is_distrusted = seen.is_some_and(|seen| !seen.absent && seen.report.is_distrusted)
                && self.state.node(it.node).is_some_and(is_up);
            is_distrusted || self.health(it.node, it.replica) == Health::Healthy
        };
        let voters = || report.seats.iter().filter(|member| member.voter);
        let others = voters().filter(|member| member.node != node).filter(is_running).count();
        !report.joint && 2 * others > voters().count()
    }

    /// Whether the group keeps its target size without the outgoing member. Always `Yes` if the move adds a replica.
    pub(super) fn can_remove(&self, step: &v1::Move, report: &v1::GroupReport) -> Removable {
        let Some(from) = step.from.filter(|_| step.to.is_none()) else { return Removable::Yes };
        let is_sound = self.health(from.node, from.replica) != Health::Broken;
        let planned_ago_ms = self.now.group_ms.saturating_sub(step.planned_ms);
        let is_outdated = |it: &v1::SeatReport| {
            let seen = self.observations.replica(it.node, it.replica, self.now.mono_ms);
            seen.is_none_or(|seen| self.now.mono_ms.saturating_sub(seen.at_ms) > planned_ago_ms)
        };
        let (mut voters, mut healthy, mut unknown) = (0usize, 0usize, 0usize);
        for member in report.seats.iter().filter(|it| it.voter && it.replica != from.replica) {
            voters += 1;
            match self.health(member.node, member.replica) {
                Health::Healthy if step.group != 0 && is_sound && is_outdated(member) => {
                    unknown += 1
                }
                Health::Healthy => healthy += 1,
                Health::Unknown => unknown += 1,
                Health::Broken => {}
            }
        }
        let majority = voters / 2 + 1;
        // A group that is shrinking by several members sheds its broken ones first.
        let is_surplus = step.group != 0 && voters > self.state.replication as usize;
        let required = if is_surplus && is_sound {
            voters
        } else {
            majority.max(self.min_members(step.group))
        };
        if healthy >= required {
            Removable::Yes
        } else if healthy + unknown >= required {
            Removable::Unknown
        } else if healthy + unknown < majority {
            Removable::No("the remaining healthy voters would not be a majority")
        } else {
            Removable::No("too few live members would remain")
        }
    }

    /// The size below which no plan may shrink a group.
    fn min_members(&self, group: u64) -> usize {
        if group == 0 {
            return 0;
        }
        let can_hold = |node: &&v1::NodeRecord| {
            let stores = node.info.as_ref().is_some_and(|info| info.storage);
            stores && !node.draining && !is_dead(self.state, node, self.now.group_ms)
        };
        let nodes = self.state.nodes.iter().filter(can_hold).count();
        nodes.min(usize::try_from(self.state.replication).unwrap_or(usize::MAX))
    }
}

/// Whether removing a member without replacement would leave a majority that depends on a lagging voter.
pub(super) fn would_stall(step: &v1::Move, report: &v1::GroupReport) -> bool {
    let Some(from) = step.from.filter(|_| step.to.is_none()) else { return false };
    let kept = || report.seats.iter().filter(|it| it.voter && it.replica != from.replica);
    let current = kept().filter(|it| it.replica == report.replica || is_caught_up(report, **it));
    2 * current.count() <= kept().count()
}
