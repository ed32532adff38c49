//! The groups after the splits that have been planned so far.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_ring::{PlacementNode, first_nodes};
use annulus_types::GroupId;

use crate::policy::planner::{Measure, PlanGroup, PlanNode};
use crate::policy::planner_adapter::{groups_of, with_shards};
use crate::stored::command::balance::{loads, sizes, weight};
use crate::stored::command::splits::{lowest_free, used_lanes};

#[derive(Clone)]
pub(super) struct Draft<'a> {
    state: &'a v1::ManagerState,
    /// The existing groups, and then the planned ones with ids that sort as their real ones will.
    pub groups: Vec<PlanGroup>,
    /// Each group's shards, sorted by their first node on the ring and then by slice.
    shards: Vec<Vec<&'a v1::ShardRoute>>,
    /// The lanes in use, by home. A home is added with its first split.
    lanes: BTreeMap<u32, BTreeSet<u32>>,
    pub splits: Vec<v1::Split>,
}

impl<'a> Draft<'a> {
    pub fn new(state: &'a v1::ManagerState, nodes: &[PlanNode]) -> Self {
        let on_ring = |node: &PlanNode| PlacementNode {
            id: node.id,
            weight: node.weight,
            zone: node.zone.clone(),
        };
        let first = first_nodes(&nodes.iter().map(on_ring).collect::<Vec<_>>(), state.shards_total);
        let mut sorted: Vec<&v1::ShardRoute> = state.shards.iter().collect();
        sorted.sort_by_key(|shard| (first.get(shard.slice as usize).copied(), shard.slice));
        let mut hosted: BTreeMap<u64, Vec<&v1::ShardRoute>> = BTreeMap::new();
        for shard in sorted {
            hosted.entry(shard.group).or_default().push(shard);
        }
        let shards = state.groups.iter().map(|it| hosted.remove(&it.id).unwrap_or_default());
        let groups = groups_of(state, &BTreeSet::new());
        Self { state, groups, shards: shards.collect(), lanes: BTreeMap::new(), splits: Vec::new() }
    }

    /// The index of the largest eligible group that has at least two shards. The earliest wins a tie.
    pub fn largest(
        &self,
        size: impl Fn(&PlanGroup) -> u64,
        is_eligible: impl Fn(&PlanGroup) -> bool,
    ) -> Option<usize> {
        let all = self.groups.iter().enumerate();
        let eligible = all.filter(|(_, group)| group.shards > 1 && is_eligible(group));
        eligible.min_by_key(|(_, group)| Reverse(size(group))).map(|(at, _)| at)
    }

    /// Plans a split into parts of about the same size or load. Stored figures take priority over the ring's order.
    pub fn halve(&mut self, at: usize, measure: Measure, rule: String) {
        let stats = if measure == Measure::Size { sizes(self.state) } else { loads(self.state) };
        if stats.is_none() {
            return self.cut(at, u64::from(self.groups[at].shards / 2), rule);
        }
        let mut heaviest_first = self.shards[at].clone();
        heaviest_first.sort_by_key(|shard| Reverse(weight(stats, shard)));
        let mut give = BTreeSet::new();
        let (mut kept, mut given) = (0, 0);
        for (placed, shard) in heaviest_first.into_iter().enumerate() {
            // Idle shards are divided by number, so that the leaders are still even when the hot ones cool down.
            let is_idle = measure == Measure::Load && weight(stats, shard) == 1;
            let is_child_smaller = if is_idle { 2 * give.len() < placed } else { given < kept };
            if is_child_smaller {
                given += weight(stats, shard);
                give.insert(shard.id);
            } else {
                kept += weight(stats, shard);
            }
        }
        self.shards[at].sort_by_key(|shard| give.contains(&shard.id));
        self.cut(at, give.len() as u64, rule);
    }

    /// Plans a split that moves the last `count` shards of a group to a new one.
    pub fn cut(&mut self, at: usize, count: u64, rule: String) {
        let total = self.shards[at].len();
        let give = self.shards[at].split_off(total - count as usize);
        let (parent, keep) = (&self.groups[at], &self.shards[at]);
        let home = parent.home.0;
        let used = self.lanes.entry(home).or_insert_with(|| used_lanes(self.state, home));
        let child_lane = lowest_free(used);
        used.insert(child_lane);
        let ids = |shards: &[&v1::ShardRoute]| shards.iter().map(|shard| shard.id).collect();
        self.splits.push(v1::Split {
            group: self.state.groups.get(at).map_or(0, |group| group.id),
            command: Some(v1::SplitGroup {
                keep: ids(keep),
                give: ids(&give),
                ..Default::default()
            }),
            rule,
            home,
            lane: parent.lane,
            child_lane,
            ..Default::default()
        });
        let child = with_shards(self.state, parent.clone(), &give);
        let bytes = parent.bytes / Measure::Size.of(parent) * Measure::Size.of(&child);
        let id = GroupId(self.groups.last().map_or(0, |last| last.id.0).saturating_add(1));
        let child = PlanGroup { id, lane: child_lane, bytes, pinned: None, ..child };
        let rest = PlanGroup { bytes: parent.bytes - bytes, ..parent.clone() };
        self.groups[at] = with_shards(self.state, rest, keep);
        self.groups.push(child);
        self.shards.push(give);
    }
}
