//! Chooses the replica for the first attempt of a read that any replica may serve. Pure.
//!
//! The candidates are narrowed in steps, and a step that would leave none is skipped:
//!
//! 1. replicas whose circuit breaker admits a request, unless that would exclude more than half of them;
//! 2. with [`ReplicaPolicy::Latency`], replicas that have not stalled reads lately (`stalls`), and are not much slower
//!    than the fastest;
//! 3. replicas in the client's zone.
//!
//! The policy then picks one. A replica that is excluded for its latency or zone gets an occasional read, so that a
//! change is noticed.

use std::collections::BTreeMap;

use annulus_types::{NodeId, NodeInfo};

use super::stalls::{ReadKind, Stalls};

/// A circuit breaker opens after this many consecutive failures.
const MAX_FAILURES: u32 = 5;
/// How long an open breaker admits nothing. It then admits one request at a time, until one succeeds.
const OPEN_US: u64 = 1_000_000;
/// A replica is slow if its latency exceeds twice the best one by more than this.
const LATENCY_SLACK_US: u64 = 1_000;
/// At most one in this many reads measures a replica that is slow or in another zone.
const PROBE_ONE_IN: u64 = 32;
/// The minimum interval between such reads to one replica.
const PROBE_INTERVAL_US: u64 = 100_000;

/// How a client spreads reads that any replica may serve.
/// See [`Builder::replica_policy`](crate::Builder::replica_policy).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicaPolicy {
    /// Avoids replicas that have stalled reads lately, or take more than twice as long as the fastest, plus 1 ms. Picks
    /// the least busy other one.
    #[default]
    Latency,
    /// Uses the replicas in turn.
    RoundRobin,
    /// Picks the replica with the fewest unanswered reads from this client.
    LeastOutstanding,
    /// Picks at random, in proportion to the nodes' weights.
    Weighted,
    /// Keeps to one replica of each shard while it is healthy. Different clients choose different replicas.
    Sticky,
    /// Picks at random.
    Random,
}

/// How a read ended, as far as that concerns the node's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadOutcome {
    Served,
    /// The node did not reply, or reported that it is overloaded, behind or broken.
    Failed,
    /// The read was cancelled, or rejected for a reason that concerns only that read.
    Inconclusive,
}

#[derive(Clone, Copy, Debug, Default)]
struct Load {
    outstanding: u32,
    /// A moving average of the response time.
    latency_us: Option<u64>,
    last_sent_us: u64,
    /// Consecutive failures, and the time of the last one.
    failures: u32,
    failed_us: u64,
}

impl Load {
    /// Whether the circuit breaker is closed, or is half open and has no trial request in flight.
    fn admits(&self, now_us: u64) -> bool {
        self.failures < MAX_FAILURES || now_us >= self.failed_us + OPEN_US && self.outstanding == 0
    }
}

/// A client's policy, and its measurements of each node.
#[derive(Debug, Default)]
pub(crate) struct Balancer {
    policy: ReplicaPolicy,
    zone: Option<String>,
    /// Differs between clients, so that their random and sticky choices do too.
    seed: u64,
    loads: BTreeMap<NodeId, Load>,
    pub(crate) stalls: Stalls,
}

impl Balancer {
    pub(crate) fn new(policy: ReplicaPolicy, zone: Option<String>, seed: u64) -> Self {
        Self { policy, zone, seed, ..Self::default() }
    }

