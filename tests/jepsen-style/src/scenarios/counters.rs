//! Counters that clients increment by 1, with a check that every increment was applied exactly once.
//!
//! An increment returns the new value, so all increments of a counter must return distinct values, and the final value
//! must equal the number of increments sent. No increment may fail or have an unknown outcome.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::{Client, Counted, RoutingTable};
use annulus_runtime::Random;
use annulus_types::{GroupId, token_of};
use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

pub(super) const COUNTERS: u64 = 32;
/// Deadline of each increment and read.
const DEADLINE: Duration = Duration::from_secs(30);

/// One counter and the results of its increments.
#[derive(Debug)]
pub(super) struct Counter {
    pub(super) key: String,
    pub(super) group: GroupId,
    sent: AtomicU64,
    /// The values that increments returned.
    sums: Mutex<BTreeSet<i64>>,
    /// The Raft terms of the leaders that acknowledged the increments.
    terms: Mutex<BTreeSet<u64>>,
}

/// A set of counters with statistics about their increments.
#[derive(Debug)]
pub(super) struct Counters {
    counters: Vec<Counter>,
    done: AtomicU64,
    attempts: AtomicU64,
    failures: Mutex<Vec<String>>,
}

impl Counters {
    pub(super) fn new(table: &RoutingTable) -> Result<Self> {
        let counter = |n: u64| {
            let key = format!("counter-{n}");
            let group = table.shard_of(token_of(key.as_bytes()))?.group;
            let (sums, terms) = (Mutex::default(), Mutex::default());
            Some(Counter { key, group, sent: AtomicU64::new(0), sums, terms })
        };
        let counters: Option<Vec<Counter>> = (0..COUNTERS).map(counter).collect();
        Ok(Self {
            counters: counters.context("the routing table is empty")?,
            done: AtomicU64::new(0),
            attempts: AtomicU64::new(0),
            failures: Mutex::default(),
        })
    }

    pub(super) fn any(&self, random: &Random) -> Result<&Counter> {
        let index = usize::try_from(random.below(COUNTERS))?;
        self.counters.get(index).context("counter index out of range")
    }

    /// Increments a random counter and records the result.
    pub(super) async fn add(&self, client: &Client, random: &Random) {
        let Ok(counter) = self.any(random) else { return };
        counter.sent.fetch_add(1, Ordering::Relaxed);
        match client.incr(counter.key.clone(), 1).deadline(DEADLINE).await {
            Ok(counted) => self.take(counter, &counted),
            Err(error) => self.fail(format!("{}: {error}", counter.key)),
        }
    }

    fn take(&self, counter: &Counter, counted: &Counted) {
        self.attempts.fetch_add(u64::from(counted.attempts), Ordering::Relaxed);
        counter.terms.lock().insert(counted.receipt.term);
        let is_new = counted.sum().map(|sum| counter.sums.lock().insert(sum));
        match is_new {
            Some(true) => drop(self.done.fetch_add(1, Ordering::Relaxed)),
            Some(false) => self.fail(format!("{}: {counted:?} was returned twice", counter.key)),
            None => self.fail(format!("{}: no new value in {counted:?}", counter.key)),
        }
    }

    fn fail(&self, failure: String) {
        self.failures.lock().push(failure);
    }

    /// Number of successful increments.
    pub(super) fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Total attempts of the successful increments.
    pub(super) fn attempts(&self) -> u64 {
        self.attempts.load(Ordering::Relaxed)
    }

    /// The groups that host the counters.
    pub(super) fn groups(&self) -> BTreeSet<GroupId> {
        self.counters.iter().map(|counter| counter.group).collect()
    }

    /// Number of leader changes that the increments observed in the counters' groups.
    pub(super) fn leader_changes(&self) -> usize {
        let led = self.counters.iter().flat_map(|counter| {
            let (group, terms) = (counter.group, counter.terms.lock().clone());
            terms.into_iter().map(move |term| (group, term))
        });
        let led: BTreeSet<(GroupId, u64)> = led.collect();
        led.len().saturating_sub(self.groups().len())
    }

    pub(super) fn has_failed(&self) -> bool {
        !self.failures.lock().is_empty()
    }

    pub(super) fn ensure_no_failures(&self) -> Result<()> {
        let failures = self.failures.lock();
        ensure!(
            failures.is_empty(),
            "{} increments failed: {}",
            failures.len(),
            failures.join("; ")
        );
        Ok(())
    }

    /// Verifies the final values. Call it after all increments have completed.
    pub(super) async fn verify(&self, client: &Client) -> Result<()> {
        for counter in &self.counters {
            let found = client.get(counter.key.clone()).deadline(DEADLINE).await?;
            let text = found.value.map(|value| String::from_utf8(value.to_vec())).transpose()?;
            let value = text.map_or(Ok(0), |text| text.parse::<u64>())?;
            let sent = counter.sent.load(Ordering::Relaxed);
            let returned = counter.sums.lock().len();
            ensure!(
                value == sent && returned as u64 == sent,
                "{}: {sent} increments were sent and {returned} returned a value, but the counter is {value}",
                counter.key
            );
        }
        Ok(())
    }
}
