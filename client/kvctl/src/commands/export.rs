//! `export`: saves keys to a JSON lines file, a CSV file, a directory or a stream.
//!
//! An unordered scan feeds pages to a thread that writes them. Between pages, that thread saves the scan's page token
//! in a [`checkpoint`], from which the same command resumes after a failure or a kill. The scan waits for the thread,
//! so memory use does not depend on the speed of the output.
//!
//! Invariants:
//! - Every key without a lease that exists throughout the export, including any interruption, is written exactly once.
//! - An incomplete export cannot be mistaken for a complete one: a file gets its name last, a directory holds a
//!   checkpoint that `import` refuses, and the exit code is not 0.
//! - The user's files are replaced only with `--force`, and only by a complete export that holds no resumed rows.

#![expect(clippy::disallowed_methods, reason = "the user's files are never simulated")]

mod checkpoint;
mod directory;
mod file;
mod output;
mod rows;
mod stream;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use annulus_client::{Client, Error, ErrorKind, KeyRange, ScanPage};
use annulus_types::routing_key;
use bytes::Bytes;
use clap::Args;
use futures_util::StreamExt as _;
use indicatif::ProgressBar;
use rustix::fs::Access;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::checkpoint::{Progress, Target};
use self::directory::DirectoryTarget;
use self::file::{FileTarget, check_replaceable, remove_abandoned, work_dir_of};
use self::output::Output;
use self::rows::FileFormat;
use self::stream::{Discard, StreamTarget, mark_stdout};
use crate::commands::Context;
use crate::commands::backup::record::RESTORE_MARKER;
use crate::commands::import::directory::{CHECKPOINT_FILE, WORK_DIR};
use crate::commands::import::record::{FIELD_NAMES, Record, quoted};
use crate::commands::import::{
    CHECKPOINT_INTERVAL, file_error, progress_bar, summary_line, with_notes,
};
use crate::errors::{self, nothing_applied};
use crate::files::{io_error, stop_signal};
use crate::output::Answer;

pub const HELP: &str = "\
PATH ends in .jsonl or .csv, is - for standard output, or else is a new or empty directory that gets one file per
key. Every format keeps binary data and the remaining TTLs, and `kvctl import` reads it back byte for byte. Keys are
not sorted. Keys with a lease, such as locks, are left out. Only you can read the files.

A file holds whole keys. In a directory, paths are relative to --prefix, so import it with the same --prefix.

An export is not a snapshot: it may miss writes that happen meanwhile. Use `kvctl backup` for a consistent copy.
Run an interrupted export again to resume it; with --force, it starts afresh. --timeout applies to each request.

Examples:
  kvctl export all.jsonl
  kvctl export users.csv --prefix user:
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
    /// Check PATH and count the keys, but write nothing
    #[arg(long)]
    dry_run: bool,
}

/// JSON output of `export`.
#[derive(Debug, Serialize)]
struct ExportView {
    /// The number of keys in the output, including the resumed ones.
    exported: u64,
    /// The total size of their values.
    bytes: u64,
    /// The number of keys that an earlier run had already written.
    resumed: u64,
    /// The number of keys that were left out because they have a lease.
    leased: u64,
    dry_run: bool,
    notes: Vec<String>,
}

/// Runs `kvctl export`.
pub async fn export(context: &Context, args: &Export) -> Result<Answer, Error> {
    let prefix = context.encoding.decode("prefix", args.prefix.as_deref().unwrap_or_default())?;
    let output = Output::of(&args.path, args.format, args.no_header)?;
    let is_relative = args.strip_prefix || output == Output::Directory;
    let removed_bytes = if is_relative { prefix.len() } else { 0 };
    let mark = |_: &Error| {
        if matches!(output, Output::Stdout(_)) && !args.dry_run {
            mark_stdout();
        }
    };
    let client = context.connect_for_bulk().await.inspect_err(mark)?;
    let cluster = client.routes().await.inspect_err(mark)?.cluster.to_string();

    let mut notes = Vec::new();
    let copied = copy(&client, args, output, cluster, &prefix, removed_bytes, &mut notes);
    let (progress, resumed) = match Box::pin(copied).await {
        Ok(copied) => copied,
        Err(error) => {
            let error = nothing_applied(error);
            let answer = errors::answer(&error, context.format, &context.endpoints, "");
            return Ok(with_notes(answer, context.format, &notes));
        }
    };
    if progress.leased > 0 {
        notes.push(format!(
            "keys left out because they have a lease, such as locks: {}",
            progress.leased
        ));
    }
    if progress.saw_restore {
        notes.push("a restore is running or was interrupted, so keys may be missing".to_owned());
    }
    if progress.keys == 0 {
        notes.push("the export has no keys".to_owned());
    }
    notes.extend(Box::pin(counter_note(context, &client, &prefix)).await);
    if removed_bytes > 0 && output != Output::Directory {
        notes.push("the keys lack the prefix; import them with the same --prefix".to_owned());
    }
    if args.no_header {
        notes.push(format!(
            "the columns are {}; import them with --no-header",
            FIELD_NAMES.join(",")
        ));
    }
    let has_slash = args.path.as_os_str().as_encoded_bytes().ends_with(b"/");
    if output == Output::Directory && args.path.extension().is_some() && !has_slash {
        notes.push(
            "the output is a directory; for one file, end its name in .jsonl or .csv".to_owned(),
        );
    }
    let Progress { keys: exported, value_bytes: bytes, leased, .. } = progress;
    let view = ExportView { exported, bytes, resumed, leased, dry_run: args.dry_run, notes };
    let verb = if args.dry_run { "would export" } else { "exported" };
    let mut answer =
        Answer::one(context.format, &view, |_| summary_line(verb, exported, bytes, resumed));
    if output.is_stream() {
        answer.err = String::from_utf8_lossy(&std::mem::take(&mut answer.out)).into_owned();
    }
    Ok(with_notes(answer, context.format, &view.notes))
}

