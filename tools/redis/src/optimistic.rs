//! Executes jobs: reads their keys, runs them against a view, and commits the writes if the reads are still current.
//!
//! Jobs that share keys would only make each other fail. They therefore wait in a `queue`, which forms batches. A task
//! runs all jobs of a batch against one view, and commits once.
//!
//! A batch is *mixed* if its jobs differ in their keys. If an attempt is slow, its keys are probed, and its jobs go
//! back to the queue once it is certain that nothing was changed. A commit is never cut short for that, because its
//! outcome would be unknown.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, MayHaveApplied, TxnError};
use annulus_runtime::{Env, OnEnd};
use bytes::Bytes;
use futures_util::future::join;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::job::Job;
use crate::limits::RETRY_TIME;
use crate::queue::{JobId, Queue};
use crate::quota::{KnownQuotas, Quota};
use crate::reply::{Reply, UNKNOWN_OUTCOME, failure, quota_refusal};
use crate::script::Scripts;
use crate::view::{Entry, Reads, View};
use crate::{divided, native, quota};

/// An attempt that takes this long no longer holds up other jobs.
const SLOW_TIME: Duration = Duration::from_secs(2);
/// A key that cannot be read within this time is suspect.
const PROBE_TIME: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_PROBES: usize = 64;
/// A batch that has lost this often is halved with each further conflict, until it is quicker than its rival.
const MAX_CONFLICTS_AT_FULL_SIZE: u64 = 4;
/// A batch starts no further job after running for this long, so that slow scripts do not make it look stuck.
const MAX_RUN_TIME: Duration = Duration::from_millis(500);
const TOO_BUSY: &str =
    "TRYAGAIN the keys or the script threads stayed busy for 5 s; nothing was changed";

/// Executes the jobs of one identity.
#[derive(Debug)]
pub struct Executor {
    pub client: Client,
    pub quotas: KnownQuotas,
    env: Env,
    scripts: Arc<Scripts>,
    conflicts: IntCounter,
    queue: Mutex<Queue<Waiter>>,
}

#[derive(Clone, Debug)]
struct Timed {
    job: Arc<Job>,
    /// The job must not start another run after this time, which starts again when a predecessor finishes.
    deadline: Instant,
    has_predecessor: bool,
}

type Waiter = (Timed, oneshot::Sender<Reply>);

/// Whether a job goes straight to the queue. Other commands only read, or rarely conflict, and so try alone first.
pub fn is_queued(job: &Job) -> bool {
    let may_conflict = job.plain_command().is_none_or(|command| command.spec.name == "mset");
    may_conflict && !job.keys.is_empty() && !job.is_large()
}

/// Waits for the reply to a job that another task or job executes.
pub async fn receive(reply: oneshot::Receiver<Reply>) -> Reply {
    reply
        .await
        .unwrap_or_else(|_| Reply::Error(format!("{UNKNOWN_OUTCOME}: the gateway is stopping")))
}

impl Executor {
    pub fn new(client: Client, env: Env, scripts: Arc<Scripts>, conflicts: IntCounter) -> Self {
        Self {
            client,
            quotas: KnownQuotas::new(),
            env,
            scripts,
            conflicts,
            queue: Mutex::new(Queue::new()),
        }
    }

    /// Executes a job by itself. It enters the queue only after a conflict.
    pub async fn execute(self: &Arc<Self>, job: &Arc<Job>, connection: i64) -> Reply {
        if job.is_large()
            && let Some(reply) = Box::pin(divided::large(&self.client, job)).await
        {
            return reply;
        }
        match native::execute(&self.client, job).await {
            Some(outcome) => outcome.into(),
            None => Box::pin(self.run(job, connection)).await,
        }
    }

    /// Adds a job to the queue, behind the jobs of its connection that share a key with it.
    pub fn enqueue(
        self: &Arc<Self>,
        job: &Arc<Job>,
        connection: i64,
        deadline: Instant,
    ) -> oneshot::Receiver<Reply> {
        let (sender, reply) = oneshot::channel();
        let timed = Timed { job: Arc::clone(job), deadline, has_predecessor: false };
        let (waiter, bytes) = ((timed, sender), job.size());
        self.change(|queue| queue.push(waiter, connection, &job.keys, bytes, Instant::now()));
        reply
    }

