//! Saves keys to a JSON lines file, a CSV file, a directory or a stream.
//!
//! An unordered scan feeds pages to a thread that writes them. Between pages, that thread saves the scan's page token
//! in a `checkpoint`, from which the same export resumes after a failure or a kill. The scan waits for the thread,
//! so memory use does not depend on the speed of the output. A snapshot reads its pages from a backup's cut instead.
//! The cut does not outlive the run, so a snapshot never resumes.
//!
//! Invariants:
//! - Every key without a lease that exists throughout the export, including any interruption, is written exactly once.
//!   The exceptions are the keys in which restores, mirrors and the autoscaler keep their state.
//! - All keys of a snapshot come from one cut.
//! - An incomplete export cannot be mistaken for a complete one: a file gets its name last, a directory holds a
//!   checkpoint that `import` refuses, and a stream ends with invalid text.
//! - The user's files are replaced only with `--force`, and only by a complete export that holds no resumed rows.

#![expect(clippy::disallowed_methods, reason = "the user's files are never simulated")]

mod checkpoint;
mod directory;
mod file;
mod output;
mod pages;
mod rows;
mod stream;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_client::{Client, Error, ErrorKind, KeyRange};
use annulus_types::reserved::RESTORE_MARKER;
use annulus_types::routing_key;
use bytes::Bytes;
use rustix::fs::Access;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::checkpoint::{Progress, Target};
use self::directory::DirectoryTarget;
use self::file::{FileTarget, check_replaceable, remove_abandoned, work_dir_of};
use self::output::Output;
use self::pages::{Page, Start, send_pages};
pub use self::rows::FileFormat;
use self::stream::{Discard, StreamTarget, mark_stdout};
use crate::connection::{Connection, may_read};
use crate::errors::{CopyError, file_error, nothing_applied};
use crate::files::io_error;
use crate::import::CHECKPOINT_INTERVAL;
use crate::import::directory::{CHECKPOINT_FILE, WORK_DIR};
use crate::mirror::{incomplete_note, is_local};
use crate::observer::{Meter, Observer, Silent, Stage};
use crate::record::{FIELD_NAMES, Record, quoted};
use crate::standby::is_standby;

/// The keys to export, and where they go.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// A `.jsonl` or `.csv` file, a new or empty directory, a pipe, or `-` for standard output.
    pub path: PathBuf,
    /// Exports only the keys with this prefix.
    pub prefix: Bytes,
    /// Removes the prefix from the keys in a file. A directory never has it.
    pub strip_prefix: bool,
    /// By default from the extension, or JSON lines for a stream.
    pub format: Option<FileFormat>,
    /// Omits the first row of CSV.
    pub no_header: bool,
    /// Starts afresh instead of resuming, and replaces an existing file.
    pub force: bool,
    /// Checks the path and counts the keys, but writes nothing.
    pub dry_run: bool,
    /// Exports the keys as of one instant, from a backup's cut. This needs read access to all keys, and cannot resume.
    pub snapshot: bool,
}

/// [`Options`] whose path is known to suit them.
#[derive(Debug)]
#[non_exhaustive]
pub struct Export {
    options: Options,
    output: Output,
    /// How much of each key is left out.
    removed_bytes: usize,
}

impl Export {
    /// Decides what the path means, and writes nothing.
    pub fn new(options: Options) -> Result<Self, Error> {
        let output = Output::of(&options.path, options.format, options.no_header)?;
        let is_relative = options.strip_prefix || output == Output::Directory;
        let removed_bytes = if is_relative { options.prefix.len() } else { 0 };
        Ok(Self { options, output, removed_bytes })
    }

    /// Whether the keys go to standard output, a pipe or a device.
    pub fn is_stream(&self) -> bool {
        self.output.is_stream()
    }

    /// Marks an export to standard output as incomplete. Call it if a failure prevents the call of [`run`].
    pub fn abandon(&self) {
        if matches!(self.output, Output::Stdout(_)) && !self.options.dry_run {
            mark_stdout();
        }
    }
}

/// The result of an export. The fields are the JSON output of `kvctl export`.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// The number of keys in the output, including the resumed ones.
    pub exported: u64,
    /// The total size of their values.
    pub bytes: u64,
    /// The number of keys that an earlier run had already written.
    pub resumed: u64,
    /// The number of keys that were left out because they have a lease. For a snapshot of a prefix, this is an upper
    /// bound, because a cut does not name such keys.
    pub leased: u64,
    pub dry_run: bool,
    pub notes: Vec<String>,
}

