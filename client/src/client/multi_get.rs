//! The retry loop of a multi-get.
//!
//! Each round sends one request to each node concurrently, or several if the keys exceed the request limit. Keys
//! without a result go into the next round, each with its own retry state. A rejected key is redirected or retried
//! after a backoff. A key that did not fit in the reply needs no backoff.
//!
//! Invariants:
//! - Results are matched to keys by their position in the request.
//! - The call returns either a result for every key or the failure of one key.
//! - A reply that omits every key is an error, so omitted keys cannot loop forever.

use std::collections::BTreeMap;
use std::mem;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_proto::convert::{Item, Items};
use annulus_proto::v1;
use annulus_types::{
    Error as AttemptError, ErrorKind, GroupId, NodeId, Receipt, Revision, Token, limits, token_of,
};
use bytes::Bytes;
use futures_util::future::join_all;

use super::drive::should_try_next_replica;
use super::{Client, Inner};
use crate::calls::{Found, KeyError, MultiGet, expires_in};
use crate::channels::Deadline;
use crate::error::Error;
use crate::retry::{Access, Failure, Retry, Step};
use crate::routes::{Selector, Target};

/// A key that has no result yet.
#[derive(Debug)]
struct PendingKey {
    index: usize,
    token: Token,
    retry: Retry,
    /// The target of the last failed attempt.
    last: Option<Target>,
    /// The number of requests sent, for statistics.
    sent: u32,
}

type RoutedKey = (PendingKey, Target);

/// A failed attempt for a key.
struct FailedKey {
    item: PendingKey,
    failure: Failure,
    repaired: bool,
}

/// The outcome of one request.
struct BatchOutcome {
    batch: Vec<RoutedKey>,
    outcome: Result<Items, Failure>,
    limit: Duration,
}

/// The backoff before a round, and the index of the key that needs it.
type Pause = (Duration, usize);

/// The progress of a multi-get.
struct Round<'a> {
    call: &'a MultiGet,
    answers: Vec<Option<Found>>,
    /// Keys that did not fit in a reply.
    left_out: Vec<PendingKey>,
    failures: Vec<FailedKey>,
}

fn invalid_reply(node: NodeId, problem: &str) -> AttemptError {
    let id = format!("invalid reply from node {node}: {problem}");
    AttemptError::refused(ErrorKind::Internal { id })
}

/// Strips the routing table from a failure, so that it is not cloned for every key.
fn without_routes(failure: Failure) -> Failure {
    match failure {
        Failure::Reported(AttemptError {
            kind: ErrorKind::StaleRoute { .. },
            may_have_applied,
            retry_after_ms,
        }) => Failure::Reported(AttemptError {
            kind: ErrorKind::StaleRoute { routes: None },
            may_have_applied,
            retry_after_ms,
        }),
        other => other,
    }
}

impl Client {
    /// Executes a multi-get.
    pub(crate) async fn run_multi_get(
        &self,
        call: &MultiGet,
        deadline: Option<Duration>,
    ) -> Result<Vec<Found>, KeyError> {
        call.check()?;
        let Some(first) = call.keys().first() else { return Ok(Vec::new()) };
        self.check_session()
            .map_err(|error| KeyError { key: first.clone(), error: Box::new(error) })?;
        let inner = &*self.inner;
        inner.counters.begin(call.keys().len());
        inner.retry_budget.deposit();
        let span = deadline.unwrap_or(inner.deadline).min(limits::MAX_DEADLINE);
        let deadline = Deadline::after(&inner.env.clock, span);
        let selector = call.selector(inner.turn.fetch_add(1, Ordering::Relaxed));
        let mut round = Round {
            call,
            answers: vec![None; call.keys().len()],
            left_out: Vec::new(),
            failures: Vec::new(),
        };
        let mut pending = round.all_keys();
        while !pending.is_empty() {
            if deadline.left().is_none() {
                return Err(round.timeout_error(&pending));
            }
            let batches = inner
                .group_by_node(mem::take(&mut pending), selector, &deadline, &mut round.failures)
                .await;
            let requests =
                batches.into_iter().map(|batch| inner.send_batch(call, batch, selector, &deadline));
            for received in join_all(requests).await {
                self.record_reply(received, selector, &mut round)?;
            }
            let (again, pause) = round.next(inner.env.random.u64())?;
            pending = again;
            if let Some((pause, index)) = pause
                && let Some(item) = pending.iter_mut().find(|item| item.index == index)
            {
                inner.pause(pause, &item.retry, item.last.as_mut(), &deadline).await;
            }
        }
        // No key is pending, so every key has a result.
        Ok(round.answers.into_iter().flatten().collect())
    }

