//! Measures a Redis cluster of three masters, each with one replica. The masters sync every write.
//!
//! A put is `SET` followed by `WAIT 1 0` on the same connection. The master then has it on disk, and the replica
//! possibly only in memory. There are two client modes. *Pooled* uses one connection per operation in flight.
//! *Pipelined* uses one connection per master and sends all queued operations together, with one `WAIT` for the batch.

use std::path::Path;
use std::sync::Arc;

use annulus_client::MayHaveApplied;
use annulus_harness::process::{PortBlock, Process, WorkDir, wait_until};
use annulus_load::{Failure, Found, Meter, Space, Target};
use annulus_runtime::{Env, Network, OnEnd};
use anyhow::{Result, ensure};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::host::START_TIMEOUT;
use crate::preload::Preload;
use crate::resp::{Connection, Reply};
use crate::round::{Round, Subject};

pub const INSTALL_HINT: &str = "install it with `apt-get install redis-server`, or pass --redis";

const MASTERS: u16 = 3;
const SLOTS: u16 = 16_384;
const MAX_BATCH: usize = 1_024;

/// The hash slot of a key: CRC-16 (XMODEM) modulo the number of slots.
fn slot_of(key: &[u8]) -> u16 {
    let step = |crc: u16, _| if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
    let crc = key.iter().fold(0, |crc, byte| (0..8).fold(crc ^ (u16::from(*byte) << 8), step));
    crc % SLOTS
}

/// The first and last slot of a master. Masters are numbered from 0.
fn slots_of(master: u16) -> (u16, u16) {
    let first = |master| (u32::from(SLOTS) * u32::from(master)).div_ceil(u32::from(MASTERS)) as u16;
    (first(master), first(master + 1) - 1)
}

fn master_of(key: &[u8]) -> usize {
    usize::from(slot_of(key)) * usize::from(MASTERS) / usize::from(SLOTS)
}

fn add(connection: &mut Connection, key: &Bytes, value: Option<&Bytes>) {
    match value {
        Some(value) => connection.add(&[b"SET", key, value]),
        None => connection.add(&[b"GET", key]),
    }
}

fn found(reply: Reply) -> Result<Found, Failure> {
    match reply {
        Reply::Value(value) => Ok(Found { value, version: None }),
        Reply::Text(_) | Reply::Number(_) => Ok(Found::default()),
        Reply::Error(text) => {
            Err(Failure { kind: "Refused", may_have_applied: MayHaveApplied::No, text })
        }
    }
}

/// Checks that the reply to `WAIT` confirms at least one replica.
fn copied(reply: Option<Reply>) -> Result<(), Failure> {
    if matches!(reply, Some(Reply::Number(1..))) {
        return Ok(());
    }
    let text = format!("no replica has the write: WAIT returned {reply:?}");
    Err(Failure { kind: "NotCopied", may_have_applied: MayHaveApplied::Yes, text })
}

fn broken(error: &dyn std::fmt::Display) -> Failure {
    let text = format!("connection to Redis failed: {error}");
    Failure { kind: "Broken", may_have_applied: MayHaveApplied::Unknown, text }
}

#[derive(Clone)]
struct Pooled {
    network: Arc<dyn Network>,
    masters: Arc<Vec<(String, Mutex<Vec<Connection>>)>>,
}

impl Pooled {
    fn new(env: &Env, addrs: &[String]) -> Self {
        let masters = addrs.iter().map(|addr| (addr.clone(), Mutex::default())).collect();
        Self { network: Arc::clone(&env.network), masters: Arc::new(masters) }
    }

    async fn execute(&self, key: Bytes, value: Option<Bytes>) -> Result<Found, Failure> {
        let (addr, idle) = &self.masters[master_of(&key)];
        let free = idle.lock().pop();
        let mut connection = match free {
            Some(connection) => connection,
            None => Connection::new(self.network.connect(addr).await.map_err(|e| broken(&e))?),
        };
        add(&mut connection, &key, value.as_ref());
        if value.is_some() {
            connection.add(&[b"WAIT", b"1", b"0"]);
        }
        let mut replies = Vec::with_capacity(2);
        connection.exchange(&mut replies).await.map_err(|error| broken(&error))?;
        idle.lock().push(connection);
        if value.is_some() {
            copied(replies.pop())?;
        }
        found(replies.swap_remove(0))
    }
}

