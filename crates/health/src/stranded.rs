//! The advice for a *stranded* node: one that receives no writes for lack of disk space, while its groups continue.
//!
//! Such a node either rejects entries, or has no room for the snapshot that it needs. Deletions do not reach it, so the
//! usual advice for a full disk or a lagging replica would not help.
//!
//! # Invariants
//!
//! - Emptying the node's data directory is advised only if its groups can do without it, and if the repair would fit on
//!   the emptied disk. Otherwise the node would lose its copies, and get no new ones (N4).
//! - Sizes are estimated generously, so that following the advice once is enough.

use std::collections::BTreeMap;

use annulus_proto::v1;
use annulus_text::units::human_bytes;
use annulus_types::GroupId;
use annulus_types::disk::{SNAPSHOT_ROW_OVERHEAD_BYTES, space_for_copies};

use crate::cluster::Cluster;
use crate::finding::Finding;
use crate::groups::join_flags;
use crate::sample::{Sample, Space};
use crate::space::join_step;

/// The findings that a stranded node causes. The first one that it has gets the advice, and the others refer to it.
const SYMPTOMS: [&str; 4] = ["disk-full", "replica-lag", "low-disk-space", "compaction-deferred"];

struct StrandedNode<'a> {
    id: u32,
    status: &'a v1::NodeStatus,
    space: Space,
    rejects_entries: bool,
    missing_snapshot_bytes: u64,
}

/// Replaces the actions of the findings that stranded nodes cause.
pub fn advise(sample: &Sample, cluster: &Cluster<'_>, findings: &mut [Finding]) {
    for (id, status) in sample.all_reported() {
        let Some(node) = StrandedNode::detect(sample, cluster, id, status) else { continue };
        let mut first = None;
        for check in SYMPTOMS {
            let is_symptom =
                |finding: &&mut Finding| finding.check == check && finding.node == Some(id);
            let Some(finding) = findings.iter_mut().find(is_symptom) else { continue };
            finding.action = match first {
                None => node.remedy(sample, cluster),
                Some(first) => format!("See the finding `{first}` of node {id}."),
            };
            first = first.or(Some(check));
        }
    }
}

impl<'a> StrandedNode<'a> {
    fn detect(
        sample: &Sample,
        cluster: &Cluster<'_>,
        id: u32,
        status: &'a v1::NodeStatus,
    ) -> Option<Self> {
        let space = sample.space(id)?;
        let measured = sample.measured(id)?;
        let has_no_room = space.free < space.reserve.left_by_catching_up();
        let rejects_entries = if has_no_room && cluster.lacks_data_entries(id) {
            // It refuses the entries that it has missed, even if its groups need it.
            true
        } else if measured.disk_reserve_bytes > 0 {
            // The manager's group can do without a node that the data groups need.
            let mut replicas = measured.replicas.iter();
            replicas.any(|replica| replica.group != GroupId::MANAGER.0 && replica.rejects_entries)
        } else {
            // An older release does not say so. It accepts entries while its groups need it, and then does not lag.
            space.free < space.reserve.exhausted() && cluster.lacks_data_entries(id)
        };
        // A node above its reserve rejects entries only until it has applied the earlier ones.
        let rejects_entries = rejects_entries && status.is_disk_full();
        // The manager decides about the copies of learners.
        let is_voter = |replica: &&v1::ReplicaLag| {
            cluster.memberships().any(|(group, members)| {
                group == replica.group
                    && members.iter().any(|member| member.node == id && !member.learner)
            })
        };
        let voters = measured.replicas.iter().filter(is_voter);
        let missing = voters.map(|replica| replica.missing_snapshot_bytes);
        let missing_snapshot_bytes = missing.max().unwrap_or(0);
        if !rejects_entries && missing_snapshot_bytes == 0 {
            return None;
        }
        Some(Self { id, status, space, rejects_entries, missing_snapshot_bytes })
    }

