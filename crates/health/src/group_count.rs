//! Says when `max_group_bytes` is so small for the data that the nodes keep too many groups.
//!
//! Each group batches its writes alone, so a write costs more CPU time the more replicas a node has. Larger groups make
//! repairs more expensive, which is why the operator decides.

use annulus_proto::v1;
use annulus_text::units::{ByteSize, human_bytes};

use crate::cluster::Cluster;
use crate::finding::Advice;
use crate::sample::Sample;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// The advised limit is the mean node's data divided by this. Merges stop at half the limit, so a node can keep up to
/// four times as many replicas.
const GROUPS_PER_NODE: u64 = 8;
/// A copy needs twice its size, and about this much for compactions and the disk reserve.
const COPY_MARGIN_BYTES: u64 = 2 * GIB;

/// Gives advice if the limit can at least double while repairs still fit. Only a `plan` shows whether they fit now.
pub fn advise(
    sample: &Sample,
    cluster: &Cluster<'_>,
    growth: &v1::GrowthStatus,
    plan: Option<&v1::RebalancePlan>,
) -> Option<Advice> {
    let has_headroom = plan?.missing_headroom.is_empty() && sample.shortages().is_empty();
    if !growth.enabled || growth.merge_after_ms == Some(0) || !has_headroom {
        return None;
    }
    let stores: Vec<u32> =
        sample.members().filter(|info| info.storage).map(|info| info.id).collect();
    let shards = cluster.shards(None).ok()?;
    let total_bytes: u64 = shards.iter().map(|shard| shard.bytes).sum();
    let per_node =
        |amount: u64| (amount * sample.replication() as u64).checked_div(stores.len() as u64);
    let node_bytes = per_node(total_bytes)?;
    let exact_limit = node_bytes / GROUPS_PER_NODE;
    // A large tag adds data, but no groups.
    let replicas = per_node(sample.groups().count() as u64)?;
    if exact_limit / 2 < growth.max_group_bytes || replicas < 2 * GROUPS_PER_NODE {
        return None;
    }
    let limit = exact_limit.next_multiple_of(if exact_limit < 8 * GIB { MIB } else { GIB });
    // With few shards per node, the shard count already bounds the groups, and no two of them would merge.
    let shard_bytes = total_bytes.checked_div(shards.len() as u64)?;
    if 2 * shard_bytes > limit / 2 {
        return None;
    }
    let largest_shard = shards.iter().map(|shard| shard.bytes).max()?;
    let copy_bytes = 2 * limit.max(largest_shard) + COPY_MARGIN_BYTES;
    let has_room = |id: &u32| sample.space(*id).is_some_and(|space| space.free >= copy_bytes);
    if !stores.iter().all(has_room) {
        return None;
    }

    let reason = format!(
        "The mean node holds {} in {} replicas, because max_group_bytes is {}. With fewer groups, writes need less \
            CPU time.",
        human_bytes(node_bytes),
        replicas,
        human_bytes(growth.max_group_bytes)
    );
    let action = format!(
        "Run `kvctl settings set max_group_bytes {}`, so that groups on the same nodes can merge. In return, moving or \
            repairing one group needs up to {} free on one node and takes up to {} times as long, and an interrupted \
            copy starts over.",
        ByteSize(limit),
        human_bytes(copy_bytes),
        limit.div_ceil(growth.max_group_bytes.max(1))
    );
    Some(Advice { kind: "many-groups", node: None, reasons: vec![reason], action })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{evidence, summary};
    use crate::{Evidence, diagnose};

    /// Three nodes, each of which has `free_gib` of space and a replica of all groups. Each group has one shard.
    fn cluster_of(shards: u64, shard_gib: u64, free_gib: u64) -> Evidence {
        let evidence = evidence(3, |sample| {
            let table = sample.status.table.as_mut().unwrap();
            let group = table.groups[0].clone();
            table.groups = (1..=shards).map(|id| v1::GroupRoute { id, ..group.clone() }).collect();
            table.shards = (1..=shards)
                .map(|id| v1::ShardRoute { id, group: id, ..Default::default() })
                .collect();
            for node in &mut sample.status.nodes {
                let replica = node.replicas[0].clone();
                let shard = v1::ShardStatus { bytes: shard_gib * GIB, ..node.shards[0] };
                node.replicas = (1..=shards)
                    .map(|group| v1::ReplicaStatus { group, ..replica.clone() })
                    .collect();
                node.shards = (1..=shards)
                    .map(|id| v1::ShardStatus { shard: id, group: id, ..shard })
                    .collect();
                node.disk_free_bytes = free_gib * GIB;
            }
        });
        let growth =
            v1::GrowthStatus { enabled: true, max_group_bytes: 4 * GIB, ..Default::default() };
        Evidence { growth: Some(growth), ..evidence }
    }

    fn is_advised(evidence: &Evidence) -> bool {
        summary(evidence).contains("many-groups")
    }

    #[test]
    fn advice_names_an_eighth_of_the_data_and_its_price() {
        let report = diagnose(&cluster_of(125, 4, 500)).unwrap();
        let [advice] = &report.advice[..] else { panic!("{:?}", report.advice) };
        assert!(advice.reasons[0].contains("500.0 GiB in 125 replicas"), "{advice:?}");
        for part in ["max_group_bytes 63GiB`", "128.0 GiB free", "16 times as long"] {
            assert!(advice.action.contains(part), "{part}: {advice:?}");
        }
    }

    #[test]
    fn limit_must_at_least_double_and_let_groups_merge() {
        assert!(is_advised(&cluster_of(64, 1, 500)));
        assert!(!is_advised(&cluster_of(63, 1, 500)), "the limit would not double");
        assert!(!is_advised(&cluster_of(16, 4, 500)), "two shards exceed half the limit");
        let mut without_growth = cluster_of(64, 1, 500);
        without_growth.growth.as_mut().unwrap().enabled = false;
        assert!(!is_advised(&without_growth), "the limit has no effect");
        let mut without_merges = cluster_of(64, 1, 500);
        without_merges.growth.as_mut().unwrap().merge_after_ms = Some(0);
        assert!(!is_advised(&without_merges), "no groups would merge");
    }

    #[test]
    fn data_in_few_groups_needs_no_advice() {
        for (groups, is_needed) in [(16, true), (15, false)] {
            let mut evidence = cluster_of(64, 1, 500);
            for sample in &mut evidence.samples {
                let table = sample.status.table.as_mut().unwrap();
                table.groups.truncate(groups as usize);
                table.shards.iter_mut().for_each(|shard| shard.group = shard.group.min(groups));
                for node in &mut sample.status.nodes {
                    node.replicas.truncate(groups as usize);
                    node.shards.iter_mut().for_each(|shard| shard.group = shard.group.min(groups));
                }
            }
            assert_eq!(is_advised(&evidence), is_needed, "{groups} groups");
        }
    }

    #[test]
    fn repairs_must_still_fit() {
        let mut evidence = cluster_of(125, 4, 128);
        assert!(is_advised(&evidence));
        assert!(!is_advised(&cluster_of(125, 4, 127)), "the largest group would not fit");
        let loss = v1::MissingHeadroom { nodes: vec![1], ..Default::default() };
        evidence.plan.as_mut().unwrap().missing_headroom.push(loss);
        assert!(!is_advised(&evidence), "a loss does not fit even now");
        evidence.plan = None;
        assert!(!is_advised(&evidence), "the headroom is unknown");
    }
}