/// Writes the keys under `prefix`. Returns the final progress, and the number of keys that were resumed.
async fn copy(
    client: &Client,
    args: &Export,
    output: Output,
    cluster: String,
    prefix: &Bytes,
    removed_bytes: usize,
    notes: &mut Vec<String>,
) -> Result<(Progress, u64), Error> {
    let job = format!("{cluster} {} {removed_bytes} {output:?}", hex::encode(prefix));
    let work = match output {
        Output::File(_) if !args.dry_run => Some(work_dir_of(&args.path)),
        Output::Directory if !args.dry_run => Some(args.path.join(WORK_DIR)),
        _ => None,
    };
    let has_checkpoint = || work.as_ref().is_some_and(|work| work.join(CHECKPOINT_FILE).exists());
    let was_interrupted = has_checkpoint();
    let (path, force, dry_run) = (args.path.clone(), args.force, args.dry_run);
    let opening = move || {
        if dry_run { check(&path, output, force) } else { open(&path, output, &job, force) }
    };
    let (target, progress) = on_files(&args.path, opening).await?;
    if !dry_run {
        client.admin().declare("export", &format!("prefix '{}'", prefix.escape_ascii())).await?;
    }
    let (resumed, token) = (progress.keys, progress.page_token.clone());
    if token.is_some() {
        let age = humantime::format_duration(progress.age());
        let remedy =
            if output == Output::Directory { "delete the directory" } else { "pass --force" };
        notes.push(format!(
            "resumed an export that started {age} ago, so {resumed} keys may be that old; {remedy} to start afresh"
        ));
    } else if was_interrupted {
        notes.push("discarded an interrupted export to this path, and started afresh".to_owned());
    }
    if work.is_some() && output != Output::Directory {
        let path = args.path.clone();
        for dir in on_files(&args.path, move || Ok(remove_abandoned(&path, &cluster))).await? {
            notes.push(format!(
                "removed {}, an export that was interrupted over a week ago",
                dir.display()
            ));
        }
    }
    let shares_terminal = output.is_stream() && io::stdout().is_terminal();
    let bar = if shares_terminal {
        ProgressBar::hidden()
    } else {
        progress_bar("exporting", resumed + progress.leased)
    };

    let (sender, pages) = mpsc::channel(1);
    let shown = bar.clone();
    let writing =
        on_files(&args.path, move || write_pages(target, progress, pages, removed_bytes, &shown));
    let scanning = async {
        let closed = sender.clone();
        tokio::select! {
            scanned = scan(client, KeyRange::prefix(prefix.clone()), token, sender, &bar) => scanned,
            () = closed.closed() => Ok(()),
            // A stream has nothing to clean up, and its writer may be blocked, so a signal ends the process.
            () = stop_signal(), if work.is_some() => Err(Error::refused(ErrorKind::Cancelled)),
        }
    };
    let (written, scanned) = tokio::join!(writing, Box::pin(scanning));
    let copied = written.map(|it| (it, resumed)).map_err(|error| scanned.err().unwrap_or(error));
    if let Some(work) = work.as_ref().filter(|_| copied.is_err() && has_checkpoint()) {
        let rest = if output == Output::Directory { &args.path } else { work };
        notes.push(format!("run the command again to resume, or delete {}", rest.display()));
    }
    copied
}

/// Runs file I/O outside the runtime's threads. An error of the kind `Other` is our own refusal of `path`.
async fn on_files<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(work).await;
    let done = done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
    done.map_err(|error| match error.kind() {
        io::ErrorKind::Other => file_error(path, &error.to_string()),
        _ if path.as_os_str() == "-" => io_error("write to", "standard output", &error),
        _ => io_error("write", path.display(), &error),
    })
}

