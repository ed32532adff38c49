//! The load that runs while replicas move. Each client runs a closed loop of gets, puts and increments over its own
//! keys, and all keys are read back afterwards. To measure write gaps, one extra key per group is written continuously
//! (`probe`).
//!
//! Each read is checked immediately, because it is linearizable and no other client writes the key. Wrong results are
//! collected and reported at the end, so that the first does not hide the others.
//!
//! All failures are counted, and mutations with an unknown outcome are also recorded in the `model`. Retry counts come
//! from the client library. Latency is measured here and includes the probes.
//!
//! [`Load::stop`] fails if a client did not run to completion or made too few calls, because such a load proves
//! nothing.

mod keys;
mod probe;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::{Client, Error, MayHaveApplied, Receipt, RoutingTable, StatusReply};
use annulus_runtime::{Env, Random};
use annulus_types::token_of;
use anyhow::{Context, Result, ensure};
use futures_util::stream::{self, TryStreamExt as _};
use parking_lot::Mutex;

use self::keys::KeySet;
use self::probe::Probe;
use super::gaps::{Ack, Gaps};
use super::model::{Anomalies, Counter, HEAD_BYTES, Register, Verdict, value_of};
use super::pauses::SplitPauses;
use crate::client_tasks::ClientTasks;
use crate::cluster::{Cluster, READY};
use crate::process::wait_until;

/// Deadline of each request of the load.
const DEADLINE: Duration = Duration::from_secs(5);
/// Allowed overrun of a deadline on a busy machine.
const DEADLINE_SLACK: Duration = Duration::from_secs(1);
/// Minimum number of calls per client between start and stop. A few hundred are typical.
const MIN_CALLS: u64 = 20;
/// Counters per client.
const COUNTERS: usize = 64;
/// Number of concurrent writes per client during the preload.
const PRELOAD_CONCURRENCY: usize = 8;
/// Number of keys read back per call.
const READ_BATCH_KEYS: usize = 1_000;
/// Maximum number of failed requests to print, for each kind of failure.
const MAX_PRINTED_FAILURES: u64 = 10;

/// The size of a load.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    pub(super) keys: u64,
    pub(super) value_bytes: usize,
    pub(super) clients: u64,
    pub(super) seed: u64,
    /// Whether one extra key per initial group is written continuously.
    pub(super) has_probes: bool,
}

impl Shape {
    pub(super) fn check(self) -> Result<()> {
        let Self { keys, value_bytes, clients, .. } = self;
        ensure!(clients > 0, "--clients must be at least 1");
        ensure!(
            keys >= clients,
            "--keys must be at least the number of clients ({clients}), got {keys}"
        );
        ensure!(
            value_bytes >= HEAD_BYTES,
            "--value-bytes must be at least {HEAD_BYTES}, got {value_bytes}"
        );
        Ok(())
    }
}

#[derive(Debug)]
struct Shared {
    env: Env,
    stop: AtomicBool,
    /// The initial routing table. It and `groups` do not follow splits.
    table: Arc<RoutingTable>,
    groups: BTreeMap<u64, u64>,
    /// Write downtime around leader changes, by shard.
    gaps: Mutex<Gaps>,
    /// Write downtime of the continuously written probe keys, by group.
    probed: Mutex<Gaps>,
    split_pauses: Mutex<SplitPauses>,
    /// The highest request latency.
    longest_us: AtomicU64,
    anomalies: Mutex<Anomalies>,
    rejected: AtomicU64,
    unknown: AtomicU64,
}

impl Shared {
    /// Records the latency of a completed request, successful or not, and returns the current time.
    fn record_response(&self, sent_us: u64) -> u64 {
        let now_us = self.env.clock.monotonic_us();
        self.longest_us.fetch_max(now_us.saturating_sub(sent_us), Ordering::Relaxed);
        now_us
    }

    fn acknowledged(&self, receipt: &Receipt, sent_us: u64, at_us: u64) {
        self.gaps.lock().acknowledged(receipt.shard.0, ack_of(receipt, sent_us, at_us));
        self.split_pauses.lock().acknowledged(receipt.shard.0, receipt.epoch.0, sent_us, at_us);
    }

    /// Records a failed request and returns whether it may have been applied.
    fn failed(&self, what: &str, error: &Error) -> bool {
        let is_in_doubt = error.may_have_applied != MayHaveApplied::No;
        let counter = if is_in_doubt { &self.unknown } else { &self.rejected };
        if counter.fetch_add(1, Ordering::Relaxed) < MAX_PRINTED_FAILURES {
            eprintln!("{what} failed: {error} (may have applied: {:?})", error.may_have_applied);
        }
        is_in_doubt
    }
}

fn ack_of(receipt: &Receipt, sent_us: u64, at_us: u64) -> Ack {
    Ack { node: receipt.node.0, term: receipt.term, sent_us, at_us }
}

