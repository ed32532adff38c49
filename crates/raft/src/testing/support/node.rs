//! One node of a test cluster: its persistent state and its current process.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::{MemoryEngine, Row};
use annulus_peers::{AddressBook, Capabilities, DEFAULT_MACHINE_VERSION, OnDead, Timing};
use annulus_runtime::{Blocking, Clock, Disk, Env, OnEnd, Open, Random, Tasks};
use annulus_simulated::{SimDisk, SimWorld};
use annulus_types::{ClusterId, GroupId, NodeId, NodeInfo, ReplicaId};
use annulus_wal::{EntryId, StreamId, Wal};
use parking_lot::Mutex;

use crate::error::HostError;
use crate::host::Host;
use crate::host::open::GroupSpec;
use crate::host::options::Options;
use crate::testing::support::disk::{DiskSwitch, drive};
use crate::testing::support::process_engine::{ProcessEngine, holding};
use crate::testing::support::registers::{self, Registers};
use crate::testing::support::server::serve;
use crate::types::entry_id;
use crate::types::group_state::GroupState;
use crate::weaken::Weakened;

pub(crate) const CLUSTER: ClusterId = ClusterId([7; 16]);
pub(crate) const GROUP: GroupId = GroupId(5);

/// The replica id of a node. It differs from the node id, so that tests catch a mix-up.
pub(crate) fn replica_of(node: u32) -> ReplicaId {
    ReplicaId(u64::from(node) + 10)
}

pub(crate) fn host_of(node: u32) -> IpAddr {
    IpAddr::from([10, 0, 0, u8::try_from(node).expect("the node number fits into a byte")])
}

fn addr_of(node: u32) -> SocketAddr {
    SocketAddr::new(host_of(node), 7400)
}

pub(crate) fn info_of(node: u32) -> NodeInfo {
    let peer_addr = addr_of(node).to_string();
    NodeInfo { id: NodeId(node), peer_addr, ..NodeInfo::default() }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Crash {
    /// The process dies, but the machine keeps running.
    Kill,
    /// Unsynced data is lost.
    PowerCut,
}

/// Which engine rows survive a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rows {
    Kept,
    /// Only the rows that were synced.
    SyncedOnly,
    Lost,
}

pub(crate) struct TestNode {
    number: u32,
    /// The number of the simulated machine. Equal to `number`, unless this is a copy of another node.
    machine: u32,
    incarnation: u64,
    random: Random,
    disk: SimDisk,
    rows: Arc<MemoryEngine>,
    /// The rows that were synced.
    durable: Arc<Mutex<Vec<Row>>>,
    /// The boot count stored in the data directory.
    boots: u64,
    /// The versions and features that the next process supports.
    capabilities: Capabilities,
    /// The log budget of the next process.
    log_budget: u64,
    /// Whether the next process's engine claims never to lose synced data.
    pub(crate) trusts_engine: bool,
    process: Option<Process>,
}

pub(crate) struct Process {
    pub(crate) host: Arc<Host>,
    pub(crate) disk: Arc<DiskSwitch>,
    /// The reasons that peers gave for permanently rejecting the data directory.
    pub(crate) dead: Arc<Mutex<Vec<String>>>,
    pub(crate) engine: Arc<ProcessEngine>,
}

impl TestNode {
    pub(crate) fn new(number: u32, seed: u64) -> Self {
        let random = Random::seeded(seed);
        let disk = SimDisk::new(random.clone());
        let rows = Arc::new(MemoryEngine::new());
        let (machine, incarnation) = (number, u64::from(number));
        let (durable, capabilities) = (Arc::default(), Capabilities::OWN);
        let (boots, log_budget, process) = (0, u64::MAX, None);
        Self {
            number,
            machine,
            incarnation,
            random,
            disk,
            rows,
            durable,
            boots,
            capabilities,
            log_budget,
            trusts_engine: true,
            process,
        }
    }

