//! Compares the fan-out of watches with etcd's: many watchers follow one prefix, and each receives every write.
//!
//! Each value starts with the time of its write. Every round measures the latency from write to event at a fixed write
//! rate, and the event rate during a burst of writes. In both stores, the watchers share three streams. etcd sends a
//! copy of each event per watcher, while Annulus sends one per stream, which its client hands to each watcher.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::{KeyRange, WatchEvent};
use annulus_harness::cluster::READY;
use annulus_harness::process::{WorkDir, wait_until};
use annulus_load::Target;
use annulus_load::record::latencies;
use annulus_runtime::{Clock, Env, OnEnd};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::annulus::Annulus;
use crate::args::Watch;
use crate::etcd::{self, Etcd};
use crate::host::{Host, version_of};
use crate::round::{CONNECTIONS, PREFIX, VALUE_BYTES};
use crate::table::{markdown, median, thousands};

const IN_FLIGHT: usize = 64;
const KEYS: u64 = 1_000;
/// Values that are ready together are recorded together, because locking the histogram for each would limit the rate.
const VALUES_PER_LOCK: usize = 64;

/// The events of one store's watchers, and the results of its rounds.
struct FanOut {
    name: &'static str,
    clock: Clock,
    latencies_us: Arc<Mutex<Histogram<u64>>>,
    /// The burst's events per second, and the p50 and p99 in milliseconds at the fixed rate.
    rounds: Vec<[f64; 3]>,
}

impl FanOut {
    fn new(env: &Env, name: &'static str) -> Self {
        let latencies_us = Arc::new(Mutex::new(latencies()));
        Self { name, clock: env.clock.clone(), latencies_us, rounds: Vec::new() }
    }

    /// Records the age of each value of a stream, in a task of its own.
    fn receive(&self, env: &Env, values: BoxStream<'static, Result<Bytes>>) {
        let (clock, latencies_us) = (self.clock.clone(), Arc::clone(&self.latencies_us));
        env.tasks.spawn("bench watcher", OnEnd::Ignore, async move {
            let times =
                values.map_ok(|value| value.first_chunk().copied().map_or(0, u64::from_be_bytes));
            let mut chunks = times.try_ready_chunks(VALUES_PER_LOCK);
            while let Some(Ok(chunk)) = chunks.next().await {
                let (now_us, mut latencies_us) = (clock.monotonic_us(), latencies_us.lock());
                for written_us in chunk {
                    latencies_us.saturating_record(now_us.saturating_sub(written_us));
                }
            }
        });
    }

    /// Writes one key every `interval`, and returns the latencies once every watcher has every event.
    async fn deliver(
        &self,
        target: &impl Target,
        args: &Watch,
        writes: u32,
        interval: Duration,
    ) -> Result<Histogram<u64>> {
        let started = Instant::now();
        let write = |number: u32| async move {
            sleep_until(started + interval * number).await;
            let mut value = self.clock.monotonic_us().to_be_bytes().to_vec();
            value.resize(VALUE_BYTES, b'x');
            target.write(format!("{PREFIX}{}", u64::from(number) % KEYS).into(), value.into()).await
        };
        let written = stream::iter(0..writes).map(write).buffer_unordered(IN_FLIGHT);
        written.map_ok(drop).try_collect::<()>().await?;
        let expected = u64::from(writes) * u64::from(args.watchers);
        let received = || self.latencies_us.lock().len();
        let arrived =
            wait_until("all events have arrived", READY, || async { received() >= expected }).await;
        let count = received();
        ensure!(arrived.is_ok() && count == expected, "expected {expected} events, got {count}");
        Ok(std::mem::replace(&mut *self.latencies_us.lock(), latencies()))
    }

    async fn round(&mut self, target: &impl Target, args: &Watch) -> Result<()> {
        let (started, name) = (Instant::now(), self.name);
        let burst = self.deliver(target, args, args.burst, Duration::ZERO).await.context(name)?;
        let rate = burst.len() as f64 / started.elapsed().as_secs_f64();
        let (writes, interval) = (args.rate * args.seconds, Duration::from_secs(1) / args.rate);
        let paced = self.deliver(target, args, writes, interval).await.context(name)?;
        let [p50, p99] = [0.5, 0.99].map(|quantile| paced.value_at_quantile(quantile) as f64 / 1e3);
        eprintln!("{name}: {rate:.0} events/s, p50 {p50:.2} ms, p99 {p99:.2} ms");
        self.rounds.push([rate, p50, p99]);
        Ok(())
    }

    fn row(&self) -> Vec<String> {
        let column = |index: usize| median(self.rounds.iter().map(|round| round[index]).collect());
        let [rate, p50, p99] = [0, 1, 2].map(|index| column(index).unwrap_or_default());
        vec![self.name.to_owned(), thousands(rate), format!("{p50:.2}"), format!("{p99:.2}")]
    }
}

/// Measures and prints the table.
pub async fn run(args: &Watch) -> Result<()> {
    let env = Env::real()?;
    let annulus = Annulus::start(&args.program).await?;
    let (cluster, mut ours) = (annulus.patient(), FanOut::new(&env, "Annulus"));
    for _ in 0..args.watchers {
        let watcher = cluster.client.watch_prefix(PREFIX).await?;
        let values = stream::try_unfold(watcher, |mut watcher| async move {
            loop {
                if let WatchEvent::Change(change) = watcher.next().await? {
                    return anyhow::Ok(Some((change.value, watcher)));
                }
            }
        });
        ours.receive(&env, values.boxed());
    }
    let (dir, etcd_version) = (WorkDir::new("etcd")?, version_of(&args.etcd).await);
    let mut theirs = None;
    if etcd_version.is_some() {
        let etcd = Etcd::start(&args.etcd, &dir).await?;
        let (leader, fan_out) = (etcd.leader().await?, FanOut::new(&env, "etcd"));
        for first in 0..CONNECTIONS.min(args.watchers as usize) {
            let watchers = (first..args.watchers as usize).step_by(CONNECTIONS).count();
            fan_out.receive(&env, leader.watch(&KeyRange::prefix(PREFIX), watchers).await?);
        }
        theirs = Some((fan_out, leader, etcd));
    }
    for _ in 0..args.rounds {
        Box::pin(ours.round(&cluster, args)).await?;
        if let Some((fan_out, leader, _)) = &mut theirs {
            Box::pin(fan_out.round(leader, args)).await?;
        }
    }

    println!("\n{}", Host::read());
    etcd::print_version(etcd_version.as_deref());
    let Watch { watchers, burst, rate, rounds, .. } = args;
    println!(
        "{watchers} watchers, bursts of {burst} writes, latency at {rate} writes/s, medians across rounds: {rounds}\n"
    );
    let head = ["store", "events/s", "p50 ms", "p99 ms"].map(str::to_owned).to_vec();
    let mut rows = vec![head, ours.row()];
    rows.extend(theirs.iter().map(|(fan_out, ..)| fan_out.row()));
    println!("{}", markdown(&rows));
    Ok(())
}
