//! The calls of one stream that wait for another shard: transactions, lease queries, and writes under a lease.
//!
//! A write under a lease is held until the lease is known to be alive. Later writes of the same message and routing key
//! are held behind it, so that they keep their order. No other call waits.
//!
//! A job that has to wait becomes a task, because the stream is not polled while its client is not reading.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::task::{self, Poll};

use annulus_proto::v1::pipeline_answer::Answer;
use annulus_types::Error;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::task::JoinSet;

use crate::kv::admit::{Context, Write};
use crate::serving::Serving;

/// A write that has been admitted but not proposed.
pub(super) struct HeldWrite<T> {
    pub(super) call: T,
    pub(super) context: Context,
    pub(super) write: Write,
}

#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for every answer")]
pub(super) enum RemoteResult<T> {
    Answered(T, Result<Answer, Error>),
    /// Writes with one routing key, in order, each with the result of checking its lease.
    Checked(Vec<(HeldWrite<T>, Result<(), Error>)>),
}

/// The number of jobs is bounded by the stream's limit on open calls.
pub(super) struct RemoteJobs<T> {
    finished: Vec<RemoteResult<T>>,
    running: JoinSet<RemoteResult<T>>,
}

impl<T: Send + 'static> RemoteJobs<T> {
    pub(super) fn new() -> Self {
        Self { finished: Vec::new(), running: JoinSet::new() }
    }

    pub(super) fn answer(
        &mut self,
        call: T,
        job: impl Future<Output = Result<Answer, Error>> + Send + 'static,
    ) {
        self.start(job.map(|answer| RemoteResult::Answered(call, answer)));
    }

    pub(super) fn check(&mut self, serving: Arc<Serving>, writes: Vec<HeldWrite<T>>) {
        let leases: Vec<_> =
            writes.iter().map(|it| (it.context.clone(), it.write.token, it.write.lease)).collect();
        self.start(async move {
            let mut checks = Vec::with_capacity(leases.len());
            for (context, token, lease) in &leases {
                checks.push(serving.check_lease(context, *token, *lease));
            }
            let results = join_all(checks).await;
            RemoteResult::Checked(writes.into_iter().zip(results).collect())
        });
    }

    fn start(&mut self, job: impl Future<Output = RemoteResult<T>> + Send + 'static) {
        let mut job = Box::pin(job);
        match job.as_mut().now_or_never() {
            Some(result) => self.finished.push(result),
            None => drop(self.running.spawn(job)),
        }
    }

    /// Returns the results that are ready, and registers for the others.
    pub(super) fn take(&mut self, cx: &mut task::Context<'_>) -> Vec<RemoteResult<T>> {
        while !self.running.is_empty()
            && let Poll::Ready(Some(joined)) = self.running.poll_join_next(cx)
        {
            match joined {
                Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
                joined => self.finished.extend(joined.ok()),
            }
        }
        std::mem::take(&mut self.finished)
    }
}
