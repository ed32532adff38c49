//! The cluster's state at one moment, as one observer sees it.

use std::time::Duration;

use annulus_proto::v1;
use annulus_types::DiskReserve;

use crate::shortage::Purpose;
use crate::text::name_nodes;

/// The space that a node of 0.1.3 keeps free with the default settings, unless that is over a quarter of its disk.
const DEFAULT_RESERVE_BYTES: u64 = 928 << 20;

#[derive(Clone, Debug, Default)]
pub struct Sample {
    pub status: v1::StatusReply,
    pub diagnostics: v1::DiagnosticsReply,
    /// How long a node took to answer a request that uses none of its links.
    pub request_us: u64,
    /// When the observer sent its requests and when it had all replies, on its monotonic clock.
    pub began_us: u64,
    pub ended_us: u64,
}

/// The space on a node's data disk.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// The size of the node's own data and log.
    pub used: u64,
    pub free: u64,
    /// The node's reserve on this disk, or the default one if the node reports none.
    pub reserve: DiskReserve,
}

impl Sample {
    /// The time that has certainly passed between the reports in `earlier` and those in this sample.
    pub(crate) fn since(&self, earlier: &Self) -> Duration {
        Duration::from_micros(self.began_us.saturating_sub(earlier.ended_us))
    }

    /// Whether a node has little space, but does not say whether it has reached its reserve.
    pub fn may_hide_full_disk(status: &v1::StatusReply) -> bool {
        let is_low = |it: &v1::NodeStatus| it.disk_free_bytes < DEFAULT_RESERVE_BYTES;
        status.nodes.iter().any(|node| node.is_disk_full.is_none() && is_low(node))
    }

    /// Marks the disks of such nodes as full if they are below the default reserve.
    pub fn estimate_full_disks(&mut self) {
        for node in self.status.nodes.iter_mut().filter(|node| node.is_disk_full.is_none()) {
            let measured = self.diagnostics.nodes.iter().find(|it| it.info == node.info);
            let reserve =
                measured.map_or(0, |it| DEFAULT_RESERVE_BYTES.min(it.disk_total_bytes / 4));
            node.is_disk_full = (node.disk_free_bytes < reserve).then_some(true);
        }
    }

    /// Copies the links of older releases, which report them only in their diagnostics, into their status.
    pub fn fill_in_links(&mut self) {
        for node in self.status.nodes.iter_mut().filter(|node| node.peers.is_empty()) {
            let measured = self.diagnostics.nodes.iter().find(|other| other.info == node.info);
            node.peers = measured.map(|measured| measured.peers.clone()).unwrap_or_default();
            for link in &mut node.peers {
                link.is_heard |= link.round_trip_us.is_some();
            }
        }
    }

    /// Whether this side of a partition knows more than `other`: it has the manager, or else more nodes.
    #[must_use]
    pub fn outranks(&self, other: &Self) -> bool {
        let rank = |sample: &Self| (sample.status.overview.is_some(), sample.status.nodes.len());
        rank(self) > rank(other)
    }

    /// Combines the samples from two sides of a partition. The better informed side supplies the routing table.
    pub fn merge(&mut self, mut other: Self) {
        if other.outranks(self) {
            std::mem::swap(self, &mut other);
        }
        let id_of = |info: &Option<v1::NodeInfo>| info.as_ref().map_or(0, |info| info.id);
        // The other side may not know that one of its nodes was removed.
        let mut missing: Vec<u32> = self.members().map(|info| info.id).collect();
        missing.retain(|id| self.all_reported().all(|(reported, _)| reported != *id));
        other.status.nodes.retain(|node| missing.contains(&id_of(&node.info)));
        missing.retain(|id| self.measured(*id).is_none());
        other.diagnostics.nodes.retain(|node| missing.contains(&id_of(&node.info)));
        self.diagnostics.silent.retain(|id| other.measured(*id).is_none());
        self.status.nodes.extend(other.status.nodes);
        self.diagnostics.nodes.extend(other.diagnostics.nodes);
        self.began_us = self.began_us.min(other.began_us);
        self.ended_us = self.ended_us.max(other.ended_us);
    }

