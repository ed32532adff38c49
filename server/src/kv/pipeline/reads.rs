//! The reads of one stream. Reads that arrive together are batched: one job reads all groups whose leader lease is
//! valid, and every other group gets its own job, so waiting for one group delays no other.
//!
//! Gets that need the disk have their own jobs and queue, so that cached gets do not wait for them. Each queue runs at
//! most [`MAX_RUNNING`] jobs at once. A job stops after [`MAX_JOB_BYTES`] of values, and its remaining keys are queued
//! again. A get that waits for a transaction is a job outside that limit, so that it delays no other.
//!
//! A job that has to wait becomes a task. The stream is not polled while its client is not reading, and an unpolled job
//! would keep its disk reader from every other client. Each scan is a task too.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::task::{self, Poll, ready};

use annulus_proto::v1::pipeline_answer::Answer;
use annulus_types::{Consistency, Error};
use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::kv::KvService;
use crate::kv::admit::Context;
use crate::kv::budget::{ReplyBudget, Reservation};
use crate::kv::multi::{Part, ShardResult, Unit, plan, read_part};
use crate::kv::read::{ReadScope, get_reply};
use crate::kv::readers::Readers;
use crate::operation::Scan;
use crate::serving::Serving;
use crate::shards::ReadFrom;

const MAX_RUNNING: usize = 32;
/// Atomic reads mostly wait for other nodes, so they have a higher limit, and do not count against that of scans.
const MAX_ATOMIC_READS: usize = 256;
const MAX_JOB_BYTES: usize = 1024 * 1024;
/// Choosing the queue costs a lookup, so it is done only for this many gets after a job may have waited for the disk.
const SORTED_GETS: usize = 10_000;

/// The results of some reads, each with the stream's handle for the call.
pub(super) type Results<T> = Vec<(T, Result<Answer, Error>)>;

/// Reads that share a header. `calls` and `keys` are parallel.
struct Batch<T> {
    serving: Arc<Serving>,
    context: Context,
    calls: Vec<T>,
    keys: Vec<Bytes>,
}

type JobOutput<T> = (Arc<Batch<T>>, Vec<ShardResult>, Option<Reservation>);

/// Calls that each run as a task.
struct Tasks<T> {
    waiting: VecDeque<(T, Context, Scan)>,
    running: JoinSet<(Results<T>, Option<Reservation>)>,
    max_running: usize,
}

/// A queue of jobs for gets.
struct Jobs<T> {
    waiting: VecDeque<(Arc<Batch<T>>, Part)>,
    running: JoinSet<JobOutput<T>>,
}

pub(super) struct Reads<T> {
    service: KvService,
    budget: ReplyBudget,
    scans: Tasks<T>,
    tag_scans: Tasks<T>,
    /// AP scans must not queue behind scans that wait for a leader.
    ap_scans: Tasks<T>,
    ap_tag_scans: Tasks<T>,
    atomic_reads: Tasks<T>,
    /// Which of those five queues was polled first the last time.
    first_queue: usize,
    cached: Jobs<T>,
    uncached: Jobs<T>,
    gets_to_sort: usize,
    /// The node's count of disk reads when a job last had to wait.
    seen_disk_reads: u64,
    locked: JoinSet<JobOutput<T>>,
}

