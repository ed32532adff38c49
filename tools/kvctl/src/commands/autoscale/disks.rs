//! Projects the disks of the nodes that would remain after a scale-in.
//!
//! The planner places replicas by weight and zone, and not by the size of a disk. The average over all disks therefore
//! says nothing about a small one. Shards are assumed to be of equal size, unless the manager has stored their sizes.

use std::collections::BTreeMap;

use annulus_text::units::human_bytes;

use super::scaler::SCALE_IN_SHARE;
use super::view::{Disk, Member, View};

/// Fails if a node has a blocking finding, or if a node in `staying` lacks room for its part of the others' data.
pub fn check_room(view: &View, staying: &[&Member], disk_percent: u32) -> Result<(), String> {
    if let Some((id, check)) = view.nodes.iter().find_map(|it| Some((it.id, it.blocking_finding?)))
    {
        return Err(format!("node {id} has the finding {check}"));
    }
    let disk = |node: &Member| {
        node.disk.ok_or_else(|| format!("the disk of node {} is not measured", node.id))
    };
    let bytes = view.nodes.iter().map(|it| Ok(disk(it)?.used)).sum::<Result<u64, String>>()?;
    let shards: u32 = view.nodes.iter().map(|node| node.shards).sum();
    let has_sizes = view.balance.as_ref().is_some_and(|balance| balance.sizes_age_ms.is_some());
    let mut projected = Vec::new();
    for (node, share) in shares(staying, view.replication) {
        // Shards move whole, which matters most to a node with a low weight. The margin absorbs rounding errors.
        let held = (share * f64::from(shards) - 1e-6).ceil();
        let gain = if has_sizes {
            share - disk(node)?.used as f64 / bytes.max(1) as f64
        } else {
            (held - f64::from(node.shards)) / f64::from(shards.max(1))
        };
        let (Disk { used, free, reserve }, added) = (disk(node)?, (gain * bytes as f64) as u64);
        if added > 0 {
            let percent = 100.0 * (used + added) as f64 / (used + free).max(1) as f64;
            projected.push((percent, node.id, free.saturating_sub(added), reserve));
        }
    }
    projected.sort_by(|a, b| b.0.total_cmp(&a.0));
    let limit = f64::from(disk_percent) * SCALE_IN_SHARE;
    for (percent, id, free, reserve) in projected {
        if percent > limit {
            return Err(format!(
                "the disk of node {id} would be {percent:.0}% full, and disk-percent allows {limit:.0}% after a \
                scale-in"
            ));
        }
        let needed = reserve.critical();
        if free < needed {
            let [free, needed] = [free, needed].map(human_bytes);
            return Err(format!(
                "the disk of node {id} would have {free} free, and needs {needed}"
            ));
        }
    }
    Ok(())
}

/// Each node's share of all replicas. A node holds at most one replica of a group, and a zone as few as possible.
pub fn shares<'a>(nodes: &[&'a Member], replication: usize) -> Vec<(&'a Member, f64)> {
    let mut zones = BTreeMap::<&str, Vec<&Member>>::new();
    for node in nodes {
        zones.entry(&node.zone).or_default().push(node);
    }
    let room = |zone: &[&Member], per_zone: usize| zone.len().min(per_zone);
    let fits = |per_zone: &usize| {
        zones.values().map(|zone| room(zone, *per_zone)).sum::<usize>() >= replication
    };
    let per_zone = (1..replication).find(fits).unwrap_or(replication);
    let copy = 1.0 / replication as f64;
    let weight = |node: &&Member| f64::from(node.weight);
    let claims = zones
        .values()
        .map(|zone| (zone.iter().map(weight).sum(), copy * room(zone, per_zone) as f64));
    let mut shares = Vec::new();
    for (zone, share) in zones.values().zip(divide(1.0, claims)) {
        let parts = divide(share, zone.iter().map(|node| (weight(node), copy)));
        shares.extend(zone.iter().copied().zip(parts));
    }
    shares
}

