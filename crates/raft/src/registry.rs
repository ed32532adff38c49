//! The registry of a host's replicas: open ones, closing ones, and those that cannot be opened.
//!
//! Invariant: at most one replica per group is open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_types::{GroupId, ReplicaId};
use annulus_wal::StreamId;
use parking_lot::{Mutex, RwLock};

use crate::error::HostError;
use crate::group::Group;
use crate::lease::LeaseState;

/// The timeout for openraft's tasks to exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
#[error("openraft did not shut down in time")]
pub(crate) struct StillRunning;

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

    /// The open replica that writes to `stream`.
    pub(crate) fn replica(&self, stream: StreamId) -> Option<Arc<Group>> {
        self.group(stream.group).filter(|group| group.replica() == stream.replica)
    }

    /// The open groups, sorted by id.
    pub(crate) fn groups(&self) -> Vec<Arc<Group>> {
        self.open.read().values().cloned().collect()
    }

    pub(crate) fn opened(&self, group: &Arc<Group>) {
        self.open.write().insert(group.id(), Arc::clone(group));
    }

    /// Closes a replica, if it is open, and waits for its tasks to exit. After a timeout the replica stays closed and
    /// the next call waits again. The caller must hold the lifecycle lock.
    pub(crate) async fn close(&self, stream: StreamId) -> Result<Option<Arc<Group>>, StillRunning> {
        let Some(group) = self.end(stream) else { return Ok(None) };
        group.replica.lease.change(LeaseState::revoke);
        group.replica.health.end();
        let outcome = async {
            // The Raft core is stopped even if this fails.
            let _ = group.raft.shutdown().await;
            group.replica.health.until_machine_ended().await;
        };
        tokio::time::timeout(SHUTDOWN_TIMEOUT, outcome).await.map_err(|_| StillRunning)?;
        self.closing.lock().remove(&stream);
        Ok(Some(group))
    }

    /// Moves an open replica to the closing set and returns it. Also returns a replica that is already closing.
    fn end(&self, stream: StreamId) -> Option<Arc<Group>> {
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

    /// Records that an older replica can never be opened again, because `other` has replaced it.
    pub(crate) fn mark_superseded(&self, stream: StreamId, other: ReplicaId) -> HostError {
        let reason = format!("replaced by replica {other} of the same group");
        self.set_absent(stream, 0, &reason);
        HostError::StateLost { begins_after: 0, reason }
    }

    pub(crate) fn clear_absent(&self, stream: StreamId) {
        self.absent.lock().remove(&stream);
    }
}