    /// A node on another machine with a copy of this node's current data directory.
    pub(crate) fn copy_to(&self, machine: u32) -> Self {
        let Self { number, incarnation, boots, capabilities, log_budget, .. } = *self;
        let fresh = Self::new(number, self.random.u64());
        Self { machine, incarnation, disk: self.image(), boots, capabilities, log_budget, ..fresh }
    }

    pub(crate) fn set_machine_version(&mut self, machine_version: u16) {
        self.capabilities.machine_version = machine_version;
    }

    pub(crate) fn set_log_budget(&mut self, bytes: u64) {
        self.log_budget = bytes;
    }

    pub(crate) fn boots(&self) -> u64 {
        self.boots
    }

    /// A fully synced copy of the node's current data directory.
    pub(crate) fn image(&self) -> SimDisk {
        let copy = SimDisk::new(Random::seeded(self.random.u64()));
        let mut dirs = vec![PathBuf::from("/")];
        while let Some(dir) = dirs.pop() {
            for name in self.disk.list(&dir).expect("the directory exists") {
                let path = dir.join(name);
                match self.disk.open(&path, Open::Read) {
                    Ok(file) => {
                        let len = file.len().expect("in-memory storage cannot fail");
                        let mut data = vec![0; usize::try_from(len).expect("a small file")];
                        file.read_exact_at(&mut data, 0).expect("in-memory storage cannot fail");
                        let twin = copy.open(&path, Open::CreateNew).expect("an empty disk");
                        twin.write_all_at(&data, 0).expect("the disk has space");
                        twin.sync_data().expect("in-memory storage cannot fail");
                    }
                    Err(error) if error.kind() == ErrorKind::IsADirectory => {
                        copy.create_dir_all(&path).expect("the disk has space");
                        dirs.push(path);
                    }
                    Err(error) => panic!("{}: {error}", path.display()),
                }
            }
            copy.sync_dir(&dir).expect("in-memory storage cannot fail");
        }
        copy
    }

    pub(crate) fn replace_data_dir(&mut self, disk: SimDisk, boots: u64) {
        assert!(self.process.is_none(), "the data directory is in use");
        self.disk = disk;
        self.boots = boots;
    }

    /// Empties the data directory, which gives it a new id.
    pub(crate) fn wipe(&mut self) {
        let random = Random::seeded(self.random.u64());
        self.replace_data_dir(SimDisk::new(random), 0);
        self.lose_rows();
        self.incarnation += 1000;
    }

    pub(crate) fn process(&self) -> &Process {
        self.running().expect("the node is running")
    }

    pub(crate) fn running(&self) -> Option<&Process> {
        self.process.as_ref()
    }

    pub(crate) fn disk(&self) -> &SimDisk {
        &self.disk
    }

    pub(crate) fn registers(&self) -> BTreeMap<String, u64> {
        registers::all(&*self.rows)
    }

