//! Chooses the frozen replica from which each shard is rebuilt. Pure.
//!
//! A shard's highest surviving epoch wins. That may be the epoch of a parent that missed the split, or of a spare copy
//! from before an earlier recovery. Among the replicas with that epoch, the highest last log id wins: by Raft's
//! election rule, that replica has every committed entry that any of them has.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use annulus_proto::v1;
use annulus_types::limits::RECOVERY_EPOCH_GAP;

use super::survey::Survey;
use crate::stored::state::{StateExt, id_of};

/// A frozen replica.
pub(super) struct FrozenCopy<'a> {
    pub group: u64,
    pub replica: u64,
    pub node: u32,
    pub state: &'a v1::FrozenReplica,
}

impl FrozenCopy<'_> {
    fn epoch_of(&self, shard: u64) -> Option<u64> {
        self.state.shards.iter().find(|it| it.shard == shard).map(|it| it.epoch)
    }

    fn last_log_id(&self) -> (u64, u64, u64) {
        (self.state.term, self.state.leader, self.state.index)
    }
}

/// Plans one new group per chosen replica, and one per abandoned group for its shards without a copy.
pub(super) fn choose(
    survey: Survey<'_>,
    recovery: &v1::Recovery,
    copies: &[FrozenCopy<'_>],
) -> Vec<v1::PendingRebuild> {
    let owners = survey.owners(copies.iter().map(|it| (it.group, it.state.shards.as_slice())));
    let void = recovery.rebuilds.iter().flat_map(|it| &it.command).flat_map(|it| &it.shards);
    let announced = copies.iter().map(|it| it.state.rebuild_epoch);
    let epochs = owners.values().map(|it| it.epoch).chain(void.map(|it| it.epoch)).chain(announced);
    let epoch = (epochs.max().unwrap_or(0) / RECOVERY_EPOCH_GAP + 1) * RECOVERY_EPOCH_GAP;

    // Keyed by the position of the source in `copies`, or else by the abandoned owner.
    let mut shards: BTreeMap<Result<usize, u64>, Vec<v1::RebuiltShard>> = BTreeMap::new();
    for (&shard, owner) in owners.iter().filter(|(_, it)| recovery.abandoned.contains(&it.group)) {
        let rank = |(at, copy): (usize, &FrozenCopy<'_>)| {
            let (epoch, last) = (copy.epoch_of(shard)?, copy.last_log_id());
            // If an older replica has given the shard away and the newest has not, that split was never committed.
            let mut peers =
                copies.iter().filter(|it| it.group == copy.group && !it.state.shards.is_empty());
            let overrules_split = peers.clone().all(|it| it.last_log_id() <= last)
                && peers.any(|it| it.last_log_id() < last && it.epoch_of(shard).is_none());
            let recoveries = epoch / RECOVERY_EPOCH_GAP;
            Some((recoveries, overrules_split, epoch, copy.group, last, Reverse(at)))
        };
        let source = copies.iter().enumerate().filter_map(rank).max();
        let key = source.map(|(.., Reverse(at))| at).ok_or(owner.group);
        shards.entry(key).or_default().push(v1::RebuiltShard { shard, epoch, slice: owner.slice });
    }

    let stores_data = |node: &&v1::NodeRecord| node.info.as_ref().is_some_and(|it| it.storage);
    let storage: Vec<u32> = survey.up_nodes().filter(stores_data).map(id_of).collect();
    let mut storage = storage.into_iter().cycle();
    let rebuild = |(key, shards): (Result<usize, u64>, _)| {
        let source = key.ok().map(|at| &copies[at]);
        let node = source.map(|it| it.node).or_else(|| storage.next()).unwrap_or(0);
        let command = v1::RebuildGroup {
            replica: 0,
            source_group: source.map_or(0, |it| it.group),
            source_replica: source.map_or(0, |it| it.replica),
            shards,
            shards_total: survey.state.shards_total,
            highest_revision: 0,
        };
        let incarnation = survey.state.node(node).map_or(0, |it| it.incarnation);
        v1::PendingRebuild { group: 0, node, incarnation, command: Some(command) }
    };
    shards.into_iter().map(rebuild).collect()
}