    async fn run(self: &Arc<Self>, job: &Arc<Job>, connection: i64) -> Reply {
        let deadline = Instant::now() + RETRY_TIME;
        let batch = vec![Timed { job: Arc::clone(job), deadline, has_predecessor: false }];
        let error = match self.attempt(batch, None, Arc::default()).await {
            Ok(mut replies) => return replies.swap_remove(0),
            Err((TxnError::Guard { .. }, _)) => {
                self.conflicts.inc();
                return receive(self.enqueue(job, connection, deadline)).await;
            }
            Err((error, _)) => Error::from(error),
        };
        // The keys are valid, so their values exceed the limit of an atomic read.
        if matches!(job.name(), "mget" | "exists" | "touch")
            && matches!(&error.kind, ErrorKind::BadRequest { field, .. } if *field == "keys")
            && let Some(reply) = Box::pin(divided::large(&self.client, job)).await
        {
            return reply;
        }
        Reply::Error(failure(error))
    }

    /// Changes the queue, and starts the batches that have become ready.
    fn change(self: &Arc<Self>, change: impl FnOnce(&mut Queue<Waiter>)) {
        let ready = {
            let mut queue = self.queue.lock();
            change(&mut queue);
            queue.take_ready()
        };
        for first in ready {
            self.env.tasks.spawn("redis batch", OnEnd::Ignore, Arc::clone(self).run_batch(first));
        }
    }

    /// Repeats a batch until its jobs have their replies, or are back in the queue.
    async fn run_batch(self: Arc<Self>, first: JobId) {
        let (mut ids, mut conflicts) = (vec![first], 0_u64);
        let replies = loop {
            let batch = self.gather(&mut ids, conflicts < MAX_CONFLICTS_AT_FULL_SIZE);
            let is_mixed = batch.iter().any(|it| it.job.keys != batch[0].job.keys);
            let jobs = Vec::from_iter(batch.iter().map(|it| Arc::clone(&it.job)));
            let quotas = self.quotas.for_batch(&self.client, &jobs).await;
            let slow_at = Instant::now() + SLOW_TIME;
            let mixed_until = is_mixed.then_some(slow_at + PROBE_TIME);
            let mut attempt = pin!(self.attempt(batch, mixed_until, Arc::clone(&quotas)));
            let (result, has_stuck_key) = match timeout_at(slow_at, attempt.as_mut()).await {
                Ok(result) => (result, None),
                Err(_) => {
                    self.change(|queue| queue.set_apart(&ids, true, Instant::now()));
                    join(attempt, Box::pin(self.probe(&ids, &jobs)).map(Some)).await
                }
            };
            let (error, failed) = match result {
                Ok(replies) => break replies,
                Err(error) => error,
            };
            let is_unapplied = error.may_have_applied() == MayHaveApplied::No;
            match error {
                TxnError::Call(error) if quota_refusal(&error).is_some() && ids.len() > 1 => {
                    return self.retry_refused(&ids, &jobs, &quotas).await;
                }
                // Only some of the jobs may be at fault.
                TxnError::Call(Error {
                    kind: ErrorKind::Forbidden | ErrorKind::BadRequest { .. },
                    ..
                }) if is_unapplied && ids.len() > 1 => {
                    return self.change(|queue| queue.split(&ids));
                }
                TxnError::Guard { .. } if has_stuck_key.is_some() => {
                    self.conflicts.inc_by(ids.len() as u64);
                    return self.change(|queue| requeue(queue, &ids, false));
                }
                TxnError::Guard { .. } => {
                    self.conflicts.inc_by(ids.len() as u64);
                    conflicts += 1;
                    if conflicts > MAX_CONFLICTS_AT_FULL_SIZE {
                        let rest = ids.split_off(ids.len().div_ceil(2));
                        self.change(|queue| queue.put_back(&rest));
                    }
                    // Without jitter, this batch would stay one step behind the writer that beat it.
                    let pause_us = self.env.random.below(2_000 * conflicts.min(8));
                    sleep(Duration::from_micros(pause_us)).await;
                }
                // Unless the probe has found the jobs that are at fault, each must find out by itself.
                _ if is_unapplied && is_mixed => {
                    return self.change(|queue| {
                        // Most of them have only waited for the others.
                        renew(queue, &ids);
                        requeue(queue, &ids, has_stuck_key != Some(true));
                    });
                }
                error => break vec![Reply::Error(failure(error)); failed],
            }
        };
        self.change(|queue| {
            queue.put_back(&ids[replies.len()..]);
            for (id, reply) in ids.iter().zip(replies) {
                if !matches!(reply, Reply::Error(_)) {
                    queue.trust(*id);
                }
                renew(queue, &queue.successors(*id));
                if let Some((_, sender)) = queue.remove(*id) {
                    // The connection may be gone.
                    let _ = sender.send(reply);
                }
            }
        });
    }

