//! `watch`: prints changes as they happen, one line each.
//!
//! A position is saved only after its events were written, so a command that is killed may repeat some events when it
//! resumes, but never skips one.

use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use annulus_client::{Change, ChangeKind, Error, Position, WatchEvent, Watcher};
use annulus_text::json::{BytesField, json_line};
use annulus_text::units::count_in;
use clap::Args;
use rustix::process::Signal;
use serde::Serialize;

use crate::context::Context;
use crate::input::{read_file_if_any, replace_file};
use crate::output::{Answer, Format, print};
use crate::signals::{Signals, output_deadline};

pub const HELP: &str = "\
Runs until Ctrl-C, and follows leader changes and restarts without losing or repeating a change. Changes
are ordered within a shard, so keys with the same {tag} have one order. JSON output has one document per
line. --timeout applies only to the start.

Examples:
  kvctl watch config/mode
  kvctl watch --prefix user: --initial -o jsonl
  kvctl watch --prefix '{jobs}/' --position-file jobs.position
  kvctl watch deploy/done --limit 1";

const FILE_FIELD: &str = "position-file";
const MAX_FILE_BYTES: u64 = 1024 * 1024;
/// Lines are written once no event is ready, or once they have this size.
const MAX_PENDING_BYTES: usize = 32 * 1024;
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct Watch {
    /// The key to watch
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    key: Option<String>,
    /// Watch all keys that start with this text; it is not a pattern
    #[arg(long, value_name = "P")]
    prefix: Option<String>,
    /// First list the existing keys
    #[arg(long, conflicts_with = "from")]
    initial: bool,
    /// Resume after a position that an earlier watch of the same key or prefix printed
    #[arg(long, value_name = "TOKEN", conflicts_with = "position_file")]
    from: Option<String>,
    /// Keep the position in this file. If the file has one, resume from it and ignore --initial
    #[arg(long, value_name = "FILE")]
    position_file: Option<PathBuf>,
    /// Add the position to every line of JSON
    #[arg(long)]
    show_position: bool,
    /// Stop after this many changes
    #[arg(long, value_name = "N", value_parser = count_in(1..=u64::MAX))]
    limit: Option<u64>,
}

/// JSON output of one line.
#[derive(Debug, Default, Serialize)]
struct LineView {
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(flatten)]
    key: Option<BytesField>,
    #[serde(flatten)]
    value: Option<BytesField>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_in_ms: Option<u128>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    initial: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    position: Option<String>,
}

pub async fn watch(context: &Context, args: &Watch) -> Result<Answer, Error> {
    let mut watcher = Box::pin(start(context, args)).await?;
    // SIGTERM needs a handler only if there is a position to save.
    let stops = if args.position_file.is_some() {
        &[Signal::INT, Signal::TERM][..]
    } else {
        &[Signal::INT]
    };
    let signals = Signals::listen_even_if_ignored(stops)?;
    let mut output = Output {
        context,
        args,
        signals,
        pending: Vec::new(),
        is_open: true,
        is_stopped: false,
        saved: None,
    };
    output.save(&watcher).await?;
    output.notice("ready", "watching; press Ctrl-C to stop", &watcher).await?;
    let mut saves = tokio::time::interval(SAVE_INTERVAL);
    let mut left = args.limit.unwrap_or(u64::MAX);
    while output.is_open && !output.is_stopped && left > 0 {
        let event = tokio::select! {
            biased;
            _ = output.signals.next() => {
                output.is_stopped = true;
                break;
            }
            _ = saves.tick(), if args.position_file.is_some() => None,
            event = watcher.next(), if output.pending.len() < MAX_PENDING_BYTES => Some(event),
            () = std::future::ready(()), if !output.pending.is_empty() => {
                output.flush().await?;
                continue;
            }
        };
        match event {
            None => output.save(&watcher).await?,
            Some(Ok(WatchEvent::Change(change))) => {
                output.change(&change, &watcher);
                left -= 1;
            }
            Some(Ok(WatchEvent::Synced)) => {
                output.notice("synced", "all existing keys were listed", &watcher).await?;
            }
            Some(Ok(_)) => {}
            Some(Err(error)) => {
                output.save(&watcher).await?;
                return Err(error);
            }
        }
    }
    output.save(&watcher).await?;
    if !output.is_open {
        return Ok(Answer::default());
    }
    let position = watcher.position().to_string();
    let err = match context.format {
        _ if args.position_file.is_some() => String::new(),
        Format::Json | Format::Jsonl => json_line(&serde_json::json!({ "position": position })),
        Format::Table => format!("to continue, use --from {position}\n"),
        Format::Value => String::new(),
    };
    Ok(Answer { err, ..Answer::default() })
}