struct Operation {
    key: Bytes,
    value: Option<Bytes>,
    done: oneshot::Sender<Result<Found, Failure>>,
}

#[derive(Clone)]
pub struct Pipelined(Arc<Vec<mpsc::Sender<Operation>>>);

impl Pipelined {
    async fn open(env: &Env, addrs: &[String]) -> Result<Self> {
        let mut queues = Vec::new();
        for addr in addrs {
            let connection = Connection::new(env.network.connect(addr).await?);
            let (queue, operations) = mpsc::channel(MAX_BATCH);
            env.tasks.spawn("bench redis", OnEnd::Ignore, run_connection(connection, operations));
            queues.push(queue);
        }
        Ok(Self(Arc::new(queues)))
    }

    async fn execute(&self, key: Bytes, value: Option<Bytes>) -> Result<Found, Failure> {
        let queue = &self.0[master_of(&key)];
        let (done, answer) = oneshot::channel();
        queue.send(Operation { key, value, done }).await.map_err(|error| broken(&error))?;
        answer.await.map_err(|error| broken(&error))?
    }
}

/// Sends queued operations in batches and delivers the replies, until the queue or the connection closes.
async fn run_connection(mut connection: Connection, mut operations: mpsc::Receiver<Operation>) {
    let (mut group, mut replies) = (Vec::new(), Vec::new());
    while operations.recv_many(&mut group, MAX_BATCH).await > 0 {
        for Operation { key, value, .. } in &group {
            add(&mut connection, key, value.as_ref());
        }
        if group.iter().any(|operation| operation.value.is_some()) {
            connection.add(&[b"WAIT", b"1", b"0"]);
        }
        // Returning drops the reply channels, which fails the waiting operations.
        if connection.exchange(&mut replies).await.is_err() {
            return;
        }
        let wait = if replies.len() > group.len() { copied(replies.pop()) } else { Ok(()) };
        for (operation, reply) in group.drain(..).zip(replies.drain(..)) {
            let outcome = match &operation.value {
                Some(_) => wait.clone().and_then(|()| found(reply)),
                None => found(reply),
            };
            // Sending fails only if the waiting worker was cancelled.
            let _ = operation.done.send(outcome);
        }
    }
}

macro_rules! target {
    ($($client_type:ident),*) => {$(
        impl Target for $client_type {
            async fn read(&self, key: Bytes) -> Result<Found, Failure> {
                self.execute(key, None).await
            }

            async fn write(&self, key: Bytes, value: Bytes) -> Result<Option<u64>, Failure> {
                self.execute(key, Some(value)).await.map(|found| found.version)
            }
        }
    )*};
}

target!(Pooled, Pipelined);

impl Preload for Pipelined {}

/// A cluster whose servers run until they are dropped.
pub struct Redis {
    pub pipelined: Pipelined,
    pub servers: Vec<Process>,
    masters: Vec<String>,
    _ports: PortBlock,
}

impl Redis {
    /// Starts a cluster, and waits until its replicas are connected.
    pub async fn start(env: &Env, program: &Path, dir: &WorkDir) -> Result<Self> {
        let ports = PortBlock::reserve(2 * MASTERS)?;
        let mut servers = Vec::new();
        for id in 1..=ports.nodes() {
            let name = format!("redis-{id}");
            let (port, bus) = (ports.client(id).to_string(), ports.peer(id).to_string());
            // All servers share one directory, so their files need distinct names.
            let (nodes, log) = (format!("{name}.conf"), format!("{name}-aof"));
            let dir_arg = dir.path().display().to_string();
            // `WAIT` only guarantees a copy in memory, so replicas need not sync every write.
            let sync = if id <= MASTERS { "always" } else { "everysec" };
            let args = [
                ["--port", &port],
                ["--cluster-port", &bus],
                ["--bind", "127.0.0.1"],
                ["--dir", &dir_arg],
                ["--cluster-enabled", "yes"],
                ["--cluster-config-file", &nodes],
                ["--appenddirname", &log],
                ["--dbfilename", &format!("{name}.rdb")],
                ["--appendonly", "yes"],
                ["--appendfsync", sync],
                ["--save", ""],
                // By default, a master waits 5 s for more replicas before the initial sync.
                ["--repl-diskless-sync-delay", "0"],
            ];
            servers.push(Process::spawn(&name, program, args.as_flattened(), dir.path())?);
        }
        let addrs: Vec<String> =
            (1..=ports.nodes()).map(|id| format!("127.0.0.1:{}", ports.client(id))).collect();
        join(env, &ports, &addrs).await?;
        let masters = addrs[..usize::from(MASTERS)].to_vec();
        Ok(Self {
            pipelined: Pipelined::open(env, &masters).await?,
            servers,
            masters,
            _ports: ports,
        })
    }

