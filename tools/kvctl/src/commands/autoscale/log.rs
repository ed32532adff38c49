//! The autoscaler's output. Lines wait in a bounded queue, so that a full pipe stops neither a step nor a signal.
//!
//! Lines that do not fit are dropped, and the next line that fits is preceded by their number.

use std::os::fd::AsFd;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};

use annulus_runtime::Clock;
use annulus_text::units::counted;
use serde::Serialize;
use tokio::sync::mpsc::{self, Receiver, Sender};

use crate::output::{self, Format, json_line};

const MAX_QUEUED_LINES: usize = 1_024;
/// How long the last lines may delay the exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// JSON output of `autoscale`.
#[derive(Serialize)]
struct Line<'a> {
    time: String,
    action: &'a str,
    nodes: Option<u32>,
    target: Option<u32>,
    reason: &'a str,
}

pub struct Log {
    format: Format,
    queue: Sender<String>,
    dropped_lines: AtomicU64,
}

impl Log {
    /// Also returns the queue, for [`write_during`].
    pub fn new(format: Format) -> (Self, Receiver<String>) {
        let (queue, lines) = mpsc::channel(MAX_QUEUED_LINES);
        (Self { format, queue, dropped_lines: AtomicU64::new(0) }, lines)
    }

    /// Prints a line, with the current and the wanted count if they are known. Returns whether the output is open.
    pub fn print(&self, action: &str, counts: Option<(u32, u32)>, reason: &str) -> bool {
        if self.queue.capacity() < 2 {
            self.dropped_lines.fetch_add(1, Relaxed);
        } else {
            if let dropped @ 1.. = self.dropped_lines.swap(0, Relaxed) {
                let lines = counted(dropped, "line");
                self.send("error", None, &format!("dropped {lines}, because the output was full"));
            }
            self.send(action, counts, reason);
        }
        !self.queue.is_closed()
    }

    fn send(&self, action: &str, counts: Option<(u32, u32)>, reason: &str) {
        let now = UNIX_EPOCH + Duration::from_millis(Clock::real().wall_ms());
        let time = humantime::format_rfc3339_seconds(now).to_string();
        let line = if self.format == Format::Table {
            let counts = counts.map(|(nodes, target)| format!("{nodes} -> {target}  "));
            format!("{time}  {action:<9}  {}{reason}\n", counts.unwrap_or_default())
        } else {
            let (nodes, target) = counts.unzip();
            json_line(&Line { time, action, nodes, target, reason })
        };
        let _ = self.queue.try_send(line);
    }
}

/// Writes the queue to `stream` during `work`, which owns the [`Log`], and then waits briefly for the last lines. The
/// queue closes once the reader has gone.
pub async fn write_during<T>(
    mut work: impl Future<Output = T> + Unpin,
    mut lines: Receiver<String>,
    stream: impl AsFd,
) -> T {
    let mut writing = pin!(async move {
        while let Some(line) = lines.recv().await {
            let written = output::print(&stream, line.into_bytes()).await;
            if written.is_err_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe) {
                break;
            }
        }
    });
    let ended = tokio::select! {
        ended = &mut work => ended,
        () = &mut writing => return work.await,
    };
    let _ = tokio::time::timeout(FLUSH_TIMEOUT, writing).await;
    ended
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn last_line_is_written_before_the_exit() {
        let ((log, lines), (reader, writer)) = (Log::new(Format::Table), std::io::pipe().unwrap());
        let work = Box::pin(async move { log.print("done", None, "") });
        assert!(write_during(work, lines, writer).await);
        assert!(std::io::read_to_string(reader).unwrap().contains("done"));
    }

    #[test]
    fn unread_lines_are_dropped_and_counted() {
        let (log, mut lines) = Log::new(Format::Table);
        assert!((0..MAX_QUEUED_LINES + 4).all(|_| log.print("hold", None, "")));
        while lines.try_recv().is_ok() {}
        log.print("done", None, "");
        assert!(lines.try_recv().unwrap().contains("dropped 5 lines"));
        assert!(lines.try_recv().unwrap().contains("done"));
        drop(lines);
        assert!(!log.print("hold", None, ""));
    }
}
