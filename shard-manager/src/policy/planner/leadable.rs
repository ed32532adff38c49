//! Checks whether a table's replicas let every node lead its share of the shards.
//!
//! Balancing by size alone would leave a node that holds a huge shard with little else. The other nodes would then
//! have to lead nearly all shards. It is not enough to count each node's shards, because nodes that hold the same
//! groups compete for them. This module therefore finds a maximum matching of shards to members, in which no node gets
//! more than its share.
//!
//! The matching may divide a group among its members. The split policy does the same if the homes need it.
//!
//! Invariant: the result depends only on the nodes that hold each shard. Homes, loads, splits and merges do not
//! change it.

use super::cluster::Cluster;

/// How far a table is from letting every node lead its share.
#[derive(Debug, Default)]
pub(super) struct Shortfall {
    /// The number of shards that the nodes lack in total.
    pub shards: u64,
    /// The indexes of the nodes that lack shards or compete with those that do. Only their new replicas can help.
    pub nodes: Vec<usize>,
}

/// The shortfall of a table with these `members`, by group index. A group without any counts for its present members.
pub(super) fn shortfall(cluster: &Cluster<'_>, members: &[Vec<usize>]) -> Shortfall {
    let Some(shares) = cluster.limits.and_then(|limits| limits.leadable_shards.as_ref()) else {
        return Shortfall::default();
    };
    let mut matching = Matching {
        hosted: vec![Vec::new(); shares.len()],
        unmatched: cluster.groups.iter().map(|view| view.group.shards).collect(),
        leaders: vec![Vec::new(); cluster.groups.len()],
    };
    for (group, view) in cluster.groups.iter().enumerate() {
        let planned = members.get(group).map_or(&[][..], Vec::as_slice);
        for node in planned {
            matching.hosted[*node].push(group);
        }
        if planned.is_empty() {
            for node in view.replicas.keys().filter_map(|node| cluster.position(*node)) {
                matching.hosted[node].push(group);
            }
        }
    }
    let mut shards = 0;
    // A search that fails would fail again from every node that it has visited.
    let mut is_exhausted = vec![false; shares.len()];
    let mut is_visited = is_exhausted.clone();
    for (node, share) in shares.iter().enumerate() {
        for matched in 0..*share {
            is_visited.copy_from_slice(&is_exhausted);
            if !matching.add_shard(node, &mut is_visited) {
                is_exhausted.copy_from_slice(&is_visited);
                shards += share - matched;
                break;
            }
        }
    }
    Shortfall { shards, nodes: (0..shares.len()).filter(|node| is_exhausted[*node]).collect() }
}

struct Matching {
    /// Each node's groups.
    hosted: Vec<Vec<usize>>,
    /// The number of each group's shards that have no leader yet.
    unmatched: Vec<u32>,
    /// For each group, the leader of each of its other shards.
    leaders: Vec<Vec<usize>>,
}

impl Matching {
    /// Gives the node an unmatched shard, or the shard of a node that can get another one. Returns whether it did.
    fn add_shard(&mut self, node: usize, is_visited: &mut [bool]) -> bool {
        is_visited[node] = true;
        if let Some(&group) = self.hosted[node].iter().find(|group| self.unmatched[**group] > 0) {
            self.unmatched[group] -= 1;
            self.leaders[group].push(node);
            return true;
        }
        for at in 0..self.hosted[node].len() {
            let group = self.hosted[node][at];
            for shard in 0..self.leaders[group].len() {
                let leader = self.leaders[group][shard];
                if !is_visited[leader] && self.add_shard(leader, is_visited) {
                    self.leaders[group][shard] = node;
                    return true;
                }
            }
        }
        false
    }
}
