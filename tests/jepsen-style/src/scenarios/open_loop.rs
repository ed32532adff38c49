//! An open loop through one shared client: an operation is due every so often, whatever became of those before.
//!
//! Writes to fresh keys and linearizable reads of acknowledged ones take turns. An operation waits from the
//! moment it was *due* to its answer: one that the loop itself sends late has waited, too.
//!
//! [`OpenLoop::begin_span`] divides the measurements into *spans*. An operation counts in the span in which it
//! ends, so a wait that began before a fault and ended after it counts for the fault.
//!
//! At most as many operations are under way as are due within their deadline.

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

use crate::crew::Crew;
use crate::fates::{Fates, found};
use crate::process::wait_until;

/// How often the loop looks which operations are due.
const LOOK_EVERY: Duration = Duration::from_millis(1);
/// Of one operation: far above every bound, so that a wait shows its length.
const DEADLINE: Duration = Duration::from_secs(10);
/// Failures that are spelled out.
const TOLD_MOST: usize = 5;

/// The longest wait of a span, and the 99th percentile of its waits.
#[derive(Clone, Debug, Default)]
pub(super) struct Wait {
    pub(super) length: Duration,
    pub(super) p99: Duration,
    /// Which operation, and what it took.
    about: String,
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms ({})", self.length.as_millis(), self.about)
    }
}

/// An operation under way.
#[derive(Clone, Debug)]
struct Due {
    number: u64,
    at_us: u64,
}

#[derive(Debug, Default)]
struct Book {
    /// Operations without an answer: number and when they were due.
    open: BTreeMap<u64, u64>,
    fates: Fates,
    /// Numbers of the acknowledged writes.
    written: Vec<u64>,
    failures: Vec<String>,
    span_began_us: u64,
    longest: Wait,
    /// All waits of this span.
    waits: Vec<Duration>,
    /// Shards that have answered an operation that was due in this span.
    served: BTreeSet<ShardId>,
}

impl Book {
    fn begin_span(&mut self, now_us: u64) -> Wait {
        self.span_began_us = now_us;
        self.served.clear();
        let mut waits = std::mem::take(&mut self.waits);
        waits.sort_unstable();
        let p99 = waits.get(waits.len() * 99 / 100).copied().unwrap_or_default();
        Wait { p99, ..std::mem::take(&mut self.longest) }
    }

    fn answered(&mut self, due: &Due, now_us: u64, kind: &str, receipt: &Receipt, attempts: u32) {
        if due.at_us >= self.span_began_us {
            self.served.insert(receipt.shard);
        }
        let length = self.end(due, now_us);
        self.waits.push(length);
        if length > self.longest.length {
            let Receipt { shard, node, .. } = receipt;
            let about = format!("{kind}, shard {shard}, {attempts} attempts, node {node}");
            self.longest = Wait { length, about, ..Wait::default() };
        }
    }

    fn failed(&mut self, due: &Due, now_us: u64, what: &str, error: &Error) {
        let length = self.end(due, now_us);
        self.failures.push(format!("{what} after {} ms: {error}", length.as_millis()));
    }

    fn end(&mut self, due: &Due, now_us: u64) -> Duration {
        self.open.remove(&due.number);
        Duration::from_micros(now_us.saturating_sub(due.at_us))
    }

    /// Whether everything that was due before is over.
    fn is_over_before(&self, at_us: u64) -> bool {
        // Numbers grow with the time.
        self.open.values().next().is_none_or(|due_us| *due_us >= at_us)
    }
}

