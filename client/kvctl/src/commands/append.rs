//! `append`: stores a value under the next number of a sequence.

use std::path::PathBuf;
use std::time::Duration;

use annulus_client::{Error, MayHaveApplied};
use clap::Args;
use serde::Serialize;

use crate::args::{FenceOption, parse_duration};
use crate::commands::Context;
use crate::commands::data::ReceiptView;
use crate::commands::session::CommandSession;
use crate::output::{Answer, Format};
use crate::values::json_forms;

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
    pub fence: FenceOption,
    /// Keep a session in this file, so that later reads in the session see this write. Use the file for one command at
    /// a time
    #[arg(long, value_name = "FILE")]
    pub session: Option<PathBuf>,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    number: u64,
    version: u64,
    receipt: ReceiptView,
}

pub async fn append(context: &Context, args: &Append) -> Result<Answer, Error> {
    let prefix = context.encoding.decode("prefix", &args.prefix)?;
    let value = context.value(&args.value)?;
    let fence = args.fence.decode(context.encoding)?;
    let stored = CommandSession::open(context, args.session.as_deref()).await?;
    let mut call = stored.session.append(prefix, value).deadline(context.mutation_budget());
    if let Some(ttl) = args.ttl {
        call = call.ttl(ttl);
    }
    if let Some(fence) = fence {
        call = call.fence(fence);
    }
    let appended = call.await?;
    stored.save(MayHaveApplied::Yes).await?;
    let (key, key_base64) = json_forms(&appended.key);
    let view = AppendView {
        key,
        key_base64,
        number: appended.number,
        version: appended.version.0,
        receipt: (&appended.receipt).into(),
    };
    Ok(Answer::one(context.format, &view, |view| match context.format {
        Format::Value => format!("{}\n", view.number),
        _ => context.encoding.show(&appended.key).0 + "\n",
    }))
}
