//! A pool of threads that grows with demand and shrinks when it is idle.
//!
//! Unlike tokio's blocking pool, it never panics if a thread is refused. The job then waits for one of the pool's
//! threads, or goes back to the caller if the pool has none. Callers bound the queue.
//!
//! A job wakes the thread that became idle last, so that the surplus threads of a burst time out under a light load too.
//!
//! Invariant: while a job is queued, the pool has a thread.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io, thread};

use parking_lot::{Condvar, Mutex, MutexGuard};

const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

type Job = Box<dyn FnOnce() + Send>;

/// Runs blocking jobs in the order of their arrival. After a drop, its threads finish the queued jobs and exit.
pub struct ThreadPool {
    name: &'static str,
    max_threads: usize,
    stack_bytes: Option<usize>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// Wakes each idle thread. The last one became idle last.
    idle: Vec<Arc<Condvar>>,
    threads: usize,
    min_threads: usize,
    is_closed: bool,
}

impl ThreadPool {
    #[must_use]
    pub fn new(name: &'static str, max_threads: usize) -> Self {
        Self { name, max_threads, stack_bytes: None, shared: Arc::default() }
    }

    #[must_use]
    pub fn with_stack_bytes(mut self, stack_bytes: usize) -> Self {
        self.stack_bytes = Some(stack_bytes);
        self
    }

    /// Starts a thread, and keeps one from then on, so that [`Self::submit`] cannot fail.
    ///
    /// # Errors
    /// Fails if the operating system refuses the thread.
    pub fn keep_one_thread(&self) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        state.min_threads = 1;
        self.grow(&mut state).map_err(|error| crate::threads::refused(&error))
    }

    /// Queues `job`.
    ///
    /// # Errors
    /// Returns the job if the pool has no thread and cannot start one.
    pub fn submit<F: FnOnce() + Send + 'static>(&self, job: F) -> Result<(), F> {
        let mut state = self.shared.state.lock();
        if let Some(wake) = state.idle.pop() {
            wake.notify_one();
        } else if state.threads < self.max_threads {
            // A refusal matters only if it leaves the pool empty.
            let _ = self.grow(&mut state);
        }
        if state.threads == 0 {
            return Err(job);
        }
        state.jobs.push_back(Box::new(job));
        Ok(())
    }

    fn grow(&self, state: &mut State) -> io::Result<()> {
        let mut builder = thread::Builder::new().name(self.name.to_owned());
        if let Some(stack_bytes) = self.stack_bytes {
            builder = builder.stack_size(stack_bytes);
        }
        let shared = Arc::clone(&self.shared);
        builder.spawn(move || shared.work())?;
        state.threads += 1;
        Ok(())
    }
}

impl Shared {
    fn work(&self) {
        let mut state = self.state.lock();
        let wake = Arc::new(Condvar::new());
        let mut has_timed_out = false;
        loop {
            if let Some(job) = state.jobs.pop_front() {
                // The panic hook reports a panic, and the other jobs still need this thread.
                MutexGuard::unlocked(&mut state, || drop(catch_unwind(AssertUnwindSafe(job))));
                has_timed_out = false;
            } else if state.is_closed || (has_timed_out && state.threads > state.min_threads) {
                state.threads -= 1;
                return;
            } else {
                state.idle.push(Arc::clone(&wake));
                has_timed_out = wake.wait_for(&mut state, IDLE_TIMEOUT).timed_out();
                if has_timed_out {
                    state.idle.retain(|other| !Arc::ptr_eq(other, &wake));
                }
            }
        }
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.is_closed = true;
        for wake in state.idle.drain(..) {
            wake.notify_one();
        }
    }
}

impl fmt::Debug for ThreadPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ThreadPool").field("name", &self.name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    /// Every system refuses a thread with such a stack.
    const HUGE_STACK_BYTES: usize = 1 << 60;

    #[test]
    fn job_returns_to_the_caller_if_no_thread_starts() {
        let pool = ThreadPool::new("test", 8).with_stack_bytes(HUGE_STACK_BYTES);
        assert!(pool.submit(|| ()).is_err());
        assert!(pool.keep_one_thread().unwrap_err().to_string().contains("thread limit"));
    }

    #[test]
    fn light_load_leaves_the_other_threads_idle() {
        let pool = ThreadPool::new("test", 4);
        let run_one = || {
            let is_idle = |state: &State| state.idle.len() == state.threads;
            while !is_idle(&pool.shared.state.lock()) {
                thread::yield_now();
            }
            let (sender, id) = sync_channel(0);
            assert!(pool.submit(move || sender.send(thread::current().id()).unwrap()).is_ok());
            id.recv().unwrap()
        };
        (0..4).for_each(|_| pool.keep_one_thread().unwrap());
        assert_eq!(run_one(), run_one());
    }

    #[test]
    fn jobs_wait_for_the_only_thread_which_survives_a_panic() {
        let pool = ThreadPool::new("test", 8);
        pool.keep_one_thread().unwrap();
        let pool = pool.with_stack_bytes(HUGE_STACK_BYTES);
        assert!(pool.submit(|| panic!("on purpose")).is_ok());
        let (sender, numbers) = sync_channel(0);
        for number in 0..10 {
            let sender = sender.clone();
            assert!(pool.submit(move || sender.send(number).unwrap()).is_ok());
        }
        drop((pool, sender));
        assert!(numbers.iter().eq(0..10));
    }
}
