//! Tests of the load loop against correct, lossy and slow in-memory stores.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_client::{KeyRange, MayHaveApplied};
use bytes::Bytes;
use parking_lot::Mutex;

use super::*;
use crate::target::Found;

/// An in-memory store with injectable faults.
#[derive(Clone, Debug, Default)]
struct MockStore(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    rows: Mutex<BTreeMap<Bytes, (u64, Bytes)>>,
    calls: AtomicU64,
    /// Every nth write is acknowledged but lost.
    loses_every: u64,
    /// Every nth write is rejected.
    rejects_every: u64,
    /// Rejected writes are applied anyway.
    applies_rejected: bool,
    delay: Duration,
}

impl Target for MockStore {
    async fn read(&self, key: Bytes) -> Result<Found, Failure> {
        tokio::time::sleep(self.0.delay).await;
        let row = self.0.rows.lock().get(&key).cloned();
        Ok(row.map_or_else(Found::default, |(version, value)| Found {
            value: Some(value),
            version: Some(version),
        }))
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<Option<u64>, Failure> {
        tokio::time::sleep(self.0.delay).await;
        let call = self.0.calls.fetch_add(1, Ordering::Relaxed) + 1;
        let mut rows = self.0.rows.lock();
        let version = rows.get(&key).map_or(1, |(version, _)| version + 1);
        let is_nth = |every: u64| every > 0 && call.is_multiple_of(every);
        let rejected = is_nth(self.0.rejects_every);
        if !is_nth(self.0.loses_every) && (!rejected || self.0.applies_rejected) {
            rows.insert(key, (version, value));
        }
        if rejected {
            let text = "overloaded".to_owned();
            return Err(Failure { kind: "Overloaded", may_have_applied: MayHaveApplied::No, text });
        }
        Ok(Some(version))
    }

    async fn scan(&self, range: KeyRange, limit: u64) -> Result<Vec<(Bytes, Found)>, Failure> {
        tokio::time::sleep(self.0.delay).await;
        let rows = self.0.rows.lock();
        let found = rows.range(range.start().clone()..).map(|(key, (version, value))| {
            (key.clone(), Found { value: Some(value.clone()), version: Some(*version) })
        });
        Ok(found.take(limit as usize).collect())
    }
}

fn plan(workload: Workload) -> Plan {
    Plan {
        workload,
        distribution: workload.distribution(),
        in_flight: 8,
        rate: None,
        warm_up: Duration::ZERO,
        length: Duration::from_millis(150),
        seed: 1,
    }
}

async fn run(store: &MockStore, plan: &Plan) -> Outcome {
    let env = Env::real().unwrap();
    let space = Arc::new(Space::new("k", 100, 64, &Random::seeded(2)));
    if store.0.loses_every + store.0.rejects_every == 0 {
        fill(store, &space, 4).await.unwrap();
        assert_eq!((store.0.rows.lock().len(), space.touched().len()), (100, 100));
    }
    let meter = Meter::default();
    drive(&env, store.clone(), &space, plan, &meter, pending(), |_| {}).await.unwrap()
}

#[tokio::test]
async fn correct_store_causes_no_violations_in_any_workload() {
    use Workload::{A, B, C, D, E, F, Put};
    for workload in [A, B, C, D, E, F, Put] {
        let store = MockStore::default();
        let plan = Plan { length: Duration::from_millis(500), ..plan(workload) };
        let outcome = run(&store, &plan).await;
        let ledger = &outcome.ledger;
        assert_eq!((ledger.violations, ledger.failures()), (0, 0), "{workload:?} {ledger:?}");
        assert!(ledger.succeeded() > 100, "{workload:?}: {}", ledger.succeeded());
        assert_eq!((outcome.unsent, outcome.unanswered), (0, 0), "{workload:?}");
        let has_grown = store.0.rows.lock().len() > 100;
        assert_eq!(has_grown, matches!(workload, D | E), "only inserts add keys");
    }
}

#[tokio::test]
async fn lost_writes_are_detected() {
    let store = MockStore(Arc::new(Inner { loses_every: 10, ..Inner::default() }));
    let ledger = run(&store, &plan(Workload::A)).await.ledger;
    assert!(ledger.violations > 0 && !ledger.examples.is_empty(), "{ledger:?}");
}

#[tokio::test]
async fn rejected_writes_are_counted_and_are_violations_if_applied() {
    for applies_rejected in [false, true] {
        let store =
            MockStore(Arc::new(Inner { rejects_every: 7, applies_rejected, ..Inner::default() }));
        let ledger = run(&store, &plan(Workload::A)).await.ledger;
        assert!(ledger.failed["Overloaded"] > 0);
        assert_eq!(
            (ledger.violations > 0, ledger.unknown),
            (applies_rejected, 0),
            "{:?}",
            ledger.examples
        );
    }
}

#[tokio::test]
async fn open_loop_latency_includes_queueing() {
    let delay = Duration::from_millis(20);
    let store = MockStore(Arc::new(Inner { delay, ..Inner::default() }));
    let length = Duration::from_millis(400);
    // With 8 in flight and 20 ms each, the store handles at most 400 per second.
    let closed = run(&store, &Plan { length, ..plan(Workload::C) }).await;
    let open = run(&store, &Plan { length, rate: Some(2_000.0), ..plan(Workload::C) }).await;
    let median = |outcome: &Outcome| outcome.ledger.all_latencies().value_at_quantile(0.5);
    assert!(median(&closed) < 60_000, "{}", median(&closed));
    assert!(median(&open) > 100_000, "queueing time must count: {}", median(&open));
    assert!(open.unsent > 300, "{}", open.unsent);
    assert_eq!(open.unsent_cause, Some(UnsentCause::InFlightLimit));
}

#[tokio::test]
async fn interrupted_run_returns_partial_results() {
    let env = Env::real().unwrap();
    let space = Arc::new(Space::new("k", 10, 64, &Random::seeded(2)));
    let long = Plan { length: Duration::from_secs(3_600), ..plan(Workload::Put) };
    let interrupt = tokio::time::sleep(Duration::from_millis(100));
    let meter = Meter::default();
    let mut calls = 0;
    let store = MockStore::default();
    let outcome =
        drive(&env, store.clone(), &space, &long, &meter, interrupt, |_| calls += 1).await;
    let outcome = outcome.unwrap();
    assert!(outcome.was_interrupted && outcome.ledger.succeeded() > 0);
    assert_eq!((outcome.seconds.len(), calls), (1, 1));

    let warming = Plan { warm_up: Duration::from_secs(3_600), ..long };
    let outcome = drive(&env, store, &space, &warming, &meter, ready(()), |_| {}).await.unwrap();
    assert!(outcome.was_interrupted && outcome.ledger.succeeded() == 0);
}
