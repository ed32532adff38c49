//! An open-loop load through one shared client: operations start at a fixed rate, regardless of earlier ones.
//!
//! Writes to new keys alternate with linearizable reads of acknowledged keys. An operation's wait is measured from its
//! *scheduled* start, so it includes any delay in the load generator itself.
//!
//! [`OpenLoop::begin_span`] divides the measurements into *spans*. An operation counts in the span in which it
//! completes, so a wait that starts before a fault and ends after it is attributed to the fault.
//!
//! The number of operations in flight is bounded by the rate times the deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::{Client, Error, Receipt, ShardId};
use annulus_runtime::{Env, Random};
use anyhow::{Result, ensure};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::MissedTickBehavior;

use crate::client_tasks::ClientTasks;
use crate::process::wait_until;
use crate::write_outcomes::{WriteOutcomes, read_back};

/// Interval at which the loop starts the operations that are due.
const TICK_INTERVAL: Duration = Duration::from_millis(1);
/// Deadline of one operation. It is far above every latency limit, so that long waits are measured in full.
const DEADLINE: Duration = Duration::from_secs(10);
/// Maximum number of failures to include in the error.
const MAX_SHOWN: usize = 5;

/// The maximum and p99 latency of one measurement interval.
#[derive(Clone, Debug, Default)]
pub(super) struct Wait {
    pub(super) length: Duration,
    pub(super) p99: Duration,
    /// A description of the slowest operation.
    description: String,
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms ({})", self.length.as_millis(), self.description)
    }
}

/// An operation's number and scheduled start.
#[derive(Clone, Debug)]
struct Due {
    number: u64,
    at_us: u64,
}

#[derive(Debug, Default)]
struct State {
    /// The scheduled start of each operation in flight, by number.
    open: BTreeMap<u64, u64>,
    outcomes: WriteOutcomes,
    /// Sequence numbers of the acknowledged writes.
    written: Vec<u64>,
    failures: Vec<String>,
    span_began_us: u64,
    longest: Wait,
    waits: Vec<Duration>,
    /// Shards that have served an operation scheduled in the current measurement interval.
    served: BTreeSet<ShardId>,
}

impl State {
    fn begin_span(&mut self, now_us: u64) -> Wait {
        self.span_began_us = now_us;
        self.served.clear();
        let mut waits = std::mem::take(&mut self.waits);
        waits.sort_unstable();
        let p99 = waits.get(waits.len() * 99 / 100).copied().unwrap_or_default();
        Wait { p99, ..std::mem::take(&mut self.longest) }
    }

    fn record_response(
        &mut self,
        due: &Due,
        now_us: u64,
        kind: &str,
        receipt: &Receipt,
        attempts: u32,
    ) {
        if due.at_us >= self.span_began_us {
            self.served.insert(receipt.shard);
        }
        let length = self.end(due, now_us);
        self.waits.push(length);
        if length > self.longest.length {
            let Receipt { shard, node, .. } = receipt;
            let description = format!("{kind}, shard {shard}, {attempts} attempts, node {node}");
            self.longest = Wait { length, description, ..Wait::default() };
        }
    }

    fn failed(&mut self, due: &Due, now_us: u64, what: &str, error: &Error) {
        let length = self.end(due, now_us);
        self.failures.push(format!("{what} failed after {} ms: {error}", length.as_millis()));
    }

    fn end(&mut self, due: &Due, now_us: u64) -> Duration {
        self.open.remove(&due.number);
        Duration::from_micros(now_us.saturating_sub(due.at_us))
    }

    /// Returns whether all operations scheduled before `at_us` have completed.
    fn all_completed_before(&self, at_us: u64) -> bool {
        // Operations are numbered in schedule order, so the first one in the map is the oldest.
        self.open.values().next().is_none_or(|due_us| *due_us >= at_us)
    }
}

struct Shared {
    env: Env,
    client: Client,
    random: Random,
    stop: AtomicBool,
    state: Mutex<State>,
}

fn key(number: u64) -> String {
    format!("open-loop-{number}")
}

fn value(number: u64) -> String {
    format!("value-{number}")
}

impl Shared {
    async fn operate(&self, due: Due) {
        let read = if due.number % 2 == 1 { self.some_written() } else { None };
        match read {
            Some(number) => self.read(due, number).await,
            None => self.write(due).await,
        }
    }

    fn some_written(&self) -> Option<u64> {
        let state = self.state.lock();
        let index = self.random.below((state.written.len() as u64).max(1));
        state.written.get(usize::try_from(index).ok()?).copied()
    }

