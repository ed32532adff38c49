//! Loads the metadata of the keys that a log entry touches.

use std::collections::{HashMap, HashSet};

use annulus_engine::key::{self, Prefix};
use annulus_engine::{Batch, Change, EngineError};
use annulus_runtime::blocking::in_place;
use annulus_types::counter::parse_number;
use annulus_types::{NamespaceId, Revision, token_of};
use bytes::Bytes;

use super::{Shards, decode_value};
use crate::intents::Part;
use crate::operation::{Op, Scope};
use crate::stored::{Value, unreadable};
use crate::txn::{KeyState, RowKey};

/// How many existing values are read from the engine at a time. It is small because each may have the maximum size.
const VALUES_PER_READ: usize = 32;

impl Shards {
    /// Adds the stored state of `keys` to `key_states`, unless it has them already. The values of the `numeric` keys
    /// are parsed as numbers.
    pub(super) fn load_states(
        &self,
        mut keys: Vec<Bytes>,
        numeric: &HashSet<Bytes>,
        key_states: &mut HashMap<Bytes, Option<KeyState>>,
    ) -> Result<(), EngineError> {
        if !key_states.is_empty() {
            keys.retain(|row_key| !key_states.contains_key(row_key));
        }
        // Sorted lookups have better locality in the engine.
        keys.sort_unstable();
        keys.dedup();
        keys.retain(|row_key| {
            // The state must be the one that the engine would give, because the caches of replicas differ.
            let cached = match self.keys.get(row_key) {
                cached if numeric.contains(row_key) => cached.filter(|it| it.number.is_some()),
                cached => cached.map(|state| KeyState { number: None, ..state }),
            };
            key_states.extend(cached.map(|state| (row_key.clone(), Some(state))));
            cached.is_none()
        });
        // Only metadata is kept, so few values are in memory at a time.
        let mut keep = |row_key: &Bytes, stored: Option<Bytes>| {
            let state = stored.map(|stored| key_state_of(stored, numeric.contains(row_key)));
            key_states.insert(row_key.clone(), state.transpose()?);
            Ok(())
        };
        let mut unknown = &keys[..];
        while let [row_key, rest @ ..] = unknown
            && let Some(stored) = self.engine.peek(&[row_key])?.pop().flatten()
        {
            keep(row_key, stored)?;
            unknown = rest;
        }
        if unknown.is_empty() {
            return Ok(());
        }
        // A disk read may block while the engine syncs, so tell the runtime. Peeking would then only repeat work.
        in_place(|| {
            unknown.chunks(VALUES_PER_READ).try_for_each(|keys| {
                let borrowed: Vec<&[u8]> = keys.iter().map(AsRef::as_ref).collect();
                let mut found = keys.iter().zip(self.engine.get(&borrowed)?);
                found.try_for_each(|(row_key, stored)| keep(row_key, stored))
            })
        })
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

/// Extracts the metadata of a stored value. A value that will be incremented is verified first, because the sum would
/// get a new checksum and hide the corruption.
fn key_state_of(stored: Bytes, is_numeric: bool) -> Result<KeyState, EngineError> {
    let stored = Value::decode(stored).map_err(unreadable)?;
    let Value { revision: version, deadline_ms, lease, crc, value } = stored;
    if is_numeric && crc32fast::hash(&value) != crc {
        return Err(unreadable("a value does not match its checksum"));
    }
    let number = if is_numeric { parse_number(&value) } else { None };
    Ok(KeyState { version, value_bytes: value.len() as u64, number, deadline_ms, lease })
}

pub(super) fn row_key(prefix: Prefix, namespace: NamespaceId, user_key: &[u8]) -> RowKey {
    let token = token_of(user_key);
    RowKey { token, bytes: key::data(prefix, namespace, token, user_key) }
}

pub(super) fn part_keys(part: &Part, prefix: Prefix) -> Vec<RowKey> {
    part.keys().map(|key| row_key(prefix, NamespaceId(part.namespace), key)).collect()
}

/// The engine keys that an operation names.
pub(super) fn row_keys(op: &Op, prefix: Prefix) -> Vec<RowKey> {
    if let Op::Prepare(prepare) = op {
        return part_keys(&prepare.part, prefix);
    }
    match op.scope() {
        Scope::Key(namespace, key) => vec![row_key(prefix, namespace, key)],
        Scope::Keys(namespace, keys) => {
            keys.iter().map(|key| row_key(prefix, namespace, key)).collect()
        }
        Scope::Shard(_) | Scope::None => Vec::new(),
    }
}
