//! openraft's log storage, implemented on one stream of the shared log.
//!
//! # Invariants
//!
//! - `append` makes entries readable before it returns and calls back when they are durable. A failed write is reported
//!   to openraft, which stops the group; the log's writer stops the node.
//! - `save_vote` returns when the vote is durable. The lease is updated *before* the write, so a vote for another
//!   candidate never coexists with a valid lease (R1 c).
//! - The lease learns of a membership when it is appended, before the entry can be sent (R1 b), or when its snapshot is
//!   installed. Truncating the entry reverts that.
//! - A replica starts with the newest membership that its log references (L6), or fails to start.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds, RangeInclusive};
use std::sync::Arc;

use annulus_types::limits::FRAME_BYTES;
use annulus_types::{NodeId, ReplicaId};
use annulus_wal::{Completion, EntryId, GroupLog, WalError};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::entry::is_split_or_seal;
use crate::replica::ReplicaState;
use crate::types::{
    Command, Entry, LogId, Membership, Payload, StoredMembership, TypeConfig, Vote, entry_from_log,
    entry_id, entry_to_log, log_id, vote, wal_vote,
};

/// Memberships by entry index: all that may still be truncated, plus the one before them.
type Memberships = BTreeMap<u64, Membership>;

/// Stands for a payload that is not read yet. No real command is empty.
const PLACEHOLDER: Payload = Payload::Normal(Command(Bytes::new()));

/// The log of one replica; clones share it.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: GroupLog,
    replica: Arc<ReplicaState>,
    memberships: Arc<Mutex<Memberships>>,
    /// The index of an older applied membership that includes this replica, if no newer one does (H4).
    member_at: Option<u64>,
}

/// A callback for a write to the log, and a future that resolves once that write is durable.
pub(crate) fn completion() -> (Completion, impl Future<Output = Result<(), WalError>>) {
    let (done, durable) = oneshot::channel();
    // The caller may have stopped waiting.
    let done = Box::new(move |result| drop(done.send(result)));
    (done, async { durable.await.unwrap_or(Err(WalError::Closed)) })
}

fn failed(error: WalError) -> io::Error {
    io::Error::other(error)
}

fn missing(index: u64) -> io::Error {
    io::Error::other(format!("entry {index} is no longer in the log"))
}

pub(crate) fn membership_of(log: &GroupLog, id: EntryId) -> io::Result<Membership> {
    let found = log.entries(id.index..id.index + 1, FRAME_BYTES).map_err(failed)?;
    let entry = found.into_iter().next().map(entry_from_log).transpose();
    match entry.map_err(io::Error::other)?.map(|entry| entry.payload) {
        Some(Payload::Membership(membership)) => Ok(membership),
        _ => Err(io::Error::other(format!("log entry {id} is not a membership entry"))),
    }
}

/// The index of the newest membership that includes `replica`.
fn newest_with(memberships: &Memberships, replica: ReplicaId) -> Option<u64> {
    let mut newest_first = memberships.iter().rev();
    let includes_replica =
        |(_, membership): &(&u64, &Membership)| membership.get_node(&replica.0).is_some();
    newest_first.find(includes_replica).map(|(index, _)| *index)
}

