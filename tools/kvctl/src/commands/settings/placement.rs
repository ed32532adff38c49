//! Changes `replication` and `leader_zones`.
//!
//! The user sees the plan and the warnings of a dry run before being asked. An older manager knows no disk sizes, so
//! the disks are also checked here. A disk that cannot be measured causes a warning, because an outage is a likely
//! reason to want more replicas.

use annulus_client::{Client, Error};
use annulus_proto::v1;
use annulus_ring::placement::MAX_REPLICATION;
use annulus_text::names::GroupNames;
use annulus_text::units::{count_in, human_bytes};
use serde::Serialize;

use crate::commands::admin::names;
use crate::commands::autoscale::disks::shares;
use crate::commands::autoscale::view::{Disk, Member, View};
use crate::commands::plan::{DecisionView, decisions_lines};
use crate::commands::slow_nodes;
use crate::commands::what_if::ForecastView;
use crate::consent::{self, Consent};
use crate::context::Context;
use crate::errors::nothing_applied;
use crate::output::Answer;

/// The finding `low-disk-space` starts at this use.
const HIGH_USE_PERCENT: u64 = 80;

pub fn parse_replication(value: &str) -> Result<v1::PlacementChange, Error> {
    let factor = count_in(1..=MAX_REPLICATION)(value).ok();
    if factor.is_none() {
        let message = format!("expected a number from 1 to {MAX_REPLICATION}, got {value:?}");
        return Err(Error::bad_request("value", message));
    }
    Ok(v1::PlacementChange { replication: factor, leader_zones: None })
}

pub fn parse_zones(value: &str) -> Result<v1::PlacementChange, Error> {
    let zones: Vec<String> = match value {
        "off" => Vec::new(),
        _ => value.split(',').map(|zone| zone.trim().to_owned()).collect(),
    };
    if zones.iter().any(|zone| zone.is_empty() || zone.contains(char::is_control)) {
        let message =
            format!("expected zones separated by commas, such as a,b, or off, got {value:?}");
        return Err(Error::bad_request("value", message));
    }
    Ok(v1::PlacementChange { replication: None, leader_zones: Some(v1::LeaderZones { zones }) })
}

/// The value of the `leader_zones` setting.
pub fn zones_or_off(zones: &[String]) -> String {
    if zones.is_empty() { "off".to_owned() } else { zones.join(",") }
}

#[derive(Debug, Serialize)]
struct ChangeView {
    asked: String,
    dry_run: bool,
    decisions: Vec<DecisionView>,
    plan: Option<ForecastView>,
    warnings: Vec<String>,
}

pub async fn submit(
    context: &Context,
    change: v1::PlacementChange,
    consent: &Consent,
) -> Result<Answer, Error> {
    let client = context.connect_for_bulk().await?;
    let (admin, names) = (client.admin(), names(context, &client).await);
    let mut reply = admin.change_placement(change.clone(), true).await.map_err(nothing_applied)?;
    let before = reply.before.clone().unwrap_or_default();
    let (asked, now) = match (change.replication, &change.leader_zones) {
        (Some(factor), _) => {
            (format!("set replication to {factor}"), before.replication.to_string())
        }
        (None, zones) => {
            let zones = zones_or_off(&zones.clone().unwrap_or_default().zones);
            (format!("set leader_zones to {zones}"), zones_or_off(&before.leader_zones))
        }
    };
    let mut warnings = reply.warnings.clone();
    if let Some(factor) = change.replication.filter(|factor| *factor > before.replication) {
        let checked = Box::pin(check_disks(context, &client, factor)).await;
        warnings.extend(checked.map_err(nothing_applied)?);
    }
    if let Some(factor) = change.replication.filter(|factor| *factor < before.replication) {
        let warning = slow_nodes::check(&client, context.limit, |slow, cluster| {
            slow.replication_warning(cluster, factor)
        });
        warnings.extend(warning.await);
    }
    if let Some(plan) = reply.plan.as_ref().filter(|_| !consent.yes && !consent.dry_run) {
        // Without a terminal there is no prompt either, and the error points to the dry run.
        let _ = consent::unread(&ForecastView::from(plan).lines(&names));
    }
    let mut err = consent::warn(&warnings);
    if !consent::confirm(consent, &format!("{asked} (now {now})")).await? {
        return Ok(consent::declined());
    }
    if !consent.dry_run {
        reply = admin.change_placement(change, false).await?;
        reply.warnings.retain(|warning| !warnings.contains(warning));
        err += &consent::warn(&reply.warnings);
        warnings.append(&mut reply.warnings);
    }
    let view = ChangeView {
        asked,
        dry_run: consent.dry_run,
        decisions: reply.decisions.iter().map(DecisionView::from).collect(),
        plan: reply.plan.as_ref().map(ForecastView::from),
        warnings,
    };
    Ok(Answer { err, ..Answer::one(context.format, &view, |view| text(view, &names)) })
}

