//! `get`: reads one or more keys.
//!
//! A missing key is a result, not an error. The exit code is 1, with `found: false` in JSON or a message on standard
//! error in other formats.

use std::path::PathBuf;
use std::time::Duration;

use annulus_client::{Error, Found};
use annulus_text::encoding::{Encoding, invisible_chars};
use annulus_text::json::BytesField;
use annulus_text::receipt::ReceiptView;
use annulus_types::{Consistency, MayHaveApplied, Receipt, Revision};
use bytes::Bytes;
use clap::Args;
use serde::Serialize;

use crate::context::Context;
use crate::exit;
use crate::options::parse_consistency;
use crate::output::{Answer, Format};
use crate::session::CommandSession;

pub const HELP: &str = "\
Examples:
  kvctl get user:1
  kvctl get user:1 user:2 user:3
  kvctl get --atomic account:ada account:bob
  NAME=$(kvctl get user:1 -o value)
  kvctl get user:1 --receipt
  kvctl get user:1 --consistency any -o json
  kvctl get user:1 --consistency bounded:500ms
  kvctl get user:1 --session my.session
  kvctl get report --raw > report.pdf";

#[derive(Debug, Args)]
pub struct Get {
    /// Keys to read
    #[arg(value_name = "K", required = true, allow_negative_numbers = true)]
    pub keys: Vec<String>,
    /// Read all keys at one instant, so that no transaction is seen in part; always linearizable. At most 1,000 keys
    /// with 3 MiB of values
    #[arg(long)]
    pub atomic: bool,
    /// Read consistency. linearizable or cp: the latest acknowledged value; session: at least as new as anything
    /// --session has seen; bounded:TIME: at most TIME out of date; any or ap: from any replica that has caught up at
    /// least once [default: linearizable, or session with --session]
    #[arg(long, value_name = "MODE", value_parser = parse_consistency)]
    pub consistency: Option<Consistency>,
    /// Keep a session in this file, so that reads never return older data than the session has seen. Makes session the
    /// default consistency. Use the file for one command at a time
    #[arg(long, value_name = "FILE")]
    pub session: Option<PathBuf>,
    /// Also show which replica served the read, and how (always included in JSON)
    #[arg(long)]
    pub receipt: bool,
    /// Print only the value's bytes, whatever the output format; --receipt then prints to standard error
    #[arg(long)]
    pub raw: bool,
}

impl Get {
    fn check(&self) -> Result<(), Error> {
        if self.atomic && !matches!(self.consistency, None | Some(Consistency::Linearizable)) {
            return Err(Error::bad_request("consistency", "must be linearizable with --atomic"));
        }
        if self.keys.len() > 1 && (self.raw || self.receipt) {
            let option = if self.raw { "raw" } else { "receipt" };
            let why = format!(
                "--{option} works with a single key only; use -o json for the details of each key"
            );
            return Err(Error::bad_request(option, why));
        }
        Ok(())
    }

    /// The requested consistency, or the default.
    #[must_use]
    pub fn mode(&self) -> Consistency {
        match (&self.consistency, &self.session) {
            (Some(consistency), _) => consistency.clone(),
            (None, Some(_)) => Consistency::Session,
            (None, None) => Consistency::Linearizable,
        }
    }
}

/// JSON output of a read.
#[derive(Debug, Serialize)]
struct GetView {
    #[serde(flatten)]
    key: BytesField,
    found: bool,
    #[serde(flatten)]
    value: Option<BytesField>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    /// The TTL that remained at the time of the read; omitted if the key has no TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_in_ms: Option<u64>,
    receipt: ReceiptView,
}

pub async fn get(context: &Context, args: &Get) -> Result<Answer, Error> {
    args.check()?;
    let keys = args.keys.iter().map(|key| context.encoding.decode_key(key));
    let keys: Vec<Bytes> = keys.collect::<Result<_, _>>()?;
    let stored = CommandSession::open(context, args.session.as_deref()).await?;
    let (session, budget) = (&stored.session, context.budget());
    let found = match keys.as_slice() {
        _ if args.atomic => session.txn_get(keys.clone()).deadline(budget).await?,
        [key] => vec![session.get(key.clone()).consistency(args.mode()).deadline(budget).await?],
        _ => session.multi_get(keys.clone()).consistency(args.mode()).deadline(budget).await?,
    };
    stored.save(MayHaveApplied::No).await?;
    let reads: Vec<Read<'_>> =
        keys.iter().zip(&found).map(|(key, found)| Read::new(key, found)).collect();
    let [read] = reads[..] else {
        return Ok(multi_answer(context.format, context.encoding, &reads));
    };
    Ok(if args.raw {
        raw_answer(&read, args.receipt)
    } else {
        get_answer(context.format, context.encoding, &read, args.receipt)
    })
}