impl LogStore {
    /// `base` is the applied membership and its index; newer memberships are read from the log. The state machine must
    /// have applied every purged entry.
    ///
    /// # Errors
    /// If the log cannot be read, or references a membership that is in neither the log nor the state machine.
    pub(crate) fn open(
        log: GroupLog,
        replica: Arc<ReplicaState>,
        base: Option<(u64, Membership)>,
    ) -> io::Result<Self> {
        let applied = base.as_ref().map(|(index, _)| *index);
        let mut memberships: Memberships = base.into_iter().collect();
        let (state, logged) = (log.state(), log.memberships());
        // A healthy replica never fails this check. If the referenced entry is not in the log, it was purged. It is
        // also committed, because a reset (L7) or a purge after a snapshot drops references to entries that may have
        // been overwritten. So the state machine has applied it. A new group has no base and still holds every entry.
        if let Some(named) = state.membership
            && !logged.contains(&named)
            && Some(named.index) > applied
        {
            let reason = "which neither the log nor the engine has";
            return Err(io::Error::other(format!(
                "the log references membership {named}, {reason}"
            )));
        }
        let (older, newer): (Vec<EntryId>, Vec<EntryId>) =
            logged.into_iter().partition(|id| Some(id.index) <= applied);
        for id in newer {
            memberships.insert(id.index, membership_of(&log, id)?);
        }
        let mut member_at = None;
        if newest_with(&memberships, replica.me).is_none() {
            // The replica may have been removed. Unreadable entries are skipped.
            let includes_replica = |id: &&EntryId| {
                let membership = membership_of(&log, **id);
                membership.is_ok_and(|membership| membership.get_node(&replica.me.0).is_some())
            };
            member_at = older.iter().rev().find(includes_replica).map(|id| id.index);
        }
        let memberships = Arc::new(Mutex::new(memberships));
        let store = Self { log, replica, memberships, member_at };
        store.publish_membership();
        if let Some(saved) = state.vote {
            // The lease is not updated, because a replica never resumes its leadership after a restart.
            store.replica.promises.vote_restored(saved);
        }
        Ok(store)
    }

    fn publish_membership(&self) {
        let memberships = self.memberships.lock();
        let Some((_, newest)) = memberships.last_key_value() else { return };
        let configs: Vec<BTreeSet<ReplicaId>> = newest
            .get_joint_config()
            .iter()
            .map(|config| config.iter().copied().map(ReplicaId).collect())
            .collect();
        let members: BTreeMap<ReplicaId, NodeId> =
            newest.nodes().map(|(id, member)| (ReplicaId(*id), member.node)).collect();
        let votes = |replica: &ReplicaId| configs.iter().any(|config| config.contains(replica));
        let learners = members.keys().copied().filter(|replica| !votes(replica)).collect();
        self.replica.set_members(members, learners);
        self.replica
            .members
            .set_own_index(newest_with(&memberships, self.replica.me).or(self.member_at));
        self.replica.lease.change(|state| state.membership_appended(configs));
        self.replica.checkpoints.forget_majority();
    }

    /// Replaces all memberships up to entry `last` with the membership of an installed snapshot.
    pub(crate) fn membership_installed(&self, last: u64, stored: &StoredMembership) {
        let Some(id) = stored.log_id().as_ref() else { return };
        {
            let mut memberships = self.memberships.lock();
            memberships.retain(|index, _| *index < id.index || *index > last);
            memberships.insert(id.index, stored.membership().clone());
        }
        self.publish_membership();
    }

    /// Durably marks the node's log, so that releases limited to state machine version 1 refuse to open it.
    pub(crate) async fn upgrade_version(&self) -> io::Result<()> {
        let (done, durable) = completion();
        self.log.upgrade_version(done);
        durable.await.map_err(failed)
    }

    /// The payload of an entry to apply, which is read from the log if the entry has only a placeholder.
    pub(crate) fn payload_of(&self, entry: Entry) -> io::Result<Payload> {
        if entry.payload != PLACEHOLDER {
            return Ok(entry.payload);
        }
        let index = entry.log_id.index;
        let stored = self.read(index..index + 1, FRAME_BYTES)?.pop();
        let stored = stored.filter(|stored| stored.log_id == entry.log_id);
        Ok(stored.ok_or_else(|| missing(index))?.payload)
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let entries = self.log.entries(range, max_bytes).map_err(failed)?;
        entries.into_iter().map(|entry| entry_from_log(entry).map_err(io::Error::other)).collect()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        self.read(clamp_to_log(&self.log, range), usize::MAX)
    }