/// One client's closed loop.
#[derive(Clone)]
struct Worker {
    client: Client,
    key_set: Arc<Mutex<KeySet>>,
    shared: Arc<Shared>,
    random: Random,
}

impl Worker {
    async fn run(self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            match self.random.below(10) {
                0..5 => self.read().await,
                5..8 => self.put().await,
                _ => self.add().await,
            }
        }
    }

    fn now_us(&self) -> u64 {
        self.shared.env.clock.monotonic_us()
    }

    fn below(&self, length: usize) -> usize {
        usize::try_from(self.random.below(length as u64)).unwrap_or(0)
    }

    async fn read(&self) {
        let (slot, key) = {
            let key_set = self.key_set.lock();
            let slot = self.below(key_set.registers.len());
            (slot, key_set.register(slot))
        };
        let sent_us = self.now_us();
        let found = self.client.get(key.clone()).deadline(DEADLINE).await;
        self.shared.record_response(sent_us);
        match found {
            Ok(found) => {
                let verdict = self.key_set.lock().check(slot, found.value.as_deref());
                let describe = || format!("a get of {key} at node {}", found.receipt.node);
                self.shared.anomalies.lock().note(verdict, describe);
            }
            Err(error) => {
                self.shared.failed("a get", &error);
            }
        }
    }

    async fn put(&self) {
        let (slot, number, key, value) = {
            let mut key_set = self.key_set.lock();
            let slot = self.below(key_set.registers.len());
            let number = key_set.registers[slot].begin();
            let value = value_of(key_set.number(slot), number, key_set.value_bytes);
            (slot, number, key_set.register(slot), value)
        };
        let sent_us = self.now_us();
        let written = self.client.put(key, value).deadline(DEADLINE).await;
        let at_us = self.shared.record_response(sent_us);
        match written {
            Ok(written) => {
                self.shared.acknowledged(&written.receipt, sent_us, at_us);
                self.key_set.lock().registers[slot].acknowledged(number);
            }
            Err(error) => {
                if self.shared.failed("a put", &error) {
                    self.key_set.lock().registers[slot].record_unknown(number);
                }
            }
        }
    }

    async fn add(&self) {
        let (slot, key) = {
            let key_set = self.key_set.lock();
            let slot = self.below(key_set.counters.len());
            (slot, key_set.counter(slot))
        };
        let sent_us = self.now_us();
        let counted = self.client.incr(key.clone(), 1).deadline(DEADLINE).await;
        let at_us = self.shared.record_response(sent_us);
        match counted {
            Ok(counted) => {
                self.shared.acknowledged(&counted.receipt, sent_us, at_us);
                let verdict = match counted.sum() {
                    Some(sum) => self.key_set.lock().counters[slot].acknowledged(sum),
                    None => Verdict::Wrong,
                };
                let describe = || format!("an increment of {key} returned {}", counted.value);
                self.shared.anomalies.lock().note(verdict, describe);
            }
            Err(error) => {
                if self.shared.failed("an increment", &error) {
                    self.key_set.lock().counters[slot].record_unknown();
                }
            }
        }
    }

    /// Writes each of the client's keys once.
    async fn preload(&self) -> Result<()> {
        let (registers, counters) = {
            let key_set = self.key_set.lock();
            (key_set.registers.len(), key_set.counters.len())
        };
        let puts = stream::iter((0..registers).map(Ok::<_, anyhow::Error>));
        puts.try_for_each_concurrent(PRELOAD_CONCURRENCY, |slot| async move {
            let (number, key, value) = {
                let mut key_set = self.key_set.lock();
                let number = key_set.registers[slot].begin();
                let value = value_of(key_set.number(slot), number, key_set.value_bytes);
                (number, key_set.register(slot), value)
            };
            self.client.put(key, value).deadline(READY).await.context("cannot preload the keys")?;
            self.key_set.lock().registers[slot].acknowledged(number);
            Ok(())
        })
        .await?;
        for slot in 0..counters {
            let key = self.key_set.lock().counter(slot);
            let counted = self.client.incr(key, 1).deadline(READY).await;
            let sum = counted.context("cannot preload the counters")?.sum();
            let verdict = sum.map(|sum| self.key_set.lock().counters[slot].acknowledged(sum));
            ensure!(
                verdict == Some(Verdict::Correct),
                "the first increment of a counter returned {sum:?}"
            );
        }
        Ok(())
    }

    /// Reads back and checks all of the client's keys.
    async fn read_back(&self, reader: &Client) -> Result<()> {
        let (registers, counters): (Vec<String>, Vec<String>) = {
            let key_set = self.key_set.lock();
            let registers =
                (0..key_set.registers.len()).map(|slot| key_set.register(slot)).collect();
            (registers, (0..key_set.counters.len()).map(|slot| key_set.counter(slot)).collect())
        };
        for (keys, is_register) in [(registers, true), (counters, false)] {
            for (part, batch) in keys.chunks(READ_BATCH_KEYS).enumerate() {
                let found = reader.multi_get(batch.to_vec()).deadline(READY).await?;
                ensure!(
                    found.len() == batch.len(),
                    "got {} results for {} keys",
                    found.len(),
                    batch.len()
                );
                let mut key_set = self.key_set.lock();
                for (at, (key, found)) in batch.iter().zip(found).enumerate() {
                    let slot = part * READ_BATCH_KEYS + at;
                    let value = found.value.as_deref();
                    let verdict = if is_register {
                        key_set.check(slot, value)
                    } else {
                        key_set.check_counter(slot, value)
                    };
                    let describe = || format!("{key} during the read-back");
                    self.shared.anomalies.lock().note(verdict, describe);
                }
            }
        }
        Ok(())
    }
}