/// Writes the keys, or the rest of them if the same export was interrupted.
pub async fn run(
    connection: &Connection,
    export: &Export,
    observer: &dyn Observer,
) -> Result<Report, CopyError> {
    let Export { ref options, output, removed_bytes } = *export;
    let client = &connection.client;
    let cluster = client.routes().await.inspect_err(|_| export.abandon())?.cluster.to_string();
    if options.snapshot
        && let Some(caller) = Box::pin(connection.caller()).await
        && caller.enabled
        && !may_read(&caller.grants, b"")
    {
        export.abandon();
        return Err(Error::refused(ErrorKind::Forbidden).into());
    }
    let mut notes = Vec::new();
    let copying = Box::pin(copy(client, export, cluster, observer, &mut notes));
    let incomplete = Box::pin(incomplete_note(connection, &options.prefix));
    let (copied, incomplete, is_standby) =
        tokio::join!(copying, incomplete, is_standby(connection));
    notes.extend(incomplete);
    let (progress, resumed) = match copied {
        Ok(copied) => copied,
        Err(error) => return Err(CopyError::interrupted(nothing_applied(error), notes)),
    };
    if progress.leased > 0 {
        let is_bound = options.snapshot && !options.dry_run && !options.prefix.is_empty();
        notes.push(format!(
            "keys left out because they have a lease, such as locks: {}{}",
            if is_bound { "at most " } else { "" },
            progress.leased
        ));
    }
    if progress.local > 0 {
        notes.push(format!(
            "keys left out because they belong to a mirror, the autoscaler or a promotion: {}",
            progress.local
        ));
    }
    if is_standby {
        let note = "the cluster is a standby, so the keys may be a mix of two moments, or of an unfinished copy";
        notes.push(note.to_owned());
    } else if progress.saw_restore {
        notes.push("a restore is running or was interrupted, so keys may be missing".to_owned());
    }
    if progress.keys == 0 {
        notes.push("the export has no keys".to_owned());
    }
    notes.extend(Box::pin(counter_note(connection, &options.prefix)).await);
    if removed_bytes > 0 && output != Output::Directory {
        notes.push("the keys lack the prefix; import them with the same --prefix".to_owned());
    }
    if options.no_header {
        notes.push(format!(
            "the columns are {}; import them with --no-header",
            FIELD_NAMES.join(",")
        ));
    }
    let has_slash = options.path.as_os_str().as_encoded_bytes().ends_with(b"/");
    if output == Output::Directory && options.path.extension().is_some() && !has_slash {
        notes.push(
            "the output is a directory; for one file, end its name in .jsonl or .csv".to_owned(),
        );
    }
    let Progress { keys: exported, value_bytes: bytes, leased, .. } = progress;
    Ok(Report { exported, bytes, resumed, leased, dry_run: options.dry_run, notes })
}

