//! Loads the metadata of the keys that a log entry touches.

use std::collections::HashSet;

use annulus_engine::key::{self, Prefix};
use annulus_engine::{Batch, Change, Engine, EngineError};
use annulus_runtime::blocking::in_place;
use annulus_types::counter::parse_number;
use annulus_types::{NamespaceId, Revision, token_of};
use bytes::Bytes;

use super::{Shards, decode_value};
use crate::editor::{Fingerprint, KeyState, KeyStates, RowKey, StateSource};
use crate::intents::Part;
use crate::operation::{Op, Scope};
use crate::stored::{Value, unreadable};

/// How much of the existing values is read from the engine at a time.
const BYTES_PER_READ: usize = 4 * 1024 * 1024;
/// Also bounds the time for which a read holds the engine's lock and snapshot.
const KEYS_PER_READ: usize = 512;

impl Shards {
    /// Adds the stored state of `keys` to `key_states`, unless it has more than a hint already. The values of the
    /// `numeric` keys are parsed as numbers.
    pub(super) fn load_states<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k RowKey>,
        numeric: &HashSet<Fingerprint>,
        key_states: &mut KeyStates,
    ) -> Result<(), EngineError> {
        let mut missing: Vec<&RowKey> = Vec::new();
        for key in keys {
            if key_states.source(key).is_some_and(|source| source != StateSource::Hint) {
                continue;
            }
            match self.cached_state(key, numeric.contains(&key.fingerprint)) {
                Some(state) => key_states.set(key, Some(state), StateSource::Cache),
                None => missing.push(key),
            }
        }
        // Sorted lookups have better locality in the engine.
        missing.sort_unstable_by(|one, other| one.bytes.cmp(&other.bytes));
        missing.dedup_by_key(|key| key.fingerprint);
        // Only metadata is kept, so few values are in memory at a time.
        let keep = |key: &&RowKey, stored: Option<Bytes>| -> Result<(), EngineError> {
            let state = key_state_of(stored, numeric.contains(&key.fingerprint))?;
            key_states.set(key, state, StateSource::Engine);
            Ok(())
        };
        self.load_rows(&missing, keep)
    }

    /// Passes the rows of `keys` to `keep`, from memory if possible.
    pub(super) fn load_rows<K: AsRef<[u8]>>(
        &self,
        keys: &[K],
        mut keep: impl FnMut(&K, Option<Bytes>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let engine = self.engine.as_ref();
        let unknown = &keys[peek_rows(engine, keys, &mut keep)?..];
        if unknown.is_empty() {
            return Ok(());
        }
        // A disk read may block while the engine syncs, so tell the runtime. Peeking would then only repeat work.
        in_place(|| read_rows(engine, unknown, keep))
    }

    /// The state from the key cache, exactly as the engine would give it, because the caches of replicas differ.
    pub(super) fn cached_state(&self, key: &RowKey, is_numeric: bool) -> Option<KeyState> {
        let state = self.keys.get(key.fingerprint)?;
        if is_numeric {
            state.number.is_some().then_some(state)
        } else {
            Some(KeyState { number: None, ..state })
        }
    }

    /// Reads the given version of a key, which an earlier operation of the entry may have added to `batch`.
    pub(super) fn load_value(
        &self,
        row_key: &Bytes,
        version: Revision,
        batch: &Batch,
    ) -> Result<Value, EngineError> {
        let stored = match self.engine.peek(&[row_key])?.pop().flatten() {
            Some(stored) => stored,
            None => in_place(|| self.engine.get(&[row_key]))?.pop().flatten(),
        };
        if let Some(value) = decode_value(stored)?.filter(|value| value.revision == version) {
            return Ok(value);
        }
        let written = batch.changes.iter().rev().find_map(|change| match change {
            Change::Put(key, row) if key == row_key => Some(row.clone()),
            _ => None,
        });
        decode_value(written)?.ok_or_else(|| unreadable("a key is missing at its cached version"))
    }
}

/// Passes the rows of `keys` to `keep` until one of them needs the disk. Returns the number of rows that it passed.
pub(super) fn peek_rows<K: AsRef<[u8]>>(
    engine: &dyn Engine,
    keys: &[K],
    mut keep: impl FnMut(&K, Option<Bytes>) -> Result<(), EngineError>,
) -> Result<usize, EngineError> {
    for (done, key) in keys.iter().enumerate() {
        let Some(stored) = engine.peek(&[key.as_ref()])?.pop().flatten() else { return Ok(done) };
        keep(key, stored)?;
    }
    Ok(keys.len())
}

/// Passes the rows of `keys` to `keep`. May block on the disk.
pub(super) fn read_rows<K: AsRef<[u8]>>(
    engine: &dyn Engine,
    keys: &[K],
    mut keep: impl FnMut(&K, Option<Bytes>) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    let mut rest = keys;
    while !rest.is_empty() {
        let borrowed: Vec<&[u8]> = rest.iter().take(KEYS_PER_READ).map(AsRef::as_ref).collect();
        let rows = engine.get_once(&borrowed, BYTES_PER_READ)?;
        assert!(!rows.is_empty(), "the first key is always read");
        let (read, unread) = rest.split_at(rows.len());
        read.iter().zip(rows).try_for_each(|(key, stored)| keep(key, stored))?;
        rest = unread;
    }
    Ok(())
}

/// Extracts the metadata of a stored value. A value that will be incremented is verified first, because the sum would
/// get a new checksum and hide the corruption.
pub(super) fn key_state_of(
    stored: Option<Bytes>,
    is_numeric: bool,
) -> Result<Option<KeyState>, EngineError> {
    let Some(stored) = stored else { return Ok(None) };
    let stored = Value::decode(stored).map_err(unreadable)?;
    let Value { revision: version, deadline_ms, lease, crc, value } = stored;
    if is_numeric && crc32fast::hash(&value) != crc {
        return Err(unreadable("a value does not match its checksum"));
    }
    let number = if is_numeric { parse_number(&value) } else { None };
    Ok(Some(KeyState { version, value_bytes: value.len() as u64, number, deadline_ms, lease }))
}

pub(super) fn row_key(prefix: Prefix, namespace: NamespaceId, user_key: &[u8]) -> RowKey {
    let token = token_of(user_key);
    RowKey::new(token, key::data(prefix, namespace, token, user_key))
}

pub(super) fn part_keys(part: &Part, prefix: Prefix) -> Vec<RowKey> {
    part.keys().map(|key| row_key(prefix, NamespaceId(part.namespace), key)).collect()
}

/// The engine keys that an operation names.
pub(super) fn row_keys(op: &Op, prefix: Prefix) -> Vec<RowKey> {
    let mut keys = Vec::new();
    add_row_keys(op, prefix, &mut keys);
    keys
}

/// Appends the engine keys that an operation names to `out`.
pub(super) fn add_row_keys(op: &Op, prefix: Prefix, out: &mut Vec<RowKey>) {
    if let Op::Prepare(prepare) = op {
        return out.extend(part_keys(&prepare.part, prefix));
    }
    match op.scope() {
        Scope::Key(namespace, key) => out.push(row_key(prefix, namespace, key)),
        Scope::Keys(namespace, keys) => {
            out.extend(keys.iter().map(|key| row_key(prefix, namespace, key)));
        }
        Scope::Shard(_) | Scope::None => {}
    }
}