    /// Puts back a batch that a full prefix has refused although it was checked against `quotas`. It keeps its size if
    /// the next run can tell which jobs are at fault.
    async fn retry_refused(self: &Arc<Self>, ids: &[JobId], jobs: &[Arc<Job>], quotas: &[Quota]) {
        self.quotas.learn(&self.client).await;
        let current = self.quotas.for_batch(&self.client, jobs).await;
        if quota::has_filled(quotas, &current) {
            self.change(|queue| queue.put_back(ids));
        } else {
            self.change(|queue| queue.split(ids));
        }
    }

    /// Makes the keys of `jobs` suspect that cannot be read in time. Returns whether there are any.
    async fn probe(self: &Arc<Self>, ids: &[JobId], jobs: &[Arc<Job>]) -> bool {
        let keys: BTreeSet<Bytes> = jobs.iter().flat_map(|job| job.keys.iter().cloned()).collect();
        let silent = Mutex::new(BTreeSet::new());
        let (client, unread) = (&self.client, &silent);
        let reads =
            stream::iter(keys).for_each_concurrent(MAX_CONCURRENT_PROBES, |key| async move {
                unread.lock().insert(key.clone());
                // The client retries until its own deadline, so even an error is an answer.
                drop(client.get(key.clone()).await);
                unread.lock().remove(&key);
            });
        let is_late = timeout(PROBE_TIME, reads).await.is_err();
        self.change(|queue| queue.suspect(ids, &silent.into_inner(), Instant::now()));
        is_late
    }

    /// Returns the jobs of a batch, after adding waiting ones if it `may_grow`.
    fn gather(&self, ids: &mut Vec<JobId>, may_grow: bool) -> Vec<Timed> {
        let mut queue = self.queue.lock();
        if may_grow {
            queue.gather(ids);
        }
        let timed = |id: &JobId| {
            let has_predecessor = queue.has_predecessor(*id);
            queue.item(*id).map(|(timed, _)| Timed { has_predecessor, ..timed.clone() })
        };
        ids.iter().filter_map(timed).collect()
    }

