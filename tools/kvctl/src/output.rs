//! Command output: the [`Answer`] type, which is built in full before it is written, JSON helpers and tables.
//!
//! Data goes to standard output and messages to standard error. Output is never coloured, so `NO_COLOR` has no effect.
//! A reader that closes the pipe early is not an error. A command that handles signals, or has work to do meanwhile,
//! writes with `print` or `notice`, so that a full pipe stops nothing else.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::Duration;

use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

pub use annulus_text::json::json_line;
pub use annulus_text::table::{Column, ColumnSpec, Table, commas, numbers, or_dash, pairs, words};

use crate::{exit, signals};

/// How long a command waits for a notice to be written, which keeps it ahead of other output.
const NOTICE_PATIENCE: Duration = Duration::from_millis(250);
const MAX_NOTICE_BYTES: usize = 64 * 1024;

static NOTICES: Notices = Notices(Mutex::new(String::new()));

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable aligned columns
    Table,
    /// One JSON document on one line
    Json,
    /// One JSON document per list item, each on its own line
    Jsonl,
    /// Only the value, as in NAME=$(kvctl get user:1 -o value)
    Value,
}

/// A command's complete output and exit code.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Answer {
    pub out: Vec<u8>,
    pub err: String,
    pub code: u8,
}

impl Answer {
    /// Plain text on standard output.
    #[must_use]
    pub fn text(out: String) -> Self {
        Self { out: out.into_bytes(), ..Self::default() }
    }

    /// Formats one item as JSON, or by calling `table`.
    pub fn one<T: Serialize>(format: Format, view: &T, table: impl FnOnce(&T) -> String) -> Self {
        Self::text(match format {
            Format::Table | Format::Value => table(view),
            Format::Json | Format::Jsonl => json_line(view),
        })
    }

    /// Formats a list as JSON, as JSON lines, or by calling `table`.
    pub fn list<T: Serialize>(
        format: Format,
        views: &[T],
        table: impl FnOnce(&[T]) -> String,
    ) -> Self {
        Self::text(match format {
            Format::Table | Format::Value => table(views),
            Format::Json => json_line(views),
            Format::Jsonl => views.iter().map(json_line).collect(),
        })
    }

    /// Prints the output and returns the exit code.
    #[must_use]
    pub fn deliver(self) -> u8 {
        let mut out = std::io::stdout().lock();
        let written = out.write_all(&self.out).and_then(|()| out.flush());
        let mut err = std::io::stderr().lock();
        NOTICES.drain(&mut err);
        // A failure to write to standard error cannot be reported anywhere.
        let _ = err.write_all(self.err.as_bytes());
        match written {
            Ok(()) => self.code,
            Err(error) if error.kind() == ErrorKind::BrokenPipe => self.code,
            Err(error) => {
                let _ = writeln!(err, "error: could not write the output: {error}");
                // The command ran, but the caller cannot know its result.
                exit::UNKNOWN
            }
        }
    }

    /// Like [`Self::deliver`], but a stop signal ends the wait for a full pipe even if the command has handled signals.
    pub(crate) async fn deliver_unless_stopped(self) -> u8 {
        if !signals::has_handlers() && !signals::is_hurried() {
            return self.deliver();
        }
        let undelivered = if self.out.is_empty() { self.code } else { exit::UNKNOWN };
        tokio::select! {
            code = tokio::task::spawn_blocking(|| self.deliver()) => code.unwrap_or(undelivered),
            () = signals::output_deadline() => undelivered,
        }
    }
}

/// Writes to `stream` on another thread, so that a full pipe delays only this future. The write goes on if the future
/// is dropped. It does not take the lock of a standard stream, which the command's last output needs.
pub(crate) async fn print(stream: impl AsFd, bytes: Vec<u8>) -> io::Result<()> {
    let mut file = File::from(stream.as_fd().try_clone_to_owned()?);
    tokio::task::spawn_blocking(move || file.write_all(&bytes)).await?
}

/// Writes a line to standard error. If that pipe is full, the line is queued, and precedes the command's last message.
#[doc(hidden)]
pub fn notice(line: &str) {
    NOTICES.push(line, || io::stderr().lock());
}

/// The lines that wait for a stream. Only the holder of the stream's lock takes them, which keeps their order.
struct Notices(Mutex<String>);

impl Notices {
    fn push<W: Write>(&'static self, line: &str, lock: impl FnOnce() -> W + Send + 'static) {
        let mut lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let has_writer = !lines.is_empty();
        if lines.len() < MAX_NOTICE_BYTES {
            lines.extend([line, "\n"]);
            if lines.len() >= MAX_NOTICE_BYTES {
                lines
                    .push_str("warning: further messages are left out until this output is read\n");
            }
        }
        drop(lines);
        if !has_writer {
            let (done, is_done) = mpsc::sync_channel(1);
            annulus_runtime::threads::spawn_detached("notice", move || {
                self.drain(&mut lock());
                let _ = done.send(());
            });
            let _ = is_done.recv_timeout(NOTICE_PATIENCE);
        }
    }

    fn drain(&self, stream: &mut impl Write) {
        let lines = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        // A closed stream is no reason to fail.
        let _ = stream.write_all(lines.as_bytes());
    }
}

/// Creates a progress line from an `indicatif` template. The line is drawn on stderr if that is a
/// terminal, and is cleared on drop.
///
/// # Panics
/// If `template` is invalid.
#[must_use]
pub fn progress_line(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::no_length().with_style(style)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn full_pipe_delays_only_the_write() {
        let (mut reader, writer) = io::pipe().unwrap();
        let mut write = Box::pin(print(writer, vec![0; 1 << 20]));
        assert!(futures_util::FutureExt::now_or_never(&mut write).is_none());
        io::Read::read_exact(&mut reader, &mut vec![0; 1 << 20]).unwrap();
        write.await.unwrap();
    }

    #[test]
    fn notices_for_a_blocked_stream_are_queued_in_order() {
        static QUEUE: Notices = Notices(Mutex::new(String::new()));
        let (_unblock, blocked) = mpsc::sync_channel::<()>(1);
        QUEUE.push("first", move || {
            let _ = blocked.recv();
            io::sink()
        });
        for _ in 0..MAX_NOTICE_BYTES {
            QUEUE.push("next", io::sink);
        }
        let mut written = Vec::new();
        QUEUE.drain(&mut written);
        assert!(written.starts_with(b"first\nnext\n") && written.ends_with(b"output is read\n"));
        assert!(written.len() < 2 * MAX_NOTICE_BYTES);
    }

    #[test]
    fn list_prints_as_one_json_document_or_as_one_line_per_item() {
        let table = |items: &[u32]| format!("{} items\n", items.len());
        let printed = |format| Answer::list(format, &[1, 2], table).out;
        assert_eq!(printed(Format::Table), b"2 items\n");
        assert_eq!(printed(Format::Json), b"[1,2]\n");
        assert_eq!(printed(Format::Jsonl), b"1\n2\n");
    }
}