async fn start(context: &Context, args: &Watch) -> Result<Watcher, Error> {
    let target = match &args.prefix {
        Some(prefix) => context.encoding.decode("prefix", prefix)?,
        None => context.encoding.decode_key(args.key.as_deref().unwrap_or_default())?,
    };
    let position = match (&args.from, &args.position_file) {
        (Some(text), _) => Some(text.parse::<Position>()?),
        (None, Some(path)) => {
            let content = read_file_if_any(FILE_FIELD, path, MAX_FILE_BYTES).await?;
            let text = String::from_utf8_lossy(&content);
            let is_blank = text.trim_start_matches('\u{feff}').trim().is_empty();
            let parsed = (!is_blank).then(|| text.parse::<Position>()).transpose();
            parsed.map_err(|_| {
                let why = format!("{} holds no position; use a new file", path.display());
                Error::bad_request(FILE_FIELD, why)
            })?
        }
        (None, None) => None,
    };
    let client = context.connect_for_bulk().await?;
    let watch =
        if args.prefix.is_some() { client.watch_prefix(target) } else { client.watch(target) };
    match position {
        Some(position) => watch.resume(position).await,
        None if args.initial => watch.initial().await,
        None => watch.await,
    }
}

/// Writes lines and saves positions.
struct Output<'a> {
    context: &'a Context,
    args: &'a Watch,
    signals: Signals,
    /// The lines that have not been written yet.
    pending: Vec<u8>,
    /// False once a line could not be written. The position is then past a line that nobody has read.
    is_open: bool,
    is_stopped: bool,
    saved: Option<Position>,
}

impl Output<'_> {
    /// Writes the pending lines, and then saves the position.
    async fn save(&mut self, watcher: &Watcher) -> Result<(), Error> {
        self.flush().await?;
        let Some(path) = self.args.position_file.as_ref().filter(|_| self.is_open) else {
            return Ok(());
        };
        let position = watcher.position();
        if self.saved.as_ref() != Some(&position) {
            replace_file(FILE_FIELD, path, format!("{position}\n").into()).await?;
            self.saved = Some(position);
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Error> {
        let lines = std::mem::take(&mut self.pending);
        if lines.is_empty() || !self.is_open {
            return Ok(());
        }
        match self.write(io::stdout(), lines).await {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => self.is_open = false,
            Err(error) => {
                return Err(Error::bad_request("output", format!("cannot write: {error}")));
            }
        }
        Ok(())
    }

    /// A pipe that stays full after a stop signal counts as closed.
    async fn write(&mut self, stream: impl AsFd, bytes: Vec<u8>) -> io::Result<()> {
        let mut write = pin!(print(stream, bytes));
        if !self.is_stopped {
            tokio::select! {
                written = &mut write => return written,
                _ = self.signals.next() => self.is_stopped = true,
            }
        }
        tokio::select! {
            written = write => written,
            () = output_deadline() => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    async fn notice(
        &mut self,
        kind: &'static str,
        text: &str,
        watcher: &Watcher,
    ) -> Result<(), Error> {
        match self.context.format {
            Format::Json | Format::Jsonl => {
                self.json(LineView { kind, ..LineView::default() }, watcher)
            }
            Format::Table => {
                self.flush().await?;
                // A failure to write to standard error cannot be reported anywhere.
                let _ = self.write(io::stderr(), format!("{text}\n").into()).await;
            }
            Format::Value => {}
        }
        Ok(())
    }

    fn change(&mut self, change: &Change, watcher: &Watcher) {
        let is_put = change.kind == ChangeKind::Put;
        match self.context.format {
            Format::Json | Format::Jsonl => {
                let key = Some(BytesField::new("key", &change.key));
                let value = is_put.then(|| BytesField::new("value", &change.value));
                let view = LineView {
                    kind: change.kind.as_str(),
                    key,
                    value,
                    version: Some(change.version.0),
                    expires_in_ms: change.expires_in.map(|left| left.as_millis()),
                    initial: change.is_initial,
                    position: None,
                };
                self.json(view, watcher);
            }
            Format::Table => {
                let (kind, key) = (change.kind.as_str(), self.cell(&change.key));
                let value =
                    if is_put { format!("  {}", self.cell(&change.value)) } else { String::new() };
                self.pending.extend(format!("{kind:<6}  {key}{value}\n").as_bytes());
            }
            // A deleted key has an empty line.
            Format::Value => self.pending.extend([&change.value[..], b"\n"].concat()),
        }
    }

    fn json(&mut self, view: LineView, watcher: &Watcher) {
        let position = self.args.show_position.then(|| watcher.position().to_string());
        self.pending.extend(json_line(&LineView { position, ..view }).as_bytes());
    }

    /// Keeps a key or value on one line, so that it cannot pass for another change.
    fn cell(&self, bytes: &[u8]) -> String {
        self.context.encoding.cell(bytes).0
    }
}