    async fn write(&self, due: Due) {
        let (key, value) = (key(due.number), value(due.number));
        let sent = self.client.put(key.clone(), value.clone()).deadline(DEADLINE).await;
        let now_us = self.env.clock.monotonic_us();
        let mut state = self.state.lock();
        match &sent {
            Ok(written) => {
                state.written.push(due.number);
                state.record_response(&due, now_us, "a write", &written.receipt, written.attempts);
            }
            Err(error) => state.failed(&due, now_us, &format!("put of {key}"), error),
        }
        state.outcomes.record(key, value, &sent);
    }

    async fn read(&self, due: Due, number: u64) {
        let key = key(number);
        let read = self.client.get(key.clone()).deadline(DEADLINE).await;
        let now_us = self.env.clock.monotonic_us();
        let mut state = self.state.lock();
        match read {
            Ok(found) => {
                if found.value.as_deref() != Some(value(number).as_bytes()) {
                    let found = found.value.as_deref().map(String::from_utf8_lossy);
                    state
                        .failures
                        .push(format!("{key} was acknowledged, but a read found {found:?}"));
                }
                state.record_response(&due, now_us, "a read", &found.receipt, found.attempts);
            }
            Err(error) => state.failed(&due, now_us, &format!("get of {key}"), &error),
        }
    }
}

/// Starts operations on schedule until stopped, then waits for those in flight.
async fn pace(shared: Arc<Shared>, rate: u64) {
    let start_us = shared.env.clock.monotonic_us();
    let due_us = |number: u64| start_us + number * 1_000_000 / rate;
    let mut ticker = tokio::time::interval(TICK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut open = FuturesUnordered::new();
    let mut next = 0;
    while !shared.stop.load(Ordering::Relaxed) {
        tokio::select! {
            _ = ticker.tick() => {
                while due_us(next) <= shared.env.clock.monotonic_us() {
                    let due = Due { number: next, at_us: due_us(next) };
                    shared.state.lock().open.insert(due.number, due.at_us);
                    open.push(shared.operate(due));
                    next += 1;
                }
            }
            Some(()) = open.next() => {}
        }
    }
    while let Some(()) = open.next().await {}
}

pub(super) struct OpenLoop {
    shared: Arc<Shared>,
    client_tasks: ClientTasks,
}

impl OpenLoop {
    /// Starts the load at `rate` operations per second, which must be at least 1.
    pub(super) fn start(env: &Env, client: Client, rate: u64, random: Random) -> Self {
        let (stop, state) = (AtomicBool::new(false), Mutex::default());
        let shared = Arc::new(Shared { env: env.clone(), client, random, stop, state });
        let mut client_tasks = ClientTasks::new(&env.tasks);
        client_tasks.add(pace(Arc::clone(&shared), rate));
        Self { shared, client_tasks }
    }

    /// Starts a new measurement interval and returns the latencies of the previous one.
    pub(super) fn begin_span(&self) -> Wait {
        let mut state = self.shared.state.lock();
        state.begin_span(self.shared.env.clock.monotonic_us())
    }

    /// Waits until each of `shards` has served an operation scheduled in the current measurement interval, and then
    /// until all operations scheduled before that point have completed.
    pub(super) async fn served(&self, shards: &[u64]) -> Result<()> {
        wait_until("every shard of the node is serving again", DEADLINE * 2, || async {
            let state = self.shared.state.lock();
            shards.iter().all(|shard| state.served.contains(&ShardId(*shard)))
        })
        .await?;
        let now_us = self.shared.env.clock.monotonic_us();
        wait_until("all earlier operations have completed", DEADLINE * 2, || async {
            self.shared.state.lock().all_completed_before(now_us)
        })
        .await
    }

    /// Stops the load, verifies every key, and returns the number of acknowledged writes. Fails if an operation failed,
    /// an acknowledged write is lost, or a rejected write appears.
    pub(super) async fn finish(self) -> Result<usize> {
        let Self { shared, client_tasks } = self;
        shared.stop.store(true, Ordering::Relaxed);
        client_tasks.join().await?;
        let keys = shared.state.lock().outcomes.keys();
        let found = read_back(&shared.client, keys).await?;
        let state = shared.state.lock();
        state.outcomes.check(&found)?;
        let shown: Vec<&str> = state.failures.iter().take(MAX_SHOWN).map(String::as_str).collect();
        ensure!(
            shown.is_empty(),
            "{} operations failed: {}",
            state.failures.len(),
            shown.join("; ")
        );
        Ok(state.outcomes.acknowledged.len())
    }
}
