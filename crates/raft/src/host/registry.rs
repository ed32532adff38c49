//! The registry of a host's replicas: open ones, closing ones, and those that cannot be opened.
//!
//! Invariant: at most one replica per group is open.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_types::{GroupId, ReplicaId};
use annulus_wal::StreamId;
use parking_lot::{Mutex, RwLock};

use crate::group::Group;

#[derive(Default)]
pub(crate) struct Registry {
    open: RwLock<BTreeMap<GroupId, Arc<Group>>>,
    /// Closed replicas whose tasks have not exited yet.
    closing: Mutex<BTreeMap<StreamId, Arc<Group>>>,
    /// Replicas whose state is lost, with the last purged index and the reason. Cached because a retry would read all
    /// snapshot files again.
    absent: Mutex<BTreeMap<StreamId, (u64, String)>>,
    /// Serializes opening and destroying replicas.
    pub(crate) lifecycle: tokio::sync::Mutex<()>,
}

impl Registry {
    pub(crate) fn group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.open.read().get(&id).cloned()
    }

    /// The open groups, sorted by id.
    pub(crate) fn groups(&self) -> Vec<Arc<Group>> {
        self.open.read().values().cloned().collect()
    }

    pub(crate) fn opened(&self, group: &Arc<Group>) {
        self.open.write().insert(group.id(), Arc::clone(group));
    }

    /// Moves an open replica to the closing set and returns it. Also returns a replica that is already closing.
    pub(crate) fn end(&self, stream: StreamId) -> Option<Arc<Group>> {
        let mut closing = self.closing.lock();
        if let Some(group) = closing.get(&stream) {
            return Some(Arc::clone(group));
        }
        let mut open = self.open.write();
        let is_open = open.get(&stream.group).is_some_and(|it| it.replica() == stream.replica);
        if !is_open {
            return None;
        }
        let group = open.remove(&stream.group)?;
        closing.insert(stream, Arc::clone(&group));
        Some(group)
    }

    /// Forgets a closing replica whose tasks have exited.
    pub(crate) fn ended(&self, stream: StreamId) {
        self.closing.lock().remove(&stream);
    }

    pub(crate) fn closing_of(&self, group: GroupId) -> Vec<ReplicaId> {
        let closing = self.closing.lock();
        let streams = closing.keys().filter(|stream| stream.group == group);
        streams.map(|stream| stream.replica).collect()
    }

    pub(crate) fn absent(&self, stream: StreamId) -> Option<(u64, String)> {
        self.absent.lock().get(&stream).cloned()
    }

    pub(crate) fn set_absent(&self, stream: StreamId, begins_after: u64, reason: &str) {
        self.absent.lock().insert(stream, (begins_after, reason.to_owned()));
    }

    pub(crate) fn clear_absent(&self, stream: StreamId) {
        self.absent.lock().remove(&stream);
    }
}
