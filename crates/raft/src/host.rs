//! The Raft host of a process: its groups, log, engine and peer links.
//!
//! The storage and manager roles share one host, because separate logs would double every sync. `start` creates the
//! host, `open` opens replicas, `membership::retire` destroys them, and `recovery` rebuilds groups without a majority.
//! `ticker`, `polls`, `log_purge` and `checkpointer` are its background tasks, and `heartbeats` runs per replica.

mod checkpointer;
mod disk_limits;
mod heartbeats;
pub(crate) mod leadership;
mod log_purge;
pub(crate) mod open;
pub(crate) mod options;
mod polls;
pub(crate) mod recovery;
mod registry;
mod replica_tasks;
mod start;
mod ticker;

use std::sync::Arc;
use std::sync::atomic::AtomicU16;

use annulus_engine::Engine;
use annulus_peers::{AddressBook, Capabilities, Links, ManagerEpoch};
use annulus_proto::v1;
use annulus_runtime::Env;
use annulus_types::{GroupId, NodeId, ReplicaId};
use annulus_wal::{Damage, StreamId, Wal};

use crate::group::Group;
use crate::host::options::Options;
use crate::host::registry::Registry;
use crate::metrics::syncs::SyncMeter;
use crate::metrics::traffic::{Meter, MoveTraffic};
use crate::metrics::work::WriteStats;
use crate::proposal::batcher::QueueBudget;
use crate::replica::disk_space::NodeDiskSpace;
use crate::snapshot::store::SnapshotStore;
use crate::storage::children::Children;
use crate::storage::long_work::LongWork;
use crate::weaken::Weakened;

/// Runs all Raft groups of one process.
pub struct Host {
    pub(crate) env: Env,
    pub(crate) options: Options,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) wal: Wal,
    pub(crate) links: Arc<Links>,
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) long_work: Option<Arc<LongWork>>,
    pub(crate) meter: Arc<Meter>,
    pub(crate) syncs: Arc<SyncMeter>,
    pub(crate) registry: Registry,
    pub(crate) children: Arc<Children>,
    /// The state machine version in the manager's last heartbeat reply, or 0 before the first one.
    pub(crate) announced_version: AtomicU16,
    pub(crate) disk_space: NodeDiskSpace,
    pub(crate) queue_budget: Arc<QueueBudget>,
    pub(crate) leader_changes: leadership::LeaderChanges,
    pub(crate) weaken: Weakened,
}