struct Shared {
    env: Env,
    client: Client,
    random: Random,
    stop: AtomicBool,
    book: Mutex<Book>,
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
        let book = self.book.lock();
        let place = self.random.below((book.written.len() as u64).max(1));
        book.written.get(usize::try_from(place).ok()?).copied()
    }

    async fn write(&self, due: Due) {
        let (key, value) = (key(due.number), value(due.number));
        let sent = self.client.put(key.clone(), value.clone()).deadline(DEADLINE).await;
        let now_us = self.env.clock.monotonic_us();
        let mut book = self.book.lock();
        match &sent {
            Ok(written) => {
                book.written.push(due.number);
                book.answered(&due, now_us, "a write", &written.receipt, written.attempts);
            }
            Err(error) => book.failed(&due, now_us, &format!("putting {key}"), error),
        }
        book.fates.settle(key, value, &sent);
    }

    async fn read(&self, due: Due, number: u64) {
        let key = key(number);
        let read = self.client.get(key.clone()).deadline(DEADLINE).await;
        let now_us = self.env.clock.monotonic_us();
        let mut book = self.book.lock();
        match read {
            Ok(found) => {
                if found.value.as_deref() != Some(value(number).as_bytes()) {
                    let found = found.value.as_deref().map(String::from_utf8_lossy);
                    book.failures.push(format!("{key} was acknowledged, a read found {found:?}"));
                }
                book.answered(&due, now_us, "a read", &found.receipt, found.attempts);
            }
            Err(error) => book.failed(&due, now_us, &format!("getting {key}"), &error),
        }
    }
}

/// Begins every operation when it is due, until it is told to stop and the last one has ended.
async fn pace(shared: Arc<Shared>, rate: u64) {
    let start_us = shared.env.clock.monotonic_us();
    let due_us = |number: u64| start_us + number * 1_000_000 / rate;
    let mut look = tokio::time::interval(LOOK_EVERY);
    look.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut open = FuturesUnordered::new();
    let mut next = 0;
    while !shared.stop.load(Ordering::Relaxed) {
        tokio::select! {
            _ = look.tick() => {
                while due_us(next) <= shared.env.clock.monotonic_us() {
                    let due = Due { number: next, at_us: due_us(next) };
                    shared.book.lock().open.insert(due.number, due.at_us);
                    open.push(shared.operate(due));
                    next += 1;
                }
            }
            Some(()) = open.next() => {}
        }
    }
    while let Some(()) = open.next().await {}
}

/// See the module.
pub(super) struct OpenLoop {
    shared: Arc<Shared>,
    crew: Crew,
}

impl OpenLoop {
    /// Begins with `rate` operations a second, which is at least 1.
    pub(super) fn start(env: &Env, client: Client, rate: u64, random: Random) -> Self {
        let (stop, book) = (AtomicBool::new(false), Mutex::default());
        let shared = Arc::new(Shared { env: env.clone(), client, random, stop, book });
        let mut crew = Crew::new(&env.tasks);
        crew.add(pace(Arc::clone(&shared), rate));
        Self { shared, crew }
    }

    /// Ends a span and begins the next; returns the longest wait of the one that ends.
    pub(super) fn begin_span(&self) -> Wait {
        let mut book = self.shared.book.lock();
        book.begin_span(self.shared.env.clock.monotonic_us())
    }

    /// Waits until each of these shards has answered an operation that was due in this span, and nothing that
    /// was due before that moment is without an answer.
    pub(super) async fn served(&self, shards: &[u64]) -> Result<()> {
        wait_until("every shard of the node answers again", DEADLINE * 2, || async {
            let book = self.shared.book.lock();
            shards.iter().all(|shard| book.served.contains(&ShardId(*shard)))
        })
        .await?;
        let now_us = self.shared.env.clock.monotonic_us();
        wait_until("the operations before have ended", DEADLINE * 2, || async {
            self.shared.book.lock().is_over_before(now_us)
        })
        .await
    }

    /// Ends the loop, and compares every key with what became of its write. Returns how many are acknowledged.
    ///
    /// # Errors
    /// When an operation failed, something acknowledged is lost, or something refused is there.
    pub(super) async fn finish(self) -> Result<usize> {
        let Self { shared, crew } = self;
        shared.stop.store(true, Ordering::Relaxed);
        crew.ended().await?;
        let keys = shared.book.lock().fates.keys();
        let found = found(&shared.client, keys).await?;
        let book = shared.book.lock();
        book.fates.check(&found)?;
        let told: Vec<&str> = book.failures.iter().take(TOLD_MOST).map(String::as_str).collect();
        ensure!(told.is_empty(), "{} operations failed: {}", book.failures.len(), told.join("; "));
        Ok(book.fates.acknowledged.len())
    }
}
