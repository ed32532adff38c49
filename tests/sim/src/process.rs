//! A process of the simulated cluster: a node as it ships ([`Node`]), in a simulated environment.
//!
//! Simulated are clock, randomness, disk, network and engine. Most machines have an engine that comes back without its
//! last batches, and cut their logs. With the others a restart empties it, so that every boot replays the log, from the
//! kept files of a snapshot on where it begins behind one.
//!
//! The log's writer is driven by a task here, not by a thread, and takes simulated time before each
//! step: what it is about to write and sync is acknowledged that much later.
//!
//! Invariant: a process is on its machine before its node starts, so that faults reach it at any moment.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_engine::EngineKind;
use annulus_node::{LogDriver, Memory, Node, Options};
use annulus_peers::{MACHINE_NEWEST, MACHINE_PROPOSED, Timing};
use annulus_raft::{Group, Host};
use annulus_runtime::{Blocking, Clock, Env, OnEnd, Random, Tasks};
use annulus_types::{GroupId, NodeId};
use annulus_wal::{Wal, Writer};
use tokio::sync::Notify;

use crate::invariants::alive;
use crate::machine::{Boot, Machine};
use crate::routes::{CLIENT_PORT, HTTP_PORT, PEER_PORT, host_of};
use crate::trace::Trace;
use crate::world::World;

/// Small, so that entries are read back from the disk.
const LOG_TAIL_BYTES: usize = 64 << 10;
/// Bytes a second: few, so that the small snapshots here pause, too.
const SNAPSHOT_RATE: u64 = 64 << 10;
/// Replicas are compared often, so that faults meet that, too.
const VERIFY_EVERY: Duration = Duration::from_secs(5);
/// The least that is allowed.
const SEGMENTS_PER_BUDGET: u64 = 4;
/// What people would read on the wall when the run begins.
const WALL_START_MS: u64 = 1_700_000_000_000;

pub(crate) struct Process {
    pub(crate) id: NodeId,
    pub(crate) boot: Boot,
    pub(crate) env: Env,
    node: OnceLock<Arc<Node>>,
}

/// Times of a simulated cluster: those of a real one, with less of what costs most here and is asked least.
fn timing() -> Timing {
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

    /// Starts the node, in a task that ends with the process.
    pub(crate) fn start(self: &Arc<Self>, world: &Arc<World>, machine: &Arc<Machine>) {
        let options = self.options(world, machine);
        let (process, world) = (Arc::clone(self), Arc::clone(world));
        self.env.tasks.spawn("start", OnEnd::Ignore, async move {
            let error = match Node::start(process.env.clone(), options).await {
                Ok(node) => {
                    // Set once: a process starts one node.
                    let _ = process.node.set(node);
                    world.trace.line(format_args!("node {}", process.id), "has started");
                    return;
                }
                Err(error) => error,
            };
            // Whatever a process that ends, or is about to, could not do is no news.
            if !process.is_ending(&world) {
                world.violation(alive::did_not_start(process.id, &format!("{error:#}")));
            }
        });
    }

    fn options(&self, world: &World, machine: &Arc<Machine>) -> Options {
        let at = |port| SocketAddr::new(host_of(self.id), port);
        let others = world.plan.size.founder_ids().filter(|other| *other != self.id);
        Options {
            node_id: self.id,
            // Of a former life nothing is found.
            data_dir: PathBuf::from(format!("/life-{}", self.boot.life)),
            listen: at(CLIENT_PORT),
            peer_listen: at(PEER_PORT),
            http_listen: at(HTTP_PORT),
            advertise: String::new(),
            peer_advertise: String::new(),
            join: others.map(|it| SocketAddr::new(host_of(it), PEER_PORT).to_string()).collect(),
            zone: String::new(),
            weight: 100,
            is_storage: true,
            is_manager: true,
            engine: EngineKind::Memory,
            timing: timing(),
            log: annulus_wal::Options {
                segment_bytes: machine.plan.segment_bytes,
                tail_bytes: LOG_TAIL_BYTES,
                checked_bytes: if machine.plan.keeps_engine { 0 } else { u64::MAX },
            },
            verify_every: machine.plan.keeps_engine.then_some(VERIFY_EVERY),
            log_driver: Arc::new(LogTask {
                machine: Arc::clone(machine),
                trace: world.trace.clone(),
            }),
            log_budget: SEGMENTS_PER_BUDGET * machine.plan.segment_bytes,
            snapshot_rate: SNAPSHOT_RATE,
            memory: Memory::usual(),
            engine_at_hand: machine.open_engine(),
            slow_apply: Duration::ZERO,
            machine_goal: if world.plan.is_raised { MACHINE_NEWEST } else { MACHINE_PROPOSED },
        }
    }

    /// The node, once it has started.
    pub(crate) fn node(&self) -> Option<&Arc<Node>> {
        self.node.get()
    }

    /// Its Raft host, once it belongs to the cluster.
    pub(crate) fn host(&self) -> Option<Arc<Host>> {
        self.node()?.host()
    }

    pub(crate) fn group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.host()?.group(id)
    }

    /// Whether the process has ended, or a fault is about to end it.
    pub(crate) fn is_ending(&self, world: &World) -> bool {
        self.env.tasks.is_stopping() || world.machine(self.id).is_doomed()
    }
}

/// Runs the log's writer in a task.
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
        let writing = Writing {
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

struct Writing {
    writer: Writer,
    work: Arc<Notify>,
    machine: Arc<Machine>,
    times: Random,
    tasks: Tasks,
    trace: Trace,
}

impl Writing {
    /// Writes until the log fails or the process ends, whichever comes first. With the writer goes
    /// what waits for it: nobody waits for ever.
    async fn run(mut self) {
        loop {
            tokio::select! {
                biased;
                _ = self.tasks.stop_requested() => return,
                () = self.work.notified() => {}
            }
            let time = self.machine.sync_time(&self.times);
            tokio::select! {
                biased;
                _ = self.tasks.stop_requested() => return,
                () = tokio::time::sleep(time) => {}
            }
            // The log's own sync, not that of another file (N1's memory of peers).
            let fails = self.machine.takes_sync_failure();
            if fails {
                self.machine.disk.fail_next_syncs(1);
            }
            let stepped = self.writer.step();
            if fails && matches!(stepped, Ok(0)) {
                // Nothing was synced: the next step then.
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
