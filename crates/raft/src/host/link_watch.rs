//! Hands leaderships to better connected voters while this node has a broken link.
//!
//! Forwarded calls, transactions, backups and the manager's heartbeats all have a leader at one end, so they work again
//! once neither end of the link leads anything. The manager cannot arrange that, because it may be unable to reach the
//! leader. A handover is an ordinary transfer (R1 c and e), so a wrong report cannot affect safety.
//!
//! The same task renews all that this node reports in its pings, including its speed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_engine::Engine;
use annulus_peers::Links;
use annulus_proto::v1;
use annulus_runtime::{Env, OnEnd};
use annulus_types::{GroupId, NodeId};
use annulus_wal::Wal;
use tokio::time::Instant;

use crate::group::Group;
use crate::host::leadership::MAX_SUCCESSOR_LAG;
use crate::metrics::syncs::SyncMeter;
use crate::registry::Registry;

const INTERVAL: Duration = Duration::from_millis(250);
/// A new leader waits this long, so that it learns whether its predecessor is unfit to lead.
const MIN_TENURE: Duration = Duration::from_secs(1);
/// The interval between attempts for one group. A second attempt still comes within 15 s of the fault.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct LinkWatch {
    pub(super) env: Env,
    pub(super) links: Arc<Links>,
    pub(super) registry: Arc<Registry>,
    pub(super) syncs: Arc<SyncMeter>,
    pub(super) wal: Wal,
    pub(super) engine: Arc<dyn Engine>,
    /// Whether the node is giving up its leaderships in order to stop.
    pub(super) is_leaving: AtomicBool,
    pub(super) handovers: AtomicU64,
}

impl LinkWatch {
    /// The task awaits no replica, so a blocked one cannot delay this node's report.
    pub(super) fn spawn(self: &Arc<Self>) {
        let (weak, clock) = (Arc::downgrade(self), self.env.clock.clone());
        self.env.tasks.spawn_until_stop("link watch", async move {
            let mut interval = clock.interval(INTERVAL);
            let (mut logged, mut next_attempts) = (Vec::new(), BTreeMap::new());
            let mut sampled_s = 0;
            loop {
                interval.tick().await;
                let Some(watch) = weak.upgrade() else { return };
                let groups = watch.registry.groups();
                let now_s = clock.monotonic_us() / 1_000_000;
                if now_s != sampled_s {
                    sampled_s = now_s;
                    watch.sample_speed(&groups);
                }
                let broken = watch.update_report(&groups);
                if broken != logged {
                    let peers: Vec<u32> = broken.iter().map(|node| node.0).collect();
                    tracing::warn!(
                        broken_links = peers.len(),
                        ?peers,
                        "the number of broken links changed"
                    );
                    logged = broken;
                }
                if !watch.links.options().ignores_broken_links {
                    watch.hand_over_all(groups, &mut next_attempts);
                }
            }
        });
    }

    /// A node that catches up after its start is busy rather than slow, so the comparison with its peers begins later.
    fn sample_speed(&self, groups: &[Arc<Group>]) {
        let lookups = self.engine.sample_lookups();
        let is_caught_up =
            !groups.is_empty() && groups.iter().all(|group| group.replica.progress.is_caught_up());
        let is_leader = groups.iter().any(|group| group.is_leader());
        let learners = only_learners(groups);
        let speeds = &mut self.links.connectivity().speeds;
        // A node that is joining is nearly idle, and cannot take over any leadership from a busy one.
        speeds.leave_out(learners);
        speeds.record_lookups(lookups.mean_us, lookups.pending_s);
        if is_caught_up || is_leader || !speeds.recent().is_empty() {
            speeds.end_second(self.env.clock.boot());
        } else {
            speeds.skip_second(self.env.clock.boot());
        }
    }

