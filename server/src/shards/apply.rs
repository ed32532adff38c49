//! Applies one log entry to the shards of a group (W8, W9).
//!
//! 1. Load the current state of all keys in the entry: from the key cache, then from the leader's hints, then from the
//!    engine's memory, which also knows most absent keys. Only the rest is read from disk, which moves the runtime's
//!    other tasks to another thread.
//! 2. Count keys for the `Meter` operations, while the engine still has the current state. Trim the history and the
//!    request ids, and remove expired subscriptions and the leases that have reached their limit.
//! 3. Remove expired keys and writers in deadline order (W5). Each key takes a revision. The limit per entry is 1,000,
//!    or twice the number of keys in its operations if that is more. From version 4, an entry with operations has a
//!    minimum of 32 instead. The rest stay visible until a later entry. An entry without operations does only these
//!    two steps.
//! 4. Execute the operations in order, so that later ones see the effects of earlier ones. A mutation with an operation
//!    id is first checked against the stored ids (W3), and a new writer may first evict an idle one.
//! 5. Write the changed record rows and counters in the same batch as the data.
//!
//! All of this must be deterministic: order comes from the log or from sorting, and time from the entry. An engine
//! error or a checksum mismatch stops the replica and never becomes an outcome.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;

use annulus_engine::{Batch, Engine, EngineError};
use annulus_raft::{ApplyContext, Operation};
use annulus_types::features::{ID_MARKER_VERSION, LIGHT_EXPIRY_VERSION, WRITER_EVICTION_VERSION};
use annulus_types::limits::{GROUP_INTENT_BYTES, GROUP_SHARED_WRITERS, PURGE_KEYS, SHARD_WRITERS};
use annulus_types::{Owner, Revision, ShardId, Token};
use bytes::Bytes;

use super::dedup::MutationId;
use super::hints::{self, Hint, MissRate};
use super::load::add_row_keys;
use super::phantoms::MAX_SCANNED_ROWS_PER_ENTRY;
use super::prefix_keys::MAX_COUNTING_WORK_PER_ENTRY;
use super::state::Entry;
use super::{MachineState, ShardMachine, ShardState, records, shard_of};
use crate::editor::{KeyStates, RowKey, StateSource};
use crate::history::Allowance;
use crate::operation::{Create, Identified, Identity, Op, Operation as _, Owned, Requested};
use crate::outcome::Outcome;
use crate::writers::RequestHash;

/// The maximum number of keys that the operations of one entry delete because their leases have ended.
const MAX_LEASED_KEYS_PER_ENTRY: usize = 4 * PURGE_KEYS;
/// An entry stops trimming history after this many bytes, which is twice the size of the largest mutation.
const MAX_TRIMMED_BYTES_PER_ENTRY: usize = 16 * 1024 * 1024;
/// An entry defers further TTL changes once it has rewritten values of this size.
const MAX_REWRITTEN_BYTES_PER_ENTRY: u64 = 4 * 1024 * 1024;
/// Larger values are not prefetched, because they would not stay in the engine's block cache.
const MAX_PREFETCHED_VALUE_BYTES: u64 = 64 * 1024;
/// An entry with operations may remove this many expired keys and writers, however few keys the operations have.
const LIGHT_MIN_EXPIRIES: usize = 32;

struct DecodedOp {
    shard: ShardId,
    caller: Option<Owner>,
    mutation: Option<MutationId>,
    /// `None` if the operation cannot be decoded or is newer than the entry's state machine version. Every replica
    /// rejects it in the same way, whichever release it runs (W8).
    op: Option<Op>,
    /// The positions of its engine keys among those of the log entry. Empty if the shard did not exist before this
    /// entry.
    keys: Range<usize>,
}

