//! Compares the bytes sent for replica moves with the bytes needed, using the nodes' counters.
//!
//! As a cross-check that does not rely on the new replicas, it also estimates the need from each group's live keys and
//! values before a step, counted once per replica that the step added. The estimate ignores other rows of the state,
//! and replicas that were added and removed within a step. If it is far below the reported need, the replicas are
//! overcounting.
//!
//! Counters are lost when a process exits, so a node must be read before it leaves ([`Traffic::read`]). Runs with
//! kills do not check traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use annulus_client::StatusReply;
use anyhow::{Context as _, Result};

use crate::cluster::Cluster;
use crate::metrics;

/// Limit on the bytes that replica moves send, as a percentage of the bytes that the new replicas need.
const MAX_SENT_PERCENT: u64 = 125;

/// Byte counters, summed over nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Bytes {
    state_sent: u64,
    log_sent: u64,
    state_needed: u64,
    log_needed: u64,
}

impl Bytes {
    fn sent(self) -> u64 {
        self.state_sent + self.log_sent
    }

    fn needed(self) -> u64 {
        self.state_needed + self.log_needed
    }

    /// Returns whether some bytes were needed, and the bytes sent are within the limit.
    pub(super) fn are_in_bounds(self) -> bool {
        self.needed() > 0 && self.sent() * 100 <= self.needed() * MAX_SENT_PERCENT
    }
}

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { state_sent, log_sent, state_needed, log_needed } = *self;
        let ratio = self.sent() as f64 / self.needed().max(1) as f64;
        write!(
            f,
            "{} bytes sent ({state_sent} of state, {log_sent} of log), {} needed ({state_needed} + \
             {log_needed}): {ratio:.3} times",
            self.sent(),
            self.needed()
        )
    }
}

/// The sizes and members of all groups at one point in time.
#[derive(Clone, Debug, Default)]
struct GroupSizes {
    /// Size of each group's live keys and values.
    bytes: BTreeMap<u64, u64>,
    replicas: BTreeMap<u64, BTreeSet<u64>>,
}

impl GroupSizes {
    fn of(status: &StatusReply) -> Self {
        let mut sizes = Self::default();
        let mut shards: BTreeMap<(u64, u64), u64> = BTreeMap::new();
        for shard in status.nodes.iter().flat_map(|node| &node.shards) {
            let bytes = shards.entry((shard.group, shard.shard)).or_default();
            *bytes = shard.bytes.max(*bytes);
        }
        for ((group, _), bytes) in shards {
            *sizes.bytes.entry(group).or_default() += bytes;
        }
        for group in status.table.iter().flat_map(|table| &table.groups) {
            let replicas = group.members.iter().map(|member| member.replica).collect();
            sizes.replicas.insert(group.id, replicas);
        }
        sizes
    }

    /// Estimates the bytes copied between `self` and `after`: a group's live bytes, once for each of its new replicas.
    fn copied_by(&self, after: &Self) -> u64 {
        let copied = after.replicas.iter().map(|(group, replicas)| {
            let before = self.replicas.get(group);
            let new = replicas.iter().filter(|id| !before.is_some_and(|it| it.contains(*id)));
            new.count() as u64 * self.bytes.get(group).copied().unwrap_or(0)
        });
        copied.sum()
    }
}

/// Tracks the bytes sent for replica moves while nodes join and leave.
#[derive(Default)]
pub(super) struct Traffic {
    /// Each node's metrics at the start of the run.
    first: BTreeMap<u16, String>,
    /// Each node's latest metrics, including those of nodes that have left.
    latest: BTreeMap<u16, String>,
    /// Group sizes and members before the current join or drain.
    sizes: GroupSizes,
    live_bytes: u64,
}

impl Traffic {
    /// Starts tracking from the current counter values of `nodes`.
    pub(super) async fn begin(cluster: &Cluster, nodes: &[u16]) -> Result<Self> {
        let mut traffic = Self::default();
        traffic.finish_step(cluster, nodes).await?;
        Ok(Self { first: traffic.latest.clone(), ..traffic })
    }

