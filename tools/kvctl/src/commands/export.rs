//! `export`: saves keys to a JSON lines file, a CSV file, a directory or a stream.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::sync::Arc;

use annulus_client::{Error, ErrorKind};
use annulus_transfer::export::{self as library, Options};
use clap::{Args, ValueEnum};

use crate::context::Context;
use crate::errors;
use crate::output::Answer;
use crate::progress::{NoticesOnly, observer};
use crate::transfer::{connect, failed, summary_line, with_notes};

pub const HELP: &str = "\
PATH ends in .jsonl or .csv, is - for standard output, or else is a new or empty directory that gets one file per
key. Every format keeps binary data and the remaining TTLs, and `kvctl import` reads it back byte for byte. Keys are
not sorted. Keys with a lease, such as locks, are left out. Only you can read the files.

A file holds whole keys. In a directory, paths are relative to --prefix, so import it with the same --prefix.

By default, an export may miss writes that happen meanwhile, and may hold a part of a transaction. Run an
interrupted export again to resume it; with --force, it starts afresh. --timeout applies to each request.

With --snapshot, all keys are from one instant. Like a backup, this pauses writes briefly, and needs disk space on
the nodes and read access to all keys, even with --prefix. It cannot resume.

Examples:
  kvctl export all.jsonl
  kvctl export users.csv --prefix user:
  kvctl export accounts.jsonl --prefix account: --snapshot
  kvctl export ./site --prefix www/
  kvctl export - | gzip > all.jsonl.gz
  kvctl export - --prefix user: | kvctl import - --endpoints other:7400";

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub struct Export {
    /// File (.jsonl or .csv) or directory to create, or - for standard output
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Export only the keys with this prefix
    #[arg(long, value_name = "P")]
    prefix: Option<String>,
    /// Remove the prefix from the keys in a file, as in a directory
    #[arg(long, requires = "prefix")]
    strip_prefix: bool,
    /// Format of the file or stream [default: from the extension, or jsonl for a stream]
    #[arg(long, value_enum, value_name = "NAME", ignore_case = true)]
    format: Option<FileFormat>,
    /// Omit the first row of CSV, which names the columns
    #[arg(long)]
    no_header: bool,
    /// Start afresh instead of resuming, and replace the file if it exists; a directory is never replaced
    #[arg(long)]
    force: bool,
    /// Export the keys as of one instant, with each transaction completely or not at all
    #[arg(long)]
    snapshot: bool,
    /// Check PATH and count the keys, but write nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FileFormat {
    #[value(alias = "ndjson")]
    Jsonl,
    Csv,
}

impl Export {
    fn options(&self, context: &Context) -> Result<Options, Error> {
        let mut options = Options::default();
        options.path = self.path.clone();
        options.prefix =
            context.encoding.decode("prefix", self.prefix.as_deref().unwrap_or_default())?;
        options.format = self.format.map(|format| match format {
            FileFormat::Jsonl => library::FileFormat::Jsonl,
            FileFormat::Csv => library::FileFormat::Csv,
        });
        options.strip_prefix = self.strip_prefix;
        options.no_header = self.no_header;
        options.force = self.force;
        options.snapshot = self.snapshot;
        options.dry_run = self.dry_run;
        Ok(options)
    }
}

pub async fn export(context: &Context, args: &Export) -> Result<Answer, Error> {
    let export = library::Export::new(args.options(context)?)?;
    let connection = connect(context).await.inspect_err(|_| export.abandon())?;
    let shares_terminal = export.is_stream() && std::io::stdout().is_terminal();
    let observer = if shares_terminal { Arc::new(NoticesOnly) } else { observer() };
    let view = match library::run(&connection, &export, &*observer).await {
        Ok(report) => report,
        Err(error) if args.snapshot && error.cause.kind == ErrorKind::Forbidden => {
            let message = "--snapshot needs read access to all keys, even with --prefix; ask an admin for it, \
                           or omit --snapshot";
            let answer = errors::refusal(&error.cause, context.format, message.to_owned(), ());
            return Ok(with_notes(answer, context.format, &error.notes));
        }
        Err(error) => return failed(context, error, ""),
    };
    let verb = if args.dry_run { "would export" } else { "exported" };
    let mut answer = Answer::one(context.format, &view, |_| {
        summary_line(verb, view.exported, view.bytes, view.resumed)
    });
    if export.is_stream() {
        answer.err = String::from_utf8_lossy(&std::mem::take(&mut answer.out)).into_owned();
    }
    Ok(with_notes(answer, context.format, &view.notes))
}
