//! Writes records with many puts in flight.
//!
//! Invariants:
//! - A put starts only after the previous put of the same key has been acknowledged, so the last record wins, or
//!   with `--if-absent` the first.
//! - The reported position advances in input order. Every record before it is written, or superseded by a later one.
//! - The window of puts in flight is bounded in bytes. It shrinks when puts are slow, so that they do not time out in
//!   a queue that the import itself created. While other clients write, it keeps that queue to a few milliseconds.
//!
//! When a put fails, the others in flight run to their end, and the failed ones are repeated one at a time. This slows
//! the import down to a rate limit. It stops only if a put fails on its own. A put with an unknown outcome is repeated
//! only after its shard has ruled it out, so that it can neither arrive late nor find its own key. An overloaded cluster
//! can refuse the whole window and answers slowly, so its refusals are first repeated a few at a time.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, MayHaveApplied, OpIdText, OpState};
use annulus_types::limits::MAX_DEADLINE;
use annulus_types::{Revision, ShardId};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesOrdered;
use tokio::sync::{mpsc, watch};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep, sleep_until};

use super::failure::Failure;
use super::neighbours::Neighbours;
use super::source::{Source, Summary};
use crate::errors::{is_overload, retry_after};
use crate::quotas::{is_refusal, refused_midway};
use crate::record::Record;

/// The approximate memory of a put in flight, apart from its key and value.
const PUT_OVERHEAD_BYTES: usize = 4 * 1024;
const MIN_WINDOW_BYTES: usize = 64 * PUT_OVERHEAD_BYTES;
const MAX_WINDOW_BYTES: usize = 16 * 1024 * 1024;
/// While other clients write, a put is slow if it takes this much longer than twice the fastest one.
const SHARED_QUEUE_DELAY: Duration = Duration::from_millis(2);
const BATCH_BYTES: usize = 4 * 1024 * 1024;
/// An import stops if the cluster refuses a single put as overloaded for this long, or for a longer timeout.
const OVERLOAD_PATIENCE: Duration = Duration::from_secs(60);
/// The puts in flight after a refusal for overload. A node prefers callers with so few.
const OVERLOAD_PUTS: usize = 16;

/// Records in input order, with their numbers.
pub type Batch = Vec<(u64, Record)>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The number of records that are done.
    pub written: u64,
    /// How many of them changed a key. With `--if-absent`, the others found their key.
    pub created: u64,
    pub created_bytes: u64,
}

/// The shard and the new version of a written key.
pub type Stored = (ShardId, Revision);

/// The calls of an import. Each one has its own deadline, within which it retries.
pub trait Store {
    /// With `if_absent`, fails with `PreconditionFailed` if the key exists.
    async fn write(&self, record: Record, if_absent: bool) -> Result<Stored, Error>;
    async fn status(&self, op: OpIdText) -> Result<OpState, Error>;
}

impl Store for Client {
    async fn write(&self, record: Record, if_absent: bool) -> Result<Stored, Error> {
        let Record { key, value, ttl } = record;
        match (if_absent, ttl) {
            (false, None) => self.put(key, value).await,
            (false, Some(ttl)) => self.put(key, value).ttl(ttl).await,
            (true, None) => self.cas(key, None, value).await,
            (true, Some(ttl)) => self.cas(key, None, value).ttl(ttl).await,
        }
        .map(|written| (written.receipt.shard, written.version))
    }

    async fn status(&self, op: OpIdText) -> Result<OpState, Error> {
        self.op_status(op).await.map(|report| report.state)
    }
}

fn cost(record: &Record) -> usize {
    record.key.len() + record.value.len() + PUT_OVERHEAD_BYTES
}

/// Sends the records from number `first` on. Stops early if the receiver is dropped.
pub fn read_batches(
    source: &Source,
    first: u64,
    if_absent: bool,
    sender: &mpsc::Sender<Batch>,
) -> Result<Summary, Failure> {
    let send = |batch| {
        sender
            .blocking_send(without_superseded(batch, if_absent))
            .map_err(|_| "the import stopped".to_owned())
    };
    let (mut batch, mut bytes) = (Batch::new(), 0);
    let summary = source.read(|number, record| {
        if number >= first {
            bytes += cost(&record);
            batch.push((number, record));
        }
        if bytes >= BATCH_BYTES {
            bytes = 0;
            send(std::mem::take(&mut batch))?;
        }
        Ok(())
    })?;
    send(batch)?;
    Ok(summary)
}