    fn remedy(&self, sample: &Sample, cluster: &Cluster<'_>) -> String {
        let id = self.id;
        let cause = if self.rejects_entries {
            "rejects log entries"
        } else {
            "has no room for the snapshot that it needs"
        };
        let groups = self.group_bytes(sample);
        format!(
            "Node {id} {cause}, so deletions do not reach it. Enlarge its disk by {}, or remove that much of other \
                programs' files, and it catches up by itself. {}",
            human_bytes(self.bytes_to_catch_up(&groups)),
            self.alternative(sample, cluster, groups.iter().sum())
        )
    }

    /// The remedy that needs no larger disk on this node.
    fn alternative(&self, sample: &Sample, cluster: &Cluster<'_>, replica_bytes: u64) -> String {
        let id = self.id;
        let can_stop = cluster.blockers(id, &[]).is_ok_and(|blockers| blockers.is_empty());
        let is_paused = sample.status.overview.as_ref().is_some_and(|overview| overview.paused);
        if !can_stop || is_paused {
            return "Keep its data directory, because it cannot be rebuilt safely while moves are running or paused, \
                or other nodes have problems."
                .to_owned();
        }
        let needed_bytes = self.peak_bytes(replica_bytes) + self.kept_bytes();
        if needed_bytes <= self.space.used + self.space.free {
            return format!(
                "Otherwise run `kvctl node can-stop {id} --wait`. Once that succeeds, stop the node, delete its data \
                    directory, and start it with `{}`. The manager then rebuilds its replicas.",
                join_flags(cluster, id)
            );
        }
        format!(
            "Do not empty its data directory, because a rebuild would not fit on this disk. To do without the node, \
                {}run `kvctl node drain {id}` and `kvctl moves --wait`. Its replicas need {} on an empty disk elsewhere.",
            join_step(sample, cluster, id),
            human_bytes(with_larger_reserve(needed_bytes))
        )
    }

    /// The snapshot size of each of the node's groups, according to their most advanced replicas.
    fn group_bytes(&self, sample: &Sample) -> Vec<u64> {
        let mut newest = BTreeMap::<u64, &v1::ShardStatus>::new();
        for shard in sample.status.nodes.iter().flat_map(|node| &node.shards) {
            let known = newest.entry(shard.shard).or_insert(shard);
            if (shard.epoch, shard.revision) > (known.epoch, known.revision) {
                *known = shard;
            }
        }
        let mut sizes = Vec::new();
        for group in sample.groups() {
            if group.members.iter().any(|member| member.node == self.id) {
                let shards = newest.values().copied().filter(|shard| shard.group == group.id);
                sizes.push(shards.map(snapshot_bytes).sum());
            }
        }
        sizes
    }

    /// The further space in which the node can store the data that it has missed, and install one snapshot at a time.
    fn bytes_to_catch_up(&self, group_bytes: &[u64]) -> u64 {
        let stored_bytes: u64 = self.status.shards.iter().map(snapshot_bytes).sum();
        let missed_bytes = group_bytes.iter().sum::<u64>().saturating_sub(stored_bytes);
        let largest_bytes = group_bytes.iter().copied().max().unwrap_or(0);
        let for_snapshot = self.peak_bytes(largest_bytes).saturating_sub(self.space.free);
        let bytes =
            missed_bytes + for_snapshot.max(self.missing_snapshot_bytes) + self.kept_bytes();
        with_larger_reserve(bytes)
    }

    fn peak_bytes(&self, snapshot_bytes: u64) -> u64 {
        // Only fjall estimates its dead bytes. Any other engine is taken for sled, which needs more space.
        let is_fjall = self.status.dead_bytes.is_some();
        // Snapshots also hold writers, leases and request ids, and the data keeps growing.
        space_for_copies(snapshot_bytes + snapshot_bytes / 8, is_fjall)
    }

    /// The reserve, with room for the log and for the margin at which a disk stops counting as full.
    fn kept_bytes(&self) -> u64 {
        self.space.reserve.urgent()
    }
}

/// The reserve of a small disk takes a quarter of any addition.
fn with_larger_reserve(bytes: u64) -> u64 {
    bytes + bytes / 3
}

fn snapshot_bytes(shard: &v1::ShardStatus) -> u64 {
    shard.bytes + shard.keys * SNAPSHOT_ROW_OVERHEAD_BYTES + shard.history_bytes()
}
