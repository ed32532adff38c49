//! Polls leaders to bound the staleness of each replica (R4).
//!
//! A node asks each node that leads any of its groups for the read indexes of those groups, in one message. It does so
//! every 50 ms while one of them serves stale reads, and otherwise with each ping, whose frame the poll then shares.
//!
//! The node notes its local time `p` before sending. A replica that has applied the returned index holds every write
//! acknowledged before `p`, so its state is at most `now - p` old. A leader does not poll; it uses its lease
//! horizon as `p` (`LeaderLease::current_as_of`).
//!
//! # Correctness
//!
//! After the poll arrives, the leader checks at some time `g` that its lease is valid. It then loads its read index:
//! the maximum of its applied index and the highest commit index it has sent. A write acknowledged before `p` was
//! acknowledged before `g`, and no higher term has a leader at `g` (R1). If the write belongs to the leader's term, the
//! leader applied it before acknowledging it. If it belongs to an earlier term, it precedes the leader's first own
//! entry, which a valid lease requires to be applied. Either way the read index covers the write. That index is
//! committed, so all logs agree up to it.
//!
//! The argument does not depend on who leads when the reply arrives. A late reply, or one from an unexpected term or a
//! since deposed leader, is still true for its `p`, so the term in a reply is ignored. No two clocks are compared: the
//! lease uses the leader's clock, and `p` and `now` use the polling node's.
//!
//! Polls also carry checkpoint indexes for log purging (`log_purge`).
//!
//! # Invariants
//!
//! - `p` is read before the poll is sent, and applies only to that poll.
//! - Neither a replica's `p` nor its state ever goes back: a snapshot is installed only if it is newer, and a rebuild
//!   finishes before the replica starts. `p` is never stored, so the age is unknown after a start.
//!
//! # Failure
//!
//! If a poll is lost, or skipped because four are already in flight to that node, `p` stays put and the staleness bound
//! grows.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_peers::frames::Lane;
use annulus_peers::{Link, LinkError, Links, Route, Timing};
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::{Clock, Tasks};
use annulus_types::{GroupId, NodeId, ReplicaId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::registry::Registry;
use crate::replica::ReplicaState;
use crate::weaken::{Weaken, Weakened};

/// The permits for in-flight polls to each node.
type Windows = BTreeMap<NodeId, Arc<Semaphore>>;

/// The maximum number of polls in flight to one node.
const MAX_POLLS_IN_FLIGHT: usize = 4;
/// The maximum number of groups that one poll may ask about; the rest are ignored.
const MAX_POLL_ITEMS: usize = 4096;

/// Sends this node's polls and answers those of its peers.
pub(crate) struct Poller {
    pub(super) clock: Clock,
    pub(super) links: Arc<Links>,
    pub(super) registry: Arc<Registry>,
    pub(super) weaken: Weakened,
}

impl Poller {
    pub(super) fn spawn(self: &Arc<Self>, tasks: &Tasks) {
        let weak = Arc::downgrade(self);
        let Timing { poll, ping, .. } = self.links.options().timing;
        let clock = self.clock.clone();
        tasks.spawn_until_stop("polls", async move {
            let (mut slow, mut fast) = (clock.interval(ping.max(poll)), clock.interval(poll));
            let (mut windows, mut polled_at) = (Windows::default(), None);
            loop {
                let (at, is_slow) = tokio::select! {
                    biased;
                    at = slow.tick() => (at, true),
                    at = fast.tick() => (at, false),
                };
                let Some(poller) = weak.upgrade() else { return };
                // The two timers often fire together.
                if polled_at.replace(at) != Some(at) || is_slow {
                    poller.poll_leaders(&mut windows, is_slow);
                }
            }
        });
    }

    /// Polls for all replicas, or only for those that serve stale reads.
    fn poll_leaders(&self, windows: &mut Windows, is_for_all: bool) {
        let now = self.clock.boot();
        let mut polls: BTreeMap<NodeId, Vec<(Arc<ReplicaState>, ReplicaId)>> = BTreeMap::new();
        for group in self.registry.groups() {
            let replica = &group.replica;
            if (is_for_all || replica.progress.freshness.is_demanded(now))
                && let Some((leader, node)) = replica.presumed_leader()
                && leader != replica.me
            {
                polls.entry(node).or_default().push((Arc::clone(replica), leader));
            }
        }
        for (node, asking) in polls {
            let window = windows
                .entry(node)
                .or_insert_with(|| Arc::new(Semaphore::new(MAX_POLLS_IN_FLIGHT)));
            let Ok(permit) = Arc::clone(window).try_acquire_owned() else { continue };
            let Some(link) = self.links.find(node) else { continue };
            self.send_poll(&link, asking, permit);
        }
    }

    /// Asks one node for the read indexes of these replicas, each paired with its presumed leader.
    fn send_poll(
        &self,
        link: &Link,
        asking: Vec<(Arc<ReplicaState>, ReplicaId)>,
        permit: OwnedSemaphorePermit,
    ) {
        let item = |(replica, leader): &(Arc<ReplicaState>, ReplicaId)| v1::PollItem {
            group: replica.group.0,
            from: replica.me.0,
            to: leader.0,
            checkpoint: replica.checkpoints.counted(),
        };
        let items: Vec<v1::PollItem> = asking.iter().map(item).collect();
        let asking: BTreeMap<(u64, u64), Arc<ReplicaState>> = asking
            .into_iter()
            .map(|(replica, _)| ((replica.group.0, replica.me.0), replica))
            .collect();
        let nodes = Route { group: GroupId(0), from: ReplicaId(0), to: ReplicaId(0) };
        let sent_at = self.clock.boot();
        let on_reply = move |reply: Result<Body, LinkError>| {
            // The poll is no longer in flight, whether it succeeded or failed.
            drop(permit);
            let Ok(Body::Polled(polled)) = reply else { return };
            for item in polled.items {
                if let Some(replica) = asking.get(&(item.group, item.to)) {
                    replica.progress.record_read_index(item.index, sent_at);
                    replica.checkpoints.set_majority(item.checkpoints);
                }
            }
        };
        link.call(nodes, Lane::Control, Body::Poll(v1::Poll { items }), Box::new(on_reply));
    }

    /// Returns read indexes for the polled groups in which this node holds a valid lease.
    pub(crate) fn answer_poll(&self, requester: NodeId, poll: &v1::Poll) -> v1::Polled {
        let items = poll.items.iter().take(MAX_POLL_ITEMS);
        v1::Polled {
            items: items.filter_map(|item| self.answer_poll_item(requester, item)).collect(),
        }
    }

    fn answer_poll_item(&self, requester: NodeId, item: &v1::PollItem) -> Option<v1::PolledItem> {
        let group = self.registry.group(GroupId(item.group))?;
        let replica = &group.replica;
        if replica.me.0 != item.to {
            return None;
        }
        let term = replica.lease.view().leading?.term;
        let index = if self.weaken.is(Weaken::PollWithoutLease) {
            replica.progress.applied().id.index
        } else if replica.lease.is_valid(self.clock.boot()) {
            // A valid lease implies that an entry of this term is applied.
            replica.lease.published().max(replica.progress.applied().id.index)
        } else {
            return None;
        };
        let is_member = replica.members.node_of(ReplicaId(item.from)) == Some(requester);
        is_member.then(|| {
            replica.progress.want_commit(index);
            replica.checkpoints.record_report(ReplicaId(item.from), item.checkpoint);
            let checkpoints = replica.checkpoints.majority();
            v1::PolledItem { group: item.group, to: item.from, index, term, checkpoints }
        })
    }
}