    pub async fn measure(&self, round: &mut Round<'_>, space: &Arc<Space>) -> Result<()> {
        let meter =
            Meter { pages: Vec::new(), processes: self.servers.iter().map(Process::id).collect() };
        let pooled = Pooled::new(&round.env, &self.masters);
        round.measure_all(Subject::Redis, &pooled, space, &meter).await?;
        drop(pooled);
        round.measure_all(Subject::RedisPipelined, &self.pipelined, space, &meter).await
    }
}

/// Forms a cluster from fresh servers. The first three get the slots, and the rest become their replicas. Returns once
/// replication is up.
async fn join(env: &Env, ports: &PortBlock, addrs: &[String]) -> Result<()> {
    let mut servers = Vec::new();
    for addr in addrs {
        wait_until("the Redis server accepts connections", START_TIMEOUT, || async {
            env.network.connect(addr).await.is_ok()
        })
        .await?;
        servers.push(Connection::new(env.network.connect(addr).await?));
    }
    let mut ids = Vec::new();
    for (index, server) in (0..).zip(&mut servers) {
        ids.push(text(server, "CLUSTER MYID").await?);
        text(server, &format!("CLUSTER SET-CONFIG-EPOCH {}", index + 1)).await?;
        if index < MASTERS {
            let (first, last) = slots_of(index);
            text(server, &format!("CLUSTER ADDSLOTSRANGE {first} {last}")).await?;
        }
        let (port, bus) = (ports.client(1), ports.peer(1));
        text(server, &format!("CLUSTER MEET 127.0.0.1 {port} {bus}")).await?;
    }
    let known = format!("cluster_known_nodes:{}", addrs.len());
    await_line(env, addrs, "CLUSTER INFO", &known).await?;
    let (masters, replicas) = servers.split_at_mut(usize::from(MASTERS));
    for (id, replica) in ids.iter().zip(replicas) {
        text(replica, &format!("CLUSTER REPLICATE {id}")).await?;
    }
    await_line(env, addrs, "CLUSTER INFO", "cluster_state:ok").await?;
    await_line(env, &addrs[masters.len()..], "INFO replication", "master_link_status:up").await
}

/// Waits until every server's reply to `query` contains `line`.
async fn await_line(env: &Env, addrs: &[String], query: &str, line: &str) -> Result<()> {
    for addr in addrs {
        wait_until(&format!("Redis at {addr} reports {line}"), START_TIMEOUT, || async {
            let Ok(stream) = env.network.connect(addr).await else { return false };
            let reply = text(&mut Connection::new(stream), query).await;
            reply.is_ok_and(|reply| reply.lines().any(|found| found == line))
        })
        .await?;
    }
    Ok(())
}

/// Runs an administrative command and returns its reply as text.
async fn text(server: &mut Connection, command: &str) -> Result<String> {
    let reply = server.command(command).await?;
    ensure!(!matches!(reply, Reply::Error(_)), "Redis rejected {command}: {reply:?}");
    Ok(match reply {
        Reply::Value(Some(value)) => String::from_utf8_lossy(&value).into_owned(),
        Reply::Text(text) => text,
        other => format!("{other:?}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_route_to_the_master_that_owns_their_slot() {
        // The test vector from the Redis Cluster specification.
        assert_eq!(slot_of(b"123456789"), 0x31c3 % SLOTS);
        assert_eq!((slots_of(0).0, slots_of(MASTERS - 1).1), (0, SLOTS - 1));
        for number in 0..1_000 {
            let key = format!("bench:{number}");
            let (first, last) = slots_of(master_of(key.as_bytes()) as u16);
            assert!((first..=last).contains(&slot_of(key.as_bytes())), "{key}");
        }
    }
}