impl DecodedOp {
    fn decode(operation: Operation, version: u16) -> Self {
        let Operation { shard, body } = operation;
        let (caller, decoded) = match Op::decode(body) {
            Ok(Op::Owned(Owned { owner, body })) if version >= Owned::MIN_VERSION => {
                (Some(owner), Op::decode(body))
            }
            decoded => (None, decoded),
        };
        let with_id = |id, token, body: Bytes| {
            let own_hash = RequestHash::of(&body);
            let op = Op::decode(body).ok().filter(Op::is_mutation);
            let mut mutation = MutationId { id, token, hash: own_hash, marker: None, markers: 0 };
            if let Some(Op::Decide(decide)) = &op {
                mutation.hash = decide.hash;
                if version >= ID_MARKER_VERSION {
                    mutation.marker = decide.decision.marker;
                    mutation.markers = decide.decision.record.intents.len();
                }
            }
            (Some(mutation), op)
        };
        let (mutation, op) = match decoded {
            Ok(Op::Identified(Identified { id, token, body })) => {
                with_id(Identity::Writer(id), token, body)
            }
            Ok(Op::Requested(Requested { id, is_replay_only, token, body }))
                if version >= Requested::MIN_VERSION =>
            {
                with_id(Identity::Request { id, is_replay_only }, token, body)
            }
            decoded => (None, decoded.ok()),
        };
        let op = op.filter(|op| op.min_version() <= version);
        Self { shard, caller, mutation, op, keys: 0..0 }
    }

    /// Whether this is a put without a condition, a fence or a lease.
    fn is_put(&self) -> bool {
        matches!(self.op, Some(Op::Put(_)))
    }
}

impl ShardMachine {
    /// Applies the operations of one log entry and returns an encoded outcome for each, if a caller waits for them.
    pub(super) fn apply_entry(
        &self,
        at: &ApplyContext,
        operations: Vec<Operation>,
        batch: &mut Batch,
    ) -> Result<Vec<Bytes>, EngineError> {
        let mut applied = self.applied.lock();
        let MachineState {
            states: shards,
            agenda,
            created,
            changed: heads,
            min_expiry_limit,
            misses,
            ..
        } = &mut *applied;
        let decode = |operation| DecodedOp::decode(operation, at.version);
        let mut steps: Vec<DecodedOp> = operations.into_iter().map(decode).collect();
        let (row_keys, key_states) = self.load_keys(at, shards, &mut steps, misses)?;
        batch.changes.reserve(row_keys.len());
        let is_light = at.version >= LIGHT_EXPIRY_VERSION && !steps.is_empty();
        let full_limit = expiry_limit(*min_expiry_limit, &steps);
        let expiries_left =
            if is_light { expiry_limit(LIGHT_MIN_EXPIRIES, &steps) } else { full_limit };
        let mut entry = Entry {
            shards: &self.shards,
            group_time_ms: at.group_time_ms,
            version: at.version,
            leadership: (at.id.term, at.id.leader),
            caller: None,
            is_idle: steps.is_empty(),
            expiries_left,
            leased_keys_left: MAX_LEASED_KEYS_PER_ENTRY,
            rewritten_bytes_left: MAX_REWRITTEN_BYTES_PER_ENTRY,
            scanned_rows_left: MAX_SCANNED_ROWS_PER_ENTRY,
            key_states,
            sorted_keys: None,
            request_rows: BTreeMap::new(),
            batch: &mut *batch,
        };
        let engine = self.shards.engine.as_ref();
        let visited = agenda.to_visit(named_shards(shards, &steps), at.group_time_ms);
        meter(engine, shards, &steps, entry.batch)?;
        clean_up(engine, shards, &visited, &steps, full_limit, &mut entry)?;
        let mut changed = expire_due(engine, shards, &visited, &mut entry)?;
        let mut replies = Vec::with_capacity(if at.needs_replies { steps.len() } else { 0 });
        let mut reply = |it: Outcome| replies.extend(at.needs_replies.then(|| it.encode()));
        for DecodedOp { shard, caller, mutation, op, keys } in steps {
            entry.caller = caller;
            if let Err(full) = make_room(shards, shard, op.as_ref(), at) {
                reply(full);
                continue;
            }
            let outcome = match (op, shards.get_mut(&shard)) {
                // After a split or a seal, a missing shard belongs to another group (S7, M2).
                (Some(Op::Create(Create { first, count, epoch })), None) if !at.has_split => {
                    let head = self.shards.new_head(first, count, epoch)?;
                    let state = ShardState::empty(head);
                    self.shards.register(self.group, [&state]);
                    created.push(shard_of(self.group, shard, &state.head));
                    changed.insert(shard);
                    let outcome = Outcome::done(Revision(0), state.point(at.group_time_ms));
                    shards.insert(shard, state);
                    outcome
                }
                (Some(op), Some(state)) => {
                    let before = state.head.revision;
                    let outcome = state.execute(mutation, op, &row_keys[keys], &mut entry)?;
                    if state.head.revision != before {
                        changed.insert(shard);
                    }
                    outcome
                }
                _ => Outcome::NotHere,
            };
            reply(outcome);
        }
        self.store(shards, &visited, &changed, entry.batch);
        agenda.file(shards, visited);
        entry.key_states.into_uncached().for_each(|(key, state)| self.shards.keys.set(key, state));
        heads.extend(changed.iter().filter_map(|id| Some((*id, shards.get(id)?.head))));
        Ok(replies)
    }