/// The result of reading one key.
#[derive(Clone, Copy, Debug)]
struct Read<'a> {
    key: &'a Bytes,
    value: Option<&'a Bytes>,
    version: Revision,
    expires_in: Option<Duration>,
    receipt: &'a Receipt,
}

impl<'a> Read<'a> {
    fn new(key: &'a Bytes, found: &'a Found) -> Self {
        Self {
            key,
            value: found.value.as_ref(),
            version: found.version,
            expires_in: found.expires_in,
            receipt: &found.receipt,
        }
    }

    fn code(&self) -> u8 {
        if self.value.is_some() { exit::DONE } else { exit::NO }
    }

    fn expires_in_ms(&self) -> Option<u64> {
        self.expires_in.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Output for `--raw`: standard output gets only the value's bytes.
fn raw_answer(read: &Read<'_>, receipt: bool) -> Answer {
    let out = read.value.map(|value| value.to_vec()).unwrap_or_default();
    let version = read.value.map(|_| read.version.0);
    let table = || ReceiptView::from(read.receipt).table(version, read.expires_in_ms());
    let about = receipt.then(table);
    Answer { out, err: about.unwrap_or_default(), code: read.code() }
}

impl From<&Read<'_>> for GetView {
    fn from(read: &Read<'_>) -> Self {
        let key = BytesField::new("key", read.key);
        let value = read.value.map(|value| BytesField::new("value", value));
        Self {
            key,
            found: read.value.is_some(),
            value,
            version: read.value.map(|_| read.version.0),
            expires_in_ms: read.expires_in_ms(),
            receipt: read.receipt.into(),
        }
    }
}

/// The message for a missing key, with a hint if the key starts or ends with invisible characters.
fn absent(named: &str, key: &[u8]) -> String {
    match invisible_chars(key) {
        Some(what) => format!("{named} is absent; note that the key you gave {what}\n"),
        None => format!("{named} is absent\n"),
    }
}

/// Output for `-o value`: the value's bytes and a newline, which shell command substitution strips.
fn value_answer(read: &Read<'_>) -> Answer {
    let (mut out, mut err) = (Vec::new(), String::new());
    match read.value {
        Some(value) => {
            out.extend_from_slice(value);
            out.push(b'\n');
        }
        None => err = absent("the key", read.key),
    }
    Answer { out, err, code: read.code() }
}

fn get_answer(format: Format, encoding: Encoding, read: &Read<'_>, receipt: bool) -> Answer {
    if format == Format::Value {
        return value_answer(read);
    }
    let view = GetView::from(read);
    let mut err = String::new();
    let answer = Answer::one(format, &view, |view| {
        let mut out = match read.value.map(|value| encoding.show_line(value)) {
            Some((text, false)) => text + "\n",
            Some((text, true)) => {
                err.push_str(
                    "the value is not plain text and is shown as base64; use --raw for its bytes\n",
                );
                text + "\n"
            }
            None => {
                err = absent("the key", read.key);
                String::new()
            }
        };
        if receipt {
            out.push_str(&view.receipt.table(view.version, view.expires_in_ms));
        }
        out
    });
    Answer { err, code: read.code(), ..answer }
}

fn multi_answer(format: Format, encoding: Encoding, reads: &[Read<'_>]) -> Answer {
    let code = reads.iter().map(Read::code).max().unwrap_or(exit::DONE);
    let name = |read: &Read<'_>| format!("the key {}", encoding.show(read.key).0);
    let missing = || {
        let missing = reads.iter().filter(|read| read.value.is_none());
        missing.map(|read| absent(&name(read), read.key)).collect()
    };
    match format {
        Format::Json | Format::Jsonl => {
            let views: Vec<GetView> = reads.iter().map(GetView::from).collect();
            Answer { code, ..Answer::list(format, &views, |_| String::new()) }
        }
        Format::Table => {
            // A `Table` would indent multi-line values and pad every row to the largest value.
            let mut rows = vec![("key".to_owned(), "value".to_owned())];
            rows.extend(reads.iter().filter_map(|read| {
                Some((encoding.show(read.key).0, encoding.show_line(read.value?).0))
            }));
            let width = rows.iter().map(|(key, _)| key.chars().count()).max().unwrap_or(0);
            let lines = rows.iter().map(|(key, value)| format!("{key:<width$}  {value}"));
            let out: String = lines.map(|line| format!("{}\n", line.trim_end())).collect();
            Answer { out: out.into_bytes(), err: missing(), code }
        }
        Format::Value => {
            // A missing key prints an empty line, so that lines still match the arguments.
            let line = |read: &Read<'_>| {
                let mut line = read.value.map(|value| value.to_vec()).unwrap_or_default();
                line.push(b'\n');
                line
            };
            Answer { out: reads.iter().flat_map(line).collect(), err: missing(), code }
        }
    }
}

#[cfg(test)]
mod tests;