    /// Picks one of `replicas`. `turn` increases with every call.
    pub(crate) fn pick(
        &self,
        mut replicas: Vec<&NodeInfo>,
        kind: ReadKind,
        turn: usize,
        now_us: u64,
    ) -> Option<NodeId> {
        let load = |node: &NodeInfo| self.loads.get(&node.id).copied().unwrap_or_default();
        let roll = mix(self.seed.wrapping_add(turn as u64));
        if replicas.iter().filter(|node| !load(node).admits(now_us)).count() * 2 <= replicas.len() {
            replicas.retain(|node| load(node).admits(now_us));
        }
        let is_measuring = self.policy == ReplicaPolicy::Latency;
        if is_measuring {
            let ids = replicas.iter().map(|node| node.id);
            let is_slow = |node: &NodeId| self.stalls.is_slow(*node, kind, ids.clone(), now_us);
            let slow: Vec<NodeId> = ids.clone().filter(is_slow).collect();
            debug_assert!(slow.len() * 2 <= replicas.len(), "most replicas are slow: {slow:?}");
            replicas.retain(|node| !slow.contains(&node.id));
        }
        let admitted =
            (is_measuring && roll.is_multiple_of(PROBE_ONE_IN)).then(|| replicas.clone());
        if is_measuring
            && let Some(best_us) = replicas.iter().filter_map(|it| load(it).latency_us).min()
        {
            let limit_us = best_us * 2 + LATENCY_SLACK_US;
            replicas.retain(|node| load(node).latency_us.is_none_or(|us| us <= limit_us));
        }
        if let Some(zone) = &self.zone
            && replicas.iter().any(|node| node.zone == *zone)
        {
            replicas.retain(|node| node.zone == *zone);
        }
        let needs_probe = |node: &&NodeInfo| {
            let Load { outstanding, last_sent_us, .. } = load(node);
            !replicas.contains(node)
                && outstanding == 0
                && now_us >= last_sent_us + PROBE_INTERVAL_US
        };
        let probed = admitted.into_iter().flatten().filter(needs_probe);
        if let Some(node) = probed.min_by_key(|node| load(node).last_sent_us) {
            return Some(node.id);
        }
        let count = replicas.len();
        let mut in_turn = replicas.iter().cycle().skip(turn.checked_rem(count)?).take(count);
        let picked = match self.policy {
            ReplicaPolicy::RoundRobin => in_turn.next(),
            ReplicaPolicy::Latency | ReplicaPolicy::LeastOutstanding => {
                in_turn.min_by_key(|node| load(node).outstanding)
            }
            ReplicaPolicy::Random => replicas.get(roll as usize % count),
            // Rendezvous hashing: the choice changes only if the chosen replica is excluded.
            ReplicaPolicy::Sticky => {
                in_turn.max_by_key(|node| mix(self.seed ^ u64::from(node.id.0)))
            }
            ReplicaPolicy::Weighted => {
                let weight = |node: &NodeInfo| u64::from(node.weight.max(1));
                let point = roll % replicas.iter().map(|node| weight(node)).sum::<u64>();
                let mut end = 0;
                replicas.iter().find(|node| {
                    end += weight(node);
                    point < end
                })
            }
        };
        picked.map(|node| node.id)
    }

    /// Records that a read was sent. [`Self::finish`] must follow.
    pub(crate) fn start(&mut self, node: NodeId, now_us: u64) {
        let load = self.loads.entry(node).or_default();
        load.outstanding += 1;
        load.last_sent_us = now_us;
    }

    pub(crate) fn finish(&mut self, node: NodeId, outcome: ReadOutcome, sent_us: u64, now_us: u64) {
        let load = self.loads.entry(node).or_default();
        load.outstanding -= 1;
        match outcome {
            ReadOutcome::Served => load.failures = 0,
            ReadOutcome::Failed => {
                (load.failures, load.failed_us) = (load.failures.saturating_add(1), now_us)
            }
            ReadOutcome::Inconclusive => {}
        }
        let took_us = now_us.saturating_sub(sent_us);
        let is_served = outcome == ReadOutcome::Served;
        load.latency_us = match load.latency_us {
            None => is_served.then_some(took_us),
            Some(old_us) if took_us > old_us => Some(old_us + (took_us - old_us) / 4),
            // The average falls faster than it rises, because a slow replica is measured rarely.
            Some(old_us) if is_served => Some(took_us + (old_us - took_us) / 8),
            // A quick failure does not make a node fast.
            unchanged => unchanged,
        };
    }
}