    /// Returns the engine keys of all `steps` with their current state, and tells each step where its keys are.
    fn load_keys(
        &self,
        at: &ApplyContext,
        shards: &BTreeMap<ShardId, ShardState>,
        steps: &mut [DecodedOp],
        misses: &mut MissRate,
    ) -> Result<(Vec<RowKey>, KeyStates), EngineError> {
        let mut keys = Vec::with_capacity(steps.len());
        let mut numeric = HashSet::new();
        for step in steps.iter_mut() {
            let (Some(op), Some(state)) = (&step.op, shards.get(&step.shard)) else { continue };
            let first = keys.len();
            add_row_keys(op, state.head.prefix, &mut keys);
            step.keys = first..keys.len();
            if op.reads_number() {
                numeric.extend(keys[first..].iter().map(|key| key.fingerprint));
            }
        }
        let mut key_states = KeyStates::with_capacity(keys.len());
        let hints = usable_hints(at, steps);
        let hint_at = |position: usize| hints.get(position).copied().flatten();
        let unhinted = (steps.iter().enumerate())
            .filter(|(position, step)| !step.is_put() || hint_at(*position).is_none())
            .flat_map(|(_, step)| &keys[step.keys.clone()]);
        self.shards.load_states(unhinted, &numeric, &mut key_states)?;
        for (position, step) in steps.iter().enumerate().filter(|(_, step)| step.is_put()) {
            let [key] = &keys[step.keys.clone()] else { continue };
            if let Some(hint) = hint_at(position)
                && key_states.source(key).is_none()
            {
                match self.shards.cached_state(key, false) {
                    Some(state) => key_states.set(key, Some(state), StateSource::Cache),
                    None => key_states.set(key, hint, StateSource::Hint),
                }
            }
            misses.record(key_states.source(key) != Some(StateSource::Cache));
        }
        self.prefetch_rewritten(steps, &keys, &key_states)?;
        Ok((keys, key_states))
    }

    /// Reads the values whose TTLs change together, so that each operation finds its value in the engine's caches.
    fn prefetch_rewritten(
        &self,
        steps: &[DecodedOp],
        keys: &[RowKey],
        key_states: &KeyStates,
    ) -> Result<(), EngineError> {
        let (mut unread, mut bytes) = (Vec::new(), 0);
        for step in steps {
            if let Some(Op::Expire(_)) = step.op.as_ref().map(Op::unfenced)
                && let Some(key) = keys[step.keys.clone()].last()
                && key_states.source(key) == Some(StateSource::Cache)
                && bytes < MAX_REWRITTEN_BYTES_PER_ENTRY
            {
                let value_bytes = key_states.get(key).map_or(0, |state| state.value_bytes);
                bytes += value_bytes;
                if value_bytes <= MAX_PREFETCHED_VALUE_BYTES {
                    unread.push(key);
                }
            }
        }
        if unread.len() > 1 { self.shards.load_rows(&unread, |_, _| Ok(())) } else { Ok(()) }
    }

