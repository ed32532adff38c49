//! Destroys replicas, but only with proof that their group has removed them (H4).
//!
//! A destroy command may be wrong: a manager restored from an old backup does not know all replicas. So the node asks
//! the group's members for their membership, over peer links, which identify the replying node.
//!
//! # Proof
//!
//! The proof is a membership that:
//!
//! - is uniform and committed, and does not include the replica;
//! - is newer than a membership known to include the replica, because a lagging member may report one from before the
//!   replica joined;
//! - comes from one of its voters, over the link to that voter's node.
//!
//! Commits are final and replica ids are never reused, so a removed replica never becomes a member again. There are
//! four special cases:
//!
//! - A replica whose log and state show that it never was a member is *cancelled* instead: its replacement move was
//!   abandoned early. Had its membership counted, it would have acknowledged that entry and would know.
//! - A replica that lost its log or state cannot tell when it was a member. The caller must supply an index from which
//!   the group is known to exclude it; otherwise the replica stays.
//! - A manager replica needs no proof once the node has stored a later era (H6, `annulus_peers::ManagerEpoch`),
//!   because its group is obsolete.
//! - A group that a merge has ended removes nobody. Its child provides the proof (M9, `merge::remains`).
//!
//! # Steps
//!
//! 1. The group is removed from the host, its lease is revoked, and waiting readers and proposers fail.
//! 2. openraft is shut down, and the node waits for its apply worker to exit.
//! 3. A tombstone is made durable in the log, so the id is never created or opened here again.
//! 4. The group's rows are deleted in one batch (`storage::ownership`), then its retained snapshot.
//!
//! # Failure
//!
//! Without proof nothing changes. With proof the steps run to completion even if the caller gives up; a retry waits for
//! them or finishes the rest. After a crash before step 3 the replica opens as before. Rows and files left by a later
//! crash are deleted at startup.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::{Links, Route};
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::{BootTime, Env, OnEnd};
use annulus_types::{Error, ErrorKind, GroupId, NodeId, ReplicaId};
use annulus_wal::{StreamId, Wal, WalError};
use tokio::sync::oneshot;

use crate::group::Group;
use crate::registry::{Registry, StillRunning};
use crate::storage::log_store::{completion, membership_of};
use crate::storage::ownership;
use crate::storage::stores::Stores;
use crate::types::Membership;
use crate::types::group_state::GroupState;
use crate::weaken::{Weaken, Weakened};

#[cfg(test)]
mod tests;

/// The delay between rounds of membership requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout of one membership request, excluding network time.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// The reason why a reported membership does not prove the removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum NoProof {
    #[error("the replica is still a member")]
    StillMember,
    #[error("the reported membership is in the middle of a voter change")]
    Joint,
    #[error("the membership is not known to be committed")]
    Uncommitted,
    #[error("the reported membership may predate the replica's addition to the group")]
    TooOld,
    #[error("the responder is not a voter in the membership")]
    NotAVoter,
}

/// Checks whether a reported membership proves the removal of a replica that was a member at log index `member_at`.
fn check_proof(
    reply: &v1::MembershipReply,
    reporter: NodeId,
    replica: ReplicaId,
    member_at: u64,
) -> Result<(), NoProof> {
    if reply.seats.iter().any(|member| member.replica == replica.0) {
        return Err(NoProof::StillMember);
    }
    if reply.joint {
        return Err(NoProof::Joint);
    }
    if !reply.committed {
        return Err(NoProof::Uncommitted);
    }
    if reply.index <= member_at {
        return Err(NoProof::TooOld);
    }
    let is_reporter =
        |member: &v1::MemberSeat| member.node == reporter.0 && member.replica == reply.replica;
    if !reply.seats.iter().any(|member| member.voter && is_reporter(member)) {
        return Err(NoProof::NotAVoter);
    }
    Ok(())
}

/// Whether the reply of node `reporter` proves the removal of a replica that was a member at log index `member_at`.
pub(crate) fn proves_removal(
    reply: &v1::MembershipReply,
    reporter: NodeId,
    replica: ReplicaId,
    member_at: u64,
) -> bool {
    check_proof(reply, reporter, replica, member_at).is_ok()
}

/// The stream whose tombstone says that a recovery has discarded a replica of `group`. No replica has this id.
fn discard_marker(group: GroupId) -> StreamId {
    StreamId { group, replica: ReplicaId(0) }
}

