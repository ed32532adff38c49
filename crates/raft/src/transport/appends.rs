//! Passes the appends and heartbeats of one link to openraft, and collects their replies.
//!
//! They run inside the link's task, because a task of their own would cost three more wake-ups per append.
//!
//! # Invariants
//!
//! - Appends reach openraft in the order in which they were sent, unless its queue is full.
//! - An append that may have overtaken an earlier one of its stream never reports a conflict. The leader would conclude
//!   that this replica has lost entries that it has acknowledged.
//! - An append holds its share of the [`AppendBudget`] until openraft has answered it, even if the link closes first.

use std::collections::{BTreeMap, VecDeque};
use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use annulus_proto::v1;
use annulus_proto::v1::append_reply::Result as WireAppend;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::{OnEnd, Tasks};
use annulus_types::GroupId;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use openraft::raft::AppendError;
use parking_lot::Mutex;
use tokio::task::unconstrained;
use tokio::time::timeout;

use crate::group::Group;
use crate::replica::disk_space::EntryAllowance;
use crate::transport::append_budget::AppendBudget;
use crate::transport::client::REPLY_TIMEOUT;
use crate::transport::requests::{answer_heartbeat, append_reply, decode_append, failed, reply_to};
use crate::types::{AppendRequest, log_id_to_wire, vote_to_wire, wal_vote};

/// Twice what a leader keeps in flight.
const MAX_APPENDS_PER_STREAM: usize = 64;

/// The group, the sending replica and the number of its replication stream.
type StreamId = (u64, u64, u64);

/// The stream of an append, and the reply.
type Answered = (Option<StreamId>, v1::Envelope);

pub(super) struct Appends {
    budget: Arc<AppendBudget>,
    allowance: Arc<EntryAllowance>,
    running: FuturesUnordered<BoxFuture<'static, Answered>>,
    /// How many of them belong to each replication stream.
    counts: BTreeMap<StreamId, usize>,
    /// The vote promises and replies to send, in order. Promises are added only while [`Self::next`] polls.
    ready: Arc<Mutex<VecDeque<v1::Envelope>>>,
}

impl Appends {
    pub(super) fn new(budget: Arc<AppendBudget>, allowance: Arc<EntryAllowance>) -> Self {
        let running: FuturesUnordered<BoxFuture<'static, Answered>> = FuturesUnordered::new();
        // `FuturesUnordered` wakes its task again after a poll that reached all its futures. A future that stays
        // pending is not polled again, which avoids that extra wake-up.
        running.push(Box::pin(pending::<Answered>()));
        Self { budget, allowance, running, counts: BTreeMap::new(), ready: Arc::default() }
    }

    /// Adds a request of a replication stream. [`Self::next`] runs it.
    pub(super) fn add(
        &mut self,
        group: Arc<Group>,
        envelope: v1::Envelope,
        wire: v1::AppendRequest,
    ) {
        let stream = (envelope.group, envelope.from, wire.stream);
        let count = self.counts.entry(stream).or_default();
        let earlier = std::mem::replace(count, *count + 1);
        let request = if earlier >= MAX_APPENDS_PER_STREAM {
            Err("too many appends are waiting")
        } else if !self.fits_on_disk(&group, &wire) {
            Err("the disk is full")
        } else if let Some(permit) = self.budget.try_acquire(&group.replica, &wire) {
            decode_append(&group, wire).map(|request| (request, permit))
        } else {
            return self.reject_when_room(group, envelope, stream);
        };
        // tokio's budget would postpone some requests, and wake them in another order.
        self.running.push(Box::pin(unconstrained(async move {
            let body = match request {
                Ok((request, _permit)) => append(&group, request, earlier == 0).await,
                Err(why) => failed(why),
            };
            (Some(stream), reply_to(&envelope, body))
        })));
    }

    fn fits_on_disk(&self, group: &Group, wire: &v1::AppendRequest) -> bool {
        let limits = &group.replica.disk_limits;
        if wire.entries.is_empty() {
            return true;
        }
        if limits.rejects_entries() {
            return false;
        }
        let bytes = wire.entries.iter().map(|entry| entry.payload.len() as u64).sum();
        let is_group_short = limits.is_group_short.load(Ordering::Relaxed);
        !needs_allowance(group.id(), is_group_short, wire) || self.allowance.take(bytes)
    }

