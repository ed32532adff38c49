//! The background tasks of one replica. A panic in any of them halts the replica.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use annulus_runtime::OnEnd;
use futures_util::FutureExt as _;

use crate::group::Group;
use crate::host::heartbeats;
use crate::host::leadership::log_leadership_changes;
use crate::host::open::Opener;
use crate::proposal::batcher::expiry::ExpiryPacer;
use crate::proposal::batcher::proposer;
use crate::replica::digest::DigestWorker;
use crate::weaken::Weaken;

impl Opener {
    fn spawn(
        &self,
        name: &'static str,
        group: &Group,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let replica = Arc::clone(&group.replica);
        let task = AssertUnwindSafe(Box::pin(task)).catch_unwind();
        self.env.tasks.spawn(name, OnEnd::Ignore, async move {
            if task.await.is_err() {
                replica.health.halt_after_panic();
            }
        });
    }

    /// Spawns the replica's tasks. `existed` is set if the replica existed before this process opened it.
    pub(super) fn spawn_replica_tasks(&self, group: &Arc<Group>, existed: bool) {
        let (batcher, raft) = (Arc::clone(&group.batcher), group.raft.clone());
        let (replica, tasks) = (Arc::clone(&group.replica), self.env.tasks.clone());
        let machine = Arc::clone(&group.machine);
        let pacer = ExpiryPacer {
            engine: Arc::clone(&self.stores.engine),
            max_backlog_bytes: self.options.backlog_bytes,
        };
        let blocking = self.env.blocking;
        self.spawn("batcher", group, async move {
            let batching = proposer::run(batcher, raft, machine, pacer, blocking);
            tokio::select! {
                // The node cannot work without the batcher.
                () = batching => tasks.request_stop("the batcher task exited"),
                // The replica is being destroyed.
                () = replica.health.until_ended() => {}
            }
        });

        let (leading, changes) = (Arc::clone(group), Arc::clone(&self.leader_changes));
        self.spawn("leadership log", group, async move {
            let replica = Arc::clone(&leading.replica);
            tokio::select! {
                () = log_leadership_changes(leading, changes) => {}
                () = replica.health.until_ended() => {}
            }
        });

        let (timing, is_quarantined) =
            (self.options.own.timing, self.loader.is_quarantined(existed));
        let heartbeats = heartbeats::run(Arc::clone(group), timing, is_quarantined);
        let replica = Arc::clone(&group.replica);
        self.spawn("heartbeats", group, async move {
            tokio::select! {
                biased;
                () = replica.health.until_ended() => {}
                () = heartbeats => {}
            }
        });

        group.replica.digests.begin();
        let worker = DigestWorker {
            stream: group.stream(),
            digests: Arc::clone(&group.replica.digests),
            store: Arc::clone(&self.stores.snapshots),
            engine: Arc::clone(&self.stores.engine),
            machine: Arc::clone(&group.machine),
            is_late: self.weaken.is(Weaken::LateDigest),
        };
        let replica = Arc::clone(&group.replica);
        self.spawn("digests", group, async move {
            tokio::select! {
                () = worker.run() => {}
                () = replica.health.until_ended() => {}
            }
        });
    }
}
