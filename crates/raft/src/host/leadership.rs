//! Transfers this node's leaderships before shutdown, and records leadership changes.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::Links;
use annulus_runtime::BootTime;
use annulus_types::{GroupId, NodeId};
use parking_lot::Mutex;

use crate::group::Group;
use crate::registry::Registry;

const MAX_LEADER_CHANGES: usize = 1_000;
/// A voter that lacks at most this many applied entries can take over after a short pause.
pub(super) const MAX_SUCCESSOR_LAG: u64 = 100;

/// The latest leaderships that this node has taken, oldest first.
pub(crate) type LeaderChanges = Arc<Mutex<VecDeque<LeaderChange>>>;

/// A replica on this node became the leader of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaderChange {
    pub group: GroupId,
    pub at: BootTime,
    pub succession: Succession,
}

/// How a replica became the leader. `from` is `None` if the previous leader is no longer a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Succession {
    /// The previous leader did not hand over, and was last heard `silence` ago.
    Failover { from: Option<NodeId>, silence: Duration },
    /// The previous leader handed over.
    Transfer { from: Option<NodeId> },
    /// The replica has heard from no other leader since it opened or last led.
    Election,
}

/// Hands this node's leaderships to other voters.
pub(crate) struct Leadership {
    pub(super) links: Arc<Links>,
    pub(super) registry: Arc<Registry>,
}

impl Leadership {
    pub(super) async fn transfer_all(&self, limit: Duration) {
        let transferred = self
            .registry
            .groups()
            .into_iter()
            .map(|group| async move { self.transfer(&group, limit).await });
        futures_util::future::join_all(transferred).await;
        let leaders = self.registry.groups().into_iter().filter(|group| group.is_leader());
        let over = leaders.map(|group| async move {
            let mut view = group.replica.lease.watch();
            // Wait until this replica learns of a successor and steps down, or until the timeout.
            let led = view.wait_for(|view| view.leading.is_none() || !view.revoked);
            let _ = tokio::time::timeout(limit, led).await;
        });
        futures_util::future::join_all(over).await;
    }

    /// Picks an eligible voter, preferring one that is fit, has few broken links, is fast and has a long log.
    pub(super) fn successor(&self, group: &Group) -> Option<NodeId> {
        let can_lead = |node| {
            let is_other = node != self.links.options().info.id;
            is_other && self.links.is_up(node)
        };
        let has_space = |node| !self.links.is_short_of_disk(node);
        let members = group.status().members.into_iter();
        let voters = members.filter(|member| member.voter && can_lead(member.node));
        // Proposals are paused until the target has caught up.
        let target = match group.distrusted() {
            None => {
                let min_index = group.applied_index().saturating_sub(MAX_SUCCESSOR_LAG);
                voters.filter(|member| has_space(member.node)).max_by_key(|member| {
                    let is_fit = !self.links.is_unfit(member.node, group.id());
                    let rank = self.links.connectivity().rank(member.node);
                    let is_fast = !self.links.connectivity().speeds.seems_slow(member.node);
                    (member.matched >= min_index, is_fit, Reverse(rank), is_fast, member.matched)
                })
            }
            // The target may be distrusted too, and a fixed choice could pass leadership back and forth for ever.
            // Some attempts include the voters that are short of disk, because they may be the only intact ones.
            Some(_) => {
                let needs_space = group.env.random.below(3) > 0;
                voters.max_by_key(|member| {
                    (needs_space && has_space(member.node), group.env.random.u64())
                })
            }
        };
        target.map(|member| member.node)
    }

    /// Transfers the leadership of one group to its successor.
    pub(crate) async fn transfer(&self, group: &Group, limit: Duration) {
        if !group.is_leader() {
            return;
        }
        let Some(target) = self.successor(group) else {
            tracing::debug!(group = %group.id(), "no other voter is reachable and has the disk space to lead");
            return;
        };
        match group.transfer(target, limit).await {
            Ok(()) => {
                tracing::info!(group = %group.id(), to = %target, "leadership transferred");
            }
            Err(error) => tracing::info!(group = %group.id(), %error, "leadership transfer failed"),
        }
    }
}

/// Classifies the leadership that the replica has just taken. It last led in `own_term`, or 0.
fn leader_change(group: &Group, own_term: u64) -> LeaderChange {
    let (promises, at) = (&group.replica.promises, group.env.clock.boot());
    let previous = promises.last_contact().filter(|contact| contact.vote.term >= own_term);
    let succession = previous.map_or(Succession::Election, |contact| {
        let from = group.replica.members.node_of(contact.vote.leader);
        if promises.transfer_from() == Some(contact.vote) || promises.has_resigned(contact) {
            Succession::Transfer { from }
        } else {
            Succession::Failover { from, silence: at.since(contact.at) }
        }
    });
    LeaderChange { group: group.id(), at, succession }
}

pub(crate) async fn log_leadership_changes(group: Arc<Group>, changes: LeaderChanges) {
    let (replica, id) = (group.replica(), group.id());
    let mut lease = group.replica.lease.watch();
    let (mut led, mut own_term) = (None, 0);
    loop {
        let leading = lease.borrow_and_update().leading.map(|vote| vote.term);
        if leading != led {
            match (led, leading) {
                (_, Some(term)) => tracing::info!(group = %id, %replica, term, "became leader"),
                (Some(term), None) => {
                    tracing::info!(group = %id, %replica, term, "lost leadership")
                }
                (None, None) => {}
            }
            if let Some(term) = leading {
                let change = leader_change(&group, std::mem::replace(&mut own_term, term));
                let mut changes = changes.lock();
                if changes.len() == MAX_LEADER_CHANGES {
                    changes.pop_front();
                }
                changes.push_back(change);
            }
            led = leading;
        }
        if lease.changed().await.is_err() {
            return;
        }
    }
}