/// Whether a former member was destroyed with a proof from its group or from the child of a merge. Its group has then
/// committed another entry since the replica was a member (M5). A discarded replica shows nothing of the kind.
pub(crate) fn was_retired(wal: &Wal, stream: StreamId) -> bool {
    let tombstones = wal.tombstones();
    tombstones.contains(&stream) && !tombstones.contains(&discard_marker(stream.group))
}

/// The condition under which a destruction leaves the replica alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keep {
    Never,
    /// The replica became a member before it was closed.
    IfMember,
    /// The replica is a spare copy, which only the manager may discard (H8).
    IfFrozen,
}

/// A replica's membership history, according to its own log and state.
#[derive(Debug, Default, PartialEq, Eq)]
struct MembershipHistory {
    /// The index of the newest membership that includes the replica.
    member_at: Option<u64>,
    /// The nodes in any membership that the replica knows.
    nodes: BTreeSet<NodeId>,
    /// Part of the log or state is lost, so a missing membership proves nothing.
    is_partial: bool,
}

impl MembershipHistory {
    /// The index above which a membership without the replica proves its removal.
    fn proof_threshold(&self, floor: u64) -> Option<u64> {
        let reply = if self.is_partial { floor.checked_sub(1) } else { None };
        self.member_at.or(reply)
    }

