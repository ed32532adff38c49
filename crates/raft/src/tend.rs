//! The tasks of one replica, from its opening to its end.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use annulus_runtime::OnEnd;
use annulus_wal::StreamId;
use futures_util::FutureExt as _;

use crate::digest::Maker;
use crate::group::Group;
use crate::host::Host;
use crate::leadership::tell_leadership;
use crate::packer::ExpiryPacer;
use crate::weaken::Weaken;

impl Host {
    /// Begins them. `held`: the folder held the replica at the start.
    pub(crate) fn tend(&self, group: &Arc<Group>, held: bool) {
        let (packer, raft) = (Arc::clone(&group.packer), group.raft.clone());
        let (replica, tasks) = (Arc::clone(&group.replica), self.env.tasks.clone());
        let pacer = ExpiryPacer {
            engine: Arc::clone(&self.engine),
            max_backlog_bytes: self.options.backlog_bytes,
        };
        self.env.tasks.spawn("packer", OnEnd::Ignore, async move {
            let packing = AssertUnwindSafe(packer.run(raft, pacer)).catch_unwind();
            tokio::select! {
                // However it ended: a part is missing.
                _ = packing => tasks.request_stop("task packer ended"),
                // Its replica does not need it any more.
                () = replica.health.until_ended() => {}
            }
        });

        let leading = Arc::clone(group);
        self.env.tasks.spawn("leadership log", OnEnd::Ignore, async move {
            let replica = Arc::clone(&leading.replica);
            tokio::select! {
                () = tell_leadership(leading) => {}
                () = replica.health.until_ended() => {}
            }
        });

        group.replica.digests.begin();
        let maker = Maker {
            of: StreamId { group: group.id(), replica: group.replica() },
            digests: Arc::clone(&group.replica.digests),
            store: Arc::clone(&self.snapshots),
            engine: Arc::clone(&self.engine),
            machine: Arc::clone(&group.machine),
            is_late: self.weaken.is(Weaken::LateDigest),
        };
        let replica = Arc::clone(&group.replica);
        self.env.tasks.spawn("digests", OnEnd::Ignore, async move {
            tokio::select! {
                () = maker.run() => {}
                () = replica.health.until_ended() => {}
            }
        });

        if held {
            let raft = group.raft.clone();
            let lease = self.options.own.timing.lease;
            self.env.tasks.spawn("vote quarantine", OnEnd::Ignore, async move {
                // N3: a promise given before the restart may still hold for one lease.
                tokio::time::sleep(lease).await;
                raft.runtime_config().elect(true);
            });
        }
    }
}
