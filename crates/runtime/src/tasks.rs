//! Task supervision. Every task of the process is spawned here, with a name, an owner and an exit policy.
//!
//! No task outlives its [`Tasks`]: dropping the last clone aborts all running tasks. If an [`OnEnd::StopNode`] task
//! exits or panics, the node shuts down instead of serving with a component missing.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The effect of a task's exit on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnEnd {
    /// The node keeps running. For connections, requests and finite jobs.
    Ignore,
    /// The task is critical: the node stops if it returns or panics.
    StopNode,
}

/// Spawns and owns tasks. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Tasks(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    set: Mutex<JoinSet<()>>,
    alive: Alive,
    stop: watch::Sender<Option<String>>,
}

type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The number of running tasks and threads, by name.
type Alive = Arc<Mutex<BTreeMap<&'static str, usize>>>;

impl Default for Tasks {
    fn default() -> Self {
        Self::new()
    }
}

impl Tasks {
    #[must_use]
    pub fn new() -> Self {
        let stop = watch::Sender::new(None);
        Self(Arc::new(Inner { set: Mutex::new(JoinSet::new()), alive: Alive::default(), stop }))
    }

    /// Runs `task` until it finishes or the last clone of `self` is dropped.
    pub fn spawn<F>(&self, name: &'static str, on_end: OnEnd, task: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_boxed(name, on_end, Box::pin(task));
    }

    /// Not generic, because tokio generates four copies of its task code for each type of future.
    fn spawn_boxed(&self, name: &'static str, on_end: OnEnd, task: BoxedTask) {
        let guard = self.guard(name, on_end);
        let mut set = self.0.set.lock();
        while set.try_join_next().is_some() {}
        set.spawn(async move {
            let _guard = guard;
            task.await;
        });
    }

    /// Runs an endless `task` and cancels it at shutdown. If it exits earlier, the node stops.
    pub fn spawn_until_stop<F>(&self, name: &'static str, task: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let task: BoxedTask = Box::pin(task);
        let mut stop = self.0.stop.subscribe();
        self.spawn(name, OnEnd::StopNode, async move {
            tokio::select! {
                () = task => {}
                // `wait_for` also returns if the shutdown channel is closed.
                _ = stop.wait_for(Option::is_some) => {}
            }
        });
    }

    /// Runs blocking `work` on a named thread, with the same exit policy as a task. Threads cannot be aborted, so
    /// `work` must return when its input is closed.
    ///
    /// # Errors
    /// Fails if the operating system cannot create a thread.
    pub fn spawn_thread<F>(&self, name: &'static str, on_end: OnEnd, work: F) -> std::io::Result<()>
    where
        F: FnOnce() + Send + 'static,
    {
        let guard = self.guard(name, on_end);
        crate::threads::spawn(name, move || {
            let _guard = guard;
            work();
        })?;
        Ok(())
    }

    fn guard(&self, name: &'static str, on_end: OnEnd) -> EndGuard {
        *self.0.alive.lock().entry(name).or_default() += 1;
        EndGuard { name, on_end, alive: Arc::clone(&self.0.alive), stop: self.0.stop.clone() }
    }

    /// Requests shutdown. Only the first reason is kept.
    pub fn request_stop(&self, reason: &str) {
        request_stop(&self.0.stop, reason);
    }

    /// Returns a function that requests shutdown like [`Self::request_stop`], without keeping the tasks alive.
    pub fn stopper(&self) -> impl Fn(&str) + Send + Sync + 'static {
        let stop = self.0.stop.clone();
        move |reason| request_stop(&stop, reason)
    }

    /// Waits for a shutdown request and returns its reason. Cancel-safe.
    pub async fn stop_requested(&self) -> String {
        let mut stop = self.0.stop.subscribe();
        loop {
            if let Some(reason) = stop.borrow_and_update().clone() {
                return reason;
            }
            if stop.changed().await.is_err() {
                // Unreachable while `self` holds the sender. Never resolving is the safe fallback.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns whether shutdown has been requested.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0.stop.borrow().is_some()
    }

    /// Waits up to `limit` for all tasks to exit, then logs and aborts the rest. Call it after [`Self::request_stop`].
    pub async fn wind_down(&self, limit: Duration) {
        let mut set = std::mem::take(&mut *self.0.set.lock());
        let ended = async { while set.join_next().await.is_some() {} };
        if tokio::time::timeout(limit, ended).await.is_err() {
            tracing::warn!(
                tasks = ?self.0.alive.lock().iter().filter(|(_, count)| **count > 0).collect::<Vec<_>>(),
                "aborting tasks that did not exit in time"
            );
            set.abort_all();
        }
    }
}

fn request_stop(stop: &watch::Sender<Option<String>>, reason: &str) {
    stop.send_if_modified(|current| {
        let first = current.is_none();
        if first {
            *current = Some(reason.to_owned());
        }
        first
    });
}

struct EndGuard {
    name: &'static str,
    on_end: OnEnd,
    alive: Alive,
    stop: watch::Sender<Option<String>>,
}

impl Drop for EndGuard {
    fn drop(&mut self) {
        if let Some(count) = self.alive.lock().get_mut(self.name) {
            *count -= 1;
        }
        let panicked = std::thread::panicking();
        if panicked {
            tracing::error!(task = self.name, "a task panicked");
        }
        if self.on_end == OnEnd::StopNode && self.stop.borrow().is_none() {
            let outcome = if panicked { "panicked" } else { "ended" };
            request_stop(&self.stop, &format!("task {} {outcome}", self.name));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_node_stops_when_a_critical_task_exits() {
        let tasks = Tasks::new();
        tasks.spawn("bystander", OnEnd::Ignore, async {});
        tasks.spawn("vital", OnEnd::StopNode, async {});
        assert_eq!(tasks.stop_requested().await, "task vital ended");
        tasks.request_stop("later");
        assert_eq!(tasks.stop_requested().await, "task vital ended");
    }

    #[tokio::test]
    async fn endless_task_is_cancelled_at_shutdown() {
        let tasks = Tasks::new();
        tasks.spawn_until_stop("forever", std::future::pending());
        tasks.request_stop("enough");
        // If the task were not cancelled, this would wait for the full hour.
        tokio::time::pause();
        let started = tokio::time::Instant::now();
        tasks.wind_down(Duration::from_secs(3600)).await;
        assert!(started.elapsed() < Duration::from_secs(1));
        tasks.spawn_until_stop("early", async {});
        assert_eq!(tasks.stop_requested().await, "enough", "the first stop reason is kept");
    }

    #[tokio::test]
    async fn dropping_the_task_set_aborts_its_tasks() {
        let (alive, mut gone) = tokio::sync::oneshot::channel::<()>();
        let tasks = Tasks::new();
        tasks.spawn("forever", OnEnd::Ignore, async move {
            let _alive = alive;
            std::future::pending::<()>().await;
        });
        assert!(
            gone.try_recv().is_err_and(|e| e == tokio::sync::oneshot::error::TryRecvError::Empty)
        );
        drop(tasks);
        assert!(gone.await.is_err());
    }
}
