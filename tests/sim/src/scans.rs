//! The scan workload: one writer and two scanners on their own keys, checked by `invariants::scans`.
//!
//! Two thirds of the keys are written once, before the faults start. The writer keeps overwriting and deleting the keys
//! between them. One scanner merges all shards, and the other reads a single `{tag}`, which is much cheaper to
//! simulate. Both use small pages and pause between them, so that a scan spans several faults. Each page is requested
//! through a random one of two clients, and a failed page is requested again with the same token.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::{Client as Library, Consistency, KeyRange, Scan, ScanEntry, Session};
use annulus_runtime::Random;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::clients::{OP_TIMEOUT, workload_client};
use crate::invariants::Violation;
use crate::invariants::scans::{Entry, Order, Query};
use crate::plan::Span;
use crate::requests::{OpResult, body_of, classify_error};
use crate::world::World;

/// Time allowed for writing the initial keys.
const SETUP_TIMEOUT: Duration = Duration::from_secs(20);
/// A scan is stuck if this many pages fail after all faults have ended.
const MAX_FAILURES_AFTER_FAULTS: u64 = 20;
/// The limit of bounded reads. The simulated replicas poll their leader every 500 ms.
const MAX_STALENESS_US: u64 = 900_000;
const WRITE_PAUSE_MS: Span = Span { min: 50, max: 250 };
/// The size of one value, which exceeds a partition's share of the merge buffer.
const LARGE_VALUE_BYTES: u64 = 40_000;

/// The behaviour of one scanner.
struct Scanner {
    name: &'static str,
    prefixes: &'static [&'static str],
    page_entries: Span,
    pause_ms: Span,
}

const SCANNERS: [Scanner; 2] = [
    Scanner {
        name: "scanner",
        prefixes: &["scan/", "scan/", "scan/", "scan/b"],
        page_entries: Span { min: 8, max: 32 },
        pause_ms: Span { min: 200, max: 800 },
    },
    Scanner {
        name: "tag scanner",
        prefixes: &["scan/b{red}", "scan/d{blue}/"],
        page_entries: Span { min: 1, max: 5 },
        pause_ms: Span { min: 20, max: 200 },
    },
];

/// Returns the workload's keys. The keys of a tag are adjacent and share a partition, so a merge needs several rounds
/// for them. The first keys lie at the edges of ranges and common prefixes.
fn keys() -> Vec<Bytes> {
    let edges: [&[u8]; 9] = [
        b"scan",
        b"scan/",
        b"scan/a",
        b"scan/a/",
        b"scan/a/\0",
        b"scan/a/\xff",
        b"scan/a0",
        b"scan/\xff",
        b"scan0",
    ];
    let mut keys = edges.map(Bytes::from_static).to_vec();
    for (stem, count) in [("a/", 9), ("b{red}", 18), ("c", 9), ("d{blue}/", 12), ("e/", 6)] {
        keys.extend((0..count).map(|number| {
            let separator = if number / 3 % 2 == 0 { '-' } else { '/' };
            Bytes::from(format!("scan/{stem}{}{separator}{number:02}", number / 3))
        }));
    }
    keys
}

pub(crate) struct Scans {
    world: Arc<World>,
    random: Random,
    keys: Vec<Bytes>,
    libraries: [Library; 2],
    /// Performs all writes, so that its token covers every acknowledged one.
    writer: Session,
}

impl Scans {
    /// Connects and writes the initial keys. Records a violation and returns `None` if that fails.
    pub(crate) async fn prepare(world: &Arc<World>) -> Option<Self> {
        let prepared = timeout(SETUP_TIMEOUT, async {
            let libraries =
                [workload_client(world, 0, true).await, workload_client(world, 1, true).await];
            let (random, writer) = (Random::seeded(world.random.u64()), libraries[0].session());
            let scans = Self { world: Arc::clone(world), random, keys: keys(), libraries, writer };
            let large = scans.random.below(scans.keys.len() as u64);
            let this = &scans;
            let puts = this.keys.iter().zip(0..).map(|(key, number)| async move {
                let value = body_of(number, if number == large { LARGE_VALUE_BYTES } else { 0 });
                while !this.write(key, Some(value.clone())).await {}
            });
            join_all(puts).await;
            scans
        });
        let prepared = Box::pin(prepared).await.ok();
        if prepared.is_none() {
            world.violation(Violation::new("liveness", "could not write the keys for scans"));
        }
        prepared
    }

    /// Runs until `stop` is set, then completes the scans in progress.
    pub(crate) async fn run(&self, stop: &AtomicBool) {
        let scanners = SCANNERS.iter().map(|scanner| async move {
            while !stop.load(Ordering::Relaxed) {
                if let Err(violation) = self.scan(scanner).await {
                    return self.world.violation(violation);
                }
            }
        });
        tokio::join!(join_all(scanners), self.change_keys(stop));
    }

