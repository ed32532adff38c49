//! The in-memory state of one shard, and how operations and expiries change it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use annulus_engine::{Batch, Engine, EngineError};
use annulus_types::limits::PURGE_KEYS;
use annulus_types::{Owner, ReplicaId, Token};
use bytes::Bytes;

use super::Shards;
use super::dedup::MutationId;
use super::live::TailSender;
use super::load::{part_keys, row_keys};
use crate::editor::{KeyStates, RowKey, ShardEditor, StateSource};
use crate::expiry::ExpiryIndex;
use crate::history::History;
use crate::intents::IntentTable;
use crate::lease_table::LeaseTable;
use crate::operation::{Finish, Op, Scope};
use crate::outcome::{Outcome, Point};
use crate::request_ids::RequestIds;
use crate::stored::{ShardHead, Value};
use crate::usage::UsageTable;
use crate::writers::{WriterIds, Writers};

/// The state of a shard after the last applied log entry.
pub(super) struct ShardState {
    pub(super) head: ShardHead,
    pub(super) writers: Writers,
    pub(super) writer_ids: WriterIds,
    pub(super) request_ids: RequestIds,
    pub(super) deadlines: ExpiryIndex,
    pub(super) history: History,
    pub(super) leases: LeaseTable,
    pub(super) intents: IntentTable,
    pub(super) usage: UsageTable,
    pub(super) tail: Arc<TailSender>,
}

/// The state that the operations of one log entry share.
pub(super) struct Entry<'a> {
    pub(super) shards: &'a Shards,
    pub(super) group_time_ms: u64,
    /// The state machine version of the log entry.
    pub(super) version: u16,
    /// The term and the leader of the log entry.
    pub(super) leadership: (u64, ReplicaId),
    /// The user of the current operation.
    pub(super) caller: Option<Owner>,
    /// Whether the log entry has no operations.
    pub(super) is_idle: bool,
    /// How many more expired keys and writers may be removed while this log entry is applied.
    pub(super) expiries_left: usize,
    /// How many more keys of ended leases may be removed.
    pub(super) leased_keys_left: usize,
    /// How many more bytes of values may be read and rewritten to change their TTLs.
    pub(super) rewritten_bytes_left: u64,
    /// How many more rows may be scanned for range guards.
    pub(super) scanned_rows_left: usize,
    pub(super) key_states: KeyStates,
    /// The keys that may exist according to `key_states`, in order. Built only for appends and range guards.
    pub(super) sorted_keys: Option<BTreeSet<Bytes>>,
    /// The rows of request ids that this log entry has added to `batch`, by engine key.
    pub(super) request_rows: BTreeMap<Bytes, Bytes>,
    pub(super) batch: &'a mut Batch,
}

impl Entry<'_> {
    /// Loads keys that could not be known before the operations ran.
    pub(super) fn load(&mut self, keys: &[RowKey]) -> Result<(), EngineError> {
        self.shards.load_states(keys, &HashSet::new(), &mut self.key_states)
    }

    /// Loads the value whose TTL `op` changes, if any.
    fn load_rewritten(&mut self, op: &Op, keys: &[RowKey]) -> Result<Option<Value>, EngineError> {
        let (Op::Expire(_), Some(key)) = (op.unfenced(), keys.last()) else { return Ok(None) };
        let Some(state) = self.key_states.get(key) else { return Ok(None) };
        self.rewritten_bytes_left = self.rewritten_bytes_left.saturating_sub(state.value_bytes);
        self.shards.load_value(&key.bytes, state.version, self.batch).map(Some)
    }
}

impl ShardState {
    pub(super) fn empty(head: ShardHead) -> Self {
        Self {
            head,
            writers: Writers::default(),
            writer_ids: WriterIds::default(),
            request_ids: RequestIds::default(),
            deadlines: ExpiryIndex::default(),
            history: History::default(),
            leases: LeaseTable::default(),
            intents: IntentTable::default(),
            usage: UsageTable::default(),
            tail: Arc::default(),
        }
    }

    /// Loads the state that is stored with the shard's data.
    pub(super) fn load_tables(&mut self, engine: &dyn Engine) -> Result<(), EngineError> {
        self.writer_ids = WriterIds::load(engine, self.head.prefix)?;
        self.request_ids = RequestIds::load(engine, self.head.prefix)?;
        self.deadlines = ExpiryIndex::load(engine, self.head.prefix)?;
        self.history = History::load(engine, self.head.prefix)?;
        self.leases = LeaseTable::load(engine, self.head.prefix)?;
        self.intents = IntentTable::load(engine, self.head.prefix)?;
        self.usage = UsageTable::load(engine, self.head.prefix)?;
        Ok(())
    }

