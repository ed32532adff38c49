//! The rules about space for replicas: moves that wait for it, and losses that would not fit.
//!
//! The manager decides which copies fit, and these rules only report its figures. A manager of an older release has
//! none. Only a waiting repair is a finding, because the groups of other waiting moves have all their copies.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_text::units::human_bytes;

use crate::cluster::Cluster;
use crate::finding::{Advice, Finding};
use crate::sample::{Sample, placement_of};
use crate::shortage::{ADD_SPACE, Purpose};
use crate::text::{join_with_and, name_nodes, shell_quote};

/// The advice `no-headroom` describes at most this many losses.
const MAX_NAMED_LOSSES: usize = 4;

pub fn waiting_repair(sample: &Sample) -> Option<Finding> {
    let problem = Purpose::Repair.describe(sample.shortages())?;
    Some(Finding::new("repair-needs-space", None, problem, ADD_SPACE).degrades_if(true))
}

/// Ends a sentence which promises that the manager repairs a replica.
pub fn repair_outlook(sample: &Sample) -> &'static str {
    if sample.has_waiting_repair() {
        ", but repairs wait for disk space; see the finding `repair-needs-space`."
    } else {
        "; follow that with `kvctl moves`."
    }
}

/// The storage nodes besides `id` that are up and not full.
fn receivers<'a>(sample: &'a Sample, cluster: &Cluster<'_>, id: u32) -> Vec<&'a v1::NodeInfo> {
    let nodes = cluster.nodes();
    let can_receive = |other: &&v1::NodeInfo| {
        let is_up = nodes.iter().any(|node| node.id == other.id && node.state == "up");
        let is_full = sample.all_reported().any(|(id, node)| id == other.id && node.is_disk_full());
        other.id != id && other.storage && is_up && !is_full
    };
    sample.members().filter(can_receive).collect()
}

/// The step that must precede a move of the replicas of node `id`. Empty if the present nodes can take them.
pub fn join_step(sample: &Sample, cluster: &Cluster<'_>, id: u32) -> String {
    let receivers = receivers(sample, cluster, id);
    let zones: BTreeSet<&str> = receivers.iter().map(|other| other.zone.as_str()).collect();
    let zone = sample.zone(id);
    let keeps_zones = zones.contains(zone) || zones.len() >= sample.replication();
    // Every node holds all data until there are more nodes than the replication factor.
    let factor = placement_of(&sample.status).map_or(0, |settings| settings.replication as usize);
    let storage_nodes = sample.members().filter(|member| member.storage).count();
    let missing = (factor + 1).saturating_sub(storage_nodes);
    if missing == 0 && receivers.len() >= sample.replication() && keeps_zones {
        return String::new();
    }
    let nodes =
        if missing > 1 { format!("{missing} more nodes") } else { "another node".to_owned() };
    if zone.is_empty() {
        format!("start {nodes} with `--join`, then ")
    } else {
        format!("start {nodes} with `--join` and `--zone={}`, then ", shell_quote(zone))
    }
}

/// The action for a full disk, unless the node is [stranded](crate::stranded).
pub fn full_disk_remedy(sample: &Sample, cluster: &Cluster<'_>, id: u32) -> String {
    let enlarge =
        "Enlarge the disk or remove other programs' files, and writes resume by themselves.";
    let Some(info) = sample.members().find(|info| info.id == id && info.storage) else {
        return enlarge.to_owned();
    };
    let receivers = receivers(sample, cluster, id);
    let join = join_step(sample, cluster, id);
    if cluster.nodes().iter().any(|node| node.id == id && node.state == "draining") {
        return format!(
            "{enlarge} To do without the node, {join}run `kvctl moves --wait`, and finish its drain with \
                `kvctl node remove {id}`."
        );
    }
    // If the others form a majority, they continue without the full node.
    let delete = if 2 * receivers.len() > sample.replication() && sample.replication() > 1 {
        "Deleting keys frees space too, unless the node has fallen too far behind to receive the deletions."
    } else {
        "Deleting keys frees space too."
    };
    let half_weight = f64::from(info.weight.div_ceil(2)) / 100.0;
    format!(
        "{enlarge} {delete} Otherwise {join}run `kvctl moves --wait`, and give node {id} a smaller share with \
            `kvctl node weight {id} {half_weight}`, `kvctl rebalance plan` and `kvctl rebalance apply ID` with the \
            plan's id. Do so for every full node, because a group accepts writes only if most of its nodes have space."
    )
}

pub fn advise(last: &Sample, plan: Option<&v1::RebalancePlan>) -> Vec<Advice> {
    let mut advice = Vec::from_iter(waiting_moves(last.shortages()));
    // A further loss is of no interest while the last one is not repaired.
    if last.has_waiting_repair() {
        return advice;
    }
    let Some(plan) = plan else { return advice };
    advice.extend(no_headroom(&plan.missing_headroom));
    advice
}

fn waiting_moves(shortages: &[v1::SpaceShortage]) -> Option<Advice> {
    let purposes = [Purpose::Drain, Purpose::Rebalance];
    let reasons: Vec<String> =
        purposes.iter().filter_map(|purpose| purpose.describe(shortages)).collect();
    if reasons.is_empty() {
        return None;
    }
    Some(Advice { kind: "moves-need-space", node: None, reasons, action: ADD_SPACE.to_owned() })
}

fn no_headroom(losses: &[v1::MissingHeadroom]) -> Option<Advice> {
    let first = losses.first()?;
    let option = match first.zone.as_str() {
        "" => format!("--lose-node={}", first.nodes.first()?),
        zone => format!("--lose-zone={}", shell_quote(zone)),
    };
    let action = format!(
        "Enlarge those disks or add nodes. Otherwise some groups would lack a replica after such a loss, until you \
            add space. `kvctl what-if {option}` shows the sizes."
    );
    let mut reasons: Vec<String> =
        losses.iter().take(MAX_NAMED_LOSSES).map(describe_loss).collect();
    if losses.len() > MAX_NAMED_LOSSES {
        reasons.push(format!("In all, {} losses would not fit.", losses.len()));
    }
    Some(Advice { kind: "no-headroom", node: None, reasons, action })
}

fn describe_loss(loss: &v1::MissingHeadroom) -> String {
    let lost = match loss.zone.as_str() {
        "" => name_nodes(&loss.nodes),
        zone => format!("zone {}", zone.escape_debug()),
    };
    let ids: Vec<u32> = loss.shortages.iter().map(|shortage| shortage.node).collect();
    let missing = human_bytes(loss.shortages.iter().map(|shortage| shortage.missing_bytes).sum());
    let lack = match ids[..] {
        [id] => format!("node {id} lacks"),
        _ => format!("nodes {} lack", join_with_and(&ids)),
    };
    format!("The loss of {lost} would not fit: {lack} {missing}.")
}
