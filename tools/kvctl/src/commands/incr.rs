//! `incr`: adds to an integer value.
//!
//! An out-of-bounds sum or a non-numeric value is a result, not an error. The exit code is 1, with `result` in JSON or
//! a message on standard error in other formats.

use std::time::Duration;

use annulus_client::{Consistency, Counted, Error, IncrResult, MayHaveApplied};
use annulus_text::encoding::invisible_chars;
use annulus_text::json::BytesField;
use annulus_text::receipt::ReceiptView;
use annulus_text::units::{count_in, parse_duration};
use bytes::Bytes;
use clap::Args;
use serde::Serialize;

use crate::context::Context;
use crate::exit;
use crate::options::WriteOptions;
use crate::output::{Answer, Format};
use crate::session::CommandSession;

pub const HELP: &str = "\
The value must be a signed 64-bit integer in decimal. A missing key counts as 0.

Examples:
  kvctl incr visits
  kvctl incr stock -3 --min 0
  kvctl incr calls:ada --max 100 --ttl 1m
  kvctl incr visits 0 -o json";

/// How much of a non-numeric value the message quotes.
const MAX_QUOTED_CHARS: usize = 40;

#[derive(Debug, Args)]
pub struct Incr {
    /// Key to increment
    #[arg(value_name = "K", allow_negative_numbers = true)]
    pub key: String,
    /// Amount to add; may be negative
    #[arg(value_name = "N", allow_negative_numbers = true, default_value_t = 1)]
    #[arg(value_parser = count_in(i64::MIN..=i64::MAX))]
    pub delta: i64,
    /// Change nothing if the result would be below this value
    #[arg(long, value_name = "N", allow_hyphen_values = true, value_parser = count_in(i64::MIN..=i64::MAX))]
    pub min: Option<i64>,
    /// Change nothing if the result would be above this value
    #[arg(long, value_name = "N", allow_hyphen_values = true, value_parser = count_in(i64::MIN..=i64::MAX))]
    pub max: Option<i64>,
    /// Expire the key after this time, unless it already has a TTL or a lease. Later increments do not extend it
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    #[command(flatten)]
    pub write: WriteOptions,
}

/// JSON output of `incr`.
#[derive(Debug, Serialize)]
struct IncrView {
    #[serde(flatten)]
    key: BytesField,
    result: &'static str,
    /// The current value; omitted if it is not a number.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<i64>,
    /// The key's new version; omitted if nothing changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    /// Why the value is not a number.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    receipt: ReceiptView,
}

pub async fn incr(context: &Context, args: &Incr) -> Result<Answer, Error> {
    let key = context.encoding.decode_key(&args.key)?;
    let fence = args.write.fence.decode(context.encoding)?;
    let stored = CommandSession::open(context, args.write.session.as_deref()).await?;
    let mut call = stored.session.incr(key.clone(), args.delta).deadline(context.mutation_budget());
    if let Some(min) = args.min {
        call = call.min(min);
    }
    if let Some(max) = args.max {
        call = call.max(max);
    }
    if let Some(ttl) = args.ttl {
        call = call.ttl(ttl);
    }
    if let Some(fence) = fence {
        call = call.fence(fence);
    }
    let counted = call.await?;
    let applied = match counted.result {
        IncrResult::Done => MayHaveApplied::Yes,
        IncrResult::OutOfBounds | IncrResult::NotANumber => MayHaveApplied::No,
    };
    stored.save(applied).await?;
    let reason = match counted.result {
        // The response does not include the value, so read it. This is best effort: the value may have changed since,
        // and the reason is omitted if the read fails.
        IncrResult::NotANumber => {
            let read = stored.session.get(key.clone()).consistency(Consistency::Linearizable);
            let found = read.deadline(context.budget()).await.ok();
            found.and_then(|found| found.value).map(|value| why_not_a_number(&value))
        }
        IncrResult::Done | IncrResult::OutOfBounds => None,
    };
    Ok(incr_answer(context.format, &key, &counted, reason))
}

/// Explains why `value` does not parse as an integer.
fn why_not_a_number(value: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(value) else {
        return "it is not valid UTF-8".to_owned();
    };
    let number = text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    if let (Some(what), Ok(number)) = (invisible_chars(value), number.parse::<i64>()) {
        return format!("it {what}; `kvctl put K {number}` stores a clean value");
    }
    let start: String = text.chars().take(MAX_QUOTED_CHARS).collect();
    let more = if start.len() < text.len() { " (truncated)" } else { "" };
    format!("it is {start:?}{more}, not a 64-bit integer")
}

