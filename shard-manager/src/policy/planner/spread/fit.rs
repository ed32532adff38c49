//! Gives every group its members when the constraints rule out the unconstrained plan.
//!
//! Repairs take space first, one copy at a time, and the group with the fewest intact replicas goes first. Drains
//! follow. Both use another zone if the proper one lacks space, and a later plan moves the replica there. A group for
//! which nothing fits stays short, and keeps its outgoing members. A group also keeps its surplus members if it would
//! otherwise depend on a full disk.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use annulus_types::NodeId;

use super::{Move, Spread};
use crate::policy::planner::constraints::{Disk, Margin};
use crate::policy::planner::model::{NodeState, Priority};

impl Spread<'_> {
    pub(super) fn complete_within_constraints(&mut self) {
        let cluster = self.cluster;
        let mut groups = cluster.changeable();
        // Large groups have the fewest places to go.
        groups.sort_by_key(|group| Reverse(cluster.groups[*group].group.bytes));
        for &group in &groups {
            // A corrupt replica needs a copy, which may fit only elsewhere.
            while self.remove(group, |spread, node| spread.needs_copy(group, node)) {}
            self.is_short[group] = self.members[group].len() < cluster.size;
        }
        let mut repairs: BTreeSet<(usize, usize)> = BTreeSet::new();
        for (turn, group) in groups.iter().enumerate() {
            let view = &cluster.groups[*group];
            let is_last_copy = self.constraints.last_copies.contains(&view.group.id);
            repairs.insert((if is_last_copy { 1 } else { view.live }, turn));
        }
        while let Some((intact, turn)) = repairs.pop_first() {
            let group = groups[turn];
            if intact >= cluster.replication {
                break;
            }
            let is_placed = self.place(group, Priority::Repair, Margin::Reserve)
                || (intact == 1 && self.place(group, Priority::Repair, Margin::QuarterReserve));
            if is_placed {
                repairs.insert((intact + 1, turn));
            }
        }
        for &group in &groups {
            let mut nodes = cluster.groups[group].replicas.keys();
            let drains = nodes.any(|node| cluster.state(*node) == NodeState::Draining);
            while drains && self.place(group, Priority::Drain, Margin::Reserve) {}
        }
        for &group in &groups {
            self.shrink(group);
            self.improve_zones(group);
        }
    }

    /// Makes those moves of the unconstrained plan that are allowed.
    pub fn follow_ideal(&mut self) {
        for group in self.cluster.changeable() {
            loop {
                let is_wanted = |step: &Move| {
                    !self.is_ideal(group, step.from)
                        && self.is_ideal(group, step.to)
                        && self.is_allowed(*step)
                };
                let Some(step) = self.moves_of(group).find(is_wanted) else { break };
                self.apply((step, None));
            }
        }
    }

    /// Whether the constraints allow a move that only improves the balance or the zones.
    pub(super) fn may_rebalance(&self, Move { group, from, to }: Move, margin: Margin) -> bool {
        // The sound members of a group under repair wait for the next plan, so that each copy has a clear priority.
        let must_stay = self.is_short[group] && !self.needs_copy(group, from);
        self.members[group].len() == self.cluster.size
            && !must_stay
            && self.is_fit(to)
            && (!self.needs_copy(group, to) || self.fits(group, to, margin))
    }

    /// Whether the node is neither down nor full.
    pub fn is_fit(&self, node: usize) -> bool {
        self.constraints.is_fit(self.id(node))
    }

    /// Ranks a node as a group's new home. The lowest is the best.
    pub fn unfitness(&self, node: usize) -> (bool, bool) {
        (self.is_down(node), !self.is_fit(node))
    }

    /// Adds a member to a group that is short of one. Returns whether it did.
    fn place(&mut self, group: usize, priority: Priority, margin: Margin) -> bool {
        if self.members[group].len() >= self.cluster.size {
            return false;
        }
        let mut candidates: Vec<usize> = self.outsiders(group).collect();
        // A drain can wait for the only node of the proper zone, because the group has all its replicas meanwhile.
        if priority == Priority::Repair && candidates.iter().any(|node| !self.is_down(*node)) {
            candidates.retain(|node| !self.is_down(*node));
        }
        candidates.retain(|node| self.fits(group, *node, margin));
        let key = |node: &usize| {
            let zone = (self.spare(group, *node) >= 0, self.room(group, *node) <= 0);
            (zone, self.is_down(*node), self.tightness(group, *node), self.preference(group, *node))
        };
        let Some(node) = candidates.into_iter().min_by_key(key) else { return false };
        self.join(group, node);
        true
    }

    /// Drops the surplus members, those on full disks first, unless the group would then refuse writes.
    fn shrink(&mut self, group: usize) {
        let was_writable = self.is_writable(group);
        let mut dropped = Vec::new();
        while self.members[group].len() > self.cluster.size {
            let members = self.members[group].iter().copied();
            let spare = members.filter(|node| self.spare(group, *node) > 0);
            let key = |node: &usize| {
                let is_full = self.constraints.is_full(self.id(*node));
                (self.room(group, *node) < 0, is_full, self.preference(group, *node))
            };
            let Some(node) = spare.max_by_key(key) else { break };
            self.leave(group, node);
            dropped.push(node);
        }
        if was_writable && !self.is_writable(group) {
            for node in dropped {
                self.join(group, node);
            }
        }
    }

    /// Moves one member out of a zone that has too many, or into one that has too few. The others then stay until
    /// the next plan.
    fn improve_zones(&mut self, group: usize) {
        let margin = |to| self.cluster.rebalancing_margin(&self.cluster.groups[group], self.id(to));
        let helps = |step: &Move| {
            let relieves = self.room(group, step.from) < 0 && self.room(group, step.to) > 0;
            let fills = self.spare(group, step.from) > 0 && self.spare(group, step.to) < 0;
            (relieves || fills) && self.may_rebalance(*step, margin(step.to))
        };
        let key = |step: &Move| {
            let zones = (self.room(group, step.from), self.spare(group, step.to));
            (zones, self.preference(group, step.to), Reverse(self.preference(group, step.from)))
        };
        let Some(step) = self.moves_of(group).filter(helps).min_by_key(key) else { return };
        self.apply((step, None));
        self.is_short[group] = true;
    }

    /// Ranks a node by its space. The nodes that keep room for new writes are equal, and come first.
    fn tightness(&self, group: usize, node: usize) -> Option<Reverse<(u64, u64)>> {
        if self.fits(group, node, Margin::TwoReserves) {
            return None;
        }
        let space = |disk: &Disk| Reverse((disk.available_bytes(), disk.free_bytes));
        self.constraints.disks.get(&self.id(node)).map(space)
    }

    /// Ranks a node as a member: the choice of the unconstrained plan, and then the least busy.
    fn preference(&self, group: usize, node: usize) -> (bool, u64) {
        (!self.is_ideal(group, node), self.limits[node].usage(self.copies[node]))
    }

    fn is_ideal(&self, group: usize, node: usize) -> bool {
        self.cluster.ideal.is_some_and(|ideal| ideal[group].members.contains(&self.id(node)))
    }

    fn moves_of(&self, group: usize) -> impl Iterator<Item = Move> {
        let from_one =
            move |&from: &usize| self.outsiders(group).map(move |to| Move { group, from, to });
        self.members[group].iter().flat_map(from_one)
    }

    fn outsiders(&self, group: usize) -> impl Iterator<Item = usize> {
        (0..self.limits.len()).filter(move |node| !self.members[group].contains(node))
    }

    fn fits(&self, group: usize, node: usize, margin: Margin) -> bool {
        self.constraints.missing_bytes(self.cluster.groups[group].group.id, self.id(node), margin)
            == 0
    }

    fn is_writable(&self, group: usize) -> bool {
        self.constraints.is_writable(self.members[group].iter().map(|node| self.id(*node)))
    }

    fn is_down(&self, node: usize) -> bool {
        self.constraints.down.contains(&self.id(node))
    }

    pub(super) fn needs_copy(&self, group: usize, node: usize) -> bool {
        !self.cluster.groups[group].has_intact(self.id(node))
    }

    pub(super) fn id(&self, node: usize) -> NodeId {
        self.cluster.up[node].id
    }
}
