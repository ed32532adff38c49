//! A simulated process: the production [`Node`] with a simulated clock, random numbers, disk, network and engine.
//!
//! On most machines the engine survives a restart, minus its last batches, and the node purges its log. On the others a
//! restart empties the engine, so every boot replays the log, starting from the retained snapshot files if there are
//! any.
//!
//! A task drives the log writer instead of a thread. It sleeps before each write and sync to simulate disk latency.
//!
//! Invariant: a process is installed on its machine before its node starts, so that faults can also hit startup.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_engine::EngineKind;
use annulus_node::{LogDriver, MemoryBudget, Node, Options};
use annulus_peers::{DEFAULT_MACHINE_VERSION, MAX_MACHINE_VERSION, Timing};
use annulus_raft::{Group, Host};
use annulus_runtime::{Blocking, Clock, Env, OnEnd, Random, Tasks};
use annulus_types::{GroupId, NodeId, ShardId};
use annulus_wal::{Wal, Writer};
use tokio::sync::Notify;

use crate::invariants::alive;
use crate::machine::{Boot, Machine};
use crate::routes::{CLIENT_PORT, HTTP_PORT, PEER_PORT, host_of};
use crate::trace::Trace;
use crate::world::World;

/// The size of the log's in-memory cache. It is small, so that entries have to be read back from disk.
const LOG_TAIL_BYTES: usize = 64 << 10;
/// The interval between comparisons of replica digests. It is short, so that they overlap with faults.
const VERIFY_INTERVAL: Duration = Duration::from_secs(5);
/// The wall clock time at the start of a run.
const WALL_START_MS: u64 = 1_700_000_000_000;

pub(crate) struct Process {
    pub(crate) id: NodeId,
    pub(crate) boot: Boot,
    pub(crate) env: Env,
    node: OnceLock<Arc<Node>>,
}

/// The default timing, with less frequent pings and polls, which are the most expensive part to simulate.
fn cheap_timing() -> Timing {
    let (ping, poll) = (Duration::from_millis(200), Duration::from_millis(500));
    Timing { ping, poll, ..Timing::default() }
}

impl Process {
    pub(crate) fn new(world: &World, machine: &Machine, boot: Boot) -> Arc<Self> {
        let id = machine.plan.node;
        let env = Env {
            clock: Clock::simulated(machine.plan.clock_per_mille, WALL_START_MS),
            random: machine.sequence(),
            network: world.network(host_of(id)),
            disk: Arc::new(machine.disk.process()),
            tasks: Tasks::new(),
            blocking: Blocking::Inline,
        };
        Arc::new(Self { id, boot, env, node: OnceLock::new() })
    }

    /// Starts the node in a task that the process owns.
    pub(crate) fn start(self: &Arc<Self>, world: &Arc<World>, machine: &Arc<Machine>) {
        let options = self.options(world, machine);
        let (process, world) = (Arc::clone(self), Arc::clone(world));
        self.env.tasks.spawn("start", OnEnd::Ignore, async move {
            let error = match Node::start(process.env.clone(), options).await {
                Ok(node) => {
                    // A process starts only one node, so this cannot fail.
                    let _ = process.node.set(node);
                    world.trace.line(format_args!("node {}", process.id), "started");
                    return;
                }
                Err(error) => error,
            };
            // Startup errors are expected if the process is being killed, and after a read in a hole.
            let (machine, error) = (world.machine(process.id), format!("{error:#}"));
            if machine.is_out_of_space() || machine.engine.holes().await_restart() {
                process.env.tasks.request_stop(&error);
            } else if !process.is_exiting(&world) {
                world.violation(alive::did_not_start(process.id, &error));
            }
        });
    }

    fn options(&self, world: &World, machine: &Arc<Machine>) -> Options {
        let at = |port| SocketAddr::new(host_of(self.id), port);
        // A new node joins through the older ones. A wiped node may be the oldest, so it lists all.
        let size = world.plan.size;
        let last = if self.boot.wipes > 0 { size.nodes } else { size.initial_nodes.max(self.id.0) };
        let others = (1..=last).map(NodeId).filter(|other| *other != self.id);
        Options {
            node_id: self.id,
            data_dir: self.data_dir(),
            listen: at(CLIENT_PORT),
            peer_listen: at(PEER_PORT),
            http_listen: at(HTTP_PORT),
            advertise: String::new(),
            peer_advertise: String::new(),
            join: others.map(|it| SocketAddr::new(host_of(it), PEER_PORT).to_string()).collect(),
            zone: world.plan.zone_of(self.id),
            weight: 100,
            is_storage: true,
            is_manager: true,
            engine: EngineKind::Memory,
            timing: if world.plan.has_default_timing { Timing::default() } else { cheap_timing() },
            log: annulus_wal::Options {
                segment_bytes: machine.plan.segment_bytes,
                tail_bytes: LOG_TAIL_BYTES,
                checked_bytes: if machine.plan.keeps_engine { 0 } else { u64::MAX },
            },
            observer: Default::default(),
            verify_interval: machine.plan.keeps_engine.then_some(VERIFY_INTERVAL),
            log_driver: Arc::new(LogTask {
                machine: Arc::clone(machine),
                trace: world.trace.clone(),
            }),
            log_budget: machine.plan.log_budget(),
            snapshot_rate: world.plan.snapshot_rate,
            memory: memory_of(self.id),
            engine_override: machine.open_engine(),
            slow_apply: Duration::ZERO,
            ignores_broken_links: world.plan.ignores_broken_links,
            console_keys: None,
            http_kv: false,
            http_hosts: Vec::new(),
            tls: None,
            auth: Default::default(),
            target_machine_version: if world.plan.upgrades_version {
                MAX_MACHINE_VERSION
            } else {
                DEFAULT_MACHINE_VERSION
            },
        }
    }

