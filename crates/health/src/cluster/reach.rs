//! Tells a node that is down from one that the asked node merely cannot reach.
//!
//! One node collects the reply over its own links, so a missing report proves little. The links of the nodes that did
//! report show which of the others are running. A node that is cut off has no such witnesses, and cannot tell its own
//! fault from the failure of all others.

use annulus_proto::v1;

use super::Cluster;

impl Cluster<'_> {
    fn links_to(&self, node: u32) -> impl Iterator<Item = &v1::PeerLink> {
        let links = self.reply.nodes.iter().flat_map(|status| &status.peers);
        links.filter(move |link| link.node == node)
    }

    /// Whether either node reports its link to the other as down.
    pub(crate) fn is_link_down(&self, one: u32, other: u32) -> bool {
        [(one, other), (other, one)].into_iter().any(|(from, to)| {
            let mut links = self.nodes.get(&from).into_iter().flat_map(|status| &status.peers);
            links.any(|link| link.node == to && link.round_trip_us.is_none())
        })
    }

    /// Whether the node responded, or a peer heard it within the last few seconds. It may have stopped since.
    pub(crate) fn was_heard(&self, node: u32) -> bool {
        self.nodes.contains_key(&node) || self.links_to(node).any(|link| link.is_heard)
    }

    /// Whether a peer has a working link to the node, or still hears it although their link broke seconds ago.
    pub(crate) fn is_heard(&self, node: u32) -> bool {
        self.links_to(node)
            .any(|link| link.is_heard && (link.round_trip_us.is_some() || link.is_broken))
    }

    /// Whether the node is running, but its report is missing.
    pub(crate) fn is_out_of_reach(&self, node: u32) -> bool {
        !self.nodes.contains_key(&node) && self.is_heard(node)
    }

    /// Whether the group's replicas follow a leader that is running, but whose report is missing.
    pub(crate) fn has_unseen_leader(&self, group: u64) -> bool {
        let latest =
            self.replicas_of(group).map(|(_, replica)| (replica.term, replica.leader)).max();
        latest.and_then(|(_, leader)| leader).is_some_and(|node| self.is_out_of_reach(node))
    }

    /// The nodes that have reported, or that another node hears.
    pub(crate) fn running_nodes(&self) -> impl Iterator<Item = u32> {
        let ids = self.table.nodes.iter().map(|info| info.id);
        ids.filter(|id| self.nodes.contains_key(id) || self.is_heard(*id))
    }

    /// Whether the reports come from at most half of the nodes, without the manager. The others may be serving.
    pub(crate) fn may_be_cut_off(&self) -> bool {
        !self.has_manager_leader() && 2 * self.nodes.len() <= self.table.nodes.len()
    }

    /// Whether nodes that seem down may be hearing each other, or serving, on the other side of a partition.
    #[must_use]
    pub fn may_be_partitioned(&self) -> bool {
        let mut missing: Vec<u32> = self.table.nodes.iter().map(|info| info.id).collect();
        missing.retain(|id| !self.nodes.contains_key(id));
        self.may_be_cut_off() || missing.len() > 1 && missing.iter().any(|id| !self.is_heard(*id))
    }
}
