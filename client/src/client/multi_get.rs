//! The retry loop of a multi-get.
//!
//! Each round sends one request to each node concurrently, or several if the keys exceed the request limit. Keys
//! without a result go into the next round, each with its own retry state. A rejected key is redirected or retried
//! after a backoff. A key that did not fit in the reply needs no backoff.
//!
//! A node that forwards a multi-get runs the same loop, with two differences. A failed key does not end the call. And
//! the call stops once the node's own reply is full: to bound the memory, the requests of a round share the room in
//! that reply, except for one that repeats omitted keys.
//!
//! Invariants:
//! - The keys of a shard share a request and are retried together, so they are read from one state. A shard that
//!   exceeds the limits of a request or reply is cut between tokens if possible.
//! - Results are matched to keys by their position in the request.
//! - The client's own call returns either a result for every key or the failure of one key.
//! - A reply that omits every key is an error, so omitted keys cannot loop forever.

mod round;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{iter, mem};

use annulus_proto::convert::multi::{Item, Items};
use annulus_proto::v1;
use annulus_types::{
    Error as AttemptError, ErrorKind, GroupId, NodeId, Receipt, Revision, Token, limits,
};
use bytes::Bytes;
use futures_util::future::try_join_all;

use self::round::Round;
use super::drive::should_try_next_replica;
use super::measure::Measurement;
use super::{Client, Inner};
use crate::calls::{CountValues, Found, KeyError, MultiGet, expires_in};
use crate::channels::Deadline;
use crate::error::Error;
use crate::explain::wire_header;
use crate::retry::{Access, Failure, Retry};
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
    /// Whether the key did not fit in the last reply.
    is_left_out: bool,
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
    /// The `max_reply_bytes` of the request.
    share: u32,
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
        let (Items { receipts, errors, items }, attempts) =
            self.read_items(call, deadline, None, &|_| Ok(())).await?;
        for (index, item) in items.iter().enumerate() {
            if let Item::Failed { error } = item {
                return Err(key_error(call, index, errors[*error].clone().into()));
            }
        }
        let found = items.into_iter().zip(attempts).enumerate().map(|(index, (item, attempts))| {
            let (value, version, deadline_ms, receipt) = match item {
                Item::Found { receipt, version, crc, value, deadline_ms } => {
                    let arrived = crc32fast::hash(&value);
                    if arrived != crc {
                        let problem = format!(
                            "value_crc32s: checksum mismatch: stored {crc:08x}, computed {arrived:08x}"
                        );
                        let error = invalid_reply(receipts[receipt].node, &problem);
                        return Err(key_error(call, index, error.into()));
                    }
                    (Some(value), version, deadline_ms, receipt)
                }
                Item::Absent { receipt, .. } => (None, Revision(0), 0, receipt),
                Item::Failed { .. } | Item::LeftOut => unreachable!("no key has failed, so all were read"),
            };
            let receipt = receipts[receipt].clone();
            let expires_in = expires_in(deadline_ms, &receipt);
            Ok(Found { value, version, expires_in, receipt, attempts })
        });
        found.collect()
    }

    /// Returns an item and the number of attempts for each key. With `room`, stops once the values fill that many
    /// bytes, and otherwise at the first key that fails.
    pub(crate) async fn read_items(
        &self,
        call: &MultiGet,
        deadline: Option<Duration>,
        room: Option<usize>,
        count: CountValues<'_>,
    ) -> Result<(Items, Vec<u32>), KeyError> {
        call.check()?;
        let keys = call.keys().len();
        if keys == 0 {
            return Ok(Default::default());
        }
        self.check_session().map_err(|error| key_error(call, 0, error))?;
        let inner = &*self.inner;
        inner.counters.begin(keys);
        inner.retry_budget.deposit();
        let span = deadline.unwrap_or(inner.deadline).min(limits::MAX_DEADLINE);
        let deadline = Deadline::after(&inner.env.clock, span);
        let selector = call.selector(inner.turn.fetch_add(1, Ordering::Relaxed));
        let mut round = Round {
            call,
            items: Items::left_out(keys),
            attempts: vec![0; keys],
            room,
            left_out: Vec::new(),
            failures: Vec::new(),
        };
        let mut pending = round.all_keys();
        while !pending.is_empty() {
            if deadline.left().is_none() {
                round.time_out(&pending);
                break;
            }
            let batches = inner
                .group_by_node(mem::take(&mut pending), selector, &deadline, &mut round.failures)
                .await;
            let shares = round.shares(&batches);
            let requests = batches.into_iter().zip(shares);
            let requests = requests.map(async |(batch, share)| {
                let received = inner.send_batch(call, batch, share, selector, &deadline).await;
                // Each reply counts at once, because it is kept for as long as the slowest node takes.
                count(received.outcome.as_ref().map_or(0, Items::value_bytes))
                    .map_err(|error| key_error(call, received.batch[0].0.index, error.into()))?;
                Ok::<_, KeyError>(received)
            });
            for received in try_join_all(requests).await? {
                self.record_reply(received, selector, &mut round)?;
            }
            let (again, pause) = round.next(inner.env.random.u64());
            if round.room.map_or(!round.items.errors.is_empty(), |room| room == 0) {
                break;
            }
            pending = again;
            if let Some((pause, index)) = pause
                && let Some(item) = pending.iter_mut().find(|item| item.index == index)
            {
                inner.pause(pause, &item.retry, item.last.as_mut(), &deadline).await;
            }
        }
        Ok((round.items, round.attempts))
    }

    /// Records the result or failure of each key in a reply.
    fn record_reply(
        &self,
        received: BatchOutcome,
        selector: Selector,
        round: &mut Round<'_>,
    ) -> Result<(), KeyError> {
        let BatchOutcome { batch, outcome, limit, share } = received;
        let inner = &*self.inner;
        let mut items = match outcome {
            Ok(items) => items,
            Err(failure) => {
                round.fail_batch(inner, batch, failure, selector, limit);
                return Ok(());
            }
        };
        inner.answered_all(&batch, &items.receipts);
        for receipt in &items.receipts {
            self.observe(receipt)
                .map_err(|error| key_error(round.call, batch[0].0.index, error))?;
        }
        round.keep_complete(&batch, &mut items, share);
        // Update the route cache once per error and group, or only once per error for `StaleRoute`.
        let mut handled: BTreeMap<(usize, Option<GroupId>), (Failure, bool)> = BTreeMap::new();
        for (position, (mut item, target)) in batch.into_iter().enumerate() {
            item.is_left_out = items.items[position] == Item::LeftOut;
            if item.is_left_out {
                round.left_out.push(item);
                continue;
            }
            inner.counters.attempt(&mut item.sent);
            let Item::Failed { error } = items.items[position] else {
                round.items.copy(item.index, &items, position);
                round.attempts[item.index] = item.retry.attempts() + 1;
                continue;
            };
            let reported = &items.errors[error];
            let is_stale = matches!(reported.kind, ErrorKind::StaleRoute { .. });
            let about = (error, (!is_stale).then_some(target.group));
            let (failure, repaired) = handled.entry(about).or_insert_with(|| {
                let reported = Failure::Reported(reported.clone());
                let (failure, repaired) = inner.update_routes(&target, selector, reported, limit);
                let repaired = repaired || should_try_next_replica(selector, &failure);
                (without_routes(failure), repaired)
            });
            item.last = Some(target);
            round.failures.push(FailedKey { item, failure: failure.clone(), repaired: *repaired });
        }
        Ok(())
    }
}

