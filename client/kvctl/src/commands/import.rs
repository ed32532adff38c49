//! `import`: loads a directory, a JSON or CSV file, or an etcd or Consul dump.
//!
//! The input is streamed twice. The first pass validates every record and computes a fingerprint of all of them. The
//! second pass writes the records ([`load`]), and saves the number of acknowledged ones in a [`checkpoint`].
//!
//! Invariants:
//! - Nothing is written unless the whole input is valid.
//! - If a key occurs several times, its last record wins, also across a resume.
//! - Memory use does not depend on the size of the input.
//!
//! A failed or killed import leaves its checkpoint, and the same command resumes from there.

#![expect(clippy::disallowed_methods, reason = "the user's files are never simulated")]

mod checkpoint;
mod csv_file;
pub(super) mod directory;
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
use clap::Args;
use indicatif::ProgressBar;
use serde::Serialize;
use tokio::sync::{mpsc, watch};

use self::checkpoint::{Checkpoint, Resume};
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
Use key_base64 and value_base64 in place of key and value for binary data.

An exported file holds whole keys, so import it without --prefix.

The whole input is validated before the first write. Existing keys are overwritten, and the last record of a
repeated key wins. Run an interrupted import again to resume it. --timeout applies to each write.

Examples:
  kvctl import users.csv --prefix user:
  kvctl import ./site --prefix www/
  kvctl import etcd.json";

/// How often an import or export saves its progress.
pub(super) const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(250);
/// The progress bar of an import or export.
const PROGRESS_TEMPLATE: &str = "{msg} {wide_bar} {human_pos}/{human_len} keys, {eta} left";
/// The number of batches that the reader may be ahead of the writes.
const QUEUED_BATCHES: usize = 2;

#[derive(Debug, Args)]
pub struct Import {
    /// Directory or file to read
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
    /// Skip values that are larger than 1 MiB instead of failing
    #[arg(long)]
    skip_large: bool,
    /// Start from the beginning instead of resuming an interrupted import
    #[arg(long)]
    restart: bool,
}

/// JSON output of `import`.
#[derive(Debug, Serialize)]
struct ImportView {
    /// The number of records in the input, including the resumed ones.
    imported: u64,
    /// The total size of their values.
    bytes: u64,
    /// The number of records that an earlier run had already written.
    resumed: u64,
    notes: Vec<String>,
}

/// Runs `kvctl import`.
pub async fn import(context: &Context, args: &Import) -> Result<Answer, Error> {
    let prefix = context.encoding.decode("prefix", args.prefix.as_deref().unwrap_or_default())?;
    let source = Arc::new(Source {
        path: args.path.clone(),
        prefix,
        format: args.format,
        encoding: args.encoding,
        files_from: args.files_from.clone(),
        skip_large: args.skip_large,
    });
    let invalid = |why: String| file_error(&args.path, &why);
    let path = source.canonical_path().map_err(invalid)?;
    let client = context.connect_for_bulk().await?;
    let cluster = client.routes().await.map_err(nothing_applied)?.cluster;
    if context.uses_tls() {
        check_access(&client, &source.prefix).await?;
    }
    let checkpoint = Checkpoint::new(cluster, &path, &source.prefix);

    let (mut summary, resume) =
        validate(&source, checkpoint.clone(), args.restart).await.map_err(invalid)?;
    let resumed = resume.position(&client, &mut summary).await.map_err(nothing_applied)?;

    let (written, watched) = watch::channel(resumed);
    let writing = write(context, &client, &source, &summary, written);
    let (result, saved) = tokio::join!(writing, track(&checkpoint, &summary, watched.clone()));
    if let Err(error) = result {
        return Ok(interrupted(context, error, *watched.borrow(), summary.records));
    }
    checkpoint.remove();
    if let Err(why) = saved {
        summary.notes.add(format!("could not save a checkpoint to resume from: {why}"));
    }
    let notes = summary.notes.lines();
    let view = ImportView { imported: summary.records, bytes: summary.value_bytes, resumed, notes };
    let text = summary_line("imported", view.imported, view.bytes, resumed);
    Ok(with_notes(Answer::one(context.format, &view, |_| text), context.format, &view.notes))
}

