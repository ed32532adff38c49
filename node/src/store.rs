//! The data on this node: the storage engine and the shards in it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_engine::Engine;
use annulus_proto::v1;
use annulus_raft::Host;
use annulus_server::Shards;
use annulus_server::shards::Shard;
use annulus_server::stored::ShardHead;
use annulus_types::{GroupId, RoutingTable, ShardRoute};

#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) shards: Arc<Shards>,
}

fn epoch_of(shard: Arc<Shard>) -> v1::ShardEpoch {
    v1::ShardEpoch { shard: shard.id.0, epoch: shard.epoch.0 }
}

impl Store {
    /// A shard's metadata for reports. It comes from memory once the replica has opened, so a node whose reads hang
    /// can still say so.
    pub(crate) fn head(&self, shard: &Shard) -> Option<ShardHead> {
        let cached = self.shards.cached_head(shard.group, shard.id);
        cached.or_else(|| self.shards.head(shard).ok().flatten())
    }

    /// The shards that a group serves on this node.
    pub(crate) fn shard_epochs(&self, group: GroupId) -> Vec<v1::ShardEpoch> {
        self.shards.all().into_iter().filter(|shard| shard.group == group).map(epoch_of).collect()
    }

    /// The shards that a group's seal has set aside on this node.
    pub(crate) fn part_epochs(&self, group: GroupId) -> Vec<v1::ShardEpoch> {
        self.shards.part(group).into_iter().map(epoch_of).collect()
    }

    /// The shards that a recovery could take from a closed replica of the group.
    pub(crate) fn recoverable_epochs(&self, group: GroupId) -> Vec<v1::ShardEpoch> {
        let served = self.shard_epochs(group);
        if served.is_empty() { self.part_epochs(group) } else { served }
    }

    /// The groups of `table` whose shards are still in a healthy local replica of another group, or in its part.
    pub(crate) fn unsplit_children(&self, host: &Host, table: &RoutingTable) -> BTreeSet<GroupId> {
        let working = host.groups().into_iter().filter(|group| group.status().halted.is_none());
        let working: BTreeSet<GroupId> = working.map(|group| group.id()).collect();
        let served = self.shards.all().into_iter().filter(|shard| working.contains(&shard.group));
        let sealed: Vec<_> = working.iter().flat_map(|group| self.shards.part(*group)).collect();
        // A shard that a group serves has at least the epoch that it has in a part, so it comes last.
        let local = sealed.into_iter().chain(served);
        let epochs: BTreeMap<_, _> = local.map(|shard| (shard.id, shard.epoch)).collect();
        let is_behind =
            |route: &&ShardRoute| epochs.get(&route.id).is_some_and(|it| *it < route.epoch);
        let mut children: BTreeSet<GroupId> =
            table.shards.iter().filter(is_behind).map(|route| route.group).collect();
        // A source keeps its shards even if the child's state was built and lost, and nothing can create it again.
        children.retain(|child| host.can_create_child(*child));
        children
    }
}