/// Writes the keys. Returns the final progress, and the number of keys that were resumed.
async fn copy(
    client: &Client,
    export: &Export,
    cluster: String,
    observer: &dyn Observer,
    notes: &mut Vec<String>,
) -> Result<(Progress, u64), Error> {
    let Export { ref options, output, removed_bytes } = *export;
    let prefix = &options.prefix;
    let kind = if options.snapshot { " snapshot" } else { "" };
    let job = format!("{cluster} {} {removed_bytes} {output:?}{kind}", hex::encode(prefix));
    let work = match output {
        Output::File(_) if !options.dry_run => Some(work_dir_of(&options.path)),
        Output::Directory if !options.dry_run => Some(options.path.join(WORK_DIR)),
        _ => None,
    };
    let has_checkpoint = || work.as_ref().is_some_and(|work| work.join(CHECKPOINT_FILE).exists());
    let was_interrupted = has_checkpoint();
    let (path, force, dry_run) = (options.path.clone(), options.force, options.dry_run);
    let is_snapshot = options.snapshot;
    let opening = move || {
        if is_snapshot && output == Output::Directory {
            DirectoryTarget::check_empty(&path)?;
        }
        if dry_run { check(&path, output, force) } else { open(&path, output, &job, force) }
    };
    let (target, progress) = on_files(&options.path, opening).await?;
    let progress = Progress { is_snapshot, ..progress };
    if !dry_run {
        client.admin().declare("export", &format!("prefix '{}'", prefix.escape_ascii())).await?;
    }
    let (resumed, token) = (progress.keys, progress.page_token.clone());
    if token.is_some() {
        notes.push(resumed_note(&progress, output));
    } else if was_interrupted {
        notes.push("discarded an interrupted export to this path, and started afresh".to_owned());
    }
    if work.is_some() && output != Output::Directory {
        let path = options.path.clone();
        for dir in on_files(&options.path, move || Ok(remove_abandoned(&path, &cluster))).await? {
            notes.push(format!(
                "removed {}, an export that was interrupted over a week ago",
                dir.display()
            ));
        }
    }
    let meter = observer.start(Stage::Exporting, resumed + progress.leased);

    let (sender, pages) = mpsc::channel(1);
    let shown = Arc::clone(&meter);
    let writing = on_files(&options.path, move || {
        write_pages(target, progress, pages, removed_bytes, &*shown)
    });
    // A dry run does not pause the cluster's writes for a cut.
    let start = if is_snapshot && !dry_run { Start::Cut(observer) } else { Start::Scan(token) };
    // A stream has nothing to clean up, and its writer may be blocked, so it cannot be cancelled.
    let canceller: &dyn Observer = if work.is_some() { observer } else { &Silent };
    let range = KeyRange::prefix(prefix.clone());
    let scanning = send_pages(client, range, start, sender, &*meter, canceller);
    let (written, scanned) = tokio::join!(writing, Box::pin(scanning));
    let copied = written.map(|it| (it, resumed)).map_err(|error| scanned.err().unwrap_or(error));
    if let Some(work) = work.as_ref().filter(|_| copied.is_err() && has_checkpoint()) {
        let rest = if output == Output::Directory { &options.path } else { work };
        let advice = if is_snapshot {
            "a snapshot cannot resume, so"
        } else {
            "run the command again to resume, or"
        };
        notes.push(format!("{advice} delete {}", rest.display()));
    }
    copied
}

fn resumed_note(progress: &Progress, output: Output) -> String {
    let (age, keys) = (humantime::format_duration(progress.age()), progress.keys);
    let remedy =
        if output == Output::Directory { "choose another directory" } else { "pass --force" };
    format!(
        "resumed an export that started {age} ago, so {keys} keys may be that old; {remedy} to start afresh"
    )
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
async fn counter_note(connection: &Connection, prefix: &Bytes) -> Option<String> {
    let counter = prefix.strip_suffix(b"/").filter(|it| routing_key(it).len() < it.len())?;
    if connection.uses_tls {
        // A forbidden read would show up in the audit log.
        let caller = connection.caller().await?;
        if caller.enabled && !may_read(&caller.grants, counter) {
            return None;
        }
    }
    let value = connection.client.get(prefix.slice_ref(counter)).await.ok()?.value?;
    let last: u64 = std::str::from_utf8(&value).ok()?.parse().ok()?;
    Some(format!(
        "the counter {} ({last}) is outside the prefix, so in a copy `append` continues after the highest entry; \
         omit the final slash to export the counter too",
        quoted(&String::from_utf8_lossy(counter))
    ))
}

/// Writes the pages without the first `removed_bytes` of each key, and finishes the output after the last page.
fn write_pages(
    mut target: Box<dyn Target>,
    mut progress: Progress,
    mut pages: mpsc::Receiver<Page>,
    removed_bytes: usize,
    meter: &dyn Meter,
) -> io::Result<Progress> {
    let mut next_checkpoint = Instant::now();
    while let Some(page) = pages.blocking_recv() {
        progress.leased += page.leased;
        meter.advance(page.leased);
        for record in page.records {
            meter.advance(1);
            if record.key == RESTORE_MARKER {
                progress.saw_restore = true;
                continue;
            }
            if is_local(&record.key) {
                progress.local += 1;
                continue;
            }
            let key = record.key.slice(removed_bytes..);
            progress.keys += 1;
            progress.value_bytes += record.value.len() as u64;
            target.write(&Record { key, ..record })?;
        }
        if page.is_last {
            return target.finish().map(|()| progress);
        }
        progress.page_token = page.next_token;
        if Instant::now() >= next_checkpoint {
            target.checkpoint(&progress)?;
            next_checkpoint = Instant::now() + CHECKPOINT_INTERVAL;
        }
    }
    target.abandon(&progress)?;
    Err(io::Error::other("the scan ended early"))
}
