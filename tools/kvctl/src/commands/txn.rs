//! `txn`: applies the changes in a JSON file atomically, whatever their tags.
//!
//! The whole file is checked before anything is sent. Errors about one operation name its line.

use std::collections::BTreeMap;

use annulus_client::{Committed, Error, MayHaveApplied, Txn as Call, TxnError};
use annulus_text::json::BytesField;
use annulus_text::table::{Table, numbers, or_dash, words};
use annulus_types::limits::{MAX_TTL_MS, TXN_KEYS, VALUE_BYTES};
use clap::Args;
use serde::Serialize;

use crate::commands::batch::Batch;
use crate::commands::batch_file::{Step, error_at, parse};
use crate::context::Context;
use crate::errors;
use crate::output::Answer;
use crate::receipt::ReceiptView;
use crate::session::CommandSession;
use crate::values::Encoding;

pub const HELP: &str = r#"FILE holds one JSON object per line, or a JSON array of objects. "op" is one of:
  put             set "key" to "value"; add "ttl": "30s", or "keep_ttl": true to keep its TTL or lease
  delete          delete "key"
  incr            add "by" to the integer in "key"; optional "min" and "max" bound the sum
  expect_absent   commit only if "key" does not exist
  expect_present  commit only if "key" exists
  expect_version  commit only if "key" is at "version"

Conditions see the keys as they were before the transaction. Each key may be changed once.
Limits: 1,000 changes, 1,000 conditions, 4 MiB of keys and values, and 1 MiB per value.
--hex and --base64 also apply to the keys and values in FILE.

Example: transfer money between two accounts, unless that would overdraw the first:
  {"op": "incr", "key": "ada", "by": -10, "min": 0}
  {"op": "incr", "key": "bob", "by": 10}

  kvctl txn -f transfer.jsonl --results
  kvctl get --atomic ada bob"#;

#[derive(Debug, Args)]
pub struct Txn {
    #[command(flatten)]
    pub batch: Batch,
    /// Also show whether each changed key existed, and the sums of at most 100 increments; needs read access
    #[arg(long)]
    pub results: bool,
}

/// JSON output of `txn`.
#[derive(Debug, Serialize)]
struct TxnView {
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
struct FailedStepView {
    reason: &'static str,
    line: usize,
    #[serde(flatten)]
    key: BytesField,
    /// The unchanged number of an increment that is out of bounds.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<i64>,
}

pub async fn txn(context: &Context, args: &Txn) -> Result<Answer, Error> {
    let lines = parse(context.input.as_deref().unwrap_or_default(), context.encoding)?;
    let (changes, guards): (Vec<_>, Vec<_>) = lines.into_iter().partition(|(_, it)| it.is_change());
    check(&changes, &guards, context.encoding)?;
    let fence = args.batch.write.fence.decode(context.encoding)?;
    let stored = CommandSession::open(context, args.batch.write.session.as_deref()).await?;
    let steps = changes.iter().chain(&guards).map(|(_, step)| step.clone());
    let mut call = steps.fold(stored.txn(fence), add).deadline(context.mutation_budget());
    if args.results {
        call = call.results();
    }
    match call.await {
        Ok(committed) => {
            stored.save(MayHaveApplied::Yes).await?;
            Ok(commit_answer(context, &changes, &committed))
        }
        Err(error) => {
            failure_answer(context, &changes, &guards, &error).ok_or_else(|| error.into())
        }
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

fn add(txn: Call, step: Step) -> Call {
    match step {
        Step::Put(key, value, None) => txn.put(key, value),
        Step::Put(key, value, Some(ttl)) => txn.put_with_ttl(key, value, ttl),
        Step::PutKeepTtl(key, value) => txn.put_keep_ttl(key, value),
        Step::Delete(key) => txn.delete(key),
        Step::Incr { key, by, min, max } => txn.incr_within(key, by, min, max),
        Step::ExpectAbsent(key) => txn.expect_absent(key),
        Step::ExpectPresent(key) => txn.expect_present(key),
        Step::ExpectVersion(key, version) => txn.expect_version(key, version),
    }
}

fn commit_answer(context: &Context, changes: &[(usize, Step)], committed: &Committed) -> Answer {
    let keys = changes.iter().enumerate().map(|(index, (_, step))| ChangedKeyView {
        key: BytesField::new("key", step.key()),
        existed: committed.results.get(index).map(|result| result.existed),
        value: committed.results.get(index).and_then(|result| result.value),
    });
    let receipts = committed.receipts.iter().map(ReceiptView::from).collect();
    Answer::one(context.format, &TxnView { keys: keys.collect(), receipts }, |_| {
        if committed.results.is_empty() {
            return "committed\n".to_owned();
        }
        let mut table = Table::new([words("key"), words("existed"), numbers("sum")]);
        for ((_, step), result) in changes.iter().zip(&committed.results) {
            let existed = if result.existed { "yes" } else { "no" }.to_owned();
            table.row([context.encoding.cell(step.key()).0, existed, or_dash(result.value)]);
        }
        table.to_string()
    })
}

/// Describes a failed condition or increment. Returns `None` for any other error.
fn failure_answer(
    context: &Context,
    changes: &[(usize, Step)],
    guards: &[(usize, Step)],
    error: &TxnError,
) -> Option<Answer> {
    let ((line, step), reason, value, why) = match *error {
        TxnError::Guard { index, version, .. } => {
            let why = match version.0 {
                0 => "is absent and fails its condition".to_owned(),
                version => format!("is at version {version} and fails its condition"),
            };
            (guards.get(index)?, "guard", None, why)
        }
        TxnError::OutOfBounds { index, value, .. } => {
            let why = format!("is {value}, so the sum would be out of bounds");
            (changes.get(index)?, "out_of_bounds", Some(value), why)
        }
        TxnError::NotANumber { index, .. } => {
            (changes.get(index)?, "not_a_number", None, "does not hold a 64-bit integer".to_owned())
        }
        _ => return None,
    };
    let message = format!("line {line}: {} {why}", step.name(context.encoding));
    let view =
        FailedStepView { reason, line: *line, key: BytesField::new("key", step.key()), value };
    Some(errors::refusal(&error.clone().into(), context.format, message, view))
}
