//! Applies one log entry to the shards of a group (W8, W9).
//!
//! 1. Load the current state of all keys in the entry: from the key cache, then from the engine's memory, which also
//!    knows most absent keys. Only the rest is read from disk, which moves the runtime's other tasks to another thread.
//! 2. Remove expired keys and writers in deadline order (W5). Each key takes a revision. The limit per entry is 1,000,
//!    or twice the number of keys in its operations if that is more. The rest stay visible until a later entry. An
//!    entry without operations does only this step.
//! 3. Execute the operations in order, so that later ones see the effects of earlier ones. A mutation with an operation
//!    id is first checked against the writer table (W3).
//! 4. Write the changed record rows in the same batch as the data.
//!
//! All of this must be deterministic: order comes from the log or from sorting, and time from the entry. An engine
//! error or a checksum mismatch stops the replica and never becomes an outcome.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use annulus_engine::key::{self, Prefix};
use annulus_engine::{Batch, Engine, EngineError};
use annulus_raft::{ApplyContext, Operation};
use annulus_runtime::blocking::in_place;
use annulus_types::{Revision, ShardId, Token, token_of};
use bytes::Bytes;

use super::{MachineState, ShardMachine, ShardState, records, shard_of, unreadable};
use crate::expiry::ExpiryIndex;
use crate::operation::{Create, Identified, Op, Scope};
use crate::outcome::{Outcome, Point};
use crate::stored::{ShardHead, VALUE_HEADER_BYTES, Value};
use crate::txn::{KeyState, RowKey, Txn, parse_number};
use crate::writers::{OpId, Rejection, RequestHash, Verdict, Writers};

/// How many existing values are read from the engine at a time. It is small because each may have the maximum size.
const VALUES_PER_READ: usize = 32;

/// The operation id of a mutation, with its key hash and request hash.
struct MutationId {
    id: OpId,
    token: Token,
    hash: RequestHash,
}

struct DecodedOp {
    shard: ShardId,
    mutation: Option<MutationId>,
    /// `None` if the operation cannot be decoded or is newer than the entry's state machine version. Every replica
    /// rejects it in the same way, whichever release it runs (W8).
    op: Option<Op>,
    /// The operation's engine keys. Empty if the shard did not exist before this log entry.
    keys: Vec<RowKey>,
}

impl DecodedOp {
    fn decode(operation: Operation, version: u16) -> Self {
        let Operation { shard, body } = operation;
        let (mutation, op) = match Op::decode(body) {
            Ok(Op::Identified(Identified { id, token, body })) => {
                let mutation = MutationId { id, token, hash: RequestHash::of(&body) };
                (Some(mutation), Op::decode(body).ok().filter(Op::is_mutation))
            }
            decoded => (None, decoded.ok()),
        };
        let op = op.filter(|op| op.min_version() <= version);
        Self { shard, mutation, op, keys: Vec::new() }
    }
}

/// The state that the operations of one log entry share.
struct Entry<'a> {
    group_time_ms: u64,
    /// Whether the log entry has no operations.
    is_idle: bool,
    /// How many more expired keys and writers may be removed while this log entry is applied.
    expiries_left: usize,
    key_states: HashMap<Bytes, Option<KeyState>>,
    batch: &'a mut Batch,
}

impl ShardMachine {
    /// Applies the operations of one log entry and returns an encoded outcome for each.
    pub(super) fn apply_entry(
        &self,
        at: &ApplyContext,
        operations: Vec<Operation>,
        batch: &mut Batch,
    ) -> Result<Vec<Bytes>, EngineError> {
        let mut applied = self.applied.lock();
        let MachineState { states: shards, created, changed: heads, min_expiry_limit, .. } =
            &mut *applied;
        let decode = |operation| DecodedOp::decode(operation, at.version);
        let mut steps: Vec<DecodedOp> = operations.into_iter().map(decode).collect();
        let key_states = self.load_keys(shards, &mut steps)?;
        let mut entry = Entry {
            group_time_ms: at.group_time_ms,
            is_idle: steps.is_empty(),
            expiries_left: expiry_limit(*min_expiry_limit, &steps),
            key_states,
            batch: &mut *batch,
        };
        let engine = self.shards.engine.as_ref();
        let mut changed = expire_due(engine, shards, &mut entry)?;
        let mut replies = Vec::with_capacity(steps.len());
        for DecodedOp { shard, mutation, op, keys } in steps {
            let outcome = match (op, shards.get_mut(&shard)) {
                // After a split, a missing shard belongs to another group (S7).
                (Some(Op::Create(Create { first, count, epoch })), None) if !at.has_split => {
                    let head = self.shards.new_head(first, count, epoch)?;
                    let (writers, deadlines) = (Writers::default(), ExpiryIndex::default());
                    let state = ShardState { head, writers, deadlines };
                    created.push(shard_of(self.group, shard, &state.head));
                    changed.insert(shard);
                    let outcome = Outcome::done(Revision(0), state.point(at.group_time_ms));
                    shards.insert(shard, state);
                    outcome
                }
                (Some(op), Some(state)) => {
                    let before = state.head.revision;
                    let outcome = state.execute(mutation, op, keys, &mut entry);
                    if state.head.revision != before {
                        changed.insert(shard);
                    }
                    outcome
                }
                _ => Outcome::NotHere,
            };
            replies.push(outcome.encode());
        }
        self.store(shards, &changed, entry.batch);
        for (row_key, state) in entry.key_states {
            self.shards.keys.set(&row_key, state);
        }
        heads.extend(changed.iter().filter_map(|id| Some((*id, shards.get(id)?.head))));
        Ok(replies)
    }