    /// Rejects an append that did not fit the budget, once a retry would fit. After an earlier rejection, the leader
    /// would read and send the same entries several times per second, at the expense of its other work.
    fn reject_when_room(&mut self, group: Arc<Group>, envelope: v1::Envelope, stream: StreamId) {
        let budget = Arc::clone(&self.budget);
        self.running.push(Box::pin(async move {
            // After the timeout, the leader has given up on this stream.
            let _ = timeout(REPLY_TIMEOUT, budget.wait_for_room(&group.replica)).await;
            (Some(stream), reply_to(&envelope, failed("too many entries are waiting for the disk")))
        }));
    }

    /// Adds a heartbeat that asks for a vote promise, which [`Self::next`] returns ahead of the reply.
    pub(super) fn add_heartbeat(
        &mut self,
        group: Arc<Group>,
        envelope: v1::Envelope,
        request: v1::AppendRequest,
    ) {
        let ready = Arc::clone(&self.ready);
        self.running.push(Box::pin(async move {
            let promise = reply_to(&envelope, Body::Promise(v1::Plain {}));
            let promise = async move { ready.lock().push_back(promise) };
            let body = answer_heartbeat(&group, request, promise).await;
            (None, reply_to(&envelope, body))
        }));
    }

    /// Runs the requests until one has a promise or a reply. Cancel-safe.
    pub(super) async fn next(&mut self) -> v1::Envelope {
        poll_fn(|cx| {
            if let Poll::Ready(Some((stream, reply))) = self.running.poll_next_unpin(cx) {
                self.count_answered(stream);
                self.ready.lock().push_back(reply);
            }
            self.ready.lock().pop_front().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Runs the appends of a closed link to their end, because their entries stay in memory until then.
    pub(super) fn finish(mut self, tasks: &Tasks) {
        if self.counts.is_empty() {
            return;
        }
        tasks.spawn("appends of a closed link", OnEnd::Ignore, async move {
            while !self.counts.is_empty() {
                self.next().await;
            }
        });
    }

    fn count_answered(&mut self, stream: Option<StreamId>) {
        if let Some(stream) = stream
            && let Some(count) = self.counts.get_mut(&stream)
        {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&stream);
            }
        }
    }
}

/// The manager's few entries must not wait behind data. A full group needs this replica for the deletions that its
/// leader paces, but nothing paces a backlog of committed entries.
fn needs_allowance(group: GroupId, is_group_short: bool, wire: &v1::AppendRequest) -> bool {
    let last_index = wire.entries.last().and_then(|entry| entry.id).map(|id| id.index);
    let is_backlog = last_index <= wire.commit.map(|id| id.index);
    group != GroupId::MANAGER && (is_backlog || !is_group_short)
}

/// `is_first` says that no earlier append of the stream is unanswered.
async fn append(group: &Group, request: AppendRequest, is_first: bool) -> Body {
    let vote = wal_vote(&request.vote);
    let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
    let result = match group.raft.append_entries(request).await {
        Ok(Ok(id)) if id == last => WireAppend::Ok(v1::Plain {}),
        Ok(Ok(Some(id))) => WireAppend::Partial(log_id_to_wire(&id)),
        Ok(Ok(None)) => WireAppend::Failed("no entries were accepted".into()),
        Ok(Err(AppendError::Conflict { .. })) if is_first => WireAppend::Conflict(v1::Plain {}),
        Ok(Err(AppendError::Conflict { .. })) => {
            WireAppend::Failed("an earlier append of the stream is missing".into())
        }
        Ok(Err(AppendError::HigherVote(vote))) => {
            return append_reply(WireAppend::HigherVote(vote_to_wire(&vote)));
        }
        Err(_) => return failed("the replica has stopped"),
    };
    group.replica.promises.record_leader_contact(vote);
    append_reply(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_manager_and_new_entries_of_a_full_group_need_no_allowance() {
        let id = |index| Some(v1::LogId { index, ..Default::default() });
        let entries = vec![v1::LogEntry { id: id(8), ..Default::default() }];
        let new = v1::AppendRequest { entries, commit: id(7), ..Default::default() };
        let backlog = v1::AppendRequest { commit: id(8), ..new.clone() };
        assert!(needs_allowance(GroupId(5), false, &new));
        assert!(needs_allowance(GroupId(5), true, &backlog));
        assert!(!needs_allowance(GroupId(5), true, &new));
        assert!(!needs_allowance(GroupId::MANAGER, false, &backlog));
    }
}
