//! The rules about corrupt data, and the choice of the node that may restart to mend it.

use annulus_proto::v1;
use annulus_text::units::human_bytes;

use crate::cluster::Cluster;
use crate::finding::Finding;
use crate::sample::Sample;
use crate::text::commas;

/// A finding names at most this many files.
const MAX_PLACES: usize = 3;

/// The node that should exit now to mend a corrupt table: the first one that no group needs.
#[must_use]
pub fn next_to_restart(sample: &Sample, cluster: &Cluster<'_>) -> Option<u32> {
    let waiting = sample.all_measured().filter(|(_, node)| awaits_restart(node));
    waiting.map(|(id, _)| id).filter(|id| cluster.group_that_needs(*id).is_none()).min()
}

fn awaits_restart(node: &v1::NodeDiagnostics) -> bool {
    node.corruptions.iter().any(|it| it.awaits_restart)
}

pub fn check(sample: &Sample, cluster: &Cluster<'_>) -> Vec<Finding> {
    let of_node = |(id, node)| [corrupt_data(cluster, id, node), damaged_copy(cluster, id, node)];
    sample.all_measured().flat_map(of_node).flatten().collect()
}

fn corrupt_data(cluster: &Cluster<'_>, id: u32, node: &v1::NodeDiagnostics) -> Option<Finding> {
    let newest_ms = node.corruptions.iter().map(|it| it.found_at_ms).max()?;
    let hours = node.wall_ms.saturating_sub(newest_ms) / 3_600_000;
    let mut groups: Vec<u64> = node.corruptions.iter().flat_map(|it| &it.groups).copied().collect();
    groups.sort_unstable();
    groups.dedup();
    let problem = format!(
        "Node {id} found corrupt data {} in {}.{}",
        if hours == 0 { "within the last hour".to_owned() } else { format!("{hours} h ago") },
        some_of(node.corruptions.iter().rev().map(|it| &it.place)),
        if groups.is_empty() {
            String::new()
        } else {
            format!(" Groups affected: {}.", commas(&groups))
        },
    );
    let is_repaired = cluster.unrepaired_groups(id).is_some_and(|groups| groups.is_empty());
    let step = match cluster.group_that_needs(id) {
        _ if !awaits_restart(node) && is_repaired => {
            "Its replicas work again. This finding stays for a week, or until you delete the file `corruption` in \
                the node's data directory."
                .to_owned()
        }
        _ if !awaits_restart(node) => "The other findings say how its replicas are repaired.".to_owned(),
        None => "The node is about to exit, and mends the file when its supervisor restarts it.".to_owned(),
        Some(group) => format!(
            "Group {group} needs it, so the node does not exit yet to mend the file. Do not restart it unless \
                another finding says so, because its corrupt replicas would stop voting."
        ),
    };
    let action = format!("{step} Check the node's disk and memory.");
    let finding = Finding::new("corrupt-data", Some(id), problem, action);
    Some(finding.critical_if(awaits_restart(node)).degrades_if(awaits_restart(node)))
}

fn damaged_copy(cluster: &Cluster<'_>, id: u32, node: &v1::NodeDiagnostics) -> Option<Finding> {
    let copies = &node.damaged_copies;
    let bytes = human_bytes(copies.iter().map(|copy| copy.bytes).reduce(|a, b| a + b)?);
    let paths = some_of(copies.iter().map(|copy| &copy.path));
    let problem = format!("Node {id} keeps {bytes} of corrupt files: {paths}.");
    let action = match cluster.unrepaired_groups(id) {
        Some(groups) if groups.is_empty() => {
            "They are no longer needed. The node deletes them within a minute, or logs why it cannot."
        }
        Some(_) => {
            "Keep them. The node deletes them once its replicas are rebuilt, or needs their space for that."
        }
        None => "Keep them: a group has no leader, so they may hold the only copy of some keys.",
    };
    Some(Finding::new("damaged-copy", Some(id), problem, action))
}

fn some_of<'a>(places: impl ExactSizeIterator<Item = &'a String>) -> String {
    let more = places.len().saturating_sub(MAX_PLACES);
    let named = commas(places.take(MAX_PLACES).map(|place| place.escape_debug()));
    if more == 0 { named } else { format!("{named} and {more} more") }
}
