//! Answers the requests of peers to one replica, after `server` has checked their sender and addressee.
//!
//! # Invariants
//!
//! - An append never reaches openraft with the commit index of a later leadership than its own (L10).
//! - For one lease after a restart no vote or pre-vote is granted, except for a leadership transfer (N3).
//! - Leader contact is recorded, and a promise sent, only after openraft has accepted the frame. Unlike the reply, the
//!   promise does not wait for the disk: it holds without a sync, and the vote quarantine covers a restart (N3).
//! - The reply to a heartbeat waits until all earlier entries are synced, so that the leader notices a hung disk.
//! - Neither a promise nor a reply confirms a heartbeat while a transfer may end that promise (R1 e).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::append_reply::Result as WireAppend;
use annulus_proto::v1::envelope::Body;
use futures_util::future::{Either, select};
use openraft::raft::{AppendError, VoteRequest};
use openraft::type_config::TypeConfigExt as _;
use openraft::type_config::alias::InstantOf;
use tokio::sync::oneshot;

use crate::group::Group;
use crate::transport::client::REPLY_TIMEOUT;
use crate::types::{
    AppendRequest, TypeConfig, append_from_wire, has_later_commit, log_id_from_wire,
    log_id_to_wire, vote_from_wire, vote_to_wire, wal_vote,
};
use crate::weaken::Weaken;

/// Addresses `body` to the sender of the request `to`.
pub(super) fn reply_to(to: &v1::Envelope, body: Body) -> v1::Envelope {
    v1::Envelope { group: to.group, from: to.to, to: to.from, call: to.call, body: Some(body) }
}

/// Decodes an append, or returns the reason to reject it.
pub(super) fn decode_append(
    group: &Group,
    wire: v1::AppendRequest,
) -> Result<AppendRequest, &'static str> {
    let request = append_from_wire(wire).map_err(|_| "malformed append")?;
    // Leaders of 0.1.3 and older do not check this before they send.
    if has_later_commit(&request) && !group.weaken.is(Weaken::AnyCommit) {
        return Err("the commit index is from a later leader");
    }
    Ok(request)
}

pub(super) fn append_reply(result: WireAppend) -> Body {
    Body::AppendReply(v1::AppendReply { result: Some(result) })
}

pub(super) fn undeliverable(reason: &str) -> Body {
    Body::Undeliverable(v1::Undeliverable { reason: reason.to_owned() })
}

pub(super) fn failed(why: &str) -> Body {
    append_reply(WireAppend::Failed(why.to_owned()))
}

pub(super) async fn answer(group: &Arc<Group>, body: Body) -> Body {
    match body {
        Body::Append(request) => answer_append(group, request).await,
        Body::Vote(request) => answer_vote(group, request).await,
        Body::Transfer(request) => answer_transfer(group, request).await,
        Body::Campaign(request) => {
            if let Ok(vote) = vote_from_wire(request.from_leader) {
                group.replica.promises.leader_resigned(wal_vote(&vote));
            }
            Body::CampaignReply(v1::Plain {})
        }
        Body::ReadIndex(v1::ReadIndexRequest {}) => {
            let limit = Duration::from_secs(1);
            let index = match group.replica.lease.view().leading {
                Some(vote) => {
                    let asked = tokio::time::timeout(limit, group.strict_index(vote)).await;
                    asked
                        .ok()
                        .and_then(Result::ok)
                        .inspect(|index| group.replica.progress.want_commit(*index))
                }
                None => None,
            };
            Body::ReadIndexReply(v1::ReadIndexReply { index })
        }
        Body::Membership(request) => {
            if request.hurry {
                group.snapshots.throttle.hurry();
            }
            Body::MembershipReply(group.membership_reply())
        }
        Body::Digest(request) => group.digest_reply(request),
        _ => undeliverable("expected a request"),
    }
}

/// Answers a heartbeat. The timeout keeps heartbeats from piling up behind a hung disk.
async fn answer_append(group: &Arc<Group>, request: v1::AppendRequest) -> Body {
    let reply = tokio::time::timeout(REPLY_TIMEOUT, append_and_sync(group, request)).await;
    reply.unwrap_or_else(|_| failed("the log was not synced in time"))
}

async fn append_and_sync(group: &Arc<Group>, request: v1::AppendRequest) -> Body {
    let request = match decode_append(group, request) {
        Ok(request) => request,
        Err(why) => return failed(why),
    };
    let vote = wal_vote(&request.vote);
    let accepted = match group.raft.append_entries(request).await {
        Ok(Ok(_)) => {
            // openraft waits only for the entries that the leader already knows to be synced.
            group.replica.appends.synced().await;
            WireAppend::Ok(v1::Plain {})
        }
        Ok(Err(AppendError::Conflict { .. })) => WireAppend::Conflict(v1::Plain {}),
        Ok(Err(AppendError::HigherVote(vote))) => {
            return append_reply(WireAppend::HigherVote(vote_to_wire(&vote)));
        }
        Err(error) => return failed(&error.to_string()),
    };
    group.replica.promises.record_leader_contact(vote);
    if !may_confirm(group, vote) {
        return failed("the replica has voted, or may vote, for a newer leader");
    }
    append_reply(accepted)
}

fn may_confirm(group: &Group, leader: annulus_wal::Vote) -> bool {
    group.replica.promises.may_confirm(leader) || group.weaken.is(Weaken::ConfirmDuringTransfer)
}