    /// Adds the changed shard metadata, counters and writer rows to the engine batch.
    fn store(
        &self,
        shards: &mut BTreeMap<ShardId, ShardState>,
        visited: &[ShardId],
        changed: &BTreeSet<ShardId>,
        batch: &mut Batch,
    ) {
        for shard in visited {
            let Some(state) = shards.get_mut(shard) else { continue };
            if changed.contains(shard) {
                batch.put(records::head_key(self.group, *shard), state.head.encode());
            }
            state.history.store(state.head.prefix, batch);
            state.request_ids.store(state.head.prefix, batch);
            state.usage.store(&state.head, batch);
            while let Some((writer, row)) = state.writers.pop_changed() {
                let record = records::writer_key(self.group, *shard, writer);
                match row {
                    Some(row) => batch.put(record, row),
                    None => batch.delete(record),
                }
            }
        }
    }
}

/// The leader's hint for each of `steps`, or nothing if the entry cannot use any.
fn usable_hints(at: &ApplyContext, steps: &[DecodedOp]) -> Vec<Hint> {
    let mut ops = steps.iter().filter_map(|step| step.op.as_ref());
    let encoded = at.hints.as_ref().filter(|_| !ops.any(hints::searches_keys));
    encoded.and_then(|encoded| hints::decode(encoded, steps.len()).ok()).unwrap_or_default()
}

/// The shards that `steps` can change. An entry without operations refreshes the expiry bounds of all shards, and a new
/// writer may evict one from any shard.
fn named_shards(shards: &BTreeMap<ShardId, ShardState>, steps: &[DecodedOp]) -> Vec<ShardId> {
    let mut named: Vec<ShardId> = steps.iter().map(|step| step.shard).collect();
    if steps.is_empty() || steps.iter().any(|step| matches!(step.op, Some(Op::OpenWriter(_)))) {
        named.extend(shards.keys());
    }
    named
}

/// The maximum number of expired keys and writers that one log entry removes: at least twice as many as it can add, so
/// a backlog shrinks under any load. Rejected operations count too, so all replicas derive the same limit.
fn expiry_limit(min: usize, steps: &[DecodedOp]) -> usize {
    let keys: usize =
        steps.iter().filter_map(|step| step.op.as_ref()).map(Op::max_expirations).sum();
    min.max(2 * keys)
}

/// Checks the limits that the shards of a group share, and returns the outcome that rejects `op`.
fn make_room(
    shards: &mut BTreeMap<ShardId, ShardState>,
    shard: ShardId,
    op: Option<&Op>,
    at: &ApplyContext,
) -> Result<(), Outcome> {
    let intent_bytes = || shards.values().map(|state| state.intents.bytes()).sum::<usize>();
    match op {
        Some(Op::Prepare(_)) if intent_bytes() >= GROUP_INTENT_BYTES => Err(Outcome::IntentsFull),
        Some(Op::OpenWriter(open)) if at.version >= WRITER_EVICTION_VERSION => {
            make_writer_room(shards, shard, open.token, at.group_time_ms)
        }
        _ => Ok(()),
    }
}

