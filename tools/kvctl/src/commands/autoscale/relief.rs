//! Decides whether new nodes would take over the load that asks for them.
//!
//! The policy's targets apply to the average node, but a shard has only one leader. If the load needs N nodes, an Nth
//! of it is one node's *capacity*. New nodes bring relief if the manager predicts that the load above the nodes'
//! capacities falls by a quarter of one capacity. This limit does not depend on the size of the cluster, and a hot
//! shard that only changes its node gains nothing.
//!
//! Invariants:
//! - A load without hot shards needs no prediction, and always gets its nodes.
//! - While the shards are not measured, the previous verdict stands. Without one, an upgraded cluster waits.
//!
//! If the prediction fails, the number of hot shards decides.

use annulus_health::ShardLoads;
use annulus_proto::v1;

use super::policy::Policy;
use super::scaler::{Load, nodes_for_traffic};
use super::view::View;

/// The limit of `Admin.WhatIf`.
const MAX_ADDED_NODES: u32 = 250;
/// The relief that justifies new nodes, as a share of one node's capacity.
const MIN_RELIEF_SHARE: f64 = 0.25;
const REMEDY: &str = "Find the hot keys with `kvctl hot`. Spread them over more tags, read them from followers, or use \
    larger nodes.";

#[derive(Debug, Default)]
pub enum Relief {
    /// No node is needed, or the shards have not been measured since one is.
    #[default]
    Unknown,
    Expected,
    /// New nodes would not help. The text has the reason and the remedy.
    Futile(String),
}

impl Relief {
    /// Updates the verdict, and returns the reason not to add nodes for CPU use or requests, if there is one. `predict`
    /// asks the manager about a number of added nodes.
    pub async fn objection<F: Future<Output = Option<v1::WhatIfReply>>>(
        &mut self,
        policy: &Policy,
        view: &View,
        load: &Load,
        predict: impl FnOnce(u32) -> F,
    ) -> Option<String> {
        let nodes = view.count();
        let needed = nodes_for_traffic(policy, load);
        if needed <= nodes || view.is_moving {
            *self = Self::Unknown;
            return None;
        }
        let balance = view.balance.as_ref()?;
        let is_hot = |loads: &ShardLoads| {
            let capacity = loads.total() as f64 / f64::from(needed);
            loads.is_skewed() && loads.highest() as f64 > capacity * MIN_RELIEF_SHARE
        };
        if let Some(loads) = ShardLoads::of(balance, load.requests_per_second).filter(is_hot) {
            // The prediction covers all steps, because the first may reach neither the hot groups nor the leader zone.
            let goal = if nodes < policy.max_nodes { needed.min(policy.max_nodes) } else { needed };
            let prediction = predict((goal - nodes).min(MAX_ADDED_NODES)).await;
            *self = Self::judge(balance, &loads, prediction.as_ref(), nodes, needed);
        } else if !balance.shard_requests_per_second.is_empty() {
            *self = Self::Expected;
        } else if !view.can_measure_shards {
            *self = Self::Unknown;
        }
        match self {
            Self::Futile(reason) => Some(reason.clone()),
            Self::Unknown if view.can_measure_shards => {
                Some("no node is added for the load until every shard is measured".to_owned())
            }
            Self::Unknown | Self::Expected => None,
        }
    }

    fn judge(
        balance: &v1::BalanceStatus,
        loads: &ShardLoads,
        prediction: Option<&v1::WhatIfReply>,
        nodes: u32,
        needed: u32,
    ) -> Self {
        let imbalance =
            balance.imbalances.iter().find(|imbalance| imbalance.kind() == v1::BalanceMode::Load);
        let is_pending = imbalance.is_some_and(|imbalance| imbalance.is_pending);
        let helps = match prediction.and_then(|reply| relief_share(reply, needed, is_pending)) {
            Some(share) => share >= MIN_RELIEF_SHARE,
            None => !loads.has_enough_leaders(nodes as usize),
        };
        if helps {
            return Self::Expected;
        }
        if let Some(imbalance) = imbalance {
            let reasons = imbalance.reasons.join(" ");
            return Self::Futile(format!(
                "new nodes would not take over the load. {reasons} {}",
                imbalance.remedy
            ));
        }
        Self::Futile(format!(
            "new nodes would not take over the load, because it is on too few shards or too light for leaders to \
                follow it: the busiest shard has {} of {} load units/s. {REMEDY}",
            loads.highest(),
            loads.total(),
        ))
    }
}

/// The predicted fall of the overload, in capacities of one node. `None` if the prediction has no loads.
fn relief_share(prediction: &v1::WhatIfReply, needed: u32, is_pending: bool) -> Option<f64> {
    let mut before = Vec::new();
    let mut after = Vec::new();
    for node in &prediction.nodes {
        // An older manager counts only requests.
        before.push(
            node.load_per_second_before.or(node.requests_per_second_before).unwrap_or(0) as f64
        );
        after.push(node.load_per_second_after.or(node.requests_per_second_after)? as f64);
    }
    let capacity = before.iter().sum::<f64>() / f64::from(needed);
    if capacity <= 0.0 {
        return None;
    }
    let overload = |loads: &[f64]| loads.iter().map(|load| (load - capacity).max(0.0)).sum::<f64>();
    let mut relief = overload(&before) - overload(&after);
    if is_pending {
        // The prediction includes changes of leader that the manager makes anyway. If it leaves as many nodes idle as
        // it adds, the present nodes are enough.
        after.sort_by(f64::total_cmp);
        relief = relief.min(after.iter().take(prediction.added_nodes.len()).sum());
    }
    Some(relief / capacity)
}

#[cfg(test)]
mod tests;