    /// Returns the peers to which the link is broken.
    fn update_report(&self, groups: &[Arc<Group>]) -> Vec<NodeId> {
        // The leader of an idle group cannot tell that a stored replica is not open.
        let mut unfit: BTreeSet<u64> =
            self.wal.streams().iter().map(|stream| stream.group.0).collect();
        let is_hung = self.syncs.is_hung() || self.links.has_hung_reads();
        if !self.is_leaving.load(Ordering::Relaxed) && !is_hung {
            for group in groups.iter().filter(|group| group.check_trusted().is_ok()) {
                unfit.remove(&group.id().0);
            }
        }
        let mut connectivity = self.links.connectivity();
        connectivity.update(self.env.clock.boot(), unfit.into_iter().collect());
        connectivity.broken()
    }

    fn hand_over_all(
        self: &Arc<Self>,
        groups: Vec<Arc<Group>>,
        next_attempts: &mut BTreeMap<GroupId, Instant>,
    ) {
        let (now, better) = (Instant::now(), self.links.connectivity().better_peers());
        next_attempts.retain(|_, at| *at > now);
        for group in groups {
            if !group.is_leader() {
                let at = next_attempts.entry(group.id()).or_insert(now);
                *at = (now + MIN_TENURE).max(*at);
            }
            if better.is_empty()
                || next_attempts.contains_key(&group.id())
                || group.require_lease().is_err()
            {
                continue;
            }
            if let Some(target) = self.successor(&group, &better) {
                next_attempts.insert(group.id(), now + RETRY_INTERVAL);
                let handover = Arc::clone(self).hand_over(group, target);
                self.env.tasks.spawn("leadership transfer", OnEnd::Ignore, handover);
            }
        }
    }

    /// Picks the best connected voter that can win an election and take over at once.
    fn successor(
        &self,
        group: &Group,
        better: &BTreeMap<NodeId, v1::LinkReport>,
    ) -> Option<NodeId> {
        let (applied, nodes) = (group.applied_index(), group.replica.members.all());
        let mut candidates = Vec::new();
        for member in group.membership().members.into_iter().filter(|member| member.voter) {
            let Some(report) = better.get(&member.node) else { continue };
            let reaches =
                |node: &NodeId| *node == member.node || report.answering.contains(&node.0);
            let votes = |voter| u64::from(nodes.get(&voter).is_some_and(reaches));
            let can_win = group.replica.lease.quorum(votes) == Some(1);
            let is_fit = self.links.is_up(member.node)
                && !self.links.is_short_of_disk(member.node)
                && !self.links.is_unfit(member.node, group.id());
            let lag = applied.saturating_sub(member.matched);
            if can_win && is_fit && lag <= MAX_SUCCESSOR_LAG {
                // Random ties spread the groups over the candidates.
                let rank = self.links.connectivity().rank(member.node);
                let is_slow = self.links.connectivity().speeds.seems_slow(member.node);
                candidates.push((rank, is_slow, lag, self.env.random.u64(), member.node));
            }
        }
        candidates.into_iter().min().map(|(.., node)| node)
    }

    async fn hand_over(self: Arc<Self>, group: Arc<Group>, to: NodeId) {
        let limit = self.links.options().timing.lease + self.links.round_trip() * 4;
        match group.transfer(to, limit).await {
            Ok(()) => {
                self.handovers.fetch_add(1, Ordering::Relaxed);
                tracing::info!(group = %group.id(), %to, "handed leadership to a node with fewer broken links");
            }
            Err(error) => {
                tracing::info!(group = %group.id(), %to, %error, "leadership transfer failed")
            }
        }
    }
}

/// The nodes that have a learner in one of `groups`, and a voter in none.
fn only_learners(groups: &[Arc<Group>]) -> BTreeSet<NodeId> {
    let (mut learners, mut voters) = (BTreeSet::new(), BTreeSet::new());
    for member in groups.iter().flat_map(|group| group.membership().members) {
        if member.voter {
            voters.insert(member.node);
        } else {
            learners.insert(member.node);
        }
    }
    &learners - &voters
}
