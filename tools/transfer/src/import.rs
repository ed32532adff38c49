//! Loads a directory, a JSON or CSV file, or an etcd or Consul dump. A pipe counts as a file (`content`).
//!
//! The input is streamed twice. The first pass validates every record and computes a fingerprint of all of them. The
//! second pass writes the records (`load`), and saves the number of acknowledged ones in a `checkpoint`.
//!
//! Invariants:
//! - Nothing is written unless the whole input is valid.
//! - If a key occurs several times, its last record wins, also across a resume. With `--if-absent`, the first
//!   one does.
//! - Memory use does not depend on the size of the input.
//!
//! A failed or killed import leaves its checkpoint, and the same import resumes from there.
//!
//! A running Redis is read only once, so [`redis`] has its own entry point and rules.

#![expect(clippy::disallowed_methods, reason = "the user's files are never simulated")]

mod checkpoint;
mod columns;
mod content;
mod csv_file;
mod dialect;
pub(crate) mod directory;
mod failure;
mod json_file;
mod load;
mod neighbours;
pub mod redis;
mod repeats;
pub(crate) mod source;
#[cfg(test)]
mod tests;
mod text;
mod title;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, MayHaveApplied};
use annulus_proto::v1::PrefixGrant;
pub use encoding_rs::Encoding;
use serde::Serialize;
use tokio::sync::{mpsc, watch};

use self::checkpoint::{Checkpoint, Resume};
pub use self::columns::{Column, CsvOptions, Delimiter, parse_column, parse_delimiter};
use self::content::display_name;
use self::failure::Failure;
use self::load::{Loader, Progress};
use self::repeats::Repeats;
use self::source::Summary;
pub use self::source::{InputFormat, Source};
pub use self::text::parse_encoding;
use crate::connection::{Connection, may_write};
use crate::errors::{CopyError, file_error, nothing_applied};
use crate::observer::{Meter, Observer, Stage};
use crate::quotas::Limits;
use crate::standby;

/// How often an import or export saves its progress.
pub(crate) const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(250);
/// The number of batches that the reader may be ahead of the writes.
const QUEUED_BATCHES: usize = 2;

/// The default overwrites existing keys, and resumes an interrupted import.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// Keeps existing keys.
    pub if_absent: bool,
    /// Checks the whole input and the access to its keys, but writes nothing.
    pub dry_run: bool,
    /// Starts from the beginning instead of resuming.
    pub restart: bool,
    /// Replaces `XDG_STATE_HOME` as the place of the checkpoint.
    pub state_dir: Option<PathBuf>,
}

/// A [`Source`] that can be read more than once.
#[derive(Debug)]
#[non_exhaustive]
pub struct Input {
    source: Arc<Source>,
    observer: Arc<dyn Observer>,
}

impl Input {
    /// Checks the paths, and copies standard input or a pipe to a temporary file.
    pub async fn open(mut source: Source, observer: Arc<dyn Observer>) -> Result<Self, Error> {
        reading(&source.path.clone(), move || {
            source.prepare(&*observer)?;
            Ok(Self { source: Arc::new(source), observer })
        })
        .await
    }
}

/// The result of an import. The fields are the JSON output of `kvctl import`.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// The number of records in the input, including the resumed ones, but not the `existing` ones.
    pub imported: u64,
    /// The total size of their values.
    pub bytes: u64,
    /// The number of records that an earlier run had already written.
    pub resumed: u64,
    /// The number of records and files that were left out. The notes say why.
    pub skipped: u64,
    /// With `if_absent`, the number of records whose key existed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub existing: Option<u64>,
    /// From Redis, the number of keys that expired or were deleted before they could be copied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expired: Option<u64>,
    /// From Redis, the `skipped` keys by their type, or by the limit that they exceed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skipped_by_reason: Option<BTreeMap<String, redis::Skipped>>,
    pub dry_run: bool,
    pub notes: Vec<String>,
}

