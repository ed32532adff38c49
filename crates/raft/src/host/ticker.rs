//! Periodic housekeeping for all replicas of a node.
//!
//! - *Early elections* (R1 a). openraft detects a dead leader only after `timing.lease` plus up to another election
//!   timeout. If the leader has resigned (H3) or its node is suspected (broken link or three missed pings), a replica
//!   campaigns earlier: `timing.lease` after the last accepted leader frame, plus 50 ms per lower-id rival. It retries
//!   every 50 ms until it accepts a leader's frame. After saving any vote it pauses for 300 ms, so that candidates do
//!   not keep outbidding each other's terms. Both delays grow on slow links. openraft's current leader is not
//!   consulted, because openraft keeps naming a dead one. A busy node holds these pre-votes back (`replica::patience`).
//! - *First elections*. After a split, the child's replica on the leader's node campaigns in the same way, at once.
//! - *Links*. Failure detection needs frequent pings, so links to the nodes that share a group never become idle.
//! - *Backoff*. openraft waits up to a second before it retries an unreachable follower. When a link comes up, leaders
//!   retry immediately.
//! - *Unfit leaders*. A replica that is corrupt, or whose disk is full or hung, hands its leadership over.
//! - *Fatal errors*. A replica is halted when openraft stops. This is polled, because openraft updates its metrics
//!   after every message.
//! - *Catching up* (E6). A replica may serve `any` reads once it has applied up to a leader's read index. It requests
//!   one every 100 ms until then.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::Links;
use annulus_runtime::{Env, OnEnd};
use annulus_types::NodeId;

use crate::group::Group;
use crate::host::disk_limits::DiskLimits;
use crate::host::leadership::Leadership;
use crate::metrics::syncs::SyncMeter;
use crate::registry::Registry;

/// The interval between checks of every group, and between campaign attempts.
const TICK: Duration = Duration::from_millis(50);
/// Campaigns are staggered by this much, so that the first candidate usually wins uncontested.
const CAMPAIGN_STAGGER: Duration = Duration::from_millis(50);
/// After saving a vote, a replica waits this long before it campaigns.
const VOTE_PAUSE: Duration = Duration::from_millis(300);

/// Checks every open replica once per tick.
pub(super) struct Ticker {
    pub(super) env: Env,
    pub(super) syncs: Arc<SyncMeter>,
    pub(super) links: Arc<Links>,
    pub(super) registry: Arc<Registry>,
    pub(super) disk_limits: Arc<DiskLimits>,
    pub(super) leadership: Arc<Leadership>,
}

impl Ticker {
    pub(super) fn spawn(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        let clock = self.env.clock.clone();
        self.env.tasks.spawn_until_stop("ticker", async move {
            let mut interval = clock.interval(TICK);
            let mut turn = 0u64;
            let mut linked = BTreeSet::new();
            loop {
                interval.tick().await;
                let Some(ticker) = weak.upgrade() else { return };
                turn += 1;
                ticker.syncs.observe_batch(ticker.disk_limits.wal.current_batch());
                let up = ticker.links.up();
                for node in up.difference(&linked) {
                    ticker.reset_backoff(*node).await;
                }
                linked = up;
                for group in ticker.registry.groups() {
                    ticker.check(&group, turn).await;
                }
            }
        });
    }

