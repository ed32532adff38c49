//! The load loop.
//!
//! Each of `in_flight` workers runs one operation at a time, whenever the pacer allows. Measurement starts after the
//! warm-up, and operations that finish after the measured period do not count. An interrupted run returns what it has
//! measured so far.

use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::{Clock, Env, OnEnd, Random, Tasks};
use futures_util::{StreamExt as _, stream};
use serde::Serialize;
use tokio::sync::mpsc;

use crate::cost::{self, Meter, Reading};
use crate::keys::Distribution;
use crate::listing::list;
use crate::pace::Pacer;
use crate::record::{Ledger, Recorder};
use crate::space::{Space, Violation};
use crate::target::{Cluster, Failure, Target};
use crate::workload::{Kind, Workload};

/// The maximum number of operations in flight. Each needs a task and a request in memory.
pub const MAX_IN_FLIGHT: usize = 65_536;
/// The maximum open-loop rate per second, limited by the schedule's microsecond resolution.
pub const MAX_RATE: f64 = 1_000_000.0;
/// How long operations in flight may take to finish after the run.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The mix of operations.
    pub workload: Workload,
    /// The distribution of keys.
    pub distribution: Distribution,
    /// Operations in flight: exact in a closed loop, and a maximum in an open loop.
    pub in_flight: usize,
    /// Operations per second for an open loop, or `None` for a closed loop.
    pub rate: Option<f64>,
    /// The unmeasured period before the measurement.
    pub warm_up: Duration,
    /// The measured period.
    pub length: Duration,
    /// The seed for choosing keys and operations.
    pub seed: u64,
}

/// Statistics for one second of a run.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Second {
    /// Seconds since the measurement started.
    pub at: f64,
    /// Successful operations per second.
    pub throughput: f64,
    /// The median latency.
    pub p50_us: u64,
    /// The 99th percentile latency.
    pub p99_us: u64,
    /// Failed operations.
    pub failed: u64,
    /// Reads that returned an incorrect result.
    pub violations: u64,
}

/// The reason why an open loop did not send operations that were due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum UnsentCause {
    /// The maximum number of operations was in flight.
    InFlightLimit,
    /// More operations could have been in flight, but this process did not start them in time.
    LoadGenerator,
}

/// The raw measurements of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Latencies, failures and violations.
    pub ledger: Ledger,
    /// Per-second statistics.
    pub seconds: Vec<Second>,
    /// The duration of the measurement.
    pub took: Duration,
    /// Open-loop operations that were due but not sent.
    pub unsent: u64,
    /// The reason, if there are any.
    pub unsent_cause: Option<UnsentCause>,
    /// Operations that still had no reply ten seconds after the run.
    pub unanswered: u64,
    /// The increase of the store's cost counters (CPU time, syncs and so on) during the measurement.
    pub spent: Reading,
    /// The store's cost counters at the end of the run.
    pub after: Reading,
    /// The CPU time that this process used.
    pub own_cpu_us: Option<u64>,
    /// Whether the run was interrupted.
    pub was_interrupted: bool,
}

struct Workers<T> {
    target: T,
    space: Arc<Space>,
    workload: Workload,
    distribution: Distribution,
    recorder: Recorder,
    clock: Clock,
    pace: Arc<Pacer>,
}

