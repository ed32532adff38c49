//! Keeps leaders in their preferred zone, in a cluster with the setting `leader_zones`.
//!
//! [`leader_zones`](crate::policy::leader_zones) names each group's preferred leader, and `leadership` sends the
//! transfers.
//!
//! Invariants:
//! - A preferred leader that cannot take over yet only delays the transfer. Leadership goes to a worse zone instead
//!   only to leave a slow node, a full disk or a replica that is being removed.
//! - A planned change of home transfers nothing.
//! - A leader that is replaced hands over to its replacement, if the other voters are in worse zones.

use annulus_proto::v1;
use annulus_ring::LeaderZones;

use super::view::View;
use crate::policy::observed::ReplicaObservation;
use crate::stored::state::{StateExt, id_of, is_up, members_on};

impl View<'_> {
    /// The setting, unless it is off or the group is the manager's own.
    fn zones_of(&self, group: u64) -> Option<&LeaderZones<'_>> {
        self.zones.as_ref().filter(|_| group != 0)
    }

    /// How good a node's zone is for the leader of the group. Lower is better, and all are equal without the setting.
    pub(super) fn rank(&self, group: u64, node: u32) -> usize {
        self.zones_of(group).map_or(0, |zones| zones.rank(node))
    }

    /// Whether the zones decide who leads, so that a move must not transfer leadership to `to`. An operator's transfer
    /// has pinned its target.
    pub(super) fn zones_overrule(&self, record: &v1::GroupRecord, to: u32) -> bool {
        self.zones_of(record.id).is_some() && record.pinned != to
    }

    /// The voters that should take over from `leader` now, best first. `preferred` is the group's preferred leader.
    pub(super) fn zone_targets(
        &self,
        leader: &ReplicaObservation,
        record: &v1::GroupRecord,
        preferred: u32,
    ) -> Vec<u32> {
        if preferred == leader.node {
            return Vec::new();
        }
        if preferred == record.pinned {
            return Vec::from_iter(self.can_lead(leader, record, preferred).then_some(preferred));
        }
        let rank = |node: u32| self.rank(record.id, node);
        let mut voters = self.faster_voters(leader, record);
        voters.sort_by_key(|node| (rank(*node), *node != preferred));
        if self.observations.is_slow(leader.node) {
            return voters;
        }
        if rank(preferred) < rank(leader.node) {
            voters.retain(|node| rank(*node) == rank(preferred));
            return voters;
        }
        let waits = if rank(preferred) == rank(leader.node) {
            // Each running move may change how the groups are spread over the zone.
            preferred != record.home && self.state.running().next().is_some()
        } else {
            self.is_replaced_in_zone(record, leader.node)
        };
        voters.retain(|node| *node == preferred && !waits);
        voters
    }

    /// Whether the node is draining, and another node in a zone as good can take its place in the group.
    fn is_replaced_in_zone(&self, record: &v1::GroupRecord, node: u32) -> bool {
        let is_spare = |other: &v1::NodeRecord| {
            other.info.as_ref().is_some_and(|info| info.storage)
                && self.is_usable(id_of(other))
                && self.rank(record.id, id_of(other)) <= self.rank(record.id, node)
                && members_on(record, id_of(other)).next().is_none()
        };
        self.state.node(node).is_some_and(|it| it.draining) && self.state.nodes.iter().any(is_spare)
    }

    fn is_usable(&self, node: u32) -> bool {
        self.state.node(node).is_some_and(|it| is_up(it) && !it.draining)
            && !self.observations.is_slow(node)
            && !self.observations.has_full_disk(node)
    }

    /// Whether the new replica of a move is in a better zone than every other voter that could succeed `leader`.
    pub(super) fn new_replica_is_to_lead(
        &self,
        step: &v1::Move,
        leader: &ReplicaObservation,
    ) -> bool {
        let (Some(zones), Some(to)) = (self.zones_of(step.group), step.to) else { return false };
        let can_succeed = |node: u32| node != leader.node && self.is_usable(node);
        let mut others = leader.report.seats.iter().filter(|it| it.voter && can_succeed(it.node));
        can_succeed(to.node) && others.all(|it| zones.rank(to.node) < zones.rank(it.node))
    }
}
