//! Chooses the members of every group so that each node's shard copies are within its limits.
//!
//! Groups differ in size, so this is bin packing, and a local search solves it. Each group first gets the right number
//! of members in the right zones, and keeps as many as it can. Then every node outside its limits gives or takes the
//! replica that evens out the load most for each shard copied. If no such move is left, a node above its limit swaps a
//! replica for a smaller one. Changes that copy nothing more come first, such as sending a new replica elsewhere.
//!
//! Stored loads never cause a change. They only choose among the changes that size calls for, so that a new node gets
//! replicas of hot groups, which it can then lead.
//!
//! With stored sizes, no change may raise the shortfall of shards to lead (`leadable`). If one remains at the end, the
//! nodes concerned take the replicas with the least data per shard, whatever their limits.
//!
//! Under constraints, `fit` makes the first step, and vetoes changes.
//!
//! Invariant: the search makes a change only if it reduces the shortfall, or else the penalty without raising the
//! shortfall. Both depend on nothing but the table, so the search ends, and finds nothing to change in its own result.

mod fit;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::cluster::Cluster;
use super::constraints::{Constraints, Margin};
use super::leadable::shortfall;
use super::limits::{Limit, Penalty};

/// The least drift per copied unit of a stored size. A move must narrow a gap that exceeds its size by 5 % of a share.
const MIN_DRIFT: i64 = 100;

/// Moves a replica of `group`. All fields are indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Move {
    group: usize,
    from: usize,
    to: usize,
}

/// A move, and optionally one in the opposite direction.
pub(super) type Exchange = (Move, Option<Move>);

/// The rank of an exchange. The lowest is the best.
pub(super) type Rank = (i64, i64, i64);

pub(super) struct Spread<'a> {
    pub cluster: &'a Cluster<'a>,
    limits: &'a [Limit],
    zone_of: Vec<usize>,
    /// Each group's members by node index, ascending. A group without a majority has none, because it cannot change.
    pub members: Vec<Vec<usize>>,
    /// Whether a group has too few members on nodes that are up or, under constraints, in the proper zones.
    is_short: Vec<bool>,
    copies: Vec<u64>,
    /// The stored load of each node's replicas, whoever leads them.
    loads: Vec<u64>,
    /// The cluster's constraints, in which the members that need a copy have claimed their space.
    constraints: Constraints,
}

impl<'a> Spread<'a> {
    pub fn new(cluster: &'a Cluster<'a>, limits: &'a [Limit]) -> Self {
        let (mut zone_of, mut copies) = (vec![0; limits.len()], vec![0; limits.len()]);
        for (at, zone) in cluster.zones.iter().enumerate() {
            zone.nodes.iter().for_each(|node| zone_of[*node] = at);
        }
        let mut constraints = cluster.constraints.clone();
        let mut members = Vec::new();
        let mut loads = vec![0; limits.len()];
        for view in &cluster.groups {
            let up: Vec<usize> =
                view.replicas.keys().filter_map(|node| cluster.position(*node)).collect();
            for node in &up {
                copies[*node] += view.size();
                loads[*node] += view.load();
            }
            let up = if view.has_lost_majority() { Vec::new() } else { up };
            for node in
                up.iter().map(|node| cluster.up[*node].id).filter(|node| !view.has_intact(*node))
            {
                constraints.claim(view.group.id, node);
            }
            members.push(up);
        }
        let is_short = members.iter().map(|up| up.len() < cluster.size).collect();
        let mut spread =
            Self { cluster, limits, zone_of, members, is_short, copies, loads, constraints };
        if cluster.ideal.is_some() {
            spread.complete_within_constraints();
        } else {
            cluster.changeable().into_iter().for_each(|group| spread.complete(group));
        }
        spread
    }

    pub fn even_out(&mut self) {
        while self.pass(Self::best_move) || self.pass(Self::best_swap) || self.reduce_shortfall() {}
    }

    /// The cheapest way to make `to` a member of the group without raising the penalty. The node stays in the groups
    /// that it `leads`.
    pub fn opening(
        &self,
        group: usize,
        to: usize,
        leads: &BTreeSet<usize>,
    ) -> Option<(Rank, Exchange)> {
        let others: Vec<usize> = self.hosted(to).filter(|other| !leads.contains(other)).collect();
        let exchanges = self.members[group].iter().flat_map(|&from| {
            let back = others.iter().map(move |&group| Some(Move { group, from: to, to: from }));
            back.chain([None]).map(move |back| (Move { group, from, to }, back))
        });
        let rated = exchanges.filter_map(|it| Some((self.rank(it, Penalty::le)?, it)));
        rated.map(|((_, drift, ring), it)| ((self.copied(it), drift, ring), it)).min()
    }

