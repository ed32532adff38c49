//! The state of a multi-get between its rounds: the results so far, and the keys to request again.

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use annulus_proto::convert::multi::{Item, Items};
use annulus_types::token_of;

use super::{FailedKey, PendingKey, RoutedKey, without_routes};
use crate::calls::MultiGet;
use crate::client::Inner;
use crate::client::drive::should_try_next_replica;
use crate::retry::{Access, Failure, Retry, Step};
use crate::routes::Selector;

/// The backoff before a round, and the index of the key that needs it.
type Pause = (Duration, usize);

/// The progress of a multi-get.
pub(super) struct Round<'a> {
    pub(super) call: &'a MultiGet,
    /// The final results. A key without one is left out.
    pub(super) items: Items,
    /// The number of attempts that each result took.
    pub(super) attempts: Vec<u32>,
    /// For a forwarded call, the remaining bytes for values.
    pub(super) room: Option<usize>,
    /// Keys that did not fit in a reply.
    pub(super) left_out: Vec<PendingKey>,
    pub(super) failures: Vec<FailedKey>,
}

impl Round<'_> {
    pub(super) fn all_keys(&self) -> Vec<PendingKey> {
        let keys = self.call.keys().iter().enumerate();
        keys.map(|(index, key)| PendingKey {
            index,
            token: token_of(key),
            retry: Retry::new(Access::Read, false),
            last: None,
            sent: 0,
            is_left_out: false,
        })
        .collect()
    }

    /// The `max_reply_bytes` of each request, where 0 allows a reply of full size.
    pub(super) fn shares(&self, batches: &[Vec<RoutedKey>]) -> Vec<u32> {
        let Some(room) = self.room.filter(|_| batches.len() > 1) else {
            return vec![0; batches.len()];
        };
        let share = u32::try_from(room.div_ceil(batches.len())).unwrap_or(u32::MAX);
        let repeated = batches.iter().position(|batch| batch.iter().any(|it| it.0.is_left_out));
        (0..batches.len()).map(|index| if Some(index) == repeated { 0 } else { share }).collect()
    }

    /// Drops the results of shards that the reply has cut, and subtracts the others from the room.
    pub(super) fn keep_complete(&mut self, batch: &[RoutedKey], items: &mut Items, share: u32) {
        let is_cut = items.items.contains(&Item::LeftOut);
        if is_cut && share == 0 {
            // Nodes of older releases cut a reply at any key.
            let homes: Vec<_> = batch.iter().map(|(key, to)| (Some(to.shard), key.token)).collect();
            items.keep_complete(&homes);
        } else if is_cut {
            // Even a shard that exceeds its share may fit in a reply of full size.
            let keys = batch.iter().zip(&items.items).filter(|it| *it.1 == Item::LeftOut);
            let cut: BTreeSet<_> = keys.map(|((_, target), _)| target.shard).collect();
            let keys = batch.iter().zip(&mut items.items).filter(|it| cut.contains(&it.0.1.shard));
            keys.for_each(|(_, item)| *item = Item::LeftOut);
        }
        if let Some(room) = &mut self.room {
            // The rest of an oversized shard would come from a later state, so it belongs in another reply.
            let is_full = is_cut && share == 0 && items.items.iter().any(Item::is_read);
            *room = if is_full { 0 } else { room.saturating_sub(items.value_bytes()) };
        }
    }

    /// Records a failed attempt for every key of a request.
    pub(super) fn fail_batch(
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
            (item.last, item.is_left_out) = (Some(target), false);
            self.failures.push(FailedKey { item, failure: failure.clone(), repaired });
        }
    }

    /// Returns the keys of the next round, and the backoff before it.
    pub(super) fn next(&mut self, roll: u64) -> (Vec<PendingKey>, Option<Pause>) {
        let mut again = mem::take(&mut self.left_out);
        let mut longest = None;
        for FailedKey { mut item, failure, repaired } in mem::take(&mut self.failures) {
            match item.retry.after(failure, repaired, roll) {
                Step::Fail(error) => {
                    self.items.fail(item.index, &error);
                    continue;
                }
                Step::AtOnce => {}
                Step::After(pause) | Step::NewWriter(pause) => {
                    longest = longest.max(Some((pause, item.index)));
                }
            }
            again.push(item);
        }
        (again, longest)
    }

    /// Fails the keys with a failed attempt, which explains the timeout, or else all pending keys.
    pub(super) fn time_out(&mut self, pending: &[PendingKey]) {
        let has_failed = |item: &PendingKey| item.retry.attempts() > 0;
        let any_has_failed = pending.iter().any(has_failed);
        for item in pending.iter().filter(|item| has_failed(item) == any_has_failed) {
            self.items.fail(item.index, &item.retry.give_up());
        }
    }
}
