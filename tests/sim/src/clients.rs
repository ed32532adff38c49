//! Clients: closed loops that write down what they did, in simulated time.
//!
//! Each has the client library, over the simulated network, to itself; the second one makes two calls at a time
//! with it. One in three turns off that mutations take
//! effect at most once: then one whose outcome is unknown is not repeated.
//!
//! Invariant: values of registers are numbers that no two operations write. Tallies and leases are other keys.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::Client as Library;
use annulus_harness::history::{Call, Outcome, Value};
use annulus_runtime::Random;
use annulus_types::{Revision, ShardId, token_of};
use bytes::Bytes;
use tokio::time::Instant;

use crate::ask::{Answer, Ended, Request, ask, body_of};
use crate::invariants::Violation;
use crate::plan::{LARGE_BYTES, LARGE_ODDS};
use crate::routes::client_addr;
use crate::world::World;

mod lease;
mod tally;

/// Deadline of one operation.
const LIMIT: Duration = Duration::from_millis(1500);
/// To find the cluster, faults included.
const CONNECT_LIMIT: Duration = Duration::from_secs(20);
/// Between two attempts at that.
const PAUSE: Duration = Duration::from_millis(15);
/// From the id of a client to that of its twin.
const TWIN: u64 = 10;

pub(crate) struct Client {
    world: Arc<World>,
    id: u64,
    random: Random,
    library: Library,
    /// What this client last saw of each key: number and version.
    seen: BTreeMap<u64, (u64, Revision)>,
    lease: Option<lease::Lease>,
    written: u64,
}

pub(crate) fn key_name(place: u64) -> String {
    format!("key-{place:02}")
}

