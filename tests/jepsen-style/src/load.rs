//! The load engine of all scenarios.
//!
//! A [`Spec`] describes the keys, the operation mix and the pacing. A [`Load`] runs it with one *caller* per client.
//! Every reply goes through the `model`, which knows the values that each key may hold, and into the [`Stats`]. At
//! the end, every key is read back and checked against the same model.
//!
//! Wrong replies are collected, so that the first does not hide the others, and always fail the run. The scenario
//! decides whether an operation may return an error ([`OnFailure`]).

mod caller;
mod handovers;
mod model;
mod spec;
mod stats;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_client::Client;
use annulus_runtime::{Random, Tasks};
use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::MutexGuard;

use self::caller::{Caller, Shared};
use self::model::{Anomalies, Key};
pub use self::spec::{Counters, Keys, OnFailure, Op, Order, Pace, Spec, tags_by_group};
pub use self::stats::{Count, Phase, Samples, Span, Stats};
use crate::client_tasks::ClientTasks;
use crate::cluster::READY;
use crate::process::wait_until;

/// Limits of one call of the read-back.
const READ_BATCH_KEYS: usize = 1_000;
const READ_BATCH_BYTES: usize = 256 << 10;
/// Concurrent calls of the read-back, and of each caller during the preload.
const CONCURRENCY: usize = 8;

/// A load that can be stopped and resumed. Dropping it stops the callers.
pub struct Load {
    shared: Arc<Shared>,
    clients: Vec<Client>,
    random: Random,
    running: Option<ClientTasks>,
}

impl Load {
    /// Creates a stopped load. Callers share a client if `clients` has clones of it.
    pub fn new(spec: Spec, clients: Vec<Client>) -> Self {
        let random = Random::seeded(spec.seed);
        let shared = Arc::new(Shared::new(spec, clients.len() as u64));
        Self { shared, clients, random, running: None }
    }

    pub fn start(spec: Spec, clients: Vec<Client>) -> Self {
        let mut load = Self::new(spec, clients);
        load.resume();
        load
    }

    /// Replaces the clients of a stopped load.
    pub fn set_clients(&mut self, clients: Vec<Client>) {
        assert_eq!(clients.len(), self.clients.len(), "every key keeps its caller");
        self.clients = clients;
    }

    fn callers(&self) -> impl Iterator<Item = Caller> {
        (0..).zip(&self.clients).map(|(index, client)| {
            let random = Random::seeded(self.random.u64());
            Caller::new(index, client.clone(), random, Arc::clone(&self.shared))
        })
    }

    /// Writes every owned key and counter once. These writes do not count in the statistics.
    pub async fn preload(&self) -> Result<()> {
        join_all(self.callers().map(|caller| caller.preload(CONCURRENCY))).await;
        self.ensure_no_failures().context("cannot preload the keys")?;
        self.stats().reset_counts();
        Ok(())
    }

    /// Runs the callers until [`Load::stop`].
    pub fn resume(&mut self) {
        self.resume_for(u64::MAX);
    }

    /// Runs the callers until they have together sent `operations`.
    pub fn resume_for(&mut self, operations: u64) {
        assert!(self.running.is_none(), "the load is already running");
        self.shared.stop.store(false, Ordering::Relaxed);
        self.stats().handovers.resume();
        self.begin_span();
        let mut tasks = ClientTasks::new(&Tasks::new());
        for caller in self.callers() {
            tasks.add(caller.run(operations));
        }
        self.running = Some(tasks);
    }

    /// Waits for the callers to end. Fails if one did not run to completion, or after a fatal failure.
    pub async fn join(&mut self) -> Result<()> {
        if let Some(tasks) = self.running.take() {
            tasks.join().await?;
        }
        self.ensure_not_aborted()
    }

