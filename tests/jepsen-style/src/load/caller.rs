//! One caller of a load. It paces and chooses its operations, sends them, and reports each reply.
//!
//! Caller `i` of `n` owns the registers and counters `i`, `i + n`, `i + 2n` and so on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::{Client, Consistency, Error, MayHaveApplied, Receipt, Session};
use annulus_runtime::{Clock, Random};
use anyhow::Result;
use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;

use super::model::{BOUND_US, Call, Key, Model, Reply, value_of};
use super::spec::{Counters, Keys, OnFailure, Op, Order, Pace, Spec};
use super::stats::{Started, Stats};
use crate::cluster::READY;
use crate::process::ticker;

/// Interval at which an open loop starts the operations that are due.
const TICK_INTERVAL: Duration = Duration::from_millis(1);

/// The registers that a load adds while it runs.
#[derive(Default)]
struct NewRegisters {
    count: u64,
    /// The fresh registers whose put was acknowledged.
    readable: Vec<u64>,
    /// The successor of each register that a session gave up.
    successors: BTreeMap<u64, u64>,
}

impl NewRegisters {
    /// Returns an unused id after the `owned` registers.
    fn allocate(&mut self, owned: u64) -> u64 {
        self.count += 1;
        owned + self.count
    }

    fn replace(&mut self, id: u64, owned: u64) {
        let successor = self.allocate(owned);
        self.successors.insert(id, successor);
    }

    fn current(&self, id: u64) -> u64 {
        self.successors.get(&id).map_or(id, |successor| self.current(*successor))
    }
}

/// The state that all callers of a load share. They hold one lock at a time.
pub struct Shared {
    pub spec: Spec,
    pub clock: Clock,
    pub stop: AtomicBool,
    pub model: Mutex<Model>,
    pub stats: Mutex<Stats>,
    callers: u64,
    added: Mutex<NewRegisters>,
}

impl Shared {
    pub fn new(spec: Spec, callers: u64) -> Self {
        let model = Mutex::new(Model::new(spec.value_bytes));
        let (stop, stats, added) = Default::default();
        Self { spec, clock: Clock::real(), stop, model, stats, callers, added }
    }

    pub fn name(&self, key: Key) -> String {
        let Spec { prefix, tags, .. } = &self.spec;
        match key {
            Key::Counter(id) => format!("{prefix}counter-{id}"),
            Key::Register(id) if tags.is_empty() => format!("{prefix}{id:06}"),
            Key::Register(id) => {
                let group = &tags[(id % self.callers) as usize % tags.len()];
                format!("{{{}}}{prefix}{id}", group[(id / self.callers) as usize % group.len()])
            }
        }
    }
}

pub struct Caller {
    index: u64,
    client: Client,
    session: Option<Session>,
    random: Random,
    shared: Arc<Shared>,
}

impl Caller {
    pub fn new(index: u64, client: Client, random: Random, shared: Arc<Shared>) -> Self {
        let is_session = shared.spec.mix.iter().any(|(op, _)| *op == Op::SessionGet);
        Self { index, session: is_session.then(|| client.session()), client, random, shared }
    }

    /// This caller's part of `total`. The first callers get the remainder.
    fn share(&self, total: u64) -> u64 {
        total.saturating_sub(self.index).div_ceil(self.shared.callers)
    }

    fn owned(&self, slot: u64) -> u64 {
        slot * self.shared.callers + self.index
    }

    fn now_us(&self) -> u64 {
        self.shared.clock.monotonic_us()
    }

    pub async fn preload(self, concurrency: usize) {
        let mut writes = Vec::new();
        if let Keys::Owned(keys) = self.shared.spec.keys {
            writes.extend((0..self.share(keys)).map(|slot| (Op::Put, slot)));
        }
        if let Counters::PerCaller(counters) = self.shared.spec.counters {
            writes.extend((0..counters).map(|slot| (Op::Increment, slot)));
        }
        let writes =
            writes.into_iter().take_while(|_| self.shared.stats.lock().failures.is_empty());
        let write = |(op, slot)| {
            let started = self.shared.stats.lock().begin(op, self.now_us());
            self.perform(started, self.owned(slot), READY)
        };
        stream::iter(writes).for_each_concurrent(concurrency, write).await;
    }

    /// Runs until the load stops, or this caller has sent its share of `operations`.
    pub async fn run(self, operations: u64) {
        let goes_on =
            |turn| turn < self.share(operations) && !self.shared.stop.load(Ordering::Relaxed);
        let mut pace = match self.shared.spec.pace {
            Pace::Open(rate) => return self.run_open(rate, goes_on).await,
            Pace::Every(interval) => Some(ticker(interval)),
            Pace::Closed => None,
        };
        let mut turn = 0;
        while goes_on(turn) {
            if let Some(pace) = &mut pace {
                pace.tick().await;
            }
            self.operate(turn, self.now_us()).await;
            turn += 1;
        }
    }

    /// The number of operations in flight is bounded by the rate times the deadline.
    async fn run_open(&self, rate: u64, goes_on: impl Fn(u64) -> bool) {
        let start_us = self.now_us();
        let due_us = |turn: u64| start_us + turn * 1_000_000 / rate;
        let mut ticks = self.shared.clock.interval(TICK_INTERVAL);
        let (mut in_flight, mut turn) = (FuturesUnordered::new(), 0);
        while goes_on(turn) {
            tokio::select! {
                _ = ticks.tick() => while goes_on(turn) && due_us(turn) <= self.now_us() {
                    in_flight.push(self.operate(turn, due_us(turn)));
                    turn += 1;
                },
                Some(()) = in_flight.next() => {}
            }
        }
        while let Some(()) = in_flight.next().await {}
    }