/// Divides `whole` among claims of the form (weight, limit). The excess over a limit goes to the other claims.
fn divide(mut whole: f64, claims: impl Iterator<Item = (f64, f64)>) -> Vec<f64> {
    let mut claims: Vec<(usize, (f64, f64))> = claims.enumerate().collect();
    claims.sort_by(|(_, a), (_, b)| (a.1 / a.0).total_cmp(&(b.1 / b.0)));
    let mut weights: f64 = claims.iter().map(|(_, (weight, _))| weight).sum();
    let mut parts = vec![0.0; claims.len()];
    for (index, (weight, limit)) in claims {
        parts[index] = limit.min(whole * weight / weights);
        whole -= parts[index];
        weights -= weight;
    }
    parts
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1;
    use annulus_types::DiskReserve;

    use super::*;

    const GIB: u64 = 1 << 30;

    /// One node for each letter, which is its zone. Each has 30 GiB of data on a disk of 1,000 GiB.
    fn view(zones: &str) -> View {
        let member = |(id, zone): (u32, char)| Member {
            id,
            zone: zone.to_string(),
            weight: 100,
            shards: 12,
            disk: Some(disk(30, 970)),
            ..Member::default()
        };
        let nodes = (1..).zip(zones.chars()).map(member).collect();
        View { nodes, replication: 3, ..View::default() }
    }

    fn disk(used_gib: u64, free_gib: u64) -> Disk {
        Disk {
            used: used_gib * GIB,
            free: free_gib * GIB,
            reserve: DiskReserve::DEFAULT.on(1_000 * GIB),
        }
    }

    /// Why the last node cannot leave once node 1 has this much free space, or an empty string.
    fn refusal(mut view: View, free_gib: u64, disk_percent: u32) -> String {
        view.nodes[0].disk = Some(disk(30, free_gib));
        let staying: Vec<&Member> = view.nodes.iter().take(view.nodes.len() - 1).collect();
        check_room(&view, &staying, disk_percent).err().unwrap_or_default()
    }

    #[test]
    fn small_disk_prevents_a_scale_in_although_the_average_is_low() {
        assert_eq!(refusal(view("aaaa"), 50, 70), "");
        let why =
            "the disk of node 1 would be 67% full, and disk-percent allows 56% after a scale-in";
        assert_eq!(refusal(view("aaaa"), 30, 70), why);
    }

    #[test]
    fn node_with_many_small_shards_gains_data_once_sizes_are_stored() {
        let mut view = view("aaaa");
        view.nodes[0].shards = 40;
        view.balance = Some(v1::BalanceStatus { sizes_age_ms: Some(1), ..Default::default() });
        assert!(refusal(view, 30, 70).contains("node 1 would be 67% full"));
    }

    #[test]
    fn data_stays_in_its_zone_if_each_zone_has_a_copy() {
        assert!(refusal(view("abcbca"), 50, 70).contains("node 1 would be 75% full"));
        assert_eq!(refusal(view("abcabc"), 10, 70), "", "node 1 gets nothing");
        assert_eq!(refusal(view("abcdbcda"), 50, 70), "", "four zones share the data");
    }

    #[test]
    fn shares_follow_the_weights_up_to_one_copy() {
        let mut view = view("aaaaa");
        (view.nodes[0].weight, view.nodes[1].weight) = (900, 200);
        let shares = shares(&Vec::from_iter(&view.nodes), 3);
        let percent: Vec<_> = shares.iter().map(|it| (it.1 * 100.0).round() as u32).collect();
        assert_eq!(percent, [33, 27, 13, 13, 13]);
    }

    #[test]
    fn node_with_a_low_weight_needs_room_for_a_whole_shard() {
        let mut view = view("aaaaa");
        (view.nodes[0].weight, view.nodes[0].shards) = (1, 0);
        view.nodes[0].disk =
            Some(Disk { used: 0, free: 2 * GIB, reserve: DiskReserve::DEFAULT.on(2 * GIB) });
        let why = check_room(&view, &Vec::from_iter(&view.nodes[..4]), 70).unwrap_err();
        assert!(why.contains("node 1 would be 125% full"), "{why}");
    }

    #[test]
    fn scale_in_must_not_cause_a_finding() {
        let mut view = view("aaaa");
        let shared =
            Disk { used: 3 << 27, free: 2 * GIB, reserve: DiskReserve::DEFAULT.on(100 * GIB) };
        view.nodes.iter_mut().for_each(|node| node.disk = Some(shared));
        let why = check_room(&view, &Vec::from_iter(&view.nodes[..3]), 70).unwrap_err();
        assert!(why.contains("free, and needs 2.0 GiB"), "{why}");
    }

    #[test]
    fn disk_with_a_finding_or_without_a_measurement_prevents_a_scale_in() {
        let (mut slow, mut silent) = (view("aaaa"), view("aaaa"));
        slow.nodes[3].blocking_finding = Some("slow-disk");
        assert_eq!(refusal(slow, 970, 70), "node 4 has the finding slow-disk");
        silent.nodes[3].disk = None;
        assert_eq!(refusal(silent, 970, 70), "the disk of node 4 is not measured");
    }
}
