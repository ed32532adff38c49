//! A non-blocking stderr for nodes.
//!
//! A stalled log collector, a paused terminal or a hung log disk blocks every thread that writes to stderr. A node
//! therefore hands its lines to a bounded queue, and only the queue's worker thread ever blocks. A line is dropped and
//! counted if the queue is full or the write fails. Before the process exits, it waits a bounded time for the worker.

use std::io::{self, Write};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_runtime::threads;
use parking_lot::{Condvar, Mutex};
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder};

/// The queue's capacity, about 1 MiB of typical log lines.
const MAX_QUEUED_LINES: usize = 4_096;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: OnceLock<LineQueue> = OnceLock::new();

/// The queue in front of this process's stderr.
pub(crate) fn queue() -> &'static LineQueue {
    QUEUE.get_or_init(|| LineQueue::spawn(io::stderr()))
}

/// Starts the queue's thread unless it runs already. [`queue`] would panic if that thread were refused.
pub(crate) fn start() -> io::Result<()> {
    if QUEUE.get().is_none() {
        // The trace exporter starts two more.
        threads::check_available(3)?;
        queue();
    }
    Ok(())
}

/// Writes `message` after all queued lines, and waits a bounded time for it.
pub(crate) fn print_and_flush(message: &str) {
    if start().is_err() {
        // A closed stream is no reason to fail.
        let _ = writeln!(io::stderr(), "{message}");
        return;
    }
    queue().push(format!("{message}\n").as_bytes());
    flush();
}

/// Waits a bounded time until the queued lines are written.
pub(crate) fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.drain(FLUSH_TIMEOUT);
    }
}

/// A bounded, lossy queue in front of a writer that may block. Each write counts as one line.
pub(crate) struct LineQueue {
    sender: NonBlocking,
    progress: Arc<Progress>,
}

#[derive(Default)]
struct Progress {
    counts: Mutex<LineCounts>,
    advanced: Condvar,
}

#[derive(Default)]
struct LineCounts {
    /// Lines submitted to the queue, including those that did not fit.
    offered: u64,
    /// Lines that the worker has tried to write, successfully or not.
    finished: u64,
    failed: u64,
    /// The value of `finished` when [`LineQueue::drain`] last timed out.
    stalled_at: Option<u64>,
}

impl LineQueue {
    fn spawn(output: impl Write + Send + 'static) -> Self {
        let progress = Arc::new(Progress::default());
        let (sender, guard) = NonBlockingBuilder::default()
            .buffered_lines_limit(MAX_QUEUED_LINES)
            .lossy(true)
            .thread_name("stderr")
            .finish(CountingWriter { output, progress: Arc::clone(&progress) });
        // Skip the guard's destructor; `drain` does the flushing. If the queue is full, the destructor prints to
        // stdout, which is often the same blocked pipe.
        std::mem::forget(guard);
        Self { sender, progress }
    }

    fn push(&self, line: &[u8]) {
        // The lock keeps `offered` consistent with the sender's count of overflows.
        let mut counts = self.progress.counts.lock();
        counts.offered += 1;
        // A lossy sender neither blocks nor fails.
        let _ = self.sender.clone().write_all(line);
    }

    fn overflowed(&self) -> u64 {
        self.sender.error_counter().dropped_lines() as u64
    }

    pub(crate) fn is_half_full(&self) -> bool {
        let counts = self.progress.counts.lock();
        counts.offered - self.overflowed() >= counts.finished + MAX_QUEUED_LINES as u64 / 2
    }

    /// Lines lost to a full queue or a failed write.
    pub(crate) fn dropped_lines(&self) -> u64 {
        self.overflowed() + self.progress.counts.lock().failed
    }

    /// Waits until the queued lines are written. Returns at once if the output is still stuck since the last timeout,
    /// so that repeated panics cannot tie up the runtime's threads.
    fn drain(&self, timeout: Duration) {
        let mut counts = self.progress.counts.lock();
        if counts.stalled_at == Some(counts.finished) {
            return;
        }
        let queued = counts.offered - self.overflowed();
        let is_pending = |counts: &mut LineCounts| counts.finished < queued;
        self.progress.advanced.wait_while_for(&mut counts, is_pending, timeout);
        counts.stalled_at = is_pending(&mut counts).then_some(counts.finished);
    }
}

impl Write for &LineQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if !line.is_empty() {
            self.push(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The worker's end of the queue. The output must be unbuffered.
struct CountingWriter<W> {
    output: W,
    progress: Arc<Progress>,
}

impl<W: Write> Write for CountingWriter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let written = self.output.write_all(line);
        let mut counts = self.progress.counts.lock();
        counts.finished += 1;
        counts.failed += u64::from(written.is_err());
        self.progress.advanced.notify_all();
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(30);

    /// An output that blocks while the test holds its lock.
    #[derive(Clone, Default)]
    struct Output(Arc<Mutex<Vec<u8>>>);

    impl Write for Output {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.lock().write(line)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn every_line_is_written_in_order_or_counted_as_dropped() {
        let output = Output::default();
        let queue = LineQueue::spawn(output.clone());
        let blocked = output.0.lock();
        let offered = 2 * MAX_QUEUED_LINES as u64;
        for number in 0..offered {
            queue.push(format!("{number}\n").as_bytes());
        }
        assert!(queue.is_half_full());
        drop(blocked);
        queue.drain(LONG);
        assert!(!queue.is_half_full());

        let text = String::from_utf8(output.0.lock().clone()).unwrap();
        let written: Vec<u64> = text.lines().map(|line| line.parse().unwrap()).collect();
        assert!(written.is_sorted());
        // The worker may hold one line outside the queue.
        assert!((MAX_QUEUED_LINES..=MAX_QUEUED_LINES + 1).contains(&written.len()));
        assert_eq!(written.len() as u64 + queue.dropped_lines(), offered);
    }

    #[test]
    fn drain_does_not_wait_again_while_the_output_stays_blocked() {
        let output = Output::default();
        let queue = LineQueue::spawn(output.clone());
        let _blocked = output.0.lock();
        queue.push(b"line\n");
        queue.drain(Duration::from_millis(1));

        let (done, drained) = std::sync::mpsc::sync_channel(1);
        std::thread::spawn(move || {
            queue.drain(2 * LONG);
            done.send(())
        });
        drained.recv_timeout(LONG).unwrap();
    }
}