    /// Records the result or failure of each key in a reply.
    fn record_reply(
        &self,
        received: BatchOutcome,
        selector: Selector,
        round: &mut Round<'_>,
    ) -> Result<(), KeyError> {
        let BatchOutcome { batch, outcome, limit } = received;
        let inner = &*self.inner;
        let items = match outcome {
            Ok(items) => items,
            Err(failure) => {
                round.fail_batch(inner, batch, failure, selector, limit);
                return Ok(());
            }
        };
        inner.answered_all(&batch, &items.receipts);
        // Update the route cache once per error and group, or only once per error for `StaleRoute`.
        let mut handled: BTreeMap<(usize, Option<GroupId>), (Failure, bool)> = BTreeMap::new();
        for ((mut item, target), result) in batch.into_iter().zip(items.items) {
            let index = item.index;
            if result != Item::LeftOut {
                inner.counters.attempt(&mut item.sent);
            }
            let attempts = item.retry.attempts() + 1;
            let answer = match result {
                Item::LeftOut => {
                    round.left_out.push(item);
                    continue;
                }
                Item::Failed { error } => {
                    let Some(reported) = items.errors.get(error) else {
                        return Err(round.failed(
                            index,
                            invalid_reply(target.node, "a key's error is missing"),
                        ));
                    };
                    let is_stale = matches!(reported.kind, ErrorKind::StaleRoute { .. });
                    let about = (error, (!is_stale).then_some(target.group));
                    let (failure, repaired) = handled.entry(about).or_insert_with(|| {
                        let reported = Failure::Reported(reported.clone());
                        let (failure, repaired) =
                            inner.update_routes(&target, selector, reported, limit);
                        let repaired = repaired || should_try_next_replica(selector, &failure);
                        (without_routes(failure), repaired)
                    });
                    item.last = Some(target);
                    round.failures.push(FailedKey {
                        item,
                        failure: failure.clone(),
                        repaired: *repaired,
                    });
                    continue;
                }
                Item::Absent { receipt } => {
                    items.receipts.get(receipt).map(|receipt| (None, Revision(0), 0, receipt))
                }
                Item::Found { receipt, version, crc, value, deadline_ms } => {
                    let arrived = crc32fast::hash(&value);
                    if arrived != crc {
                        let problem = format!(
                            "value_crc32s: checksum mismatch: stored {crc:08x}, computed {arrived:08x}"
                        );
                        return Err(round.failed(index, invalid_reply(target.node, &problem)));
                    }
                    let receipt = items.receipts.get(receipt);
                    receipt.map(|receipt| (Some(value), version, deadline_ms, receipt))
                }
            };
            let Some((value, version, deadline_ms, receipt)) = answer else {
                return Err(round.failed(index, invalid_reply(target.node, "a key has no receipt")));
            };
            self.observe(receipt).map_err(|error| round.key_error(index, error))?;
            let expires_in = expires_in(deadline_ms, receipt);
            let receipt = receipt.clone();
            let found = Found { value, version, expires_in, receipt, attempts };
            if let Some(slot) = round.answers.get_mut(index) {
                *slot = Some(found);
            }
        }
        Ok(())
    }
}

impl Inner {
    /// Groups the keys into requests by node. Keys without a route are added to `failures`.
    async fn group_by_node(
        &self,
        pending: Vec<PendingKey>,
        selector: Selector,
        deadline: &Deadline,
        failures: &mut Vec<FailedKey>,
    ) -> Vec<Vec<RoutedKey>> {
        let mut nodes: BTreeMap<(NodeId, bool), Vec<RoutedKey>> = BTreeMap::new();
        let mut missing: Option<Failure> = None;
        for item in pending {
            let routed = match &missing {
                None => {
                    self.resolve_target(item.token, selector, item.last.as_ref(), deadline).await
                }
                // A route refresh already failed in this round. Do not repeat it for every key.
                Some(failure) => {
                    let target = self.target(item.token, selector, item.last.as_ref());
                    target.ok_or_else(|| failure.clone())
                }
            };
            match routed {
                Ok(target) => {
                    nodes.entry((target.node, target.is_detour)).or_default().push((item, target))
                }
                Err(failure) => {
                    missing = Some(failure.clone());
                    failures.push(FailedKey { item, failure, repaired: false });
                }
            }
        }
        let mut batches = Vec::with_capacity(nodes.len());
        for mut batch in nodes.into_values() {
            while batch.len() > limits::MULTI_GET_KEYS {
                let rest = batch.split_off(limits::MULTI_GET_KEYS);
                batches.push(mem::replace(&mut batch, rest));
            }
            batches.push(batch);
        }
        batches
    }

