//! Tells which shards of a group a log entry has to visit, so that its cost does not grow with their number.
//!
//! An entry visits the shards that its operations name, and those in which something is due to expire. The others would
//! not change, so skipping them has no effect on the result (W8).
//!
//! Invariant: between entries, every shard is filed under its current expiry time. Whatever changes shards outside an
//! entry must make a new agenda.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::ShardId;

use super::ShardState;

type States = BTreeMap<ShardId, ShardState>;

#[derive(Default)]
pub(super) struct Agenda {
    /// When something next expires in each shard, on the group's replicated clock.
    expiries: BTreeMap<ShardId, u64>,
    by_expiry: BTreeSet<(u64, ShardId)>,
    /// The shards that were visited since [`Self::take_news`].
    visited: Vec<ShardId>,
}

impl Agenda {
    pub(super) fn of(states: &States) -> Self {
        let mut agenda = Self::default();
        agenda.file(states, states.keys().copied().collect());
        agenda
    }

    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        self.by_expiry.first().map(|(expiry_ms, _)| *expiry_ms)
    }

    /// The `named` shards and those that are due at `group_time_ms`, in order.
    pub(super) fn to_visit(&self, mut named: Vec<ShardId>, group_time_ms: u64) -> Vec<ShardId> {
        let due = self.by_expiry.iter().take_while(|(expiry_ms, _)| *expiry_ms <= group_time_ms);
        named.extend(due.map(|(_, shard)| *shard));
        named.sort_unstable();
        named.dedup();
        named
    }

    /// Takes note of the changes to the `visited` shards.
    pub(super) fn file(&mut self, states: &States, visited: Vec<ShardId>) {
        for (shard, state) in visited.iter().filter_map(|id| Some((*id, states.get(id)?))) {
            let new = state.next_group_expiry_ms();
            let old = match new {
                Some(expiry_ms) => self.expiries.insert(shard, expiry_ms),
                None => self.expiries.remove(&shard),
            };
            if old != new {
                if let Some(old) = old {
                    self.by_expiry.remove(&(old, shard));
                }
                self.by_expiry.extend(new.map(|new| (new, shard)));
            }
        }
        self.visited.extend(visited);
    }

    /// The shards that may have something to tell their readers.
    pub(super) fn take_news(&mut self) -> impl Iterator<Item = ShardId> {
        self.visited.drain(..)
    }
}
