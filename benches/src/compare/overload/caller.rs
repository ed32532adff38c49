//! A caller sends one kind of call, at a fixed rate or in a closed loop, and records each result when it arrives.
//!
//! Unlike [`annulus_load::drive()`], it has no limit on the calls in flight, and its calls outlive a change of the rate.
//! A store therefore starts each step with the backlog of the previous one.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{KeyRange, MayHaveApplied};
use annulus_load::record::Ledger;
use annulus_load::workload::Kind;
use annulus_load::{Cluster, Failure, Space, Target};
use annulus_runtime::{OnEnd, Random, Tasks};
use annulus_types::limits::DEFAULT_DEADLINE;
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::options::Call;
use crate::round::PREFIX;
use crate::scale::calls::Unchecked;

/// Thousands of transactions are in flight under overload, and they should rarely share a key.
const TXN_KEYS: u64 = 10_000_000;
const SCAN_KEYS: u64 = 100;
const TICK: Duration = Duration::from_millis(1);

type Reply = BoxFuture<'static, Result<(), Failure>>;

/// The calls that have ended in some period.
#[derive(Default)]
pub struct Ended {
    pub ledger: Ledger,
    /// The longest time by which this process started one of them late.
    pub lag: Duration,
}

pub struct Caller {
    store: Unchecked,
    call: Call,
    space: Arc<Space>,
    random: Random,
    ended: Mutex<Ended>,
}

impl Caller {
    pub fn new(store: &Unchecked, call: Call, space: &Arc<Space>, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            store: store.clone(),
            call,
            space: Arc::clone(space),
            random: Random::seeded(seed),
            ended: Mutex::default(),
        })
    }

    /// Returns the calls that have ended since the last time.
    pub fn take(&self) -> Ended {
        mem::take(&mut *self.ended.lock())
    }

    /// Starts `rate` calls per second in `tasks`, until the future is dropped.
    pub async fn offer(self: &Arc<Self>, tasks: &Tasks, rate: f64) {
        let start = Instant::now();
        for number in 0..u64::MAX {
            let due = start + Duration::from_secs_f64(number as f64 / rate);
            let wait = due.saturating_duration_since(Instant::now());
            if wait.is_zero() {
                // A generator that has fallen behind must still let the step end.
                tokio::task::coop::consume_budget().await;
            } else {
                sleep(wait.max(TICK)).await;
            }
            let caller = Arc::clone(self);
            tasks.spawn("bench call", OnEnd::Ignore, async move { caller.call(due).await });
        }
    }

    /// Keeps `in_flight` calls in flight, until `tasks` is dropped.
    pub fn saturate(self: &Arc<Self>, tasks: &Tasks, in_flight: usize) {
        for _ in 0..in_flight {
            let caller = Arc::clone(self);
            tasks.spawn("bench worker", OnEnd::Ignore, async move {
                loop {
                    caller.call(Instant::now()).await;
                }
            });
        }
    }

    async fn call(&self, due: Instant) {
        let lag = due.elapsed();
        let outcome = self.send().await;
        let mut ended = self.ended.lock();
        ended.lag = ended.lag.max(lag);
        match outcome {
            // A caller has only one kind of call, so the ledger need not tell kinds apart.
            Ok(()) => ended.ledger.done(Kind::Update, due.elapsed().as_micros() as u64),
            Err(failure) => ended.ledger.failed(&failure),
        }
    }

    fn send(&self) -> Reply {
        match &self.store {
            Unchecked::Annulus(client) => {
                self.send_to(Cluster { client: client.clone(), deadline: DEFAULT_DEADLINE })
            }
            Unchecked::Etcd(members) => {
                let reply = timeout(DEFAULT_DEADLINE, self.send_to(members.clone()));
                let timed_out = |_| {
                    let text = "no reply within the deadline".to_owned();
                    let may_have_applied = MayHaveApplied::Unknown;
                    Err(Failure { kind: "DeadlineExceeded", may_have_applied, text })
                };
                reply.unwrap_or_else(timed_out).boxed()
            }
        }
    }

    /// Each kind of call is boxed separately, so that a waiting put does not take the memory of a scan.
    fn send_to(&self, target: impl Target) -> Reply {
        let number = self.random.below(self.space.keys());
        let key = self.space.key(number);
        let (_, value) = self.space.begin_write(number);
        match self.call {
            Call::Put => async move { target.write(key, value).await.map(drop) }.boxed(),
            Call::Get => async move { target.read(key).await.map(drop) }.boxed(),
            Call::Scan => {
                let range = KeyRange::prefix(PREFIX).from(key);
                async move { target.scan(range, SCAN_KEYS).await.map(drop) }.boxed()
            }
            Call::Txn => {
                let key = Bytes::from(format!("txn:{}", self.random.below(TXN_KEYS)));
                let store = self.store.clone();
                async move { store.write(key, value).await.map(drop) }.boxed()
            }
        }
    }
}