async fn find_cluster(world: &World, id: u64) -> Library {
    let env = world.env();
    loop {
        let endpoints = world.plan.size.machine_ids().map(client_addr);
        let library = Library::builder().endpoints(endpoints).env(env.clone());
        match library.exactly_once(!id.is_multiple_of(3)).connect().await {
            Ok(library) => return library,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

impl Client {
    /// A client that has found the cluster; `None`, and a violation, when no node answers in time.
    pub(crate) async fn connect(world: Arc<World>, id: u64, random: Random) -> Option<Self> {
        let Ok(library) = tokio::time::timeout(CONNECT_LIMIT, find_cluster(&world, id)).await
        else {
            let what = format!("client {id} finds no node that answers");
            world.violation(Violation::new("liveness", what));
            return None;
        };
        Some(Self::new(world, id, random, library))
    }

    fn new(world: Arc<World>, id: u64, random: Random, library: Library) -> Self {
        Self { world, id, random, library, seen: BTreeMap::new(), lease: None, written: 0 }
    }

    /// Works until `stop`, and ends the operations that it is at.
    pub(crate) async fn run(self, stop: &AtomicBool) {
        if self.id == 2 {
            let (world, library) = (Arc::clone(&self.world), self.library.clone());
            let random = Random::seeded(self.random.u64());
            let twin = Self::new(world, self.id + TWIN, random, library);
            tokio::join!(self.work(stop), twin.work(stop));
        } else {
            self.work(stop).await;
        }
    }

    async fn work(mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            match self.random.below(12) {
                0 => self.increment().await,
                1 => self.tend_lease().await,
                _ => self.one().await,
            }
            let think_ms = self.world.plan.think_ms.draw(&self.random);
            tokio::time::sleep(Duration::from_millis(think_ms)).await;
        }
    }

    /// One operation on a register.
    async fn one(&mut self) {
        let place = self.random.below(self.world.plan.keys);
        let known = self.seen.get(&place).copied();
        let (call, request) = match (self.random.below(10), known) {
            (0..4, _) => {
                let strict = self.random.below(4) == 0;
                (Call::Read, Request::Read { strict })
            }
            (4..6, Some((from, version))) => {
                let (to, body) = self.fresh();
                (Call::Cas { from, to }, Request::Cas { version, body })
            }
            (6, _) => (Call::Delete, Request::Delete),
            _ => {
                let (number, body) = self.fresh();
                (Call::Write(number), Request::Put { body })
            }
        };
        self.operate(place, call, request, LIMIT).await;
    }

    /// A number that nobody else writes, in a value.
    fn fresh(&mut self) -> (u64, Bytes) {
        self.written += 1;
        let number = self.id * 1_000_000 + self.written;
        let span = if self.random.below(LARGE_ODDS) == 0 {
            LARGE_BYTES
        } else {
            self.world.plan.value_bytes
        };
        (number, body_of(number, span.draw(&self.random)))
    }

    /// One operation, from its call to its outcome, with everything that is written down about it.
    pub(crate) async fn operate(
        &mut self,
        place: u64,
        call: Call,
        request: Request,
        limit: Duration,
    ) -> Ended {
        let world = Arc::clone(&self.world);
        let name = key_name(place);
        let key = Bytes::from(name.clone());
        let shard = world.routes().shard_of(token_of(&key));
        let floor = world.seen.lock().revisions.floor(shard);
        let started = Instant::now();
        let operation = world.recorder.invoke(self.id, &name, call);
        let ended = ask(&self.library, key, request, limit).await;
        world.recorder.complete(operation, outcome_of(call, &ended));
        self.tell(format_args!(
            "{name} {}: {ended} after {} ms",
            Words(call),
            started.elapsed().as_millis()
        ));
        self.remember(place, call, &ended);
        self.count(Some(&ended));
        self.report(note(&world, &name, shard, floor, call, &ended));
        ended
    }

    fn tell(&self, what: impl fmt::Display) {
        self.world.trace.line(format_args!("client {}", self.id), what);
    }

    /// Counts an operation; `None` is one that was answered.
    fn count(&self, ended: Option<&Ended>) {
        let counts = &mut self.world.seen.lock().counts;
        match ended {
            None | Some(Ended::Answered(_)) => counts.answered += 1,
            Some(Ended::Failed) => counts.failed += 1,
            Some(Ended::Unknown | Ended::Defect(_)) => counts.unknown += 1,
        }
    }

    fn report(&self, violation: Option<Violation>) {
        if let Some(violation) = violation {
            self.world.violation(violation);
        }
    }

    fn remember(&mut self, place: u64, call: Call, ended: &Ended) {
        let known = match (call, ended) {
            (_, Ended::Answered(Answer::Seen { value, .. })) => *value,
            (
                Call::Write(number) | Call::Cas { to: number, .. },
                Ended::Answered(Answer::Done { version, .. }),
            ) => Some((number, *version)),
            _ => None,
        };
        match known {
            Some(known) => self.seen.insert(place, known),
            None => self.seen.remove(&place),
        };
    }
}

/// The outcome as the history has it.
fn outcome_of(call: Call, ended: &Ended) -> Outcome {
    match (call, ended) {
        (_, Ended::Failed) => Outcome::Failed,
        (_, Ended::Unknown | Ended::Defect(_)) => Outcome::Unknown,
        (_, Ended::Answered(Answer::Seen { value, .. })) => {
            Outcome::Ok(Value::Read(value.map(|(number, _)| number)))
        }
        (Call::Cas { .. }, Ended::Answered(Answer::Done { .. })) => {
            Outcome::Ok(Value::Swapped(true))
        }
        // Only a compare-and-swap is refused. Its version stood for its `from`, and a number is
        // written once: at another version the key has another value.
        (_, Ended::Answered(Answer::Refused)) => Outcome::Ok(Value::Swapped(false)),
        (_, Ended::Answered(Answer::Done { .. })) => Outcome::Ok(Value::Done),
    }
}

/// Hands the operation to the invariants that judge answers.
fn note(
    world: &World,
    key: &str,
    shard: ShardId,
    floor: Revision,
    call: Call,
    ended: &Ended,
) -> Option<Violation> {
    let mut guard = world.seen.lock();
    let seen = &mut *guard;
    let left = match call {
        Call::Write(number) | Call::Cas { to: number, .. } => Some(number),
        Call::Read | Call::Delete => None,
    };
    match ended {
        Ended::Failed | Ended::Answered(Answer::Refused) => None,
        Ended::Unknown => {
            if call != Call::Read {
                seen.ledger.unknown(key, left);
            }
            None
        }
        Ended::Defect(what) => Some(Violation::new("R3 what is stored is readable", what.clone())),
        Ended::Answered(Answer::Seen { revision, .. }) => {
            seen.revisions.answered(shard, floor, *revision, false)
        }
        Ended::Answered(Answer::Done { revision, .. }) => {
            seen.ledger.acknowledged(key, *revision, left);
            // A delete may have found nothing to change.
            seen.revisions.answered(shard, floor, *revision, left.is_some())
        }
    }
}

/// A call in words.
struct Words(Call);

impl fmt::Display for Words {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Call::Write(number) => write!(f, "put {number}"),
            Call::Read => f.write_str("get"),
            Call::Cas { from, to } => write!(f, "cas {from} to {to}"),
            Call::Delete => f.write_str("delete"),
        }
    }
}
