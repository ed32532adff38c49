//! Chooses the two groups to merge next. Pure.
//!
//! Two groups qualify if they have their voters on the same nodes, an operator has pinned the leader of neither, and
//! they hold at most half of `max_group_bytes` together. Pairs with the same home come first, and smaller pairs before
//! larger ones. Otherwise one group first gets the other's home, if both nodes stay within their limits.
//!
//! No replica is moved to make a pair, because fewer groups are not worth copying the data again.
//!
//! Invariant: the split policy and the planner have nothing to do before a merge, after its change of home, and after
//! the merge itself. [`next`] asks both instead of repeating their rules, so neither ever undoes a merge.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_types::ids::allocated_id;

use crate::policy::growth;
use crate::policy::observed::merge_reports::Parties;
use crate::policy::pacing::balancing_splits;
use crate::policy::planner::{Constraints, Limit, Measure, NodeState};
use crate::policy::planner_adapter::{WeightSource, groups_of, limits_for, nodes_of, plan_steps};
use crate::stored::command::merges::{is_merging_on, is_pinned, nodes_with, recent_failures};
use crate::stored::command::splits::{max_group_bytes, publish};
use crate::stored::state::StateExt;

/// How many pairs are put to the planner before the policy gives up, which bounds the time in a large cluster.
const MAX_TRIED_PAIRS: usize = 16;

/// A group that may be merged. The best one sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    /// Whether a merge of the group has just failed. It must then not hold up the other groups.
    has_failed: bool,
    bytes: u64,
    shards: u64,
    load: u64,
    /// The child of a planned merge has the id of its first source.
    id: u64,
    home: u32,
    is_planned: bool,
}

/// Two groups to merge. The child gets the home of `first`.
#[derive(Clone, Copy, Debug)]
struct Pair {
    first: Source,
    second: Source,
    /// The index of their set of nodes in [`Draft::sources`].
    set: usize,
}

impl Pair {
    fn needs_rehome(&self) -> bool {
        self.first.home != self.second.home
    }

    fn child(&self) -> Source {
        let Self { first, second, .. } = *self;
        Source {
            has_failed: first.has_failed || second.has_failed,
            bytes: first.bytes.saturating_add(second.bytes),
            shards: first.shards + second.shards,
            load: first.load + second.load,
            is_planned: true,
            ..first
        }
    }
}

/// The groups after the merges that have been planned so far.
#[derive(Default)]
struct Draft {
    /// For each set of nodes, the groups with their voters there, by home.
    sources: Vec<BTreeMap<u32, BTreeSet<Source>>>,
    /// The ids of each group's shards.
    shards: BTreeMap<u64, Vec<u64>>,
    /// The load that each node leads, and its limits.
    leads: BTreeMap<u32, (u64, Limit)>,
    max_bytes: u64,
    /// The number of groups that each home could do without.
    spare: BTreeMap<u32, usize>,
    /// The sorted shards of each group that was split for size or load. No merge restores such a group.
    split_groups: BTreeSet<Vec<u64>>,
}

impl Draft {
    fn new(state: &v1::ManagerState) -> Self {
        let mut draft = Self { max_bytes: max_group_bytes(state) / 2, ..Self::default() };
        let mut up = nodes_of(state, 0, WeightSource::Applied);
        up.retain(|node| node.state == NodeState::Up);
        if up.is_empty() || !is_merging_on(state) || state.unfinished().next().is_some() {
            return draft;
        }
        let views = groups_of(state, &BTreeSet::new());
        let limits = limits_for(state, &up, &views).leads;
        draft.leads = up.iter().zip(limits).map(|(node, limit)| (node.id.0, (0, limit))).collect();
        for group in &state.groups {
            *draft.spare.entry(group.home).or_default() += 1;
        }
        if growth::needs_two_groups(state, up.len()) {
            draft.spare.values_mut().for_each(|groups| *groups = groups.saturating_sub(2));
        }
        for shard in &state.shards {
            draft.shards.entry(shard.group).or_default().push(shard.id);
        }
        draft.split_groups =
            balancing_splits(state).map(|split| sorted(&split.keep, &split.give)).collect();
        let failed = recent_failures(state).map(|merge| Parties::of(merge.command.as_ref()));
        let failed: BTreeSet<u64> = failed.flat_map(Parties::sources).collect();
        let mut sets: BTreeMap<BTreeSet<u32>, BTreeMap<u32, BTreeSet<Source>>> = BTreeMap::new();
        for (group, view) in state.groups.iter().zip(&views) {
            let v1::GroupRecord { id, home, bytes, .. } = *group;
            let shards = draft.shards.entry(id).or_default().len() as u64;
            let load = Measure::Load.of(view);
            draft.leads.entry(Measure::Load.owners(view)[0].0).and_modify(|(led, _)| *led += load);
            let nodes = nodes_with(group);
            if !is_pinned(group) && nodes.iter().all(|node| draft.leads.contains_key(node)) {
                let has_failed = failed.contains(&id);
                let source =
                    Source { has_failed, bytes, shards, load, id, home, is_planned: false };
                sets.entry(nodes).or_default().entry(home).or_default().insert(source);
            }
        }
        draft.sources = sets.into_values().collect();
        draft
    }

    /// The pairs that fit, best first. Each has the best group of one home as its first.
    fn pairs(&self) -> Vec<Pair> {
        let mut pairs = Vec::new();
        for (set, homes) in self.sources.iter().enumerate() {
            for &first in homes.values().filter_map(BTreeSet::first) {
                let others = homes.values().flatten().filter(|it| **it != first);
                let all = others.map(|&second| Pair { first, second, set });
                pairs.extend(all.filter(|pair| self.fits(pair)));
            }
        }
        pairs.sort_by_key(|pair| (pair.needs_rehome(), pair.child()));
        pairs
    }

