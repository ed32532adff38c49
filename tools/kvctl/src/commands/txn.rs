//! `txn`: applies the changes in a JSON file atomically, whatever their tags.
//!
//! The whole file is checked before anything is sent. Errors about one operation name its line.

use annulus_client::{Committed, Error, MayHaveApplied, Txn as Call, TxnError};
use annulus_text::steps::Step;
use annulus_text::table::{Table, numbers, or_dash, words};
use annulus_text::txn::{Cause, TxnFile};
use clap::Args;

use crate::commands::batch::Batch;
use crate::context::Context;
use crate::errors;
use crate::output::Answer;
use crate::session::CommandSession;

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

pub async fn txn(context: &Context, args: &Txn) -> Result<Answer, Error> {
    let file = TxnFile::parse(context.input.as_deref().unwrap_or_default(), context.encoding)?;
    let fence = args.batch.write.fence.decode(context.encoding)?;
    let stored = CommandSession::open(context, args.batch.write.session.as_deref()).await?;
    let mut call = file.steps().fold(stored.txn(fence), add).deadline(context.mutation_budget());
    if args.results {
        call = call.results();
    }
    match call.await {
        Ok(committed) => {
            stored.save(MayHaveApplied::Yes).await?;
            Ok(commit_answer(context, &file, &committed))
        }
        Err(error) => failure_answer(context, &file, &error).ok_or_else(|| error.into()),
    }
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

fn commit_answer(context: &Context, file: &TxnFile, committed: &Committed) -> Answer {
    let results = committed.results.iter().map(|result| (result.existed, result.value));
    Answer::one(context.format, &file.committed(results, &committed.receipts), |_| {
        if committed.results.is_empty() {
            return "committed\n".to_owned();
        }
        let mut table = Table::new([words("key"), words("existed"), numbers("sum")]);
        for ((_, step), result) in file.changes.iter().zip(&committed.results) {
            let existed = if result.existed { "yes" } else { "no" }.to_owned();
            table.row([context.encoding.cell(step.key()).0, existed, or_dash(result.value)]);
        }
        table.to_string()
    })
}

/// Describes a failed condition or increment. Returns `None` for any other error.
fn failure_answer(context: &Context, file: &TxnFile, error: &TxnError) -> Option<Answer> {
    let (index, cause) = match *error {
        TxnError::Guard { index, version, .. } => (index, Cause::Guard { version: version.0 }),
        TxnError::OutOfBounds { index, value, .. } => (index, Cause::OutOfBounds { value }),
        TxnError::NotANumber { index, .. } => (index, Cause::NotANumber),
        _ => return None,
    };
    let (message, view) = file.failed(index, cause)?;
    Some(errors::refusal(&error.clone().into(), context.format, message, view))
}
