//! `import`: loads a directory, a JSON or CSV file, an etcd or Consul dump, or the keys of a running Redis.

use std::path::PathBuf;

use annulus_client::{Error, ErrorKind};
use annulus_text::units::count_in;
use annulus_transfer::import::{
    self as library, Column, Delimiter, Encoding, Input, Options, Report, Source, parse_column,
    parse_delimiter, parse_encoding, redis,
};
use annulus_transfer::{CopyError, StorageFailure};
use clap::{Args, ValueEnum};

use crate::context::Context;
use crate::exit;
use crate::output::{Answer, Format};
use crate::progress::observer;
use crate::transfer::{connect, failed, summary_line, with_notes};

pub const HELP: &str = "\
PATH is one of:
  a directory  one key per file: the key is the file's relative path, and the value is its content
  JSON lines   {\"key\": \"user:1\", \"value\": \"Ada\", \"ttl\": \"1h\"} on each line; ttl is optional
  a CSV file   with a header that names the columns key, value and optionally ttl
  a dump       from `etcdctl get --prefix \"\" -w json` or `consul kv export`
  a Redis URL  redis://[USER:PASSWORD@]HOST[:PORT][/DB], or rediss:// for TLS
Use key_base64 and value_base64 in place of key and value for binary data. A file may be compressed with gzip.
With - as PATH, standard input is copied to a temporary file in TMPDIR and then imported.

An exported file holds whole keys, so import it without --prefix.

A file or directory is validated before the first write. Existing keys are overwritten, and the last record of a
repeated key wins. With --if-absent, existing keys stay, and the first record wins. Run an interrupted import again
to resume it. --timeout applies to each write. The import slows down under a rate limit.

From Redis, string keys are copied with their TTLs to redis/DB/, where `annulus redis` finds them. Without /DB, all
databases are copied. The password may also be in REDISCLI_AUTH, and a private CA in SSL_CERT_FILE. Other types and
oversized keys are skipped and reported, and the exit code is then 1. Of the import options, only --if-absent and
--dry-run apply, and an interrupted import starts over.

Examples:
  kvctl import users.csv --prefix user:
  kvctl import ./site --prefix www/
  kvctl import etcd.json
  kvctl import redis://cache:6379/0 --dry-run
  kvctl import people.csv.gz --key-column email --value-column name --dry-run
  kvctl export - | kvctl import - --if-absent --endpoints other:7400";

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each one is a flag")]
pub struct Import {
    /// Directory or file to read, - for standard input, or the URL of a Redis server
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
    /// Leave out the first N lines, such as a title that looks like a row
    #[arg(long, value_name = "N", value_parser = count_in(0..=u64::MAX))]
    skip_lines: Option<u64>,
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
        source.csv.skip_lines = self.csv.skip_lines.unwrap_or(0);
        Ok(source)
    }

    /// The first option in use that applies only to files and directories.
    fn file_option(&self) -> Option<&'static str> {
        let options = [
            ("prefix", self.prefix.is_some()),
            ("format", self.format.is_some()),
            ("encoding", self.encoding.is_some()),
            ("files-from", self.files_from.is_some()),
            ("key-column", self.csv.key_column.is_some()),
            ("value-column", self.csv.value_column.is_some()),
            ("ttl-column", self.csv.ttl_column.is_some()),
            ("no-header", self.csv.no_header),
            ("delimiter", self.csv.delimiter.is_some()),
            ("skip-lines", self.csv.skip_lines.is_some()),
            ("skip-large", self.skip_large),
            ("restart", self.restart),
        ];
        options.into_iter().find_map(|(name, is_used)| is_used.then_some(name))
    }
}

pub async fn import(context: &Context, args: &Import) -> Result<Answer, Error> {
    let mut options = Options::default();
    options.if_absent = args.if_absent;
    options.dry_run = args.dry_run;
    options.restart = args.restart;
    if redis::is_url(&args.path.to_string_lossy()) {
        return Box::pin(from_redis(context, args, &options)).await;
    }
    let source = args.source(context)?;
    // A pipe delivers its content only once, so a wrong endpoint must fail before it is read.
    let early = if source.is_stdin() { Some(connect(context).await?) } else { None };
    let input = Input::open(source, observer()).await?;
    let connection = match early {
        Some(connection) => connection,
        None => connect(context).await?,
    };
    match Box::pin(library::run(&connection, &input, &options)).await {
        Ok(report) => Ok(answer(context.format, &report)),
        Err(error) => stopped(context, error),
    }
}

async fn from_redis(context: &Context, args: &Import, options: &Options) -> Result<Answer, Error> {
    if let Some(name) = args.file_option() {
        return Err(Error::bad_request(name, format!("--{name} does not apply to a Redis source")));
    }
    let (url, password) = (args.path.to_string_lossy(), std::env::var("REDISCLI_AUTH").ok());
    let server = redis::Server::open(&url, password.as_deref(), context.limit).await?;
    let connection = connect(context).await?;
    match Box::pin(redis::run(&connection, server, options, &*observer())).await {
        Ok(report) => {
            let code = if report.skipped == 0 { exit::DONE } else { exit::NO };
            Ok(Answer { code, ..answer(context.format, &report) })
        }
        Err(error) => stopped(context, error),
    }
}

fn stopped(context: &Context, error: CopyError) -> Result<Answer, Error> {
    let hint = match (StorageFailure::of(&error.cause), &error.cause.kind) {
        (Some((StorageFailure::RedisUnavailable | StorageFailure::RedisDenied, _)), _) => {
            "check the Redis server"
        }
        (_, kind) if kind.is_prefix_full() => "check `kvctl quota list`",
        (_, ErrorKind::BadRequest { .. }) => "check the input",
        (_, ErrorKind::Unauthenticated | ErrorKind::Forbidden) => "check `kvctl auth whoami`",
        _ => "check `kvctl status`",
    };
    failed(context, error, hint)
}

fn answer(format: Format, view: &Report) -> Answer {
    let verb = if view.dry_run { "dry run: would import" } else { "imported" };
    let mut parts =
        vec![summary_line(verb, view.imported, view.bytes, view.resumed).trim_end().to_owned()];
    parts.extend(view.existing.map(|count| format!("{count} already existed")));
    parts.extend(
        view.expired.filter(|count| *count > 0).map(|count| format!("{count} expired or deleted")),
    );
    parts.extend((view.skipped > 0).then(|| format!("{} skipped", view.skipped)));
    with_notes(Answer::one(format, view, |_| parts.join(", ") + "\n"), format, &view.notes)
}
