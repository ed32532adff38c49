//! Runs CPU-bound work of several milliseconds, such as applying a large entry, without stalling the runtime.
//!
//! Other tasks, including heartbeats, move to another thread meanwhile. Concurrency is limited to the number of CPUs,
//! so that this work does not starve the rest of the node.

use std::thread::available_parallelism;

use annulus_runtime::blocking::in_place;
use tokio::sync::Semaphore;

pub(crate) struct LongWork(Semaphore);

impl LongWork {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(available_parallelism().map_or(1, usize::from)))
    }

    /// Waits for a permit, then runs `work` to completion. Dropping the future cancels only the wait.
    pub(crate) async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        // The semaphore is never closed.
        let _turn = self.0.acquire().await;
        in_place(work)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use annulus_runtime::{OnEnd, Tasks};
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_keep_running_during_cpu_bound_work() {
        let (from_other, other_ran) = sync_channel(1);
        let (done, outcome) = oneshot::channel();
        let tasks = Tasks::new();
        let others = tasks.clone();
        tasks.spawn("long", OnEnd::Ignore, async move {
            // This task is queued on the same worker thread.
            others.spawn("other", OnEnd::Ignore, async move { from_other.send(()).unwrap() });
            let until_it_ran = move || other_ran.recv_timeout(Duration::from_secs(20));
            done.send(LongWork::new().run(until_it_ran).await).unwrap();
        });
        outcome.await.unwrap().expect("the other task ran meanwhile");
    }
}
