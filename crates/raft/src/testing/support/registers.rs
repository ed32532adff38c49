//! A minimal state machine of named numbers, enough to expose lost or reordered writes.
//!
//! An operation is `name=number`, and its reply is the index of its entry. The register [`EXPIRY`] expires at the group
//! time that it holds. A snapshot has two files: names before `m`, and the rest. There are no shard records or staging
//! prefixes, so imports and destruction change the rows directly.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_engine::key::{self, Prefix};
use annulus_engine::{Batch, Engine, EngineError, Row};
use annulus_types::{NamespaceId, Token};
use bytes::Bytes;

use crate::entry::Operation;
use crate::machine::{ApplyContext, FileSpec, Import, Machine};

const PREFIX: Prefix = Prefix(1);

/// The register that expires. Its value is its expiry time on the group's replicated clock.
pub(crate) const EXPIRY: &str = "ends";
/// While this register exists, [`EXPIRY`] stays overdue, which simulates a backlog of expired keys.
pub(crate) const BACKLOG: &str = "backlog";
/// While this register exists, a transaction counts as partly applied.
pub(crate) const COMMIT_RECORD: &str = "commit record";

pub(crate) struct Registers(pub(crate) Arc<dyn Engine>);

/// Encodes an operation that sets a register.
pub(crate) fn set(name: &str, value: u64) -> Bytes {
    Bytes::from(format!("{name}={value}"))
}

/// Sets a register directly in the engine, bypassing the log.
pub(crate) fn corrupt(engine: &dyn Engine, name: &str, value: u64) {
    let mut batch = Batch::default();
    batch.put(row_of(name.as_bytes()), value.to_string());
    engine.apply(batch).expect("in-memory storage cannot fail");
}

pub(crate) fn all(engine: &dyn Engine) -> BTreeMap<String, u64> {
    let rows =
        engine.rows(key::data_range(PREFIX), usize::MAX).expect("in-memory storage cannot fail");
    let registers = rows.into_iter().map(|(row, value)| {
        let name = key::user_key(&row).expect("a data key");
        (text(name), text(&value).parse::<u64>().expect("a number"))
    });
    registers.collect()
}

fn row_of(name: &[u8]) -> Bytes {
    key::data(PREFIX, NamespaceId(0), Token(0), name)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Registers {
    fn ends_ms(&self) -> Result<Option<u64>, EngineError> {
        let stored_value = self.0.get(&[&row_of(EXPIRY.as_bytes())])?.into_iter().next().flatten();
        Ok(stored_value.map(|value| text(&value).parse().expect("a number")))
    }
}

impl Machine for Registers {
    fn apply(
        &self,
        at: &ApplyContext,
        operations: Vec<Operation>,
        batch: &mut Batch,
    ) -> Result<Vec<Bytes>, EngineError> {
        if self.ends_ms()?.is_some_and(|ends_ms| ends_ms <= at.group_time_ms)
            && self.0.get(&[&row_of(BACKLOG.as_bytes())])? == [None]
        {
            batch.delete(row_of(EXPIRY.as_bytes()));
        }
        let mut replies = Vec::with_capacity(operations.len());
        for Operation { body, .. } in operations {
            let equals = body.iter().position(|byte| *byte == b'=').expect("a valid operation");
            batch.put(row_of(&body[..equals]), body.slice(equals + 1..));
            replies.push(Bytes::from(at.id.index.to_string()));
        }
        Ok(replies)
    }

    fn batch_visible(&self, _group_time_ms: u64) {}

    fn next_expiry_ms(&self) -> Option<u64> {
        // The engine fails only after its process has ended.
        self.ends_ms().unwrap_or_default()
    }

    fn has_partial_commit(&self) -> bool {
        self.0.get(&[&row_of(COMMIT_RECORD.as_bytes())]).is_ok_and(|found| found != [None])
    }

    fn first_rows(&self) -> Vec<(u64, Row)> {
        let first = all(self.0.as_ref()).pop_first();
        first
            .map(|(name, value)| (1, (name.into(), value.to_string().into())))
            .into_iter()
            .collect()
    }

    fn files(&self) -> Vec<FileSpec> {
        let (all, middle) = (key::data_range(PREFIX), row_of(b"m"));
        vec![
            FileSpec { id: 1, ranges: vec![all.start..middle.clone()] },
            FileSpec { id: 2, ranges: vec![middle..all.end] },
        ]
    }

    fn min_snapshot_bytes(&self) -> u64 {
        let rows = self.0.rows(key::data_range(PREFIX), usize::MAX).unwrap_or_default();
        rows.iter().map(|(_, value)| value.len() as u64).sum()
    }

    fn export(&self, _file: u64, (row, value): Row) -> Result<Row, EngineError> {
        let name = key::user_key(&row).expect("a data key");
        Ok((Bytes::copy_from_slice(name), value))
    }

    /// A register's number stands for its revision.
    fn thin(&self, (name, value): Row, omit_up_to: u64) -> Result<Option<Row>, EngineError> {
        let is_old = text(&value).parse::<u64>().expect("a number") <= omit_up_to;
        Ok(Some((name, if is_old { Bytes::new() } else { value })))
    }

    fn min_thinned_bytes(&self, omit_up_to: &BTreeMap<u64, u64>) -> u64 {
        if omit_up_to.is_empty() { self.min_snapshot_bytes() } else { 0 }
    }

    fn import(self: Arc<Self>) -> Box<dyn Import> {
        Box::new(Incoming { engine: Arc::clone(&self.0), rows: Vec::new() })
    }

    fn destroy(&self, batch: &mut Batch) {
        // The engine fails only after its process has ended.
        let rows = self.0.rows(key::data_range(PREFIX), usize::MAX).unwrap_or_default();
        rows.into_iter().for_each(|(row, _)| batch.delete(row));
    }
}

/// Buffers a snapshot's rows in memory until they replace the state.
struct Incoming {
    engine: Arc<dyn Engine>,
    rows: Vec<Row>,
}

impl Import for Incoming {
    fn rows(&mut self, _: u64, rows: Vec<Row>, _: &mut Batch) -> Result<(), EngineError> {
        self.rows.extend(rows);
        Ok(())
    }

    fn switch(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        for (row, _) in self.engine.rows(key::data_range(PREFIX), usize::MAX)? {
            batch.delete(row);
        }
        for (name, value) in self.rows.drain(..) {
            batch.put(row_of(&name), value);
        }
        Ok(())
    }

    fn switched(self: Box<Self>) {}
}
