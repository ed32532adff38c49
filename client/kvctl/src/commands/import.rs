//! `import`: loads a directory, a JSON or CSV file, or an etcd or Consul dump. A pipe counts as a file ([`content`]).
//!
//! The input is streamed twice. The first pass validates every record and computes a fingerprint of all of them. The
//! second pass writes the records ([`load`]), and saves the number of acknowledged ones in a [`checkpoint`].
//!
//! Invariants:
//! - Nothing is written unless the whole input is valid.
//! - If a key occurs several times, its last record wins, also across a resume. With `--if-absent`, the first
//!   one does.
//! - Memory use does not depend on the size of the input.
//!
//! A failed or killed import leaves its checkpoint, and the same command resumes from there.

#![expect(clippy::disallowed_methods, reason = "the user's files are never simulated")]

mod checkpoint;
mod columns;
mod content;
mod csv_file;
pub(super) mod directory;
mod failure;
mod json_file;
mod load;
pub(super) mod record;
pub(super) mod source;
#[cfg(test)]
mod tests;
mod text;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, MayHaveApplied};
use annulus_proto::v1::PrefixGrant;
use clap::Args;
use indicatif::ProgressBar;
use serde::Serialize;
use tokio::sync::{mpsc, watch};

use self::checkpoint::{Checkpoint, Resume};
use self::columns::CsvOptions;
use self::content::{display_name, is_stdin};
use self::failure::Failure;
use self::load::{Loader, Progress};
use self::source::{InputFormat, Source, Summary};
use crate::commands::Context;
use crate::errors::{self, nothing_applied};
use crate::output::{Answer, Format, progress_line};
use crate::units::human_bytes;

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

/// How often an import or export saves its progress.
pub(super) const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(250);
/// The progress bar of an import or export.
const PROGRESS_TEMPLATE: &str = "{msg} {wide_bar} {human_pos}/{human_len} keys, {eta} left";
/// The number of batches that the reader may be ahead of the writes.
const QUEUED_BATCHES: usize = 2;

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
    #[arg(long, value_name = "NAME", value_parser = text::parse_encoding)]
    encoding: Option<&'static encoding_rs::Encoding>,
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

/// JSON output of `import`.
#[derive(Debug, Serialize)]
struct ImportView {
    /// The number of records in the input, including the resumed ones, but not the `existing` ones.
    imported: u64,
    /// The total size of their values.
    bytes: u64,
    /// The number of records that an earlier run had already written.
    resumed: u64,
    /// The number of records and files that were left out. The notes say why.
    skipped: u64,
    /// With `--if-absent`, the number of records whose key existed.
    #[serde(skip_serializing_if = "Option::is_none")]
    existing: Option<u64>,
    dry_run: bool,
    notes: Vec<String>,
}