fn text(view: &ChangeView, names: &GroupNames) -> String {
    let head = if view.dry_run { "would " } else { "done: " };
    let mut out = format!("{head}{}\n{}", view.asked, decisions_lines(&view.decisions, names));
    if view.decisions.is_empty() {
        out.push_str("nothing changes, because the setting already has this value\n");
    }
    if let Some(plan) = &view.plan {
        out.extend(plan.lines(names).into_iter().map(|line| line + "\n"));
        if !view.dry_run {
            out.push_str("follow the moves with `kvctl moves --wait`\n");
        }
    }
    out
}

async fn check_disks(
    context: &Context,
    client: &Client,
    factor: u32,
) -> Result<Vec<String>, Error> {
    let mut view = Box::pin(View::observe(client, context.limit, &[])).await?;
    let status = &view.sample.status;
    // The log is left out, because its size does not follow the number of replicas.
    let stored: u64 = status.nodes.iter().map(|node| node.engine_bytes).sum();
    let copies: usize = status.nodes.iter().map(|node| node.shards.len()).sum();
    let shards = status.table.as_ref().map_or(0, |table| table.shards.len());
    if let Some(balance) = view.balance.as_ref().filter(|balance| balance.sizes_age_ms.is_some()) {
        count_in_average_shards(&mut view.nodes, balance);
    }
    check_room(&view.nodes, factor, shards, stored / copies.max(1) as u64)
}

/// Replaces each node's shard count, which says nothing about its data once replicas follow sizes.
fn count_in_average_shards(nodes: &mut [Member], balance: &v1::BalanceStatus) {
    let total_bytes: u64 = balance.shard_bytes.iter().sum();
    for node in nodes {
        if let Some(measured) = balance.nodes.iter().find(|measured| measured.node == node.id) {
            node.shards =
                (measured.bytes * balance.shard_bytes.len() as u64 / total_bytes.max(1)) as u32;
        }
    }
}