    /// Fills in the engine keys of `steps` and loads their current state.
    fn load_keys(
        &self,
        shards: &BTreeMap<ShardId, ShardState>,
        steps: &mut [DecodedOp],
    ) -> Result<HashMap<Bytes, Option<KeyState>>, EngineError> {
        let mut keys: Vec<Bytes> = Vec::with_capacity(steps.len());
        let mut numeric: HashSet<Bytes> = HashSet::new();
        for step in steps {
            let (Some(op), Some(state)) = (&step.op, shards.get(&step.shard)) else { continue };
            step.keys = row_keys(op, state.head.prefix);
            let step_keys = step.keys.iter().map(|key| key.bytes.clone());
            if op.reads_number() {
                numeric.extend(step_keys.clone());
            }
            keys.extend(step_keys);
        }
        // Sorted lookups have better locality in the engine.
        keys.sort_unstable();
        keys.dedup();
        let mut key_states = HashMap::with_capacity(keys.len());
        keys.retain(|row_key| {
            let cached = self.shards.keys.get(row_key).filter(|_| !numeric.contains(row_key));
            key_states.extend(cached.map(|state| (row_key.clone(), Some(state))));
            cached.is_none()
        });
        // Only metadata is kept, so few values are in memory at a time.
        for keys in keys.chunks(VALUES_PER_READ) {
            let borrowed: Vec<&[u8]> = keys.iter().map(AsRef::as_ref).collect();
            for (row_key, stored) in keys.iter().zip(self.read_values(&borrowed)?) {
                let is_numeric = numeric.contains(row_key);
                let found = stored.map(|stored| key_state_of(stored, is_numeric)).transpose()?;
                key_states.insert(row_key.clone(), found);
            }
        }
        Ok(key_states)
    }

    fn read_values(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        let engine = &self.shards.engine;
        let known = engine.peek(keys)?;
        let unknown = keys.iter().zip(&known).filter(|(_, value)| value.is_none());
        let unknown: Vec<&[u8]> = unknown.map(|(key, _)| *key).collect();
        // A disk read may block while the engine syncs, so tell the runtime.
        let read = if unknown.is_empty() { Vec::new() } else { in_place(|| engine.get(&unknown))? };
        let mut read = read.into_iter();
        Ok(known.into_iter().map(|value| value.or_else(|| read.next()).flatten()).collect())
    }

    /// Adds the changed shard metadata and writer rows to the engine batch.
    fn store(
        &self,
        shards: &mut BTreeMap<ShardId, ShardState>,
        changed: &BTreeSet<ShardId>,
        batch: &mut Batch,
    ) {
        for (shard, state) in shards {
            if changed.contains(shard) {
                batch.put(records::head_key(self.group, *shard), state.head.encode());
            }
            for (writer, row) in state.writers.take_changed() {
                let record = records::writer_key(self.group, *shard, writer);
                match row {
                    Some(row) => batch.put(record, row),
                    None => batch.delete(record),
                }
            }
        }
    }
}

/// Extracts the metadata of a stored value. A value that will be incremented is verified first, because the sum would
/// get a new checksum and hide the corruption.
fn key_state_of(stored: Bytes, is_numeric: bool) -> Result<KeyState, EngineError> {
    let bytes = (stored.len() - VALUE_HEADER_BYTES.min(stored.len())) as u64;
    let stored = Value::decode(stored).map_err(unreadable)?;
    let Value { revision: version, deadline_ms, crc, value } = stored;
    if is_numeric && crc32fast::hash(&value) != crc {
        return Err(unreadable("a value does not match its checksum"));
    }
    let number = if is_numeric { parse_number(&value) } else { None };
    Ok(KeyState { version, value_bytes: bytes, number, deadline_ms })
}

/// The maximum number of expired keys and writers that one log entry removes: at least twice as many as it can add, so
/// a backlog shrinks under any load. Rejected operations count too, so all replicas derive the same limit.
fn expiry_limit(min: usize, steps: &[DecodedOp]) -> usize {
    let keys: usize =
        steps.iter().filter_map(|step| step.op.as_ref()).map(Op::max_expirations).sum();
    min.max(2 * keys)
}

