//! Tracks the new groups that splits, merges and recoveries create on this node, until their replicas are open
//! (S3, S5, M7, M8).
//!
//! A child starts from a *base state*, which has the same log id on every node. Its log begins after that entry, so
//! openraft reads the members from the state and holds an ordinary election. A replica that starts empty instead can
//! vote, and receives a snapshot.
//!
//! # Invariants
//!
//! - A base state is written only if the node has no trace of the group: no rows, log or tombstone, and no attempt to
//!   open or destroy a replica. One lock covers that check and the write.
//! - Corruption that may have hidden unknown replicas is no such trace. It closes every replica that existed then, so
//!   a parent that still runs is younger, and so are its children. A recovery uses newly issued ids.
//! - Apply never waits for a child to open.
//!
//! # Failure
//!
//! A base state whose replica has no log is found at startup, and is pending again. An empty child is found again in
//! its parent's state or removal proof, because the parent is destroyed only after it has a log. After a merge, the
//! sources ask for it again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_engine::{Batch, Engine, EngineError};
use annulus_proto::v1;
use annulus_types::{GroupId, NodeId, ReplicaId};
use annulus_wal::{EntryId, StreamId, Wal};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::HostError;
use crate::storage::ownership;
use crate::types::group_state::GroupState;
use crate::types::{MemberNode, Membership, StoredMembership, log_id};
use crate::weaken::{Weaken, Weakened};

/// The log id of every base state. Index 0 would be mistaken for a group that the cluster's bootstrap creates.
pub(crate) const BASE: EntryId = EntryId { term: 0, leader: ReplicaId(0), index: 1 };

/// The base state of a group with these voters. It takes its clock, version and caught-up flag from `parent`.
pub(crate) fn base_state(
    parent: &GroupState,
    voters: impl IntoIterator<Item = (ReplicaId, NodeId)>,
) -> GroupState {
    let voters: BTreeMap<u64, MemberNode> =
        voters.into_iter().map(|(replica, node)| (replica.0, MemberNode { node })).collect();
    let applied = Some(log_id(BASE));
    let membership = StoredMembership::new(applied, Membership::from(voters));
    GroupState { applied, membership, splits: Vec::new(), origin: None, seal: None, ..*parent }
}

/// The child's replica on the node of replica `parent`, if the split names one.
pub(crate) fn child_of(split: &v1::AppliedSplit, parent: ReplicaId) -> Option<StreamId> {
    let pair = split.replicas.iter().find(|pair| pair.parent == parent.0)?;
    Some(StreamId { group: GroupId(split.child), replica: ReplicaId(pair.child) })
}

/// The replicas of new groups that are waiting to be opened.
pub(crate) struct Children {
    engine: Arc<dyn Engine>,
    wal: Wal,
    known: Mutex<Known>,
    pub(crate) added: Notify,
    /// Notified when a replica has applied a seal, so that the child of its merge can be built at once.
    pub(crate) sealed: Arc<Notify>,
    pub(crate) weaken: Weakened,
}

#[derive(Default)]
struct Known {
    /// Each waiting replica, and whether it starts the first election.
    pending: BTreeMap<GroupId, (ReplicaId, bool)>,
    /// The groups of which this process has begun to open or destroy a replica, or has refused to open one.
    claimed: BTreeSet<GroupId>,
}

impl Children {
    pub(crate) fn open(
        engine: Arc<dyn Engine>,
        wal: Wal,
        weaken: Weakened,
    ) -> Result<Self, EngineError> {
        let (added, sealed) = (Notify::new(), Arc::new(Notify::new()));
        let mut children = Self { engine, wal, known: Mutex::default(), added, sealed, weaken };
        for child in ownership::owners(children.engine.as_ref())? {
            if !children.has_log(child)
                && children.wal.damage(child).is_none()
                && GroupState::load(children.engine.as_ref(), child.group)?.applied
                    == Some(log_id(BASE))
            {
                children.known.get_mut().pending.insert(child.group, (child.replica, false));
            }
        }
        Ok(children)
    }

    /// Whether the log has or had a replica of the child's group.
    fn has_log(&self, child: StreamId) -> bool {
        let mut streams = self.wal.streams().into_iter().chain(self.wal.tombstones());
        streams.any(|stream| stream.group == child.group)
    }

    fn is_new(&self, known: &Known, child: StreamId) -> Result<bool, EngineError> {
        Ok(!known.claimed.contains(&child.group)
            && !self.has_log(child)
            && ownership::owner(self.engine.as_ref(), child.group)?.is_none())
    }