/// Keeps the winning record of each key. A frequently repeated key would otherwise cost a round trip per record.
fn without_superseded(mut batch: Batch, first_wins: bool) -> Batch {
    let mut seen = HashSet::with_capacity(batch.len());
    if !first_wins {
        batch.reverse();
    }
    batch.retain(|(_, record)| seen.insert(record.key.clone()));
    batch.sort_by_key(|(number, _)| *number);
    batch
}

pub struct Loader<'a, S> {
    pub store: &'a S,
    pub if_absent: bool,
    /// The deadline of each call.
    pub timeout: Duration,
}

/// A put that has ended.
struct Attempt {
    number: u64,
    record: Record,
    /// `None` if it did not change the key.
    result: Result<Option<Stored>, Error>,
    latency: Duration,
}

impl<S: Store> Loader<'_, S> {
    /// Writes all batches, and reports in `progress` how far it got. The error covers all puts (W4).
    pub async fn put_all(
        &self,
        mut batches: mpsc::Receiver<Batch>,
        progress: &watch::Sender<Progress>,
    ) -> Result<(), Error> {
        let slow = self.timeout.min(MAX_DEADLINE) / 8;
        let (mut waiting, mut puts) = (VecDeque::<(u64, Record)>::new(), FuturesOrdered::new());
        let (mut keys_in_flight, mut bytes_in_flight, mut window) =
            (HashSet::new(), 0, MIN_WINDOW_BYTES);
        let (mut neighbours, mut fastest) = (Neighbours::default(), slow);
        let resumed = progress.borrow().created;
        loop {
            while let Some((_, next)) = waiting.front()
                && bytes_in_flight < window
                && keys_in_flight.insert(next.key.clone())
                && let Some((number, record)) = waiting.pop_front()
            {
                bytes_in_flight += cost(&record);
                // Under tokio's cooperative budget, the set would poll all ready puts again after every 128 replies.
                puts.push_back(unconstrained(async move {
                    let started = Instant::now();
                    let result = self.put(&record).await;
                    Attempt { number, record, result, latency: started.elapsed() }
                }));
            }
            let done = tokio::select! {
                biased;
                Some(batch) = batches.recv(), if waiting.is_empty() => {
                    waiting = batch.into();
                    continue;
                }
                Some(done) = puts.next() => done,
                else => return Ok(()),
            };
            if let Ok(stored) = done.result {
                let bytes = cost(&done.record);
                keys_in_flight.remove(&done.record.key);
                bytes_in_flight -= bytes;
                if let Some((shard, version)) = stored {
                    neighbours.record(shard, version, Instant::now());
                }
                fastest = fastest.min(done.latency);
                let yields =
                    !neighbours.are_idle && done.latency > 2 * fastest + SHARED_QUEUE_DELAY;
                let is_fast = done.latency < slow && !yields;
                window = if is_fast { window + bytes } else { window.saturating_sub(bytes / 2) };
                window = window.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES);
                advance(progress, &done, stored.is_some());
            } else {
                let mut ended = vec![done];
                ended.extend(puts.by_ref().collect::<Vec<_>>().await);
                let mut errors = ended.iter().filter_map(|attempt| attempt.result.as_ref().err());
                let was_overloaded = errors.any(|error| error.kind == ErrorKind::Overloaded);
                self.repeat_overloaded(&mut ended).await;
                self.finish_one_by_one(ended, was_overloaded, resumed, progress).await?;
                keys_in_flight.clear();
                (bytes_in_flight, window) = (0, MIN_WINDOW_BYTES);
            }
        }
    }

    /// Returns `None` if the put did not change the key.
    async fn put(&self, record: &Record) -> Result<Option<Stored>, Error> {
        match self.store.write(record.clone(), self.if_absent).await {
            Err(Error { kind: ErrorKind::PreconditionFailed { .. }, .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Tries each put again that was refused for overload, for as long as some succeed.
    async fn repeat_overloaded(&self, ended: &mut [Attempt]) {
        let mut refused: Vec<&mut Attempt> = ended
            .iter_mut()
            .filter(|attempt| attempt.result.as_ref().is_err_and(is_overload))
            .collect();
        let errors = refused.iter().filter_map(|attempt| attempt.result.as_ref().err());
        let Some(pause) = errors.map(retry_after).max() else { return };
        sleep(pause).await;
        for attempts in refused.chunks_mut(OVERLOAD_PUTS) {
            let mut puts = Vec::new();
            for attempt in &*attempts {
                puts.push(self.put(&attempt.record));
            }
            let results = join_all(puts).await;
            let has_progress = results.iter().any(Result::is_ok);
            for (attempt, result) in attempts.iter_mut().zip(results) {
                attempt.result = result;
            }
            if !has_progress {
                return;
            }
        }
    }

    /// `resumed` is the number of keys that earlier runs have changed.
    async fn finish_one_by_one(
        &self,
        ended: Vec<Attempt>,
        mut was_overloaded: bool,
        resumed: u64,
        progress: &watch::Sender<Progress>,
    ) -> Result<(), Error> {
        let is_refused = |error: &Error| error.may_have_applied == MayHaveApplied::No;
        let all_refused = ended.iter().all(|it| it.result.as_ref().is_err_and(is_refused));
        let all_known = ended.iter().all(|it| it.result.as_ref().err().is_none_or(is_refused));
        let any_created = ended.iter().any(|it| matches!(it.result, Ok(Some(_))));
        let ended_at = Instant::now();
        for attempt in ended {
            let result = match &attempt.result {
                Err(error) => {
                    self.repeat(&attempt.record, error.clone(), ended_at, &mut was_overloaded).await
                }
                Ok(stored) => Ok(stored.is_some()),
            };
            match result {
                Ok(is_created) => advance(progress, &attempt, is_created),
                Err(error)
                    if is_refusal(&error)
                        && (any_created || progress.borrow().created > resumed) =>
                {
                    return Err(refused_midway(error));
                }
                Err(error) if is_refusal(&error) && all_known => return Err(error),
                Err(error) if all_refused && progress.borrow().written == 0 => return Err(error),
                Err(error) => {
                    return Err(Error { may_have_applied: MayHaveApplied::Unknown, ..error });
                }
            }
        }
        Ok(())
    }

    /// Tries a put again that failed with `error` at `failed_at`. Other clients may compete for the same limit, so an
    /// overload gets more than one try, and so do the timeouts that follow it. `was_overloaded` covers the whole window.
    async fn repeat(
        &self,
        record: &Record,
        mut error: Error,
        mut failed_at: Instant,
        was_overloaded: &mut bool,
    ) -> Result<bool, Error> {
        let started = Instant::now();
        let mut may_wait = |error: &Error| {
            *was_overloaded |= error.kind == ErrorKind::Overloaded;
            let is_load = matches!(
                error.kind,
                ErrorKind::Overloaded
                    | ErrorKind::DeadlineExceeded { .. }
                    | ErrorKind::OutcomeUnknown
            );
            *was_overloaded && is_load && started.elapsed() < OVERLOAD_PATIENCE.max(self.timeout)
        };
        let mut is_first = true;
        loop {
            if error.may_have_applied != MayHaveApplied::No {
                let Some(op) = error.op else { return Err(error) };
                match self.store.status(op).await {
                    Ok(OpState::Applied) => return Ok(true),
                    Ok(OpState::Failed | OpState::NotApplied) => {}
                    // The put can no longer arrive, but it may have created the key.
                    Ok(OpState::Settled | OpState::Ended) if !self.if_absent => {}
                    Err(problem) if may_wait(&problem) => {
                        sleep(retry_after(&problem)).await;
                        continue;
                    }
                    _ => return Err(error),
                }
            }
            if !may_wait(&error) && !is_first {
                return Err(error);
            }
            is_first = false;
            sleep_until(failed_at + retry_after(&error)).await;
            match self.put(record).await {
                Err(next) => error = next,
                Ok(stored) => return Ok(stored.is_some()),
            }
            failed_at = Instant::now();
        }
    }
}

fn advance(progress: &watch::Sender<Progress>, done: &Attempt, is_created: bool) {
    progress.send_modify(|progress| {
        progress.written = done.number + 1;
        if is_created {
            progress.created += 1;
            progress.created_bytes += done.record.value.len() as u64;
        }
    });
}

#[cfg(test)]
mod tests;
