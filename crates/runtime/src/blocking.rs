//! Runs disk I/O and CPU-heavy work without stalling other async tasks.

use std::any::Any;
use std::io;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, block_in_place, spawn_blocking, yield_now};

/// Runs blocking work in the calling task, after moving the thread's other tasks to another worker. Outside a
/// multi-threaded runtime, it simply calls `work`.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
        _ => work(),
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
