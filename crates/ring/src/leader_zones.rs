//! Chooses each group's preferred leader in a cluster with the setting `leader_zones`. Pure.
//!
//! A group is led in the best zone in which it has a usable voter, and by its home if that is one of them. The other
//! groups go, largest first, to the voter there that leads the fewest shards for its weight. The manager moves leaders
//! by this function, and the findings and predictions judge them by it.
//!
//! Invariants:
//! - The choice does not depend on who leads now, so every observer gets the same result.
//! - Groups with the same home and the same usable voters get the same leader. A split or merge therefore moves no
//!   leader, and the two groups of a merge are led by one node, as the merge requires.
//!
//! A group without a usable voter has no preferred leader.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use annulus_proto::v1;

/// The setting `leader_zones`, applied to the nodes of a cluster.
#[derive(Debug)]
pub struct LeaderZones<'a> {
    zones: &'a [String],
    nodes: BTreeMap<u32, &'a v1::NodeInfo>,
}

impl<'a> LeaderZones<'a> {
    /// Returns `None` if `zones` is empty, because each group is then led by its home.
    pub fn new(
        zones: &'a [String],
        nodes: impl IntoIterator<Item = &'a v1::NodeInfo>,
    ) -> Option<Self> {
        let stores = nodes.into_iter().filter(|info| info.storage).map(|info| (info.id, info));
        (!zones.is_empty()).then(|| Self { zones, nodes: stores.collect() })
    }

    /// The position of the node's zone in the setting. Unlisted zones share the position after the last.
    #[must_use]
    pub fn rank(&self, node: u32) -> usize {
        let position = |info: &&v1::NodeInfo| self.zones.iter().position(|zone| *zone == info.zone);
        self.nodes.get(&node).and_then(position).unwrap_or(self.zones.len())
    }

    /// The preferred leader of each group, by group id. `groups` yields the id, the home and the members of every data
    /// group. `is_usable` must not depend on passing conditions such as a late heartbeat, or leaders would bounce.
    pub fn preferred_leaders<'g>(
        &self,
        groups: impl IntoIterator<Item = (u64, u32, &'g [v1::MemberRoute])>,
        shards: &[v1::ShardRoute],
        is_usable: impl Fn(&v1::MemberRoute) -> bool,
    ) -> BTreeMap<u64, u32> {
        let mut sizes: BTreeMap<u64, u64> = BTreeMap::new();
        for shard in shards {
            *sizes.entry(shard.group).or_default() += 1;
        }
        // Each set of groups is keyed by its home and candidates, and holds its shard count and group ids.
        let mut sets = BTreeMap::<_, (u64, Vec<u64>)>::new();
        for (id, home, members) in groups {
            let usable = members.iter().filter(|member| !member.learner && is_usable(member));
            let mut candidates: Vec<u32> = usable.map(|member| member.node).collect();
            let best = candidates.iter().map(|node| self.rank(*node)).min();
            candidates.retain(|node| Some(self.rank(*node)) == best);
            candidates.sort_unstable();
            if candidates.contains(&home) {
                candidates = vec![home];
            }
            let (size, ids) = sets.entry((home, candidates)).or_default();
            *size += sizes.get(&id).copied().unwrap_or(0);
            ids.push(id);
        }
        let mut sets = Vec::from_iter(sets);
        sets.sort_by_key(|((_, candidates), (size, _))| (candidates.len(), Reverse(*size)));
        let (mut leaders, mut loads) = (BTreeMap::new(), BTreeMap::<u32, u64>::new());
        for ((_, candidates), (size, ids)) in sets {
            let load_with_set = |node: &u32| {
                let weight = self.nodes.get(node).map_or(1, |info| info.weight.max(1));
                ((loads.get(node).copied().unwrap_or(0) + size) << 32) / u64::from(weight)
            };
            let Some(node) = candidates.into_iter().min_by_key(load_with_set) else { continue };
            *loads.entry(node).or_default() += size;
            leaders.extend(ids.into_iter().map(|id| (id, node)));
        }
        leaders
    }

    /// Whether no storage node is in the first zone.
    #[must_use]
    pub fn is_first_empty(&self) -> bool {
        self.nodes.keys().all(|node| self.rank(*node) > 0)
    }

    /// Tells an operator that groups have no voter in the first zone, if so. `groups` yields the members of each.
    pub fn shortfall<'g>(
        &self,
        groups: impl IntoIterator<Item = &'g [v1::MemberRoute]>,
    ) -> Option<String> {
        let first = self.zones.first()?;
        if self.is_first_empty() {
            return Some(format!(
                "the first leader zone, {first:?}, has no storage node, so no group is led there"
            ));
        }
        let (mut outside, mut total) = (0, 0);
        for members in groups {
            outside += usize::from(members.iter().all(|it| it.learner || self.rank(it.node) > 0));
            total += 1;
        }
        (outside > 0).then(|| {
            format!(
                "the first leader zone, {first:?}, has no voter of {outside} of the {total} groups, so their \
                    leaders are in other zones"
            )
        })
    }
}
