//! The Raft host of a process: its groups, log, engine and peer links.
//!
//! The storage and manager roles share one host, because separate logs would double every sync.
//!
//! The host is the entry point to a set of services, which `start` connects. Each holds only the handles that it needs,
//! and none refers to the host. `open` opens replicas, `membership::retire` destroys them, and `recovery` rebuilds
//! groups without a majority. `ticker`, `polls`, `log_purge` and `checkpointer` are background tasks, and `heartbeats`
//! runs per replica. The background tasks hold their services weakly, so they do not keep the engine open.

mod checkpointer;
mod disk_limits;
mod heartbeats;
pub(crate) mod leadership;
mod link_watch;
mod load;
mod log_purge;
pub(crate) mod open;
pub(crate) mod options;
pub(crate) mod polls;
mod rebalancing;
pub(crate) mod recovery;
mod replica_tasks;
mod retention;
mod start;
mod ticker;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_engine::Engine;
use annulus_peers::{AddressBook, Capabilities, Links, ManagerEpoch, Speeds};
use annulus_proto::v1;
use annulus_runtime::Env;
use annulus_types::{Error, GroupId, NodeId, ReplicaId, halt};
use annulus_wal::{Damage, StreamId, Wal};
use futures_util::future::BoxFuture;
use tonic::{Status, Streaming};

use crate::cut::Cuts;
use crate::error::HostError;
use crate::group::Group;
use crate::host::checkpointer::Checkpointer;
use crate::host::disk_limits::DiskLimits;
use crate::host::leadership::{LeaderChange, Leadership};
use crate::host::link_watch::LinkWatch;
use crate::host::log_purge::LogPurger;
use crate::host::open::{GroupSpec, Opener};
use crate::host::options::Options;
use crate::host::recovery::Recovery;
use crate::host::ticker::Ticker;
use crate::lease::LeaseState;
use crate::machine::Machine;
use crate::membership::retire::Retirement;
use crate::merge::Merge;
use crate::merge::build::ChildBuilder;
use crate::merge::remains::Remains;
use crate::metrics::syncs::SyncMeter;
use crate::metrics::traffic::{Meter, MoveTraffic};
use crate::metrics::work::WriteStats;
use crate::overload::Overload;
use crate::registry::Registry;
use crate::replica::disk_space::DiskSpace;
use crate::split::Split;
use crate::storage::ownership;
use crate::storage::stores::Stores;
use crate::transport::server::{FrameStream, PeerServer};
use crate::transport::snapshot_receiver::SnapshotReceiver;
use crate::types::group_state::GroupState;
use crate::upgrade::Upgrades;