/// Opens the output, and resumes it if it holds an interrupted run of `job`.
fn open(
    path: &Path,
    output: Output,
    job: &str,
    force: bool,
) -> io::Result<(Box<dyn Target>, Progress)> {
    let (file, layout) = match output {
        Output::File(layout) => return FileTarget::open(path, layout, job, force),
        Output::Directory => return DirectoryTarget::open(path, job, force),
        Output::Stdout(layout) => (io::stdout().as_fd().try_clone_to_owned()?.into(), layout),
        Output::Pipe(layout) => (File::options().write(true).open(path)?, layout),
    };
    Ok((StreamTarget::open(file, layout)?, Progress::default()))
}

/// Like [`open`] for a dry run: changes nothing, and returns a target that discards the records.
fn check(path: &Path, output: Output, force: bool) -> io::Result<(Box<dyn Target>, Progress)> {
    let written = match output {
        Output::Stdout(_) => None,
        Output::Pipe(_) => Some(path),
        Output::File(_) => check_replaceable(path, force).map(|()| path.parent())?,
        Output::Directory => DirectoryTarget::check(path, force).map(|()| Some(path))?,
    };
    let written = written.map(|written| Path::new(".").join(written.components().as_path()));
    if let Some(existing) = written.iter().flat_map(|it| it.ancestors()).find(|it| it.exists()) {
        if !output.is_stream() && !existing.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        rustix::fs::access(existing, Access::WRITE_OK)?;
    }
    Ok((Box::new(Discard), Progress::default()))
}

/// A note if `prefix` is a queue of `append`, whose counter is outside the prefix.
async fn counter_note(context: &Context, client: &Client, prefix: &Bytes) -> Option<String> {
    let counter = prefix.strip_suffix(b"/").filter(|it| routing_key(it).len() < it.len())?;
    if context.uses_tls() {
        // A forbidden read would show up in the audit log.
        let caller = client.who_am_i().await.ok()?;
        let may_read = caller.grants.iter().any(|it| it.read && counter.starts_with(&it.prefix));
        if caller.enabled && !may_read {
            return None;
        }
    }
    let value = client.get(prefix.slice_ref(counter)).await.ok()?.value?;
    let last: u64 = std::str::from_utf8(&value).ok()?.parse().ok()?;
    Some(format!(
        "the counter {} ({last}) is outside the prefix, so in a copy `append` continues after the highest entry; \
         omit the final slash to export the counter too",
        quoted(&String::from_utf8_lossy(counter))
    ))
}

/// Sends the pages of `range` until the scan ends or the receiver is dropped.
async fn scan(
    client: &Client,
    range: KeyRange,
    token: Option<Vec<u8>>,
    sender: mpsc::Sender<ScanPage>,
    bar: &ProgressBar,
) -> Result<(), Error> {
    // Only the progress bar needs the total.
    if !bar.is_hidden()
        && let Ok(counted) = client.count(range.clone()).await
    {
        bar.set_length(counted.count);
    }
    let scan = client.scan(range).unordered();
    let mut pages = if let Some(token) = token { scan.page_token(token) } else { scan }.pages();
    while let Some(page) = pages.next().await {
        if sender.send(page?).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Writes the pages without the first `removed_bytes` of each key, and finishes the output after the last page.
fn write_pages(
    mut target: Box<dyn Target>,
    mut progress: Progress,
    mut pages: mpsc::Receiver<ScanPage>,
    removed_bytes: usize,
    bar: &ProgressBar,
) -> io::Result<Progress> {
    let mut next_checkpoint = Instant::now();
    while let Some(page) = pages.blocking_recv() {
        for entry in page.entries {
            bar.inc(1);
            // An import would make a leased key permanent, and a lock would then never be released.
            if entry.has_lease {
                progress.leased += 1;
                continue;
            }
            if entry.key == RESTORE_MARKER {
                progress.saw_restore = true;
                continue;
            }
            let key = entry.key.slice(removed_bytes..);
            progress.keys += 1;
            progress.value_bytes += entry.value.len() as u64;
            target.write(&Record { key, value: entry.value, ttl: entry.expires_in })?;
        }
        let Some(token) = page.next_page_token else { return target.finish().map(|()| progress) };
        progress.page_token = Some(token.to_vec());
        if Instant::now() >= next_checkpoint {
            target.checkpoint(&progress)?;
            next_checkpoint = Instant::now() + CHECKPOINT_INTERVAL;
        }
    }
    target.abandon(&progress)?;
    Err(io::Error::other("the scan ended early"))
}
