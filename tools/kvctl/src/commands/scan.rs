//! `scan` and `count`.
//!
//! A scan prints each page as it arrives, so its memory does not grow with the range. If it fails midway, the output is
//! incomplete: a JSON array is left unclosed, and the exit code is not 0.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use annulus_client::{Consistency, Error, KeyRange, MayHaveApplied, Receipt, ScanEntry};
use annulus_text::encoding::Encoding;
use annulus_text::json::{BytesField, json_line};
use annulus_text::receipt::ReceiptView;
use annulus_text::table::{Table, numbers, or_dash, words};
use annulus_text::units::count_in;
use annulus_transfer::files::io_error;
use annulus_types::limits::MAX_SNAPSHOT_TTL_MS;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use clap::Args;
use futures_util::TryStreamExt as _;
use rustix::process::Signal;
use serde::Serialize;
use serde_json::json;

use crate::context::Context;
use crate::options::parse_consistency;
use crate::output::{self, Answer, Format};
use crate::session::CommandSession;
use crate::signals::{Signals, code_of_signal};

pub const SCAN_HELP: &str = "\
A key that exists throughout the scan is listed exactly once. Only --snapshot lists all keys as they
were at one instant. A prefix with a {tag} reads one shard instead of all. --timeout applies to each
request. To copy keys through a pipe, use `kvctl export -`.

Examples:
  kvctl scan --prefix user:
  kvctl ls config/ --delimiter / --keys-only
  kvctl scan --from log/2026-03 --to log/2026-04 -o jsonl
  kvctl scan --prefix '{ada}:post/' --reverse --limit 10
  kvctl scan --limit 100 --page-token TOKEN";

pub const COUNT_HELP: &str = "\
Examples:
  kvctl count
  kvctl count --prefix user: -o value";

/// Longer keys do not widen the key column of a table.
const MAX_KEY_COLUMN: usize = 48;

#[derive(Debug, Args)]
pub struct Selection {
    /// Same as --prefix
    #[arg(value_name = "PREFIX", conflicts_with = "prefix")]
    positional_prefix: Option<String>,
    /// Only keys that start with this text; it is not a pattern
    #[arg(long, value_name = "P")]
    prefix: Option<String>,
    /// Only this key and those after it, in byte order
    #[arg(long, value_name = "K")]
    from: Option<String>,
    /// Only keys before this one, in byte order
    #[arg(long, value_name = "K")]
    to: Option<String>,
    /// Read consistency of each shard: linearizable (cp), session, bounded:TIME or any (ap), as for get [default:
    /// linearizable, or session with --session]
    #[arg(long, value_name = "MODE", value_parser = parse_consistency)]
    consistency: Option<Consistency>,
    /// Keep a session in this file, as for get
    #[arg(long, value_name = "FILE")]
    session: Option<PathBuf>,
    /// Also show which replica served each shard
    #[arg(long)]
    receipt: bool,
}

#[derive(Debug, Args)]
pub struct Scan {
    #[command(flatten)]
    keys: Selection,
    /// List keys in descending order
    #[arg(long)]
    reverse: bool,
    /// List keys in no particular order, which is faster
    #[arg(long, conflicts_with_all = ["reverse", "delimiter"])]
    unordered: bool,
    /// Stop after this many keys. If more remain, a page token is printed to standard error, except with --snapshot
    #[arg(long, value_name = "N", value_parser = count_in(1..=u64::MAX))]
    limit: Option<u64>,
    /// Omit the values
    #[arg(long)]
    keys_only: bool,
    /// List the keys that contain this text after the prefix as one entry per common prefix, like directories
    #[arg(long, value_name = "D")]
    delimiter: Option<String>,
    /// Continue an earlier scan with the same range, order and delimiter
    #[arg(long, value_name = "TOKEN")]
    page_token: Option<String>,
    /// List the keys as they were at one instant. The scan must end within five minutes, and cannot be continued
    #[arg(long, conflicts_with_all = ["page_token", "consistency", "session"])]
    snapshot: bool,
}

/// JSON output of one entry.
#[derive(Debug, Serialize)]
struct EntryView {
    #[serde(flatten)]
    key: BytesField,
    #[serde(flatten)]
    value: Option<BytesField>,
    /// 0 for a common prefix.
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_in_ms: Option<u128>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_prefix: bool,
    /// Whether the key is attached to a lease. `import` skips such keys.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    lease: bool,
}

