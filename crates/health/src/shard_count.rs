//! Says when the number of shards limits a cluster, for `kvctl doctor` and for the manager's predictions.
//!
//! Both rules hold for every possible placement, so pending splits and moves cannot trigger them. They give advice
//! instead of findings, because a low count may be deliberate and only a new cluster can change it.

use annulus_proto::v1;
use annulus_text::units::human_bytes;
use annulus_types::limits::SHARDS;

use crate::cluster::Cluster;
use crate::finding::Advice;
use crate::sample::Sample;

/// The most shards that a node should lead, as a percentage of its share.
const MAX_LEADERS_PERCENT: u64 = 150;

/// Gives advice if `shards` cannot be spread over storage nodes with these weights.
#[must_use]
pub fn too_few_shards(shards: u32, weights: &[u32]) -> Option<Advice> {
    let nodes = weights.len();
    let total_weight: u64 = weights.iter().copied().map(u64::from).sum();
    let capacity = |weight: &u32| {
        u64::from(shards) * u64::from(*weight) * MAX_LEADERS_PERCENT / (100 * total_weight)
    };
    let effect = if nodes > shards as usize {
        format!("at most {shards} of them can lead a group")
    } else if total_weight > 0 && weights.iter().map(capacity).sum::<u64>() < u64::from(shards) {
        format!("some node must lead more than {MAX_LEADERS_PERCENT}% of its share")
    } else {
        return None;
    };
    let reason =
        format!("The shard count of {shards} is too low for {nodes} storage nodes: {effect}.");
    let action = format!("Accept that, or {}.", more_shards(shards));
    Some(Advice { kind: "few-shards", node: None, reasons: vec![reason], action })
}

/// Gives advice if any of `shard_bytes`, the known sizes of single shards, is too large for a group. The cluster has
/// `shards` shards with `total_bytes` in all.
#[must_use]
pub fn too_large_shards(
    shards: u32,
    total_bytes: u64,
    shard_bytes: &[u64],
    max_group_bytes: u64,
) -> Option<Advice> {
    let large = || shard_bytes.iter().copied().filter(|bytes| *bytes > max_group_bytes);
    let (largest, mean) = (large().max()?, total_bytes.checked_div(shards.into())?);
    let reason = format!(
        "A group with one shard cannot split, so it takes longer to move or repair as it grows. Shards above \
            max_group_bytes ({}): {} of {shards}; largest: {}; mean of all: {}.",
        human_bytes(max_group_bytes),
        large().count(),
        human_bytes(largest),
        human_bytes(mean)
    );
    // Hashing fills shards evenly, unless many keys have the same tag. More shards would not separate those.
    let remedy = if largest / 2 > mean {
        "use more distinct tags, because keys with the same `{tag}` share a shard".to_owned()
    } else {
        more_shards(shards)
    };
    let action =
        format!("Accept that with `kvctl settings set max_group_bytes SIZE`, or {remedy}.");
    Some(Advice { kind: "large-shards", node: None, reasons: vec![reason], action })
}

fn more_shards(shards: u32) -> String {
    if shards < SHARDS {
        format!("restore a backup into a new cluster created with `annulus init --shards {SHARDS}`")
    } else {
        format!("divide the data among several clusters, because {SHARDS} shards is the maximum")
    }
}

pub fn advise(sample: &Sample, cluster: &Cluster<'_>, growth: &v1::GrowthStatus) -> Vec<Advice> {
    let nodes = cluster.nodes();
    let is_up = |id| nodes.iter().any(|node| node.id == id && node.state == "up");
    let stores = sample.members().filter(|info| info.storage && is_up(info.id));
    let weights: Vec<u32> = stores.map(|info| info.weight).collect();
    let sizes: Vec<u64> = cluster.shards(None).iter().flatten().map(|shard| shard.bytes).collect();
    let shards = sizes.len() as u32;
    let large = too_large_shards(shards, sizes.iter().sum(), &sizes, growth.max_group_bytes);
    too_few_shards(shards, &weights).into_iter().chain(large.filter(|_| growth.enabled)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Evidence;
    use crate::tests::{evidence, summary};

    #[test]
    fn shards_suffice_for_three_quarters_as_many_equal_nodes() {
        for shards in [4, 16, 128, 1_024] {
            let is_limited =
                |nodes: &u32| too_few_shards(shards, &vec![100; *nodes as usize]).is_some();
            let expected = if shards == 4 { 5 } else { shards * 3 / 4 + 1 };
            assert_eq!((0..=shards + 1).find(is_limited), Some(expected));
        }
        assert!(too_few_shards(1, &[100]).is_none());
        assert!(too_few_shards(128, &[1, 100, 10_000]).is_none());
    }

    #[test]
    fn more_shards_are_advised_only_if_they_would_help() {
        let action = |shards, total| too_large_shards(shards, total, &[100], 99).unwrap().action;
        assert!(action(128, 128 * 90).contains("--shards 1024"));
        assert!(action(128, 128 * 10).contains("distinct tags"));
        assert!(action(1_024, 1_024 * 90).contains("several clusters"));
    }

    #[test]
    fn report_advises_on_few_and_large_shards() {
        let advised = |enabled, max_group_bytes, shards| {
            let evidence = evidence(3, |sample| {
                sample.status.table.as_mut().unwrap().shards.truncate(shards);
                for node in &mut sample.status.nodes {
                    (node.shards[0].shard, node.shards[0].bytes) = (1, 100);
                }
            });
            let growth = Some(v1::GrowthStatus { enabled, max_group_bytes, ..Default::default() });
            summary(&Evidence { growth, ..evidence })
        };
        assert_eq!(advised(true, 100, 3), "");
        assert_eq!(advised(false, 99, 3), "");
        assert_eq!(advised(true, 99, 2), "few-shards, large-shards");
    }
}