/// Fails if a disk cannot hold its part of `factor` copies of the shards, and otherwise returns warnings. The planner
/// does not balance by disk size, so each disk is projected by itself.
fn check_room(
    nodes: &[Member],
    factor: u32,
    shards: usize,
    shard_bytes: u64,
) -> Result<Vec<String>, Error> {
    let (up, down): (Vec<&Member>, Vec<&Member>) =
        nodes.iter().filter(|node| !node.is_draining).partition(|node| node.is_up);
    let unchecked =
        |node: &Member| format!("the disk of node {} is not measured, and may lack room", node.id);
    let mut warnings: Vec<String> = down.into_iter().map(unchecked).collect();
    for (node, share) in shares(&up, factor as usize) {
        let Some(Disk { used, free, reserve }) = node.disk else {
            warnings.push(unchecked(node));
            continue;
        };
        // Shards move whole. The margin absorbs rounding errors.
        let held = (share * f64::from(factor) * shards as f64 - 1e-6).ceil() as u64;
        let added = held.saturating_sub(node.shards.into()) * shard_bytes;
        if added == 0 {
            continue;
        }
        let reserve = reserve.with_margin();
        if free < added + reserve {
            let [added, reserve, free] = [added, reserve, free].map(human_bytes);
            let message = format!(
                "with {factor} replicas, node {} would store about {added} more and must keep {reserve} free, but \
                 has only {free}; enlarge its disk, add nodes or delete keys first",
                node.id
            );
            return Err(Error::bad_request("disks", message));
        }
        let percent = 100 * (used + added) / (used + free);
        if percent >= HIGH_USE_PERCENT {
            warnings.push(format!("the disk of node {} would be {percent}% full", node.id));
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use annulus_types::DiskReserve;

    use super::*;

    const GIB: u64 = 1 << 30;

    /// Five nodes hold three copies of 10 shards of 10 GiB, and are about to hold five. Each gains 40 GiB.
    fn raise(change: impl FnOnce(&mut Member)) -> Result<Vec<String>, Error> {
        let member = |id| Member {
            id,
            is_up: true,
            weight: 100,
            shards: 6,
            disk: Some(Disk {
                used: 60 * GIB,
                free: 900 * GIB,
                reserve: DiskReserve::DEFAULT.on(1_000 * GIB),
            }),
            ..Member::default()
        };
        let mut nodes: Vec<Member> = (1..=5).map(member).collect();
        change(&mut nodes[1]);
        check_room(&nodes, 5, 10, 10 * GIB)
    }

    #[test]
    fn one_small_disk_refuses_a_higher_factor() {
        let free = |gib: u64| move |node: &mut Member| node.disk.as_mut().unwrap().free = gib * GIB;
        assert_eq!(raise(free(900)), Ok(Vec::new()));
        assert_eq!(raise(free(50)).unwrap(), ["the disk of node 2 would be 90% full"]);
        let error = raise(free(40)).unwrap_err().to_string();
        assert!(error.contains("node 2 would store about 40.0 GiB more"), "{error}");
    }

    #[test]
    fn many_small_shards_count_by_their_size() {
        let mut nodes = [Member { id: 1, shards: 3, ..Member::default() }];
        let balance = v1::BalanceStatus {
            nodes: vec![v1::NodeBalance { node: 1, bytes: 3, ..Default::default() }],
            shard_bytes: vec![1, 1, 1, 9],
            ..Default::default()
        };
        count_in_average_shards(&mut nodes, &balance);
        assert_eq!(nodes[0].shards, 1);
    }

    #[test]
    fn unmeasured_disk_causes_a_warning() {
        let expected = ["the disk of node 2 is not measured, and may lack room"];
        assert_eq!(raise(|node| node.disk = None).unwrap(), expected);
        assert_eq!(raise(|node| node.is_up = false).unwrap(), expected);
    }

    #[test]
    fn zones_keep_their_order_and_off_clears_them() {
        let zones =
            |value| parse_zones(value).map(|it| zones_or_off(&it.leader_zones.unwrap().zones));
        assert_eq!(zones("b, a").unwrap(), "b,a");
        assert_eq!(parse_zones("off").unwrap().leader_zones, Some(v1::LeaderZones::default()));
        for bad in ["", "a,", ",", "a\nb"] {
            assert!(zones(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn current_value_is_reported_as_no_change() {
        let view = ChangeView {
            asked: "set replication to 3".to_owned(),
            dry_run: false,
            decisions: Vec::new(),
            plan: None,
            warnings: Vec::new(),
        };
        assert!(text(&view, &GroupNames::default()).contains("nothing changes"));
    }

    #[test]
    fn factor_is_from_1_to_7() {
        assert_eq!(parse_replication("7").unwrap().replication, Some(7));
        for bad in ["0", "8", "-1", "3.0", "", "4294967299"] {
            assert!(parse_replication(bad).is_err(), "{bad:?}");
        }
    }
}