    /// Starts a process without opening the replica.
    pub(crate) async fn start(
        &mut self,
        world: &SimWorld,
        everyone: &[NodeInfo],
        weaken: Weakened,
    ) {
        assert!(self.process.is_none(), "the node is already running");
        self.boots += 1;
        let random = Random::seeded(self.random.u64());
        let env = Env {
            clock: Clock::simulated(1000, 0),
            random: random.clone(),
            network: Arc::new(world.network(host_of(self.machine))),
            disk: Arc::new(self.disk.process()),
            tasks: Tasks::new(),
            blocking: Blocking::Inline,
        };
        // Segments are small, because each start allocates one in memory.
        let options = annulus_wal::Options {
            segment_bytes: 256 << 10,
            checked_bytes: 0,
            ..Default::default()
        };
        let (disk, salts) = (Arc::clone(&env.disk), random.clone());
        let (wal, writer) =
            Wal::open(disk, Path::new("/log"), options, move || salts.u64()).expect("a log opens");
        let disk = Arc::new(DiskSwitch::default());
        let driven = drive(writer, wal.clone(), Arc::clone(&disk));
        env.tasks.spawn("log writer", OnEnd::Ignore, driven);

        let engine = Arc::new(ProcessEngine::new(
            Arc::clone(&self.rows),
            Arc::clone(&self.durable),
            self.trusts_engine,
        ));
        let book = Arc::new(AddressBook::default());
        book.record_from_table(everyone);
        let boot = (self.boots, random.u64());
        let peer_addr = addr_of(self.machine).to_string();
        let info = NodeInfo { peer_addr, ..info_of(self.number) };
        let dead = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&dead);
        let on_dead = OnDead::new(move |reason| recorded.lock().push(reason.to_owned()));
        let (timing, dir) = (Timing::default(), PathBuf::from("/"));
        let mut own = annulus_peers::Options::new(
            CLUSTER,
            info,
            self.incarnation,
            boot,
            timing,
            dir,
            on_dead,
        );
        own.capabilities = self.capabilities;
        let (slow_apply, machine_goal) = (Duration::ZERO, DEFAULT_MACHINE_VERSION);
        let log_budget = self.log_budget;
        let (backlog_bytes, queue_bytes) = (64 << 20, 64 << 20);
        let options = Options {
            own,
            slow_apply,
            machine_goal,
            log_budget,
            max_log_entries: u64::MAX,
            snapshot_rate: 64 << 20,
            backlog_bytes,
            queue_bytes,
        };
        let host = Host::with_weaken(&env, options, engine.clone(), wal, book, weaken)
            .expect("the default timing is valid");
        let listener = env
            .network
            .listen(addr_of(self.machine))
            .await
            .expect("the previous process has released the address");
        env.tasks.spawn("peer server", OnEnd::Ignore, serve(listener, Arc::clone(&host)));
        // Links are normally created by groups, but bootstrap waits for all of them to be up.
        if self.boots == 1 {
            for other in everyone {
                drop(host.links.find(other.id));
            }
        }
        self.process = Some(Process { host, disk, dead, engine });
    }

    /// Opens the node's replica. `found` lists the initial members when bootstrapping.
    pub(crate) async fn open(&self, found: BTreeMap<ReplicaId, NodeId>) -> Result<(), HostError> {
        self.open_replica(replica_of(self.number), found).await
    }

    /// Like [`Self::open`], with a custom replica id.
    pub(crate) async fn open_replica(
        &self,
        replica: ReplicaId,
        found: BTreeMap<ReplicaId, NodeId>,
    ) -> Result<(), HostError> {
        let spec = GroupSpec { group: GROUP, replica, initial_members: found };
        let host = &self.process().host;
        let machine = Arc::new(Registers(Arc::clone(host.engine())));
        Box::pin(host.open_group(spec, machine)).await.map(drop)
    }

    /// Purges the log up to the applied entry, like a log reset (L7), then opens the replica. Returns that entry.
    pub(crate) async fn open_purged(&self) -> Result<EntryId, HostError> {
        let host = &self.process().host;
        let state = GroupState::load(host.engine().as_ref(), GROUP)?;
        let applied = entry_id(&state.applied.expect("an entry was applied"));
        let stream = StreamId { group: GROUP, replica: replica_of(self.number) };
        host.wal().log(stream)?.purge(applied);
        self.open(BTreeMap::new()).await?;
        Ok(applied)
    }

    /// Stops the process. Sockets and disk are cut off first, so that tasks still running have no effect.
    pub(crate) async fn stop(&mut self, world: &SimWorld, how: Crash) {
        let Process { host, engine, .. } = self.process.take().expect("the node is running");
        world.reset_host(host_of(self.machine));
        match how {
            Crash::Kill => self.disk.kill(),
            Crash::PowerCut => self.disk.crash(),
        }
        engine.end();
        host.env.tasks.request_stop("the process has ended");
        host.env.tasks.wind_down(Duration::ZERO).await;
        for group in host.groups() {
            // The Raft core may already have stopped on a disk error.
            let _ = group.raft.shutdown().await;
        }
    }

    pub(crate) fn lose_rows(&mut self) {
        self.durable.lock().clear();
        self.lose_unsynced_rows();
    }

    pub(crate) fn lose_unsynced_rows(&mut self) {
        assert!(self.process.is_none(), "the node must be stopped first");
        self.rows = Arc::new(holding(&self.durable.lock()));
    }
}