/// Runs all Raft groups of one process.
pub struct Host {
    opener: Opener,
    retirement: Arc<Retirement>,
    recovery: Recovery,
    child_builder: Arc<ChildBuilder>,
    remains: Remains,
    cuts: Cuts,
    upgrades: Upgrades,
    peer_server: Arc<PeerServer>,
    snapshot_receiver: SnapshotReceiver,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) disk_limits: Arc<DiskLimits>,
    pub(crate) checkpointer: Arc<Checkpointer>,
    ticker: Arc<Ticker>,
    link_watch: Arc<LinkWatch>,
    log_purger: Arc<LogPurger>,

    pub(crate) env: Env,
    options: Arc<Options>,
    pub(crate) stores: Stores,
    pub(crate) links: Arc<Links>,
    meter: Arc<Meter>,
    pub(crate) syncs: Arc<SyncMeter>,
    registry: Arc<Registry>,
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

    /// Opens a replica, or returns it if it is already open. A new replica is made durable before it joins in. Not
    /// cancel-safe.
    ///
    /// # Errors
    /// If the replica was destroyed, belongs to a previous manager, or conflicts with another replica of its group; if
    /// its log is corrupt; or if the log, the engine or openraft fails.
    pub fn open_group(
        &self,
        spec: GroupSpec,
        machine: Arc<dyn Machine>,
    ) -> BoxFuture<'_, Result<Arc<Group>, HostError>> {
        // Boxed because an `async fn` would be compiled, with all of openraft, in each crate that awaits it.
        Box::pin(self.opener.open(spec, machine))
    }

    /// Closes the group's halted or corrupt replica so that `new_replica` can replace it. The old replica is reported
    /// as unavailable from then on. Does nothing if no other replica is open. Not cancel-safe.
    ///
    /// # Errors
    /// `Occupied` if the open replica is healthy, has panicked and may not be closed, or does not stop in time.
    pub async fn close_failed_replica(
        &self,
        group: GroupId,
        new_replica: ReplicaId,
        may_close_panicked: bool,
    ) -> Result<(), HostError> {
        self.opener.close_failed_replica(group, new_replica, may_close_panicked).await
    }

    /// Destroys replicas (H4).
    #[must_use]
    pub fn retirement(&self) -> &Arc<Retirement> {
        &self.retirement
    }

    /// Recovers groups that have lost their majority (H8).
    #[must_use]
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// Holds and captures groups for a backup (R6).
    #[must_use]
    pub fn cuts(&self) -> &Cuts {
        &self.cuts
    }

    /// The replicas in the data directory, which must be opened at startup.
    #[must_use]
    pub fn stored_replicas(&self) -> Vec<(GroupId, ReplicaId)> {
        self.stores.wal.streams().into_iter().map(|stream| (stream.group, stream.replica)).collect()
    }

    /// The replicas in the data directory that cannot be opened, each with the reason.
    #[must_use]
    pub fn absent(&self) -> Vec<(GroupId, ReplicaId, String)> {
        let streams = self.stores.wal.streams().into_iter();
        let reason = |stream: StreamId| match self.stores.wal.damage(stream) {
            Some(damage) => {
                let Damage { file, offset, reason } = damage;
                Some(format!("{file} is corrupt at byte {offset}: {reason}"))
            }
            None => {
                let lost = self.registry.absent(stream);
                lost.map(|(_, reason)| match reason.as_str() {
                    recovery::FROZEN | halt::PANICKED | halt::PANICKED_OPENING => reason,
                    _ => format!("the replica's state is lost: {reason}"),
                })
            }
        };
        let absent = streams.filter_map(|s| Some((s.group, s.replica, reason(s)?)));
        absent.collect()
    }

    /// The replicas that are halted or closed because of a panic.
    #[must_use]
    pub fn panicked(&self) -> Vec<StreamId> {
        let mut streams: Vec<StreamId> = self.stores.wal.streams().into_iter().collect();
        streams.retain(|stream| match self.registry.replica(*stream) {
            Some(group) => group.replica.health.has_panicked(),
            None => {
                self.registry.absent(*stream).is_some_and(|(_, reason)| halt::is_panic(&reason))
            }
        });
        streams
    }

    /// Whether the replica stays closed because it is frozen, or because the engine lacks its state.
    #[must_use]
    pub fn has_lost_state(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.registry.absent(StreamId { group, replica }).is_some()
    }

    /// The shared log, for its counters.
    #[must_use]
    pub fn wal(&self) -> &Wal {
        &self.stores.wal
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

    /// Keeps a link to each of `nodes`, which are those of the routing table, and watches for broken ones.
    pub fn set_nodes(&self, nodes: std::collections::BTreeSet<NodeId>) {
        self.links.set_nodes(nodes);
    }

    /// The link to each other node of the routing table. Sorted by node.
    #[must_use]
    pub fn peer_links(&self) -> Vec<v1::PeerLink> {
        self.links.describe()
    }

    /// How fast this node's replies and lookups have recently been.
    #[must_use]
    pub fn speeds(&self) -> Speeds {
        self.links.connectivity().speeds.clone()
    }

    #[must_use]
    pub fn broken_links(&self) -> u32 {
        u32::try_from(self.links.connectivity().broken().len()).unwrap_or(u32::MAX)
    }

    /// The number of leaderships that this node has handed over because of broken links.
    #[must_use]
    pub fn link_handovers(&self) -> u64 {
        self.link_watch.handovers.load(Ordering::Relaxed)
    }

    /// The peers that this node cannot dial because of a broken link. A link also counts as broken for a while after it
    /// has healed, or if only the peer cannot dial.
    #[must_use]
    pub fn unreachable_peers(&self) -> Vec<NodeId> {
        let mut peers = self.links.connectivity().broken();
        peers.retain(|node| !self.links.is_up(*node));
        peers
    }

    /// Whether `node` reports that it must not lead `group`.
    #[must_use]
    pub fn is_unfit(&self, node: NodeId, group: GroupId) -> bool {
        self.links.is_unfit(node, group)
    }

    /// Whether `node` has more broken links than this node, so that it would hand a leadership back.
    #[must_use]
    pub fn has_worse_links(&self, node: NodeId) -> bool {
        let (own, connectivity) = (&self.options.own, self.links.connectivity());
        !own.ignores_broken_links && connectivity.rank(node) > connectivity.rank(own.info.id)
    }

    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.stores.engine
    }

    #[must_use]
    pub fn address_book(&self) -> &Arc<AddressBook> {
        &self.links.book
    }

    #[must_use]
    pub fn is_linked(&self, node: NodeId) -> bool {
        self.links.is_up(node)
    }

    /// The nodes that share a group with this one and answer its pings.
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

    /// Like [`Host::round_trip`], but without the time that messages wait for a busy node.
    #[must_use]
    pub fn distance(&self) -> std::time::Duration {
        std::time::Duration::from_micros(self.links.connectivity().speeds.farthest_us())
    }

    #[must_use]
    pub fn overload(&self) -> &Overload {
        &self.opener.overload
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

    /// Verifies a replica's checkpoint files, if the engine needs any. Bad or missing files are rewritten later.
    pub async fn verify_checkpoint(&self, group: &Group) {
        self.checkpointer.verify_checkpoint(group).await;
    }

    pub fn set_disk_space(&self, space: DiskSpace) {
        self.disk_limits.set_disk_space(space);
    }

    /// Sets the free space that the copies of moves must leave. It also bounds the log on a tight disk (N4).
    pub fn set_disk_reserve(&self, bytes: u64) {
        self.stores.snapshots.set_reserve_bytes(bytes);
        self.disk_limits.set_reserve_bytes(bytes);
    }

    /// Whether this node has only its reserve left, or less.
    #[must_use]
    pub fn is_short_of_disk(&self) -> bool {
        self.disk_limits.is_short_of_disk()
    }

    /// The latest leaderships that this node has taken since it started, oldest first.
    #[must_use]
    pub fn leader_changes(&self) -> Vec<LeaderChange> {
        self.opener.leader_changes.lock().iter().copied().collect()
    }

    /// Tries to transfer every leadership to a reachable voter, allowing `limit` per group.
    pub async fn transfer_leaderships(&self, limit: Duration) {
        self.link_watch.is_leaving.store(true, Ordering::Relaxed);
        self.leadership.transfer_all(limit).await;
    }

    /// The cluster's state machine version, which all groups have or are about to get. It comes from the manager or from
    /// a local group that has been upgraded, and is `None` until there is either.
    #[must_use]
    pub fn cluster_version(&self) -> Option<u16> {
        self.upgrades.cluster_version()
    }

    /// Starts upgrading the storage groups that this node leads to `version`, capped at the highest supported version.
    /// Call this with the version in every heartbeat reply from the manager. The next call retries failures.
    pub fn upgrade_groups(&self, version: u32) {
        self.upgrades.upgrade_groups(version);
    }

    /// Whether this node's engine provides the checkpoints that splits and merges need.
    #[must_use]
    pub fn can_split(&self) -> bool {
        self.stores.engine.is_crash_safe()
    }

    /// Splits a group that this node leads. Dropping the future does not cancel the split.
    ///
    /// # Errors
    /// `NotReady`, `NotLeader` or `NoQuorum` if nothing has changed. `OutcomeUnknown` if the group may have split.
    pub async fn split(&self, group: Arc<Group>, command: v1::SplitGroup) -> Result<(), Error> {
        if !self.can_split() {
            return Err(Error::not_ready("the storage engine of this node cannot split groups"));
        }
        Split { group, command }.run().await
    }

    /// Starts the merge of two groups that this node leads. After a success the first group is sealed, and the nodes
    /// finish the merge by themselves. Dropping the future does not cancel it.
    ///
    /// # Errors
    /// `BadRequest`, `NotReady`, `NotLeader` or `NoQuorum` if this call has sealed nothing. `OutcomeUnknown` if it may
    /// have.
    pub async fn merge(&self, command: v1::MergeGroups) -> Result<(), Error> {
        if !self.can_split() {
            return Err(Error::not_ready("the storage engine of this node cannot merge groups"));
        }
        Merge::new(&self.registry, command)?.run().await
    }

    /// Finishes the merges that this node cannot finish alone, and destroys their sources (M8, M9).
    #[must_use]
    pub fn remains(&self) -> &Remains {
        &self.remains
    }

    /// The origin and the seal of a closed replica, as far as its state is readable. May read from disk.
    #[must_use]
    pub fn stored_merges(
        &self,
        group: GroupId,
        replica: ReplicaId,
    ) -> (Option<Arc<v1::AppliedMerge>>, Option<Arc<v1::AppliedSeal>>) {
        let engine = self.stores.engine.as_ref();
        let is_owner = ownership::owner(engine, group).is_ok_and(|owner| owner == Some(replica));
        let state = GroupState::load(engine, group).ok().filter(|_| is_owner).unwrap_or_default();
        (state.origin, state.seal)
    }

    /// Whether the node has no trace of `group`, so that a split or a merge can still create it (S3). May read from
    /// disk.
    #[must_use]
    pub fn can_create_child(&self, group: GroupId) -> bool {
        // The answer is the same for every replica of the group.
        let child = StreamId { group, replica: ReplicaId(0) };
        self.stores.children.can_create(child).unwrap_or(true)
    }

    /// The replicas of new groups that this node has yet to open.
    #[must_use]
    pub fn pending_children(&self) -> Vec<(GroupId, ReplicaId)> {
        let pending = self.stores.children.pending(false);
        pending.iter().map(|child| (child.group, child.replica)).collect()
    }

    /// Like [`Self::pending_children`], but their state no longer changes, so the caller can load and open them.
    #[must_use]
    pub fn claim_children(&self) -> Vec<(GroupId, ReplicaId)> {
        let pending = self.stores.children.pending(true);
        pending.iter().map(|child| (child.group, child.replica)).collect()
    }

    /// Waits until there is a pending child. Only one task may wait. Cancel-safe.
    pub async fn wait_for_children(&self) {
        while self.stores.children.pending(false).is_empty() {
            self.stores.children.added.notified().await;
        }
    }

    /// Serves one link until the peer disconnects.
    pub fn accept_link(&self, frames: Streaming<v1::Frame>) -> FrameStream {
        self.peer_server.accept_link(frames)
    }

    /// Serves a link that [`annulus_peers::plain::divert`] has accepted, until it closes or the node stops.
    pub async fn serve_plain_link(&self, stream: annulus_runtime::Stream) {
        Arc::clone(&self.peer_server).serve_plain_link(stream).await;
    }

    /// Receives and installs a snapshot. If the future is dropped, the complete files stay for a retry, and an
    /// installation that has started goes on.
    ///
    /// # Errors
    /// If the snapshot is rejected; nothing has changed then. `RESOURCE_EXHAUSTED` asks the sender to offer the same
    /// files again.
    pub async fn accept_snapshot(
        &self,
        parts: Streaming<v1::SnapshotPart>,
    ) -> Result<v1::SnapshotReply, Status> {
        self.snapshot_receiver.accept_snapshot(parts).await
    }

    /// Stops every group. All leases are revoked first, so that no reads are served during shutdown.
    pub async fn shut_down(&self) {
        for group in self.groups() {
            group.replica.lease.change(LeaseState::revoke);
        }
        for group in self.groups() {
            // The Raft core is stopped even if this fails.
            let _ = group.raft.shutdown().await;
            group.replica.health.end();
        }
        self.stores.wal.close();
    }
}