    fn record(&mut self, replica: ReplicaId, index: u64, membership: &Membership) {
        self.nodes.extend(membership.nodes().map(|(_, member)| member.node));
        if membership.get_node(&replica.0).is_some() {
            self.member_at = self.member_at.max(Some(index));
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum DestroyError {
    #[error(transparent)]
    StillRunning(#[from] StillRunning),
    #[error("the replica has become a member")]
    BecameMember,
    #[error("the replica has been frozen")]
    Frozen,
    #[error("the write-ahead log failed: {0}")]
    Wal(#[from] WalError),
    #[error("the storage engine failed: {0}")]
    Engine(#[from] io::Error),
}

/// Destroys this node's replicas.
pub struct Retirement {
    pub(crate) env: Env,
    pub(crate) stores: Stores,
    pub(crate) links: Arc<Links>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) weaken: Weakened,
}

impl Retirement {
    /// Destroys this node's replica once a member of its group proves that it was removed. Waits up to `limit`, and
    /// succeeds if the replica is already destroyed. Dropping the future stops the requests, but not a destruction in
    /// progress.
    ///
    /// The nodes known to the replica and those in `also` are asked. `floor` is an index from which no membership
    /// includes the replica, or 0 if unknown. It is used only if the replica's log or state is lost.
    ///
    /// # Errors
    /// `NotReady`, with each node's reply, if there is no proof; nothing has changed. `OutcomeUnknown` if there is
    /// proof but the destruction has not finished.
    pub async fn retire(
        self: &Arc<Self>,
        group: GroupId,
        replica: ReplicaId,
        also: &[NodeId],
        floor: u64,
        limit: Duration,
    ) -> Result<(), Error> {
        let stream = StreamId { group, replica };
        let deadline = self.env.clock.boot().plus(limit);
        if !self.stores.wal.tombstones().contains(&stream)
            && !self.weaken.is(Weaken::DestroyWithoutProof)
        {
            let own = self.membership_history(stream)?;
            let Some(member_at) = own.proof_threshold(floor) else {
                let reason = if own.is_partial {
                    format!("the membership history of replica {replica} is unreadable")
                } else {
                    format!("no local record shows that replica {replica} was ever a member")
                };
                return Err(Error::not_ready(reason));
            };
            let me = self.links.options().info.id;
            let nodes: BTreeSet<NodeId> =
                own.nodes.iter().chain(also).copied().filter(|node| *node != me).collect();
            self.prove(stream, member_at, &nodes, deadline).await?;
            // Only this replica's removal proof names its skipped children, so they must get their logs first (S5).
            if !self.stores.children.pending(false).is_empty() {
                return Err(Error::not_ready("the replica of a new group is being opened"));
            }
        }
        let left = deadline.since(self.env.clock.boot());
        match tokio::time::timeout(left, self.destroy(stream, Keep::Never)).await {
            Ok(destroyed) => destroyed,
            Err(_) => Err(Error::unknown(ErrorKind::OutcomeUnknown)),
        }
    }

    /// Destroys a replica that never became a member, or prevents it from being created here. The caller must ensure
    /// that the group does not add it meanwhile. Succeeds if the replica is already destroyed. Dropping the future does
    /// not cancel the destruction.
    ///
    /// # Errors
    /// `NotReady` if the replica was or may have been a member. Nothing has changed, unless `may_have_applied` is set:
    /// then the replica became a member meanwhile and stays closed until the node restarts.
    pub async fn cancel(self: &Arc<Self>, group: GroupId, replica: ReplicaId) -> Result<(), Error> {
        let stream = StreamId { group, replica };
        if self.stores.wal.streams().contains(&stream) {
            let own = self.membership_history(stream)?;
            if own.member_at.is_some() {
                let reason =
                    format!("replica {replica} was a member, so its group must prove its removal");
                return Err(Error::not_ready(reason));
            }
            if own.is_partial {
                let reason = format!("the membership history of replica {replica} is unreadable");
                return Err(Error::not_ready(reason));
            }
        }
        self.destroy(stream, Keep::IfMember).await
    }

    /// Destroys this node's replica of a previous manager's group. No member has to confirm that, because the node has
    /// stored a newer manager (H6). Succeeds if already destroyed. Dropping the future does not cancel the destruction.
    ///
    /// # Errors
    /// `NotReady` without any change if the replica belongs to the current manager epoch. After any other error, retry;
    /// the replica accepts no peer messages meanwhile.
    pub async fn depose(self: &Arc<Self>, replica: ReplicaId) -> Result<(), Error> {
        if self.links.options().manager_epoch().admits(replica) {
            return Err(Error::not_ready(format!(
                "replica {replica} belongs to the current manager's group"
            )));
        }
        self.destroy(StreamId { group: GroupId::MANAGER, replica }, Keep::Never).await
    }

    /// Destroys a replica unless it is open. The caller must then discard the state of its machine.
    ///
    /// # Errors
    /// If the destruction has not finished; retry in that case.
    pub async fn discard(
        self: &Arc<Self>,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<(), Error> {
        let stream = StreamId { group, replica };
        if self.registry.replica(stream).is_some() {
            return Ok(());
        }
        let (done, durable) = completion();
        self.stores.wal.destroy(discard_marker(group), done);
        durable.await.map_err(|error| Error::not_ready(error.to_string()))?;
        self.destroy(stream, Keep::Never).await
    }

    /// Reads the membership history of a local replica, open or closed.
    fn membership_history(&self, stream: StreamId) -> Result<MembershipHistory, Error> {
        if let Some(group) = self.registry.replica(stream) {
            return Ok(MembershipHistory {
                member_at: group.replica.members.own_index(),
                nodes: group.replica.members.all().into_values().collect(),
                is_partial: false,
            });
        }
        if !self.stores.wal.streams().contains(&stream) {
            return Err(Error::not_ready(format!(
                "replica {} is not on this node",
                stream.replica
            )));
        }
        self.history_of_closed(stream).map_err(|error| Error::not_ready(error.to_string()))
    }

    fn history_of_closed(&self, stream: StreamId) -> io::Result<MembershipHistory> {
        let mut own = MembershipHistory::default();
        let engine = self.stores.engine.as_ref();
        let holder = ownership::owner(engine, stream.group).map_err(io::Error::other)?;
        let mut state = GroupState::default();
        if holder == Some(stream.replica) {
            state = GroupState::load(engine, stream.group).map_err(io::Error::other)?;
        }
        if let Some(id) = state.membership.log_id() {
            own.record(stream.replica, id.index, state.membership.membership());
        }
        let Ok(log) = self.stores.wal.log(stream) else {
            own.is_partial = true;
            return Ok(own);
        };
        let applied = state.applied.map(|id| id.index);
        own.is_partial = log.state().purged.map(|id| id.index) > applied;
        for id in log.memberships() {
            match membership_of(&log, id) {
                Ok(membership) => own.record(stream.replica, id.index, &membership),
                Err(_) => own.is_partial = true,
            }
        }
        Ok(own)
    }

    /// Polls `nodes` until one proves that the replica was removed, or until the deadline.
    async fn prove(
        &self,
        stream: StreamId,
        member_at: u64,
        nodes: &BTreeSet<NodeId>,
        deadline: BootTime,
    ) -> Result<(), Error> {
        let replica = stream.replica;
        loop {
            let requests = nodes.iter().map(|node| self.ask_for_proof(stream, member_at, *node));
            let answers = futures_util::future::join_all(requests).await;
            let mut reasons = Vec::with_capacity(nodes.len());
            for (node, answer) in nodes.iter().zip(answers) {
                match answer {
                    Ok(index) => {
                        let group = stream.group;
                        tracing::info!(%group, %replica, teller = %node, index, "replica removal confirmed");
                        return Ok(());
                    }
                    Err(reason) => reasons.push(format!("node {node}: {reason}")),
                }
            }
            if self.env.clock.boot() >= deadline {
                let reply = reasons.join("; ");
                let reason = format!("no node confirms the removal of replica {replica}: {reply}");
                return Err(Error::not_ready(reason));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Asks one node for the group's membership, and returns its log index if it proves the replica's removal.
    async fn ask_for_proof(
        &self,
        stream: StreamId,
        member_at: u64,
        node: NodeId,
    ) -> Result<u64, String> {
        let route = Route { group: stream.group, from: stream.replica, to: ReplicaId(0) };
        let request = Body::Membership(v1::MembershipRequest::default());
        let pending_reply = self.links.request(node, route, request);
        match tokio::time::timeout(REPLY_TIMEOUT + self.links.round_trip() * 2, pending_reply).await
        {
            Ok(Ok(Body::MembershipReply(reply))) => {
                let checked = check_proof(&reply, node, stream.replica, member_at);
                checked.map_err(|why| why.to_string())?;
                // The replica will never apply the splits that it has missed (S5).
                let added = self.stores.children.add_skipped(&reply.splits, stream.replica);
                added.map(|()| reply.index).map_err(|error| error.to_string())
            }
            Ok(Ok(_)) => Err("unexpected reply".to_owned()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("no reply".to_owned()),
        }
    }

    /// Destroys a replica in a separate task and waits for it. The caller must have the proof.
    pub(crate) async fn destroy(
        self: &Arc<Self>,
        stream: StreamId,
        keep: Keep,
    ) -> Result<(), Error> {
        let (done, destroyed) = oneshot::channel();
        let retirement = Arc::clone(self);
        self.env.tasks.spawn("destroy replica", OnEnd::Ignore, async move {
            let outcome = Box::pin(retirement.take_down(stream, keep)).await;
            let StreamId { group, replica } = stream;
            match &outcome {
                Ok(()) => tracing::info!(%group, %replica, "replica destroyed"),
                Err(error) => {
                    tracing::warn!(%group, %replica, %error, "cannot destroy replica yet");
                }
            }
            // The caller may have stopped waiting.
            let _ = done.send(outcome);
        });
        let reason = match destroyed.await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the node is shutting down".to_owned(),
        };
        Err(Error::unknown(ErrorKind::NotReady { reason }))
    }

    async fn take_down(&self, stream: StreamId, keep: Keep) -> Result<(), DestroyError> {
        let _one_at_a_time = self.registry.lifecycle.lock().await;
        if keep == Keep::IfFrozen && self.stores.is_frozen(stream)? {
            return Err(DestroyError::Frozen);
        }
        self.stores.children.remove(stream);
        let mut closed = Box::pin(self.registry.close(stream)).await.map_err(DestroyError::from);
        let is_member = |group: &Arc<Group>| group.replica.members.own_index().is_some();
        if keep == Keep::IfMember && matches!(&closed, Ok(Some(group)) if is_member(group)) {
            closed = Err(DestroyError::BecameMember);
        }
        if closed.is_err() {
            // The replica is no longer open but must still appear in reports.
            self.registry.set_absent(stream, 0, "being destroyed");
        }
        let group = closed?;
        let (done, durable) = completion();
        self.stores.wal.destroy(stream, done);
        durable.await?;
        self.registry.clear_absent(stream);

        let machine = group.map(|group| Arc::clone(&group.machine));
        let engine = Arc::clone(&self.stores.engine);
        let was_last = self.stores.wal.streams().iter().all(|it| it.group != stream.group);
        let remove = move || {
            let mut removed = ownership::remove(engine.as_ref(), stream, machine.as_deref());
            if was_last && removed.is_ok() {
                removed = ownership::remove_ownerless(engine.as_ref(), stream.group);
            }
            removed.map_err(io::Error::other)
        };
        self.stores.snapshots.run(remove).await?;
        let store = Arc::clone(&self.stores.snapshots);
        let forget = move || {
            store.remove_orphans(|kept| kept != stream);
            Ok(())
        };
        self.stores.snapshots.run(forget).await?;
        Ok(())
    }
}