    /// Call this after each join or drain, once all replica moves have finished.
    pub(super) async fn finish_step(&mut self, cluster: &Cluster, nodes: &[u16]) -> Result<()> {
        self.read(cluster, nodes).await?;
        let after = GroupSizes::of(&cluster.client().await?.status(false).await?);
        self.live_bytes += self.sizes.copied_by(&after);
        self.sizes = after;
        Ok(())
    }

    /// Describes the estimate of the bytes needed.
    pub(super) fn live(&self) -> String {
        format!("{} bytes of live keys and values in the groups of new replicas", self.live_bytes)
    }

    pub(super) async fn read(&mut self, cluster: &Cluster, nodes: &[u16]) -> Result<()> {
        for &node in nodes {
            let page = metrics::fetch(&cluster.http(node)).await;
            let page = page.with_context(|| format!("cannot read metrics of node {node}"))?;
            self.latest.insert(node, page);
        }
        Ok(())
    }

    pub(super) fn since_start(&self) -> Bytes {
        let names = ["state_sent", "log_sent", "state_needed", "log_needed"];
        let [state_sent, log_sent, state_needed, log_needed] = names.map(|name| {
            let of =
                |page: &String| metrics::sum(page, &format!("annulus_move_{name}_bytes_total"));
            let latest: u64 = self.latest.values().map(of).sum();
            latest.saturating_sub(self.first.values().map(of).sum())
        });
        Bytes { state_sent, log_sent, state_needed, log_needed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the state from tuples of group id, live bytes and replica ids.
    fn sizes<const N: usize>(groups: [(u64, u64, [u64; 3]); N]) -> GroupSizes {
        let mut sizes = GroupSizes::default();
        for (group, bytes, replicas) in groups {
            sizes.bytes.insert(group, bytes);
            sizes.replicas.insert(group, BTreeSet::from(replicas));
        }
        sizes
    }

    #[test]
    fn copy_estimate_adds_the_earlier_group_size_for_each_new_replica() {
        let before = sizes([(1, 100, [11, 12, 13]), (2, 1_000, [21, 22, 23])]);
        let after = sizes([(1, 150, [12, 13, 14]), (2, 1_000, [21, 22, 23])]);
        assert_eq!(before.copied_by(&after), 100);
        assert_eq!(after.copied_by(&after), 0);
        let both = sizes([(1, 150, [12, 15, 16]), (2, 1_000, [21, 22, 24])]);
        assert_eq!(after.copied_by(&both), 2 * 150 + 1_000);
    }

    #[test]
    fn shard_reported_by_several_members_counts_once() {
        let mut status = StatusReply::default();
        for bytes in [[40, 7], [50, 7]] {
            status.nodes.push(Default::default());
            let node = status.nodes.last_mut().unwrap();
            for (shard, bytes) in [3, 4].into_iter().zip(bytes) {
                node.shards.push(Default::default());
                let held = node.shards.last_mut().unwrap();
                (held.shard, held.group, held.bytes) = (shard, 1, bytes);
            }
        }
        assert_eq!(GroupSizes::of(&status).bytes, BTreeMap::from([(1, 57)]));
    }

    #[test]
    fn bytes_sent_may_exceed_the_bytes_needed_by_at_most_a_quarter() {
        let needed = Bytes { state_needed: 900, log_needed: 100, ..Bytes::default() };
        let at_limit = Bytes { state_sent: 1_200, log_sent: 50, ..needed };
        assert!(at_limit.are_in_bounds());
        assert!(!Bytes { log_sent: 51, ..at_limit }.are_in_bounds());
        assert!(!Bytes::default().are_in_bounds(), "empty counters should not pass");

        assert!(
            at_limit.to_string().ends_with("1000 needed (900 + 100): 1.250 times"),
            "{at_limit}"
        );
    }
}
