//! A set of client tasks that can be awaited together.
//!
//! Clients exit on their own when the run tells them to stop. A client that panics or is aborted is reported as an
//! error, because its observations are missing and the run would prove nothing.

use annulus_runtime::{OnEnd, Tasks};
use anyhow::{Result, ensure};
use tokio::sync::mpsc;

/// Tracks spawned client tasks and whether each ran to completion.
#[derive(Debug)]
pub(crate) struct ClientTasks {
    tasks: Tasks,
    members: u64,
    alive: mpsc::Sender<()>,
    completed: mpsc::Receiver<()>,
}

impl ClientTasks {
    pub(crate) fn new(tasks: &Tasks) -> Self {
        let (alive, completed) = mpsc::channel(1);
        Self { tasks: tasks.clone(), members: 0, alive, completed }
    }

    pub(crate) fn add(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        let alive = self.alive.clone();
        self.members += 1;
        self.tasks.spawn("client", OnEnd::Ignore, async move {
            work.await;
            // The receiver is gone if the run has already failed.
            let _ = alive.send(()).await;
        });
    }

    /// Waits for all clients. Fails if any of them panicked or was aborted.
    pub(crate) async fn join(self) -> Result<()> {
        let Self { members, alive, mut completed, .. } = self;
        drop(alive);
        let mut count = 0;
        while completed.recv().await.is_some() {
            count += 1;
        }
        ensure!(
            count == members,
            "{} of {members} clients did not run to completion",
            members - count
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn panics() {
        panic!("simulated client panic")
    }

    #[tokio::test]
    async fn panicking_client_is_reported() {
        let tasks = Tasks::new();
        let mut client_tasks = ClientTasks::new(&tasks);
        client_tasks.add(async {});
        client_tasks.add(async {});
        client_tasks.join().await.unwrap();
        let mut client_tasks = ClientTasks::new(&tasks);
        client_tasks.add(async {});
        client_tasks.add(panics());
        assert!(client_tasks.join().await.unwrap_err().to_string().contains("1 of 2"));
    }
}
