//! The rules about uneven sizes and loads.
//!
//! The manager measures the shards and explains each imbalance, and these rules report that as advice. A manager of an
//! older release has no measurements.

use annulus_proto::v1;

use crate::finding::Advice;

/// A lower load says nothing about hot shards, because a single lock or poll would dominate it.
const MIN_REQUESTS_PER_SECOND: u64 = 100;
/// The share of all requests that the leaders' load must reach. It is below half, because a forwarded request counts on
/// two nodes.
const MIN_LEADER_SHARE: f64 = 0.45;
/// A set of shards dominates the load if it has this share of it.
const DOMINANT_PERCENT: u64 = 75;

/// The load units per second that only the shards' leaders can serve.
#[derive(Debug)]
pub struct ShardLoads {
    /// Highest first, and never empty.
    rates: Vec<u64>,
}

impl ShardLoads {
    /// Returns `None` unless these loads explain the nodes' work. They do not if they are low or not measured, or if
    /// most of `all_requests_per_second` are other requests, such as follower reads.
    #[must_use]
    pub fn of(balance: &v1::BalanceStatus, all_requests_per_second: Option<f64>) -> Option<Self> {
        let total: u64 = balance.shard_requests_per_second.iter().sum();
        let is_minority =
            all_requests_per_second.is_some_and(|all| all * MIN_LEADER_SHARE > total as f64);
        let mut rates = load_units(balance).to_vec();
        if rates.iter().sum::<u64>() < MIN_REQUESTS_PER_SECOND || is_minority {
            return None;
        }
        rates.sort_unstable_by(|first, second| second.cmp(first));
        Some(Self { rates })
    }

    #[must_use]
    pub fn total(&self) -> u64 {
        self.rates.iter().sum()
    }

    #[must_use]
    pub fn highest(&self) -> u64 {
        self.rates[0]
    }

    /// Whether a shard has more than 1.5 times the mean load.
    #[must_use]
    pub fn is_skewed(&self) -> bool {
        2 * self.highest() * self.rates.len() as u64 > 3 * self.total()
    }

    /// Whether so few shards dominate the load that each can have its own leader among this many nodes.
    #[must_use]
    pub fn has_enough_leaders(&self, nodes: usize) -> bool {
        // More than half of the shards could also dominate an even load.
        let hot_shards = nodes.min(self.rates.len() / 2);
        let hot_load: u64 = self.rates[..hot_shards].iter().sum();
        hot_load * 100 >= self.total() * DOMINANT_PERCENT
    }
}

/// Each shard's load units per second. A manager of an older release counts only requests.
#[must_use]
pub fn load_units(balance: &v1::BalanceStatus) -> &[u64] {
    if balance.shard_load_per_second.is_empty() {
        &balance.shard_requests_per_second
    } else {
        &balance.shard_load_per_second
    }
}

pub fn advise(balance: &v1::BalanceStatus) -> Vec<Advice> {
    let advice = |imbalance: &v1::Imbalance| {
        let kind = match imbalance.kind() {
            v1::BalanceMode::Size => "size-imbalance",
            v1::BalanceMode::Load => "load-imbalance",
            v1::BalanceMode::Shards => return None,
        };
        Some(Advice {
            kind,
            node: Some(imbalance.node),
            reasons: imbalance.reasons.clone(),
            action: imbalance.remedy.clone(),
        })
    };
    balance.imbalances.iter().filter_map(advice).collect()
}

pub fn skipped(growth: &v1::GrowthStatus) -> Option<String> {
    let reason = match &growth.balance {
        None => "the manager runs an older release",
        Some(balance) if balance.shard_bytes.is_empty() => {
            "a shard is not measured, because its leader is missing, is new or runs an older release"
        }
        Some(_) => return None,
    };
    Some(format!("balance of sizes and loads ({reason})"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{evidence, summary};
    use crate::{Evidence, Verdict, diagnose};

    fn with_balance(evidence: Evidence, balance: Option<v1::BalanceStatus>) -> Evidence {
        Evidence { growth: Some(v1::GrowthStatus { balance, ..Default::default() }), ..evidence }
    }

    #[test]
    fn imbalances_are_advice_in_the_words_of_the_manager() {
        let imbalance = |kind: v1::BalanceMode, node| v1::Imbalance {
            kind: kind.into(),
            node,
            is_pending: false,
            reasons: vec!["Shard 3 cannot be divided.".to_owned()],
            remedy: "Use more tags.".to_owned(),
        };
        let imbalances =
            vec![imbalance(v1::BalanceMode::Size, 1), imbalance(v1::BalanceMode::Load, 2)];
        let balance = v1::BalanceStatus { imbalances, ..Default::default() };
        let evidence = with_balance(evidence(4, |_| {}), Some(balance));
        assert_eq!(summary(&evidence), "size-imbalance 1, load-imbalance 2");
        let report = diagnose(&evidence).unwrap();
        assert_eq!((report.verdict, report.findings.len()), (Verdict::Healthy, 0));
        assert_eq!(report.advice[1].reasons, ["Shard 3 cannot be divided."]);
        assert_eq!(report.advice[1].action, "Use more tags.");
    }

    #[test]
    fn check_is_skipped_without_measurements() {
        let skipped = |balance| {
            diagnose(&with_balance(evidence(3, |_| {}), balance)).unwrap().skipped.concat()
        };
        assert!(skipped(None).contains("sizes and loads (the manager runs an older release)"));
        assert!(skipped(Some(v1::BalanceStatus::default())).contains("a shard is not measured"));
        let measured = v1::BalanceStatus { shard_bytes: vec![0; 3], ..Default::default() };
        assert!(!skipped(Some(measured)).contains("sizes and loads"));
    }

    #[test]
    fn large_reads_make_a_shard_hot() {
        let mut balance =
            v1::BalanceStatus { shard_requests_per_second: vec![100; 4], ..Default::default() };
        assert!(!ShardLoads::of(&balance, None).unwrap().is_skewed());
        balance.shard_load_per_second = vec![100, 600, 100, 100];
        assert!(ShardLoads::of(&balance, None).unwrap().is_skewed());
    }

    #[test]
    fn busy_nodes_call_for_another_only_if_it_can_take_over_their_load() {
        let adds_node = |hot_shards: usize, requests_per_ms: u64| {
            let busy = evidence(3, |sample| {
                for node in &mut sample.diagnostics.nodes {
                    node.cpu_us = node.uptime_ms * 1_800;
                    let requests = node.uptime_ms * requests_per_ms;
                    node.reads = Some(v1::RequestTotals { requests, ..Default::default() });
                }
            });
            let mut shard_requests_per_second = vec![1; 16];
            shard_requests_per_second[..hot_shards].fill(3_000);
            let balance = v1::BalanceStatus { shard_requests_per_second, ..Default::default() };
            summary(&with_balance(busy, Some(balance))).contains("add-node")
        };
        assert!(!adds_node(1, 1), "one hot shard");
        assert!(!adds_node(3, 3), "one hot shard per node");
        assert!(adds_node(6, 6), "two hot shards per node");
        assert!(adds_node(16, 16), "even load");
        assert!(adds_node(1, 10), "follower reads");
    }
}