    /// Runs the jobs in order, and commits the first ones together, at least one. Returns their replies, or an error
    /// and the number of jobs that it concerns. A mixed batch has `mixed_until`, when its reads give up.
    async fn attempt(
        &self,
        batch: Vec<Timed>,
        mixed_until: Option<Instant>,
        quotas: Arc<[Quota]>,
    ) -> Result<Vec<Reply>, (TxnError, usize)> {
        let live = || batch.iter().filter(|it| Instant::now() < it.deadline).map(|it| &it.job);
        let mut wanted: BTreeSet<Bytes> =
            live().flat_map(|job| job.prefetched()).cloned().collect();
        let threads = live().find_map(|job| job.script_threads.clone());
        let for_all = |error: Error| (TxnError::from(error), batch.len());
        loop {
            let reads = match mixed_until {
                Some(until) => timeout_at(until, self.fetch(&wanted))
                    .await
                    .unwrap_or_else(|_| Err(Error::refused(ErrorKind::Overloaded))),
                None => self.fetch(&wanted).await,
            };
            let reads = reads.map_err(for_all)?;
            let (jobs, scripts) = (batch.clone(), Arc::clone(&self.scripts));
            let (clock, mut view) = (self.env.clock.clone(), View::new(Arc::clone(&reads)));
            let quotas = Arc::clone(&quotas);
            let run = move || {
                let (mut replies, began) = (Vec::new(), Instant::now());
                for Timed { job, deadline, has_predecessor } in &jobs {
                    if !replies.is_empty() && began.elapsed() >= MAX_RUN_TIME {
                        break;
                    }
                    if Instant::now() >= *deadline {
                        if *has_predecessor && !replies.is_empty() {
                            break;
                        }
                        replies.push(Reply::Error(TOO_BUSY.to_owned()));
                        continue;
                    }
                    view.wall_ms = clock.wall_ms().cast_signed();
                    let reply = job.run(&mut view, &scripts, &quotas);
                    // The writes of the other jobs may have taken this one over a limit, so it leads the next batch.
                    if view.was_undone && !view.writes.is_empty() {
                        break;
                    }
                    replies.push(reply);
                }
                (replies, view)
            };
            let (replies, mut view) = match &threads {
                Some(threads) => self.scripts.on_thread(threads, run).await.map_err(for_all)?,
                None => run(),
            };
            if view.wanted.is_empty() {
                let committed = self.commit(&batch[..replies.len()], &reads, view).await;
                committed.map_err(|error| (error, replies.len()))?;
                return Ok(replies);
            }
            wanted.append(&mut view.wanted);
        }
    }

    /// Reads all keys at one instant.
    async fn fetch(&self, keys: &BTreeSet<Bytes>) -> Result<Reads, Error> {
        let found = match keys.first() {
            None => Vec::new(),
            Some(key) if keys.len() == 1 => vec![self.client.get(key.clone()).await?],
            Some(_) => self.client.txn_get(keys.iter().cloned()).await?,
        };
        Ok(Arc::new(keys.iter().cloned().zip(found).collect()))
    }

    async fn commit(&self, batch: &[Timed], reads: &Reads, view: View) -> Result<(), TxnError> {
        if view.writes.is_empty() {
            return Ok(());
        }
        // The first key of a transaction is never locked, so the most shared one goes there.
        let mut writes = Vec::from_iter(view.writes);
        writes.sort_by_cached_key(|(key, _)| {
            batch.iter().filter(|it| it.job.keys.binary_search(key).is_err()).count()
        });
        let txn = writes.iter().cloned().fold(self.client.txn(), |txn, (key, entry)| match entry {
            Entry { value: None, .. } => txn.delete(key),
            Entry { value: Some(value), keeps_ttl: true, .. } => txn.put_keep_ttl(key, value),
            Entry { value: Some(value), ttl_ms: Some(ms), .. } => {
                txn.put_with_ttl(key, value, Duration::from_millis(ms))
            }
            Entry { value: Some(value), .. } => txn.put(key, value),
        });
        let txn =
            reads.iter().fold(txn, |txn, (key, it)| txn.expect_version(key.clone(), it.version));
        match txn.await {
            Err(TxnError::Call(error)) => {
                Box::pin(quota::commit_ttl(&self.client, reads, &writes, error)).await
            }
            result => result.map(drop),
        }
    }
}

fn requeue(queue: &mut Queue<Waiter>, ids: &[JobId], is_apart: bool) {
    queue.set_apart(ids, is_apart, Instant::now());
    queue.put_back(ids);
}

fn renew(queue: &mut Queue<Waiter>, ids: &[JobId]) {
    for id in ids {
        if let Some((timed, _)) = queue.item(*id) {
            timed.deadline = Instant::now() + RETRY_TIME;
        }
    }
}