    /// Sends one request.
    async fn send_batch(
        &self,
        call: &MultiGet,
        batch: Vec<RoutedKey>,
        selector: Selector,
        deadline: &Deadline,
    ) -> BatchOutcome {
        let limit = Access::Read.attempt_limit(deadline.left().unwrap_or_default());
        let Some((_, target)) = batch.first() else {
            return BatchOutcome { batch, outcome: Ok(Items::default()), limit };
        };
        let keys: Vec<Bytes> =
            batch.iter().filter_map(|(item, _)| call.keys().get(item.index).cloned()).collect();
        let header = v1::RequestHeader::from(&call.header(self.header_for(target)));
        let to = self.cache.lock().destination(target);
        let bytes = keys.iter().map(Bytes::len).sum();
        let measurement = self.measure(target, selector.is_balanced());
        let sent = self.channels.call(to, bytes, deadline.limits(limit), |channel, limit| {
            MultiGet::send(channel, header.clone(), keys.clone(), limit)
        });
        let outcome = match sent.await {
            Ok(reply) => decode_reply(reply, keys.len())
                .map_err(|problem| Failure::Reported(invalid_reply(target.node, &problem))),
            Err(failure) => Err(failure),
        };
        measurement.finish(&outcome);
        BatchOutcome { batch, outcome, limit }
    }

    fn answered_all(&self, batch: &[RoutedKey], receipts: &[Receipt]) {
        let now_us = self.now_us();
        let mut cache = self.cache.lock();
        if let Some((_, target)) = batch.first()
            && !target.is_detour
        {
            cache.mark_alive(target.node, now_us);
        }
        for receipt in receipts {
            // Skip a receipt whose shard matches no cached route, because its group is unknown.
            let target = batch.iter().find(|(_, target)| target.shard == receipt.shard);
            if let Some((_, target)) = target
                && cache.answered(target, receipt, now_us)
            {
                self.elected.notify_waiters();
            }
        }
    }
}

/// Decodes a reply and checks that it has one item for each of the `keys`.
fn decode_reply(reply: v1::MultiGetReply, keys: usize) -> Result<Items, String> {
    let items = Items::try_from(reply).map_err(|problem| problem.to_string())?;
    let received = items.items.len();
    if received != keys {
        return Err(format!("results: expected {keys}, got {received}"));
    }
    if items.items.iter().all(|item| *item == Item::LeftOut) {
        return Err("results: every key was omitted".to_owned());
    }
    Ok(items)
}

impl Round<'_> {
    fn all_keys(&self) -> Vec<PendingKey> {
        let keys = self.call.keys().iter().enumerate();
        keys.map(|(index, key)| PendingKey {
            index,
            token: token_of(key),
            retry: Retry::new(Access::Read, false),
            last: None,
            sent: 0,
        })
        .collect()
    }

    /// Records a failed attempt for every key of a request.
    fn fail_batch(
        &mut self,
        inner: &Inner,
        batch: Vec<RoutedKey>,
        failure: Failure,
        selector: Selector,
        limit: Duration,
    ) {
        let Some((_, target)) = batch.first() else { return };
        let (failure, repaired) = inner.update_routes(target, selector, failure, limit);
        let repaired = repaired || should_try_next_replica(selector, &failure);
        let failure = without_routes(failure);
        for (mut item, target) in batch {
            inner.counters.attempt(&mut item.sent);
            item.last = Some(target);
            self.failures.push(FailedKey { item, failure: failure.clone(), repaired });
        }
    }

    /// Returns the keys of the next round in their original order, and the backoff before it.
    fn next(&mut self, roll: u64) -> Result<(Vec<PendingKey>, Option<Pause>), KeyError> {
        let mut again = mem::take(&mut self.left_out);
        let mut longest = None;
        let mut failures = mem::take(&mut self.failures);
        // If several keys fail, report the first.
        failures.sort_by_key(|failures| failures.item.index);
        for FailedKey { mut item, failure, repaired } in failures {
            match item.retry.after(failure, repaired, roll) {
                Step::Fail(error) => return Err(self.failed(item.index, error)),
                Step::AtOnce => {}
                Step::After(pause) | Step::NewWriter(pause) => {
                    longest = longest.max(Some((pause, item.index)));
                }
            }
            again.push(item);
        }
        again.sort_by_key(|item| item.index);
        Ok((again, longest))
    }

    /// The error to return at the deadline, taken from the first key with a failed attempt.
    fn timeout_error(&self, pending: &[PendingKey]) -> KeyError {
        let failed = pending.iter().find(|item| item.retry.attempts() > 0).or(pending.first());
        let retry = failed.map(|item| item.retry.give_up());
        let error = retry.unwrap_or_else(|| Retry::new(Access::Read, false).give_up());
        self.failed(failed.map_or(0, |item| item.index), error)
    }

    fn failed(&self, index: usize, error: AttemptError) -> KeyError {
        self.key_error(index, error.into())
    }

    fn key_error(&self, index: usize, error: Error) -> KeyError {
        let key = self.call.keys().get(index).cloned().unwrap_or_default();
        KeyError { key, error: Box::new(error) }
    }
}