    /// Stops the callers after their current operations.
    pub async fn stop(&mut self) -> Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.join().await
    }

    /// Locks the statistics, which blocks the callers.
    pub fn stats(&self) -> MutexGuard<'_, Stats> {
        self.shared.stats.lock()
    }

    pub fn total(&self) -> Count {
        self.stats().count(|_, _| true)
    }

    pub fn anomalies(&self) -> Anomalies {
        self.shared.model.lock().anomalies.clone()
    }

    /// The number of keys and counters to which a write was sent.
    pub fn written_keys(&self) -> usize {
        self.shared.model.lock().keys().count()
    }

    pub fn register_name(&self, id: u64) -> String {
        self.shared.name(Key::Register(id))
    }

    pub fn counter_name(&self, id: u64) -> String {
        self.shared.name(Key::Counter(id))
    }

    /// Starts a new measurement interval and returns the previous one.
    pub fn begin_span(&self) -> Span {
        self.stats().begin_span(self.shared.clock.monotonic_us())
    }

    /// Waits until the statistics meet a condition. A fatal failure ends the wait at once.
    pub async fn wait(
        &self,
        what: &str,
        limit: Duration,
        holds: impl Fn(&Stats) -> bool,
    ) -> Result<()> {
        let is_over = || self.ensure_not_aborted().is_err() || holds(&self.stats());
        wait_until(what, limit, || async { is_over() }).await?;
        self.ensure_not_aborted()
    }

    /// Waits up to [`READY`] for `more` successful operations.
    pub async fn wait_for_ops(&self, more: u64) -> Result<()> {
        let wanted = self.total().succeeded + more;
        let is_reached = |stats: &Stats| stats.count(|_, _| true).succeeded >= wanted;
        self.wait("more operations succeed", READY, is_reached).await
    }

    /// Waits until `total` operations have succeeded, for as long as the load makes progress.
    pub async fn wait_for_total(&self, total: u64) -> Result<()> {
        loop {
            let before = self.total().succeeded;
            if before >= total {
                return self.ensure_not_aborted();
            }
            let has_grown = |stats: &Stats| stats.count(|_, _| true).succeeded > before;
            self.wait("another operation succeeds", READY, has_grown).await?;
        }
    }

    /// Waits until each of `shards` has served an operation that began in the current span, and then until all
    /// operations that are in flight at that point have completed.
    pub async fn wait_served(&self, shards: &[u64]) -> Result<()> {
        let serve = |stats: &Stats| shards.iter().all(|shard| stats.span.served.contains(shard));
        self.wait("every shard of the node is serving again", READY, serve).await?;
        let now_us = self.shared.clock.monotonic_us();
        let are_done = |stats: &Stats| stats.has_completed_all_before(now_us);
        self.wait("all earlier operations have completed", READY, are_done).await
    }

    /// Fails if any operation has returned an error or a wrong result.
    pub fn ensure_no_failures(&self) -> Result<()> {
        self.anomalies().ensure_none()?;
        let failed = self.total().failed();
        ensure!(failed == 0, "{failed} operations failed: {}", self.stats().failures.join("; "));
        Ok(())
    }

    fn ensure_not_aborted(&self) -> Result<()> {
        match self.shared.spec.on_failure {
            OnFailure::Abort => self.ensure_no_failures(),
            OnFailure::Continue => Ok(()),
        }
    }

    /// Reads every key of a stopped load, and returns how many exist. Wrong values go to [`Load::anomalies`].
    pub async fn read_back(&self, client: &Client) -> Result<usize> {
        let keys: Vec<Key> = self.shared.model.lock().keys().collect();
        let fitting = READ_BATCH_BYTES / self.shared.spec.value_bytes.max(1);
        let batches = stream::iter(keys.chunks(fitting.clamp(1, READ_BATCH_KEYS)));
        let reads = batches.map(|keys| async move {
            let names: Vec<String> = keys.iter().map(|key| self.shared.name(*key)).collect();
            let found = client.multi_get(names.clone()).deadline(READY).await?;
            ensure!(found.len() == keys.len(), "{} results for {} keys", found.len(), keys.len());
            let mut model = self.shared.model.lock();
            for ((key, name), found) in keys.iter().zip(names).zip(&found) {
                let verdict = model.read(*key, found.value.as_deref());
                model.anomalies.note(verdict, || format!("{name} during the read-back"));
            }
            Ok(found.iter().filter(|found| found.value.is_some()).count())
        });
        let counts: Vec<usize> = reads.buffer_unordered(CONCURRENCY).try_collect().await?;
        Ok(counts.into_iter().sum())
    }

    /// Stops the load, reads back every key and prints a summary. Fails if any reply of the whole run was wrong.
    pub async fn finish(&mut self, client: &Client) -> Result<()> {
        self.stop().await?;
        let (found, keys) = (self.read_back(client).await?, self.written_keys());
        let writes = self.stats().count(|_, op| op.is_write());
        let reads = self.stats().count(|_, op| !op.is_write());
        println!("operations: {}", self.total());
        if reads.succeeded + reads.failed() > 0 {
            println!("writes among them: {writes}");
        }
        self.anomalies().ensure_none()?;
        println!(
            "{keys} keys read back, {found} found: no write was lost, duplicated or unexpected"
        );
        Ok(())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}
