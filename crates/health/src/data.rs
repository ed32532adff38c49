//! The rules about the data itself: the number of its copies, whether it can grow, and whether it is complete.

use annulus_proto::v1;
use annulus_text::units::human_bytes;
use annulus_types::GroupId;

use crate::cluster::Cluster;
use crate::finding::Finding;
use crate::sample::Sample;
use crate::{space, standby};

pub fn check(sample: &Sample, cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    findings.extend(under_replicated(sample, cluster));
    findings.extend(space::waiting_repair(sample));
    let full = sample.all_reported().filter(|(_, node)| node.is_disk_full());
    findings.extend(full.map(|(id, node)| disk_full(sample, cluster, id, node)));
    let marked = marker_shard(sample).filter(|shard| shard.has_restore_marker == Some(true));
    findings.extend(marked.map(|it| it.standby.map_or_else(incomplete_restore, standby::finding)));
    findings
}

/// Covers voters that a group lacks in its membership. Members that are not running have other findings.
fn under_replicated(sample: &Sample, cluster: &Cluster<'_>) -> Option<Finding> {
    let short = |(group, members)| Some((group, cluster.too_few_voters(group, members)?));
    let (manager, data): (Vec<_>, Vec<_>) =
        cluster.memberships().filter_map(short).partition(|it| it.0 == GroupId::MANAGER.0);
    let fewest = data.iter().map(|(_, voters)| *voters).min();
    let of_data = fewest.map(|(has, wanted)| {
        let shards = cluster.count_shards(data.iter().map(|(group, _)| *group));
        let total = cluster.count_shards(sample.groups().map(|group| group.id));
        format!("{shards} of {total} shards have too few copies, as few as {has} of {wanted}.")
    });
    let of_manager = manager
        .first()
        .map(|(_, (has, wanted))| format!("The manager has {has} of {wanted} voters."));
    let problems: Vec<String> = of_data.into_iter().chain(of_manager).collect();
    (!problems.is_empty()).then(|| {
        let action = format!(
            "Start more nodes with `--join` if there are too few. The manager then adds the copies{}",
            space::repair_outlook(sample)
        );
        let finding = Finding::new("under-replicated", None, problems.join(" "), action);
        finding.critical_if(fewest.is_some_and(|(has, _)| has < 2)).degrades_if(true)
    })
}

/// The number of shards whose groups have no majority on nodes with free space.
fn unwritable_shards(sample: &Sample, cluster: &Cluster<'_>) -> usize {
    let has_space = |member: &&v1::MemberRoute| {
        cluster.is_out_of_reach(member.node)
            || sample.all_reported().any(|(id, node)| id == member.node && !node.is_disk_full())
    };
    let unwritable = sample.groups().filter(|group| {
        let voters = || group.members.iter().filter(|member| !member.learner);
        2 * voters().filter(has_space).count() <= voters().count()
    });
    cluster.count_shards(unwritable.map(|group| group.id))
}

fn disk_full(sample: &Sample, cluster: &Cluster<'_>, id: u32, node: &v1::NodeStatus) -> Finding {
    let effect = match unwritable_shards(sample, cluster) {
        0 => "Writes still work, but may fail if another node fills up or goes down.".to_owned(),
        count => format!("Writes other than deletions fail in {count} of the shards."),
    };
    let free = human_bytes(node.disk_free_bytes);
    let problem = format!("Node {id} has only {free} of free disk space. {effect}");
    let action = space::full_disk_remedy(sample, cluster, id);
    Finding::new("disk-full", Some(id), problem, action).critical_if(true).degrades_if(true)
}

/// The most advanced replica that says whether it has the restore marker. Spare copies of a recovery do not count.
/// Nor does a replica without the marker that is behind one that could not read it.
pub fn marker_shard(sample: &Sample) -> Option<&v1::ShardStatus> {
    let shards = sample.status.nodes.iter().flat_map(|node| &node.shards);
    let is_in_use = |shard: &v1::ShardStatus| sample.groups().any(|group| group.id == shard.group);
    let answers =
        shards.clone().filter(|shard| shard.has_restore_marker.is_some() && is_in_use(shard));
    // An older release cannot tell a standby from a restore.
    let best = answers.max_by_key(|shard| (shard.revision, shard.standby.is_some()))?;
    let newest = shards
        .filter(|shard| shard.shard == best.shard && is_in_use(shard))
        .map(|shard| shard.revision)
        .max();
    (best.has_restore_marker == Some(true) || newest == Some(best.revision)).then_some(best)
}

fn incomplete_restore() -> Finding {
    let problem =
        "A restore is running or was interrupted, so keys may be missing. Backups are refused.";
    let action = "Wait for `kvctl restore`. If it has stopped, run it again with `--force`, which deletes all keys \
        first.";
    Finding::new("restore-incomplete", None, problem, action).critical_if(true).degrades_if(true)
}
