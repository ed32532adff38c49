//! The size and load that the manager measures for a shard, group or node.

use annulus_health::load_units;
use annulus_proto::v1;
use annulus_proto::v1::explain_request::About;
use annulus_text::table::pairs;
use annulus_text::units::human_bytes;
use annulus_types::RoutingTable;
use serde::Serialize;

use crate::commands::change::balance_mode;

#[derive(Debug, Default, Serialize)]
pub struct MeasuredView {
    bytes: u64,
    requests_per_second: u64,
    /// In load units, which the manager balances.
    load_per_second: u64,
    /// A node's share by weight and zone. For shards, this is the amount of as many average shards.
    share_bytes: u64,
    share_requests_per_second: u64,
    share_load_per_second: u64,
    balance: &'static str,
    /// The age of the figures that the planner uses. `None` while all shards count alike.
    sizes_age_ms: Option<u64>,
    loads_age_ms: Option<u64>,
}

impl MeasuredView {
    /// Returns `None` if the subject is not measured. A shard or group needs the routing table.
    pub fn new(
        about: About,
        balance: &v1::BalanceStatus,
        table: Option<&RoutingTable>,
    ) -> Option<Self> {
        let mut view = Self {
            balance: balance_mode(balance.mode()),
            sizes_age_ms: balance.sizes_age_ms,
            loads_age_ms: balance.loads_age_ms,
            ..Self::default()
        };
        if let About::Node(id) = about {
            let node = balance.nodes.iter().find(|node| node.node == id)?;
            view.bytes = node.bytes;
            view.share_bytes = node.share_bytes;
            view.requests_per_second = node.requests_per_second;
            view.share_requests_per_second = node.share_requests_per_second;
            // A manager of an older release counts only requests.
            view.load_per_second = node.load_per_second.unwrap_or(node.requests_per_second);
            view.share_load_per_second =
                node.share_load_per_second.unwrap_or(node.share_requests_per_second);
            return Some(view);
        }
        let mut shards: Vec<_> = table?.shards.iter().collect();
        shards.sort_by_key(|shard| shard.id);
        let mut count = 0;
        for (index, shard) in shards.iter().enumerate() {
            if about == About::Shard(shard.id.0) || about == About::Group(shard.group.0) {
                view.bytes += balance.shard_bytes.get(index)?;
                view.requests_per_second += balance.shard_requests_per_second.get(index)?;
                view.load_per_second += load_units(balance).get(index)?;
                count += 1;
            }
        }
        if count == 0 {
            return None;
        }
        let share = |amounts: &[u64]| amounts.iter().sum::<u64>() * count / shards.len() as u64;
        view.share_bytes = share(&balance.shard_bytes);
        view.share_requests_per_second = share(&balance.shard_requests_per_second);
        view.share_load_per_second = share(load_units(balance));
        Some(view)
    }

    pub fn text(&self) -> String {
        let size = format!(
            "{} (an even share is {})",
            human_bytes(self.bytes),
            human_bytes(self.share_bytes)
        );
        let load = format!(
            "{} requests/s (an even share is {})",
            self.requests_per_second, self.share_requests_per_second
        );
        let units = format!(
            "{} load units/s (an even share is {})",
            self.load_per_second, self.share_load_per_second
        );
        let basis = |name: &str, age_ms: Option<u64>| match age_ms {
            None => "shard counts".to_owned(),
            Some(ms) => {
                let age = humantime::format_duration(std::time::Duration::from_secs(ms / 1_000));
                format!("the {name} of {age} ago")
            }
        };
        let balance = format!(
            "{}; replicas now follow {}, and leaders follow {}",
            self.balance,
            basis("sizes", self.sizes_age_ms),
            basis("loads", self.loads_age_ms)
        );
        pairs(&[("size", size), ("load", load), ("units", units), ("balance", balance)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::table;

    #[test]
    fn subject_is_compared_with_its_share() {
        let node = v1::NodeBalance {
            node: 2,
            bytes: 7,
            share_bytes: 5,
            requests_per_second: 9,
            ..Default::default()
        };
        let balance = v1::BalanceStatus {
            mode: v1::BalanceMode::Load.into(),
            nodes: vec![node],
            shard_bytes: vec![1 << 20, 3 << 20],
            shard_requests_per_second: vec![100, 900],
            shard_load_per_second: vec![100, 5_400],
            loads_age_ms: Some(90_500),
            ..Default::default()
        };
        let view = |about| MeasuredView::new(about, &balance, Some(&table()));
        let expected = "\
size     3.0 MiB (an even share is 2.0 MiB)
load     900 requests/s (an even share is 500)
units    5400 load units/s (an even share is 2750)
balance  load; replicas now follow shard counts, and leaders follow the loads of 1m 30s ago
";
        assert_eq!(view(About::Shard(1)).unwrap().text(), expected);
        assert_eq!(view(About::Group(11)).unwrap().text(), expected);
        let node = view(About::Node(2)).unwrap();
        assert_eq!((node.bytes, node.share_bytes), (7, 5));
        assert_eq!(node.load_per_second, 9, "an older manager counts only requests");
        assert!(view(About::Group(0)).is_none(), "the manager has no shards");
        let unmeasured = v1::BalanceStatus::default();
        assert!(MeasuredView::new(About::Shard(1), &unmeasured, Some(&table())).is_none());
    }
}