    pub fn apply(&mut self, exchange: Exchange) {
        for Move { group, from, to } in moves(exchange) {
            self.leave(group, from);
            self.join(group, to);
        }
    }

    /// The number of the group's members in the node's zone.
    fn in_zone(&self, group: usize, node: usize) -> usize {
        self.members[group].iter().filter(|it| self.zone_of[**it] == self.zone_of[node]).count()
    }

    /// The number of members that the group could lose in the node's zone. Negative if it has too few there.
    fn spare(&self, group: usize, node: usize) -> isize {
        self.in_zone(group, node) as isize - self.cluster.zones[self.zone_of[node]].low as isize
    }

    /// The number of members that the group could add in the node's zone. Negative if it has too many there.
    fn room(&self, group: usize, node: usize) -> isize {
        self.cluster.zones[self.zone_of[node]].high as isize - self.in_zone(group, node) as isize
    }

    /// Gives a group the right number of members in each zone and in all.
    fn complete(&mut self, group: usize) {
        let size = self.cluster.size;
        while self.remove(group, |it, node| it.room(group, node) < 0) {}
        while self.add(group, |it, node| it.spare(group, node) < 0) {}
        while self.members[group].len() > size
            && self.remove(group, |it, node| it.spare(group, node) > 0)
        {}
        while self.members[group].len() < size
            && self.add(group, |it, node| it.room(group, node) > 0)
        {}
    }

    /// Removes an eligible member, if there is one: a corrupt one, or else the busiest.
    fn remove(&mut self, group: usize, is_eligible: impl Fn(&Self, usize) -> bool) -> bool {
        let eligible = self.members[group].iter().copied().filter(|node| is_eligible(self, *node));
        let key = |node: &usize| {
            (
                self.cost(group, *node).0,
                !self.carries_load(group, *node),
                self.limits[*node].usage(self.copies[*node]),
            )
        };
        eligible.max_by_key(key).map(|node| self.leave(group, node)).is_some()
    }

    /// Whether the node is the home of a group with a stored load. Such a replica is dropped last.
    fn carries_load(&self, group: usize, node: usize) -> bool {
        let record = self.cluster.groups[group].group;
        record.load.is_some() && record.home == self.id(node)
    }

    /// Adds the eligible node that is least busy, if there is one.
    fn add(&mut self, group: usize, is_eligible: impl Fn(&Self, usize) -> bool) -> bool {
        let size = self.cluster.groups[group].size();
        let others = (0..self.limits.len()).filter(|node| !self.members[group].contains(node));
        let key = |node: &usize| {
            (self.limits[*node].usage(self.copies[*node] + size), self.cost(group, *node))
        };
        let best = others.filter(|node| is_eligible(self, *node)).min_by_key(key);
        best.map(|node| self.join(group, node)).is_some()
    }

    fn leave(&mut self, group: usize, node: usize) {
        self.members[group].retain(|member| *member != node);
        self.copies[node] -= self.cluster.groups[group].size();
        self.loads[node] -= self.cluster.groups[group].load();
        if self.needs_copy(group, node) {
            self.constraints.release(self.cluster.groups[group].group.id, self.id(node));
        }
    }

    fn join(&mut self, group: usize, node: usize) {
        self.members[group].push(node);
        self.members[group].sort_unstable();
        self.copies[node] += self.cluster.groups[group].size();
        self.loads[node] += self.cluster.groups[group].load();
        if self.needs_copy(group, node) {
            self.constraints.claim(self.cluster.groups[group].group.id, self.id(node));
        }
    }

    /// Whether a replica on this node must be copied (1 or 0), and how far the ring is from preferring the node.
    fn cost(&self, group: usize, node: usize) -> (i64, i64) {
        (i64::from(self.needs_copy(group, node)), self.cluster.groups[group].ring_costs[node])
    }