    /// Streams the entries to apply, with a placeholder for each command. openraft collects this stream, and a backlog
    /// may not fit in memory. The state machine reads each command when it needs it, with [`LogStore::payload_of`].
    async fn entries_stream<R>(&mut self, range: R) -> impl Stream<Item = io::Result<Entry>> + Send
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let store = &*self;
        stream::iter(clamp_to_log(&store.log, range).map(move |index| {
            let id = store.log.id_at(index).ok_or_else(|| missing(index))?;
            // openraft copies a membership from its entry into the proposer's response.
            let membership = store.memberships.lock().get(&index).cloned();
            let payload = membership.map_or(PLACEHOLDER, Payload::Membership);
            Ok(Entry { log_id: log_id(id), payload })
        }))
        // A long backlog must not hold the thread.
        .then(|entry| async {
            tokio::task::coop::consume_budget().await;
            entry
        })
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.log.state().vote.map(vote))
    }

    /// Reads entries for replication, or none if entry `start` is purged. openraft would send later entries as if they
    /// began at `start`.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let stored = clamp_to_log(&self.log, start..end);
        if stored.start == start { self.read(stored, FRAME_BYTES) } else { Ok(Vec::new()) }
    }

    async fn get_key_log_ids(&mut self, range: RangeInclusive<LogId>) -> io::Result<Vec<LogId>> {
        BlankEntryReader(self.log.clone()).get_key_log_ids(range).await
    }
}

/// Returns ids with blank payloads, so that openraft can find leader changes at startup without disk reads.
struct BlankEntryReader(GroupLog);

impl RaftLogReader<TypeConfig> for BlankEntryReader {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let ids = clamp_to_log(&self.0, range).map_while(|index| self.0.id_at(index));
        Ok(ids.map(|id| Entry { log_id: log_id(id), payload: Payload::Blank }).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.state().vote.map(vote))
    }
}

/// Clamps a range to the entries in the log. openraft expects missing entries at either end to be skipped.
fn clamp_to_log(log: &GroupLog, range: impl RangeBounds<u64>) -> Range<u64> {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index + 1,
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    let state = log.state();
    let to = to.min(state.last.map_or(0, |id| id.index + 1));
    let mut from = from.max(state.purged.map_or(0, |id| id.index + 1));
    while from < to && log.id_at(from).is_none() {
        from += 1;
    }
    from..to
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.log.state();
        Ok(LogState {
            last_purged_log_id: state.purged.map(log_id),
            last_log_id: state.last.map(log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = wal_vote(vote);
        self.replica.vote_saved(vote);
        let (done, durable) = completion();
        self.log.save_vote(vote, done);
        durable.await.map_err(failed)?;
        let now = self.replica.clock.boot();
        self.replica.promises.vote_synced(now);
        self.replica.lease.change(|state| state.vote_synced(now));
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if let Some(committed) = committed {
            self.log.save_committed(entry_id(&committed));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log.state().committed.map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut records = Vec::new();
        let mut changed = false;
        for entry in entries {
            if let Payload::Membership(membership) = &entry.payload {
                self.memberships.lock().insert(entry.log_id.index, membership.clone());
                changed = true;
            }
            // The new group has no quorum until the followers have applied this entry.
            if matches!(&entry.payload, Payload::Normal(command) if is_split_or_seal(&command.0)) {
                self.replica.progress.hurry_through(entry.log_id.index);
            }
            records.push(entry_to_log(&entry));
        }
        if changed {
            self.publish_membership();
        }
        // Counted after the membership update, so that the batch that promotes this replica is excluded.
        let sizes = records.iter().map(|record| (record.id.index, record.payload.len()));
        self.replica.catch_up.count_entries(sizes);
        let replica = Arc::clone(&self.replica);
        let last_index = records.last().map_or(0, |record| record.id.index);
        replica.appends.start();
        let done = move |result: Result<(), WalError>| {
            callback.io_completed(result.map_err(failed));
            replica.appends.complete(last_index);
        };
        self.log.append(records, Box::new(done));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.log.truncate_after(last.as_ref().map(entry_id));
        let after = last.map_or(0, |id| id.index + 1);
        let removed = self.memberships.lock().split_off(&after);
        if !removed.is_empty() {
            self.publish_membership();
        }
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.log.purge(entry_id(&upto));
        // The newest membership at or below the purge point must stay known.
        let mut memberships = self.memberships.lock();
        let kept = memberships.range(..=upto.index).next_back().map(|(index, _)| *index);
        if let Some(kept) = kept {
            *memberships = memberships.split_off(&kept);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