    /// Chooses an operation. It counts as in flight even before the future is polled.
    fn operate(&self, turn: u64, due_us: u64) -> impl Future<Output = ()> {
        let (spec, (op, id)) = (&self.shared.spec, self.choose(turn));
        let deadline = spec.read_deadline.filter(|_| !op.is_write()).unwrap_or(spec.deadline);
        let started = self.shared.stats.lock().begin(op, due_us);
        self.perform(started, id, deadline)
    }

    fn choose(&self, turn: u64) -> (Op, u64) {
        let Spec { mix, order, keys, counters, .. } = &self.shared.spec;
        let pick = |count: u64| match order {
            Order::Shuffled => self.random.below(count),
            Order::Rotating => turn % count,
        };
        let mut ops =
            mix.iter().flat_map(|(op, weight)| std::iter::repeat_n(*op, *weight as usize));
        let op = ops.nth(pick(mix.iter().map(|it| it.1).sum()) as usize).unwrap_or(Op::Put);
        let mut added = self.shared.added.lock();
        let id = match (op, *keys) {
            (Op::Increment | Op::CounterGet, _) => match *counters {
                Counters::PerCaller(count) => self.owned(pick(count)),
                Counters::Shared(count) => pick(count),
            },
            (Op::Put | Op::Get, Keys::Owned(all)) => {
                added.current(self.owned(pick(self.share(all))))
            }
            (Op::SessionGet | Op::BoundedGet, Keys::Owned(all)) => added.current(pick(all)),
            (_, Keys::Fresh) if op == Op::Put || added.readable.is_empty() => {
                return (Op::Put, added.allocate(0));
            }
            (_, Keys::Fresh) => {
                added.readable[self.random.below(added.readable.len() as u64) as usize]
            }
        };
        (op, id)
    }

    async fn perform(&self, started: Started, id: u64, deadline: Duration) {
        let (Shared { spec, stop, model, stats, added, .. }, op) = (&*self.shared, started.op);
        let session = self.session.as_ref().map(|_| self.index);
        let call = model.lock().begin(op, id, session, self.now_us());
        let result = self.send(call, deadline).await;
        let (now_us, what) =
            (self.now_us(), || format!("{op:?} of {}", self.shared.name(call.key())));
        let verdict = match &result {
            Ok((reply, receipt, attempts)) => {
                stats.lock().succeeded(started, receipt, *attempts, now_us);
                model.lock().succeeded(call, reply, now_us)
            }
            Err(error) => {
                stats.lock().failed(started, &what(), error, now_us);
                model.lock().failed(call, error)
            }
        };
        let result = result.map(|(_, receipt, _)| receipt);
        model.lock().anomalies.note(verdict, || format!("{}: {result:?}", what()));
        if spec.on_failure == OnFailure::Abort && (result.is_err() || verdict.is_err()) {
            stop.store(true, Ordering::Relaxed);
        }
        let is_unknown = result.as_ref().is_err_and(|it| it.may_have_applied != MayHaveApplied::No);
        match (op, spec.keys) {
            (Op::Put, Keys::Fresh) if result.is_ok() => added.lock().readable.push(id),
            // The put may take effect after later ones, which other sessions would report as a stale read.
            (Op::Put, Keys::Owned(all)) if is_unknown && session.is_some() => {
                added.lock().replace(id, all)
            }
            _ => {}
        }
    }

    /// Returns the reply, its receipt and the number of attempts.
    async fn send(&self, call: Call, deadline: Duration) -> Result<(Reply, Receipt, u32), Error> {
        let key = self.shared.name(call.key());
        let consistency = match call.op {
            Op::Put => {
                let value = value_of(call.id, call.number, self.shared.spec.value_bytes);
                let put = match &self.session {
                    Some(session) => session.put(key, value),
                    None => self.client.put(key, value),
                };
                let written = put.deadline(deadline).await?;
                return Ok((Reply::Written, written.receipt, written.attempts));
            }
            Op::Increment => {
                let counted = self.client.incr(key, 1).deadline(deadline).await?;
                return Ok((Reply::Sum(counted.sum()), counted.receipt, counted.attempts));
            }
            Op::Get | Op::CounterGet => Consistency::Linearizable,
            Op::SessionGet => Consistency::Session,
            Op::BoundedGet => Consistency::Bounded(Duration::from_micros(BOUND_US)),
        };
        let get = match &self.session {
            Some(session) => session.get(key),
            None => self.client.get(key),
        };
        let found = get.consistency(consistency).deadline(deadline).await?;
        let staleness_bound_us = found.receipt.staleness_bound_us;
        Ok((Reply::Read { value: found.value, staleness_bound_us }, found.receipt, found.attempts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_register_is_never_used_again() {
        let mut added = NewRegisters::default();
        added.replace(1, 3);
        added.replace(added.current(1), 3);
        assert_eq!([0, 1, 2].map(|id| added.current(id)), [0, 5, 2]);
    }

    #[test]
    fn callers_have_disjoint_keys_that_cover_the_shards_of_one_group() {
        let tags = vec![vec!["a".to_owned(), "b".to_owned()], vec!["c".to_owned()]];
        let shared = Shared::new(Spec { prefix: "", tags, ..Spec::inserts() }, 2);
        let names = [0, 2, 4, 1, 3].map(|id| shared.name(Key::Register(id)));
        assert_eq!(names, ["{a}0", "{b}2", "{a}4", "{c}1", "{c}3"]);
    }
}