fn incr_answer(format: Format, key: &Bytes, counted: &Counted, reason: Option<String>) -> Answer {
    let (result, value, problem) = match counted.result {
        IncrResult::Done => ("done", Some(counted.value), None),
        IncrResult::OutOfBounds => {
            let problem = format!(
                "the result would be out of bounds; the value is still {}\n",
                counted.value
            );
            ("out_of_bounds", Some(counted.value), Some(problem))
        }
        IncrResult::NotANumber => {
            let why = reason.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
            ("not_a_number", None, Some(format!("the value is not a number{why}\n")))
        }
    };
    let is_done = problem.is_none();
    let key = BytesField::new("key", key);
    let view = IncrView {
        key,
        result,
        value,
        version: is_done.then_some(counted.version.0),
        reason,
        receipt: (&counted.receipt).into(),
    };
    let mut err = String::new();
    let answer = Answer::one(format, &view, |_| match problem {
        None => format!("{}\n", counted.value),
        Some(problem) => {
            err = problem;
            String::new()
        }
    });
    let code = if is_done { exit::DONE } else { exit::NO };
    Answer { err, code, ..answer }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{document, receipt_json, text, write_receipt};

    fn counted(result: IncrResult, value: i64) -> Counted {
        let version = annulus_client::Revision(if result == IncrResult::Done { 40 } else { 0 });
        Counted { result, value, version, receipt: write_receipt(), attempts: 1 }
    }

    fn answer(format: Format, counted: &Counted) -> Answer {
        incr_answer(format, &Bytes::from_static(b"n"), counted, None)
    }

    fn expected(rest: Value) -> Value {
        let mut view = json!({"key": "n", "receipt": receipt_json("write", "log")});
        for (name, value) in rest.as_object().unwrap() {
            view[name] = value.clone();
        }
        view
    }

    #[test]
    fn incr_prints_the_new_value() {
        let done = counted(IncrResult::Done, -7);
        let json = answer(Format::Json, &done);
        let rest = json!({"result": "done", "value": -7, "version": 40});
        assert_eq!((document(&json), json.err.as_str(), json.code), (expected(rest), "", 0));
        let table = answer(Format::Table, &done);
        assert_eq!((text(&table), table.err.as_str(), table.code), ("-7\n", "", 0));
    }

    #[test]
    fn out_of_bounds_and_non_numeric_values_exit_with_1() {
        let bounds = counted(IncrResult::OutOfBounds, 5);
        let json = answer(Format::Json, &bounds);
        let rest = json!({"result": "out_of_bounds", "value": 5});
        assert_eq!((document(&json), json.err.as_str(), json.code), (expected(rest), "", 1));
        let table = answer(Format::Table, &bounds);
        assert_eq!((text(&table), table.code), ("", 1));
        assert_eq!(table.err, "the result would be out of bounds; the value is still 5\n");

        let text_value = counted(IncrResult::NotANumber, 0);
        let json = answer(Format::Json, &text_value);
        assert_eq!(document(&json), expected(json!({"result": "not_a_number"})));
        let table = answer(Format::Table, &text_value);
        assert_eq!((table.err.as_str(), table.code), ("the value is not a number\n", 1));
        let why = Some("it ends with a newline".to_owned());
        let json = incr_answer(Format::Json, &Bytes::from_static(b"n"), &text_value, why);
        assert_eq!(document(&json)["reason"], "it ends with a newline");
    }

    #[test]
    fn error_for_a_non_numeric_value_points_out_invisible_characters() {
        for (value, fragment) in [
            ("5\n", "it ends with a newline; `kvctl put K 5` stores a clean value"),
            (
                "-7\r\n",
                "it ends with a Windows line ending (CRLF); `kvctl put K -7` stores a clean value",
            ),
            ("1.5", "it is \"1.5\", not a 64-bit integer"),
            ("one\n", "it is \"one\\n\", not a 64-bit integer"),
        ] {
            assert_eq!(why_not_a_number(value.as_bytes()), fragment);
        }
        assert!(why_not_a_number(&[255]).contains("not valid UTF-8"));
        assert!(why_not_a_number("é".repeat(99).as_bytes()).contains("(truncated)"));
    }
}
