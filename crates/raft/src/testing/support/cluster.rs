//! A simulated cluster with one group, and the faults that tests can inject.
//!
//! Nodes are numbered from 1. Node 1 bootstraps the group and is its first leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::MIN_MACHINE_VERSION;
use annulus_runtime::{Blocking, Clock, Env, Random, Tasks};
use annulus_simulated::{Cut, SimDisk, SimWorld};
use annulus_types::{Error, NodeId, NodeInfo, ReplicaId, ShardId};
use annulus_wal::{EntryId, LogState, StreamId, Wal};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::entry::{EntryBody, Operation};
use crate::error::HostError;
use crate::group::Group;
use crate::host::Host;
use crate::proposal::Proposed;
use crate::testing::support::node::{Crash, GROUP, Rows, TestNode, host_of, info_of, replica_of};
use crate::testing::support::registers;
use crate::types::Command;
use crate::weaken::Weakened;

/// A timeout that no operation in a healthy cluster reaches.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

const SHARD: ShardId = ShardId(1);

pub(crate) fn ms(span: u64) -> Duration {
    Duration::from_millis(span)
}

/// Advances simulated time. To wait for a condition, use [`until`].
pub(crate) async fn pass(span: Duration) {
    tokio::time::sleep(span).await;
}

/// Advances simulated time until `holds` returns `true`. Panics after [`TIMEOUT`].
pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        pass(ms(1)).await;
    }
}

pub(crate) fn log_state(wal: &Wal, node: u32) -> LogState {
    let stream = StreamId { group: GROUP, replica: replica_of(node) };
    wal.log(stream).expect("the replica exists").state()
}

pub(crate) struct TestCluster {
    world: SimWorld,
    everyone: Vec<NodeInfo>,
    nodes: BTreeMap<u32, TestNode>,
    weaken: Weakened,
}

impl TestCluster {
    /// Starts a healthy cluster in which all links are up and node 1 leads.
    pub(crate) async fn new(nodes: u32, seed: u64, weaken: Weakened) -> Self {
        Box::pin(Self::with_members(nodes, nodes, seed, weaken)).await
    }

    /// Like [`Self::new`], but only the first `members` nodes host a replica.
    pub(crate) async fn with_members(
        nodes: u32,
        members: u32,
        seed: u64,
        weaken: Weakened,
    ) -> Self {
        let random = Random::seeded(seed);
        let world = SimWorld::new(random.clone());
        let everyone: Vec<NodeInfo> = (1..=nodes).map(info_of).collect();
        let mut cluster = Self { world, everyone, nodes: BTreeMap::new(), weaken };
        for number in 1..=nodes {
            let mut node = TestNode::new(number, random.u64());
            node.start(&cluster.world, &cluster.everyone, weaken).await;
            cluster.nodes.insert(number, node);
        }
        until("all links are up", || cluster.is_meshed()).await;
        // Node 1 opens last, because it requests votes immediately.
        for number in (2..=members).rev() {
            let opened = cluster.node(number).open(BTreeMap::new()).await;
            opened.expect("a new replica opens");
        }
        let founders = (1..=members).map(|number| (replica_of(number), NodeId(number))).collect();
        cluster.node(1).open(founders).await.expect("a new replica opens");
        until("node 1 leads", || cluster.has_lease(1)).await;
        cluster
    }

    pub(crate) fn node(&self, number: u32) -> &TestNode {
        self.nodes.get(&number).expect("the node exists")
    }

    pub(crate) fn is_meshed(&self) -> bool {
        self.nodes.keys().all(|from| {
            let mut others = self.nodes.keys().filter(|to| *to != from);
            others.all(|to| self.host(*from).is_linked(NodeId(*to)))
        })
    }

    pub(crate) fn host(&self, node: u32) -> &Arc<Host> {
        &self.node(node).process().host
    }

    pub(crate) fn group(&self, node: u32) -> Arc<Group> {
        self.host(node).group(GROUP).expect("the replica is open")
    }

    /// The open replica of a node, if the node is running and has one.
    pub(crate) fn try_group(&self, node: u32) -> Option<Arc<Group>> {
        self.node(node).running()?.host.group(GROUP)
    }

    pub(crate) async fn propose(
        &self,
        node: u32,
        name: &str,
        value: u64,
        limit: Duration,
    ) -> Result<Proposed, Error> {
        let group = self.group(node);
        group.propose(SHARD, registers::set(name, value), limit).await
    }

