//! The handle through which a node's services use one group: proposals, reads and status.

pub(crate) mod members;
pub(crate) mod reads;
pub(crate) mod verify;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_peers::frames::Lane;
use annulus_peers::{Links, MIN_SLOW_US, Route};
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::Env;
use annulus_types::{Error, ErrorKind, GroupId, Limit, NodeId, ReplicaId, Role, ShardId};
use annulus_wal::{EntryId, GroupLog, StreamId, Vote};
use bytes::Bytes;
use futures_util::FutureExt as _;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};

use crate::entry::{ControlEntry, Decoded};
use crate::group::members::{MemberView, MembershipView};
use crate::lease::LeaseState;
use crate::machine::Machine;
use crate::overload::Backlog;
use crate::proposal::batcher::Batcher;
use crate::proposal::{Proposal, Proposed, refuse};
use crate::replica::ReplicaState;
use crate::snapshot::store::SnapshotStore;
use crate::storage::state_machine::StateMachine;
use crate::types::{Command, Payload, TypeConfig, entry_from_log, entry_id};
use crate::weaken::Weakened;

/// The suggested retry delay while leadership moves to another replica.
const TRANSFER_RETRY_MS: u32 = 200;
/// How many entries at the end of the log are searched for a timestamp. Elections and membership changes have none.
const MAX_ENTRIES_SEARCHED: u64 = 16;
/// If a leadership transfer elects no new leader within this time, the other voters are asked to campaign (H3).
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(100);

/// This node's replica of a Raft group.
pub struct Group {
    pub(crate) env: Env,
    pub(crate) replica: Arc<ReplicaState>,
    pub(crate) raft: Raft<TypeConfig, StateMachine>,
    pub(crate) batcher: Arc<Batcher>,
    pub(crate) links: Arc<Links>,
    pub(crate) log: GroupLog,
    pub(crate) machine: Arc<dyn Machine>,
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) weaken: Weakened,
}

/// A replica's view of its own state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub role: Role,
    pub term: u64,
    /// The node that this replica believes to be the leader.
    pub leader: Option<NodeId>,
    pub last_index: u64,
    pub applied_index: u64,
    /// The group's replicated clock at the last applied log entry.
    pub group_time_ms: u64,
    /// Whether this replica holds a valid leader lease.
    pub lease_valid: bool,
    /// Why the replica has halted or is suspected of corruption, if either applies.
    pub halted: Option<String>,
    /// Whether it is only suspected of corruption, and therefore still votes.
    pub is_distrusted: bool,
    /// The members, sorted by replica id.
    pub members: Vec<MemberView>,
    pub membership_index: u64,
    pub membership_committed: bool,
    /// Whether the membership is joint, meaning that a voter change is in progress.
    pub joint: bool,
}