    fn pick<'a, T>(&self, choices: &'a [T]) -> &'a T {
        &choices[self.random.below(choices.len() as u64) as usize]
    }

    fn one_in(&self, odds: u64) -> bool {
        self.random.below(odds) == 0
    }

    async fn change_keys(&self, stop: &AtomicBool) {
        let changing: Vec<&Bytes> = self.keys.iter().skip(2).step_by(3).collect();
        let mut number = self.keys.len() as u64;
        while !stop.load(Ordering::Relaxed) {
            number += 1;
            let key = *self.pick(&changing);
            self.write(key, self.one_in(2).then(|| body_of(number, 0))).await;
            sleep(Duration::from_millis(WRITE_PAUSE_MS.draw(&self.random))).await;
        }
    }

    /// Puts or deletes a key, and returns whether that was acknowledged.
    async fn write(&self, key: &Bytes, value: Option<Bytes>) -> bool {
        let world = &self.world;
        world.seen.lock().scan_writes.sent(key, value.clone());
        let (verb, result) = match value {
            Some(value) => ("put", self.writer.put(key.clone(), value).deadline(OP_TIMEOUT).await),
            None => ("delete", self.writer.delete(key.clone()).deadline(OP_TIMEOUT).await),
        };
        let outcome = match result.as_ref().map_err(classify_error) {
            Ok(written) => {
                let now_us = world.clock.monotonic_us();
                world.seen.lock().scan_writes.acknowledged(key, now_us, written.version);
                format!("done at revision {}", written.receipt.revision)
            }
            Err(failure) => {
                if failure == OpResult::Failed {
                    world.seen.lock().scan_writes.rejected(key);
                }
                failure.to_string()
            }
        };
        world.trace.line("scan writer", format_args!("{} {verb}: {outcome}", key.escape_ascii()));
        result.is_ok()
    }

    fn draw_query(&self, scanner: &Scanner) -> Query {
        let prefix = Bytes::from(*self.pick(scanner.prefixes));
        let inside: Vec<&Bytes> = self.keys.iter().filter(|key| key.starts_with(&prefix)).collect();
        let (one, other) = (*self.pick(&inside), *self.pick(&inside));
        let order = *self.pick(&[Order::Ascending, Order::Descending, Order::Unordered]);
        Query {
            prefix,
            from: if self.one_in(4) { one.min(other).clone() } else { Bytes::new() },
            to: self.one_in(4).then(|| one.max(other).clone()),
            order,
            delimiter: (order != Order::Unordered && self.one_in(3)).then_some(b'/'),
            keys_only: self.one_in(3),
        }
    }

    /// Draws a read mode, with the time before which it must see every acknowledged write.
    fn draw_consistency(&self) -> (Consistency, u64) {
        let now_us = self.world.clock.monotonic_us();
        match self.random.below(8) {
            0 => (Consistency::Any, 0),
            // A replica measures its staleness with its own clock, which may be slower by a factor of 4/3.
            1 => (
                Consistency::Bounded(Duration::from_micros(MAX_STALENESS_US)),
                now_us.saturating_sub(MAX_STALENESS_US * 4 / 3),
            ),
            2 | 3 => (Consistency::Session, now_us),
            _ => (Consistency::Linearizable, now_us),
        }
    }

    /// Performs and checks one scan.
    async fn scan(&self, scanner: &Scanner) -> Result<(), Violation> {
        let (world, query) = (&self.world, self.draw_query(scanner));
        let (consistency, since_us) = self.draw_consistency();
        let strict = consistency == Consistency::Linearizable && self.one_in(4);
        let session_token = self.writer.token();
        let before = world.seen.lock().disruptions;
        world.trace.line(scanner.name, format_args!("{query}, {consistency:?}"));

        let (mut entries, mut page_token, mut failures) = (Vec::new(), Some(Bytes::new()), 0);
        while let Some(token) = page_token.clone() {
            let session = Session::from_token(self.pick(&self.libraries), &session_token)
                .map_err(|error| Violation::new("simulation", error.to_string()))?;
            let scan = scan_of(&session, &query).consistency(consistency.clone()).strict(strict);
            let scan = scan.limit(scanner.page_entries.draw(&self.random)).page_token(token);
            match scan.deadline(OP_TIMEOUT).pages().next().await {
                Some(Ok(page)) => {
                    world.trace.line(scanner.name, format_args!("{} entries", page.entries.len()));
                    entries.extend(page.entries.into_iter().map(entry_of));
                    page_token = page.next_page_token;
                }
                Some(Err(error)) => {
                    world.trace.line(scanner.name, format_args!("failed: {}", error.kind.name()));
                    world.seen.lock().counts.scans.retried_pages += 1;
                    failures += u64::from(world.faults_stopped());
                    if let Some(violation) = classify_error(&error).violation(world) {
                        return Err(violation);
                    } else if failures == MAX_FAILURES_AFTER_FAULTS {
                        return Err(Violation::new("liveness", format!("{query}: {error}")));
                    }
                }
                None => return Err(Violation::new("liveness", format!("{query} has no page"))),
            }
            // A scan that repeats itself would never complete. The checker reports its duplicates.
            if entries.len() > self.keys.len() {
                break;
            }
            if page_token.is_some() {
                sleep(Duration::from_millis(scanner.pause_ms.draw(&self.random))).await;
            }
        }

        let violation = {
            let seen = &mut *world.seen.lock();
            let counts = &mut seen.counts.scans;
            counts.completed += 1;
            counts.during_kills += u64::from(seen.disruptions.kills > before.kills);
            counts.during_moves += u64::from(seen.disruptions.move_samples > before.move_samples);
            seen.scan_writes.check(&query, since_us, &entries)
        };
        sleep(Duration::from_millis(scanner.pause_ms.draw(&self.random))).await;
        violation.map_or(Ok(()), Err)
    }
}

fn scan_of(session: &Session, query: &Query) -> Scan {
    let mut range = KeyRange::prefix(query.prefix.clone()).from(query.from.clone());
    if let Some(to) = &query.to {
        range = range.to(to.clone());
    }
    let scan = session.scan(range).delimiter(Vec::from_iter(query.delimiter));
    let scan = if query.keys_only { scan.keys_only() } else { scan };
    match query.order {
        Order::Ascending => scan,
        Order::Descending => scan.reverse(),
        Order::Unordered => scan.unordered(),
    }
}

fn entry_of(ScanEntry { key, value, version, is_prefix, .. }: ScanEntry) -> Entry {
    Entry { key, value, version, is_prefix }
}