    /// Says which nodes besides `node` may have a full disk that the estimate misses, if any.
    pub fn unchecked_disks(&self, node: u32) -> Option<String> {
        let older = self.all_reported().filter(|(id, it)| *id != node && it.is_disk_full.is_none());
        let older: Vec<u32> = older.map(|(id, _)| id).collect();
        let nodes = (!older.is_empty()).then(|| name_nodes(&older))?;
        Some(format!(
            "disk reserve of {nodes} (older release; see the metric annulus_disk_reserve_bytes)"
        ))
    }

    /// The diagnostics of each node that sent them, with its id.
    pub fn all_measured(&self) -> impl Iterator<Item = (u32, &v1::NodeDiagnostics)> {
        self.diagnostics.nodes.iter().filter_map(|node| Some((node.info.as_ref()?.id, node)))
    }

    pub fn measured(&self, id: u32) -> Option<&v1::NodeDiagnostics> {
        self.all_measured().find(|(other, _)| *other == id).map(|(_, node)| node)
    }

    /// The status of each node that responded, with its id.
    pub fn all_reported(&self) -> impl Iterator<Item = (u32, &v1::NodeStatus)> {
        self.status.nodes.iter().filter_map(|node| Some((node.info.as_ref()?.id, node)))
    }

    /// The nodes in the routing table.
    pub fn members(&self) -> impl Iterator<Item = &v1::NodeInfo> {
        self.status.table.iter().flat_map(|table| &table.nodes)
    }

    /// The data groups in the routing table.
    pub fn groups(&self) -> impl Iterator<Item = &v1::GroupRoute> {
        self.status.table.iter().flat_map(|table| &table.groups)
    }

    /// The number of voters in the largest data group.
    pub(crate) fn replication(&self) -> usize {
        let voters =
            |group: &v1::GroupRoute| group.members.iter().filter(|member| !member.learner).count();
        self.groups().map(voters).max().unwrap_or(0)
    }

    /// The moves that wait for disk space. The report of a deposed leader of the manager is ignored.
    pub fn shortages(&self) -> &[v1::SpaceShortage] {
        let may_lead = |id: u32| self.status.manager_leader.is_none_or(|leader| leader == id);
        let report =
            self.all_reported().find(|(id, node)| may_lead(*id) && !node.shortages.is_empty());
        report.map_or(&[], |(_, node)| &node.shortages)
    }

    /// Whether a repair waits for disk space.
    pub fn has_waiting_repair(&self) -> bool {
        self.shortages().iter().any(|shortage| Purpose::of(shortage) == Purpose::Repair)
    }

    /// A node's zone, or an empty string if it has none.
    pub fn zone(&self, id: u32) -> &str {
        self.members().find(|info| info.id == id).map_or("", |info| &info.zone)
    }

    /// `None` if the node did not respond or cannot measure its disk.
    pub fn space(&self, id: u32) -> Option<Space> {
        let (_, node) = self.all_reported().find(|(other, _)| *other == id)?;
        let copies = self.measured(id).into_iter().flat_map(|node| &node.damaged_copies);
        let used = node.engine_bytes + node.wal_bytes + copies.map(|copy| copy.bytes).sum::<u64>();
        let free = node.disk_free_bytes;
        let total = self.measured(id).map_or(0, |node| node.disk_total_bytes);
        let reserve_bytes = self.measured(id).map_or(0, |node| node.disk_reserve_bytes);
        let reserve = DiskReserve::reported(reserve_bytes).on(total.max(used + free));
        (free > 0 || total > 0).then_some(Space { used, free, reserve })
    }
}

/// The replication factor and the leader zones that the manager's leader reports, or else another of its replicas.
#[must_use]
pub fn placement_of(status: &v1::StatusReply) -> Option<&v1::PlacementSettings> {
    let reports =
        status.nodes.iter().filter_map(|it| Some((it.info.as_ref()?.id, it.placement.as_ref()?)));
    reports.max_by_key(|(id, _)| Some(*id) == status.manager_leader).map(|(_, settings)| settings)
}

/// `part` as a percentage of `whole`, or 0 if `whole` is 0.
pub fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100).checked_div(whole).unwrap_or(0)
}