    fn fits(&self, pair: &Pair) -> bool {
        let (to, from) = (self.leads.get(&pair.first.home), self.leads.get(&pair.second.home));
        let load = pair.second.load;
        let can_rehome = to.is_some_and(|(led, limit)| led + load <= limit.high)
            && from.is_some_and(|(led, limit)| *led >= limit.low + load);
        let undoes_split = || {
            !self.split_groups.is_empty()
                && self
                    .split_groups
                    .contains(&sorted(&self.shards[&pair.first.id], &self.shards[&pair.second.id]))
        };
        pair.child().bytes <= self.max_bytes
            && self.spare[&pair.second.home] > 0
            && (can_rehome || !pair.needs_rehome())
            && !undoes_split()
    }

    fn describe(&self, pair: Pair) -> v1::Merge {
        let source = |it: Source| v1::MergeSource {
            group: if it.is_planned { 0 } else { it.id },
            shards: self.shards.get(&it.id).cloned().unwrap_or_default(),
            ..Default::default()
        };
        let (first, second) = (Some(source(pair.first)), Some(source(pair.second)));
        let Source { home, shards, .. } = pair.child();
        v1::Merge {
            command: Some(v1::MergeGroups { first, second, ..Default::default() }),
            rule: format!(
                "the groups are on the same nodes, and node {home} can lead their {shards} shards"
            ),
            home,
            ..Default::default()
        }
    }

    fn merge(&mut self, pair: Pair) {
        let Pair { first, second, set } = pair;
        self.leads.entry(second.home).and_modify(|(led, _)| *led -= second.load);
        self.leads.entry(first.home).and_modify(|(led, _)| *led += second.load);
        self.spare.entry(second.home).and_modify(|groups| *groups -= 1);
        let given = self.shards.remove(&second.id).unwrap_or_default();
        self.shards.entry(first.id).or_default().extend(given);
        let homes = &mut self.sources[set];
        for source in [first, second] {
            homes.entry(source.home).or_default().remove(&source);
        }
        homes.entry(first.home).or_default().insert(pair.child());
    }

    /// The best pair whose merge leaves `state` at rest. Nothing must have been planned yet.
    fn choose(&self, state: &v1::ManagerState) -> Option<Pair> {
        let pairs = self.pairs();
        if pairs.is_empty() || !is_at_rest(state) {
            return None;
        }
        let bare = v1::ManagerState { moves: Vec::new(), history: Vec::new(), ..state.clone() };
        pairs.into_iter().take(MAX_TRIED_PAIRS).find(|pair| {
            let mut state = bare.clone();
            rehome(&mut state, pair.second.id, pair.first.home);
            if pair.needs_rehome() && !is_at_rest(&state) {
                return false;
            }
            apply(&mut state, &self.describe(*pair));
            is_at_rest(&state)
        })
    }
}

fn sorted(first: &[u64], second: &[u64]) -> Vec<u64> {
    let mut shards = [first, second].concat();
    shards.sort_unstable();
    shards
}

/// The next merge, if there is one. It depends only on the stored state, and need not be due.
pub(crate) fn next(state: &v1::ManagerState) -> Option<v1::Merge> {
    let draft = Draft::new(state);
    draft.choose(state).map(|pair| draft.describe(pair))
}

/// The [`next`] merge and those after it. The later ones are an estimate, because the planner is not asked about them.
pub(crate) fn planned(state: &v1::ManagerState) -> Vec<v1::Merge> {
    let mut draft = Draft::new(state);
    let (mut step, mut merges) = (draft.choose(state), Vec::new());
    while let Some(pair) = step {
        merges.push(draft.describe(pair));
        draft.merge(pair);
        step = draft.pairs().first().copied();
    }
    merges
}

/// Whether any two groups qualify, whatever the split policy and the planner would say.
pub(super) fn has_pairs(state: &v1::ManagerState) -> bool {
    !Draft::new(state).pairs().is_empty()
}

/// Whether the manager would neither split nor move a group.
fn is_at_rest(state: &v1::ManagerState) -> bool {
    let nodes = nodes_of(state, 0, WeightSource::Applied);
    growth::needed(state, WeightSource::Applied).is_empty()
        && plan_steps(state, &nodes, &groups_of(state, &BTreeSet::new()), &Constraints::default())
            .is_empty()
}

fn rehome(state: &mut v1::ManagerState, group: u64, home: u32) {
    if let Some(group) = state.groups.iter_mut().find(|it| it.id == group) {
        group.home = home;
    }
}

/// Replaces two existing groups with their child. It keeps the first group's replica ids, so the resulting state serves
/// only as input for further predictions.
pub(crate) fn apply(state: &mut v1::ManagerState, merge: &v1::Merge) {
    let sources = Parties::of(merge.command.as_ref()).sources();
    let members = state.group(sources[0]).map(|group| group.members.clone()).unwrap_or_default();
    rehome(state, sources[1], merge.home);
    let hosted = state.shards.iter().filter(|it| sources.contains(&it.group));
    let shards = hosted.map(|it| v1::ShardEpoch { shard: it.id, epoch: it.epoch + 1 }).collect();
    state.counter = state.counter.saturating_add(1);
    let group = allocated_id(state.incarnation, state.counter);
    publish(state, &v1::HostedShards { group, membership_index: 1, members, shards });
}
