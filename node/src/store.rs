//! The data on this node: the storage engine and the shards in it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_engine::Engine;
use annulus_proto::v1;
use annulus_raft::Host;
use annulus_server::Shards;
use annulus_types::{GroupId, RoutingTable, ShardRoute};

#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) shards: Arc<Shards>,
}

impl Store {
    /// The shards that a group has on this node.
    pub(crate) fn shard_epochs(&self, group: GroupId) -> Vec<v1::ShardEpoch> {
        let hosted = self.shards.all().into_iter().filter(|shard| shard.group == group);
        hosted.map(|shard| v1::ShardEpoch { shard: shard.id.0, epoch: shard.epoch.0 }).collect()
    }

    /// The groups of `table` whose shards are still in a healthy local replica of another group.
    pub(crate) fn unsplit_children(&self, host: &Host, table: &RoutingTable) -> BTreeSet<GroupId> {
        let working = host.groups().into_iter().filter(|group| group.status().halted.is_none());
        let working: BTreeSet<GroupId> = working.map(|group| group.id()).collect();
        let local = self.shards.all().into_iter().filter(|shard| working.contains(&shard.group));
        let epochs: BTreeMap<_, _> = local.map(|shard| (shard.id, shard.epoch)).collect();
        let is_behind =
            |route: &&ShardRoute| epochs.get(&route.id).is_some_and(|it| *it < route.epoch);
        table.shards.iter().filter(is_behind).map(|route| route.group).collect()
    }
}
