//! Chooses each group's home, so that the shards that each node leads are within its limits.
//!
//! A group keeps its home if it can. While a node is outside its limits, homes are passed along the shortest chain
//! that reduces the penalty: one node gives a group to another member, which may give one of its own to a third, and
//! so on, possibly back to the first. Nothing is copied for that. If a serious penalty remains, the last node of a
//! chain may join the group that it is given. With stored figures it may not, so that only size copies data.
//!
//! Invariant: every change reduces the penalty of the copies, or else that of the homes without raising the first.
//! Whether a change is found depends only on the table, so the search finds none in its own result.

use std::collections::BTreeSet;

use super::cluster::Cluster;
use super::limits::{Limit, Limits, Penalty};
use super::spread::{Exchange, Rank, Spread};

/// Each group's members and home by node index. A group without a majority has neither.
pub(super) fn choose(
    cluster: &Cluster<'_>,
    limits: &Limits,
) -> (Vec<Vec<usize>>, Vec<Option<usize>>) {
    let mut spread = Spread::new(cluster, &limits.copies);
    let mut chosen: Vec<_> =
        cluster.groups.iter().map(|it| cluster.position(it.group.home)).collect();
    loop {
        spread.even_out();
        let mut homes = Homes::new(&spread, &limits.leads, &chosen);
        let exchange = std::iter::from_fn(|| homes.improve()).flatten().next();
        chosen = homes.chosen;
        match exchange {
            Some(exchange) => spread.apply(exchange),
            None => return (spread.members, chosen),
        }
    }
}

struct Homes<'a> {
    spread: &'a Spread<'a>,
    limits: &'a [Limit],
    chosen: Vec<Option<usize>>,
    /// The groups that each node leads and could give away.
    led: Vec<BTreeSet<usize>>,
    loads: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Chain {
    /// The node that gives the first group away.
    start: usize,
    /// Each group with its new home, which is the old home of the next group.
    passes: Vec<(usize, usize)>,
}

impl Chain {
    fn with(&self, group: usize, to: usize) -> Self {
        Self { start: self.start, passes: [&self.passes[..], &[(group, to)]].concat() }
    }

    fn last(&self) -> usize {
        self.passes.last().map_or(self.start, |(_, to)| *to)
    }

    fn has_reached(&self, node: usize) -> bool {
        self.passes.iter().any(|(_, to)| *to == node)
    }
}

/// A chain that reduces the penalty, with the exchange of replicas that its last pass needs.
type Found = (Rank, Chain, Option<Exchange>);

impl<'a> Homes<'a> {
    /// Keeps the homes in `before` that are members, and gives the other groups to their least busy members.
    fn new(spread: &'a Spread<'a>, limits: &'a [Limit], before: &[Option<usize>]) -> Self {
        let (led, loads) = (vec![BTreeSet::new(); limits.len()], vec![0; limits.len()]);
        let mut homes = Self { spread, limits, chosen: vec![None; before.len()], led, loads };
        for (group, view) in spread.cluster.groups.iter().enumerate() {
            if let Some(home) = before[group].filter(|home| spread.members[group].contains(home)) {
                homes.assign(group, home);
            } else if let Some(home) =
                spread.cluster.position(view.group.home).filter(|_| view.has_lost_majority())
            {
                homes.loads[home] += view.load();
            }
        }
        for group in spread.cluster.changeable() {
            let key = |node: &&usize| {
                (
                    spread.unfitness(**node),
                    limits[**node].usage(homes.loads[**node] + homes.load(group)),
                )
            };
            if let (None, Some(home)) =
                (homes.chosen[group], spread.members[group].iter().min_by_key(key))
            {
                homes.assign(group, *home);
            }
        }
        homes
    }

    fn load(&self, group: usize) -> u64 {
        self.spread.cluster.groups[group].load()
    }

    fn assign(&mut self, group: usize, to: usize) {
        let cluster = self.spread.cluster;
        let load = self.load(group);
        let record = cluster.groups[group].group;
        // A pin lasts until the home changes. Such a group counts for its pinned node, and is never passed on.
        if let Some(pinned) = record.pinned.and_then(|node| cluster.position(node))
            && self.spread.members[group].contains(&pinned)
            && cluster.up[to].id == record.home
        {
            debug_assert!(self.chosen[group].is_none());
            self.chosen[group] = Some(to);
            self.loads[pinned] += load;
            return;
        }
        if let Some(from) = self.chosen[group].replace(to) {
            self.led[from].remove(&group);
            self.loads[from] -= load;
        }
        self.led[to].insert(group);
        self.loads[to] += load;
    }

