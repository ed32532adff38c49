//! The routing table, which maps shards to groups, groups to members, and nodes to addresses.
//!
//! The table is only a hint (H7): a wrong route costs one redirect. Of two shard routes, the one with the higher epoch
//! is newer. Group routes are compared by membership log index, then by term.

use std::collections::BTreeMap;

use crate::token::slice_bounds;
use crate::{ClusterId, Epoch, GroupId, NodeId, ReplicaId, ShardId, TableVersion, Token, token_of};

/// The maximum number of generated keys to try when searching for a key in a shard. 1,024 shards need about 10,000.
const MAX_KEY_CANDIDATES: u32 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    /// Counts towards quorums.
    Voter,
    /// Receives the log, but does not vote.
    Learner,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRoute {
    pub node: NodeId,
    pub replica: ReplicaId,
    pub role: MemberRole,
}

/// The placement and leader of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRoute {
    pub id: GroupId,
    /// The preferred leader.
    pub home: NodeId,
    /// The index of this group among the groups with the same preferred leader (`home`).
    pub lane: u32,
    /// The members, with the preferred leader first.
    pub members: Vec<MemberRoute>,
    /// The last known leader.
    pub leader: Option<NodeId>,
    /// The Raft term of `leader`.
    pub term: u64,
    /// The log index of the membership entry that `members` reflects, or 0 if none is known yet.
    pub membership_index: u64,
}

/// The placement of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRoute {
    /// Equals `slice` in a new cluster.
    pub id: ShardId,
    /// The shard's slice of the token space.
    pub slice: u32,
    /// Never set, because shards do not split.
    pub parent: Option<ShardId>,
    /// Counts the changes to `group`.
    pub epoch: Epoch,
    /// The group that hosts the shard.
    pub group: GroupId,
}

/// The addresses, placement settings and roles of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeInfo {
    pub id: NodeId,
    /// Client address, `host:port`.
    pub addr: String,
    /// Peer address, `host:port`.
    pub peer_addr: String,
    /// HTTP address, `host:port`.
    pub http_addr: String,
    /// Failure domain; empty when unset.
    pub zone: String,
    /// Weight in hundredths, at least 1.
    pub weight: u32,
    pub storage: bool,
    pub manager: bool,
}

/// The routes of all shards, groups and nodes of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutingTable {
    pub cluster: ClusterId,
    /// Increases with every change.
    pub version: TableVersion,
    /// One shard per slice, in slice order.
    pub shards: Vec<ShardRoute>,
    /// The groups ordered by id, excluding the manager group.
    pub groups: Vec<GroupRoute>,
    /// The nodes ordered by id.
    pub nodes: Vec<NodeInfo>,
}

impl RoutingTable {
    /// Returns the shard that owns `token`, or `None` if the table is empty.
    #[must_use]
    pub fn shard_of(&self, token: Token) -> Option<&ShardRoute> {
        let shards = u32::try_from(self.shards.len()).ok()?;
        if !shards.is_power_of_two() {
            return None;
        }
        self.shards.get(token.slice(shards) as usize)
    }

    #[must_use]
    pub fn group(&self, id: GroupId) -> Option<&GroupRoute> {
        self.groups.iter().find(|group| group.id == id)
    }

    /// Copies the groups from `other` that host a shard of this table but are not listed in it (S9).
    pub fn add_missing_groups(&mut self, other: &Self) {
        for group in &other.groups {
            if self.group(group.id).is_none() && self.shards.iter().any(|it| it.group == group.id) {
                self.groups.push(group.clone());
            }
        }
    }

    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the first and last token of a shard, both inclusive.
    #[must_use]
    pub fn bounds(&self, shard: &ShardRoute) -> (Token, Token) {
        slice_bounds(shard.slice, u32::try_from(self.shards.len()).unwrap_or(1).max(1))
    }

    /// Returns the first key of the form `prefix-0`, `prefix-1`, … whose shard satisfies `wanted`.
    #[must_use]
    pub fn key_in(&self, prefix: &str, wanted: impl Fn(&ShardRoute) -> bool) -> Option<String> {
        self.keys(prefix).find(|(shard, _)| wanted(shard)).map(|(_, key)| key)
    }

    /// Returns one key of the form `prefix-N` for each shard, in slice order.
    #[must_use]
    pub fn key_in_each_shard(&self, prefix: &str) -> Vec<String> {
        let mut found = BTreeMap::new();
        let mut keys = self.keys(prefix);
        while found.len() < self.shards.len()
            && let Some((shard, key)) = keys.next()
        {
            found.entry(shard.slice).or_insert(key);
        }
        found.into_values().collect()
    }

    fn keys(&self, prefix: &str) -> impl Iterator<Item = (&ShardRoute, String)> {
        (0..MAX_KEY_CANDIDATES).map_while(move |number| {
            let key = format!("{prefix}-{number}");
            Some((self.shard_of(token_of(key.as_bytes()))?, key))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(shards: u32) -> RoutingTable {
        let shard = |slice: u32| ShardRoute {
            id: ShardId(u64::from(slice)),
            slice,
            parent: None,
            epoch: Epoch(1),
            group: GroupId(u64::from(slice % 3)),
        };
        RoutingTable { shards: (0..shards).map(shard).collect(), ..RoutingTable::default() }
    }

    #[test]
    fn key_search_finds_a_key_for_every_shard() {
        for shards in [0, 1, 128, 1024] {
            let table = table(shards);
            let keys = table.key_in_each_shard("probe");
            let reached = keys.iter().map(|key| table.shard_of(token_of(key.as_bytes())));
            assert!(reached.eq(table.shards.iter().map(Some)), "{shards} shards");
        }
    }

    #[test]
    fn key_search_finds_a_key_whose_shard_matches_the_predicate() {
        let table = table(128);
        let key = table.key_in("tag", |shard| shard.group == GroupId(2)).unwrap();
        let shard = table.shard_of(token_of(key.as_bytes())).unwrap();
        assert_eq!(shard.group, GroupId(2));
        // Another key that contains this key in braces belongs to the same shard.
        assert_eq!(table.shard_of(token_of(format!("{{{key}}}:7").as_bytes())), Some(shard));
        assert_eq!(RoutingTable::default().key_in("tag", |_| true), None);
    }
}
