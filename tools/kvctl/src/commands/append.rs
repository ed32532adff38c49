//! `append`: stores a value under the next number of a sequence.

use std::time::Duration;

use annulus_client::{Error, MayHaveApplied};
use annulus_text::json::BytesField;
use annulus_text::receipt::ReceiptView;
use annulus_text::units::parse_duration;
use clap::Args;
use serde::Serialize;

use crate::context::Context;
use crate::options::WriteOptions;
use crate::output::{Answer, Format};
use crate::session::CommandSession;

pub const HELP: &str = "\
The new key is PREFIX followed by its number in 20 digits, so scans list the keys in the order of their numbers.
Numbers start at 1 and have no gaps. The last one is stored in the key PREFIX without its final slash.
If that key is missing or the next number is taken, as after an import, numbering continues after the highest entry.
Unlike APPEND in Redis, this command never changes an existing value.

Examples:
  kvctl append '{jobs}/' 'resize photo 7'
  kvctl append '{events}/' - --ttl 7d < event.json
  kvctl scan --prefix '{jobs}/' --limit 1";

#[derive(Debug, Args)]
pub struct Append {
    /// Prefix of the new key; it contains a {tag} and ends in /
    #[arg(value_name = "PREFIX")]
    pub prefix: String,
    /// Value to store; - reads it verbatim from standard input (after --, it is a literal dash)
    #[arg(value_name = "V", allow_negative_numbers = true)]
    pub value: String,
    /// Whether the value follows `--`, in which case `-` does not mean standard input.
    #[arg(skip)]
    pub is_literal: bool,
    /// Expire the new key after this time, such as 30s or 7d
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    #[command(flatten)]
    pub write: WriteOptions,
}

impl Append {
    /// Whether the value comes from standard input.
    #[must_use]
    pub fn reads_input(&self) -> bool {
        self.value == "-" && !self.is_literal
    }
}

/// JSON output of `append`.
#[derive(Debug, Serialize)]
struct AppendView {
    #[serde(flatten)]
    key: BytesField,
    number: u64,
    version: u64,
    receipt: ReceiptView,
}

pub async fn append(context: &Context, args: &Append) -> Result<Answer, Error> {
    let prefix = context.encoding.decode("prefix", &args.prefix)?;
    let value = context.value(&args.value)?;
    let fence = args.write.fence.decode(context.encoding)?;
    let stored = CommandSession::open(context, args.write.session.as_deref()).await?;
    let mut call = stored.session.append(prefix, value).deadline(context.mutation_budget());
    if let Some(ttl) = args.ttl {
        call = call.ttl(ttl);
    }
    if let Some(fence) = fence {
        call = call.fence(fence);
    }
    let appended = call.await?;
    stored.save(MayHaveApplied::Yes).await?;
    let key = BytesField::new("key", &appended.key);
    let view = AppendView {
        key,
        number: appended.number,
        version: appended.version.0,
        receipt: (&appended.receipt).into(),
    };
    Ok(Answer::one(context.format, &view, |view| match context.format {
        Format::Value => format!("{}\n", view.number),
        _ => context.encoding.show(&appended.key).0 + "\n",
    }))
}