/// Makes room for one more writer in `shard`, or returns the outcome that rejects it (W3).
fn make_writer_room(
    shards: &mut BTreeMap<ShardId, ShardState>,
    shard: ShardId,
    token: Token,
    group_time_ms: u64,
) -> Result<(), Outcome> {
    // A misrouted operation is rejected when it is executed.
    let Some(own) = shards.get_mut(&shard).filter(|own| own.head.owns(token)) else {
        return Ok(());
    };
    if !own.writers.make_result_room(own.head.shard_time_ms(group_time_ms), None) {
        return Err(Outcome::ResultsFull);
    }
    let shared = |state: &ShardState| state.writers.count().saturating_sub(SHARD_WRITERS);
    if own.writers.count() < SHARD_WRITERS
        || shards.values().map(shared).sum::<usize>() < GROUP_SHARED_WRITERS
    {
        return Ok(());
    }
    // Another shard gives up a writer only if that frees a shared place.
    let candidates = shards.iter_mut().filter(|(id, state)| **id == shard || shared(state) > 0);
    let idlest = candidates
        .map(|(_, state)| (state.head.shard_time_ms(group_time_ms), &mut state.writers))
        .max_by_key(|(now_ms, writers)| writers.longest_idle_ms(*now_ms));
    let has_evicted = idlest.is_some_and(|(now_ms, writers)| writers.evict(now_ms, None));
    if has_evicted { Ok(()) } else { Err(Outcome::WritersActive) }
}

/// Applies the `Meter` operations among `steps`. A shard that the same entry creates is left to a later one.
fn meter(
    engine: &dyn Engine,
    shards: &mut BTreeMap<ShardId, ShardState>,
    steps: &[DecodedOp],
    batch: &mut Batch,
) -> Result<(), EngineError> {
    let mut work_left = MAX_COUNTING_WORK_PER_ENTRY;
    for step in steps {
        if let Some(Op::Meter(meter)) = &step.op
            && let Some(state) = shards.get_mut(&step.shard).filter(|it| it.head.owns(meter.token))
        {
            state.meter(engine, meter, &mut work_left, batch)?;
        }
    }
    Ok(())
}

/// Removes old history, request ids, subscriptions and leases, and applies `TrimHistory`. None of this takes a revision.
fn clean_up(
    engine: &dyn Engine,
    shards: &mut BTreeMap<ShardId, ShardState>,
    visited: &[ShardId],
    steps: &[DecodedOp],
    max_expiries: usize,
    entry: &mut Entry<'_>,
) -> Result<(), EngineError> {
    let mut trims = BTreeMap::new();
    for step in steps {
        if let Some(Op::TrimHistory(trim)) = &step.op {
            trims.insert(step.shard, trim);
        }
    }
    // Expiries add up to `max_expiries` history rows, and mutations up to half as many and their ids, so a backlog
    // does not grow.
    let mut allowance = Allowance { rows: 2 * max_expiries, bytes: MAX_TRIMMED_BYTES_PER_ENTRY };
    for shard in visited {
        let Some(ShardState { head, history, leases, request_ids, .. }) = shards.get_mut(shard)
        else {
            continue;
        };
        let now_ms = head.shard_time_ms(entry.group_time_ms);
        allowance.rows -= leases.expire(head.prefix, now_ms, allowance.rows, entry.batch);
        let trim = trims.get(shard).filter(|trim| head.owns(trim.token));
        let released = trim.map_or(Revision(0), |trim| trim.through);
        history.expire(engine, head, now_ms, released, &mut allowance, entry.batch)?;
        request_ids.expire(engine, head.prefix, now_ms, &mut allowance, entry.batch)?;
    }
    Ok(())
}

/// Removes expired keys and writers up to the log entry's limit, starting with the most overdue shard. Returns the
/// shards whose revision changed.
fn expire_due(
    engine: &dyn Engine,
    shards: &mut BTreeMap<ShardId, ShardState>,
    visited: &[ShardId],
    entry: &mut Entry<'_>,
) -> Result<BTreeSet<ShardId>, EngineError> {
    let mut due: Vec<(Reverse<u64>, ShardId)> = Vec::new();
    for shard in visited {
        let Some(state) = shards.get_mut(shard) else { continue };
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
