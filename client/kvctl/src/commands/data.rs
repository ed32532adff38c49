//! `put`, `get` and `delete`.
//!
//! A missing key is a result, not an error. The exit code is 1, with `found: false` in JSON or a message on standard
//! error in other formats.

use std::time::Duration;

use annulus_client::Error;
use annulus_types::{MayHaveApplied, Receipt, Revision};
use bytes::Bytes;
use serde::Serialize;

use crate::args::{Delete, Get, Put};
use crate::commands::Context;
use crate::commands::session::CommandSession;
use crate::errors::exit;
use crate::output::{Answer, Format, or_dash, pairs};
use crate::values::{Encoding, invisible_chars, json_forms};

/// JSON form of a receipt, which says which replica served a request, and how.
#[derive(Debug, Serialize)]
pub struct ReceiptView {
    mode: &'static str,
    shard: u64,
    epoch: u64,
    node: u32,
    replica: u64,
    role: &'static str,
    served_by: &'static str,
    term: u64,
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    staleness_bound_us: Option<u64>,
    table_version: u64,
}

impl From<&Receipt> for ReceiptView {
    fn from(receipt: &Receipt) -> Self {
        Self {
            mode: receipt.mode.as_str(),
            shard: receipt.shard.0,
            epoch: receipt.epoch.0,
            node: receipt.node.0,
            replica: receipt.replica.0,
            role: receipt.role.as_str(),
            served_by: receipt.served_by.as_str(),
            term: receipt.term,
            revision: receipt.revision.0,
            staleness_bound_us: receipt.staleness_bound_us,
            table_version: receipt.table_version.0,
        }
    }
}

impl ReceiptView {
    /// Formats the receipt as a table, preceded by the key's version and remaining TTL if given.
    fn table(&self, version: Option<u64>, expires_in_ms: Option<u64>) -> String {
        let bound = self.staleness_bound_us.map(|bound| format!("{bound} us"));
        let mut lines = Vec::new();
        lines.extend(version.map(|version| ("version", version.to_string())));
        lines.extend(expires_in_ms.map(|left_ms| ("expires in", format!("{left_ms} ms"))));
        lines.extend([
            ("mode", self.mode.to_owned()),
            ("shard", format!("{} (epoch {})", self.shard, self.epoch)),
            ("node", format!("{} (replica {}, {})", self.node, self.replica, self.role)),
            ("served by", self.served_by.to_owned()),
            ("term", self.term.to_string()),
            ("revision", self.revision.to_string()),
            ("staleness bound", or_dash(bound)),
            ("table version", self.table_version.to_string()),
        ]);
        pairs(&lines)
    }
}

/// JSON output of a write. A key or value that is not UTF-8 appears in a separate `_base64` field.
#[derive(Debug, Serialize)]
struct WriteView {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    /// The key's new version, or 0 if the key was deleted.
    version: u64,
    receipt: ReceiptView,
}

/// JSON output of a read.
#[derive(Debug, Serialize)]
struct GetView {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    found: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    /// The TTL that remained at the time of the read; omitted if the key has no TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_in_ms: Option<u64>,
    receipt: ReceiptView,
}

pub async fn put(context: &Context, args: &Put) -> Result<Answer, Error> {
    let key = context.encoding.decode_key(&args.key)?;
    let value = context.value(&args.value)?;
    let fence = args.fence.decode(context.encoding)?;
    let stored = CommandSession::open(context, args.session.as_deref()).await?;
    // `Put` and `Cas` have the same options, but no common trait.
    macro_rules! send {
        ($call:expr) => {{
            let mut call = $call.deadline(context.mutation_budget());
            if let Some(ttl) = args.ttl {
                call = call.ttl(ttl);
            }
            if let Some(lease) = args.lease {
                call = call.lease(lease);
            }
            if let Some(fence) = fence {
                call = call.fence(fence);
            }
            call.await?
        }};
    }
    let written = if args.if_absent || args.if_version.is_some() {
        send!(stored.session.cas(key.clone(), args.if_version.map(Revision), value))
    } else {
        send!(stored.session.put(key.clone(), value))
    };
    stored.save(MayHaveApplied::Yes).await?;
    Ok(put_answer(context.format, &key, written.version, &written.receipt))
}

pub async fn delete(context: &Context, key: &str, args: &Delete) -> Result<Answer, Error> {
    let key = context.encoding.decode_key(key)?;
    let fence = args.fence.decode(context.encoding)?;
    let stored = CommandSession::open(context, args.session.as_deref()).await?;
    let mut call = stored.session.delete(key.clone()).deadline(context.mutation_budget());
    if let Some(version) = args.if_version {
        call = call.if_version(Revision(version));
    }
    if let Some(fence) = fence {
        call = call.fence(fence);
    }
    let written = call.await?;
    stored.save(MayHaveApplied::Yes).await?;
    Ok(delete_answer(context.format, &key, written.version, &written.receipt))
}

pub async fn get(context: &Context, args: &Get) -> Result<Answer, Error> {
    let [key] = args.keys.as_slice() else { return multi_get::get(context, args).await };
    let key = context.encoding.decode_key(key)?;
    let stored = CommandSession::open(context, args.session.as_deref()).await?;
    let call = stored.session.get(key.clone()).consistency(args.mode());
    let found = call.deadline(context.budget()).await?;
    stored.save(MayHaveApplied::No).await?;
    let read = Read {
        key: &key,
        value: found.value.as_ref(),
        version: found.version,
        expires_in: found.expires_in,
        receipt: &found.receipt,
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

impl Read<'_> {
    fn code(&self) -> u8 {
        if self.value.is_some() { exit::DONE } else { exit::NO }
    }

    fn expires_in_ms(&self) -> Option<u64> {
        self.expires_in.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX))
    }
}

fn write_view(key: &Bytes, version: Revision, receipt: &Receipt) -> WriteView {
    let (key, key_base64) = json_forms(key);
    WriteView { key, key_base64, version: version.0, receipt: receipt.into() }
}

fn put_answer(format: Format, key: &Bytes, version: Revision, receipt: &Receipt) -> Answer {
    let view = write_view(key, version, receipt);
    let label = if format == Format::Value { "" } else { "version " };
    Answer::one(format, &view, |view| format!("{label}{}\n", view.version))
}

fn delete_answer(format: Format, key: &Bytes, version: Revision, receipt: &Receipt) -> Answer {
    let view = write_view(key, version, receipt);
    Answer::one(format, &view, |view| {
        let ReceiptView { revision, shard, .. } = view.receipt;
        format!("deleted (revision {revision} of shard {shard})\n")
    })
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
        let (key, key_base64) = json_forms(read.key);
        let (value, value_base64) = read.value.map_or((None, None), |value| json_forms(value));
        Self {
            key,
            key_base64,
            found: read.value.is_some(),
            value,
            value_base64,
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

mod multi_get;

#[cfg(test)]
pub mod tests;