/// Runs `plan` against `target`. The run stops early if `interrupted` resolves. `on_second` is called after each
/// second, including during the warm-up.
///
/// # Errors
/// Fails if the pacer thread cannot be spawned.
pub async fn drive<T: Target>(
    env: &Env,
    target: T,
    space: &Arc<Space>,
    plan: &Plan,
    meter: &Meter,
    interrupted: impl Future<Output = ()>,
    mut on_second: impl FnMut(&Second),
) -> std::io::Result<Outcome> {
    // Dropping `tasks` on return cancels the remaining operations.
    let tasks = Tasks::new();
    let clock = env.clock.clone();
    let pace = Pacer::start(&clock, &tasks, plan.rate, plan.in_flight)?;
    let driven = Arc::new(Workers {
        target,
        space: Arc::clone(space),
        workload: plan.workload,
        distribution: plan.distribution,
        recorder: Recorder::new(),
        clock: clock.clone(),
        pace: Arc::clone(&pace),
    });
    let (ended, mut all_ended) = mpsc::channel::<()>(1);
    for number in 0..plan.in_flight {
        let (driven, ended) = (Arc::clone(&driven), ended.clone());
        let random = Random::seeded(plan.seed.wrapping_mul(MAX_IN_FLIGHT as u64) + number as u64);
        tasks.spawn("bench worker", OnEnd::Ignore, async move {
            driven.work(number, &random).await;
            // Drop `driven` first, because its reference count gives the number of unfinished workers.
            drop(driven);
            drop(ended);
        });
    }
    drop(ended);

    tokio::pin!(interrupted);
    let mut watch =
        Sampler { clock: &clock, driven: &driven, on_second: &mut on_second, seconds: Vec::new() };
    let (_, stopped_early) = watch.over(plan.warm_up, interrupted.as_mut()).await;
    watch.seconds.clear();
    let before = meter.read(env).await;
    let own_before = cost::own_cpu_us();
    // Discard what was recorded while the counters were read.
    driven.recorder.take();
    let started_us = clock.monotonic_us();
    let (ledger, was_interrupted) = match stopped_early {
        true => (Ledger::default(), true),
        false => watch.over(plan.length, interrupted).await,
    };
    let ended_us = clock.monotonic_us();
    let took = Duration::from_micros(ended_us - started_us);
    let own_cpu_us = own_before.and_then(|before| Some(cost::own_cpu_us()? - before));
    let after = meter.read(env).await;
    let seconds = watch.seconds;

    let (unsent, unsent_cause) = pace.end(ended_us);
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, all_ended.recv()).await;
    let unanswered = Arc::strong_count(&driven) as u64 - 1;
    let tail = driven.recorder.take();
    let mut ledger = ledger;
    // Operations that finished after the measured period count only if they read an incorrect result.
    let Ledger { violations, examples, .. } = tail;
    ledger.add(&Ledger { violations, examples, ..Ledger::default() });
    let spent = cost::spent(&before, &after);
    Ok(Outcome {
        ledger,
        seconds,
        took,
        unsent,
        unsent_cause,
        unanswered,
        spent,
        after,
        own_cpu_us,
        was_interrupted,
    })
}

/// Collects the recorded results once per second.
struct Sampler<'a, T, F> {
    clock: &'a Clock,
    driven: &'a Workers<T>,
    on_second: &'a mut F,
    seconds: Vec<Second>,
}

impl<T: Target, F: FnMut(&Second)> Sampler<'_, T, F> {
    /// Collects for `length` or until `interrupted` resolves. Returns the total, and whether it was interrupted.
    async fn over(
        &mut self,
        length: Duration,
        interrupted: impl Future<Output = ()>,
    ) -> (Ledger, bool) {
        tokio::pin!(interrupted);
        let mut sum = Ledger::default();
        let start_us = self.clock.monotonic_us();
        let mut last_us = start_us;
        loop {
            let passed = Duration::from_micros(last_us - start_us);
            let left = length.saturating_sub(passed);
            if left.is_zero() {
                return (sum, false);
            }
            let is_over = tokio::select! {
                biased;
                () = &mut interrupted => true,
                () = tokio::time::sleep(left.min(SECOND)) => false,
            };
            let part = self.driven.recorder.take();
            let now_us = self.clock.monotonic_us();
            let span = (now_us - last_us).max(1) as f64 / 1e6;
            last_us = now_us;
            let latencies = part.all_latencies();
            let second = Second {
                at: (now_us - start_us) as f64 / 1e6,
                throughput: part.succeeded() as f64 / span,
                p50_us: latencies.value_at_quantile(0.5),
                p99_us: latencies.value_at_quantile(0.99),
                failed: part.failures(),
                violations: part.violations,
            };
            (self.on_second)(&second);
            self.seconds.push(second);
            sum.add(&part);
            if is_over {
                return (sum, true);
            }
        }
    }
}