/// Request statistics since the preload.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stats {
    pub(super) calls: u64,
    pub(super) retries: u64,
    /// Number of requests that failed and were definitely not applied.
    pub(super) rejected: u64,
    /// Number of requests that failed with an unknown outcome.
    pub(super) unknown: u64,
    /// The highest request latency.
    pub(super) longest: Duration,
}

impl Stats {
    pub(super) fn failed(&self) -> u64 {
        self.rejected + self.unknown
    }

    /// Returns whether every request completed by its deadline, plus a small margin.
    pub(super) fn are_in_time(&self) -> bool {
        self.longest <= DEADLINE + DEADLINE_SLACK
    }
}

/// A load that can be started and stopped repeatedly.
pub(super) struct Load {
    workers: Vec<Worker>,
    probes: Vec<Probe>,
    shared: Arc<Shared>,
    keys: u64,
    /// The clients' call and retry counts after the preload.
    before: (u64, u64),
    /// The running tasks, and each worker's call count when they started.
    client_tasks: Option<(ClientTasks, Vec<u64>)>,
}

impl Load {
    /// Connects the clients and writes every key once.
    pub(super) async fn begin(env: &Env, cluster: &Cluster, shape: Shape) -> Result<Self> {
        let table = cluster.client().await?.routes().await?;
        let epochs = table.shards.iter().map(|shard| (shard.id.0, shard.epoch.0));
        let shared = Arc::new(Shared {
            env: env.clone(),
            stop: AtomicBool::new(true),
            groups: table.shards.iter().map(|shard| (shard.id.0, shard.group.0)).collect(),
            table: Arc::clone(&table),
            gaps: Mutex::default(),
            probed: Mutex::default(),
            split_pauses: Mutex::new(SplitPauses::new(epochs)),
            longest_us: AtomicU64::new(0),
            anomalies: Mutex::default(),
            rejected: AtomicU64::new(0),
            unknown: AtomicU64::new(0),
        });
        let mut workers = Vec::new();
        for number in 0..shape.clients {
            // Split the keys evenly, giving the remainder to the first clients.
            let registers = (shape.keys - number).div_ceil(shape.clients);
            let key_set = KeySet {
                client: number,
                clients: shape.clients,
                value_bytes: shape.value_bytes,
                registers: vec![Register::default(); usize::try_from(registers)?],
                counters: vec![Counter::default(); COUNTERS],
            };
            workers.push(Worker {
                client: cluster.client().await?,
                key_set: Arc::new(Mutex::new(key_set)),
                shared: Arc::clone(&shared),
                random: Random::seeded(shape.seed.wrapping_mul(1 << 16).wrapping_add(number)),
            });
        }
        let first_writes = workers.iter().map(Worker::preload);
        futures_util::future::try_join_all(first_writes).await?;
        let probes = if shape.has_probes {
            Probe::for_each_group(cluster, &table, &shared).await?
        } else {
            Vec::new()
        };
        let keys = shape.keys + shape.clients * COUNTERS as u64 + probes.len() as u64;
        let mut load = Self { workers, probes, shared, keys, before: (0, 0), client_tasks: None };
        load.before = load.call_totals();
        Ok(load)
    }

    /// Starts the loops, which run until [`Load::stop`].
    pub(super) fn start(&mut self) {
        self.shared.stop.store(false, Ordering::Relaxed);
        self.shared.gaps.lock().begin();
        self.shared.probed.lock().begin();
        let mut client_tasks = ClientTasks::new(&self.shared.env.tasks);
        let before = self.workers.iter().map(|worker| worker.client.stats().calls).collect();
        for worker in &self.workers {
            client_tasks.add(worker.clone().run());
        }
        for probe in &self.probes {
            client_tasks.add(probe.clone().run());
        }
        self.client_tasks = Some((client_tasks, before));
    }