    /// Makes one exchange for each node outside its limits, worst first. Returns whether it made any.
    fn pass(&mut self, find: fn(&Self, usize) -> Option<Exchange>) -> bool {
        let penalty = |it: &Self, node: usize| it.limits[node].penalty(it.copies[node]);
        let mut nodes: Vec<usize> = (0..self.limits.len()).collect();
        nodes.sort_by_key(|node| Reverse(penalty(self, *node)));
        let mut has_changed = false;
        for node in nodes {
            let found = (penalty(self, node) > Penalty::NONE).then(|| find(self, node)).flatten();
            has_changed |= found.map(|exchange| self.apply(exchange)).is_some();
        }
        has_changed
    }

    /// Makes the cheapest move that lets the nodes lead more of their shares. Returns whether there was one.
    fn reduce_shortfall(&mut self) -> bool {
        let before = shortfall(self.cluster, &self.members);
        let arrivals = before.nodes.iter().flat_map(|node| self.arrivals(*node));
        let mut candidates: Vec<Move> = arrivals.filter(|step| self.is_allowed(*step)).collect();
        candidates.sort_by_cached_key(|&Move { group, from, to }| {
            let view = &self.cluster.groups[group];
            let size = view.size();
            let useful_shards = u64::from(view.group.shards).clamp(1, before.shards);
            let drift = self.limits[from].drift(self.copies[from], self.copies[from] - size)
                + self.limits[to].drift(self.copies[to], self.copies[to] + size);
            (size / useful_shards, self.carries_load(group, from), drift, self.cost(group, to))
        });
        let mut exchanges = candidates.into_iter().map(|step| (step, None));
        let found = exchanges.find(|exchange| self.shortfall_after(*exchange) < before.shards);
        found.map(|exchange| self.apply(exchange)).is_some()
    }

    fn shortfall_after(&self, exchange: Exchange) -> u64 {
        let mut members = self.members.clone();
        for Move { group, from, to } in moves(exchange) {
            members[group].retain(|member| *member != from);
            members[group].push(to);
        }
        shortfall(self.cluster, &members).shards
    }

    fn best_move(&self, node: usize) -> Option<Exchange> {
        if self.copies[node] > self.limits[node].high {
            let to_all =
                |group| (0..self.limits.len()).map(move |to| Move { group, from: node, to });
            return self.best(self.hosted(node).flat_map(to_all).map(|it| (it, None)));
        }
        self.best(self.arrivals(node).map(|it| (it, None)))
    }

    fn best_swap(&self, node: usize) -> Option<Exchange> {
        if self.copies[node] <= self.limits[node].high {
            return None;
        }
        self.best(self.hosted(node).flat_map(|group| {
            let swap = move |back: Move| (Move { group, from: node, to: back.from }, Some(back));
            self.arrivals(node).map(swap)
        }))
    }

    fn hosted(&self, node: usize) -> impl Iterator<Item = usize> {
        (0..self.members.len()).filter(move |group| self.members[*group].contains(&node))
    }

    /// A move of every replica to this node, whether it is allowed or not.
    fn arrivals(&self, to: usize) -> impl Iterator<Item = Move> {
        self.members.iter().enumerate().flat_map(move |(group, members)| {
            members.iter().map(move |from| Move { group, from: *from, to })
        })
    }

    fn is_allowed(&self, Move { group, from, to }: Move) -> bool {
        let keeps_zones = self.zone_of[from] == self.zone_of[to]
            || (self.spare(group, from) > 0 && self.room(group, to) > 0);
        // A repair or drain may run long before the rebalance, and must not rely on it to spread the group over zones.
        let must_stay =
            self.cluster.zones.len() > 1 && self.is_short[group] && self.cost(group, from).0 == 0;
        keeps_zones
            && !must_stay
            && !self.members[group].contains(&to)
            && (self.cluster.ideal.is_none()
                || self.may_rebalance(Move { group, from, to }, Margin::TwoReserves))
    }

