//! Starts threads in a process whose thread limit may be reached at any time, such as a container with `pids.max`.
//!
//! A process starts the threads that it cannot work without at startup, and fails there with a clear error. All later
//! threads only add concurrency: if one is refused, its work waits for a thread that exists.
//!
//! The threads of a burst must also exit again, because each one that has served as a runtime worker keeps a megabyte
//! or more of allocator pages.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::runtime::{Builder, Runtime};

use crate::Blocking;

/// The number of threads that a runtime keeps for blocking work.
const RESERVE_THREADS: usize = 4;
/// A runtime's idle thread exits after this time. tokio wakes its idle threads in turn, so it keeps as many of them as
/// it gets blocking jobs in this time. With its default of 10 s, even a light load would keep hundreds.
const KEEP_ALIVE: Duration = Duration::from_millis(250);
/// Below [`KEEP_ALIVE`], but above half of it, so that the reserve's own jobs keep no further threads alive.
const RESERVE_INTERVAL: Duration = Duration::from_millis(150);
/// How often, and how many times, a check looks whether the kernel has released a probe. A debugger can hold one.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_micros(100);
const MAX_RELEASE_POLLS: usize = 20_000;

/// Explains the error of a refused thread, which by itself says only "Resource temporarily unavailable".
#[must_use]
pub fn refused(error: &io::Error) -> io::Error {
    let advice = "raise the thread limit (pids.max, TasksMax or ulimit -u)";
    io::Error::new(error.kind(), format!("cannot start a thread: {error}; {advice}"))
}

/// Starts a named thread.
///
/// # Errors
/// Fails if the operating system refuses the thread.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    thread::Builder::new().name(name.to_owned()).spawn(work).map_err(|error| refused(&error))
}

/// Runs `work` on a thread that nobody joins. If that is refused, falls back to [`Blocking::run_detached`].
pub fn spawn_detached(name: &str, work: impl FnOnce() + Send + 'static) {
    let slot = Arc::new(Mutex::new(Some(work)));
    let run = move || {
        let work = slot.lock().take().expect("the work runs once");
        work();
    };
    if spawn(name, run.clone()).is_err() {
        Blocking::Aside.run_detached(run);
    }
}

/// Checks that `count` more threads can run. Call it before a library that panics or hangs if a thread is refused.
///
/// # Errors
/// Fails if the operating system refuses one of them.
pub fn check_available(count: usize) -> io::Result<()> {
    let gate = Arc::new(RwLock::new(()));
    let closed = gate.write();
    let mut probes = Vec::new();
    for _ in 0..count {
        let gate = Arc::clone(&gate);
        probes.push(spawn("probe", move || {
            drop(gate.read());
            own_task_dir()
        })?);
    }
    drop(closed);
    for probe in probes {
        if let Some(task_dir) = probe.join().expect("a probe only waits") {
            wait_for_release(&task_dir);
        }
    }
    Ok(())
}

/// The calling thread's directory in `/proc`, on a system that has one.
fn own_task_dir() -> Option<PathBuf> {
    let task = std::fs::read_link("/proc/thread-self").ok()?;
    Some(Path::new("/proc").join(task))
}

/// Waits until a joined thread no longer counts against the limit. Linux wakes its joiner before it releases it.
fn wait_for_release(task_dir: &Path) {
    for _ in 0..MAX_RELEASE_POLLS {
        if !task_dir.exists() {
            return;
        }
        thread::sleep(RELEASE_POLL_INTERVAL);
    }
}

/// Builds a multi-threaded runtime on which `spawn_blocking` and `block_in_place` survive a refused thread.
///
/// tokio panics in that case, unless the runtime has a thread besides its workers. One blocking job therefore runs
/// until shutdown. It also keeps a few more threads from exiting, which take the work that tokio then queues.
///
/// # Errors
/// Fails if the operating system refuses the runtime's threads or its other resources.
pub fn build_runtime(builder: &mut Builder) -> io::Result<Runtime> {
    // This is tokio's default, which its builder does not reveal.
    let configured = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|text| text.parse().ok());
    let workers: usize =
        configured.unwrap_or_else(|| thread::available_parallelism().map_or(1, usize::from));
    check_available(workers + 1 + RESERVE_THREADS)?;
    let runtime = builder.enable_all().thread_keep_alive(KEEP_ALIVE).build()?;
    let (running, shutdown) = sync_channel(0);
    runtime.spawn(async move {
        // The runtime drops its tasks before it waits for its blocking jobs.
        let _running = running;
        std::future::pending::<()>().await;
    });
    runtime.spawn_blocking(move || keep_reserve(shutdown));
    Ok(runtime)
}

fn keep_reserve(shutdown: Receiver<()>) {
    loop {
        // The jobs overlap, so each wakes or starts a thread of its own.
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write();
        for _ in 0..RESERVE_THREADS {
            let gate = Arc::clone(&gate);
            Blocking::Aside.run_detached(move || drop(gate.read()));
        }
        drop(closed);
        if shutdown.recv_timeout(RESERVE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return;
        }
        let are_jobs_waiting = Arc::strong_count(&gate) > 1;
        if are_jobs_waiting {
            // The reserve is busy, or it has exited during a pause of the process and cannot be replaced. This thread
            // therefore works off the queue, and the loop continues in the job at its end.
            return Blocking::Aside.run_detached(move || keep_reserve(shutdown));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    #[test]
    fn threads_of_a_burst_exit_under_a_light_load() {
        const BURST_THREADS: usize = 64;
        const JOB_INTERVAL: Duration = Duration::from_millis(25);
        let threads = Arc::new(AtomicUsize::new(0));
        let started = Arc::clone(&threads);
        let stopped = Arc::clone(&threads);
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1);
        builder.on_thread_start(move || {
            started.fetch_add(1, Ordering::Relaxed);
        });
        builder.on_thread_stop(move || {
            stopped.fetch_sub(1, Ordering::Relaxed);
        });
        let runtime = build_runtime(&mut builder).unwrap();

        let all_running = Arc::new(Barrier::new(BURST_THREADS + 1));
        for _ in 0..BURST_THREADS {
            let all_running = Arc::clone(&all_running);
            runtime.spawn_blocking(move || all_running.wait());
        }
        all_running.wait();

        let light_load = async {
            while threads.load(Ordering::Relaxed) > BURST_THREADS / 2 {
                Blocking::Aside.run(|| ()).await.unwrap();
                tokio::time::sleep(JOB_INTERVAL).await;
            }
        };
        let shrunk = runtime.block_on(async { tokio::time::timeout(TIMEOUT, light_load).await });
        assert!(shrunk.is_ok(), "{threads:?} threads remain");
    }

    #[test]
    fn blocking_jobs_run_even_if_the_reserve_has_no_threads() {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).max_blocking_threads(1);
        let runtime = build_runtime(&mut builder).unwrap();
        for number in 0..3 {
            let job = async { tokio::time::timeout(TIMEOUT, Blocking::Aside.run(|| ())).await };
            assert!(matches!(runtime.block_on(job), Ok(Ok(()))), "job {number} did not run");
        }
    }

    #[test]
    fn reserve_does_not_keep_a_runtime_from_shutting_down() {
        let runtime = build_runtime(&mut Builder::new_multi_thread()).unwrap();
        assert_eq!(runtime.block_on(Blocking::Aside.run(|| 7)).unwrap(), 7);
        drop(runtime);
    }
}
