//! Looks up a mutation's id before it is executed, and stores its outcome afterwards (W3).

use std::sync::Arc;

use annulus_engine::EngineError;
use annulus_types::features::{ID_PACING_VERSION, WRITER_EVICTION_VERSION};
use annulus_types::{Owner, Token};

use super::state::{Entry, ShardState};
use super::unreadable;
use crate::intents::{Intent, Marker};
use crate::operation::{Finish, Identity};
use crate::outcome::Outcome;
use crate::request_ids::Executed;
use crate::writers::{OpId, Rejection, RequestHash, Verdict};

/// The id of a mutation, with its key hash and request hash.
pub(super) struct MutationId {
    pub(super) id: Identity,
    pub(super) token: Token,
    pub(super) hash: RequestHash,
    pub(super) marker: Option<Marker>,
    /// How many other tokens store the marker if the mutation commits.
    pub(super) markers: usize,
}

impl ShardState {
    /// The outcome of a mutation that must not be executed: that of its original, or a rejection.
    pub(super) fn check_id(
        &mut self,
        mutation: &MutationId,
        entry: &Entry<'_>,
    ) -> Result<Option<Outcome>, EngineError> {
        let now_ms = self.head.shard_time_ms(entry.group_time_ms);
        let (id, is_replay_only) = match mutation.id {
            Identity::Writer(id) => {
                return Ok(self.check_writer(&id, mutation.hash, now_ms, entry));
            }
            Identity::Request { id, is_replay_only } => (id, is_replay_only),
        };
        let is_rival = |intent: &Arc<Intent>| intent.marker == mutation.marker;
        if mutation.marker.is_some() && self.intents.holders(mutation.token).iter().any(is_rival) {
            // Another order may have committed. Its lock holds the mutation back until that is known here.
            return Ok(None);
        }
        // The marker comes first, because another order may have committed after this one failed.
        let ids = mutation.marker.map(Marker::id).into_iter().chain([id]);
        let keys_of = |id| self.request_ids.keys_of(self.head.prefix, mutation.token, id, now_ms);
        let keys: Vec<_> = ids.flat_map(keys_of).collect();
        let mut found = keys.iter().find_map(|key| entry.request_rows.get(key).cloned());
        if found.is_none() {
            entry.shards.load_rows(&keys, |_, row| {
                found = found.take().or(row);
                Ok(())
            })?;
        }
        Ok(match found {
            Some(row) => {
                let first = Executed::decode(row).map_err(unreadable)?;
                Some(first.answer(entry.caller, mutation.hash, self.request_ids.generation()))
            }
            None if is_replay_only => Some(Outcome::OutsideWindow),
            None => self
                .request_ids
                .is_full(mutation.token, now_ms, entry.version)
                .then_some(Outcome::RequestIdsFull),
        })
    }

    /// Stores the marker of the intent that `finish` is about to commit, if any.
    pub(super) fn record_marker(&mut self, finish: &Finish, entry: &mut Entry<'_>) {
        let token = Token(finish.token);
        if let Some(intent) = self.intents.held_by(token, finish.attempt)
            && let Some(marker) = intent.marker
            && intent.revision == finish.committed
        {
            self.record_row((token, marker.id()), None, RequestHash(0), Outcome::OpIdReused, entry);
            self.request_ids.note_marker();
        }
    }

    fn check_writer(
        &mut self,
        id: &OpId,
        hash: RequestHash,
        now_ms: u64,
        entry: &Entry<'_>,
    ) -> Option<Outcome> {
        if self.writers.forbids(id.writer, entry.caller) {
            return Some(Outcome::Forbidden);
        }
        match self.writers.admit(id, hash, now_ms) {
            Verdict::Fresh => {
                let is_limited = entry.version >= WRITER_EVICTION_VERSION;
                (is_limited && !self.writers.make_slot_room(id, now_ms))
                    .then_some(Outcome::ResultsFull)
            }
            Verdict::Replay(first) => Some(first),
            Verdict::Rejected(Rejection::OpIdReused) => Some(Outcome::OpIdReused),
            Verdict::Rejected(Rejection::WriterExpired) => Some(Outcome::WriterExpired),
            Verdict::Rejected(Rejection::OutsideWindow) => Some(Outcome::OutsideWindow),
        }
    }

    /// Stores the outcome of a mutation that was just executed.
    pub(super) fn record_id(
        &mut self,
        mutation: &MutationId,
        outcome: Outcome,
        entry: &mut Entry<'_>,
    ) {
        match mutation.id {
            Identity::Writer(id) => self.writers.record(&id, mutation.hash, outcome),
            Identity::Request { id, .. } => {
                let markers = outcome.committed_by().map_or(0, |_| mutation.markers);
                self.record_row((mutation.token, id), entry.caller, mutation.hash, outcome, entry);
                if entry.version >= ID_PACING_VERSION {
                    self.request_ids.note_id(mutation.token, markers);
                }
            }
        }
    }

    fn record_row(
        &mut self,
        id: (Token, u128),
        owner: Option<Owner>,
        hash: RequestHash,
        outcome: Outcome,
        entry: &mut Entry<'_>,
    ) {
        let (prefix, now_ms) = (self.head.prefix, self.head.shard_time_ms(entry.group_time_ms));
        let executed = Executed { generation: self.request_ids.generation(), owner, hash, outcome };
        let (key, row) = self.request_ids.record(prefix, id, now_ms, &executed);
        entry.batch.put(key.clone(), row.clone());
        entry.request_rows.insert(key, row);
    }
}