    /// Sets a register directly through openraft, on any node that accepts the write, and returns the entry's index.
    /// This bypasses the lease and the batcher.
    pub(crate) async fn write_unguarded(&self, name: &str, value: u64) -> u64 {
        let everyone: Vec<u32> = self.nodes.keys().copied().collect();
        self.write_unguarded_at(&everyone, name, value).await
    }

    /// Like [`Self::write_unguarded`], but only on `nodes`.
    pub(crate) async fn write_unguarded_at(&self, nodes: &[u32], name: &str, value: u64) -> u64 {
        let operation = Operation { shard: SHARD, body: registers::set(name, value) };
        let (version, operations) = (MIN_MACHINE_VERSION, vec![operation]);
        let body = EntryBody { version, group_time_ms: 0, wall_ms: 0, operations, hints: None };
        let command = Command(body.encode());
        let deadline = Instant::now() + TIMEOUT;
        loop {
            for number in nodes {
                let group = self.group(*number);
                let write = Box::pin(group.raft.client_write(command.clone()));
                if let Ok(Ok(written)) = tokio::time::timeout(ms(2000), write).await {
                    return written.log_id.index;
                }
            }
            assert!(Instant::now() < deadline, "no node accepted the write");
            pass(ms(10)).await;
        }
    }

    pub(crate) async fn read(
        &self,
        node: u32,
        name: &str,
        strict: bool,
        limit: Duration,
    ) -> Result<Option<u64>, Error> {
        self.group(node).read_grant(strict, limit).await?;
        Ok(self.register(node, name))
    }

    /// Reads a register directly from a node's engine, without any checks.
    pub(crate) fn register(&self, node: u32, name: &str) -> Option<u64> {
        self.registers(node).get(name).copied()
    }

    pub(crate) fn registers(&self, node: u32) -> BTreeMap<String, u64> {
        self.node(node).registers()
    }

    pub(crate) fn everyone_holds(&self, name: &str, value: u64) -> bool {
        self.nodes.keys().all(|node| self.register(*node, name) == Some(value))
    }

    pub(crate) fn applied(&self, node: u32) -> EntryId {
        self.group(node).replica.progress.applied().id
    }

    /// A node's disk, whether or not the node is running.
    pub(crate) fn disk(&self, node: u32) -> &SimDisk {
        self.node(node).disk()
    }

    pub(crate) fn log_state(&self, node: u32) -> LogState {
        log_state(self.host(node).wal(), node)
    }

    /// Whether a node considers itself the leader.
    pub(crate) fn leads(&self, node: u32) -> bool {
        self.group(node).replica.lease.view().leading.is_some()
    }

    pub(crate) fn has_lease(&self, node: u32) -> bool {
        let group = self.group(node);
        group.replica.lease.is_valid(group.env.clock.boot())
    }

    /// Waits until one of `nodes` holds a valid lease, and returns it.
    pub(crate) async fn leader_among(&self, nodes: &[u32]) -> u32 {
        let find = || nodes.iter().copied().find(|node| self.has_lease(*node));
        until("one of the nodes has a valid lease", || find().is_some()).await;
        find().expect("a leader was just found")
    }

    /// Blocks apply on a node until the returned sender is dropped.
    pub(crate) async fn hold_apply(&self, node: u32) -> oneshot::Sender<()> {
        let (release, released) = oneshot::channel::<()>();
        let group = self.group(node);
        let request = group.raft.external_state_machine_request(move |_machine| {
            Box::pin(async move {
                // Sending and dropping both release the block.
                let _ = released.await;
            })
        });
        request.await.expect("the Raft core is running");
        release
    }

    pub(crate) fn set_sync_time(&self, node: u32, sync_time: Duration) {
        self.node(node).process().disk.set_sync_time(sync_time);
    }

    pub(crate) fn stall_disk(&self, node: u32, stalled: bool) {
        self.node(node).process().disk.stall(stalled);
    }

    /// Stalls a node's disk right after the first sync at which `when` returns `true`.
    pub(crate) fn stall_disk_when(
        &self,
        node: u32,
        when: impl FnMut(&Wal) -> bool + Send + 'static,
    ) {
        self.node(node).process().disk.stall_when(when);
    }

    /// Holds back all traffic between two nodes until [`Self::heal`].
    pub(crate) fn partition(&self, a: u32, b: u32) {
        self.world.cut(host_of(a), host_of(b), Cut::Hold);
    }

    /// Like [`Self::partition`], but in one direction.
    pub(crate) fn silence(&self, from: u32, to: u32) {
        self.world.cut_one_way(host_of(from), host_of(to), Cut::Hold);
    }

