//! The rules about load: busy nodes, failing requests, and advice on adding or draining a node.
//!
//! The limits for adding and for draining are far apart, so following one piece of advice does not cause the other.

use std::collections::BTreeSet;

use annulus_proto::v1;

use crate::balance::ShardLoads;
use crate::finding::{Advice, Finding};
use crate::forecast::Capacity;
use crate::groups::leader_zones;
use crate::sample::{Sample, Space, percent, placement_of};
use crate::slowness::replies_late;
use crate::text::name_nodes;

/// The CPU use, as a share of its cores, at which a node is busy.
const BUSY_PERCENT: u64 = 80;
/// The share of a node's requests that may fail because of the cluster.
const MAX_FAULT_PERCENT: u64 = 1;
/// The share of the available disk space at which the cluster should grow, while moves still have room.
const GROW_PERCENT: u64 = 70;
/// The cluster can shrink if CPU and disk use stay below this with one node less.
const SHRINK_PERCENT: u64 = 30;
/// The cluster should grow if a disk will be full within this time, and not shrink if one will be within the second.
const GROW_DAYS: u64 = 30;
const SHRINK_DAYS: u64 = 90;
/// A cluster that has just started has not seen its usual load yet.
const MIN_UPTIME_MS: u64 = 24 * 3_600_000;

/// The CPU time that a node may use, in thousandths of a core.
#[must_use]
pub fn millicores(node: &v1::NodeDiagnostics) -> u32 {
    if node.millicores > 0 { node.millicores } else { node.cores.max(1).saturating_mul(1_000) }
}

/// The CPU use between two samples of a node. `None` if it has restarted.
fn cpu_percent(before: &v1::NodeDiagnostics, after: &v1::NodeDiagnostics) -> Option<u64> {
    let allowed_us = after.uptime_ms.checked_sub(before.uptime_ms)? * u64::from(millicores(after));
    Some(percent(after.cpu_us.checked_sub(before.cpu_us)?, allowed_us))
}

/// The increase of a counter of reads and writes between two samples of a node. `None` if it has restarted.
pub fn added_requests(
    before: &v1::NodeDiagnostics,
    after: &v1::NodeDiagnostics,
    count: fn(&v1::RequestTotals) -> u64,
) -> Option<u64> {
    let sum = |node: &v1::NodeDiagnostics| node.reads.iter().chain(&node.writes).map(count).sum();
    u64::checked_sub(sum(after), sum(before))
}

fn recent_cpu_percent(first: &Sample, last: &Sample, id: u32) -> Option<u64> {
    cpu_percent(first.measured(id)?, last.measured(id)?)
}

/// The nodes that have used up their CPU time between two samples.
pub(crate) fn busy_nodes(first: &Sample, last: &Sample) -> Vec<u32> {
    let is_busy = |id: &u32| recent_cpu_percent(first, last, *id) >= Some(BUSY_PERCENT);
    last.all_measured().map(|(id, _)| id).filter(is_busy).collect()
}

/// The rate of all nodes' requests. `None` if a node has restarted.
fn requests_per_second(first: &Sample, last: &Sample) -> Option<f64> {
    let count = |node: &v1::NodeDiagnostics| -> u64 {
        node.reads.iter().chain(&node.writes).map(|totals| totals.requests).sum()
    };
    let mut rate = 0.0;
    for (id, after) in last.all_measured() {
        let before = first.measured(id)?;
        let elapsed_ms = after.uptime_ms.checked_sub(before.uptime_ms)?.max(1);
        rate += count(after).checked_sub(count(before))? as f64 * 1e3 / elapsed_ms as f64;
    }
    Some(rate)
}

pub fn check(first: &Sample, last: &Sample) -> Vec<Finding> {
    let failing = |(id, node)| failing_requests(id, first.measured(id)?, node);
    let busy = |(id, node)| busy_node(id, first.measured(id)?, node);
    let mut findings: Vec<Finding> = last.all_measured().filter_map(busy).collect();
    if has_same_leaders(first, last) {
        findings.extend(last.all_measured().filter_map(failing));
    }
    findings
}

