//! Executes jobs: reads their keys, runs them against a view, and commits the writes if the reads are still current.
//!
//! Jobs with the same keys would only make each other fail. They therefore wait in a queue, whose task runs all of them
//! against one view, and commits once.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, MayHaveApplied, TxnError};
use annulus_runtime::{Env, OnEnd};
use bytes::Bytes;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::job::Job;
use crate::limits::RETRY_TIME;
use crate::native;
use crate::reply::{Reply, UNKNOWN_OUTCOME, failure};
use crate::script::Scripts;
use crate::view::{Entry, Reads, View};

const MAX_BATCH_JOBS: usize = 128;
const TOO_BUSY: &str =
    "TRYAGAIN the keys or the script threads stayed busy for 5 s; nothing was changed";

/// Executes the jobs of one identity.
#[derive(Debug)]
pub struct Executor {
    pub client: Client,
    env: Env,
    scripts: Arc<Scripts>,
    conflicts: IntCounter,
    /// Has an entry for as long as its task runs.
    queues: Mutex<HashMap<Vec<Bytes>, VecDeque<Waiter>>>,
}

/// A job, and the time after which it must not start another run.
type Timed = (Arc<Job>, Instant);
type Waiter = (Timed, oneshot::Sender<Reply>);

impl Executor {
    pub fn new(client: Client, env: Env, scripts: Arc<Scripts>, conflicts: IntCounter) -> Self {
        Self { client, env, scripts, conflicts, queues: Mutex::default() }
    }

    pub async fn execute(self: &Arc<Self>, job: &Arc<Job>) -> Reply {
        match native::execute(&self.client, job).await {
            Some(outcome) => outcome.into(),
            None => Box::pin(self.run((Arc::clone(job), Instant::now() + RETRY_TIME))).await,
        }
    }

    async fn run(self: &Arc<Self>, timed: Timed) -> Reply {
        let keys = timed.0.keys.clone();
        // Most single commands only read or only write, and so cannot conflict.
        if timed.0.plain_command().is_some() || keys.is_empty() {
            match self.attempt(vec![timed.clone()]).await {
                Ok(mut replies) => return replies.swap_remove(0),
                Err(TxnError::Guard { .. }) => self.conflicts.inc(),
                Err(error) => return Reply::Error(failure(error)),
            }
        }
        let (sender, reply) = oneshot::channel();
        let start_task = || {
            self.env.tasks.spawn(
                "redis queue",
                OnEnd::Ignore,
                Arc::clone(self).drain(keys.clone()),
            );
            VecDeque::new()
        };
        self.queues
            .lock()
            .entry(keys.clone())
            .or_insert_with(start_task)
            .push_back((timed, sender));
        reply
            .await
            .unwrap_or_else(|_| Reply::Error(format!("{UNKNOWN_OUTCOME}: the gateway is stopping")))
    }

    async fn drain(self: Arc<Self>, keys: Vec<Bytes>) {
        let (mut waiters, mut conflicts, mut run_alone) = (VecDeque::new(), 0_u64, 0_usize);
        loop {
            {
                let mut queues = self.queues.lock();
                waiters.extend(queues.get_mut(&keys).map(std::mem::take).unwrap_or_default());
                if waiters.is_empty() {
                    queues.remove(&keys);
                    return;
                }
            }
            let count = waiters.len().min(if run_alone > 0 { 1 } else { MAX_BATCH_JOBS });
            let batch = waiters.iter().take(count).map(|(timed, _)| timed.clone()).collect();
            let replies = match self.attempt(batch).await {
                Ok(replies) => replies,
                Err(TxnError::Guard { .. }) => {
                    self.conflicts.inc_by(count as u64);
                    conflicts += 1;
                    // Without jitter, this queue would stay one step behind the writer that beat it.
                    sleep(Duration::from_micros(self.env.random.below(2_000 * conflicts.min(8))))
                        .await;
                    continue;
                }
                // Only some of the jobs may be at fault.
                Err(TxnError::Call(Error {
                    kind: ErrorKind::Forbidden | ErrorKind::BadRequest { .. },
                    may_have_applied: MayHaveApplied::No,
                    ..
                })) if count > 1 => {
                    run_alone = count;
                    continue;
                }
                Err(error) => vec![Reply::Error(failure(error)); count],
            };
            (conflicts, run_alone) = (0, run_alone.saturating_sub(1));
            for ((_, sender), reply) in waiters.drain(..count).zip(replies) {
                // The connection may be gone.
                let _ = sender.send(reply);
            }
        }
    }

    /// Runs the jobs in order and commits them together. Returns one reply for each.
    async fn attempt(&self, batch: Vec<Timed>) -> Result<Vec<Reply>, TxnError> {
        let live =
            || batch.iter().filter(|(_, deadline)| Instant::now() < *deadline).map(|(job, _)| job);
        let mut wanted: BTreeSet<Bytes> =
            live().flat_map(|job| job.prefetched()).cloned().collect();
        let threads = live().find_map(|job| job.script_threads.clone());
        loop {
            let reads = self.fetch(&wanted).await?;
            let (batch, scripts) = (batch.clone(), Arc::clone(&self.scripts));
            let (clock, mut view) = (self.env.clock.clone(), View::new(Arc::clone(&reads)));
            let run = move || {
                let run_job = |(job, deadline): &Timed| {
                    view.wall_ms = clock.wall_ms().cast_signed();
                    if Instant::now() < *deadline {
                        job.run(&mut view, &scripts)
                    } else {
                        Reply::Error(TOO_BUSY.to_owned())
                    }
                };
                (batch.iter().map(run_job).collect(), view)
            };
            let (replies, mut view) = match &threads {
                Some(threads) => self.scripts.on_thread(threads, run).await?,
                None => run(),
            };
            if view.wanted.is_empty() {
                self.commit(&reads, view).await?;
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

    async fn commit(&self, reads: &Reads, view: View) -> Result<(), TxnError> {
        if view.writes.is_empty() {
            return Ok(());
        }
        let txn =
            view.writes.into_iter().fold(self.client.txn(), |txn, (key, entry)| match entry {
                Entry { value: None, .. } => txn.delete(key),
                Entry { value: Some(value), keeps_ttl: true, .. } => txn.put_keep_ttl(key, value),
                Entry { value: Some(value), ttl_ms: Some(ms), .. } => {
                    txn.put_with_ttl(key, value, Duration::from_millis(ms))
                }
                Entry { value: Some(value), .. } => txn.put(key, value),
            });
        reads
            .iter()
            .fold(txn, |txn, (key, found)| txn.expect_version(key.clone(), found.version))
            .await
            .map(drop)
    }
}
