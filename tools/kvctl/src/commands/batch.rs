//! `batch`: applies the changes in a JSON file atomically.
//!
//! The whole file is checked before anything is sent. A file that needs a transaction gets a pointer to `txn`.

use std::path::PathBuf;

use annulus_client::{Batch as Call, BatchWritten, Error, ErrorKind, MayHaveApplied, Session};
use annulus_text::encoding::Encoding;
use annulus_text::json::BytesField;
use annulus_text::receipt::ReceiptView;
use annulus_text::steps::{Step, error_at, parse};
use annulus_text::table::{Table, numbers, words};
use annulus_types::routing_key;
use bytes::Bytes;
use clap::Args;
use serde::Serialize;

use crate::context::Context;
use crate::options::WriteOptions;
use crate::output::{Answer, Format};
use crate::session::CommandSession;

pub const HELP: &str = "\
FILE holds one JSON object per line, or a JSON array of objects. \"op\" (case-insensitive) is one of:
  put             set \"key\" to \"value\"; add \"ttl\": \"30s\" to make the key expire
  delete          delete \"key\"
  expect_absent   apply the batch only if \"key\" does not exist
  expect_present  apply the batch only if \"key\" exists
  expect_version  apply the batch only if \"key\" is at \"version\"

All keys must have the same routing key: the text inside their first pair of braces.
For any other keys, and for increments, use `kvctl txn`.
Limits: 1,000 changes, 1,000 conditions, 8 MiB of keys and values, and 1 MiB per value.
--hex and --base64 also apply to the keys and values in FILE.