impl Group {
    #[must_use]
    pub fn id(&self) -> GroupId {
        self.replica.group
    }

    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        self.replica.me
    }

    pub(crate) fn stream(&self) -> StreamId {
        StreamId { group: self.id(), replica: self.replica() }
    }

    /// Proposes one operation on a shard and waits up to `limit` for the state machine's reply. Dropping the future
    /// does not cancel the operation.
    ///
    /// # Errors
    /// After `NotLeader`, `NotReady`, `NoQuorum` or `Overloaded` the operation was not and will not be applied. After
    /// `OutcomeUnknown` it may have been.
    pub async fn propose(
        &self,
        shard: ShardId,
        body: Bytes,
        limit: Duration,
    ) -> Result<Proposed, Error> {
        self.check_alive()?;
        self.batcher.propose(shard, body, limit).await
    }

    /// Whether this replica leads and has recently heard from a quorum. Otherwise load does not explain its queue.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        self.batcher.has_quorum()
    }

    /// The operations that this leader has accepted, with `more` of them.
    #[must_use]
    pub fn backlog(&self, more: usize) -> Backlog {
        self.batcher.backlog(more)
    }

    /// Asks the state machine again whether the parked operations must wait. This also happens after every entry.
    pub fn review_parked(&self) {
        self.batcher.wake();
    }

    /// Proposes operations in order. Each gets its own result, as in [`Group::propose`].
    pub fn propose_all(&self, proposals: Vec<Proposal>) {
        match self.check_alive() {
            Ok(()) => self.batcher.propose_all(proposals),
            Err(error) => refuse(proposals.into_iter().map(|next| next.answer), &error),
        }
    }

    /// Checks that this replica may accept operations that add data. Always succeeds on a follower.
    ///
    /// # Errors
    /// `DiskFull` if no quorum has space; `Overloaded` if only this replica lacks space and is about to transfer
    /// leadership.
    pub fn check_growth(&self) -> Result<(), Error> {
        if !self.is_leader() {
            // The proposal itself fails with `NotLeader`, which names the leader.
            return Ok(());
        }
        if self.replica.disk_limits.is_group_short.load(Ordering::Relaxed) {
            return Err(Error::refused(ErrorKind::DiskFull));
        }
        if self.replica.disk_limits.rejects_entries() {
            return Err(Error::overloaded(Limit::LeaderDisk, TRANSFER_RETRY_MS));
        }
        Ok(())
    }

    /// Like [`Self::check_growth`] for the small writes of locks, which may use part of the disk reserve.
    ///
    /// # Errors
    /// See [`Self::check_growth`].
    pub fn check_lock_growth(&self) -> Result<(), Error> {
        let limits = &self.replica.disk_limits;
        if limits.has_room_for_locks.load(Ordering::Relaxed) && !limits.rejects_entries() {
            return Ok(());
        }
        self.check_growth()
    }

    /// The free space that this replica lacked for the last snapshot that it was offered, or 0 if it has applied
    /// anything since.
    #[must_use]
    pub fn missing_snapshot_bytes(&self) -> u64 {
        let shortage = *self.replica.disk_limits.snapshot_shortage.lock();
        let applied_index = self.replica.progress.applied().id.index;
        if shortage.applied_index == applied_index { shortage.missing_bytes } else { 0 }
    }

    pub(crate) fn set_missing_snapshot_bytes(&self, missing_bytes: u64) {
        let mut shortage = self.replica.disk_limits.snapshot_shortage.lock();
        shortage.missing_bytes = missing_bytes;
        shortage.applied_index = self.replica.progress.applied().id.index;
    }

    /// Whether this replica refuses entries and leadership, because its disk is full (N4).
    #[must_use]
    pub fn has_full_disk(&self) -> bool {
        self.replica.disk_limits.rejects_entries()
    }

    /// The header of a control entry. It repeats the last applied time, so the group's clock does not advance (W5).
    pub(crate) fn control_header(&self, version: u16) -> ControlEntry {
        ControlEntry {
            version,
            group_time_ms: self.group_time_ms(),
            wall_ms: self.env.clock.wall_ms(),
        }
    }

    /// Proposes a control entry, bypassing the batcher, and waits until it is applied. The caller holds the replica's
    /// `control_entry_lock`. Fails with `NotLeader` or `OutcomeUnknown`.
    pub(crate) async fn propose_control(&self, entry: Bytes) -> Result<EntryId, Error> {
        match Box::pin(self.raft.client_write(Command(entry))).await {
            Ok(written) => Ok(entry_id(&written.log_id)),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(self.not_leader())
            }
            Err(_) => Err(Error::unknown(ErrorKind::OutcomeUnknown)),
        }
    }

    /// The number and total size of the operations that wait to be proposed.
    #[must_use]
    pub fn queued(&self) -> (usize, usize) {
        self.batcher.queued()
    }

    /// Marks this replica as possibly corrupt after a failed integrity check. The replica stops serving reads and
    /// writes, and transfers leadership as soon as another voter can take it.
    pub fn distrust(&self, reason: &str) {
        self.replica.health.distrust(reason);
        self.batcher.wake();
    }

    /// Why the replica is suspected of corruption, if it is.
    #[must_use]
    pub fn distrusted(&self) -> Option<String> {
        self.replica.health.distrusted()
    }

    pub(crate) fn check_trusted(&self) -> Result<(), Error> {
        self.check_alive()?;
        match self.replica.health.distrusted() {
            Some(reason) => Err(Error::not_ready(reason)),
            None => Ok(()),
        }
    }

    pub(crate) fn check_alive(&self) -> Result<(), Error> {
        match self.replica.health.halted() {
            Some(reason) => Err(Error::not_ready(reason)),
            None => Ok(()),
        }
    }

    /// Transfers leadership to the voter on node `to` (H3). Not cancel-safe.
    ///
    /// Proposals are paused until the target has flushed the whole log, then the lease is revoked. If the target does
    /// not catch up within `limit`, nothing changes. Once openraft starts the transfer it cannot be undone: openraft
    /// rejects writes and sends no heartbeats for the rest of the term, which only an election ends.
    ///
    /// # Errors
    /// `NotLeader` if this replica is not the leader; `NotReady` if there is no link to the target; `NoQuorum` if the
    /// target does not catch up in time.
    pub async fn transfer(&self, to: NodeId, limit: Duration) -> Result<(), Error> {
        let Some(vote) = self.replica.lease.view().leading else { return Err(self.not_leader()) };
        if !self.is_leader() {
            return Err(self.not_leader());
        }
        let target = self.status().members.into_iter().find(|m| m.node == to && m.voter);
        let Some(target) = target.filter(|member| member.replica != self.replica.me) else {
            return Err(Error::bad_request("node", format!("node {to} is not a voting follower")));
        };
        if !self.links.is_up(to) {
            let reason = format!("no link to node {to}");
            return Err(Error::not_ready(reason));
        }
        tracing::debug!(group = %self.id(), %to, term = vote.term, "starting a leadership transfer");
        let pause_guard = self.batcher.pause();
        let ready = tokio::time::timeout(limit, async {
            self.batcher.idle().await;
            self.wait_flushed(target.replica, 0).await;
        });
        if ready.await.is_err() && !self.waits_only_for_apply(target.replica) {
            return Err(Error::refused(ErrorKind::NoQuorum));
        }
        let revoked =
            self.replica.lease.change(|state| state.view().leading == Some(vote) && state.revoke());
        // Point of no return: either the transfer starts or the term is already over.
        let is_started =
            revoked && self.raft.trigger().transfer_leader(target.replica.0).await.is_ok();
        drop(pause_guard);
        if !is_started {
            return Err(self.not_leader());
        }
        let mut view = self.replica.lease.watch();
        let over = view.wait_for(|view| view.leading != Some(vote));
        if tokio::time::timeout(SUCCESSOR_TIMEOUT, over).await.is_err() {
            tracing::debug!(group = %self.id(), %to, "resigning, because the target has not taken over");
            self.announce_resignation(vote);
        }
        Ok(())
    }

    /// Whether the whole log is committed and flushed by `target`, but this node's disk keeps it from being applied here.
    /// Such a leader may never finish its entry in flight, and must be able to hand over nevertheless.
    fn waits_only_for_apply(&self, target: ReplicaId) -> bool {
        let log = self.log.state();
        let Some(last) = log.last else { return false };
        let has_slow_reads = self.links.connectivity().speeds.lookup_us() >= MIN_SLOW_US;
        log.committed == Some(last)
            && (has_slow_reads || self.replica.appends.synced_index() < last.index)
            && self.applied_index() < last.index
            && self.wait_flushed(target, last.index).now_or_never().is_some()
    }

    /// Tells the other voters that this leader has resigned.
    fn announce_resignation(&self, vote: Vote) {
        let from_leader =
            v1::Vote { term: vote.term, leader: vote.leader.0, committed: vote.committed };
        for member in self.status().members.into_iter().filter(|member| member.voter) {
            let Some(link) = self.links.find(member.node) else { continue };
            let route = Route { group: self.id(), from: self.replica(), to: member.replica };
            let body = Body::Campaign(v1::Campaign { from_leader: Some(from_leader) });
            // A voter that misses this message campaigns on its election timeout.
            link.call(route, Lane::Control, body, Box::new(drop));
        }
    }

    /// Waits until `replica` has flushed the leader's whole log, which reaches at least `min_index`. Cancel-safe.
    pub(crate) async fn wait_flushed(&self, replica: ReplicaId, min_index: u64) {
        let mut metrics = self.raft.metrics();
        loop {
            let now = metrics.borrow_watched().clone();
            let flushed = now
                .replication
                .as_ref()
                .and_then(|matched| matched.get(&replica.0).cloned().flatten())
                .map_or(0, |id| id.index);
            if now.last_log_index.is_some_and(|last| flushed == last && last >= min_index)
                || metrics.changed().await.is_err()
            {
                return;
            }
        }
    }

    /// Waits until every member has flushed the leader's whole log, which reaches at least `min_index`. Cancel-safe.
    pub(crate) async fn wait_all_flushed(&self, min_index: u64) {
        for member in self.membership().members {
            self.wait_flushed(member.replica, min_index).await;
        }
    }

    /// Whether a leader was heard from within `span`, even one that is not in this replica's membership.
    #[must_use]
    pub fn has_heard_leader(&self, span: Duration) -> bool {
        let (now, last_contact) = (self.env.clock.boot(), self.replica.promises.last_contact());
        last_contact.is_some_and(|last_contact| now.since(last_contact.at) <= span)
    }

    pub(crate) fn not_leader(&self) -> Error {
        self.replica.not_leader()
    }

    pub(crate) fn stopped(&self) -> Error {
        Error::unknown(ErrorKind::NotReady { reason: "the replica has stopped".to_owned() })
    }

    /// The term and id with which this replica leads. Fails without a valid lease or during a leadership transfer.
    pub(crate) fn require_lease(&self) -> Result<Vote, Error> {
        let view = self.replica.lease.view();
        let Some(vote) = view.leading else { return Err(self.not_leader()) };
        if view.revoked || self.batcher.is_paused() {
            return Err(Error::not_ready("a leadership transfer is in progress"));
        }
        if !self.replica.lease.is_valid(self.env.clock.boot()) {
            return Err(Error::refused(ErrorKind::NoQuorum));
        }
        Ok(vote)
    }

    /// The last applied index. To wait for a change without missing it, call this *before* reading the state, then pass
    /// the result to [`Group::wait_applied_beyond`].
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.replica.progress.applied().id.index
    }

    /// Waits, without a timeout, until an entry above `index` is applied and visible. Cancel-safe.
    pub async fn wait_applied_beyond(&self, index: u64) {
        self.replica.progress.wait_applied(index.saturating_add(1)).await;
    }

    /// The group's state machine version at the last applied entry.
    #[must_use]
    pub fn machine_version(&self) -> u16 {
        self.replica.progress.applied().machine_version
    }

    /// The log index of the last split that this replica has applied, or 0.
    #[must_use]
    pub fn last_split(&self) -> u64 {
        self.replica.splits.lock().last().map_or(0, |split| split.index)
    }

    /// The seal with which a merge has ended the group, once this replica has applied it. To learn that the replica has
    /// passed an index without a seal, read [`Group::applied_index`] first.
    #[must_use]
    pub fn seal(&self) -> Option<Arc<v1::AppliedSeal>> {
        self.replica.seal.lock().clone()
    }

    /// The merge that has created the group. `None` while the replica is empty.
    #[must_use]
    pub fn origin(&self) -> Option<Arc<v1::AppliedMerge>> {
        self.replica.origin.lock().clone()
    }

    pub(crate) fn check_unsealed(&self) -> Result<(), Error> {
        match self.seal() {
            Some(_) => Err(Error::not_ready(format!("a merge has ended group {}", self.id()))),
            None => Ok(()),
        }
    }

    /// The group's replicated clock at the last applied log entry.
    #[must_use]
    pub fn group_time_ms(&self) -> u64 {
        self.replica.progress.applied().group_time_ms
    }

    /// The group's replicated clock now, for reporting remaining TTLs. Nothing may expire by it (W5).
    ///
    /// It is the time of the last applied entry plus the interval since, up to the step that a new leader would take.
    #[must_use]
    pub fn estimated_time_ms(&self) -> u64 {
        self.replica.estimated_time_ms()
    }

    /// The time that the next log entry would get on the group's replicated clock. `None` unless this replica leads and
    /// has applied an entry of its term.
    #[must_use]
    pub fn clock_ms(&self) -> Option<u64> {
        let view = self.replica.lease.view();
        view.leading.filter(|_| view.own_entry_applied).map(|vote| self.batcher.group_time(vote))
    }

    /// The wall time at which the newest entry in the log was proposed, if that is known. May read from disk.
    #[must_use]
    pub fn last_entry_wall_ms(&self) -> Option<u64> {
        last_entry_wall_ms(&self.log)
    }

    /// Halts the replica if openraft has stopped with a fatal error, and stops openraft after a panic.
    pub(crate) fn halt_on_fatal_error(&self) {
        if self.replica.health.has_panicked() {
            // The core may have survived, and its heartbeats would prevent an election. The first poll stops it.
            self.replica.lease.change(LeaseState::revoke);
            let _ = self.raft.shutdown().now_or_never();
        }
        let state = self.raft.metrics().borrow_watched().running_state.clone();
        // Stopping is expected during node shutdown.
        if let Err(fatal) = state
            && !self.env.tasks.is_stopping()
        {
            self.replica.health.halt(&fatal.to_string());
        }
    }

    /// Cheaper than [`Self::role`]. A halted replica is no leader, although it never learns of its successor.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.replica.lease.view().leading.is_some() && self.replica.health.halted().is_none()
    }

    #[must_use]
    pub fn role(&self) -> (Role, u64) {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let term = metrics.vote.leader_id.term;
        if self.is_leader() {
            return (Role::Leader, term);
        }
        let voter = metrics.membership_config.voter_ids().any(|id| id == self.replica.me.0);
        (if voter { Role::Follower } else { Role::Learner }, term)
    }

    /// The effective membership as this replica knows it. Clones openraft's metrics.
    #[must_use]
    pub fn membership(&self) -> MembershipView {
        MembershipView::of(&self.raft.metrics().borrow_watched().clone())
    }

    /// The replica's current status. Clones openraft's metrics twice.
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let (role, term) = self.role();
        let membership = MembershipView::of(&metrics);
        let applied = self.replica.progress.applied();
        let fatal = || metrics.running_state.as_ref().err().map(ToString::to_string);
        let (stopped, distrusted) =
            (self.replica.health.halted().or_else(fatal), self.distrusted());
        GroupStatus {
            group: self.replica.group,
            replica: self.replica.me,
            role,
            term,
            leader: self.replica.presumed_leader().map(|(_, node)| node),
            last_index: metrics.last_log_index.unwrap_or(0),
            applied_index: applied.id.index,
            group_time_ms: applied.group_time_ms,
            lease_valid: self.replica.lease.is_valid(self.env.clock.boot()),
            is_distrusted: stopped.is_none() && distrusted.is_some(),
            halted: stopped.or(distrusted),
            members: membership.members,
            membership_index: membership.index,
            membership_committed: membership.committed,
            joint: membership.joint,
        }
    }
}

pub(crate) fn last_entry_wall_ms(log: &GroupLog) -> Option<u64> {
    let last = log.state().last?.index;
    let newest_first = (last.saturating_sub(MAX_ENTRIES_SEARCHED)..=last).rev();
    newest_first.filter(|index| !log.is_unreadable(*index)).find_map(|index| {
        let entry = log.entries(index..index + 1, 1).ok()?.pop()?;
        let Payload::Normal(command) = entry_from_log(entry).ok()?.payload else { return None };
        match Decoded::read(command.0).ok()? {
            Decoded::Operations(body) => Some(body.wall_ms),
            _ => None,
        }
    })
}