impl Inner {
    /// Groups the keys into requests by node. Keys without a route are added to `failures`.
    async fn group_by_node(
        &self,
        mut pending: Vec<PendingKey>,
        selector: Selector,
        deadline: &Deadline,
        failures: &mut Vec<FailedKey>,
    ) -> Vec<Vec<RoutedKey>> {
        let mut nodes: BTreeMap<(NodeId, bool), Vec<RoutedKey>> = BTreeMap::new();
        let mut missing: Option<Failure> = None;
        pending.sort_by_key(|item| item.token);
        let mut pending = pending.into_iter().peekable();
        while let Some(item) = pending.next() {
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
            // The choice of a replica can change at any time, so it is made once per shard.
            let table = self.cache.lock().table().cloned();
            let shard_of = |token| Some(table.as_ref()?.shard_of(token)?.id);
            let shard = shard_of(item.token);
            let others = iter::from_fn(|| pending.next_if(|next| shard_of(next.token) == shard));
            let items = iter::once(item).chain(others);
            match routed {
                Ok(target) => {
                    let batch = nodes.entry((target.node, target.is_detour)).or_default();
                    batch.extend(items.map(|item| (item, target.clone())));
                }
                Err(failure) => {
                    let failed =
                        |item| FailedKey { item, failure: failure.clone(), repaired: false };
                    failures.extend(items.map(failed));
                    missing = Some(failure);
                }
            }
        }
        let mut batches = Vec::with_capacity(nodes.len());
        for mut batch in nodes.into_values() {
            while let Some((next, target)) = batch.get(limits::MULTI_GET_KEYS) {
                let shard_start = batch.iter().position(|it| it.1.shard == target.shard);
                let token_start = batch.iter().position(|it| it.0.token == next.token);
                let cut = [shard_start, token_start].into_iter().flatten().find(|start| *start > 0);
                let rest = batch.split_off(cut.unwrap_or(limits::MULTI_GET_KEYS));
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
        share: u32,
        selector: Selector,
        deadline: &Deadline,
    ) -> BatchOutcome {
        let limit = Access::Read.attempt_limit(deadline.left().unwrap_or_default());
        let Some((_, target)) = batch.first() else {
            return BatchOutcome { batch, outcome: Ok(Items::default()), limit, share };
        };
        let keys: Vec<Bytes> =
            batch.iter().filter_map(|(item, _)| call.keys().get(item.index).cloned()).collect();
        let observation = call.client().observation("multi_get");
        let header = wire_header(call.header(self.header_for(target)), observation.as_deref());
        let to = self.cache.lock().destination(target);
        let bytes = keys.iter().map(Bytes::len).sum();
        let measurement = Measurement::start(self, target, selector);
        let sent = self.channels.call(to, bytes, deadline.limits(limit), |channel, limit| {
            let (header, keys) = (Some(header.clone()), keys.clone());
            MultiGet::send(
                channel,
                v1::MultiGetRequest { header, keys, max_reply_bytes: share },
                limit,
            )
        });
        let sent = sent.await;
        if let Some(observation) = observation {
            if let Ok(reply) = &sent {
                observation.receive(reply.receipts.first());
            }
            observation.finish();
        }
        let outcome = match sent {
            Ok(reply) => decode_reply(reply, keys.len())
                .map_err(|problem| Failure::Reported(invalid_reply(target.node, &problem))),
            Err(failure) => Err(failure),
        };
        measurement.finish(&outcome);
        BatchOutcome { batch, outcome, limit, share }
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

fn key_error(call: &MultiGet, index: usize, error: Error) -> KeyError {
    let key = call.keys().get(index).cloned().unwrap_or_default();
    KeyError { key, error: Box::new(error) }
}
