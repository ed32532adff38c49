//! Closed-loop clients that record their operations in the history.
//!
//! Each client has its own instance of the client library on the simulated network. Client 2 runs two loops on its
//! instance. Every third client disables exactly-once mutations, so it does not retry after an unknown outcome.
//!
//! Invariant: no two operations write the same number to a register. Counters and TTL keys are separate from registers.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::{Builder, Client as Library};
use annulus_harness::history::{Call, Outcome, Value};
use annulus_runtime::Random;
use annulus_types::{Revision, ShardId};
use bytes::Bytes;
use tokio::time::Instant;

use crate::invariants::Violation;
use crate::plan::{LARGE_BYTES, LARGE_ODDS};
use crate::requests::{Answer, OpResult, Request, body_of, execute};
use crate::routes::client_addr;
use crate::world::World;

mod counter;
mod transaction;
mod ttl_key;

pub(crate) use transaction::TXN_KEYS;

pub(crate) const OP_TIMEOUT: Duration = Duration::from_millis(1500);
/// Time allowed for connecting to the cluster, even during faults.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(15);
/// Added to a client's id to form the id of its second loop.
const TWIN_ID_OFFSET: u64 = 10;

pub(crate) struct Client {
    world: Arc<World>,
    id: u64,
    random: Random,
    library: Library,
    /// For each key, the numeric value and version that this client last observed.
    seen: BTreeMap<u64, (u64, Revision)>,
    ttl_key: Option<ttl_key::TtlKey>,
    request_ids: counter::RequestIds,
    written: u64,
}

fn has_writers(client: u64) -> bool {
    client == 2 + TWIN_ID_OFFSET || !client.is_multiple_of(3)
}

pub(crate) fn key_name(index: u64) -> String {
    format!("key-{index:02}")
}

/// Connects a client with a routing table.
pub(crate) async fn find_cluster(world: &World) -> Library {
    let endpoints = world.plan.size.machine_ids().map(client_addr);
    keep_connecting(Library::builder().endpoints(endpoints).env(world.env())).await
}

/// Connects the client `number` of a workload. If the plan says that it forwards, it starts at a random node.
pub(crate) async fn workload_client(world: &World, number: u64, exactly_once: bool) -> Library {
    let mut endpoints: Vec<String> = world.plan.size.machine_ids().map(client_addr).collect();
    let mut builder = Library::builder().env(world.env()).exactly_once(exactly_once);
    if world.plan.forwards[(number % 2) as usize] {
        endpoints.rotate_left(world.random.below(world.plan.size.nodes.into()) as usize);
        builder = builder.forwarding();
    }
    keep_connecting(builder.endpoints(endpoints)).await
}

