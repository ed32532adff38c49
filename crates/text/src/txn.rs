//! The file and the JSON of a transaction, which `kvctl txn` and the HTTP API share. Errors about one operation name
//! its line.

use std::collections::BTreeMap;

use annulus_types::limits::{MAX_TTL_MS, TXN_KEYS, VALUE_BYTES};
use annulus_types::{Error, Receipt};
use serde::Serialize;

use crate::encoding::Encoding;
use crate::json::BytesField;
use crate::receipt::ReceiptView;
use crate::steps::{Step, error_at, parse};

/// The steps of a valid transaction, each with its line.
#[derive(Debug)]
pub struct TxnFile {
    pub changes: Vec<(usize, Step)>,
    pub guards: Vec<(usize, Step)>,
    encoding: Encoding,
}

/// Why a step has failed.
#[derive(Clone, Copy, Debug)]
pub enum Cause {
    Guard { version: u64 },
    OutOfBounds { value: i64 },
    NotANumber,
}

/// The JSON of a committed transaction.
#[derive(Debug, Serialize)]
pub struct TxnView {
    keys: Vec<ChangedKeyView>,
    receipts: Vec<ReceiptView>,
}

#[derive(Debug, Serialize)]
struct ChangedKeyView {
    #[serde(flatten)]
    key: BytesField,
    #[serde(skip_serializing_if = "Option::is_none")]
    existed: Option<bool>,
    /// The sum of an increment.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<i64>,
}

/// The additional fields in the JSON error of a failed condition or increment.
#[derive(Debug, Serialize)]
pub struct FailedStepView {
    reason: &'static str,
    line: usize,
    #[serde(flatten)]
    key: BytesField,
    /// The unchanged number of an increment that is out of bounds.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<i64>,
}

impl TxnFile {
    pub fn parse(file: &[u8], encoding: Encoding) -> Result<Self, Error> {
        let lines = parse(file, encoding)?.into_iter();
        let (changes, guards): (Vec<_>, Vec<_>) = lines.partition(|(_, step)| step.is_change());
        check(&changes, &guards, encoding)?;
        Ok(Self { changes, guards, encoding })
    }

    /// The changes, and then the conditions.
    pub fn steps(&self) -> impl Iterator<Item = Step> {
        self.changes.iter().chain(&self.guards).map(|(_, step)| step.clone())
    }

    /// Describes the commit. If they were requested, `results` has for each change whether its key existed, and any sum.
    pub fn committed(
        &self,
        mut results: impl Iterator<Item = (bool, Option<i64>)>,
        receipts: &[Receipt],
    ) -> TxnView {
        let keys = self.changes.iter().map(|(_, step)| {
            let (existed, value) = results.next().unzip();
            let key = BytesField::new("key", step.key());
            ChangedKeyView { key, existed, value: value.flatten() }
        });
        TxnView { keys: keys.collect(), receipts: receipts.iter().map(ReceiptView::from).collect() }
    }

    /// Returns the message and the JSON fields for the condition or change at `index`, if there is one.
    #[must_use]
    pub fn failed(&self, index: usize, cause: Cause) -> Option<(String, FailedStepView)> {
        let (steps, reason, value, why) = match cause {
            Cause::Guard { version: 0 } => {
                (&self.guards, "guard", None, "is absent and fails its condition".to_owned())
            }
            Cause::Guard { version } => {
                let why = format!("is at version {version} and fails its condition");
                (&self.guards, "guard", None, why)
            }
            Cause::OutOfBounds { value } => {
                let why = format!("is {value}, so the sum would be out of bounds");
                (&self.changes, "out_of_bounds", Some(value), why)
            }
            Cause::NotANumber => {
                (&self.changes, "not_a_number", None, "does not hold a 64-bit integer".to_owned())
            }
        };
        let (line, step) = steps.get(index)?;
        let message = format!("line {line}: {} {why}", step.name(self.encoding));
        let key = BytesField::new("key", step.key());
        Some((message, FailedStepView { reason, line: *line, key, value }))
    }
}

/// Repeats the checks of the client and the nodes, which know nothing about lines.
fn check(
    changes: &[(usize, Step)],
    guards: &[(usize, Step)],
    encoding: Encoding,
) -> Result<(), Error> {
    if changes.is_empty() {
        let why =
            "must have at least one put, delete or incr; to only read, use `kvctl get --atomic`";
        return Err(Error::bad_request("file", why));
    }
    for (steps, name) in [(changes, "changes"), (guards, "conditions")] {
        if let Some((line, _)) = steps.get(TXN_KEYS) {
            let why =
                format!("a transaction may have at most {TXN_KEYS} {name}, got {}", steps.len());
            return Err(error_at(*line, &why));
        }
    }
    let mut seen = BTreeMap::new();
    for (line, step) in changes {
        let why = match (step, seen.insert(step.key(), line)) {
            (_, Some(first)) => {
                format!("is already changed on line {first}; combine the two changes")
            }
            (Step::Put(_, value, _) | Step::PutKeepTtl(_, value), _)
                if value.len() > VALUE_BYTES =>
            {
                format!("has a value of {} bytes, but the limit is {VALUE_BYTES}", value.len())
            }
            (Step::Put(_, _, Some(ttl)), _) if ttl.as_millis() > MAX_TTL_MS.into() => {
                "has a TTL above the limit of 100 years".to_owned()
            }
            (Step::Incr { min: Some(min), max: Some(max), .. }, _) if min > max => {
                format!("has a \"min\" of {min}, which is above its \"max\" of {max}")
            }
            _ => continue,
        };
        return Err(error_at(*line, &format!("{} {why}", step.name(encoding))));
    }
    Ok(())
}
