//! The counter workload. An increment that is applied twice shows up in the sum.
//!
//! A client without writers gives every other increment a request id instead. Before it does, it repeats one that was
//! acknowledged, perhaps several leaders, splits or merges ago. It also sends a transaction on two further counters in both
//! orders at once, with one id.

use std::time::Duration;

use annulus_client::{Error, ErrorKind, MayHaveApplied};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;

use super::{Client, OP_TIMEOUT, has_writers};
use crate::invariants::Violation;
use crate::requests::{OpResult, classify_error};

/// Number of counter keys. They are only ever incremented.
const COUNTER_KEYS: u64 = 3;

/// The counters that transactions increment together.
const PAIR: [&str; 2] = ["tally-left", "tally-right"];

fn counter_name(index: u64) -> String {
    format!("tally-{index}")
}

/// The increments with request ids of one client.
#[derive(Default)]
pub(super) struct RequestIds {
    increments: u64,
    /// The counter, id and sum of those that were acknowledged.
    acknowledged: Vec<(String, u128, i64)>,
}

impl Client {
    /// Adds 1 to a random counter.
    pub(super) async fn increment(&mut self) {
        self.request_ids.increments += 1;
        let has_id = !has_writers(self.id) && self.request_ids.increments.is_multiple_of(2);
        if has_id {
            Box::pin(self.repeat_increment()).await;
            Box::pin(self.race_orders()).await;
        }
        let name = counter_name(self.random.below(COUNTER_KEYS));
        let prior_sum = self.world.seen.lock().counters.sent(&name);
        let result = if has_id {
            let id = (u128::from(self.id) << 64) | u128::from(self.request_ids.increments);
            let result = Box::pin(self.increment_with_id(&name, id)).await;
            self.request_ids.acknowledged.extend(result.iter().map(|sum| (name.clone(), id, *sum)));
            result
        } else {
            let counted = self.library.incr(name.clone(), 1).deadline(OP_TIMEOUT).await;
            counted.map(|counted| counted.sum().unwrap_or_default())
        };
        let result = result.map_err(|error| classify_error(&error));
        match &result {
            Ok(sum) => self.trace(format_args!("{name} incremented to {sum}")),
            Err(result) => self.trace(format_args!("{name} incremented: {result}")),
        }
        self.count(result.as_ref().err());
        let mut seen = self.world.seen.lock();
        let violation = match result {
            Ok(sum) => seen.counters.added(&name, prior_sum, sum),
            Err(OpResult::Failed) => {
                seen.counters.rejected(&name);
                None
            }
            Err(_) => None,
        };
        drop(seen);
        self.report(violation);
    }

    async fn increment_with_id(&self, name: &str, id: u128) -> Result<i64, Error> {
        let header =
            v1::RequestHeader { op: Some(v1::OpId::of_request_id(id)), ..Default::default() };
        let key = name.to_owned().into();
        let incr = v1::IncrRequest { header: Some(header), key, delta: 1, ..Default::default() };
        match self.library.forward(Call::Incr(incr), OP_TIMEOUT).await? {
            Answer::Counted(reply) => Ok(reply.value),
            other => panic!("an increment was answered with {other:?}"),
        }
    }

    /// Increments the counters with one transaction, and returns their sums in the same order.
    async fn increment_pair(&self, names: [&str; 2], id: u128) -> Result<Vec<i64>, Error> {
        let header =
            v1::RequestHeader { op: Some(v1::OpId::of_request_id(id)), ..Default::default() };
        let items = names.map(|name| v1::TxnItem {
            key: name.to_owned().into(),
            kind: v1::TxnKind::Incr.into(),
            delta: 1,
            ..Default::default()
        });
        let txn = v1::TxnRequest {
            header: Some(header),
            items: items.into(),
            guards: Vec::new(),
            results: true,
        };
        match self.library.forward(Call::Txn(txn), OP_TIMEOUT).await? {
            Answer::Transacted(reply) => {
                Ok(reply.results.iter().map(v1::TxnResult::value).collect())
            }
            other => panic!("a transaction was answered with {other:?}"),
        }
    }

    /// Both orders count as one increment, so a second commit exceeds the number that were sent.
    async fn race_orders(&self) {
        let id = (u128::from(self.id) << 64) | u128::from(self.request_ids.increments);
        let prior_sums = PAIR.map(|name| self.world.seen.lock().counters.sent(name));
        let (forward, backward) = tokio::join!(
            self.increment_pair(PAIR, id),
            self.increment_pair([PAIR[1], PAIR[0]], id)
        );
        let backward = backward.map(|sums| vec![sums[1], sums[0]]);
        let results = [forward, backward];
        let is_rejected = |result: &Result<_, Error>| {
            result.as_ref().is_err_and(|error| error.may_have_applied == MayHaveApplied::No)
        };
        if results.iter().all(is_rejected) {
            for name in PAIR {
                self.world.seen.lock().counters.rejected(name);
            }
        }
        let results = results.map(|result| result.map_err(|error| error.kind.name()));
        self.trace(format_args!("the pair was incremented in both orders: {results:?}"));
        if results.iter().all(Result::is_ok) || results == [Err("OpIdReused"), Err("OpIdReused")] {
            let detail = format!("two orders of one transaction returned {results:?}");
            self.report(Some(Violation::new("W3 exactly once", detail)));
        }
        for sums in results.iter().flatten() {
            for ((name, prior_sum), sum) in PAIR.iter().zip(prior_sums).zip(sums) {
                let violation = self.world.seen.lock().counters.added(name, prior_sum, *sum);
                self.report(violation);
            }
        }
    }

    async fn repeat_increment(&self) {
        let acknowledged = &self.request_ids.acknowledged;
        if acknowledged.is_empty() {
            return;
        }
        let (name, id, first) =
            &acknowledged[self.random.below(acknowledged.len() as u64) as usize];
        let again = self.increment_with_id(name, *id).await;
        self.trace(format_args!(
            "{name} repeated its increment to {first}: {:?}",
            again.as_ref().ok()
        ));
        let is_wrong = match &again {
            Ok(sum) => sum != first,
            Err(error) => error.kind == ErrorKind::OpIdReused,
        };
        let detail = || format!("{name}: an increment returned {first}, and its repeat {again:?}");
        self.report(is_wrong.then(|| Violation::new("W3 exactly once", detail())));
    }

    pub(crate) async fn check_counters(&self, limit: Duration) {
        for name in (0..COUNTER_KEYS).map(counter_name).chain(PAIR.map(str::to_owned)) {
            let violation = match self.library.incr(name.clone(), 0).deadline(limit).await {
                Ok(counted) => {
                    let sum = counted.sum().unwrap_or_default();
                    self.world.seen.lock().counters.check(&name, sum)
                }
                Err(error) => {
                    let detail = format!("{name} is unreadable after all faults ended: {error}");
                    Some(Violation::new("liveness", detail))
                }
            };
            self.report(violation);
        }
    }
}