    /// Breaks all connections between two nodes, which can reconnect at once.
    pub(crate) fn reset_connections(&self, a: u32, b: u32) {
        self.world.cut(host_of(a), host_of(b), Cut::Reset);
        self.heal(a, b);
    }

    pub(crate) fn heal(&self, a: u32, b: u32) {
        self.world.heal(host_of(a), host_of(b));
    }

    /// The reasons that peers gave for permanently rejecting the node's data directory.
    pub(crate) fn dead_reasons(&self, node: u32) -> Vec<String> {
        self.node(node).process().dead.lock().clone()
    }

    pub(crate) fn boots(&self, node: u32) -> u64 {
        self.node(node).boots()
    }

    /// A copy of a node's current data directory.
    pub(crate) fn image(&self, node: u32) -> SimDisk {
        self.node(node).image()
    }

    pub(crate) fn replace_data_dir(&mut self, node: u32, disk: SimDisk, boots: u64) {
        self.nodes.get_mut(&node).expect("the node exists").replace_data_dir(disk, boots);
    }

    /// Gives a stopped node an empty data directory.
    pub(crate) fn wipe(&mut self, node: u32) {
        self.nodes.get_mut(&node).expect("the node exists").wipe();
    }

    /// Copies a node's data directory to a new machine, without starting it. Other methods address it by `machine`.
    pub(crate) fn copy_data_dir(&mut self, node: u32, machine: u32) {
        let copy = self.node(node).copy_to(machine);
        let previous = self.nodes.insert(machine, copy);
        assert!(previous.is_none(), "the machine is already in use");
    }

    pub(crate) async fn stop(&mut self, node: u32, how: Crash) {
        let ending = self.nodes.get_mut(&node).expect("the node exists");
        ending.stop(&self.world, how).await;
    }

    pub(crate) async fn restart(&mut self, node: u32, rows: Rows) -> Result<(), HostError> {
        let starting = self.nodes.get_mut(&node).expect("the node exists");
        match rows {
            Rows::Kept => {}
            Rows::SyncedOnly => starting.lose_unsynced_rows(),
            Rows::Lost => starting.lose_rows(),
        }
        starting.start(&self.world, &self.everyone, self.weaken).await;
        starting.open(BTreeMap::new()).await
    }

    /// Sets the highest state machine version that the node supports after its next start.
    pub(crate) fn set_machine_version(&mut self, node: u32, machine_version: u16) {
        let changing = self.nodes.get_mut(&node).expect("the node exists");
        changing.set_machine_version(machine_version);
    }

    /// Sets the node's log budget for its next start.
    pub(crate) fn set_log_budget(&mut self, node: u32, bytes: u64) {
        self.nodes.get_mut(&node).expect("the node exists").set_log_budget(bytes);
    }

    /// From its next start, the node has an engine that, like sled, may lose synced data.
    pub(crate) fn distrust_engine(&mut self, node: u32) {
        self.nodes.get_mut(&node).expect("the node exists").trusts_engine = false;
    }

    /// Restarts a node without opening its replica.
    pub(crate) async fn start(&mut self, node: u32) {
        let starting = self.nodes.get_mut(&node).expect("the node exists");
        starting.start(&self.world, &self.everyone, self.weaken).await;
    }

    /// Opens a replica with a custom id on a node.
    pub(crate) async fn open_replica(
        &self,
        node: u32,
        replica: ReplicaId,
    ) -> Result<(), HostError> {
        self.node(node).open_replica(replica, BTreeMap::new()).await
    }

    /// Creates or reopens a node's replica.
    pub(crate) async fn open_again(&self, node: u32) -> Result<(), HostError> {
        self.node(node).open(BTreeMap::new()).await
    }

    /// Like [`Self::restart`], but first purges the log up to the applied entry, which it returns.
    pub(crate) async fn restart_purged(&mut self, node: u32) -> EntryId {
        let starting = self.nodes.get_mut(&node).expect("the node exists");
        starting.start(&self.world, &self.everyone, self.weaken).await;
        starting.open_purged().await.expect("the log is intact")
    }

    /// An environment for a process outside the cluster.
    pub(crate) fn stranger(&self) -> Env {
        Env {
            clock: Clock::simulated(1000, 0),
            random: Random::seeded(0),
            network: Arc::new(self.world.network(host_of(200))),
            disk: Arc::new(SimDisk::new(Random::seeded(0))),
            tasks: Tasks::new(),
            blocking: Blocking::Inline,
        }
    }
}
