//! The hard state of all replicas on the node, computed by applying their log records in order.
//!
//! There are two instances: the in-memory index has one for queued changes, and the writer thread has one for written
//! changes. A new segment starts with a copy of the latter (L6).
//!
//! Invariants:
//! - A destroyed replica stays destroyed.
//! - The state of a corrupt log is frozen, except that newer records still update its vote (L4).

use std::collections::{BTreeMap, BTreeSet};

use crate::format::record::{Change, Record};
use crate::{Damage, EntryId, LogState, StreamId};

#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    /// All replicas that were created and not destroyed, including corrupt ones.
    pub(crate) streams: BTreeMap<StreamId, LogState>,
    pub(crate) tombstones: BTreeSet<StreamId>,
    /// The corruption found per replica. Under [`StreamId::NODE`] is corruption that may have hidden unknown replicas.
    pub(crate) damage: BTreeMap<StreamId, Damage>,
}

impl Ledger {
    pub(crate) fn apply(&mut self, stream: StreamId, change: &Change) {
        if self.tombstones.contains(&stream) {
            return;
        }
        match change {
            Change::Create => {
                self.streams.entry(stream).or_default();
            }
            Change::Destroy => {
                self.streams.remove(&stream);
                self.damage.remove(&stream);
                self.tombstones.insert(stream);
            }
            Change::Damaged(damage) => {
                if stream != StreamId::NODE {
                    self.streams.entry(stream).or_default();
                }
                self.damage.entry(stream).or_insert_with(|| damage.clone());
            }
            Change::State(state) if !self.damage.contains_key(&stream) => {
                self.streams.insert(stream, state.clone());
            }
            _ => {
                let damaged = self.damage.contains_key(&stream);
                if let Some(state) = self.streams.get_mut(&stream) {
                    state.advance(change, damaged);
                }
            }
        }
    }

    pub(crate) fn last(&self, stream: StreamId) -> Option<EntryId> {
        self.streams.get(&stream)?.last
    }

    /// The log records that recreate this state from scratch.
    pub(crate) fn records(&self) -> Vec<Record> {
        let tombstones = self.tombstones.iter().map(|stream| (*stream, Change::Destroy));
        let states =
            self.streams.iter().map(|(stream, state)| (*stream, Change::State(state.clone())));
        let damage =
            self.damage.iter().map(|(stream, damage)| (*stream, Change::Damaged(damage.clone())));
        let all = tombstones.chain(states).chain(damage);
        all.map(|(stream, change)| Record::new(stream, change)).collect()
    }
}

impl LogState {
    fn advance(&mut self, change: &Change, damaged: bool) {
        match change {
            Change::Vote(vote) => self.vote = Some(*vote),
            Change::State(state) => self.vote = state.vote.or(self.vote),
            _ if damaged => {}
            Change::Committed(id) => self.committed = Some(*id),
            Change::Entry { id, membership, .. } => {
                self.last = Some(*id);
                if *membership {
                    self.membership = Some(*id);
                }
            }
            Change::Truncate { after, membership } => {
                if index_of(*after) < index_of(self.last) {
                    let purged = index_of(*after) < index_of(self.purged);
                    self.last = if purged { self.purged } else { *after };
                }
                self.membership = *membership;
            }
            Change::Purge { upto, membership } => {
                if index_of(self.purged) < Some(upto.index) {
                    self.purged = Some(*upto);
                }
                if index_of(self.last) < Some(upto.index) {
                    self.last = Some(*upto);
                }
                self.membership = *membership;
            }
            Change::Reset { after, membership } => {
                self.purged = Some(*after);
                self.last = Some(*after);
                self.membership = *membership;
                // Entries beyond `after` are gone, so lower the saved commit index to it.
                if index_of(self.committed) > Some(after.index) {
                    self.committed = Some(*after);
                }
            }
            Change::Create | Change::Destroy | Change::Damaged(_) => {}
        }
    }
}

/// An entry id's log index, for comparisons. `None` sorts before the first entry.
pub(crate) fn index_of(id: Option<EntryId>) -> Option<u64> {
    id.map(|id| id.index)
}
