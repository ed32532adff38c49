//! Changes quotas during the fault phase, runs a cache, and checks the reported usage against a scan at the end.
//!
//! The quotas on the other workloads' prefixes only count, so they refuse nothing. Each is set, removed and set again
//! at its own random times, and about half stay to the end once they are set. All choices come from a separate
//! generator, so a seed's plan is the same with and without quotas.
//!
//! # Invariants
//!
//! - In an idle cluster, the usage that `GetQuotas` reports is complete and equals a scan.
//! - The cache then exceeds its limit by at most its leased keys.
//! - Eviction removes neither a leased key nor a neighbour of the prefix, and no neighbour is refused.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_client::{Client as Library, Error, ErrorKind, KeyRange, ScanEntry};
use annulus_proto::v1;
use annulus_proto::v1::quota_change::Change;
use annulus_runtime::Random;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::{OP_TIMEOUT, keep_connecting};
use crate::invariants::Violation;
use crate::plan::Span;
use crate::requests::classify_error;
use crate::routes::client_addr;
use crate::world::World;

const RULE: &str = "usage equals a scan";
const EVICTION_RULE: &str = "eviction spares other keys";
/// Separates this module's random numbers from those of the world, which has the same seed.
const STREAM: u64 = 0x7175_6f74_6173_0000;

/// The prefixes of the other workloads.
const COUNTED: [&str; 13] = [
    "appended/",
    "booking/",
    "cycle/",
    "key-",
    "lease-",
    "leased/",
    "scan/",
    "sequence-",
    "tally-",
    "transfer/",
    "watched/",
    "{bank}:",
    "{lock-",
];
const CACHE: &str = "cache/";
/// A multiple of every plan's number of shards, so that no group's share is rounded.
const CACHE_KEYS: u64 = 32;
const CACHE_BYTES: u64 = 16 << 10;
const CACHE_VALUE_BYTES: Span = Span { min: 0, max: 1_000 };
const THINK_MS: Span = Span { min: 10, max: 100 };
/// The cache's two nearest neighbours, and the keys in it that get a lease.
const SPARED: [&str; 5] = ["cache", "cache0", "cache/leased-1", "cache/leased-2", "cache/leased-3"];
/// Longer than any run, so the lease needs no keep-alives.
const LEASE_TTL: Duration = Duration::from_secs(3_600);

/// A change waits for up to 2 s until the nodes have it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time allowed for the last expiry, eviction, count and report.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(crate) struct Usage<'a> {
    world: &'a World,
    random: Random,
    library: Library,
    quotas: Vec<v1::Quota>,
    /// The keys of this workload that have had an acknowledged put.
    written: Mutex<BTreeSet<String>>,
}

impl<'a> Usage<'a> {
    /// Connects to the cluster. Returns `None` for the quarter of the seeds that run without quotas.
    pub(crate) async fn prepare(world: &'a World, seed: u64) -> Option<Self> {
        if seed.is_multiple_of(4) {
            return None;
        }
        let random = Random::seeded(seed ^ STREAM);
        let quota =
            |prefix: &'static str| v1::Quota { prefix: prefix.into(), ..Default::default() };
        let mut cache = v1::Quota { evict: true, ..quota(CACHE) };
        match random.below(2) {
            0 => cache.max_keys = Some(CACHE_KEYS),
            _ => cache.max_bytes = Some(CACHE_BYTES),
        }
        let quotas = COUNTED.into_iter().map(quota).chain([cache]).collect();
        let endpoints = world.plan.size.machine_ids().map(client_addr);
        let builder = Library::builder().endpoints(endpoints).env(world.env_from(&random));
        let library = keep_connecting(builder).await;
        Some(Self { world, random, library, quotas, written: Mutex::default() })
    }

    /// Runs for `active`. Calls that are then in flight have an unknown outcome.
    pub(crate) async fn run(&self, active: Duration) {
        let toggles = self.quotas.iter().map(|quota| Box::pin(self.toggle(quota, active)));
        let (spared, cached) = (Box::pin(self.write_spared()), Box::pin(self.use_cache()));
        // The loops never end, so this always times out.
        let _ = timeout(active, async { tokio::join!(join_all(toggles), spared, cached) }).await;
    }

    async fn pause_up_to(&self, limit: Duration) {
        sleep(Duration::from_millis(self.random.below(limit.as_millis() as u64 + 1))).await;
    }

    async fn toggle(&self, quota: &v1::Quota, active: Duration) {
        self.pause_up_to(active / 3).await;
        loop {
            self.change(quota, Change::Set(quota.clone())).await;
            self.pause_up_to(active * 3 / 2).await;
            self.change(quota, Change::Remove(quota.prefix.clone())).await;
            // Without a pause, some shards never see the policy that lacks the quota.
            if self.random.below(2) == 0 {
                self.pause_up_to(active / 8).await;
            }
        }
    }

    /// Retries until the manager has a leader and the newest state machine version.
    async fn change(&self, quota: &v1::Quota, change: Change) {
        let admin = self.library.admin().deadline(CHANGE_TIMEOUT);
        while Box::pin(admin.change_quota(change.clone(), false)).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
        let verb = if matches!(change, Change::Set(_)) { "set" } else { "removed" };
        self.world.trace.line("quotas", format_args!("{verb} {}", quota.label()));
        self.world.seen.lock().counts.quotas.changes += 1;
    }