    /// Whether [`Self::create`] would write the child's base state now.
    pub(crate) fn can_create(&self, child: StreamId) -> Result<bool, EngineError> {
        Ok(self.is_new(&self.known.lock(), child)? || self.weaken.is(Weaken::ChildCreatedAgain))
    }

    /// Applies the batch that `fill` returns. `fill` is told whether the child is new. Only then does the batch get the
    /// `base` state, and must contain the child's other rows.
    pub(crate) fn create(
        &self,
        child: StreamId,
        base: &GroupState,
        campaigns: bool,
        fill: impl FnOnce(bool) -> Result<Batch, EngineError>,
    ) -> Result<(), EngineError> {
        let mut known = self.known.lock();
        let is_new = self.is_new(&known, child)? || self.weaken.is(Weaken::ChildCreatedAgain);
        let mut batch = fill(is_new)?;
        if is_new {
            batch.put(ownership::owner_key(child.group), child.replica.0.to_be_bytes().to_vec());
            batch.put(GroupState::key(child.group), base.encode());
        }
        self.engine.apply(batch)?;
        if is_new {
            known.pending.insert(child.group, (child.replica, campaigns));
            self.added.notify_one();
        }
        Ok(())
    }

    /// Schedules an empty replica for each of the `splits` that replica `parent` has skipped (S5).
    pub(crate) fn add_skipped(
        &self,
        splits: &[v1::AppliedSplit],
        parent: ReplicaId,
    ) -> Result<(), EngineError> {
        if self.weaken.is(Weaken::ForgetSkippedChild) {
            return Ok(());
        }
        let mut children = splits.iter().filter_map(|split| child_of(split, parent));
        children.try_for_each(|child| self.add_empty(child, false).map(drop))
    }

    /// Schedules an empty replica, unless the node has a trace of its group. Returns whether it did.
    pub(crate) fn add_empty(
        &self,
        child: StreamId,
        is_parent_open: bool,
    ) -> Result<bool, EngineError> {
        let mut known = self.known.lock();
        if !self.is_new(&known, child)? {
            return Ok(false);
        }
        // A closed parent may be older than corruption that hides the child's votes.
        if !is_parent_open && self.wal.damage(child).is_some() {
            // The node then reports the replica as missing, even if another replica still has the child's shards.
            known.claimed.insert(child.group);
            return Ok(false);
        }
        known.pending.insert(child.group, (child.replica, false));
        self.added.notify_one();
        Ok(true)
    }

    /// The applied index of the child that `split` gives to replica `parent`; 0 while that child is empty. `None` if
    /// the split names no such child, or if it has left this node.
    pub(crate) fn applied_index(
        &self,
        split: &v1::AppliedSplit,
        parent: ReplicaId,
    ) -> Result<Option<u64>, EngineError> {
        let Some(child) = child_of(split, parent) else { return Ok(None) };
        let owner = ownership::owner(self.engine.as_ref(), child.group)?;
        let is_replaced = owner.is_some_and(|owner| owner != child.replica);
        if is_replaced || self.wal.tombstones().iter().any(|gone| gone.group == child.group) {
            return Ok(None);
        }
        let state = GroupState::load(self.engine.as_ref(), child.group)?;
        Ok(Some(state.applied.map_or(0, |id| id.index)))
    }

    /// The waiting replicas. With `claim`, their rows no longer change until they are open.
    pub(crate) fn pending(&self, claim: bool) -> Vec<StreamId> {
        let Known { pending, claimed } = &mut *self.known.lock();
        if claim {
            claimed.extend(pending.keys());
        }
        let streams = pending.iter();
        streams.map(|(group, (replica, _))| StreamId { group: *group, replica: *replica }).collect()
    }

    /// Call this before a replica is opened. Returns whether it starts its group's first election.
    ///
    /// # Errors
    /// `Occupied` if another replica of the group is waiting.
    pub(crate) fn claim(&self, stream: StreamId) -> Result<bool, HostError> {
        let mut known = self.known.lock();
        known.claimed.insert(stream.group);
        match known.pending.get(&stream.group) {
            Some((other, _)) if *other != stream.replica => Err(HostError::Occupied(*other)),
            pending => Ok(pending.is_some_and(|(_, campaigns)| *campaigns)),
        }
    }

    /// Call this once a replica has a log, and before it is destroyed.
    pub(crate) fn remove(&self, stream: StreamId) {
        let mut known = self.known.lock();
        known.claimed.insert(stream.group);
        known
            .pending
            .retain(|group, (replica, _)| (*group, *replica) != (stream.group, stream.replica));
    }
}