    /// Passes homes along one chain, if any helps. The caller must then make the exchange that the chain needs.
    #[expect(clippy::option_option, reason = "most chains need no exchange")]
    fn improve(&mut self) -> Option<Option<Exchange>> {
        let nodes = || 0..self.limits.len();
        let worst = nodes().map(|node| self.limits[node].penalty(self.loads[node])).max()?;
        let over = || nodes().filter(|node| self.loads[*node] > self.limits[*node].high);
        let search =
            |may_join| self.search(over(), may_join).or_else(|| self.search(nodes(), may_join));
        let free = (worst > Penalty::NONE).then(|| search(false))?;
        let limits = self.spread.cluster.limits?;
        let may_copy =
            !(limits.leads[0].is_measured || limits.copies[0].is_measured || limits.is_settled);
        let (_, chain, exchange) = free
            .or_else(|| (may_copy && worst.serious() > Penalty::NONE).then(|| search(true))?)?;
        chain.passes.into_iter().for_each(|(group, to)| self.assign(group, to));
        Some(exchange)
    }

    /// Searches breadth first for chains from `starts` that reduce the penalty, and returns the best of the shortest.
    fn search(&self, starts: impl Iterator<Item = usize>, may_join: bool) -> Option<Found> {
        let mut open: Vec<Chain> =
            starts.map(|start| Chain { start, passes: Vec::new() }).collect();
        let mut seen = BTreeSet::new();
        while !open.is_empty() {
            let mut found = Vec::new();
            for chain in std::mem::take(&mut open) {
                for &group in &self.led[chain.last()] {
                    found.extend(may_join.then(|| self.join(&chain, group)).flatten());
                    for &to in &self.spread.members[group] {
                        if to == chain.last()
                            || !self.spread.is_fit(to)
                            || chain.has_reached(to)
                            || seen.contains(&(group, to))
                            || self.piles_up_cold_shards(group, chain.last(), to)
                        {
                            continue;
                        }
                        let longer = chain.with(group, to);
                        let (before_last, change, drift) = self.rate(&longer);
                        if change < Penalty::NONE {
                            let ring = self.spread.cluster.groups[group].ring_costs[to];
                            found.push(((0, drift, ring), longer, None));
                        } else if before_last <= Penalty::NONE && to != chain.start {
                            seen.insert((group, to));
                            open.push(longer);
                        }
                    }
                }
            }
            if !found.is_empty() {
                return found.into_iter().min();
            }
        }
        None
    }

    /// Whether the group has hardly any stored load, and passing it would make the led shards less even. The idle
    /// nodes would otherwise collect all such groups, and be overloaded as soon as the load is even again.
    fn piles_up_cold_shards(&self, group: usize, from: usize, to: usize) -> bool {
        let groups = &self.spread.cluster.groups;
        let shards = |group: &usize| u64::from(groups[*group].group.shards);
        let usage = |node: usize, added: u64| {
            self.limits[node].usage(self.led[node].iter().map(shards).sum::<u64>() + added)
        };
        let is_cold = groups[group].group.load.is_some_and(|load| load < 2 * shards(&group));
        is_cold && usage(to, shards(&group)) > usage(from, 0)
    }

    /// The best way to end a chain by giving `group` to a node that has room for it but is not a member.
    fn join(&self, chain: &Chain, group: usize) -> Option<Found> {
        let can_take = |to: &usize| {
            self.loads[*to] + self.load(group) <= self.limits[*to].high
                && *to != chain.start
                && !chain.has_reached(*to)
                && !self.spread.members[group].contains(to)
        };
        let ending = |to: usize| {
            let longer = chain.with(group, to);
            let (_, change, drift) = self.rate(&longer);
            let helps = change.serious() < Penalty::NONE;
            let ((copied, _, ring), exchange) =
                helps.then(|| self.spread.opening(group, to, &self.led[to]))??;
            Some(((copied, drift, ring), longer, Some(exchange)))
        };
        (0..self.limits.len()).filter(can_take).filter_map(ending).min()
    }

    /// The change of the penalty without the chain's last node and with it, and the drift.
    fn rate(&self, Chain { start, passes }: &Chain) -> (Penalty, Penalty, i64) {
        let passed = |pass: Option<&(usize, usize)>| pass.map_or(0, |(group, _)| self.load(*group));
        let returning = passes.last().filter(|(_, to)| to == start);
        let first = (*start, passed(returning), passed(passes.first()));
        let others = passes.iter().enumerate().filter(|(_, pass)| pass.1 != *start);
        let others =
            others.map(|(at, pass)| (pass.1, passed(Some(pass)), passed(passes.get(at + 1))));
        let (mut before_last, mut change, mut drift) = (Penalty::NONE, Penalty::NONE, 0);
        for (node, gained, lost) in [first].into_iter().chain(others) {
            let (limit, load) = (&self.limits[node], self.loads[node]);
            before_last = change;
            change = change + limit.change(load, load + gained - lost);
            drift += limit.drift(load, load + gained - lost);
        }
        (before_last, change, drift)
    }
}
