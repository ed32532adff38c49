//! `put`: sets the value of a key, optionally on a condition.

use std::time::Duration;

use annulus_client::Error;
use annulus_text::units::parse_duration;
use annulus_types::{LeaseId, MayHaveApplied, Receipt, Revision};
use bytes::Bytes;
use clap::Args;

use crate::context::Context;
use crate::options::WriteOptions;
use crate::output::{Answer, Format};
use crate::receipt::write_view;
use crate::session::CommandSession;

pub const HELP: &str = "\
Examples:
  kvctl put user:1 Ada
  kvctl put user:1 Ada --if-absent
  kvctl put user:1 Grace --if-version 12
  kvctl put code:1 4711 --ttl 30s
  kvctl put code:1 4712 --keep-ttl
  kvctl put services/web/1 10.0.0.7 --lease 5c1e09af-8d20b7e4-12
  kvctl put sign -- -
  kvctl put report - < report.pdf
  kvctl put --hex 00ff c0ffee";

#[derive(Debug, Args)]
pub struct Put {
    /// Key to set
    #[arg(value_name = "K", allow_negative_numbers = true)]
    pub key: String,
    /// Value to store; - reads it verbatim from standard input (after --, it is a literal dash)
    #[arg(value_name = "V", allow_negative_numbers = true)]
    pub value: String,
    /// Whether the value follows `--`, in which case `-` does not mean standard input.
    #[arg(skip)]
    pub is_literal: bool,
    /// Write only if the key does not exist
    #[arg(long, conflicts_with = "if_version")]
    pub if_absent: bool,
    /// Write only if the key is at this version
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub if_version: Option<u64>,
    /// Expire the key after this time, such as 500ms, 30s, 5m, 1h or 7d. Without --ttl or --keep-ttl the key never
    /// expires, even if it had a TTL before
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Delete the key when this lease ends; see `kvctl lease`
    #[arg(long, value_name = "ID", conflicts_with = "ttl")]
    pub lease: Option<LeaseId>,
    /// Keep the key's expiry time or lease
    #[arg(long, conflicts_with_all = ["ttl", "lease"])]
    pub keep_ttl: bool,
    #[command(flatten)]
    pub write: WriteOptions,
}

impl Put {
    /// Whether the value comes from standard input.
    #[must_use]
    pub fn reads_input(&self) -> bool {
        self.value == "-" && !self.is_literal
    }
}

pub async fn put(context: &Context, args: &Put) -> Result<Answer, Error> {
    let key = context.encoding.decode_key(&args.key)?;
    let value = context.value(&args.value)?;
    let fence = args.write.fence.decode(context.encoding)?;
    let stored = CommandSession::open(context, args.write.session.as_deref()).await?;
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
            let written = call.await?;
            (written.version, written.receipt)
        }};
    }
    let (version, receipt) = if args.keep_ttl {
        // Only a transaction combines this with a condition.
        let mut call = stored.txn(fence).put_keep_ttl(key.clone(), value);
        if let Some(version) = args.if_version {
            call = call.expect_version(key.clone(), Revision(version));
        } else if args.if_absent {
            call = call.expect_absent(key.clone());
        }
        let receipt = call.deadline(context.mutation_budget()).await?.receipt;
        (receipt.revision, receipt)
    } else if args.if_absent || args.if_version.is_some() {
        send!(stored.session.cas(key.clone(), args.if_version.map(Revision), value))
    } else {
        send!(stored.session.put(key.clone(), value))
    };
    stored.save(MayHaveApplied::Yes).await?;
    Ok(put_answer(context.format, &key, version, &receipt))
}

pub(super) fn put_answer(
    format: Format,
    key: &Bytes,
    version: Revision,
    receipt: &Receipt,
) -> Answer {
    let view = write_view(key, version, receipt);
    let label = if format == Format::Value { "" } else { "version " };
    Answer::one(format, &view, |_| format!("{label}{}\n", version.0))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{document, receipt_json, text, write_receipt};

    #[test]
    fn output_of_put_is_stable() {
        let receipt = write_receipt();
        let key = Bytes::from_static(b"k");
        let put = put_answer(Format::Json, &key, Revision(40), &receipt);
        let expected = json!({"key": "k", "version": 40, "receipt": receipt_json("write", "log")});
        assert_eq!((document(&put), put.code), (expected, 0));
        let put = put_answer(Format::Table, &key, Revision(40), &receipt);
        assert_eq!(text(&put), "version 40\n");
    }
}
