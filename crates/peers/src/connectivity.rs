//! Tells a broken link from a failed peer, without I/O or clocks.
//!
//! Every ping and pong carries the sender's report of which peers answer it. The link to a peer is *failing* while:
//!
//! - the peer does not answer, although its pings arrive or another peer's report lists it as answering; or
//! - the peer answers, but reports that this node does not answer it.
//!
//! A dead, paused or isolated peer soon leaves all reports, so its links fail only briefly. A link is *broken* once it
//! has failed for 5 s without interruption, and until it has not failed for 30 s. All periods grow with a slower
//! [`Timing`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::BootTime;
use annulus_types::NodeId;

use crate::options::Timing;
use crate::speeds::Speeds;

// These periods are in units of one second at the default timing.
/// How long a ping, a pong and their report remain valid.
const FRESH_FOR: u32 = 2;
/// This must exceed twice [`FRESH_FOR`], which is how long a dead peer can be heard through another one.
const BROKEN_AFTER: u32 = 5;
/// A broken link that has worked for this long is better than one that fails.
const RECOVERING_AFTER: u32 = 8;
const REPAIRED_AFTER: u32 = 30;

#[derive(Debug, Default)]
struct Peer {
    answered_at: Option<BootTime>,
    /// When the last ping or pong arrived.
    heard_at: Option<BootTime>,
    /// The report in that message.
    report: Option<v1::LinkReport>,
    failing_since: Option<BootTime>,
    /// Set while the link is broken, to the time of its last failure.
    broken_at: Option<BootTime>,
}

/// What one node knows about its links to the other nodes of the routing table.
#[derive(Debug)]
pub struct Connectivity {
    own: NodeId,
    unit: Duration,
    peers: BTreeMap<NodeId, Peer>,
    /// The time of the last update. All results refer to it.
    updated_at: BootTime,
    /// The first update after the node's start or after its last pause.
    running_since: Option<BootTime>,
    /// `None` until the node has run for long enough to have heard every peer. It would look too well connected before.
    report: Option<v1::LinkReport>,
    pub speeds: Speeds,
}

impl Connectivity {
    pub(crate) fn new(own: NodeId, timing: Timing) -> Self {
        let unit = Duration::from_secs(1).max(timing.idle_ping()).max(timing.lease);
        let peers = BTreeMap::new();
        Self {
            own,
            unit,
            peers,
            updated_at: BootTime(0),
            running_since: None,
            report: None,
            speeds: Speeds::default(),
        }
    }

    /// Returns the peers, in order.
    pub(crate) fn peers(&self) -> Vec<NodeId> {
        self.peers.keys().copied().collect()
    }

    pub(crate) fn set_peers(&mut self, peers: &BTreeSet<NodeId>) {
        self.peers.retain(|node, _| peers.contains(node));
        for node in peers {
            self.peers.entry(*node).or_default();
        }
    }

