//! Keeps the jobs of one connection in order on each key, without making each wait for a round trip.
//!
//! - A job for the executor's queue enters it once its predecessors have entered it or finished. The queue keeps their
//!   order from there.
//! - Consecutive native commands of one kind and key form a *group*, which its first job executes with one call.
//! - Any other job starts once its predecessors have finished.
//!
//! A job never finishes before its predecessors have taken effect, so only the last job of each key is remembered.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prometheus::Histogram;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use crate::job::Job;
use crate::late::{LateWrites, Ticket};
use crate::limits::RETRY_TIME;
use crate::native::{self, GroupKind};
use crate::optimistic::{Executor, is_queued, receive};
use crate::reply::Reply;

const BEHIND_LATE_WRITE: &str =
    "TRYAGAIN a closed connection kept writing these keys for 5 s; nothing was changed";

pub struct Order {
    connection: i64,
    late: Arc<LateWrites>,
    /// Oldest first.
    running: VecDeque<Arc<Started>>,
    /// The last running job of each key.
    last_jobs: HashMap<Bytes, Arc<Started>>,
    has_input_ended: bool,
}

struct Started {
    job: Arc<Job>,
    ticket: Arc<Ticket>,
    /// Has no permits, and is closed when the job has entered the queue or finished.
    entered: Semaphore,
    group: Option<Arc<Group>>,
}

struct Group {
    kind: GroupKind,
    /// The jobs after the first. `None` once the group has started.
    followers: Mutex<Option<Vec<Follower>>>,
}

type Follower = (Arc<Job>, oneshot::Sender<Reply>);

impl Order {
    pub fn new(connection: i64, late: Arc<LateWrites>) -> Self {
        let (running, last_jobs) = (VecDeque::new(), HashMap::new());
        Self { connection, late, running, last_jobs, has_input_ended: false }
    }

    /// Returns the future that executes a job with keys, and records its duration in `seconds`.
    pub fn start(
        &mut self,
        executor: Arc<Executor>,
        job: Arc<Job>,
        seconds: Histogram,
    ) -> BoxFuture<'static, Reply> {
        let (ticket, must_wait) = self.late.admit(self.connection, &job.keys);
        let kind = GroupKind::of(&job);
        let (group, reply) = match kind.filter(|_| !must_wait).and_then(|it| self.join(it, &job)) {
            Some((group, reply)) => (Some(group), Some(reply)),
            None => {
                let new = |kind| Arc::new(Group { kind, followers: Mutex::new(Some(Vec::new())) });
                (kind.map(new), None)
            }
        };
        let started = Arc::new(Started { job, ticket, entered: Semaphore::new(0), group });
        let keys = started.job.keys.iter();
        let earlier: Vec<Arc<Started>> = keys
            .filter_map(|key| self.last_jobs.insert(key.clone(), Arc::clone(&started)))
            .collect();
        self.running.push_back(Arc::clone(&started));
        if self.has_input_ended {
            self.publish(&started);
        }
        let late = must_wait.then(|| Arc::clone(&self.late));
        Box::pin(async move {
            let mut began = Instant::now();
            let reply = match reply {
                Some(reply) => {
                    drop(earlier);
                    receive(reply).await
                }
                None => {
                    let may_run = started.wait(late, earlier).await;
                    began = Instant::now();
                    started.execute(&executor, may_run).await
                }
            };
            seconds.observe(began.elapsed().as_secs_f64());
            started.entered.close();
            started.ticket.finished.close();
            reply
        })
    }

    /// Forgets the oldest job, which has finished or is abandoned.
    pub fn finish(&mut self) {
        let Some(started) = self.running.pop_front() else { return };
        started.ticket.finished.close();
        for key in &started.job.keys {
            if self.last_jobs.get(key).is_some_and(|last| Arc::ptr_eq(last, &started)) {
                self.last_jobs.remove(key);
            }
        }
        if self.has_input_ended {
            self.late.remove(&started.job.keys, &started.ticket);
        }
    }

    /// Makes later jobs of other connections wait for the writes of this one, whose client may have gone.
    pub fn end_input(&mut self) {
        if !std::mem::replace(&mut self.has_input_ended, true) {
            self.running.iter().for_each(|started| self.publish(started));
        }
    }

    fn publish(&self, started: &Started) {
        if started.job.commands.iter().any(|command| !command.spec.is_read_only) {
            self.late.insert(&started.job.keys, &started.ticket);
        }
    }

    /// Adds a job to the group of its predecessor, unless that is of another kind or has started.
    fn join(
        &self,
        kind: GroupKind,
        job: &Arc<Job>,
    ) -> Option<(Arc<Group>, oneshot::Receiver<Reply>)> {
        let last = self.last_jobs.get(job.keys.first()?)?;
        let group = last.group.as_ref().filter(|group| group.kind == kind)?;
        let (sender, reply) = oneshot::channel();
        group.followers.lock().as_mut()?.push((Arc::clone(job), sender));
        Some((Arc::clone(group), reply))
    }
}

impl Drop for Order {
    fn drop(&mut self) {
        while !self.running.is_empty() {
            self.finish();
        }
    }
}

impl Started {
    /// Waits for the job's turn. Returns false if the late writes take too long.
    async fn wait(&self, late: Option<Arc<LateWrites>>, earlier: Vec<Arc<Self>>) -> bool {
        let may_run = match late {
            Some(late) => {
                timeout(RETRY_TIME, late.wait(&self.job.keys, &self.ticket)).await.is_ok()
            }
            None => true,
        };
        let enters_queue = may_run && is_queued(&self.job);
        for other in earlier {
            let gate = if enters_queue { &other.entered } else { &other.ticket.finished };
            let _closed = gate.acquire().await;
        }
        may_run
    }

    /// Executes the job, and the rest of its group.
    async fn execute(&self, executor: &Arc<Executor>, may_run: bool) -> Reply {
        let (job, connection) = (&self.job, self.ticket.connection);
        let followers: Vec<Follower> =
            self.group.as_ref().and_then(|group| group.followers.lock().take()).unwrap_or_default();
        if may_run && is_queued(job) {
            let reply = executor.enqueue(job, connection, Instant::now() + RETRY_TIME);
            self.entered.close();
            return receive(reply).await;
        } else if may_run && followers.is_empty() {
            return executor.execute(job, connection).await;
        }
        let (mut jobs, senders): (Vec<_>, Vec<_>) = followers.into_iter().unzip();
        jobs.insert(0, Arc::clone(job));
        let mut replies = if may_run {
            Box::pin(native::execute_group(&executor.client, &jobs)).await.unwrap_or_default()
        } else {
            vec![Reply::Error(BEHIND_LATE_WRITE.to_owned()); jobs.len()]
        };
        for job in &jobs[replies.len()..] {
            replies.push(executor.execute(job, connection).await);
        }
        for (sender, reply) in senders.into_iter().zip(replies.split_off(1)) {
            // The followers are dropped only together with this job.
            let _ = sender.send(reply);
        }
        replies.swap_remove(0)
    }
}
