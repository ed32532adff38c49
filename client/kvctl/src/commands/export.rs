//! `export`: saves keys to a JSON lines file, a CSV file or a directory.
//!
//! An unordered scan feeds pages to a thread that writes them. Between pages, that thread saves the scan's page token
//! in a [`checkpoint`], from which the same command resumes after a failure or a kill.
//!
//! Invariants:
//! - Every key that exists throughout the export, including any interruption, is written exactly once.
//! - An incomplete export cannot be mistaken for a complete one: a file gets its name last, and a directory holds a
//!   checkpoint that `import` refuses.
//! - The user's files are replaced only with `--force`, and nothing is written outside the output.

#![expect(clippy::disallowed_methods, reason = "the user's files are never simulated")]

mod checkpoint;
mod directory;
mod file;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};

use annulus_client::{Client, Error, KeyRange, ScanPage};
use clap::Args;
use futures_util::StreamExt as _;
use indicatif::ProgressBar;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::checkpoint::{Progress, Target};
use self::directory::DirectoryTarget;
use self::file::{FileFormat, FileTarget};
use crate::commands::Context;
use crate::commands::import::record::Record;
use crate::commands::import::{
    CHECKPOINT_INTERVAL, blocking, file_error, progress_bar, summary_line, with_notes,
};
use crate::output::Answer;

pub const HELP: &str = "\
PATH ends in .jsonl or .csv, or else is a new or empty directory that gets one file per key. Every format keeps
binary data and the remaining TTLs, and `kvctl import` reads it back byte for byte. Keys are not sorted.

A file holds whole keys. In a directory, paths are relative to --prefix, so import it with the same --prefix.

An export is not a snapshot: it may miss writes that happen meanwhile. Use `kvctl backup` for a consistent copy.
Run an interrupted export again to resume it. --timeout applies to each request.

Examples:
  kvctl export all.jsonl
  kvctl export users.csv --prefix user:
  kvctl export ./site --prefix www/";

/// A path with one of these extensions was almost certainly not meant as a directory.
const UNSUPPORTED_EXTENSIONS: [&str; 10] =
    ["json", "tsv", "txt", "xls", "xlsx", "yaml", "gz", "zst", "zip", "tar"];

#[derive(Debug, Args)]
pub struct Export {
    /// File (.jsonl or .csv) or directory to create
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Export only the keys with this prefix
    #[arg(long, value_name = "P")]
    prefix: Option<String>,
    /// Remove the prefix from the keys in a file, as in a directory
    #[arg(long, requires = "prefix")]
    strip_prefix: bool,
    /// Replace the file if it exists; a directory is never replaced
    #[arg(long)]
    force: bool,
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
    notes: Vec<String>,
}

/// Runs `kvctl export`.
pub async fn export(context: &Context, args: &Export) -> Result<Answer, Error> {
    let prefix = context.encoding.decode("prefix", args.prefix.as_deref().unwrap_or_default())?;
    let failed = |why: String| file_error(&args.path, &why);
    let format = file_format(&args.path).map_err(failed)?;
    let removed_bytes = if args.strip_prefix || format.is_none() { prefix.len() } else { 0 };
    let client = context.connect_for_bulk().await?;
    let job =
        format!("{} {} {removed_bytes}", client.routes().await?.cluster, hex::encode(&prefix));

    let (path, force) = (args.path.clone(), args.force);
    let opening = move || open(&path, format, &job, force).map_err(|error| error.to_string());
    let (target, progress) = blocking(opening).await.map_err(failed)?;
    let (resumed, token) = (progress.keys, progress.page_token.clone());
    let bar = progress_bar("exporting", resumed);

    let (sender, pages) = mpsc::channel(1);
    let shown = bar.clone();
    let writing = blocking(move || {
        write_pages(target, progress, pages, removed_bytes, &shown)
            .map_err(|error| error.to_string())
    });
    let scanning = scan(&client, KeyRange::prefix(prefix), token, sender, &bar);
    let (written, scanned) = tokio::join!(writing, Box::pin(scanning));
    scanned?;
    let progress = written.map_err(failed)?;

    let mut notes = Vec::new();
    if removed_bytes > 0 && format.is_some() {
        notes.push("the keys lack the prefix; import them with the same --prefix".to_owned());
    }
    let view = ExportView { exported: progress.keys, bytes: progress.value_bytes, resumed, notes };
    let text = summary_line("exported", view.exported, view.bytes, resumed);
    Ok(with_notes(Answer::one(context.format, &view, |_| text), context.format, &view.notes))
}

/// The format of the file at `path`, or `None` for a directory.
fn file_format(path: &Path) -> Result<Option<FileFormat>, String> {
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Ok(None);
    }
    if path.as_os_str() == "-" || (path.exists() && !path.is_file()) {
        return Err("cannot export to a pipe or device; use `kvctl scan -o jsonl`".to_owned());
    }
    match path.extension().unwrap_or_default().to_string_lossy().to_lowercase().as_str() {
        "jsonl" | "ndjson" => Ok(Some(FileFormat::Jsonl)),
        "csv" => Ok(Some(FileFormat::Csv)),
        other if path.exists() || UNSUPPORTED_EXTENSIONS.contains(&other) => {
            Err("use a name that ends in .jsonl or .csv, or in / for a new directory".to_owned())
        }
        _ => Ok(None),
    }
}

/// Opens the output, and resumes it if it holds an interrupted run of `job`.
fn open(
    path: &Path,
    format: Option<FileFormat>,
    job: &str,
    force: bool,
) -> io::Result<(Box<dyn Target>, Progress)> {
    match format {
        Some(format) => FileTarget::open(path, format, job, force),
        None => DirectoryTarget::open(path, job),
    }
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
        // An import would make a leased key permanent, and a lock would then never be released.
        for entry in page.entries.into_iter().filter(|entry| !entry.has_lease) {
            let key = entry.key.slice(removed_bytes..);
            progress.keys += 1;
            progress.value_bytes += entry.value.len() as u64;
            target.write(&Record { key, value: entry.value, ttl: entry.expires_in })?;
            bar.inc(1);
        }
        let Some(token) = page.next_page_token else { return target.finish().map(|()| progress) };
        progress.page_token = Some(token.to_vec());
        if Instant::now() >= next_checkpoint {
            target.checkpoint(&progress)?;
            next_checkpoint = Instant::now() + CHECKPOINT_INTERVAL;
        }
    }
    target.checkpoint(&progress)?;
    Err(io::Error::other("the scan ended early; run the command again to resume"))
}