/// Runs `kvctl import`.
pub async fn import(context: &Context, args: &Import) -> Result<Answer, Error> {
    let prefix = context.encoding.decode("prefix", args.prefix.as_deref().unwrap_or_default())?;
    let mut source = Source {
        path: args.path.clone(),
        prefix,
        format: args.format,
        encoding: args.encoding,
        files_from: args.files_from.clone(),
        skip_large: args.skip_large,
        csv: args.csv.clone(),
        spool: None,
    };
    // A pipe delivers its content only once, so a wrong endpoint must fail before it is read.
    let early = if is_stdin(&args.path) { Some(context.connect_for_bulk().await?) } else { None };
    let prepared = reading(&args.path, move || source.prepare().map(|()| Arc::new(source)));
    let source = prepared.await?;
    let client = match early {
        Some(client) => client,
        None => context.connect_for_bulk().await?,
    };
    let cluster = client.routes().await.map_err(nothing_applied)?.cluster;
    let checkpoint = Checkpoint::new(cluster, &source.identity(), &source.prefix, args.if_absent);
    if args.restart && !args.dry_run {
        checkpoint.remove();
    }
    let caller = if context.uses_tls() { client.who_am_i().await.ok() } else { None };
    let grants = caller.filter(|caller| caller.enabled).map(|caller| caller.grants);
    let (mut summary, resume) =
        validate(&source, checkpoint.clone(), grants, args.if_absent).await?;
    if args.dry_run {
        return Ok(report(context.format, args, summary, 0, None));
    }
    let resumed = resume.progress(&client, &mut summary).await.map_err(nothing_applied)?;
    let (records, prefix) = (summary.records, source.prefix.escape_ascii());
    let detail = format!("{records} keys, added prefix '{prefix}', if_absent={}", args.if_absent);
    client.admin().declare("import", &detail).await.map_err(nothing_applied)?;

    let (progress, watched) = watch::channel(resumed);
    let loader = Loader { store: &client, if_absent: args.if_absent, timeout: context.limit };
    let writing = write(&loader, &source, &summary, progress);
    let (result, saved) = tokio::join!(writing, track(&checkpoint, &summary, watched.clone()));
    let done = *watched.borrow();
    if let Err(error) = result {
        return Ok(interrupted(context, error, done.written, summary.records));
    }
    checkpoint.remove();
    if let Err(why) = saved {
        summary.notes.add(format!("could not save a checkpoint to resume from: {why}"));
    }
    Ok(report(context.format, args, summary, resumed.written, Some(done)))
}

/// The result of a finished import, or of a dry run if nothing is `done`.
fn report(
    format: Format,
    args: &Import,
    mut summary: Summary,
    resumed: u64,
    done: Option<Progress>,
) -> Answer {
    if args.dry_run && args.if_absent {
        summary.notes.add("a dry run does not look up which keys exist, so it counts them all");
    }
    let conditional = done.filter(|_| args.if_absent);
    let view = ImportView {
        imported: conditional.map_or(summary.records, |done| done.created),
        bytes: conditional.map_or(summary.value_bytes, |done| done.created_bytes),
        resumed,
        skipped: summary.notes.skipped,
        existing: conditional.map(|done| summary.records.saturating_sub(done.created)),
        dry_run: args.dry_run,
        notes: summary.notes.lines(),
    };
    let verb = if args.dry_run { "dry run: would import" } else { "imported" };
    let mut parts =
        vec![summary_line(verb, view.imported, view.bytes, resumed).trim_end().to_owned()];
    parts.extend(view.existing.map(|count| format!("{count} already existed")));
    parts.extend((view.skipped > 0).then(|| format!("{} skipped", view.skipped)));
    with_notes(Answer::one(format, &view, |_| parts.join(", ") + "\n"), format, &view.notes)
}

/// Whether `grants` allow writing `key`. The condition of `--if-absent` needs read access too.
fn is_allowed(grants: &[PrefixGrant], key: &[u8], if_absent: bool) -> bool {
    let covering = || grants.iter().filter(|grant| key.starts_with(&grant.prefix));
    covering().any(|grant| grant.write) && (!if_absent || covering().any(|grant| grant.read))
}

/// The first pass: reads the whole input without writing. It also checks every key against the caller's `grants`, if
/// they are known, because a refusal can no longer promise that nothing was applied once puts are in flight.
async fn validate(
    source: &Arc<Source>,
    checkpoint: Checkpoint,
    grants: Option<Vec<PrefixGrant>>,
    if_absent: bool,
) -> Result<(Summary, Resume), Error> {
    let input = Arc::clone(source);
    reading(&source.path, move || {
        let progress = progress_line("validating: {human_pos} keys");
        let (mut resume, mut is_forbidden) = (checkpoint.load(), false);
        let summary = input.read(|number, record| {
            progress.inc(1);
            resume.observe(number, &record);
            is_forbidden =
                grants.as_ref().is_some_and(|it| !is_allowed(it, &record.key, if_absent));
            if is_forbidden { Err(String::new()) } else { Ok(()) }
        });
        if is_forbidden {
            return Err(Error::refused(ErrorKind::Forbidden).into());
        }
        Ok((summary?, resume))
    })
    .await
}