/// Builds a range from `--prefix`, `--from` and `--to`.
pub fn key_range(encoding: Encoding, options: [Option<&str>; 3]) -> Result<KeyRange, Error> {
    let decode =
        |field, text: Option<&str>| text.map(|text| encoding.decode(field, text)).transpose();
    let [prefix, from, to] = options;
    let (from, to) = (decode("from", from)?.unwrap_or_default(), decode("to", to)?);
    let range = KeyRange::prefix(decode("prefix", prefix)?.unwrap_or_default()).from(from.clone());
    let range = match to {
        Some(to) if to < from || to.is_empty() => {
            let why = "must not be empty or sort before --from, also with --reverse";
            return Err(Error::bad_request("to", why));
        }
        Some(to) => range.to(to),
        None => range,
    };
    Ok(range.check().map(|()| range)?)
}

impl Selection {
    fn prefix(&self) -> Option<&str> {
        self.prefix.as_deref().or(self.positional_prefix.as_deref())
    }

    fn range(&self, encoding: Encoding) -> Result<KeyRange, Error> {
        key_range(encoding, [self.prefix(), self.from.as_deref(), self.to.as_deref()])
    }

    fn mode(&self) -> Consistency {
        let default =
            self.session.as_ref().map_or(Consistency::Linearizable, |_| Consistency::Session);
        self.consistency.clone().unwrap_or(default)
    }
}

pub async fn count(context: &Context, args: &Selection) -> Result<Answer, Error> {
    let range = args.range(context.encoding)?;
    let stored = CommandSession::open(context, args.session.as_deref()).await?;
    let counted =
        stored.session.count(range).consistency(args.mode()).deadline(context.limit).await?;
    stored.save(MayHaveApplied::No).await?;
    let mut view = json!({ "count": counted.count });
    let mut err = String::new();
    match context.format {
        _ if !args.receipt => {}
        Format::Json | Format::Jsonl => view["receipts"] = receipt_views(&counted.receipts),
        Format::Table | Format::Value => err = receipt_table(&counted.receipts),
    }
    Ok(Answer { err, ..Answer::one(context.format, &view, |_| format!("{}\n", counted.count)) })
}

pub async fn scan(context: &Context, args: &Scan) -> Result<Answer, Error> {
    let range = args.keys.range(context.encoding)?;
    let delimiter =
        context.encoding.decode("delimiter", args.delimiter.as_deref().unwrap_or_default())?;
    let page_token = BASE64_URL_SAFE_NO_PAD.decode(args.page_token.as_deref().unwrap_or_default());
    let page_token = page_token.map_err(|_| {
        Error::bad_request("page_token", "expected the token that `kvctl scan --limit N` printed")
    })?;
    let stored = CommandSession::open(context, args.keys.session.as_deref()).await?;
    if !args.snapshot {
        let scan = stored.session.scan(range).consistency(args.keys.mode()).page_token(page_token);
        return print(context, args, scan.delimiter(delimiter), &stored).await;
    }
    let ttl = Duration::from_millis(MAX_SNAPSHOT_TTL_MS);
    // An interrupted scan must not leave its snapshot open for that long.
    let mut signals = Signals::listen_to(&[Signal::INT, Signal::TERM, Signal::HUP])?;
    let mut interrupted = async || {
        Ok(Answer { code: code_of_signal(signals.next().await.as_raw()), ..Answer::default() })
    };
    let snapshot = tokio::select! {
        answer = interrupted() => return answer,
        opened = stored.client.snapshot().ttl(ttl).deadline(context.limit) => opened?,
    };
    let printed = tokio::select! {
        answer = interrupted() => answer,
        printed = print(context, args, snapshot.scan(range).delimiter(delimiter), &stored) => printed,
    };
    // Signals often come in pairs, and the second must leave time to send the request.
    let interrupted_again = async {
        let answer = interrupted().await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        answer
    };
    tokio::select! {
        answer = interrupted_again => answer,
        // The listing does not depend on this, and a snapshot that stays open expires.
        _ = snapshot.close() => printed,
    }
}

async fn print(
    context: &Context,
    args: &Scan,
    scan: annulus_client::Scan,
    stored: &CommandSession<'_>,
) -> Result<Answer, Error> {
    let Context { format, encoding, .. } = *context;
    let scan = scan.deadline(context.limit).limit(args.limit.unwrap_or(u64::MAX));
    let scan = if args.reverse { scan.reverse() } else { scan };
    let scan = if args.unordered { scan.unordered() } else { scan };
    let mut pages = if args.keys_only { scan.keys_only() } else { scan }.pages();

    let mut printer =
        Printer { format, encoding, keys_only: args.keys_only, printed: 0, has_base64: false };
    let (mut receipts, mut token) = (BTreeMap::new(), None);
    while let Some(page) = pages.try_next().await? {
        // The session must cover everything that is printed, even if the scan stops early.
        stored.save(MayHaveApplied::No).await?;
        match output::print(io::stdout(), printer.page(&page.entries)).await {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(Answer::default()),
            Err(error) => return Err(io_error("write to", "standard output", &error)),
        }
        receipts.extend(page.receipts.into_iter().map(|receipt| (receipt.shard, receipt)));
        let next = page.next_page_token.filter(|_| !args.snapshot);
        token = next.map(|token| BASE64_URL_SAFE_NO_PAD.encode(token));
    }
    let receipts: Vec<Receipt> = receipts.into_values().filter(|_| args.keys.receipt).collect();
    Ok(printer.finish(token, &receipts, args.keys.prefix().unwrap_or_default()))
}