    /// The best of the allowed exchanges that reduce the penalty without raising the shortfall.
    fn best(&self, exchanges: impl Iterator<Item = Exchange>) -> Option<Exchange> {
        let rate = |exchange: Exchange| {
            let (copies, drift, ring) = self.rank(exchange, Penalty::lt)?;
            let is_wasteful = self.limits[0].is_measured && copies > 0 && drift > -MIN_DRIFT;
            let drops_home = copies <= 0 && self.carries_load(exchange.0.group, exchange.0.from);
            let for_leaders =
                (drops_home, self.moved_replicas(exchange), self.load_drift(exchange));
            (!is_wasteful).then_some(((copies, for_leaders, drift, ring), exchange))
        };
        let rated = exchanges.filter_map(rate);
        let Some(shares) = self.cluster.limits.and_then(|it| it.leadable_shards.as_ref()) else {
            return rated.min().map(|(_, exchange)| exchange);
        };
        // The shortfall is costly to compute, so the exchanges are checked in order until one passes.
        let mut rated: Vec<_> = rated.collect();
        if rated.is_empty() {
            return None;
        }
        rated.sort_unstable();
        let before = shortfall(self.cluster, &self.members).shards;
        let mut held = vec![0; self.limits.len()];
        for (view, members) in self.cluster.groups.iter().zip(&self.members) {
            let mut nodes = members.clone();
            if nodes.is_empty() {
                nodes.extend(view.replicas.keys().filter_map(|node| self.cluster.position(*node)));
            }
            for node in nodes {
                held[node] += u64::from(view.group.shards);
            }
        }
        // A node cannot lead more shards than it holds, which rules out most exchanges without a matching.
        let keeps_enough = |(out, back): Exchange| {
            let shards = |step: Move| u64::from(self.cluster.groups[step.group].group.shards);
            let kept = held[out.from] + back.map_or(0, shards) - shards(out);
            kept + before >= shares[out.from]
        };
        let mut best_first = rated.into_iter().map(|(_, exchange)| exchange);
        best_first.find(|it| keeps_enough(*it) && self.shortfall_after(*it) <= before)
    }

    /// With stored figures, how many replicas of the group the plan moves already. If whole groups moved, the old and
    /// the new nodes would share none, and could not pass load to each other.
    fn moved_replicas(&self, (Move { group, .. }, _): Exchange) -> usize {
        let record = self.cluster.groups[group].group;
        if record.size.is_none() && record.load.is_none() {
            return 0;
        }
        self.members[group].iter().filter(|node| self.needs_copy(group, **node)).count()
    }

    /// How the exchange changes the distance of the nodes' possible loads from their shares. 0 without stored loads.
    fn load_drift(&self, (Move { group, from, to }, back): Exchange) -> i64 {
        let Cluster { limits, groups, size, .. } = self.cluster;
        let Some(limits) = limits.filter(|limits| limits.requests_per_second.is_some()) else {
            return 0;
        };
        let drift = |node: usize, gained: u64, lost: u64| {
            let load = self.loads[node];
            limits.leads[node].drift(load / *size as u64, (load + gained - lost) / *size as u64)
        };
        let out = groups[group].load();
        let back = back.map_or(0, |back| groups[back.group].load());
        drift(from, back, out) + drift(to, out, back)
    }

    /// The rank of an exchange, if it is allowed and its change of the penalty compares to none as `is_good` says.
    fn rank(&self, exchange: Exchange, is_good: fn(&Penalty, &Penalty) -> bool) -> Option<Rank> {
        let size = |it: Move| self.cluster.groups[it.group].size();
        let (Move { from, to, .. }, out, back) =
            (exchange.0, size(exchange.0), exchange.1.map_or(0, size));
        let (source, target) = (&self.limits[from], &self.limits[to]);
        let (from, to) = (self.copies[from], self.copies[to]);
        let (left, got) = ((from + back).checked_sub(out)?, (to + out).checked_sub(back)?);
        let change = source.change(from, left) + target.change(to, got);
        if !is_good(&change, &Penalty::NONE) || !moves(exchange).all(|it| self.is_allowed(it)) {
            return None;
        }
        let ring = |it: Move| self.cost(it.group, it.to).1 - self.cost(it.group, it.from).1;
        let drift = source.drift(from, left) + target.drift(to, got);
        let copied = self.copied(exchange);
        Some((copied.signum(), drift / copied.max(1), moves(exchange).map(ring).sum()))
    }

    /// How many more shards the plan copies with this exchange.
    fn copied(&self, exchange: Exchange) -> i64 {
        let more = |Move { group, from, to }| {
            (self.cost(group, to).0 - self.cost(group, from).0)
                * self.cluster.groups[group].size() as i64
        };
        moves(exchange).map(more).sum()
    }
}

fn moves((first, second): Exchange) -> impl Iterator<Item = Move> {
    [first].into_iter().chain(second)
}