/// The second pass: writes the records from the position in `progress`, and advances that position.
async fn write(
    loader: &Loader<'_, Client>,
    source: &Arc<Source>,
    validated: &Summary,
    progress: watch::Sender<Progress>,
) -> Result<(), Error> {
    let (sender, batches) = mpsc::channel(QUEUED_BATCHES);
    let (input, first, if_absent) =
        (Arc::clone(source), progress.borrow().written, loader.if_absent);
    let read = reading(&source.path, move || load::read_batches(&input, first, if_absent, &sender));
    let (read, put) = tokio::join!(read, loader.put_all(batches, &progress));
    put?;
    let error = match read {
        Ok(summary) if summary.fingerprint == validated.fingerprint => return Ok(()),
        Ok(_) => file_error(&source.path, "the input changed during the import"),
        Err(error) => error,
    };
    // The records that were written may differ from the validated ones, so the next run must not skip them.
    progress.send_replace(Progress::default());
    Err(Error { may_have_applied: MayHaveApplied::Unknown, ..error })
}

/// Reads the input at `path` outside the runtime's threads.
async fn reading<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(error.to_string().into()))
        .map_err(|failure| failure.into_error(&display_name(path)))
}

/// Shows and saves the position until the writes end. A checkpoint that cannot be saved does not stop the import.
async fn track(
    checkpoint: &Checkpoint,
    summary: &Summary,
    mut written: watch::Receiver<Progress>,
) -> Result<(), String> {
    let progress = progress_bar("importing", written.borrow().written);
    progress.set_length(summary.records);
    let mut saved = Ok(());
    while written.changed().await.is_ok() {
        let (position, fingerprint) = (*written.borrow_and_update(), summary.fingerprint);
        progress.set_position(position.written);
        let checkpoint = checkpoint.clone();
        let saving = tokio::task::spawn_blocking(move || checkpoint.save(fingerprint, position));
        saved = saving.await.unwrap_or_else(|error| Err(error.to_string()));
        let mut end = written.clone();
        let _ = tokio::time::timeout(CHECKPOINT_INTERVAL, end.wait_for(|_| false)).await;
    }
    saved
}

/// Reports a failure of the second pass.
fn interrupted(context: &Context, error: Error, written: u64, records: u64) -> Answer {
    let hint = match error.kind {
        ErrorKind::BadRequest { .. } => "check the input",
        ErrorKind::Unauthenticated | ErrorKind::Forbidden => "check `kvctl auth whoami`",
        _ => "check `kvctl status`",
    };
    let error = Error { op: None, ..error };
    let answer = errors::answer(&error, context.format, &context.endpoints, hint);
    let note = format!("run the same command again to resume after {written} of {records} keys");
    with_notes(answer, context.format, &[note])
}

pub(super) fn file_error(path: &Path, why: &str) -> Error {
    Error::bad_request("file", format!("{}: {why}", path.display()))
}

pub(super) fn progress_bar(verb: &'static str, position: u64) -> ProgressBar {
    let progress = progress_line(PROGRESS_TEMPLATE).with_message(verb).with_position(position);
    progress.reset_eta();
    progress
}

pub(super) fn summary_line(verb: &str, keys: u64, bytes: u64, resumed: u64) -> String {
    let plural = if keys == 1 { "" } else { "s" };
    let resumed = if resumed == 0 { String::new() } else { format!(", resumed after {resumed}") };
    format!("{verb} {keys} key{plural} ({}){resumed}\n", human_bytes(bytes))
}

/// Adds `notes` to standard error, unless the output is JSON.
pub(super) fn with_notes(mut answer: Answer, format: Format, notes: &[String]) -> Answer {
    if format == Format::Table {
        answer.err.extend(notes.iter().map(|note| format!("note: {note}\n")));
    }
    answer
}