    async fn check(&self, group: &Arc<Group>, turn: u64) {
        group.halt_on_fatal_error();
        self.disk_limits.update(group);
        for node in group.replica.members.all().values() {
            // This counts as a use of the link.
            drop(self.links.find(*node));
        }
        let view = group.replica.lease.view();
        let is_unfit = turn.is_multiple_of(20)
            && (group.replica.health.distrusted().is_some()
                || group.replica.disk_limits.rejects_entries()
                || self.is_only_own_disk_hung(group)
                || self.are_only_own_reads_hung(group));
        if is_unfit && group.is_leader() && !view.revoked {
            tracing::debug!(
                group = %group.id(),
                is_corrupt = group.replica.health.distrusted().is_some(),
                is_disk_full = group.replica.disk_limits.rejects_entries(),
                is_disk_hung = self.syncs.is_hung(),
                has_hung_reads = self.links.has_hung_reads(),
                "this replica is unfit to lead"
            );
            let (leadership, group) = (Arc::clone(&self.leadership), Arc::clone(group));
            let limit = self.links.options().timing.lease;
            self.env.tasks.spawn("leadership transfer", OnEnd::Ignore, async move {
                leadership.transfer(&group, limit).await;
            });
        }
        if let Some(reason) = self.reason_to_campaign(group) {
            tracing::debug!(group = %group.id(), reason, "campaigning before the election timeout");
            // If the Raft core has stopped, the next tick detects it.
            let _ = group.raft.trigger().elect(true).await;
        }
        if turn.is_multiple_of(2) && !group.replica.progress.is_caught_up() {
            self.ask_read_index(group);
        }
    }

    /// Whether this node's disk hangs while the other voters commit without it. If their disks hang too, a transfer
    /// would only stop the reads.
    fn is_only_own_disk_hung(&self, group: &Group) -> bool {
        let synced_index = group.replica.appends.synced_index();
        self.syncs.is_hung()
            && group.log.state().committed.is_some_and(|id| id.index > synced_index)
    }

    /// Whether a lookup hangs on this node, while the voter that would take over is fit to lead.
    fn are_only_own_reads_hung(&self, group: &Group) -> bool {
        let is_fit = |node| !self.links.is_unfit(node, group.id());
        self.links.has_hung_reads() && self.leadership.successor(group).is_some_and(is_fit)
    }

    /// Resets openraft's backoff for the replicas on a node that is reachable again.
    async fn reset_backoff(&self, node: NodeId) {
        for group in self.registry.groups() {
            if group.replica.lease.view().leading.is_none() {
                continue;
            }
            let there: Vec<u64> = group
                .replica
                .members
                .all()
                .iter()
                .filter(|(_, at)| **at == node)
                .map(|(id, _)| id.0)
                .collect();
            // If the Raft core has stopped, the next tick detects it.
            let _ = group.raft.trigger().reset_backoff(there).await;
        }
    }

    fn reason_to_campaign(&self, group: &Group) -> Option<&'static str> {
        let replica = &group.replica;
        let now = self.env.clock.boot();
        if replica.promises.is_quarantined() || replica.lease.view().leading.is_some() {
            return None;
        }
        let election = self.links.round_trip() * 2;
        let voting = replica
            .promises
            .vote_saved_at()
            .is_some_and(|at| now.since(at) < VOTE_PAUSE.max(election));
        let Some(last_contact) = replica.promises.last_contact() else {
            // Once the replica has led, it has applied an entry of a real term.
            let is_first = replica.campaigns_first && replica.progress.applied().id.term == 0;
            return (is_first && !voting).then_some("the group is new");
        };
        let members = replica.members.all();
        let leader = members.get(&last_contact.vote.leader)?;
        let has_resigned =
            replica.promises.has_resigned(last_contact) && replica.lease.honors_resignation();
        if !has_resigned && !self.links.is_suspected(*leader, now) {
            return None;
        }
        let rivals = members.keys().filter(|id| **id != last_contact.vote.leader);
        let rank = rivals.take_while(|id| **id != replica.me).count();
        let campaign_delay = self.links.options().timing.lease
            + CAMPAIGN_STAGGER.max(election) * u32::try_from(rank).unwrap_or(u32::MAX);
        let reason = if has_resigned {
            "the leader has resigned"
        } else {
            "the link to the leader's node is broken, or its pings are missing"
        };
        (now.since(last_contact.at) >= campaign_delay && !voting).then_some(reason)
    }

    fn ask_read_index(&self, group: &Arc<Group>) {
        let group = Arc::clone(group);
        let limit = self.links.options().timing.lease;
        self.env.tasks.spawn("read index", OnEnd::Ignore, async move {
            if let Ok(Some(index)) = tokio::time::timeout(limit, group.fetch_read_index()).await {
                group.replica.progress.set_caught_up_at(index);
            }
        });
    }
}
