//! Runs disk I/O and CPU-heavy work without stalling other async tasks.

use std::any::Any;
use std::cell::Cell;
use std::io;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, block_in_place, spawn_blocking, yield_now};

/// Calls of [`in_place`] belong to one burst if they are less than this far apart.
const BURST_GAP: Duration = Duration::from_micros(200);
/// A burst waits for its handover at this call, and again whenever its length has doubled.
const BURST_CALLS: u64 = 8;
/// Limits that wait, because the operating system may refuse the thread.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(200);

thread_local! {
    /// The length of this thread's current burst, and when its last call ended.
    static BURST: Cell<Option<(u64, Instant)>> = const { Cell::new(None) };
    static IS_IN_PLACE: Cell<bool> = const { Cell::new(false) };
}

/// Runs blocking work in the calling task, after moving the thread's other tasks to another worker. Outside a
/// multi-threaded runtime, it simply calls `work`.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) if !IS_IN_PLACE.get() => {
            let mut call = BurstCall::begin();
            block_in_place(|| {
                call.wait_for_handover();
                work()
            })
        }
        _ => work(),
    }
}

/// Keeps a burst of short calls from starting a thread each.
///
/// tokio asks for a thread to take over the worker, and takes the worker back if the call ends first. The next call
/// then asks for another thread. A busy node keeps these, because tokio uses its threads in turn, and each holds
/// megabytes of allocator pages. Once a thread has taken over, the task's further calls need none.
struct BurstCall {
    number: u64,
}

impl BurstCall {
    fn begin() -> Self {
        let number = match BURST.get() {
            Some((calls, ended)) if ended.elapsed() < BURST_GAP => calls.saturating_add(1),
            _ => 1,
        };
        IS_IN_PLACE.set(true);
        Self { number }
    }

    fn wait_for_handover(&mut self) {
        if self.number >= BURST_CALLS && self.number.is_power_of_two() {
            // Blocking jobs start in order, so this one follows the handover.
            let (started, has_started) = sync_channel::<()>(0);
            drop(spawn_blocking(move || drop(started)));
            if has_started.recv_timeout(HANDOVER_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
                // The rest of the burst does not wait again.
                self.number = u64::MAX;
            }
        }
    }
}

impl Drop for BurstCall {
    #[expect(clippy::disallowed_methods, reason = "simulations have no multi-threaded runtime")]
    fn drop(&mut self) {
        IS_IN_PLACE.set(false);
        BURST.set(Some((self.number, Instant::now())));
    }
}

type Done = Box<dyn Any + Send>;

/// Selects where blocking work runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocking {
    /// On tokio's blocking thread pool.
    Aside,
    /// In the calling task. Simulations use this because other threads cannot follow simulated time.
    Inline,
}

impl Blocking {
    /// Runs `work`. Dropping the future does not cancel work that has started.
    ///
    /// # Errors
    /// Fails if `work` panicked, or never started because the runtime is shutting down.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let done = self.run_boxed(Box::new(|| Box::new(work()))).await?;
        Ok(*done.downcast().expect("`work` returns a T"))
    }

    /// Not generic, because tokio generates its task code anew for each type of closure.
    async fn run_boxed(self, work: Box<dyn FnOnce() -> Done + Send>) -> Result<Done, JoinError> {
        match self {
            Self::Aside => spawn_blocking(work).await,
            Self::Inline => {
                let done = work();
                // Yield so that other tasks can run between two inline jobs.
                yield_now().await;
                Ok(done)
            }
        }
    }

    /// Like [`Blocking::run`], but flattens the I/O result of `work`.
    pub async fn run_io<T: Send + 'static>(
        self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.run(work).await.map_err(io::Error::other).flatten()
    }

    /// Runs `work` in the background. With `Inline`, or outside a runtime, it runs before this call returns.
    pub fn run_detached(self, work: impl FnOnce() + Send + 'static) {
        match Handle::try_current() {
            Ok(runtime) if self == Self::Aside => drop(runtime.spawn_blocking(work)),
            Ok(_) | Err(_) => work(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn burst_of_short_calls_starts_few_threads() {
        let threads = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&threads);
        // Threads start as slowly as on a busy machine.
        let start = move || {
            counter.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(20));
        };
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).on_thread_start(start).build().unwrap();
        let burst = runtime.spawn(async { (0..1_000).for_each(|_| in_place(|| ())) });
        runtime.block_on(burst).unwrap();
        drop(runtime);
        assert!(threads.load(Ordering::Relaxed) < 50, "{threads:?}");
    }
}