/// During a split or a change of leader, nodes refuse requests for a moment, and clients retry them.
pub fn has_same_leaders(first: &Sample, last: &Sample) -> bool {
    let leaders = |sample: &Sample| -> Vec<_> {
        let replicas = sample.status.nodes.iter().flat_map(|node| &node.replicas);
        replicas.map(|it| (it.group, it.term, it.leader, it.gate_open)).collect()
    };
    leaders(first) == leaders(last)
}

/// Does not change the verdict, because clients cause it too, with short deadlines or too much load.
pub fn failing_requests(
    id: u32,
    before: &v1::NodeDiagnostics,
    after: &v1::NodeDiagnostics,
) -> Option<Finding> {
    let elapsed_s = after.uptime_ms.checked_sub(before.uptime_ms)? / 1_000;
    let requests = added_requests(before, after, |totals| totals.requests)?;
    let faults = added_requests(before, after, |totals| totals.faults)?;
    // A request may have begun before the period in which it fails.
    let requests = requests.max(faults);
    (faults * 100 > requests * MAX_FAULT_PERCENT).then(|| {
        let problem = format!(
            "{faults} of {requests} requests to node {id} failed in the last {elapsed_s} s."
        );
        let action = "Fix any other findings first. The metric `annulus_request_errors_total` has the kinds of errors. \
            `Overloaded` can mean that a shard is out of request ids; `kvctl hot` then shows the busy key.";
        Finding::new("failing-requests", Some(id), problem, action)
    })
}

pub fn busy_node(
    id: u32,
    before: &v1::NodeDiagnostics,
    after: &v1::NodeDiagnostics,
) -> Option<Finding> {
    let used = cpu_percent(before, after).filter(|used| *used >= BUSY_PERCENT)?;
    let cores = f64::from(millicores(after)) / 1e3;
    let problem = format!("Node {id} uses {used}% of its CPU time (cores: {cores}).");
    let action = "Look for a hot key with `kvctl hot`. If the load is even, add cores or nodes.";
    Some(Finding::new("busy-node", Some(id), problem, action))
}

pub fn advise(
    first: &Sample,
    last: &Sample,
    findings: &[Finding],
    forecast: &Capacity,
    balance: Option<&v1::BalanceStatus>,
) -> Vec<Advice> {
    let overviews = || last.status.overview.iter().flat_map(|overview| &overview.nodes);
    let stays = |id: &u32| !overviews().any(|node| node.node == *id && node.draining);
    let stores: Vec<u32> =
        last.members().filter(|info| info.storage).map(|info| info.id).filter(stays).collect();
    let having = |check: &str| -> Vec<u32> {
        let found = findings.iter().filter(|finding| finding.check == check);
        found.filter_map(|finding| finding.node).filter(|id| stores.contains(id)).collect()
    };
    let replication = last.replication();
    let usable = stores.len() - having("node-down").len() - having("node-unreachable").len();

    let mut reasons = Vec::new();
    let spaces: Vec<Space> = stores.iter().filter_map(|id| last.space(*id)).collect();
    let used: u64 = spaces.iter().map(|space| space.used).sum();
    let filled = percent(used, used + spaces.iter().map(|space| space.free).sum::<u64>());
    if filled >= GROW_PERCENT {
        reasons.push(format!("The data fills {filled}% of the disk space available to it."));
    }
    let soonest = forecast.nodes.iter().find(|it| stores.contains(&it.node));
    let fills_within = |days| soonest.and_then(|it| it.fills_within(days));
    reasons.extend(fills_within(GROW_DAYS));
    let loads =
        balance.and_then(|balance| ShardLoads::of(balance, requests_per_second(first, last)));
    if !loads.is_some_and(|loads| loads.has_enough_leaders(possible_leaders(last, &stores))) {
        reasons.extend(mostly_busy(last, &stores, &having("busy-node")));
    }
    let mut slow = having("slow-disk");
    // Replacing nodes does not help if most disks are slow.
    if 2 * slow.len() >= stores.len() {
        slow.clear();
    }
    slow.retain(|id| !last.measured(*id).is_some_and(replies_late));
    let can_spare = reasons.is_empty() && usable >= replication + slow.len();
    if !slow.is_empty() && !can_spare {
        reasons.push(format!(
            "The disk of {} is slow, and no node is spare to take over.",
            name_nodes(&slow)
        ));
    }
    if !reasons.is_empty() {
        let action =
            "Preview the moves with `kvctl what-if --add-nodes 1`, then start a node with `--join`."
                .to_owned();
        return vec![Advice { kind: "add-node", node: None, reasons, action }];
    }
    let enough = format!("The other nodes are enough for {replication} replicas of each group.");
    if findings.is_empty()
        && stores.len() > replication.max(3)
        && fills_within(SHRINK_DAYS).is_none()
    {
        return surplus(first, last, &stores, enough).into_iter().collect();
    }
    let reasons = |id| vec![format!("The disk of node {id} is slow."), enough.clone()];
    slow.into_iter().map(|id| drain(id, reasons(id))).collect()
}