Example: transfer money between two accounts, unless either has changed since you read it:
  {\"op\": \"expect_version\", \"key\": \"{bank}:ada\", \"version\": 12}
  {\"op\": \"expect_version\", \"key\": \"{bank}:bob\", \"version\": 7}
  {\"op\": \"put\", \"key\": \"{bank}:ada\", \"value\": \"90\"}
  {\"op\": \"put\", \"key\": \"{bank}:bob\", \"value\": \"60\"}

  kvctl batch -f move.jsonl
  make-changes | kvctl batch -f -";

#[derive(Debug, Args)]
pub struct Batch {
    /// File with the changes and conditions; - reads standard input
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    #[command(flatten)]
    pub write: WriteOptions,
}

/// JSON output of `batch`.
#[derive(Debug, Serialize)]
struct BatchView {
    keys: Vec<KeyView>,
    receipt: ReceiptView,
}

/// A key that was changed.
#[derive(Debug, Serialize)]
struct KeyView {
    #[serde(flatten)]
    key: BytesField,
    /// The key's new version, or 0 if the key was deleted.
    version: u64,
}

pub async fn batch(context: &Context, args: &Batch) -> Result<Answer, Error> {
    let lines = parse(context.input.as_deref().unwrap_or_default(), context.encoding)?;
    check_tags(&lines, context.encoding)?;
    let steps: Vec<Step> = lines.iter().map(|(_, step)| step.clone()).collect();
    let fence = args.write.fence.decode(context.encoding)?;
    let stored = CommandSession::open(context, args.write.session.as_deref()).await?;
    let mut call = call(&stored.session, &lines)?.deadline(context.mutation_budget());
    if let Some(fence) = fence {
        call = call.fence(fence);
    }
    let written = call.await.map_err(|error| with_line(error, &lines))?;
    stored.save(MayHaveApplied::Yes).await?;
    Ok(batch_answer(context.format, context.encoding, &changed(&steps), &written))
}

/// Adds the line number to an error about an oversized value. The cluster enforces the limit but knows nothing about
/// lines, so this picks the line with the longest value.
fn with_line(error: Error, lines: &[(usize, Step)]) -> Error {
    let ErrorKind::BadRequest { field, message } = &error.kind else { return error };
    let length = |step: &Step| match step {
        Step::Put(_, value, _) => value.len(),
        _ => 0,
    };
    let longest = lines.iter().max_by_key(|(_, step)| length(step));
    match longest {
        Some((number, _)) if field.starts_with("value") => Error {
            kind: ErrorKind::BadRequest {
                field: "file".to_owned(),
                message: format!("line {number}: the value {message}"),
            },
            ..error
        },
        _ => error,
    }
}

fn check_tags(lines: &[(usize, Step)], encoding: Encoding) -> Result<(), Error> {
    let mut pairs = lines.iter().zip(lines.iter().skip(1));
    let differing = pairs.find(|((_, a), (_, b))| routing_key(a.key()) != routing_key(b.key()));
    let Some(((_, previous), (line, step))) = differing else { return Ok(()) };
    let why = format!(
        "line {line}: {} does not share a routing key with {}, as a batch requires; give them a common {{tag}}, or \
         change any keys with `kvctl txn -f FILE` and read them with `kvctl get --atomic`",
        step.name(encoding),
        previous.name(encoding)
    );
    Err(Error::bad_request("keys", why))
}

fn call(session: &Session, lines: &[(usize, Step)]) -> Result<Call, Error> {
    lines.iter().cloned().try_fold(session.batch(), |batch, (line, step)| {
        Ok(match step {
            Step::Put(key, value, None) => batch.put(key, value),
            Step::Put(key, value, Some(ttl)) => batch.put_with_ttl(key, value, ttl),
            Step::Delete(key) => batch.delete(key),
            Step::ExpectAbsent(key) => batch.expect_absent(key),
            Step::ExpectPresent(key) => batch.expect_present(key),
            Step::ExpectVersion(key, version) => batch.expect_version(key, version),
            Step::PutKeepTtl(..) | Step::Incr { .. } => {
                let why = "\"incr\" and \"keep_ttl\" need `kvctl txn -f FILE`";
                return Err(error_at(line, why).into());
            }
        })
    })
}

/// The changed keys in file order, which is also the order of the versions in the response.
fn changed(steps: &[Step]) -> Vec<Bytes> {
    steps.iter().filter(|step| step.is_change()).map(|step| step.key().clone()).collect()
}

fn batch_answer(
    format: Format,
    encoding: Encoding,
    keys: &[Bytes],
    written: &BatchWritten,
) -> Answer {
    let versions = || keys.iter().zip(&written.versions);
    let view = BatchView {
        keys: versions()
            .map(|(key, version)| {
                let key = BytesField::new("key", key);
                KeyView { key, version: version.0 }
            })
            .collect(),
        receipt: (&written.receipt).into(),
    };
    Answer::one(format, &view, |_| {
        let mut table = Table::new([words("key"), numbers("version")]);
        for (key, version) in versions() {
            let version = match version.0 {
                0 => "absent".to_owned(),
                version => version.to_string(),
            };
            table.row([encoding.show(key).0, version]);
        }
        table.to_string()
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_client::Revision;
    use serde_json::json;

    use super::*;
    use crate::testing::{document, receipt_json, text, write_receipt};

    const FILE: &str = r#"
        {"op": "expect_absent", "key": "{a}:1"}
        {"op": "expect_present", "key": "{a}:2"}
        {"op": "expect_version", "key": "{a}:2", "version": 12}

        {"op": "put", "key": "{a}:1", "value": "one"}
        {"op": "delete", "key": "{a}:2"}
        {"op": "put", "key": "{a}:3", "value": "three", "ttl": "30s"}
    "#;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    fn steps(file: &[u8], encoding: Encoding) -> Vec<Step> {
        parse(file, encoding).unwrap().into_iter().map(|(_, step)| step).collect()
    }

    #[test]
    fn batch_file_is_parsed_into_one_step_per_line() {
        let windows = format!("\u{feff}{}", FILE.replace('\n', "\r\n"));
        assert_eq!(
            parse(windows.as_bytes(), Encoding::Text),
            parse(FILE.as_bytes(), Encoding::Text)
        );
        let steps = steps(FILE.as_bytes(), Encoding::Text);
        assert_eq!(
            steps,
            [
                Step::ExpectAbsent(bytes("{a}:1")),
                Step::ExpectPresent(bytes("{a}:2")),
                Step::ExpectVersion(bytes("{a}:2"), Revision(12)),
                Step::Put(bytes("{a}:1"), bytes("one"), None),
                Step::Delete(bytes("{a}:2")),
                Step::Put(bytes("{a}:3"), bytes("three"), Some(Duration::from_secs(30))),
            ]
        );
        assert_eq!(changed(&steps), ["{a}:1", "{a}:2", "{a}:3"]);
        assert!(parse(b"", Encoding::Text).unwrap().is_empty());

        let hex = br#"{"op": "put", "key": "6b", "value": "00ff"}"#;
        let steps = self::steps(hex, Encoding::Hex);
        assert_eq!(steps, [Step::Put(bytes("k"), Bytes::from_static(b"\x00\xff"), None)]);
    }

    #[test]
    fn invalid_line_is_rejected_with_its_line_number() {
        for (line, fragment) in [
            ("nonsense", "one JSON object per line"),
            ("{", "one JSON object per line"),
            (r#"[{"op": "delete", "key": "k"}"#, "never closed"),
            (r#"[{"op": "delete", "key": "k"},]"#, "expected an object at column 31"),
            (r#"[{"op": "delete", "key": "k"} {}]"#, "expected `,` or `]` at column 31"),
            (r#"[{"op": "delete", "key": "k"}, {"op": "put", "key": "k"}]"#, "operation 3"),
            ("{\"op\": \"delete\",\r\"key\": 5}", "at line 3, column 8"),
            (r#"{"op": "delete", "op": "put", "key": "k", "value": "v"}"#, "duplicate"),
            (r#"{"op": "put", "key": "k", "value": "v", "version": 1}"#, "version"),
            (r#"{"op": "put", "key": "k", "value": "v", "tll": "1s"}"#, "tll"),
            ("{“op”: “delete”, “key”: “k”}", "typographic"),
            (r#"{"op": "delete", "key": 5}"#, "at column"),
            (r#"{"op": "incr", "key": "k", "by": null}"#, "by: is required"),
            (r#"{"op": "incr", "key": "k", "by": 1.5}"#, "by: must be a 64-bit integer"),
            (r#"{"op": "incr", "key": "k", "by": 1, "min": "0"}"#, "min: must be"),
            (r#"{"op": "incr", "key": "k", "by": 9223372036854775808}"#, "by: must be"),
            (
                r#"{"op": "put", "key": "k", "value": "", "ttl": "1s", "keep_ttl": true}"#,
                "combined",
            ),
            (r#"{"op": "fly", "key": "k"}"#, "fly"),
            (r#"{"op": "put", "key": "k"}"#, "value"),
            (r#"{"op": "put", "key": "k", "value": "v", "ttl": "30"}"#, "ttl"),
            (r#"{"op": "delete", "key": "k", "value": "v"}"#, "value"),
            (r#"{"op": "delete", "key": ""}"#, "must not be empty"),
            (r#"{"op": "expect_version", "key": "k", "version": -1}"#, "version: must be"),
        ] {
            let file = format!("{{\"op\": \"delete\", \"key\": \"k\"}}\n{line}\n");
            let error = parse(file.as_bytes(), Encoding::Text).unwrap_err();
            let ErrorKind::BadRequest { field, message } = &error.kind else { panic!("{error:?}") };
            assert_eq!(field, "file", "{line}");
            assert!(message.starts_with("line 2: "), "{message}");
            assert!(message.contains(fragment), "{message}");
        }
        let error = parse(br#"{"op": "delete", "key": "0g"}"#, Encoding::Hex).unwrap_err();
        assert!(error.to_string().contains("line 1"), "{error}");
        let latin =
            parse(b"{}\n{\"op\": \"put\", \"key\": \"Zo\xeb\"}", Encoding::Text).unwrap_err();
        assert!(latin.to_string().contains("line 2: the byte 0xeb is not UTF-8"), "{latin}");
    }

    #[test]
    fn error_for_an_oversized_value_names_the_line_of_the_value() {
        let put = |value: &'static str| Step::Put(bytes("k"), bytes(value), None);
        let lines = [(1, put("a")), (3, put("long")), (4, Step::Delete(bytes("longer key")))];
        let message = |field| with_line(Error::bad_request(field, "has 5"), &lines).to_string();
        assert_eq!(message("values"), "file: line 3: the value has 5");
        assert_eq!(message("keys"), "keys: has 5");
    }

    #[test]
    fn output_lists_every_changed_key() {
        let written = BatchWritten {
            versions: vec![Revision(40), Revision(0)],
            receipt: write_receipt(),
            attempts: 1,
        };
        let keys = [bytes("{a}:1"), Bytes::from_static(b"{a}\xff")];
        let answer = |format| batch_answer(format, Encoding::Text, &keys, &written);
        assert_eq!(
            document(&answer(Format::Json)),
            json!({
                "keys": [{"key": "{a}:1", "version": 40}, {"key_base64": "e2F9/w==", "version": 0}],
                "receipt": receipt_json("write", "log"),
            })
        );
        assert_eq!(
            text(&answer(Format::Table)),
            "key       version\n\
             {a}:1          40\n\
             e2F9/w==   absent\n"
        );
    }
}