/// Replies to a leader's heartbeat. If the reply has to wait for the disk, a vote promise is sent first.
pub(crate) async fn answer_heartbeat(
    group: &Arc<Group>,
    request: v1::AppendRequest,
    promise: impl Future<Output = ()>,
) -> Body {
    let renewed = is_renewed(group, request.vote, TypeConfig::now());
    // `select` polls the append first, so openraft processes the frame before the promise is checked.
    match select(pin!(answer_append(group, request)), pin!(renewed)).await {
        Either::Left((body, _)) => body,
        Either::Right((vote, answer)) => {
            if let Some(vote) = vote {
                group.replica.promises.record_leader_contact(vote);
                promise.await;
            }
            answer.await
        }
    }
}

/// Returns the leader's term and id if openraft has renewed its vote promise at or after `since`, and no other leader's
/// transfer can end the promise. The replica then votes for no other candidate for `timing.lease`.
async fn is_renewed(
    group: &Group,
    vote: Option<v1::Vote>,
    since: InstantOf<TypeConfig>,
) -> Option<annulus_wal::Vote> {
    let vote = vote_from_wire(vote).ok()?;
    if group.weaken.is(Weaken::PromiseBeforeAccept) {
        return Some(wal_vote(&vote));
    }
    let (sender, receiver) = oneshot::channel();
    let asked = group.raft.external_request(move |state| {
        let is_same_vote = *state.vote_ref() == vote;
        let renewed = state.vote_last_modified().is_some_and(|at| at >= since);
        // The receiver is gone if the full reply came first.
        let _ = sender.send((is_same_vote && renewed).then(|| wal_vote(&vote)));
    });
    asked.await.ok()?;
    let vote = receiver.await.ok().flatten()?;
    may_confirm(group, vote).then_some(vote)
}

pub(crate) async fn answer_vote(group: &Arc<Group>, request: v1::VoteRequest) -> Body {
    let refused = |why: &str| {
        log_vote(group, &request, Some(why));
        Body::VoteReply(v1::VoteReply { failed: why.to_owned(), ..Default::default() })
    };
    if group.replica.promises.is_quarantined() && !request.transfer {
        return refused("the replica has just restarted and does not vote yet");
    }
    if request.pre && group.replica.promises.awaits_election() {
        return refused("the replica is waiting for the result of an election");
    }
    if request.pre && group.replica.awaits_busy_leader(&group.links) {
        return refused("the node is busy, so the replica waits longer for its leader");
    }
    let Ok(vote) = vote_from_wire(request.vote) else { return refused("malformed vote") };
    let from = vote_from_wire(request.transfer_from).ok().filter(|_| request.transfer);
    let _pending = if request.transfer && !request.pre {
        let admit = |from| group.replica.promises.admit_transfer(wal_vote(&vote), wal_vote(&from));
        let Some(pending) = from.and_then(admit) else {
            return refused("the transfer was not started by this replica's leader");
        };
        Some(pending)
    } else {
        None
    };
    let mut rpc = VoteRequest::new(vote, request.last.map(log_id_from_wire));
    rpc.leadership_transfer_from = from;
    let answered =
        if request.pre { group.raft.pre_vote(rpc).await } else { group.raft.vote(rpc).await };
    match answered {
        Ok(response) => {
            // openraft gives no reason, so it is inferred from the reply.
            let refusal = if response.vote_granted {
                None
            } else if response.last_log_id > request.last.map(log_id_from_wire) {
                Some("the candidate's log is behind this replica's")
            } else if wal_vote(&response.vote).term >= wal_vote(&vote).term {
                Some("the replica has already voted in this term or a later one")
            } else {
                Some("the replica leads, or has recently heard from its leader")
            };
            log_vote(group, &request, refusal);
            Body::VoteReply(v1::VoteReply {
                vote: Some(vote_to_wire(&response.vote)),
                last: response.last_log_id.as_ref().map(log_id_to_wire),
                granted: response.vote_granted,
                failed: String::new(),
            })
        }
        Err(error) => refused(&error.to_string()),
    }
}

fn log_vote(group: &Group, request: &v1::VoteRequest, refusal: Option<&str>) {
    let vote = vote_from_wire(request.vote).ok().map(|vote| wal_vote(&vote));
    tracing::debug!(
        group = %group.id(),
        candidate = vote.map(|vote| vote.leader.0),
        term = vote.map(|vote| vote.term),
        pre_vote = request.pre,
        transfer = request.transfer,
        leader_silence_ms = group.replica.promises.leader_silence_ms(),
        reason = refusal.unwrap_or("the candidate's term and log are up to date"),
        "vote {}",
        if refusal.is_some() { "refused" } else { "granted" }
    );
}

async fn answer_transfer(group: &Arc<Group>, request: v1::TransferRequest) -> Body {
    let refused = |reason: String| {
        tracing::debug!(group = %group.id(), reason, "leadership transfer refused");
        Body::TransferReply(v1::TransferReply { accepted: false, reason })
    };
    let Ok(vote) = vote_from_wire(request.from_leader) else {
        return refused("malformed vote".to_owned());
    };
    if group.replica.disk_limits.rejects_entries() {
        return refused("the disk is full".to_owned());
    }
    group.replica.promises.record_transfer(wal_vote(&vote));
    let request = openraft::raft::TransferLeaderRequest::new(
        vote,
        request.to,
        request.last.map(log_id_from_wire),
    );
    match group.raft.handle_transfer_leader(request).await {
        Ok(Ok(())) => {
            Body::TransferReply(v1::TransferReply { accepted: true, reason: String::new() })
        }
        Ok(Err(error)) => refused(error.to_string()),
        Err(error) => refused(error.to_string()),
    }
}