/// The number of nodes that share the leaderships. With leader zones, these are the nodes of the first zone that has any.
fn possible_leaders(last: &Sample, stores: &[u32]) -> usize {
    let zones = placement_of(&last.status).into_iter().flat_map(|settings| &settings.leader_zones);
    let mut sizes = zones.map(|zone| stores.iter().filter(|id| last.zone(**id) == zone).count());
    sizes.find(|size| *size > 0).unwrap_or(stores.len())
}

/// Says so if most nodes are busy. With leader zones, nodes share work only within a zone, so each is judged alone.
fn mostly_busy(last: &Sample, stores: &[u32], busy: &[u32]) -> Vec<String> {
    let has_leader_zones = leader_zones(last).is_some();
    let zone_of = |id: &u32| has_leader_zones.then(|| last.zone(*id));
    let reason = |zone: Option<&str>| {
        let busy: Vec<u32> = busy.iter().copied().filter(|id| zone_of(id) == zone).collect();
        let size = stores.iter().filter(|id| zone_of(id) == zone).count();
        let place = zone.map(|zone| format!(" in the zone {zone:?}")).unwrap_or_default();
        (2 * busy.len() > size).then(|| {
            let nodes = name_nodes(&busy);
            format!("Most nodes{place} use at least {BUSY_PERCENT}% of their CPU time: {nodes}.")
        })
    };
    BTreeSet::from_iter(busy.iter().map(zone_of)).into_iter().filter_map(reason).collect()
}

fn drain(id: u32, reasons: Vec<String>) -> Advice {
    let action = format!(
        "If this lasts, preview the moves with `kvctl what-if --lose-node {id}`, then run `kvctl node drain {id}`."
    );
    Advice { kind: "drain-node", node: Some(id), reasons, action }
}

/// Advises to drain the highest id in the largest zone, if the other nodes would still be lightly used.
fn surplus(first: &Sample, last: &Sample, stores: &[u32], enough: String) -> Option<Advice> {
    let in_zone =
        |id: u32| stores.iter().filter(|other| last.zone(**other) == last.zone(id)).count();
    let drained = stores
        .iter()
        .copied()
        .filter(|id| in_zone(*id) > 1)
        .max_by_key(|id| (in_zone(*id), *id))?;
    // With leader zones, the other zones do not take over the node's work.
    let has_leader_zones = leader_zones(last).is_some();
    let (mut cpu, mut cores, mut used, mut room) = (0, 0, 0, 0);
    for &id in stores {
        let node = last.measured(id).filter(|node| node.uptime_ms >= MIN_UPTIME_MS)?;
        let average = cpu_percent(&v1::NodeDiagnostics::default(), node)?;
        let space = last.space(id)?;
        let shares_work = !has_leader_zones || last.zone(id) == last.zone(drained);
        let own_cores = if shares_work { u64::from(millicores(node)) } else { 0 };
        cpu += average.max(recent_cpu_percent(first, last, id)?) * own_cores;
        used += space.used;
        if id != drained {
            cores += own_cores;
            room += space.used + space.free;
        }
    }
    let (cpu, disk) = (cpu.checked_div(cores)?, percent(used, room));
    (cpu.max(disk) < SHRINK_PERCENT).then(|| {
        let (place, all) =
            if has_leader_zones { (" in its zone", ", and all others") } else { ("", " and") };
        let reason = format!(
            "Without node {drained}, the others{place} would use about {cpu}% of their CPU time{all} {disk}% of their \
                disk space. Peaks are not measured."
        );
        drain(drained, vec![reason, enough])
    })
}