    async fn write_spared(&self) {
        let lease = loop {
            match self.library.grant_lease(LEASE_TTL).deadline(OP_TIMEOUT).await {
                Ok(lease) => break lease.id,
                Err(_) => sleep(RETRY_DELAY).await,
            }
        };
        for key in SPARED {
            loop {
                let put = self.library.put(key, "spared").deadline(OP_TIMEOUT);
                let put = if key.starts_with(CACHE) { put.lease(lease) } else { put };
                if self.record(key, put.await.map(drop)) {
                    break;
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Reads and writes five times as many keys as fit.
    async fn use_cache(&self) {
        loop {
            let key = format!("{CACHE}{}", self.random.below(5 * CACHE_KEYS));
            if self.random.below(4) == 0 {
                // The read only has to mark the key as used.
                let _ = self.library.get(key).deadline(OP_TIMEOUT).await;
            } else {
                let value = vec![b'x'; CACHE_VALUE_BYTES.draw(&self.random) as usize];
                let put = self.library.put(key.clone(), value).deadline(OP_TIMEOUT);
                self.record(&key, put.await.map(drop));
            }
            sleep(Duration::from_millis(THINK_MS.draw(&self.random))).await;
        }
    }

    /// Checks and records the result of a put. Returns whether it succeeded.
    fn record(&self, key: &str, result: Result<(), Error>) -> bool {
        let Err(error) = result else {
            self.written.lock().insert(key.to_owned());
            return true;
        };
        self.world.trace.line("cache", format_args!("{key} put: {}", error.kind.name()));
        if !key.starts_with(CACHE) && matches!(error.kind, ErrorKind::BadRequest { .. }) {
            self.world.violation(Violation::new(EVICTION_RULE, format!("{key}: {error}")));
        } else if let Some(violation) = classify_error(&error).violation(self.world) {
            self.world.violation(violation);
        }
        false
    }

    /// Checks an idle cluster. Quotas that are missing are set first, so that every prefix is compared.
    pub(crate) async fn check(&self) {
        let (admin, deadline) = (self.library.admin(), Instant::now() + SETTLE_TIMEOUT);
        let kept = Box::pin(admin.quotas()).await.map_or(0, |status| status.quotas.len());
        while let Err(error) = Box::pin(self.compare_all()).await {
            if Instant::now() >= deadline {
                return self.world.violation(Violation::new(RULE, format!("{error:#}")));
            }
            sleep(RETRY_DELAY).await;
        }
        self.world.trace.line("quotas", RULE);
        self.world.seen.lock().counts.quotas.kept = kept as u64;
        if let Err(error) = Box::pin(self.check_evicted()).await {
            self.world.violation(Violation::new(EVICTION_RULE, format!("{error:#}")));
        }
    }

    async fn compare_all(&self) -> Result<()> {
        let admin = self.library.admin().deadline(CHANGE_TIMEOUT);
        let reported = Box::pin(admin.quotas()).await?.quotas;
        let usage_of = |quota| reported.iter().find(|it| it.quota.as_ref() == Some(quota));
        for quota in self.quotas.iter().filter(|quota| usage_of(*quota).is_none()) {
            Box::pin(admin.change_quota(Change::Set(quota.clone()), false)).await?;
        }
        for quota in &self.quotas {
            let usage = usage_of(quota).with_context(|| format!("{} is missing", quota.label()))?;
            let entries = self.scan(quota.prefix.clone()).await?;
            let (leased, unleased): (Vec<_>, Vec<_>) = entries.iter().partition(|it| it.has_lease);
            compare(quota, usage, measure(&leased), measure(&unleased))
                .with_context(|| format!("prefix {}", quota.label()))?;
        }
        Ok(())
    }

    async fn check_evicted(&self) -> Result<()> {
        let entries = self.scan(SPARED[0].into()).await?;
        let mut gone = self.written.lock().clone();
        gone.retain(|key| entries.iter().all(|it| it.key != key.as_bytes()));
        self.world.seen.lock().counts.quotas.evicted = gone.len() as u64;
        let lost = SPARED.iter().find(|key| gone.contains(**key));
        ensure!(lost.is_none(), "{lost:?} is gone");
        Ok(())
    }

    async fn scan(&self, prefix: Bytes) -> Result<Vec<ScanEntry>, Error> {
        Box::pin(self.library.scan(KeyRange::prefix(prefix)).stream().try_collect()).await
    }
}

/// A number of keys, and the bytes of those keys and their values.
type Size = (u64, u64);

fn measure(entries: &[&ScanEntry]) -> Size {
    (entries.len() as u64, entries.iter().map(|it| (it.key.len() + it.value.len()) as u64).sum())
}

fn compare(quota: &v1::Quota, usage: &v1::QuotaUsage, leased: Size, unleased: Size) -> Result<()> {
    ensure!(usage.is_complete && !usage.is_full, "the usage is incomplete or full: {usage:?}");
    let (reported, found) =
        ((usage.keys, usage.bytes), (leased.0 + unleased.0, leased.1 + unleased.1));
    ensure!(reported == found, "(keys, bytes) are reported as {reported:?}, but are {found:?}");
    let fits = quota.max_keys.is_none_or(|max| unleased.0 <= max)
        && quota.max_bytes.is_none_or(|max| unleased.1 <= max);
    ensure!(fits, "(keys, bytes) without a lease stay at {unleased:?}, above {quota:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_incomplete_or_excessive_usage_is_reported() {
        let quota = v1::Quota { max_keys: Some(2), evict: true, ..Default::default() };
        let passes = |keys, bytes, is_complete, unleased| {
            let usage = v1::QuotaUsage { keys, bytes, is_complete, ..Default::default() };
            compare(&quota, &usage, (1, 10), unleased).is_ok()
        };
        assert!(passes(3, 30, true, (2, 20)));
        assert!(!passes(2, 30, true, (2, 20)) && !passes(3, 31, true, (2, 20)));
        assert!(!passes(3, 30, false, (2, 20)) && !passes(4, 40, true, (3, 30)));
    }
}