    /// A lower bound on when anything in the shard next expires, on the shard's replicated clock. After
    /// [`ExpiryIndex::refresh`] it is exact if that time has been reached.
    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        let expiries = [
            self.deadlines.next_ms(),
            self.writers.next_expiry_ms(),
            self.request_ids.next_expiry_ms(),
            self.leases.next_expiry_ms(),
            self.history.next_expiry_ms(&self.head),
        ];
        expiries.into_iter().flatten().min()
    }

    /// Like [`Self::next_expiry_ms`], on the group's replicated clock.
    pub(super) fn next_group_expiry_ms(&self) -> Option<u64> {
        self.next_expiry_ms().map(|expiry_ms| self.head.group_time_ms(expiry_ms))
    }

    /// Removes this shard's expired keys and writers, earliest first, up to the log entry's limit.
    pub(super) fn expire_due(
        &mut self,
        engine: &dyn Engine,
        entry: &mut Entry<'_>,
    ) -> Result<(), EngineError> {
        let now_ms = self.head.shard_time_ms(entry.group_time_ms);
        let prefix = self.head.prefix;
        for due in self.deadlines.take_due(engine, prefix, now_ms, entry.expiries_left)? {
            // First expire the writers that are due no later than this key.
            entry.expiries_left -= self.writers.expire(due.deadline_ms, entry.expiries_left).len();
            if entry.expiries_left == 0 {
                self.deadlines.put_back(&due);
                return Ok(());
            }
            self.editor(entry).expire(due);
            entry.expiries_left -= 1;
        }
        entry.expiries_left -= self.writers.expire(now_ms, entry.expiries_left).len();
        Ok(())
    }

    fn editor<'a>(&'a mut self, entry: &'a mut Entry<'_>) -> ShardEditor<'a> {
        let shard_time_ms = self.head.shard_time_ms(entry.group_time_ms);
        ShardEditor {
            writers: &mut self.writers,
            writer_ids: &mut self.writer_ids,
            request_ids: &mut self.request_ids,
            head: &mut self.head,
            deadlines: &mut self.deadlines,
            history: &mut self.history,
            leases: &mut self.leases,
            intents: &mut self.intents,
            usage: &mut self.usage,
            old_value: None,
            phantom: None,
            removals: &entry.shards.removals,
            states: &mut entry.key_states,
            batch: &mut *entry.batch,
            shard_time_ms,
            version: entry.version,
            caller: entry.caller,
            leadership: entry.leadership,
            weakened: entry.shards.weakened(),
        }
    }

    fn run(
        &mut self,
        op: Op,
        keys: &[RowKey],
        old_value: Option<Value>,
        entry: &mut Entry<'_>,
    ) -> Result<Outcome, EngineError> {
        let phantom = self.find_phantom(&op, entry)?;
        let mut editor = ShardEditor { old_value, phantom, ..self.editor(entry) };
        let outcome = op.apply(&mut editor, keys);
        editor.finish();
        Ok(outcome)
    }

    pub(super) fn point(&self, group_time_ms: u64) -> Point {
        let ShardHead { revision, epoch, .. } = self.head;
        Point { revision, epoch, shard_time_ms: self.head.shard_time_ms(group_time_ms) }
    }

    /// Executes one operation, or rejects it if its keys or key hash belong to another shard.
    pub(super) fn execute(
        &mut self,
        mutation: Option<MutationId>,
        op: Op,
        keys: &[RowKey],
        entry: &mut Entry<'_>,
    ) -> Result<Outcome, EngineError> {
        // The keys are not loaded yet if the shard was created earlier in this log entry.
        let keys: Cow<'_, [RowKey]> =
            if keys.is_empty() { row_keys(&op, self.head.prefix).into() } else { keys.into() };
        match op.scope() {
            Scope::Key(..) | Scope::Keys(..) => self.mutate(mutation, op, &keys, entry),
            Scope::Shard(token) if self.head.owns(token) => {
                let keys = match &op {
                    Op::Prepare(_) => {
                        self.defer_ranges(&op, entry);
                        keys
                    }
                    Op::Finish(finish) => {
                        self.record_marker(finish, entry);
                        Cow::Owned(self.load_intent_keys(finish, entry)?)
                    }
                    _ => Cow::Owned(self.load_leased_keys(&op, entry)?),
                };
                self.run(op, &keys, None, entry)
            }
            Scope::Shard(_) | Scope::None => Ok(Outcome::NotHere),
        }
    }

    /// Loads the keys that an operation deletes if it ends or purges a lease.
    fn load_leased_keys(&self, op: &Op, entry: &mut Entry<'_>) -> Result<Vec<RowKey>, EngineError> {
        let Some(lease) = op.purged_lease() else { return Ok(Vec::new()) };
        let (engine, max_keys) =
            (entry.shards.engine.as_ref(), entry.leased_keys_left.min(PURGE_KEYS));
        let keys = self.leases.attached(engine, self.head.prefix, lease, max_keys)?;
        entry.leased_keys_left -= keys.len();
        let keys: Vec<RowKey> = keys.into_iter().map(RowKey::indexed).collect();
        entry.load(&keys)?;
        Ok(keys)
    }

    fn load_intent_keys(
        &self,
        finish: &Finish,
        entry: &mut Entry<'_>,
    ) -> Result<Vec<RowKey>, EngineError> {
        let Some(intent) = self.intents.held_by(Token(finish.token), finish.attempt) else {
            return Ok(Vec::new());
        };
        let keys = part_keys(&intent.part, self.head.prefix);
        // A key that `Prepare` did not find is still absent (T1). The key cache knows only the keys that exist.
        for (key, existed) in keys[intent.part.guards.len()..].iter().zip(&intent.report.existed) {
            if !existed && entry.key_states.source(key).is_none() {
                entry.key_states.set(key, None, StateSource::Cache);
            }
        }
        entry.load(&keys)?;
        Ok(keys)
    }

    /// The outcome of a mutation that cannot run in this entry. It is not stored, so a retry can succeed.
    fn obstacle(&mut self, op: &Op, keys: &[RowKey], entry: &mut Entry<'_>) -> Option<Outcome> {
        let mut holds = None;
        if let Op::Decide(decide) = op {
            if decide.decision.leadership() != entry.leadership {
                return Some(Outcome::NotHere);
            }
            holds = decide.decision.holds_locks.then_some(decide.decision.attempt);
        }
        if entry.rewritten_bytes_left == 0 && matches!(op.unfenced(), Op::Expire(_)) {
            self.intents.lock_for_entry(keys[0].token);
        }
        self.defer_ranges(op, entry);
        if op.only_checks() && self.intents.is_only_shared(keys[0].token) {
            return None;
        }
        let locked = keys.iter().find(|key| self.intents.is_locked(key.token))?;
        self.editor(entry).obstacle(locked.token, holds, false)
    }

    fn mutate(
        &mut self,
        mutation: Option<MutationId>,
        op: Op,
        keys: &[RowKey],
        entry: &mut Entry<'_>,
    ) -> Result<Outcome, EngineError> {
        // An operation id names the key hash of all keys, or for a purge that of the first key.
        let named = if matches!(op, Op::Purge(_)) { 1 } else { keys.len() };
        let matches_id = mutation
            .as_ref()
            .is_none_or(|mutation| keys.iter().take(named).all(|key| key.token == mutation.token));
        if keys.is_empty() || !matches_id || !keys.iter().all(|key| self.head.owns(key.token)) {
            return Ok(Outcome::NotHere);
        }
        if let Some(mutation) = &mutation
            && let Some(outcome) = self.check_id(mutation, entry)?
        {
            return Ok(self.editor(entry).replay(outcome));
        }
        if let Some(obstacle) = self.obstacle(&op, keys, entry) {
            return Ok(obstacle);
        }
        let mut keys = Cow::Borrowed(keys);
        if let Some(appended) = self.load_appended_key(&op, &keys, entry)? {
            keys.to_mut().push(appended);
        }
        if let Some(sorted) = &mut entry.sorted_keys {
            sorted.extend(keys.iter().map(|key| key.bytes.clone()));
        }
        let old_value = entry.load_rewritten(&op, &keys)?;
        let outcome = self.run(op, &keys, old_value, entry)?;
        if let Some(mutation) = &mutation {
            self.record_id(mutation, outcome.clone(), entry);
        }
        Ok(outcome)
    }
}
