//! The rules about machines: disks, crashes, limits and versions.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_text::units::human_bytes;

use crate::cluster::Cluster;
use crate::finding::Finding;
use crate::sample::{Sample, Space, percent};
use crate::slowness::{leaderships, replies_late};
use crate::storage::deferred_compaction;
use crate::text::{age_text, millis, name_nodes};

/// A disk is slow above this sync latency, if it is also [`SLOW_FACTOR`] times slower than the others.
const MIN_SLOW_SYNC_US: u64 = 25_000;
const SLOW_FACTOR: u64 = 5;
/// A disk is slow above this sync latency, even if the others are too.
pub const MAX_SYNC_US: u64 = 200_000;
/// A disk hangs if a sync has been pending for this long.
pub const HUNG_SYNC_US: u64 = 2_000_000;
/// The limit below which a node also warns when it starts.
const MIN_OPEN_FILES: u64 = 4_096;
/// The share of the allowed connections, or of the disk space available to it, that a node may use.
const MAX_USE_PERCENT: u64 = 80;
/// A node keeps crashing if it has done so this often in the last hour.
const MIN_CRASHES: usize = 3;

/// The nodes in `busy` have used up their CPU time.
pub fn check(sample: &Sample, cluster: &Cluster<'_>, busy: &[u32]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, node) in sample.all_measured() {
        // The time of a sync includes the wait for the CPU, which only the node itself can allow for.
        let hangs = sync_us(node).is_some_and(|own_us| own_us >= HUNG_SYNC_US);
        if !busy.contains(&id) || node.has_slow_disk || hangs {
            findings.extend(slow_disk(sample, cluster, id, node));
        }
        findings.extend(open_files(id, node));
    }
    findings.extend(sample.all_reported().filter_map(|(id, _)| full_disk(id, sample.space(id)?)));
    findings.extend(sample.all_reported().filter_map(|(id, node)| deferred_compaction(id, node)));
    findings.extend(mixed_versions(sample));
    findings
}

/// A past stall does not count, but a sync that hangs does.
pub fn sync_us(node: &v1::NodeDiagnostics) -> Option<u64> {
    let sync = node.sync.filter(|sync| sync.seconds > 0 || sync.pending_us > 0)?;
    Some(sync.typical_us.min(sync.latest_us).max(sync.pending_us))
}

fn slow_disk(
    sample: &Sample,
    cluster: &Cluster<'_>,
    id: u32,
    node: &v1::NodeDiagnostics,
) -> Option<Finding> {
    let own_us = sync_us(node).unwrap_or(0);
    let others = sample.all_measured().filter(|(other, _)| *other != id);
    let mut others: Vec<u64> = others.filter_map(|(_, other)| sync_us(other)).collect();
    others.sort_unstable();
    let median_us = others.get(others.len().saturating_sub(1) / 2).copied();
    let limit_us = median_us.map_or(MAX_SYNC_US, |us| us.saturating_mul(SLOW_FACTOR));
    let is_slow = own_us >= limit_us.clamp(MIN_SLOW_SYNC_US, MAX_SYNC_US);
    let compared = median_us.map(|us| format!("; other nodes take {}", millis(us)));
    let figures = format!(
        "Node {id} takes {} to sync its log{}.",
        millis(own_us),
        compared.unwrap_or_default()
    );
    let leads = if node.has_slow_disk {
        format!(" {}", leaderships(sample, cluster, id, node))
    } else {
        String::new()
    };
    if is_slow {
        let action = if replies_late(node) {
            "Fix the finding `slow-node` first, because a lack of CPU time delays syncs too. Then check the disk with \
                `iostat -x 1`."
        } else {
            "Check the disk with `iostat -x 1` for other users, throttling and errors, and rule out a lack of CPU \
                time. Move the data directory to a faster disk, or replace the node."
        };
        let finding = Finding::new("slow-disk", Some(id), format!("{figures}{leads}"), action);
        let hangs = node.sync.is_some_and(|sync| sync.pending_us >= HUNG_SYNC_US);
        return Some(finding.degrades_if(hangs).brief_if(!node.has_slow_disk));
    }
    node.has_slow_disk.then(|| {
        let problem = format!("{figures} Its disk was slow recently.{leads}");
        let action = format!(
            "Wait: the finding ends within ten minutes if the disk stays fast. `kvctl explain node {id}` shows \
                how often this happens."
        );
        Finding::new("disk-recovering", Some(id), problem, action)
    })
}

