//! A fake shard with values and a writer table that deduplicates retries (W3).

use std::collections::BTreeMap;

use annulus_proto::v1;
use annulus_types::{Error as NodeError, ErrorKind};
use bytes::Bytes;

#[derive(Clone, Debug)]
struct StoredValue {
    value: Bytes,
    version: u64,
}

/// The result of an operation.
#[derive(Clone, Debug)]
pub(super) enum OpResult {
    Written { version: u64, revision: u64 },
    Counted { result: v1::IncrResult, value: i64, version: u64, revision: u64 },
    Failed { current: Option<u64> },
}

#[derive(Clone, Debug)]
enum StoredResult {
    OpResult { request: String, outcome: OpResult },
    Refused,
}

#[derive(Clone, Debug)]
pub(super) struct Writer {
    lowest_unacked: u64,
    kept: BTreeMap<u64, StoredResult>,
}

/// The state shared by all fake nodes.
#[derive(Clone, Debug)]
pub(super) struct Shard {
    pub(super) revision: u64,
    values: BTreeMap<Bytes, StoredValue>,
    pub(super) writers: BTreeMap<u64, Writer>,
    /// The total number of writers opened.
    pub(super) opened: usize,
    /// The key of every change, in order.
    pub(super) changes: Vec<String>,
    /// The operation id of every mutation that any node received.
    pub(super) op_ids: Vec<v1::OpId>,
}

impl Shard {
    /// Starts with `k` = `value` at revision 3. Writer ids are revisions, so the first writer gets id 4.
    pub(super) fn new() -> Self {
        let held = StoredValue { value: Bytes::from_static(b"value"), version: 3 };
        Self {
            revision: 3,
            values: BTreeMap::from([(Bytes::from_static(b"k"), held)]),
            writers: BTreeMap::new(),
            opened: 0,
            changes: Vec::new(),
            op_ids: Vec::new(),
        }
    }

    pub(super) fn open_writer(&mut self) -> u64 {
        self.revision += 1;
        self.opened += 1;
        let writer = Writer { lowest_unacked: 1, kept: BTreeMap::new() };
        self.writers.insert(self.revision, writer);
        self.revision
    }

    /// Executes a mutation, at most once if it has an operation id.
    pub(super) fn once(
        &mut self,
        op: Option<v1::OpId>,
        request: String,
        change: impl FnOnce(&mut Self) -> OpResult,
    ) -> Result<OpResult, NodeError> {
        let Some(op) = op else { return Ok(change(self)) };
        let Some(writer) = self.writers.get(&op.writer) else {
            return Err(NodeError::refused(ErrorKind::WriterExpired));
        };
        let reused = NodeError::refused(ErrorKind::OpIdReused);
        if op.seq < writer.lowest_unacked {
            return Err(reused);
        }
        match writer.kept.get(&op.seq) {
            Some(StoredResult::OpResult { request: first, outcome }) if *first == request => {
                return Ok(outcome.clone());
            }
            Some(_) => return Err(reused),
            None => {}
        }
        let outcome = change(self);
        if let Some(writer) = self.writers.get_mut(&op.writer) {
            writer.lowest_unacked = writer.lowest_unacked.max(op.lowest_unacked);
            writer.kept = writer.kept.split_off(&writer.lowest_unacked);
            writer
                .kept
                .insert(op.seq, StoredResult::OpResult { request, outcome: outcome.clone() });
        }
        Ok(outcome)
    }

    /// The state of an operation, with version, revision and value if it was applied.
    pub(super) fn status(&mut self, writer: u64, seq: u64) -> (v1::OpState, u64, u64, Option<i64>) {
        let Some(writer) = self.writers.get_mut(&writer) else {
            return (v1::OpState::Ended, 0, 0, None);
        };
        if seq < writer.lowest_unacked {
            return (v1::OpState::Settled, 0, 0, None);
        }
        let outcome = match writer.kept.entry(seq).or_insert(StoredResult::Refused) {
            StoredResult::Refused => return (v1::OpState::NotApplied, 0, 0, None),
            StoredResult::OpResult { outcome, .. } => outcome.clone(),
        };
        match outcome {
            OpResult::Written { version, revision } => {
                (v1::OpState::Applied, version, revision, None)
            }
            OpResult::Counted { result: v1::IncrResult::Done, value, version, revision } => {
                (v1::OpState::Applied, version, revision, Some(value))
            }
            OpResult::Counted { .. } | OpResult::Failed { .. } => (v1::OpState::Failed, 0, 0, None),
        }
    }

    /// A key's value and version.
    pub(super) fn get(&self, key: &[u8]) -> Option<(Bytes, u64)> {
        self.values.get(key).map(|held| (held.value.clone(), held.version))
    }

    pub(super) fn version(&self, key: &[u8]) -> Option<u64> {
        self.values.get(key).map(|held| held.version)
    }

    pub(super) fn remove_everything(&mut self) {
        self.values.clear();
    }

    pub(super) fn expire_writers(&mut self) {
        self.writers.clear();
    }

    /// Changes the keys in one revision. `None` deletes a key.
    pub(super) fn change(&mut self, changes: Vec<(Bytes, Option<Bytes>)>) -> OpResult {
        self.revision += 1;
        let mut version = 0;
        for (key, value) in changes {
            self.changes.push(String::from_utf8_lossy(&key).into_owned());
            match value {
                Some(value) => {
                    version = self.revision;
                    self.values.insert(key, StoredValue { value, version });
                }
                None => {
                    self.values.remove(&key);
                }
            }
        }
        OpResult::Written { version, revision: self.revision }
    }

    pub(super) fn change_if(
        &mut self,
        holds: bool,
        current: Option<u64>,
        changes: Vec<(Bytes, Option<Bytes>)>,
    ) -> OpResult {
        if holds { self.change(changes) } else { OpResult::Failed { current } }
    }

    pub(super) fn count(&mut self, request: v1::IncrRequest) -> OpResult {
        let number: Option<i64> = match self.values.get(&request.key) {
            None => Some(0),
            Some(held) => std::str::from_utf8(&held.value).ok().and_then(|text| text.parse().ok()),
        };
        let counted = |result, value, version, revision| OpResult::Counted {
            result,
            value,
            version,
            revision,
        };
        let Some(number) = number else {
            return counted(v1::IncrResult::NotANumber, 0, 0, self.revision);
        };
        let sum: i64 = number + request.delta;
        if request.min.is_some_and(|min| sum < min) || request.max.is_some_and(|max| sum > max) {
            return counted(v1::IncrResult::OutOfBounds, number, 0, self.revision);
        }
        self.change(vec![(request.key, Some(Bytes::from(sum.to_string())))]);
        counted(v1::IncrResult::Done, sum, self.revision, self.revision)
    }

    pub(super) fn batch(&mut self, request: v1::BatchRequest) -> OpResult {
        let kinds = request.guard_kinds.iter().zip(&request.guard_versions);
        for (key, (kind, version)) in request.guard_keys.iter().zip(kinds) {
            let current = self.version(key);
            let holds = match v1::GuardKind::try_from(*kind) {
                Ok(v1::GuardKind::Absent) => current.is_none(),
                Ok(v1::GuardKind::Present) => current.is_some(),
                _ => current == Some(*version),
            };
            if !holds {
                return OpResult::Failed { current };
            }
        }
        let put = i32::from(v1::BatchKind::Put);
        let values = request.kinds.into_iter().zip(request.values);
        let values = values.map(|(kind, value)| (kind == put).then_some(value));
        self.change(request.keys.into_iter().zip(values).collect())
    }
}
