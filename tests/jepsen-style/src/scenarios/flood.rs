//! Sends puts of incompressible values at full speed through one shared client.
//!
//! Each caller owns a set of keys in a single group and overwrites them in rotation. The last value of every key is
//! therefore known without a history. With one caller per group, every Raft entry holds exactly one put.
//!
//! The first failed put stops the flood, and every later wait returns its error.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_client::{Client, RoutingTable};
use annulus_runtime::{Env, OnEnd, Random};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;

use crate::cluster::READY;
use crate::process::wait_until;

/// Values are slices of a random buffer, starting at one of this many offsets.
const OFFSETS: u64 = 16 << 20;
/// Maximum number of keys to read back.
const MAX_CHECKED_KEYS: u64 = 100_000;
/// Deadline of one put. It is long because nodes are killed while the puts run.
const DEADLINE: Duration = Duration::from_secs(30);

/// The amount of data to write. Puts and keys are rounded up to a multiple of `callers`.
#[derive(Clone, Copy, Debug)]
pub struct Volume {
    pub puts: u64,
    /// Number of distinct keys.
    pub keys: u64,
    pub value_bytes: u64,
    /// Number of puts in flight.
    pub callers: u64,
}

struct Work {
    client: Client,
    volume: Volume,
    /// For each group, one routing key per shard.
    tags: Vec<Vec<String>>,
    noise: Bytes,
    done: AtomicU64,
    failure: OnceLock<String>,
}

impl Work {
    fn share(&self, all: u64) -> u64 {
        all.div_ceil(self.volume.callers)
    }

    /// Returns the key and value of a caller's `nth` put.
    fn put_of(&self, caller: u64, nth: u64) -> (String, Bytes) {
        let number = nth % self.share(self.volume.keys);
        let tags = &self.tags[caller as usize % self.tags.len()];
        let tag = &tags[number as usize % tags.len()];
        let at = (nth * self.volume.callers + caller).wrapping_mul(0x9e37_79b9) % OFFSETS;
        let value = self.noise.slice(at as usize..(at + self.volume.value_bytes) as usize);
        (format!("{{{tag}}}{caller}-{number}"), value)
    }

    async fn write(self: Arc<Self>, caller: u64) {
        for nth in (0..self.share(self.volume.puts)).take_while(|_| self.failure.get().is_none()) {
            let (key, value) = self.put_of(caller, nth);
            if let Err(error) = self.client.put(key.clone(), value).deadline(DEADLINE).await {
                self.failure.get_or_init(|| format!("put of {key} failed: {error}"));
            }
            self.done.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Verifies a caller's keys, or an even sample if there are many. Returns the number of keys checked.
    async fn check(&self, caller: u64) -> Result<u64> {
        let puts = self.share(self.volume.puts);
        let keys = self.share(self.volume.keys).min(puts);
        let step = keys.div_ceil(self.share(MAX_CHECKED_KEYS));
        for nth in (puts - keys..puts).step_by(step as usize) {
            let (key, value) = self.put_of(caller, nth);
            let found = self.client.get(key.clone()).deadline(DEADLINE).await?;
            ensure!(found.value == Some(value), "{key} lacks its last acknowledged value");
        }
        Ok(keys.div_ceil(step))
    }
}

fn tags_by_group(table: &RoutingTable) -> Vec<Vec<String>> {
    let tags_of = |group| {
        let shards = table.shards.iter().filter(|shard| shard.group == group);
        shards.filter_map(|shard| table.key_in("f", |other| other.id == shard.id)).collect()
    };
    table.groups.iter().map(|group| tags_of(group.id)).collect()
}

pub(super) struct Flood(Arc<Work>);

impl Flood {
    /// Starts writing. A different seed writes different values to the same keys.
    pub(super) async fn start(
        env: &Env,
        client: Client,
        volume: Volume,
        seed: u64,
    ) -> Result<Self> {
        let tags = tags_by_group(&*client.routes().await?);
        let random = Random::seeded(seed);
        let words = (OFFSETS + volume.value_bytes).div_ceil(8);
        let noise = (0..words).flat_map(|_| random.u64().to_le_bytes()).collect();
        let (done, failure) = (AtomicU64::new(0), OnceLock::new());
        let work = Arc::new(Work { client, volume, tags, noise, done, failure });
        for caller in 0..volume.callers {
            env.tasks.spawn("caller", OnEnd::Ignore, Arc::clone(&work).write(caller));
        }
        Ok(Self(work))
    }

    pub(super) fn done(&self) -> u64 {
        self.0.done.load(Ordering::Relaxed)
    }

    /// Waits until `puts` puts are acknowledged.
    pub(super) async fn reached(&self, puts: u64) -> Result<()> {
        loop {
            let done = self.done();
            if let Some(failure) = self.0.failure.get() {
                bail!("{failure}");
            }
            if done >= puts {
                return Ok(());
            }
            wait_until("another put completes", READY, || async { self.done() > done }).await?;
        }
    }

    /// Waits until all puts are acknowledged.
    pub(super) async fn join(&self) -> Result<()> {
        self.reached(self.0.share(self.0.volume.puts) * self.0.volume.callers).await
    }

    /// Verifies the keys' last values after the flood has finished. Returns the number of keys checked.
    pub(super) async fn check(&self) -> Result<u64> {
        let checks = (0..self.0.volume.callers).map(|caller| self.0.check(caller));
        Ok(try_join_all(checks).await?.into_iter().sum())
    }
}