pub(crate) fn crashes(id: u32, node: &v1::NodeDiagnostics) -> Option<Finding> {
    let count = node.crashes_at_ms.len();
    if count < MIN_CRASHES {
        return None;
    }
    let age = age_text(node.wall_ms.saturating_sub(*node.crashes_at_ms.last()?));
    let problem = format!(
        "Node {id} has restarted after a crash at least {count} times in the last hour, most recently {age} ago."
    );
    let action = "Read the node's log before each start. If it gives no reason, look for the OOM killer, a failing \
        liveness probe, or a supervisor that stops the node with SIGKILL instead of SIGTERM.";
    Some(Finding::new("node-crashing", Some(id), problem, action))
}

fn open_files(id: u32, node: &v1::NodeDiagnostics) -> Option<Finding> {
    let limit = node.max_open_files?;
    let (connections, allowed) = (node.client_connections, node.max_client_connections);
    let is_crowded = percent(connections, allowed) >= MAX_USE_PERCENT;
    (limit < MIN_OPEN_FILES || is_crowded).then(|| {
        let problem = format!(
            "Node {id} may open only {limit} files. It uses {connections} of {allowed} client connections."
        );
        let wanted = limit.saturating_mul(2).max(65_536);
        let action = format!(
            "Raise the limit to {wanted} (`ulimit -n`, or `LimitNOFILE` in systemd) and restart the node."
        );
        Finding::new("low-file-limit", Some(id), problem, action).critical_if(is_crowded)
    })
}

/// The files of other programs count only when little space is left, so a large shared disk is not reported.
fn full_disk(id: u32, Space { used, free, reserve }: Space) -> Option<Finding> {
    let is_low = free < reserve.critical();
    (is_low || percent(used, used + free) >= MAX_USE_PERCENT).then(|| {
        let (free, used) = (human_bytes(free), human_bytes(used));
        let problem = format!("The disk of node {id} is nearly full: {free} is free, and its engine and log use {used}.");
        let action = "Enlarge the disk, remove other programs' files, delete keys or add nodes. The node frees the \
            space of deleted and moved data by itself.";
        Finding::new("low-disk-space", Some(id), problem, action).critical_if(is_low)
    })
}

fn mixed_versions(sample: &Sample) -> Option<Finding> {
    let mut releases: BTreeMap<String, Vec<u32>> = BTreeMap::new();
    for (id, node) in sample.all_measured() {
        let name =
            format!("{} (state machine {})", node.release.escape_debug(), node.max_machine_version);
        releases.entry(name).or_default().push(id);
    }
    for id in &sample.diagnostics.outdated {
        releases.entry("an older release".to_owned()).or_default().push(*id);
    }
    (releases.len() > 1).then(|| {
        let listed: Vec<String> = releases.iter().map(|(name, ids)| format!("{name} on {}", name_nodes(ids))).collect();
        let problem = format!("The nodes run different releases: {}.", listed.join("; "));
        let action = "Upgrade the remaining nodes one at a time, each after `kvctl node can-stop ID --wait`.";
        Finding::new("mixed-versions", None, problem, action)
    })
}

pub fn unfinished_upgrade(upgrade: &v1::UpgradeStatus) -> Option<Finding> {
    let supported: BTreeSet<Option<u32>> =
        upgrade.nodes.iter().map(|node| node.supported_version).collect();
    let lowest = supported.first().copied().flatten()?;
    (lowest > upgrade.version && supported.len() == 1).then(|| {
        let problem = format!(
            "All nodes support state machine version {lowest}, but the cluster uses {}, so newer features are off.",
            upgrade.version
        );
        let action = "Run `kvctl upgrade finish` once you no longer need to downgrade.";
        Finding::new("unfinished-upgrade", None, problem, action)
    })
}
