//! Spreads the groups of a home that is down or slow over their other voters.
//!
//! An election can give all of them to one node, which then limits the linearizable reads of the whole cluster. Such a
//! group is passed on only if its new leader ends up less busy than the old one was, so leadership cannot circle.

use std::collections::BTreeMap;

use annulus_proto::v1;

use super::view::View;
use crate::policy::observed::ReplicaObservation;
use crate::stored::command::balance::{loads, weight};
use crate::stored::state::{StateExt, is_up};

/// A transfer pauses its group, so it must gain more than this fraction of the group's amount.
const MARGIN_DIVISOR: u64 = 4;

/// The shards that each node leads now, in the units of the stored loads if there are any.
pub(super) struct Led<'a> {
    state: &'a v1::ManagerState,
    by_node: BTreeMap<u32, u64>,
    /// The amount of the group that is to be passed on.
    passed: u64,
}

impl Led<'_> {
    /// The node's amount for its weight, in millionths.
    fn usage(&self, node: u32, added: u64) -> u64 {
        let weight = self.state.node(node).map_or(0, |node| node.planned_weight);
        (self.by_node.get(&node).unwrap_or(&0) + added) * 1_000_000 / u64::from(weight.max(1))
    }

    /// How busy the node would be with the group.
    pub(super) fn with_group(&self, node: u32) -> u64 {
        self.usage(node, self.passed)
    }
}

impl View<'_> {
    pub(super) fn led(&self, group: u64) -> Led<'_> {
        let mut led = Led { state: self.state, by_node: BTreeMap::new(), passed: 0 };
        for shard in &self.state.shards {
            let amount = weight(loads(self.state), shard);
            if let Some(leader) = self.leaders.get(&shard.group) {
                *led.by_node.entry(leader.node).or_default() += amount;
            }
            if shard.group == group {
                led.passed += amount;
            }
        }
        led
    }

    /// The voters that would relieve the leader of a group whose home cannot lead, least busy first.
    pub(super) fn stand_ins(
        &self,
        leader: &ReplicaObservation,
        record: &v1::GroupRecord,
    ) -> Vec<u32> {
        let is_away = !self.state.node(record.home).is_some_and(is_up)
            || self.observations.is_slow(record.home);
        // The manager's own group has no shards.
        if !is_away || record.id == 0 || record.pinned == leader.node {
            return Vec::new();
        }
        let led = self.led(record.id);
        let mut voters = self.faster_voters(leader, record);
        let with_margin = led.passed + led.passed / MARGIN_DIVISOR;
        voters.retain(|node| led.usage(*node, with_margin) < led.usage(leader.node, 0));
        voters
    }
}