    /// Records a ping from an accepted peer (N1).
    pub fn record_ping(&mut self, from: NodeId, report: Option<v1::LinkReport>, now: BootTime) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.heard_at = Some(now);
            peer.report = report;
        }
    }

    pub(crate) fn record_pong(
        &mut self,
        from: NodeId,
        report: Option<v1::LinkReport>,
        now: BootTime,
    ) {
        self.record_ping(from, report, now);
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.answered_at = Some(now);
        }
    }

    /// Assesses every link, and renews this node's report. Call it several times per second.
    pub fn update(&mut self, now: BootTime, unfit_groups: Vec<u64>) {
        // A node that was paused does not know whether its links have worked meanwhile.
        let was_paused = now.since(self.updated_at) > self.unit * FRESH_FOR;
        self.updated_at = now;
        if was_paused {
            self.running_since = None;
        }
        let failing: Vec<bool> = self.peers.keys().map(|node| self.is_failing(*node)).collect();
        for (peer, is_failing) in self.peers.values_mut().zip(failing) {
            if was_paused || !is_failing {
                peer.failing_since = None;
            }
            peer.broken_at.take_if(|at| now.since(*at) >= self.unit * REPAIRED_AFTER);
            if is_failing {
                let since = *peer.failing_since.get_or_insert(now);
                if peer.broken_at.is_some() || now.since(since) >= self.unit * BROKEN_AFTER {
                    peer.broken_at = Some(now);
                }
            }
        }
        if now.since(*self.running_since.get_or_insert(now)) < self.unit * FRESH_FOR {
            self.report = None;
            return;
        }
        let ids = self.peers.keys().map(|node| node.0);
        let (answering, silent) = ids.partition(|id| self.answers(NodeId(*id)));
        let bad_links = self.count(|peer| peer.broken_at.is_some() || peer.failing_since.is_some());
        let is_recent = |at| now.since(at) < self.unit * RECOVERING_AFTER;
        let failing_links = self
            .count(|peer| peer.broken_at.is_some_and(is_recent) || peer.failing_since.is_some());
        self.report =
            Some(v1::LinkReport { answering, silent, bad_links, failing_links, unfit_groups });
    }

    fn is_failing(&self, node: NodeId) -> bool {
        if self.answers(node) {
            self.report_of(node).is_some_and(|report| report.silent.contains(&self.own.0))
        } else {
            self.is_heard(node)
        }
    }

    fn is_fresh(&self, at: Option<BootTime>) -> bool {
        at.is_some_and(|at| self.updated_at.since(at) <= self.unit * FRESH_FOR)
    }

    fn answers(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| self.is_fresh(peer.answered_at))
    }

    /// Returns whether this node hears `node`, or a peer reports that it answers.
    pub(crate) fn is_heard(&self, node: NodeId) -> bool {
        let mut reports = self.peers.keys().filter_map(|peer| self.report_of(*peer));
        self.peers.get(&node).is_some_and(|peer| self.is_fresh(peer.heard_at))
            || reports.any(|report| report.answering.contains(&node.0))
    }

    /// Returns the current report of `node`, which may be this node. Starting nodes and those of 0.1.5 send none.
    #[must_use]
    pub fn report_of(&self, node: NodeId) -> Option<&v1::LinkReport> {
        if node == self.own {
            return self.report.as_ref();
        }
        self.peers.get(&node).filter(|peer| self.is_fresh(peer.heard_at))?.report.as_ref()
    }

    /// Returns a key that sorts better connected nodes first. `node` may be this node.
    ///
    /// A node without a report counts like the worst peer. It could be the other end of that peer's broken link, and it
    /// would not refuse a transfer to that peer.
    #[must_use]
    pub fn rank(&self, node: NodeId) -> (u32, u32) {
        let reported = |node: &NodeId| {
            self.report_of(*node).map(|report| (report.failing_links, report.bad_links))
        };
        reported(&node).or_else(|| self.peers.keys().filter_map(reported).max()).unwrap_or_default()
    }

    /// Returns the peers to which the link is broken, in order.
    #[must_use]
    pub fn broken(&self) -> Vec<NodeId> {
        let broken = self.peers.iter().filter(|(_, peer)| peer.broken_at.is_some());
        broken.map(|(node, _)| *node).collect()
    }

    /// Returns the peers that answer this node and have fewer failing links, each with its report.
    ///
    /// Nodes notice a fault and its end at slightly different times. So that equals do not trade leaderships then, this
    /// node counts only its broken links that have been failing for a while. A peer's count sooner and for longer.
    #[must_use]
    pub fn better_peers(&self) -> BTreeMap<NodeId, v1::LinkReport> {
        let is_lasting =
            |peer: &Peer| peer.failing_since.is_some() && !self.is_fresh(peer.failing_since);
        let own = self.count(|peer| peer.broken_at.is_some() && is_lasting(peer));
        let better = |node: &NodeId| {
            let report = self.report_of(*node)?;
            (report.failing_links < own && self.answers(*node)).then(|| (*node, report.clone()))
        };
        self.peers.keys().filter_map(better).collect()
    }

    fn count(&self, counts: impl Fn(&Peer) -> bool) -> u32 {
        self.peers.values().map(|peer| u32::from(counts(peer))).sum()
    }
}

#[cfg(test)]
mod tests;