/// Formats the pages of one scan.
struct Printer {
    format: Format,
    encoding: Encoding,
    keys_only: bool,
    printed: u64,
    /// Whether a table shows some key or value as base64, because it is not printable text.
    has_base64: bool,
}

impl Printer {
    fn page(&mut self, entries: &[ScanEntry]) -> Vec<u8> {
        let mut out = Vec::new();
        let width = entries.iter().map(|entry| entry.key.len()).max().unwrap_or(0);
        let width = width.clamp("key".len(), MAX_KEY_COLUMN);
        for entry in entries {
            let has_value = !self.keys_only && !entry.is_prefix;
            match self.format {
                Format::Json => {
                    out.push(if self.printed == 0 { b'[' } else { b',' });
                    out.extend(json_line(&entry_view(entry, has_value)).trim_end().as_bytes());
                }
                Format::Jsonl => out.extend(json_line(&entry_view(entry, has_value)).as_bytes()),
                Format::Value => {
                    out.extend(if has_value { &entry.value } else { &entry.key });
                    out.push(b'\n');
                }
                Format::Table => {
                    if self.printed == 0 && !self.keys_only {
                        out.extend(format!("{:<width$}  value\n", "key").as_bytes());
                    }
                    let key = self.cell(&entry.key);
                    let line = match self.cell(&entry.value) {
                        value if value.is_empty() => format!("{key}\n"),
                        value => format!("{key:<width$}  {value}\n"),
                    };
                    out.extend(line.as_bytes());
                }
            }
            self.printed += 1;
        }
        out
    }

    fn cell(&mut self, bytes: &[u8]) -> String {
        let (text, is_base64) = self.encoding.cell(bytes);
        self.has_base64 |= is_base64;
        text
    }

    /// Ends the output. Everything that is not an entry goes to standard error.
    fn finish(&self, token: Option<String>, receipts: &[Receipt], prefix: &str) -> Answer {
        let mut err = String::new();
        if matches!(self.format, Format::Json | Format::Jsonl) {
            let mut notes = serde_json::Map::new();
            notes.extend(token.map(|token| ("next_page_token".into(), token.into())));
            notes.extend(receipts.first().map(|_| ("receipts".into(), receipt_views(receipts))));
            err.extend((!notes.is_empty()).then(|| json_line(&notes)));
        } else {
            err.extend(receipts.first().map(|_| receipt_table(receipts)));
            if self.printed == 0 && self.format == Format::Table {
                let hint = if prefix.contains('*') {
                    "; a prefix is not a pattern, so omit the *"
                } else {
                    ""
                };
                let _ = match prefix {
                    "" => writeln!(err, "no keys found"),
                    _ => writeln!(err, "no keys found with prefix {prefix:?}{hint}"),
                };
            }
            if self.has_base64 {
                err.push_str("note: binary keys and values are shown as base64:…\n");
            }
            err.extend(token.map(|token| format!("to continue, add --page-token {token}\n")));
        }
        let out = match self.format {
            Format::Json if self.printed == 0 => "[]\n",
            Format::Json => "]\n",
            _ => "",
        };
        Answer { err, ..Answer::text(out.to_owned()) }
    }
}

fn entry_view(entry: &ScanEntry, has_value: bool) -> EntryView {
    let key = BytesField::new("key", &entry.key);
    let value = has_value.then(|| BytesField::new("value", &entry.value));
    let (version, is_prefix, lease) = (entry.version.0, entry.is_prefix, entry.has_lease);
    let expires_in_ms = entry.expires_in.map(|left| left.as_millis());
    EntryView { key, value, version, expires_in_ms, is_prefix, lease }
}

fn receipt_views(receipts: &[Receipt]) -> serde_json::Value {
    json!(receipts.iter().map(ReceiptView::from).collect::<Vec<_>>())
}

fn receipt_table(receipts: &[Receipt]) -> String {
    let table = Table::of(
        receipts,
        [
            (numbers("shard"), |receipt| receipt.shard.to_string()),
            (numbers("node"), |receipt| receipt.node.to_string()),
            (words("role"), |receipt| receipt.role.as_str().to_owned()),
            (words("served by"), |receipt| receipt.served_by.as_str().to_owned()),
            (numbers("revision"), |receipt| receipt.revision.to_string()),
            (numbers("staleness bound"), |receipt| {
                or_dash(receipt.staleness_bound_us.map(|bound| format!("{bound} us")))
            }),
        ],
    );
    table.to_string()
}