/// Removes expired keys and writers up to the log entry's limit, starting with the most overdue shard. Returns the
/// shards whose revision changed.
fn expire_due(
    engine: &dyn Engine,
    shards: &mut BTreeMap<ShardId, ShardState>,
    entry: &mut Entry<'_>,
) -> Result<BTreeSet<ShardId>, EngineError> {
    let mut due: Vec<(Reverse<u64>, ShardId)> = Vec::new();
    for (shard, state) in shards.iter_mut() {
        let now_ms = state.head.shard_time_ms(entry.group_time_ms);
        state.deadlines.refresh(engine, state.head.prefix, now_ms, entry.is_idle)?;
        if let Some(expiry_ms) = state.next_expiry_ms()
            && expiry_ms <= now_ms
        {
            due.push((Reverse(now_ms - expiry_ms), *shard));
        }
    }
    due.sort_unstable();
    let mut changed = BTreeSet::new();
    for (_, shard) in due {
        if entry.expiries_left == 0 {
            break;
        }
        let Some(state) = shards.get_mut(&shard) else { continue };
        let before = state.head.revision;
        state.expire_due(engine, entry)?;
        if state.head.revision != before {
            changed.insert(shard);
        }
    }
    Ok(changed)
}

impl ShardState {
    /// A lower bound on when the next key or writer expires, on the shard's replicated clock. After
    /// [`ExpiryIndex::refresh`] it is exact if that time has been reached.
    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        let expiries = [self.deadlines.next_ms(), self.writers.next_expiry_ms()];
        expiries.into_iter().flatten().min()
    }

    /// Removes this shard's expired keys and writers, earliest first, up to the log entry's limit.
    fn expire_due(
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
            self.txn(entry).expire(due);
            entry.expiries_left -= 1;
        }
        entry.expiries_left -= self.writers.expire(now_ms, entry.expiries_left).len();
        Ok(())
    }

    fn txn<'a>(&'a mut self, entry: &'a mut Entry<'_>) -> Txn<'a> {
        let shard_time_ms = self.head.shard_time_ms(entry.group_time_ms);
        Txn {
            writers: &mut self.writers,
            head: &mut self.head,
            deadlines: &mut self.deadlines,
            states: &mut entry.key_states,
            batch: &mut *entry.batch,
            shard_time_ms,
        }
    }

    fn point(&self, group_time_ms: u64) -> Point {
        let ShardHead { revision, epoch, .. } = self.head;
        Point { revision, epoch, shard_time_ms: self.head.shard_time_ms(group_time_ms) }
    }

    /// Executes one operation, or rejects it if its keys or key hash belong to another shard.
    fn execute(
        &mut self,
        mutation: Option<MutationId>,
        op: Op,
        keys: Vec<RowKey>,
        entry: &mut Entry<'_>,
    ) -> Outcome {
        match op.scope() {
            Scope::Key(..) | Scope::Keys(..) => self.mutate(mutation, op, keys, entry),
            Scope::Shard(token) if self.head.owns(token) => op.apply(&mut self.txn(entry), &[]),
            Scope::Shard(_) | Scope::None => Outcome::NotHere,
        }
    }

    fn mutate(
        &mut self,
        mutation: Option<MutationId>,
        op: Op,
        keys: Vec<RowKey>,
        entry: &mut Entry<'_>,
    ) -> Outcome {
        // The keys are not loaded yet if the shard was created earlier in this log entry.
        let keys = if keys.is_empty() { row_keys(&op, self.head.prefix) } else { keys };
        // An operation id names the key hash of all keys, or for a purge that of the first key.
        let named = if matches!(op, Op::Purge(_)) { 1 } else { keys.len() };
        let matches_id = mutation
            .as_ref()
            .is_none_or(|mutation| keys.iter().take(named).all(|key| key.token == mutation.token));
        if keys.is_empty() || !matches_id || !keys.iter().all(|key| self.head.owns(key.token)) {
            return Outcome::NotHere;
        }
        let shard_time_ms = self.head.shard_time_ms(entry.group_time_ms);
        if let Some(mutation) = &mutation {
            match self.writers.admit(&mutation.id, mutation.hash, shard_time_ms) {
                Verdict::Fresh => {}
                Verdict::Replay(first) => return first,
                Verdict::Rejected(Rejection::OpIdReused) => return Outcome::OpIdReused,
                Verdict::Rejected(Rejection::WriterExpired) => return Outcome::WriterExpired,
                Verdict::Rejected(Rejection::OutsideWindow) => return Outcome::OutsideWindow,
            }
        }
        let outcome = op.apply(&mut self.txn(entry), &keys);
        if let Some(mutation) = &mutation {
            self.writers.record(&mutation.id, mutation.hash, outcome);
        }
        outcome
    }
}

/// The engine keys that a mutation reads or changes.
pub(super) fn row_keys(op: &Op, prefix: Prefix) -> Vec<RowKey> {
    let row_key = |namespace, user_key: &Bytes| {
        let token = token_of(user_key);
        RowKey { token, bytes: key::data(prefix, namespace, token, user_key) }
    };
    match op.scope() {
        Scope::Key(namespace, key) => vec![row_key(namespace, key)],
        Scope::Keys(namespace, keys) => keys.iter().map(|key| row_key(namespace, key)).collect(),
        Scope::Shard(_) | Scope::None => Vec::new(),
    }
}