    /// Stops the loops after their current requests. Fails if a client did not run to completion or made too few calls.
    pub(super) async fn stop(&mut self) -> Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let Some((client_tasks, before)) = self.client_tasks.take() else { return Ok(()) };
        client_tasks.join().await?;
        for (worker, before) in self.workers.iter().zip(before) {
            let calls = worker.client.stats().calls - before;
            ensure!(calls >= MIN_CALLS, "a client made only {calls} calls, need {MIN_CALLS}");
        }
        Ok(())
    }

    /// Reads back every key and compares the shard leaders' key counts with the writes. The load must be stopped, and
    /// every group must have a leader.
    ///
    /// Fails if a read fails or the counts differ. Wrong values are added to [`Load::anomalies`] instead.
    pub(super) async fn check(&self, cluster: &Cluster) -> Result<()> {
        let reader = cluster.client().await?;
        for worker in &self.workers {
            worker.read_back(&reader).await?;
        }
        for probe in &self.probes {
            probe.read_back(&reader).await?;
        }
        let counted = Mutex::new(None);
        wait_until("every shard's leader reports its key count", READY, || async {
            let count = reader.status(false).await.ok().and_then(|status| live_keys(&status));
            *counted.lock() = count;
            count.is_some()
        })
        .await?;
        let counted = counted.into_inner().unwrap_or(0);
        ensure!(
            counted == self.keys,
            "{} keys were written, but the shard leaders hold {counted}",
            self.keys
        );
        Ok(())
    }

    /// Number of keys written, including counters and probes.
    pub(super) fn keys(&self) -> u64 {
        self.keys
    }

    /// The groups that host the keys.
    pub(super) fn groups(&self) -> Vec<u64> {
        let mut groups: Vec<u64> = self.shared.groups.values().copied().collect();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Returns a key in `group` that can be read to find the group's leader, or `None` if no client has one.
    pub(super) fn key_of(&self, group: u64) -> Option<String> {
        let table = &self.shared.table;
        let serves = |key: &String| {
            let shard = table.shard_of(token_of(key.as_bytes()));
            shard.is_some_and(|shard| shard.group.0 == group)
        };
        self.workers.iter().find_map(|worker| {
            let key_set = worker.key_set.lock();
            (0..key_set.registers.len()).map(|slot| key_set.register(slot)).find(serves)
        })
    }

    /// Returns whether every group has acknowledged a write sent after `sent_us`, on a node other than `dead`.
    pub(super) fn is_served_since(&self, sent_us: u64, dead: u32) -> bool {
        let gaps = self.shared.gaps.lock();
        let serves = |shard: &u64| gaps.is_served_since(*shard, sent_us, dead);
        self.groups().into_iter().all(|group| {
            let mut shards = self.shared.groups.iter().filter(|(_, of)| **of == group);
            shards.any(|(shard, _)| serves(shard))
        })
    }

    /// Returns the count, median and maximum of the shards' write downtimes around leader changes, in microseconds.
    pub(super) fn gaps(&self) -> (usize, u64, u64) {
        self.shared.gaps.lock().stats()
    }

    /// Like [`Load::gaps`], for the probe keys.
    pub(super) fn probe_gaps(&self) -> (usize, u64, u64) {
        self.shared.probed.lock().stats()
    }

    /// See [`SplitPauses::take_longest_us`].
    pub(super) fn take_split_pause_us(&self) -> Option<u64> {
        self.shared.split_pauses.lock().take_longest_us()
    }

    /// The incorrect reads so far.
    pub(super) fn anomalies(&self) -> Anomalies {
        self.shared.anomalies.lock().clone()
    }

    pub(super) fn stats(&self) -> Stats {
        let (calls, retries) = self.call_totals();
        Stats {
            calls: calls - self.before.0,
            retries: retries - self.before.1,
            rejected: self.shared.rejected.load(Ordering::Relaxed),
            unknown: self.shared.unknown.load(Ordering::Relaxed),
            longest: Duration::from_micros(self.shared.longest_us.load(Ordering::Relaxed)),
        }
    }

    /// Total calls and retries of all clients.
    fn call_totals(&self) -> (u64, u64) {
        let stats = self.workers.iter().map(|worker| worker.client.stats());
        stats.fold((0, 0), |(calls, retries), it| (calls + it.calls, retries + it.retries))
    }
}

/// Sums the live keys that each shard's leader reports. Returns `None` if a shard has no leader.
fn live_keys(status: &StatusReply) -> Option<u64> {
    let keys = status.table.as_ref()?.shards.iter().map(|shard| {
        let mut nodes = status.nodes.iter();
        let leader = nodes.find(|node| {
            node.replicas.iter().any(|replica| replica.group == shard.group && replica.gate_open)
        })?;
        leader.shards.iter().find(|held| held.shard == shard.id).map(|held| held.keys)
    });
    keys.sum()
}
