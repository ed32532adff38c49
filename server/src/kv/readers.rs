//! Runs disk reads on blocking threads, so that they never stall the runtime (R3).
//!
//! The thread handoff costs several times as much as a cached read. Callers therefore read cached rows in their own
//! task, and batch the disk reads of a request into one read, whose lookups the engine overlaps.
//!
//! # Invariants
//!
//! - At most [`MAX_RUNNING`] reads run at once, and fewer if they may be large or the memory budget is small.
//! - At most [`NODE_QUEUED_READS`] reads are running or queued. Further reads fail at once with `Overloaded`.
//! - A running read keeps its permits until it finishes, even if its caller has gone, so a hung disk does not pile up
//!   threads.
//!
//! A read that misses its deadline fails with `DeadlineExceeded`. A panic is propagated to the calling task.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use annulus_runtime::{Blocking, ThreadPool};
use annulus_types::limits::{MULTI_GET_BYTES, NODE_QUEUED_READS, VALUE_BYTES};
use annulus_types::{Error, ErrorKind, Limit};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use super::budget::RETRY_AFTER_MS;

/// The maximum number of threads for reads: enough to saturate a disk, and far below the runtime's limit.
const MAX_RUNNING: usize = 64;
/// The number of threads for scans, which need more CPU time than disk time.
const MAX_RUNNING_SCANS: usize = 4;
/// A read takes one concurrency slot for each multiple of this size that it may return.
const SLOT_BYTES: usize = 2 * VALUE_BYTES;
/// The minimum number of concurrency slots: enough for two of the largest reads.
const MIN_SLOTS: usize = 2 * MULTI_GET_BYTES / SLOT_BYTES;

/// Reads have their own pool of blocking threads. Those of the node's runtime take turns as its workers, so a burst of
/// reads would leave a busy node with dozens of threads, each with a worker's share of the allocator's free pages.
/// The permits of [`Readers`] limit its size.
static THREADS: LazyLock<ThreadPool> = LazyLock::new(|| ThreadPool::new("reader", usize::MAX));

/// Limits the concurrency of disk reads.
pub(crate) struct Readers {
    blocking: Blocking,
    running: Arc<Semaphore>,
    admitted: Arc<Semaphore>,
    started: AtomicU64,
}

impl Readers {
    pub(super) fn new(blocking: Blocking, reply_bytes: usize) -> Self {
        Self::bounded(
            blocking,
            (reply_bytes / VALUE_BYTES).clamp(MIN_SLOTS, MAX_RUNNING),
            NODE_QUEUED_READS,
        )
    }

    pub(crate) fn for_scans(blocking: Blocking) -> Self {
        Self::bounded(blocking, MAX_RUNNING_SCANS, NODE_QUEUED_READS)
    }

    pub(super) fn bounded(blocking: Blocking, running: usize, admitted: usize) -> Self {
        Self {
            blocking,
            running: Arc::new(Semaphore::new(running)),
            admitted: Arc::new(Semaphore::new(admitted)),
            started: AtomicU64::new(0),
        }
    }

    /// The number of reads that have been admitted so far.
    pub(super) fn started(&self) -> u64 {
        self.started.load(Ordering::Relaxed)
    }

    /// Runs `read`, which returns up to `max_bytes`. Dropping the future does not cancel a running read.
    ///
    /// # Errors
    /// `Overloaded`, `DeadlineExceeded`, or `NotReady` during shutdown.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        deadline: Instant,
        max_bytes: usize,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let Ok(admitted) = Arc::clone(&self.admitted).try_acquire_owned() else {
            return Err(Error::overloaded(Limit::ReadQueue, RETRY_AFTER_MS));
        };
        self.started.fetch_add(1, Ordering::Relaxed);
        let slots = (max_bytes / SLOT_BYTES).clamp(1, MIN_SLOTS) as u32;
        let running = Arc::clone(&self.running).acquire_many_owned(slots);
        let blocking = self.blocking;
        let job = async move {
            let Ok(running) = running.await else { return Err(stopping()) };
            let permits = (admitted, running);
            let work = move || {
                let found = read();
                drop(permits);
                found
            };
            match blocking {
                Blocking::Aside => run_on_thread(work).await,
                Blocking::Inline => blocking.run(work).await.map_err(|_| stopping()),
            }
        };
        match timeout_at(deadline, job).await {
            Ok(found) => found,
            Err(_) => {
                let stage = "reading from disk".to_owned();
                Err(Error::refused(ErrorKind::DeadlineExceeded { stage }))
            }
        }
    }
}

async fn run_on_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let (sender, outcome) = oneshot::channel();
    let job = move || drop(sender.send(catch_unwind(AssertUnwindSafe(work))));
    if let Err(job) = THREADS.submit(job) {
        // The process is at its thread limit, but the runtime keeps a reserve.
        let job: Box<dyn FnOnce() + Send> = Box::new(job);
        Blocking::Aside.run_detached(job);
    }
    let found = outcome.await.map_err(|_| stopping())?;
    Ok(found.unwrap_or_else(|panic| resume_unwind(panic)))
}

fn stopping() -> Error {
    let reason = "the node is shutting down".to_owned();
    Error::not_ready(reason)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use super::*;

    fn later() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[tokio::test]
    async fn reads_run_on_another_thread() {
        let here = thread::current().id();
        assert_ne!(
            Readers::new(Blocking::Aside, 0).run(later(), 0, || thread::current().id()).await,
            Ok(here)
        );
    }

    #[tokio::test]
    async fn concurrent_reads_are_limited_and_keep_their_permit_until_they_finish() {
        let readers = Readers::bounded(Blocking::Aside, 1, 2);
        let (begun, has_begun) = mpsc::channel();
        let (end, ends) = mpsc::channel::<()>();
        let hanging = readers.run(later(), 0, move || {
            begun.send(()).unwrap();
            // Blocks until the test drops the sender.
            let _ = ends.recv();
        });
        let mut hanging = Box::pin(hanging);
        let stopped = timeout_at(Instant::now(), &mut hanging).await;
        assert!(stopped.is_err(), "the first read must block");
        has_begun.recv().unwrap();

        let waiting = readers.run(Instant::now(), 0, || ()).await.unwrap_err();
        assert!(matches!(waiting.kind, ErrorKind::DeadlineExceeded { .. }), "{waiting:?}");

        let mut second = Box::pin(readers.run(later(), 0, || 2));
        assert!(timeout_at(Instant::now(), &mut second).await.is_err(), "only one read may run");
        let third = readers.run(later(), 0, || 3).await.unwrap_err();
        assert_eq!(third.limit(), Some(Limit::ReadQueue));

        // The first read keeps its permit after its caller has gone.
        drop(hanging);
        assert!(timeout_at(Instant::now(), &mut second).await.is_err());
        drop(end);
        assert_eq!(second.await, Ok(2));
        assert_eq!(readers.run(later(), 0, || 3).await, Ok(3));
    }

    #[tokio::test]
    #[should_panic(expected = "boom")]
    async fn panic_in_a_read_propagates_to_the_caller() {
        let _ = Readers::new(Blocking::Aside, 0).run(later(), 0, || panic!("boom")).await;
    }
}