impl Host {
    #[must_use]
    pub fn group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.registry.group(id)
    }

    /// All groups, sorted by id.
    #[must_use]
    pub fn groups(&self) -> Vec<Arc<Group>> {
        self.registry.groups()
    }

    /// The replicas in the data directory, which must be opened at startup.
    #[must_use]
    pub fn stored_replicas(&self) -> Vec<(GroupId, ReplicaId)> {
        self.wal.streams().into_iter().map(|stream| (stream.group, stream.replica)).collect()
    }

    /// The replicas in the data directory that cannot be opened, each with the reason.
    #[must_use]
    pub fn absent(&self) -> Vec<(GroupId, ReplicaId, String)> {
        let streams = self.wal.streams().into_iter();
        let reason = |stream: StreamId| match self.wal.damage(stream) {
            Some(damage) => {
                let Damage { file, offset, reason } = damage;
                Some(format!("{file} is corrupt at byte {offset}: {reason}"))
            }
            None => {
                let lost = self.registry.absent(stream);
                lost.map(|(_, reason)| match reason.as_str() {
                    recovery::FROZEN => reason,
                    _ => format!("the replica's state is lost: {reason}"),
                })
            }
        };
        let absent = streams.filter_map(|s| Some((s.group, s.replica, reason(s)?)));
        absent.collect()
    }

    /// The shared log, for its counters.
    #[must_use]
    pub fn wal(&self) -> &Wal {
        &self.wal
    }

    /// The bytes sent and received to fill new replicas since the process started.
    #[must_use]
    pub fn move_traffic(&self) -> MoveTraffic {
        self.meter.read()
    }

    #[must_use]
    pub fn write_stats(&self) -> WriteStats {
        self.meter.work.read(self.links.frames())
    }

    /// The histograms of write stages and log syncs.
    #[must_use]
    pub fn histograms(&self) -> [Box<dyn prometheus::core::Collector>; 2] {
        [Box::new(self.meter.stages.family.clone()), Box::new(self.syncs.histogram.clone())]
    }

    /// The recent latency of the disk, including a sync that has not finished. Does no I/O.
    #[must_use]
    pub fn sync_latency(&self) -> v1::SyncLatency {
        self.syncs.latency()
    }

    /// Measures an idle disk for [`Host::sync_latency`]. The caller must apply a timeout.
    ///
    /// # Errors
    /// If the probe file cannot be written.
    pub async fn probe_disk(&self) -> std::io::Result<()> {
        Arc::clone(&self.syncs).probe(&self.env, &self.options.own.dir).await
    }

    /// The round-trip time of each link, which is `None` while the link is down. Sorted by node.
    #[must_use]
    pub fn round_trips(&self) -> Vec<(NodeId, Option<std::time::Duration>)> {
        self.links.round_trips()
    }

    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    #[must_use]
    pub fn address_book(&self) -> &Arc<AddressBook> {
        &self.links.book
    }

    #[must_use]
    pub fn is_linked(&self, node: NodeId) -> bool {
        self.links.is_up(node)
    }

    /// The nodes that answer this one's pings.
    #[must_use]
    pub fn live_peers(&self) -> Vec<NodeId> {
        let now = self.env.clock.boot();
        self.links.up().into_iter().filter(|node| !self.links.is_suspected(*node, now)).collect()
    }

    /// The longest round-trip time to a live peer.
    #[must_use]
    pub fn round_trip(&self) -> std::time::Duration {
        self.links.round_trip()
    }

    /// The versions and features that `node` supports; `None` while the link to it is down. Also works for this node.
    /// Check this before using an optional peer feature.
    #[must_use]
    pub fn capabilities(&self, node: NodeId) -> Option<Capabilities> {
        self.links.capabilities(node)
    }

    /// Durably records the incarnation (data directory id) that the manager admits for each node. Others are rejected
    /// from now on, and previously admitted ones forever (N1). The caller must never pass an older table than before.
    ///
    /// # Errors
    /// If the write fails. The caller must then treat the table as not applied.
    pub async fn admit(&self, admitted: &[(NodeId, u64)]) -> std::io::Result<()> {
        let own = self.options.own.info.id;
        let others: Vec<(NodeId, u64)> =
            admitted.iter().copied().filter(|(node, _)| *node != own).collect();
        self.links.boot_history.admit(&others).await
    }

    /// The data directory id of each other node: the one that the manager admitted, or else the one last observed.
    #[must_use]
    pub fn peer_incarnations(&self) -> Vec<(NodeId, u64)> {
        self.links.boot_history.accepted_incarnations()
    }

    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// The current manager epoch. Its era is 0 until the first manager is known.
    #[must_use]
    pub fn manager_epoch(&self) -> ManagerEpoch {
        self.options.own.manager_epoch()
    }

    /// Switches to this manager epoch unless it is older than the current one. Manager replicas of other epochs are no
    /// longer opened, and their messages are rejected (H6). The caller must have stored the epoch. [`Host::deposed`]
    /// lists the replicas left over from earlier epochs.
    pub fn enter_manager_epoch(&self, epoch: ManagerEpoch) {
        self.options.own.enter_epoch(epoch);
    }

    /// The manager replicas in the data directory that belong to another manager epoch.
    #[must_use]
    pub fn deposed(&self) -> Vec<ReplicaId> {
        let epoch = self.manager_epoch();
        let stored =
            self.stored_replicas().into_iter().filter(|(group, _)| *group == GroupId::MANAGER);
        stored.map(|(_, replica)| replica).filter(|replica| !epoch.admits(*replica)).collect()
    }

    /// Stops every group. All leases are revoked first, so that no reads are served during shutdown.
    pub async fn shut_down(&self) {
        for group in self.groups() {
            group.replica.lease.change(crate::lease::LeaseState::revoke);
        }
        for group in self.groups() {
            // The Raft core is stopped even if this fails.
            let _ = group.raft.shutdown().await;
            group.replica.health.end();
        }
        self.wal.close();
    }
}