pub(crate) async fn keep_connecting(builder: Builder) -> Library {
    loop {
        match builder.clone().connect().await {
            Ok(library) => return library,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

impl Client {
    /// Connects to the cluster. Records a violation and returns `None` if no node responds in time.
    pub(crate) async fn connect(world: Arc<World>, id: u64, random: Random) -> Option<Self> {
        let connecting = workload_client(&world, id, has_writers(id));
        let Ok(library) = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await else {
            let detail = format!("client {id} could not connect to any node");
            world.violation(Violation::new("liveness", detail));
            return None;
        };
        Some(Self::new(world, id, random, library))
    }

    fn new(world: Arc<World>, id: u64, random: Random, library: Library) -> Self {
        Self {
            world,
            id,
            random,
            library,
            seen: BTreeMap::new(),
            ttl_key: None,
            request_ids: counter::RequestIds::default(),
            written: 0,
        }
    }

    /// Runs until `stop` is set, then finishes the operations in flight.
    pub(crate) async fn run(self, stop: &AtomicBool) {
        if self.id == 2 {
            let (world, library) = (Arc::clone(&self.world), self.library.clone());
            let random = Random::seeded(self.random.u64());
            let twin = Self::new(world, self.id + TWIN_ID_OFFSET, random, library);
            tokio::join!(self.work(stop), twin.work(stop));
        } else {
            self.work(stop).await;
        }
    }

    async fn work(mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            match self.random.below(14) {
                0 => self.increment().await,
                1 => self.poll_ttl_key().await,
                2 => Box::pin(self.transact()).await,
                _ => self.register_op().await,
            }
            let think_ms = self.world.plan.think_ms.draw(&self.random);
            tokio::time::sleep(Duration::from_millis(think_ms)).await;
        }
    }

    /// Performs one random operation on a register, which is a key whose history is checked for linearizability.
    async fn register_op(&mut self) {
        let index = self.random.below(self.world.plan.keys);
        let known = self.seen.get(&index).copied();
        let (call, request) = match (self.random.below(10), known) {
            (0..4, _) => {
                let strict = self.random.below(4) == 0;
                (Call::Read, Request::Read { strict })
            }
            (4..6, Some((from, version))) => {
                let (to, body) = self.unique_value();
                (Call::Cas { from, to }, Request::Cas { version, body })
            }
            (6, _) => (Call::Delete, Request::Delete),
            _ => {
                let (number, body) = self.unique_value();
                (Call::Write(number), Request::Put { body })
            }
        };
        self.operate(index, call, request, OP_TIMEOUT).await;
    }

    /// Returns a unique number and a value that contains it.
    fn unique_value(&mut self) -> (u64, Bytes) {
        self.written += 1;
        let number = self.id * 1_000_000 + self.written;
        let span = if self.random.below(LARGE_ODDS) == 0 {
            LARGE_BYTES
        } else {
            self.world.plan.value_bytes
        };
        (number, body_of(number, span.draw(&self.random)))
    }

    /// Performs one operation and records it in the history, the trace and the invariant checkers.
    pub(crate) async fn operate(
        &mut self,
        index: u64,
        call: Call,
        request: Request,
        limit: Duration,
    ) -> OpResult {
        let world = Arc::clone(&self.world);
        let name = key_name(index);
        let key = Bytes::from(name.clone());
        let shard = world.initial_route(&key).id;
        let min_revision = world.seen.lock().revisions.min_revision(shard);
        let started = Instant::now();
        let operation = world.recorder.invoke(self.id, &name, call);
        let result = execute(&self.library, key, request, limit).await;
        world.recorder.complete(operation, outcome_of(call, &result));
        self.trace(format_args!(
            "{name} {}: {result} after {} ms",
            CallDisplay(call),
            started.elapsed().as_millis()
        ));
        self.remember(index, call, &result);
        self.count(Some(&result));
        self.report(check_reply(&world, &name, shard, min_revision, call, &result));
        result
    }

    fn trace(&self, detail: impl fmt::Display) {
        self.world.trace.line(format_args!("client {}", self.id), detail);
    }

    /// Counts an operation. `None` means that it succeeded.
    fn count(&self, result: Option<&OpResult>) {
        let counts = &mut self.world.seen.lock().counts;
        match result {
            None | Some(OpResult::Answered(_)) => counts.answered += 1,
            Some(OpResult::Failed) => counts.failed += 1,
            Some(OpResult::Unknown | OpResult::Internal(_) | OpResult::Malformed) => {
                counts.unknown += 1
            }
        }
    }

    fn report(&self, violation: Option<Violation>) {
        if let Some(violation) = violation {
            self.world.violation(violation);
        }
    }

    fn remember(&mut self, index: u64, call: Call, result: &OpResult) {
        let known = match (call, result) {
            (_, OpResult::Answered(Answer::Read { value, .. })) => *value,
            (
                Call::Write(number) | Call::Cas { to: number, .. },
                OpResult::Answered(Answer::Done { version, .. }),
            ) => Some((number, *version)),
            _ => None,
        };
        match known {
            Some(known) => self.seen.insert(index, known),
            None => self.seen.remove(&index),
        };
    }
}

fn outcome_of(call: Call, result: &OpResult) -> Outcome {
    match (call, result) {
        (_, OpResult::Failed) => Outcome::Failed,
        (_, OpResult::Unknown | OpResult::Internal(_) | OpResult::Malformed) => Outcome::Unknown,
        (_, OpResult::Answered(Answer::Read { value, .. })) => {
            Outcome::Ok(Value::Read(value.map(|(number, _)| number)))
        }
        (Call::Cas { .. }, OpResult::Answered(Answer::Done { .. })) => {
            Outcome::Ok(Value::Swapped(true))
        }
        // Only a compare-and-swap can mismatch. Its expected version identifies `from`, and each number is written only
        // once, so a different version implies a different value.
        (_, OpResult::Answered(Answer::VersionMismatch)) => Outcome::Ok(Value::Swapped(false)),
        (_, OpResult::Answered(Answer::Done { .. })) => Outcome::Ok(Value::Done),
    }
}

/// Passes the operation to the invariants that check replies.
fn check_reply(
    world: &World,
    key: &str,
    shard: ShardId,
    min_revision: Revision,
    call: Call,
    result: &OpResult,
) -> Option<Violation> {
    if let Some(violation) = result.violation(world) {
        return Some(violation);
    }
    let mut guard = world.seen.lock();
    let seen = &mut *guard;
    let left = match call {
        Call::Write(number) | Call::Cas { to: number, .. } => Some(number),
        Call::Read | Call::Delete => None,
    };
    match result {
        OpResult::Failed | OpResult::Answered(Answer::VersionMismatch) => None,
        OpResult::Unknown | OpResult::Internal(_) | OpResult::Malformed => {
            if call != Call::Read {
                seen.ledger.unknown(key, left);
            }
            None
        }
        OpResult::Answered(Answer::Read { revision, .. }) => {
            seen.revisions.answered(shard, min_revision, *revision, false)
        }
        OpResult::Answered(Answer::Done { revision, .. }) => {
            seen.ledger.acknowledged(key, *revision, left);
            // Deleting an absent key does not consume a revision.
            seen.revisions.answered(shard, min_revision, *revision, left.is_some())
        }
    }
}

/// Formats a call for the trace.
struct CallDisplay(Call);

impl fmt::Display for CallDisplay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Call::Write(number) => write!(f, "put {number}"),
            Call::Read => f.write_str("get"),
            Call::Cas { from, to } => write!(f, "cas {from} to {to}"),
            Call::Delete => f.write_str("delete"),
        }
    }
}
