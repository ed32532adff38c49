//! Reads the messages that describe a merge. Pure.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_types::{GroupId, ShardId};

/// The first and the second group of a command, or the reason why the command is malformed.
pub(crate) fn sources(command: &v1::MergeGroups) -> Result<[&v1::MergeSource; 2], &'static str> {
    let (Some(first), Some(second)) = (&command.first, &command.second) else {
        return Err("must name two groups");
    };
    if BTreeSet::from([GroupId::MANAGER.0, command.child, first.group, second.group]).len() < 4 {
        return Err("must name two storage groups and a new child");
    }
    let children = |source: &v1::MergeSource| -> BTreeSet<(u32, u64)> {
        source.replicas.iter().map(|pair| (pair.node, pair.child)).collect()
    };
    if children(first) != children(second) {
        return Err("must name the same replicas of the child for both groups");
    }
    if first.shards.is_empty() || second.shards.is_empty() {
        return Err("must name the shards of both groups");
    }
    Ok([first, second])
}

/// Whether `source` lists exactly the `hosted` shards, which are in ascending order.
pub(crate) fn lists_shards(source: &v1::MergeSource, hosted: &[ShardId]) -> bool {
    let mut listed: Vec<ShardId> = source.shards.iter().copied().map(ShardId).collect();
    listed.sort_unstable();
    listed == hosted
}

/// Whether the seal belongs to the merge that creates group `child`.
pub(crate) fn is_for(seal: &v1::AppliedSeal, child: u64) -> bool {
    seal.command.as_ref().is_some_and(|command| command.child == child)
}

/// The groups that a merge has ended, starting with the first.
pub(crate) fn ended(origin: &v1::AppliedMerge) -> impl Iterator<Item = &v1::MergeSource> {
    origin.sources.iter().take(if origin.is_aborted { 1 } else { 2 })
}

/// Whether the merge has ended `group`.
pub(crate) fn has_ended(origin: &v1::AppliedMerge, group: GroupId) -> bool {
    ended(origin).any(|source| source.group == group.0)
}