    /// Each wipe switches to a new path, so that the node starts with an empty data directory.
    pub(crate) fn data_dir(&self) -> PathBuf {
        PathBuf::from(format!("/data-{}", self.boot.wipes))
    }

    pub(crate) fn set_wall_offset(&self, offset_ms: i64) {
        self.env.clock.simulate_wall_jump(WALL_START_MS.saturating_add_signed(offset_ms));
    }

    /// The node, once it has started.
    pub(crate) fn node(&self) -> Option<&Arc<Node>> {
        self.node.get()
    }

    /// The Raft host, once the node has joined the cluster.
    pub(crate) fn host(&self) -> Option<Arc<Host>> {
        self.node()?.host()
    }

    pub(crate) fn group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.host()?.group(id)
    }

    /// The shards that this node serves for a group.
    pub(crate) fn shards_of(&self, group: GroupId) -> Vec<ShardId> {
        let shards = self.node().into_iter().flat_map(|node| node.shards().all());
        shards.filter(|shard| shard.group == group).map(|shard| shard.id).collect()
    }

    /// Whether the process is stopping or a fault is about to kill it.
    pub(crate) fn is_exiting(&self, world: &World) -> bool {
        self.env.tasks.is_stopping() || world.machine(self.id).is_doomed()
    }
}

/// Runs the write-ahead log's write loop in a task instead of a thread.
struct LogTask {
    machine: Arc<Machine>,
    trace: Trace,
}

impl fmt::Debug for LogTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogTask").finish_non_exhaustive()
    }
}

impl LogDriver for LogTask {
    fn drive(&self, env: &Env, log: &Wal, writer: Writer) -> io::Result<()> {
        let work = Arc::new(Notify::new());
        let ring = Arc::clone(&work);
        log.on_work(Box::new(move || ring.notify_one()));
        let writing = WriterLoop {
            writer,
            work,
            machine: Arc::clone(&self.machine),
            times: self.machine.sequence(),
            tasks: env.tasks.clone(),
            trace: self.trace.clone(),
        };
        env.tasks.spawn("log writer", OnEnd::StopNode, writing.run());
        Ok(())
    }
}

struct WriterLoop {
    writer: Writer,
    work: Arc<Notify>,
    machine: Arc<Machine>,
    times: Random,
    tasks: Tasks,
    trace: Trace,
}

impl WriterLoop {
    /// Writes until the log fails or the process stops. Dropping the writer fails pending writes, so none hangs.
    async fn run(mut self) {
        loop {
            tokio::select! {
                biased;
                _ = self.tasks.stop_requested() => return,
                () = self.work.notified() => {}
            }
            if self.machine.is_hung() {
                self.writer.simulate_hung_sync();
                self.tasks.stop_requested().await;
                return;
            }
            let time = self.machine.sync_time(&self.times);
            tokio::select! {
                biased;
                _ = self.tasks.stop_requested() => return,
                () = tokio::time::sleep(time) => {}
            }
            // Inject the failure here so that it hits the log, not another file such as the peers' boot history (N1).
            let fails = self.machine.take_sync_failure();
            if fails {
                self.machine.disk.fail_next_syncs(1);
            }
            let stepped = self.writer.step();
            if fails && matches!(stepped, Ok(0)) {
                // Nothing was synced, so defer the failure to the next step.
                self.machine.disk.fail_next_syncs(0);
                self.machine.fail_next_log_sync();
            }
            if let Err(error) = stepped {
                let node = self.machine.plan.node;
                self.trace.line(format_args!("node {node}"), format_args!("log: {error}"));
                return;
            }
        }
    }
}

/// Nodes with odd ids have no key cache, so they send hints as leaders and use them as followers (W9).
fn memory_of(node: NodeId) -> MemoryBudget {
    let memory = MemoryBudget::default_budget();
    if node.0.is_multiple_of(2) { memory } else { MemoryBudget { key_cache: 0, ..memory } }
}
