//! The reads of one stream. Those of one message go together: groups whose gates grant them at once are looked
//! at in one job, and a group that has to be waited for delays nobody else.
//!
//! Bounded: at most [`RUNNING_MOST`] jobs run at once, and each ends with the value with which it has
//! [`ROOM_BYTES`]. Keys left out are read again.
//!
//! A job that has to wait becomes a task. The stream is not polled while its client is not reading, and an unpolled job
//! would keep its disk reader from every other client.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use annulus_proto::convert::{Header, header_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_types::Error;
use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::kv::budget::{ReplyBudget, Reservation};
use crate::kv::multi::{Part, Told, parted, read_part, sorted};
use crate::kv::read::{Message, found};
use crate::kv::readers::Readers;
use crate::kv::{Serving, ServingCell};

/// Jobs of one stream that run at once.
const RUNNING_MOST: usize = 32;
/// Bytes of values after which a job reads no more.
const ROOM_BYTES: usize = 1024 * 1024;

/// A read of one key.
#[derive(Clone, Debug)]
pub(super) struct Asked {
    pub(super) id: u64,
    pub(super) bytes: usize,
    pub(super) key: Bytes,
    pub(super) limit: Duration,
}

/// The id and size of a read, and its answer.
pub(super) type Read = (u64, usize, Answer);

/// Reads of one message with one header.
struct Batch {
    serving: Arc<Serving>,
    header: Arc<Header>,
    deadline: Instant,
    asked: Vec<Asked>,
    keys: Vec<Bytes>,
}

/// What a job has found.
type Done = (Arc<Batch>, Vec<Told>, Option<Reservation>);

/// See the module.
pub(super) struct Reads {
    readers: Arc<Readers>,
    budget: ReplyBudget,
    waiting: VecDeque<(Arc<Batch>, Part)>,
    running: JoinSet<Done>,
}

impl Reads {
    pub(super) fn new(readers: Arc<Readers>, budget: ReplyBudget) -> Self {
        Self { readers, budget, waiting: VecDeque::new(), running: JoinSet::new() }
    }

    /// Begins reads that share a header. Returns those that are refused at once.
    pub(super) fn begin(
        &mut self,
        serving: &ServingCell,
        header: &v1::RequestHeader,
        asked: Vec<Asked>,
    ) -> Vec<Read> {
        let known = header_of(Some(header))
            .and_then(|header| Ok((Arc::clone(serving.get(&header)?), Arc::new(header))));
        match known {
            Ok((serving, header)) => {
                // The answers of one message come at about the same time; who waits less gives up by itself.
                let limit = asked.iter().map(|next| next.limit).max().unwrap_or_default();
                self.sort(serving, header, Instant::now() + limit, asked)
            }
            Err(error) => asked.iter().map(|next| refused(next, &error)).collect(),
        }
    }

    fn sort(
        &mut self,
        serving: Arc<Serving>,
        header: Arc<Header>,
        deadline: Instant,
        asked: Vec<Asked>,
    ) -> Vec<Read> {
        let keys: Vec<Bytes> = asked.iter().map(|next| next.key.clone()).collect();
        let (lots, misplaced) = sorted(&serving, &keys);
        let parts = parted(&serving, &header, lots);
        let batch = Arc::new(Batch { serving, header, deadline, asked, keys });
        self.waiting.extend(parts.into_iter().map(|part| (Arc::clone(&batch), part)));
        let refused = misplaced.iter().flat_map(|(places, error)| {
            places.iter().filter_map(|at| Some(refused(batch.asked.get(*at)?, error)))
        });
        refused.collect()
    }

    /// Answers that are ready, with the reservation for their values; `Ready(None)` when nothing is under way.
    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<(Vec<Read>, Option<Reservation>)>> {
        let done = ready!(self.poll_done(cx));
        Poll::Ready(done.map(|(batch, told, held)| (self.told(&batch, told), held)))
    }

    fn poll_done(&mut self, cx: &mut Context<'_>) -> Poll<Option<Done>> {
        loop {
            // Finished jobs come first: they hold reply memory.
            match self.running.poll_join_next(cx) {
                Poll::Ready(Some(Ok(done))) => return Poll::Ready(Some(done)),
                Poll::Ready(Some(Err(error))) if error.is_panic() => {
                    resume_unwind(error.into_panic())
                }
                Poll::Pending if self.running.len() >= RUNNING_MOST => return Poll::Pending,
                _ => {}
            }
            let Some((batch, part)) = self.waiting.pop_front() else {
                return if self.running.is_empty() { Poll::Ready(None) } else { Poll::Pending };
            };
            let mut job =
                Box::pin(read(Arc::clone(&self.readers), self.budget.clone(), batch, part));
            if let Some(done) = job.as_mut().now_or_never() {
                return Poll::Ready(Some(done));
            }
            self.running.spawn(job);
        }
    }

    fn told(&mut self, batch: &Arc<Batch>, told: Vec<Told>) -> Vec<Read> {
        let (mut read, mut left) = (Vec::new(), Vec::new());
        for (places, answer) in told {
            let asked = places.iter().filter_map(|at| batch.asked.get(*at));
            match answer {
                Ok(answer) => {
                    let mut values = answer.values.into_iter();
                    for next in asked {
                        match values.next() {
                            Some(value) => {
                                let found = Answer::Found(found(&answer.receipt, value));
                                read.push((next.id, next.bytes, found));
                            }
                            None => left.push(next.clone()),
                        }
                    }
                }
                Err(error) => read.extend(asked.map(|next| refused(next, &error))),
            }
        }
        if !left.is_empty() {
            let (serving, header) = (Arc::clone(&batch.serving), Arc::clone(&batch.header));
            read.extend(self.sort(serving, header, batch.deadline, left));
        }
        read
    }
}

fn refused(asked: &Asked, error: &Error) -> Read {
    (asked.id, asked.bytes, Answer::Error(error.into()))
}

async fn read(readers: Arc<Readers>, budget: ReplyBudget, batch: Arc<Batch>, part: Part) -> Done {
    let charge = budget.charge();
    let attempt = || async {
        let Batch { serving, header, deadline, keys, .. } = &*batch;
        let (room, charge) = (&Mutex::new(ROOM_BYTES), &charge);
        let message =
            Message { readers: &readers, serving, header, deadline: *deadline, room, charge };
        read_part(message, &part, keys).await
    };
    let answers = charge.run(batch.deadline, attempt).await;
    let told = match answers {
        Ok(answers) => part.into_places().zip(answers).collect(),
        Err(error) => part.into_places().map(|places| (places, Err(error.clone()))).collect(),
    };
    (batch, told, charge.finish())
}
