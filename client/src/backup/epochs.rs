//! Derives the recovery epochs that nodes of release 0.1.3 and earlier do not report.
//!
//! A routing table has the epoch of each shard, but it may be older or newer than the cut. Two tables enclose the cut:
//!
//! - A table from before the cut shows no later recovery, because a recovery first freezes the old group.
//! - The coordinator's table from after the cut shows no earlier one. A recovery gives the shard to a new group, and
//!   the coordinator captures only groups that are in its table.

use annulus_proto::v1;
use annulus_types::RoutingTable;
use annulus_types::limits::RECOVERY_EPOCH_GAP;

use crate::Client;

/// Fills in the missing recovery epochs of a cut, where they are certain. `before` is a table from before the cut.
pub(super) async fn complete(
    client: &Client,
    coordinator: &str,
    before: Option<&RoutingTable>,
    shards: &mut [v1::BackupShard],
) {
    if shards.iter().all(|shard| shard.recovery_epoch.is_some()) {
        return;
    }
    let Some(after) = client.routes_at(coordinator).await else { return };
    for shard in shards {
        shard.recovery_epoch = shard.recovery_epoch.or_else(|| enclosed(shard.id, before, &after));
    }
}

fn enclosed(shard: u64, before: Option<&RoutingTable>, after: &RoutingTable) -> Option<u64> {
    let epoch_in = |table: &RoutingTable| {
        let route = table.shards.iter().find(|route| route.id.0 == shard)?;
        Some(route.epoch.0 / RECOVERY_EPOCH_GAP)
    };
    epoch_in(after).filter(|&epoch| epoch == before.and_then(epoch_in).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use annulus_types::{ClusterId, Epoch, GroupId, ShardId, ShardRoute, TableVersion};

    use super::*;

    fn table(epoch: u64) -> RoutingTable {
        let (id, epoch, group) = (ShardId(7), Epoch(epoch), GroupId(1));
        RoutingTable {
            cluster: ClusterId::default(),
            version: TableVersion::default(),
            shards: vec![ShardRoute { id, slice: 0, parent: None, epoch, group }],
            groups: Vec::new(),
            nodes: Vec::new(),
        }
    }

    #[test]
    fn epoch_is_known_only_if_no_recovery_lies_between_the_tables() {
        let (new, recovered) = (table(1), table(RECOVERY_EPOCH_GAP));
        assert_eq!(enclosed(7, Some(&new), &table(3)), Some(0));
        assert_eq!(enclosed(7, None, &new), Some(0));
        assert_eq!(enclosed(7, Some(&recovered), &table(RECOVERY_EPOCH_GAP + 2)), Some(1));
        assert_eq!(enclosed(7, Some(&new), &recovered), None);
        assert_eq!(enclosed(7, None, &recovered), None);
        assert_eq!(enclosed(8, Some(&new), &new), None);
    }
}