/// Validates `input`, and then writes it to the cluster. To stop an import, drop its future.
pub async fn run(
    connection: &Connection,
    input: &Input,
    options: &Options,
) -> Result<Report, CopyError> {
    let Input { source, observer } = input;
    let (client, if_absent) = (&connection.client, options.if_absent);
    let cluster = client.routes().await.map_err(nothing_applied)?.cluster;
    standby::refuse_writes(connection).await?;
    let checkpoint = Checkpoint::new(options.state_dir.clone(), cluster, source, if_absent);
    if options.restart && !options.dry_run {
        checkpoint.remove();
    }
    let grants = connection.caller().await.filter(|it| it.enabled).map(|it| it.grants);
    let limits = Limits::read(connection).await;
    let (mut summary, resume, limits) =
        validate(input, checkpoint.clone(), grants, limits, if_absent).await?;
    warn_of_limits(&limits, options, &**observer, &mut summary);
    if options.dry_run {
        return Ok(report(options, summary, 0, None));
    }
    let resumed = resume.progress(client, &mut summary).await.map_err(nothing_applied)?;
    let (records, prefix) = (summary.records, source.prefix.escape_ascii());
    let detail = format!("{records} keys, added prefix '{prefix}', if_absent={if_absent}");
    client.admin().declare("import", &detail).await.map_err(nothing_applied)?;

    let (progress, watched) = watch::channel(resumed);
    let loader = Loader { store: client, if_absent, timeout: connection.timeout };
    let writing = write(&loader, source, &summary, progress);
    let meter = observer.start(Stage::Importing, resumed.written);
    let tracking = track(&checkpoint, &summary, watched.clone(), meter);
    let (result, saved) = tokio::join!(writing, tracking);
    let done @ Progress { written, .. } = *watched.borrow();
    if let Err(error) = result {
        let note =
            format!("run the same command again to resume after {written} of {records} keys");
        return Err(CopyError::interrupted(Error { op: None, ..error }, vec![note]));
    }
    checkpoint.remove();
    if let Some(warning) = Box::pin(limits.late_warning(connection)).await {
        summary.notes.add(warning);
    }
    if let Err(why) = saved {
        summary.notes.add(format!("could not save a checkpoint to resume from: {why}"));
    }
    Ok(report(options, summary, resumed.written, Some(done)))
}

/// Says before the first write, and again in the result, that imported keys may be refused or evicted.
fn warn_of_limits(
    limits: &Limits,
    options: &Options,
    observer: &dyn Observer,
    summary: &mut Summary,
) {
    let Some(warning) = limits.warning() else { return };
    if !options.dry_run {
        observer.notice(&format!("warning: {warning}"));
    }
    summary.notes.add(warning);
}

/// The result of a finished import, or of a dry run if nothing is `done`.
fn report(options: &Options, mut summary: Summary, resumed: u64, done: Option<Progress>) -> Report {
    if options.dry_run && options.if_absent {
        summary.notes.add("a dry run does not look up which keys exist, so it counts them all");
    }
    let conditional = done.filter(|_| options.if_absent);
    Report {
        imported: conditional.map_or(summary.records, |done| done.created),
        bytes: conditional.map_or(summary.value_bytes, |done| done.created_bytes),
        resumed,
        skipped: summary.notes.skipped,
        existing: conditional.map(|done| summary.records.saturating_sub(done.created)),
        expired: None,
        skipped_by_reason: None,
        dry_run: options.dry_run,
        notes: summary.notes.lines(),
    }
}

/// The first pass: reads the whole input without writing. It also checks every key against the caller's `grants`, if
/// they are known, because a refusal can no longer promise that nothing was applied once puts are in flight.
async fn validate(
    input: &Input,
    checkpoint: Checkpoint,
    grants: Option<Vec<PrefixGrant>>,
    mut limits: Limits,
    if_absent: bool,
) -> Result<(Summary, Resume, Limits), Error> {
    let (source, meter) = (Arc::clone(&input.source), input.observer.start(Stage::Validating, 0));
    // Dropping this future closes the channel, which stops the reading thread.
    let (caller, _waiting) = tokio::sync::oneshot::channel::<()>();
    reading(&input.source.path, move || {
        let (mut resume, mut is_forbidden) = (checkpoint.load(), false);
        let mut repeats = Repeats::default();
        let summary = source.read(|number, record| {
            meter.advance(1);
            resume.observe(number, &record);
            repeats.observe(&record.key);
            limits.add_key(&record.key);
            is_forbidden = grants.as_ref().is_some_and(|it| !may_write(it, &record.key, if_absent));
            if is_forbidden || caller.is_closed() { Err(String::new()) } else { Ok(()) }
        });
        if is_forbidden {
            return Err(Error::refused(ErrorKind::Forbidden).into());
        }
        let mut summary = summary?;
        repeats.report(if_absent, &mut summary.notes);
        Ok((summary, resume, limits))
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
    meter: Arc<dyn Meter>,
) -> Result<(), String> {
    meter.set_total(summary.records);
    let mut saved = Ok(());
    while written.changed().await.is_ok() {
        let (position, fingerprint) = (*written.borrow_and_update(), summary.fingerprint);
        meter.set_position(position.written);
        let checkpoint = checkpoint.clone();
        let saving = tokio::task::spawn_blocking(move || checkpoint.save(fingerprint, position));
        saved = saving.await.unwrap_or_else(|error| Err(error.to_string()));
        let mut end = written.clone();
        let _ = tokio::time::timeout(CHECKPOINT_INTERVAL, end.wait_for(|_| false)).await;
    }
    saved
}
