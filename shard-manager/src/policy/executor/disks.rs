//! Repeats the planner's checks of disk space on the latest heartbeats, because a move may start long after its plan.
//!
//! A move that no longer fits ends without a backoff, so that the next plan can choose another node. The manager's own
//! group is small, and is not checked.

use annulus_proto::v1;
use annulus_proto::v1::{MoveKind, MoveState};
use annulus_types::{GroupId, NodeId};

use super::round::Round;
use super::view::View;
use crate::policy::backoff::NO_SPACE_REASON;
use crate::policy::observed::REPORT_TTL_MS;
use crate::policy::planner::{Constraints, Margin};
use crate::policy::planner_adapter::REBALANCE;
use crate::stored::state::StateExt;

impl Round<'_> {
    /// Whether the disks let a planned move start. If not, records what it waits for, or cancels it. The copies that
    /// are running have claimed their space in `left`.
    pub(super) fn has_space(&mut self, step: &v1::Move, left: &Constraints) -> bool {
        let view = self.view;
        if step.group == 0 || step.kind() != MoveKind::Reseat {
            return true;
        }
        if let Some(node) = step.to.and_then(|to| view.state.node(to.node)) {
            let age_ms = view.observations.heartbeat_age_ms(node, view.now.mono_ms);
            if age_ms.is_none_or(|age_ms| age_ms > REPORT_TTL_MS) {
                self.wait(step, "a heartbeat from the target node");
                return false;
            }
        }
        if !view.fits(step, &view.space) || view.stops_writes(step) {
            self.advance(step, MoveState::Cancelled, NO_SPACE_REASON);
            return false;
        }
        if !view.fits(step, left) {
            self.wait(step, "other copies to the target node to finish");
            return false;
        }
        true
    }
}

impl View<'_> {
    /// The free space that the move's copy to this node must leave.
    fn margin(&self, step: &v1::Move, to: u32) -> Margin {
        let group = GroupId(step.group);
        if step.priority == REBALANCE {
            let zone = |id| self.state.node(id).map_or("", |node| node.planned_zone.as_str());
            let zones: Vec<&str> = self.voters(step).map(|node| zone(node.0)).collect();
            return Margin::for_zones(&zones, zone(to));
        }
        let needs_reserve = self.space.missing_bytes(group, NodeId(to), Margin::Reserve) > 0;
        if needs_reserve && self.space.last_copies.contains(&group) {
            Margin::QuarterReserve
        } else {
            Margin::Reserve
        }
    }

    /// Whether the move's copy to this node must leave its disk reserve.
    pub(super) fn keeps_reserve(&self, step: &v1::Move, to: u32) -> bool {
        step.group != 0 && self.margin(step, to) != Margin::QuarterReserve
    }

    /// Whether the move's copy, if it has one, fits into `space`.
    pub(super) fn fits(&self, step: &v1::Move, space: &Constraints) -> bool {
        let Some(to) = step.to else { return true };
        let margin = self.margin(step, to.node);
        step.group == 0 || space.missing_bytes(GroupId(step.group), NodeId(to.node), margin) == 0
    }

    fn voters(&self, step: &v1::Move) -> impl Iterator<Item = NodeId> {
        let members = self.group(step.group).into_iter().flat_map(|record| &record.members);
        members.filter(|member| !member.learner).map(|member| NodeId(member.node))
    }

    /// Whether the move drops a healthy member without which full disks would make the group refuse writes.
    fn stops_writes(&self, step: &v1::Move) -> bool {
        let (Some(from), None) = (step.from, step.to) else { return false };
        step.priority == REBALANCE
            && self.space.is_writable(self.voters(step))
            && !self.space.is_writable(self.voters(step).filter(|node| node.0 != from.node))
    }
}
