//! Looks up a mutation's id before it is executed, and stores its outcome afterwards (W3).

use annulus_engine::EngineError;
use annulus_types::Token;
use annulus_types::features::WRITER_EVICTION_VERSION;

use super::state::{Entry, ShardState};
use super::unreadable;
use crate::operation::Identity;
use crate::outcome::Outcome;
use crate::request_ids::Executed;
use crate::writers::{OpId, Rejection, RequestHash, Verdict};

/// The id of a mutation, with its key hash and request hash.
pub(super) struct MutationId {
    pub(super) id: Identity,
    pub(super) token: Token,
    pub(super) hash: RequestHash,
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
        let keys = self.request_ids.keys_of(self.head.prefix, mutation.token, id, now_ms);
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
                Some(first.answer(entry.caller, mutation.hash))
            }
            None if is_replay_only => Some(Outcome::OutsideWindow),
            None => self.request_ids.is_full(now_ms).then_some(Outcome::RequestIdsFull),
        })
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
                let now_ms = self.head.shard_time_ms(entry.group_time_ms);
                let executed = Executed { owner: entry.caller, hash: mutation.hash, outcome };
                let (key, row) = self.request_ids.record(
                    self.head.prefix,
                    (mutation.token, id),
                    now_ms,
                    &executed,
                );
                entry.batch.put(key.clone(), row.clone());
                entry.request_rows.insert(key, row);
            }
        }
    }
}