/// Turns a counter into a well-distributed number (the finalizer of SplitMix64).
fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::ReplicaPolicy::*;
    use super::*;

    const FAST: [u64; 3] = [200; 3];

    /// One caller that reads from three nodes with the weights 3:2:1 in the zones z1 to z3.
    struct Caller {
        balancer: Balancer,
        nodes: Vec<NodeInfo>,
        turn: usize,
        now_us: u64,
    }

    impl Caller {
        fn new(policy: ReplicaPolicy, zone: Option<&str>) -> Self {
            let node = |id: u32| NodeInfo {
                id: NodeId(id),
                zone: format!("z{id}"),
                weight: (4 - id) * 100,
                ..NodeInfo::default()
            };
            let balancer = Balancer::new(policy, zone.map(str::to_owned), 7);
            Self { balancer, nodes: (1..=3).map(node).collect(), turn: 0, now_us: 0 }
        }

        fn pick(&mut self) -> NodeId {
            self.turn += 1;
            self.balancer
                .pick(self.nodes.iter().collect(), ReadKind::Lookup, self.turn, self.now_us)
                .unwrap()
        }

        /// Reads for two seconds, and returns each node's share in percent.
        fn shares(&mut self, latencies_us: [u64; 3]) -> [usize; 3] {
            let (mut counts, end_us) = ([0; 3], self.now_us + 2_000_000);
            while self.now_us < end_us {
                let (node, sent_us) = (self.pick(), self.now_us);
                self.balancer.start(node, sent_us);
                self.now_us += latencies_us[node.0 as usize - 1];
                self.balancer.finish(node, ReadOutcome::Served, sent_us, self.now_us);
                counts[node.0 as usize - 1] += 1;
            }
            counts.map(|count| count * 100 / counts.iter().sum::<usize>())
        }

        fn fail(&mut self, node: u32, times: u32) {
            for _ in 0..times {
                self.balancer.start(NodeId(node), self.now_us);
                self.balancer.finish(NodeId(node), ReadOutcome::Failed, self.now_us, self.now_us);
            }
        }

        fn uses(&mut self, node: u32) -> bool {
            (0..3).any(|_| self.pick() == NodeId(node))
        }
    }

    #[test]
    fn each_policy_has_its_distribution() {
        let even = [33; 3];
        for (policy, expected) in [
            (Latency, even),
            (RoundRobin, even),
            (LeastOutstanding, even),
            (Random, even),
            (Weighted, [50, 33, 16]),
        ] {
            let shares = Caller::new(policy, None).shares(FAST);
            let is_close = shares.iter().zip(expected).all(|(share, it)| share.abs_diff(it) <= 2);
            assert!(is_close, "{policy:?}: {shares:?}");
        }
        assert!(Caller::new(Sticky, None).shares(FAST).contains(&100));
    }

    #[test]
    fn a_slow_replica_loses_its_share_and_regains_it() {
        let mut caller = Caller::new(Latency, None);
        caller.shares(FAST);
        assert_eq!(caller.shares([200, 50_000, 200])[1], 0);
        assert!(caller.shares(FAST)[1] >= 25);
    }

    #[test]
    fn the_own_zone_is_preferred_unless_it_is_slow() {
        for policy in [Latency, RoundRobin, LeastOutstanding, Weighted, Sticky, Random] {
            assert!(Caller::new(policy, Some("z3")).shares(FAST)[2] >= 96, "{policy:?}");
        }
        let mut caller = Caller::new(Latency, Some("z3"));
        caller.shares(FAST);
        assert_eq!(caller.shares([200, 200, 50_000])[2], 0);
        assert_eq!(Caller::new(RoundRobin, Some("elsewhere")).shares(FAST), [33; 3]);
    }

    #[test]
    fn a_busy_replica_is_passed_over() {
        let mut caller = Caller::new(LeastOutstanding, None);
        caller.balancer.start(NodeId(2), 0);
        assert!(!caller.uses(2));
    }

    #[test]
    fn a_breaker_opens_admits_one_trial_and_closes() {
        let mut caller = Caller::new(RoundRobin, None);
        caller.fail(1, MAX_FAILURES - 1);
        assert!(caller.uses(1));
        caller.fail(1, 1);
        assert!(!caller.uses(1), "open");
        caller.now_us += OPEN_US;
        assert!(caller.uses(1), "half open");
        caller.fail(1, 1);
        assert!(!caller.uses(1), "the trial failed");
        caller.now_us += OPEN_US;
        caller.balancer.start(NodeId(1), caller.now_us);
        assert!(!caller.uses(1), "a trial is in flight");
        caller.balancer.finish(NodeId(1), ReadOutcome::Served, caller.now_us, caller.now_us);
        assert_eq!(caller.shares(FAST), [33; 3]);
    }

    #[test]
    fn breakers_never_exclude_most_replicas() {
        let mut caller = Caller::new(RoundRobin, None);
        caller.fail(1, MAX_FAILURES);
        caller.fail(2, MAX_FAILURES);
        assert!(caller.uses(1) && caller.uses(2));
    }
}
