//! `import`: loads a directory, a JSON or CSV file, or an etcd or Consul dump.

use std::path::PathBuf;

use annulus_client::{Error, ErrorKind};
use annulus_transfer::import::{
    self as library, Column, Delimiter, Encoding, Input, Options, Report, Source, parse_column,
    parse_delimiter, parse_encoding,
};
use clap::{Args, ValueEnum};

use crate::context::Context;
use crate::output::{Answer, Format};
use crate::progress::observer;
use crate::transfer::{connect, failed, summary_line, with_notes};

pub const HELP: &str = "\
PATH is one of:
  a directory  one key per file: the key is the file's relative path, and the value is its content
  JSON lines   {\"key\": \"user:1\", \"value\": \"Ada\", \"ttl\": \"1h\"} on each line; ttl is optional
  a CSV file   with a header that names the columns key, value and optionally ttl
  a dump       from `etcdctl get --prefix \"\" -w json` or `consul kv export`
Use key_base64 and value_base64 in place of key and value for binary data. A file may be compressed with gzip.
With - as PATH, standard input is copied to a temporary file in TMPDIR and then imported.

An exported file holds whole keys, so import it without --prefix.

The whole input is validated before the first write. Existing keys are overwritten, and the last record of a
repeated key wins. With --if-absent, existing keys stay, and the first record wins. Run an interrupted import again
to resume it. --timeout applies to each write. The import slows down under a rate limit.

Examples:
  kvctl import users.csv --prefix user:
  kvctl import ./site --prefix www/
  kvctl import etcd.json
  kvctl import people.csv.gz --key-column email --value-column name --dry-run
  kvctl export - | kvctl import - --if-absent --endpoints other:7400";

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each one is a flag")]
pub struct Import {
    /// Directory or file to read, or - for standard input
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Add this prefix to every key
    #[arg(long, value_name = "P")]
    prefix: Option<String>,
    /// Format of the file [default: detected from its name and content]
    #[arg(long, value_enum, value_name = "NAME")]
    format: Option<InputFormat>,
    /// Text encoding of the file, such as windows-1251 or shift_jis [default: UTF-8, UTF-16 or Windows-1252]
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
    /// Import only the files listed in LIST: paths relative to the directory, separated by newlines or NULs
    #[arg(long, value_name = "LIST", conflicts_with_all = ["format", "encoding"])]
    files_from: Option<PathBuf>,
    #[command(flatten)]
    csv: CsvOptions,
    /// Keep existing keys, and report their number
    #[arg(long)]
    if_absent: bool,
    /// Check the whole input and the access to its keys, but write nothing
    #[arg(long)]
    dry_run: bool,
    /// Skip values above 1 MiB and keys above 4 KiB instead of failing
    #[arg(long)]
    skip_large: bool,
    /// Start from the beginning instead of resuming an interrupted import
    #[arg(long)]
    restart: bool,
}

/// Values of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum InputFormat {
    Jsonl,
    Csv,
    Etcd,
    Consul,
}

#[derive(Debug, Args)]
struct CsvOptions {
    /// Column of the keys, by name or by number from 1 [default: key]
    #[arg(long, value_name = "COLUMN", value_parser = parse_column)]
    key_column: Option<Column>,
    /// Column of the values [default: value]
    #[arg(long, value_name = "COLUMN", value_parser = parse_column)]
    value_column: Option<Column>,
    /// Column of the TTLs, such as 30s or 7d [default: ttl, if there is one]
    #[arg(long, value_name = "COLUMN", value_parser = parse_column)]
    ttl_column: Option<Column>,
    /// The first row is data. The key is in column 1 and the value in column 2, unless you choose others
    #[arg(long)]
    no_header: bool,
    /// Character between cells, or `tab`. Add a space to ignore the spaces after it [default: detected]
    #[arg(long, value_name = "CHAR", value_parser = parse_delimiter)]
    delimiter: Option<Delimiter>,
}

impl Import {
    fn source(&self, context: &Context) -> Result<Source, Error> {
        let mut source = Source::default();
        source.path = self.path.clone();
        source.prefix =
            context.encoding.decode("prefix", self.prefix.as_deref().unwrap_or_default())?;
        source.format = self.format.map(|format| match format {
            InputFormat::Jsonl => library::InputFormat::Jsonl,
            InputFormat::Csv => library::InputFormat::Csv,
            InputFormat::Etcd => library::InputFormat::Etcd,
            InputFormat::Consul => library::InputFormat::Consul,
        });
        source.encoding = self.encoding;
        source.files_from = self.files_from.clone();
        source.skip_large = self.skip_large;
        source.csv.key_column = self.csv.key_column.clone();
        source.csv.value_column = self.csv.value_column.clone();
        source.csv.ttl_column = self.csv.ttl_column.clone();
        source.csv.no_header = self.csv.no_header;
        source.csv.delimiter = self.csv.delimiter;
        Ok(source)
    }
}

pub async fn import(context: &Context, args: &Import) -> Result<Answer, Error> {
    let source = args.source(context)?;
    let mut options = Options::default();
    options.if_absent = args.if_absent;
    options.dry_run = args.dry_run;
    options.restart = args.restart;
    // A pipe delivers its content only once, so a wrong endpoint must fail before it is read.
    let early = if source.is_stdin() { Some(connect(context).await?) } else { None };
    let input = Input::open(source, observer()).await?;
    let connection = match early {
        Some(connection) => connection,
        None => connect(context).await?,
    };
    match Box::pin(library::run(&connection, &input, &options)).await {
        Ok(report) => Ok(answer(context.format, &report)),
        Err(error) => {
            let hint = match error.cause.kind {
                ErrorKind::BadRequest { .. } => "check the input",
                ErrorKind::Unauthenticated | ErrorKind::Forbidden => "check `kvctl auth whoami`",
                _ => "check `kvctl status`",
            };
            failed(context, error, hint)
        }
    }
}

fn answer(format: Format, view: &Report) -> Answer {
    let verb = if view.dry_run { "dry run: would import" } else { "imported" };
    let mut parts =
        vec![summary_line(verb, view.imported, view.bytes, view.resumed).trim_end().to_owned()];
    parts.extend(view.existing.map(|count| format!("{count} already existed")));
    parts.extend((view.skipped > 0).then(|| format!("{} skipped", view.skipped)));
    with_notes(Answer::one(format, view, |_| parts.join(", ") + "\n"), format, &view.notes)
}