impl<T: Target> Workers<T> {
    async fn work(&self, worker: usize, random: &Random) {
        while let Some(began_us) = self.pace.next().await {
            let kind = self.workload.choose(random);
            let done = self.operate(kind, random).await;
            self.pace.finish();
            let took_us = self.clock.monotonic_us().saturating_sub(began_us);
            let mut ledger = self.recorder.of(worker).lock();
            match done {
                Ok(Ok(())) => ledger.done(kind, took_us),
                Ok(Err((number, violation))) => {
                    ledger.done(kind, took_us);
                    let key = self.space.key(number);
                    ledger.violated(&format!("{}: {violation}", String::from_utf8_lossy(&key)));
                }
                Err(failure) => ledger.failed(&failure),
            }
        }
    }

    /// Runs one operation. The inner error holds the key's number and the violation if a read was incorrect.
    async fn operate(
        &self,
        kind: Kind,
        random: &Random,
    ) -> Result<Result<(), (u64, Violation)>, Failure> {
        if kind == Kind::Insert {
            let number = self.space.insert();
            let done = write(&self.target, &self.space, number).await;
            self.space.inserted(number);
            return done.map(Ok);
        }
        let number = self.distribution.pick(random, self.space.keys().max(1));
        if kind == Kind::Scan {
            return list(&self.target, &self.space, number, self.workload.scan_keys(random)).await;
        }
        let mut verdict = Ok(());
        if kind != Kind::Update {
            verdict = read(&self.target, &self.space, number).await?;
        }
        if kind != Kind::Read {
            write(&self.target, &self.space, number).await?;
        }
        Ok(verdict.map_err(|violation| (number, violation)))
    }
}

/// Reads a key and validates the result.
async fn read<T: Target>(
    target: &T,
    space: &Space,
    number: u64,
) -> Result<Result<(), Violation>, Failure> {
    if !T::KEEPS_VALUES {
        return target.read(space.key(number)).await.map(|_| Ok(()));
    }
    let before = space.known(number);
    let found = target.read(space.key(number)).await?;
    Ok(space.check(number, &before, &found))
}

async fn write<T: Target>(target: &T, space: &Space, number: u64) -> Result<(), Failure> {
    let (stamp, value) = space.begin_write(number);
    match target.write(space.key(number), value).await {
        Ok(version) => {
            space.acknowledged(number, stamp, version);
            Ok(())
        }
        Err(failure) => {
            if failure.may_have_applied == annulus_client::MayHaveApplied::No {
                space.rejected(stamp);
            }
            Err(failure)
        }
    }
}

/// Writes every key once, `in_flight` at a time, and stops at the first failure. Keys that were written remain if the
/// future is dropped.
pub async fn fill<T: Target>(target: &T, space: &Space, in_flight: usize) -> Result<(), Failure> {
    let mut writes = stream::iter(0..space.keys())
        .map(|number| write(target, space, number))
        .buffer_unordered(in_flight.max(1));
    while let Some(written) = writes.next().await {
        written?;
    }
    Ok(())
}

/// Deletes keys, `in_flight` at a time. Returns the number of failures and the first one.
pub async fn remove(
    cluster: &Cluster,
    space: &Space,
    keys: Vec<u64>,
    in_flight: usize,
) -> (u64, Option<Failure>) {
    let mut removals = stream::iter(keys)
        .map(|number| async move {
            let removed = cluster.client.delete(space.key(number)).deadline(cluster.deadline).await;
            removed.map(drop).map_err(Failure::from)
        })
        .buffer_unordered(in_flight.max(1));
    let (mut left, mut first) = (0, None);
    while let Some(removed) = removals.next().await {
        if let Err(failure) = removed {
            left += 1;
            first.get_or_insert(failure);
        }
    }
    (left, first)
}

#[cfg(test)]
mod tests;
