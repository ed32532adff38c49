//! How each node uses its disk, and the rule about compactions that wait for space.
//!
//! Live data and history are counted before compression, and the other sizes as they are stored, so they do not add up.
//! A figure is `None` if the node does not respond or is starting, or if its release or engine does not measure it.

use annulus_proto::v1;
use annulus_text::units::human_bytes;
use serde::Serialize;

use crate::cluster::Cluster;
use crate::finding::Finding;
use crate::sample::Sample;

/// The disk use of one node. Scripts depend on the names of the fields.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct NodeStorage {
    pub node: u32,
    /// The live keys and values of the node's replicas.
    pub live_bytes: Option<u64>,
    /// The watch history of the node's replicas.
    pub history_bytes: Option<u64>,
    pub engine_bytes: Option<u64>,
    /// The estimated part of `engine_bytes` that belongs to deleted and overwritten rows.
    pub dead_bytes: Option<u64>,
    pub log_bytes: Option<u64>,
    pub disk_free_bytes: Option<u64>,
    pub is_compaction_deferred: Option<bool>,
}

impl NodeStorage {
    /// Lists the nodes that are not removed.
    pub(crate) fn of_all(sample: &Sample, cluster: &Cluster<'_>) -> Vec<Self> {
        let nodes = cluster.nodes().into_iter().filter(|node| node.state != "removed");
        nodes.map(|node| Self::of(sample, node.id)).collect()
    }

    fn of(sample: &Sample, node: u32) -> Self {
        let mut storage = Self { node, ..Self::default() };
        let Some((_, status)) = sample.all_reported().find(|(id, _)| *id == node) else {
            return storage;
        };
        storage.engine_bytes = Some(status.engine_bytes);
        storage.dead_bytes = status.dead_bytes;
        storage.disk_free_bytes = sample.space(node).map(|space| space.free);
        storage.is_compaction_deferred = status.is_compaction_deferred;
        // Until a node has opened its replicas, it reports no log and only some of its shards.
        if status.wal_bytes > 0 {
            storage.live_bytes = Some(status.shards.iter().map(|shard| shard.bytes).sum());
            storage.history_bytes = status.shards.iter().map(|shard| shard.history_bytes).sum();
            storage.log_bytes = Some(status.wal_bytes);
        }
        storage
    }
}

pub fn deferred_compaction(id: u32, status: &v1::NodeStatus) -> Option<Finding> {
    if !status.is_compaction_deferred() {
        return None;
    }
    let problem = format!(
        "Node {id} has deferred a compaction that does not fit in its {} of free disk space. If this lasts, the node \
            stops accepting writes.",
        human_bytes(status.disk_free_bytes)
    );
    let action = "Enlarge the disk, remove other programs' files or delete keys. The compaction starts as soon as \
        it fits.";
    Some(Finding::new("compaction-deferred", Some(id), problem, action).brief_if(true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{evidence, found, summary};
    use crate::{diagnose, fixture};

    fn storage_of_node_3(plant: impl Fn(&mut Vec<v1::NodeStatus>)) -> NodeStorage {
        let mut sample = Sample { status: fixture::reply(), ..Sample::default() };
        plant(&mut sample.status.nodes);
        NodeStorage::of_all(&sample, &Cluster::new(&sample.status).unwrap()).remove(2)
    }

    #[test]
    fn figures_that_a_node_does_not_report_are_unknown() {
        let complete = NodeStorage {
            node: 3,
            live_bytes: Some(140),
            history_bytes: Some(60),
            engine_bytes: Some(3_000),
            dead_bytes: Some(200),
            log_bytes: Some(1),
            disk_free_bytes: Some(5_000),
            is_compaction_deferred: Some(false),
        };
        assert_eq!(storage_of_node_3(|_| {}), complete);

        let older = storage_of_node_3(|nodes| {
            nodes[2].dead_bytes = None;
            nodes[2].shards.iter_mut().for_each(|shard| shard.history_bytes = None);
        });
        assert_eq!(older, NodeStorage { history_bytes: None, dead_bytes: None, ..complete });

        let starting = storage_of_node_3(|nodes| nodes[2].wal_bytes = 0);
        assert_eq!(
            starting,
            NodeStorage { live_bytes: None, history_bytes: None, log_bytes: None, ..complete }
        );

        let silent = storage_of_node_3(|nodes| nodes.truncate(2));
        assert_eq!(silent, NodeStorage { node: 3, ..NodeStorage::default() });
    }

    #[test]
    fn deferred_compaction_is_a_problem_if_it_lasts() {
        let defer =
            |sample: &mut Sample| sample.status.nodes[1].is_compaction_deferred = Some(true);
        assert_eq!(found(defer), "compaction-deferred 2");
        let mut evidence = evidence(3, defer);
        assert!(diagnose(&evidence).unwrap().findings[0].is_problem());
        evidence.samples[1].status.nodes[1].is_compaction_deferred = Some(false);
        assert_eq!(summary(&evidence), "");
    }
}