impl<T: Copy + Send + Sync + 'static> Reads<T> {
    pub(super) fn new(service: KvService, budget: ReplyBudget) -> Self {
        let tasks =
            |max_running| Tasks { waiting: VecDeque::new(), running: JoinSet::new(), max_running };
        let (scans, atomic_reads) = (tasks(MAX_RUNNING), tasks(MAX_ATOMIC_READS));
        let jobs = || Jobs { waiting: VecDeque::new(), running: JoinSet::new() };
        Self {
            service,
            budget,
            scans,
            tag_scans: tasks(MAX_RUNNING),
            ap_scans: tasks(MAX_RUNNING),
            ap_tag_scans: tasks(MAX_RUNNING),
            atomic_reads,
            first_queue: 0,
            cached: jobs(),
            uncached: jobs(),
            gets_to_sort: SORTED_GETS,
            seen_disk_reads: 0,
            locked: JoinSet::new(),
        }
    }

    pub(super) fn start_scan(&mut self, call: T, context: Context, scan: Scan) {
        let is_ap = context.header.consistency == Consistency::Any;
        let tasks = match &scan {
            Scan::Atomic(_) => &mut self.atomic_reads,
            Scan::Leases(_) => &mut self.scans,
            Scan::SnapshotKey(_) => &mut self.ap_tag_scans,
            Scan::Slices(scan) => match (is_ap, scan.range.token()) {
                (false, None) => &mut self.scans,
                (false, Some(_)) => &mut self.tag_scans,
                (true, None) => &mut self.ap_scans,
                (true, Some(_)) => &mut self.ap_tag_scans,
            },
        };
        tasks.waiting.push_back((call, context, scan));
    }

    /// Queues reads that share a header and deadline. Returns the ones that are rejected immediately.
    pub(super) fn start(
        &mut self,
        serving: Arc<Serving>,
        context: Context,
        (calls, keys): (Vec<T>, Vec<Bytes>),
    ) -> Results<T> {
        if self.gets_to_sort == 0 {
            return self.queue(Batch { serving, context, calls, keys }, ReadFrom::Memory);
        }
        self.gets_to_sort = self.gets_to_sort.saturating_sub(keys.len());
        let needs_disk =
            |(_, key): &(T, Bytes)| serving.shards.needs_disk(context.header.namespace, key);
        let (uncached, cached): ((Vec<T>, Vec<Bytes>), _) =
            calls.into_iter().zip(keys).partition(needs_disk);
        let mut rejected = Vec::new();
        for ((calls, keys), source) in [(cached, ReadFrom::Memory), (uncached, ReadFrom::Disk)] {
            if !keys.is_empty() {
                let (serving, context) = (Arc::clone(&serving), context.clone());
                rejected.extend(self.queue(Batch { serving, context, calls, keys }, source));
            }
        }
        rejected
    }

    fn queue(&mut self, batch: Batch<T>, source: ReadFrom) -> Results<T> {
        let (parts, unroutable) =
            plan(&batch.serving, &batch.context.header, &batch.keys, Unit::Key);
        let jobs = if source == ReadFrom::Disk { &mut self.uncached } else { &mut self.cached };
        let batch = Arc::new(batch);
        for part in parts {
            let batch = Arc::clone(&batch);
            if matches!(part, Part::Locked(_)) {
                self.locked.spawn(read(
                    Arc::clone(&self.service.readers),
                    self.budget.clone(),
                    batch,
                    part,
                ));
            } else {
                jobs.waiting.push_back((batch, part));
            }
        }
        let rejected = unroutable.iter().flat_map(|(positions, error)| {
            positions.iter().map(|position| (batch.calls[*position], Err(error.clone())))
        });
        rejected.collect()
    }

    /// Polls for the results of the next job and their memory reservation. Anything but `Ready(Some)` means none yet.
    pub(super) fn poll_next(
        &mut self,
        cx: &mut task::Context<'_>,
    ) -> Poll<Option<(Results<T>, Option<Reservation>)>> {
        // Gets come first, so that they do not wait behind the large replies of scans.
        match self.poll_job(cx) {
            Poll::Ready((batch, shards, held)) => {
                Poll::Ready(Some((self.results(&batch, shards), held)))
            }
            Poll::Pending => self.poll_scan(cx),
        }
    }

    fn poll_scan(
        &mut self,
        cx: &mut task::Context<'_>,
    ) -> Poll<Option<(Results<T>, Option<Reservation>)>> {
        // The queues take turns to go first, because a busy one can have a finished task at every poll.
        let mut queues = [
            &mut self.atomic_reads,
            &mut self.tag_scans,
            &mut self.ap_tag_scans,
            &mut self.ap_scans,
            &mut self.scans,
        ];
        self.first_queue = (self.first_queue + 1) % queues.len();
        queues.rotate_left(self.first_queue);
        for tasks in queues {
            while tasks.running.len() < tasks.max_running
                && let Some((call, context, scan)) = tasks.waiting.pop_front()
            {
                let (service, budget) = (self.service.clone(), self.budget.clone());
                tasks.running.spawn(async move {
                    let charge = budget.select(matches!(scan, Scan::Atomic(_))).charge();
                    let attempt = || service.run_scan(&context, scan.clone(), &charge);
                    let read = charge.run(context.deadline, attempt).await.flatten();
                    (vec![(call, read)], charge.finish())
                });
            }
            if let Poll::Ready(Some(output)) = poll_task(&mut tasks.running, cx) {
                return Poll::Ready(Some(output));
            }
        }
        Poll::Pending
    }

    fn poll_job(&mut self, cx: &mut task::Context<'_>) -> Poll<JobOutput<T>> {
        if let Poll::Ready(Some(output)) = poll_task(&mut self.locked, cx) {
            return Poll::Ready(output);
        }
        // Disk reads start first, so that a steady stream of cached gets cannot starve them.
        for jobs in [&mut self.uncached, &mut self.cached] {
            loop {
                // Finished jobs come first: they hold reply memory.
                match poll_task(&mut jobs.running, cx) {
                    Poll::Ready(Some(output)) => return Poll::Ready(output),
                    Poll::Pending if jobs.running.len() >= MAX_RUNNING => break,
                    _ => {}
                }
                let Some((batch, part)) = jobs.waiting.pop_front() else { break };
                let mut job = Box::pin(read(
                    Arc::clone(&self.service.readers),
                    self.budget.clone(),
                    batch,
                    part,
                ));
                if let Some(output) = job.as_mut().now_or_never() {
                    return Poll::Ready(output);
                }
                jobs.running.spawn(job);
                // Jobs also wait for entries to be applied, which is no reason to sort.
                let disk_reads = self.service.readers.started();
                if disk_reads != self.seen_disk_reads {
                    self.seen_disk_reads = disk_reads;
                    self.gets_to_sort = SORTED_GETS;
                }
            }
        }
        Poll::Pending
    }

    fn results(&mut self, batch: &Batch<T>, shards: Vec<ShardResult>) -> Results<T> {
        let (mut results, mut unread) = (Vec::new(), (Vec::new(), Vec::new()));
        for (positions, read) in shards {
            let calls =
                positions.iter().map(|position| (batch.calls[*position], &batch.keys[*position]));
            match read {
                Ok(read) => {
                    let mut values = read.values.into_iter();
                    for (call, key) in calls {
                        match values
                            .next()
                            .map(|value| get_reply(&read.receipt, value, read.stages))
                        {
                            Some(reply) => results.push((call, Ok(Answer::Found(reply)))),
                            None => unread.extend([(call, key.clone())]),
                        }
                    }
                }
                Err(error) => results.extend(calls.map(|(call, _)| (call, Err(error.clone())))),
            }
        }
        if !unread.0.is_empty() {
            results.extend(self.start(Arc::clone(&batch.serving), batch.context.clone(), unread));
        }
        results
    }
}

fn poll_task<T: 'static>(tasks: &mut JoinSet<T>, cx: &mut task::Context<'_>) -> Poll<Option<T>> {
    Poll::Ready(match ready!(tasks.poll_join_next(cx)) {
        Some(Err(error)) if error.is_panic() => resume_unwind(error.into_panic()),
        joined => joined.and_then(Result::ok),
    })
}

async fn read<T>(
    readers: Arc<Readers>,
    budget: ReplyBudget,
    batch: Arc<Batch<T>>,
    part: Part,
) -> JobOutput<T> {
    let charge = budget.charge();
    let attempt = || async {
        let Batch { serving, context, keys, .. } = &*batch;
        let (room, charge) = (&Mutex::new(MAX_JOB_BYTES), &charge);
        read_part(ReadScope { readers: &readers, serving, context, room, charge }, &part, keys)
            .await
    };
    let shards = match charge.run(batch.context.deadline, attempt).await {
        Ok(reads) => part.into_positions().zip(reads).collect(),
        Err(error) => {
            part.into_positions().map(|positions| (positions, Err(error.clone()))).collect()
        }
    };
    (batch, shards, charge.finish())
}