/// Fails if the caller may not write any key with `prefix`. Once puts are in flight, a refusal can no longer promise
/// that nothing was applied.
async fn check_access(client: &Client, prefix: &[u8]) -> Result<(), Error> {
    let Ok(caller) = client.who_am_i().await else { return Ok(()) };
    let overlaps = |granted: &[u8]| granted.starts_with(prefix) || prefix.starts_with(granted);
    let may_write = caller.grants.iter().any(|grant| grant.write && overlaps(&grant.prefix));
    if caller.enabled && !may_write {
        return Err(Error::refused(ErrorKind::Forbidden));
    }
    Ok(())
}

/// The first pass: reads the whole input without writing.
async fn validate(
    source: &Arc<Source>,
    checkpoint: Checkpoint,
    restart: bool,
) -> Result<(Summary, Resume), String> {
    let source = Arc::clone(source);
    blocking(move || {
        let progress = progress_line("validating: {human_pos} keys");
        if restart {
            checkpoint.remove();
        }
        let mut resume = checkpoint.load();
        let summary = source.read(|number, record| {
            progress.inc(1);
            resume.observe(number, &record);
            Ok(())
        })?;
        Ok((summary, resume))
    })
    .await
}

/// The second pass: writes the records from the position in `written`, and advances that position.
async fn write(
    context: &Context,
    client: &Client,
    source: &Arc<Source>,
    validated: &Summary,
    written: watch::Sender<u64>,
) -> Result<(), Error> {
    let (sender, batches) = mpsc::channel(QUEUED_BATCHES);
    let (input, first) = (Arc::clone(source), *written.borrow());
    let reading = blocking(move || load::read_batches(&input, first, &sender));
    let (read, put) =
        tokio::join!(reading, load::put_all(client, batches, context.limit, &written));
    put?;
    let why = match read {
        Ok(summary) if summary.fingerprint == validated.fingerprint => return Ok(()),
        Ok(_) => "the input changed during the import".to_owned(),
        Err(why) => why,
    };
    // The records that were written may differ from the validated ones, so the next run must not skip them.
    written.send_replace(0);
    Err(file_error(&source.path, &why))
}

/// Shows and saves the position until the writes end. A checkpoint that cannot be saved does not stop the import.
async fn track(
    checkpoint: &Checkpoint,
    summary: &Summary,
    mut written: watch::Receiver<u64>,
) -> Result<(), String> {
    let progress = progress_bar("importing", *written.borrow());
    progress.set_length(summary.records);
    let mut saved = Ok(());
    while written.changed().await.is_ok() {
        let (position, fingerprint) = (*written.borrow_and_update(), summary.fingerprint);
        progress.set_position(position);
        let checkpoint = checkpoint.clone();
        saved = blocking(move || checkpoint.save(fingerprint, position)).await;
        let mut end = written.clone();
        let _ = tokio::time::timeout(CHECKPOINT_INTERVAL, end.wait_for(|_| false)).await;
    }
    saved
}

/// Reports a failure after the first write. Other puts may have been applied even if the failed one was not (W4).
fn interrupted(context: &Context, error: Error, written: u64, records: u64) -> Answer {
    let hint = match error.kind {
        ErrorKind::BadRequest { .. } => "check the input",
        ErrorKind::Unauthenticated | ErrorKind::Forbidden => "check `kvctl auth whoami`",
        _ => "check `kvctl status`",
    };
    let error = Error { may_have_applied: MayHaveApplied::Unknown, op: None, ..error };
    let answer = errors::answer(&error, context.format, &context.endpoints, hint);
    let note = format!("run the same command again to resume after {written} of {records} keys");
    with_notes(answer, context.format, &[note])
}

/// Runs file I/O outside the runtime's threads.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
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
