//! Runs the calls of a restore no faster than the cluster and the caller's rate limit allow.
//!
//! Invariant: only a call that was not applied is repeated, so no write of a restore arrives after the restore ends.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, MayHaveApplied, OpState};
use annulus_types::limits::MAX_DEADLINE;
use annulus_types::reserved::RESTORE_MARKER;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::backup::reader::Reader;
use crate::backup::record::{Contents, Record};
use crate::errors::{is_unavailable, nothing_applied, retry_after};
use crate::mirror::is_local;

const MIN_CALLS_IN_FLIGHT: usize = 16;
const MAX_CALLS_IN_FLIGHT: usize = 2_048;
/// The limit on the values in flight. It must exceed the largest value.
const MAX_BYTES_IN_FLIGHT: usize = 4 << 20;
/// The client retries within `--timeout`. Further attempts carry a long restore through a longer outage.
const MAX_ATTEMPTS: u32 = 3;
/// How long one call may be refused as overloaded, unless `--timeout` is longer.
const OVERLOAD_PATIENCE: Duration = Duration::from_secs(600);
const MIN_PAUSE: Duration = Duration::from_millis(20);

/// Repeats `call` while the cluster is overloaded or briefly unavailable. Its argument is the deadline for each of its
/// requests: `limit`, or a longer one under a rate limit, where the requests wait for each other.
pub async fn retry<T, F>(limit: Duration, mut call: impl FnMut(Duration) -> F) -> Result<T, Error>
where
    F: IntoFuture<Output = Result<T, Error>>,
{
    let (started, mut deadline, mut attempts) = (Instant::now(), limit, 1);
    let mut was_overloaded = false;
    loop {
        let error = match call(deadline).await {
            Err(error) if is_unavailable(&error) => error,
            done => return done,
        };
        was_overloaded |= error.kind == ErrorKind::Overloaded;
        // An overloaded cluster also lets some calls time out.
        let is_load =
            matches!(error.kind, ErrorKind::Overloaded | ErrorKind::DeadlineExceeded { .. });
        if was_overloaded && is_load && started.elapsed() < OVERLOAD_PATIENCE.max(limit) {
            deadline = MAX_DEADLINE;
        } else if attempts < MAX_ATTEMPTS {
            attempts += 1;
        } else {
            return Err(error);
        }
        sleep(retry_after(&error).max(MIN_PAUSE)).await;
    }
}

/// Like [`retry`], for a write whose result does not matter. It looks up an unknown outcome, which a deep queue in the
/// cluster can cause.
pub async fn write<T, W>(
    client: &Client,
    limit: Duration,
    call: impl Fn() -> W,
) -> Result<(), Error>
where
    W: IntoFuture<Output = Result<T, Error>>,
{
    retry(limit, |_| {
        let writing = call().into_future();
        async move {
            let Some(error) = writing.await.err() else { return Ok(()) };
            let Some(op) = error.op else { return Err(error) };
            let report = Box::pin(look_up(limit, || client.op_status(op).into_future())).await;
            resolve(error, report.ok().map(|report| report.state))
        }
    })
    .await
}

/// Like [`retry`], for the lookup of an outcome. It is safe to repeat even if its own reply was lost.
async fn look_up<T, F>(limit: Duration, mut call: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    retry(limit, |_| {
        let asking = call();
        async move { asking.await.map_err(nothing_applied) }
    })
    .await
}

/// The result of a write that ended with `error`, given the `state` that its shard reports.
fn resolve(error: Error, state: Option<OpState>) -> Result<(), Error> {
    match state {
        Some(OpState::Applied) => Ok(()),
        Some(OpState::NotApplied) if error.may_have_applied == MayHaveApplied::Unknown => {
            let stage = "waiting for the write".to_owned();
            Err(Error::refused(ErrorKind::DeadlineExceeded { stage }))
        }
        _ => Err(error),
    }
}

/// Calls `work` for each record, at the pace of [`run`].
///
/// It leaves out the cluster's own keys, and returns their contents. A restored marker would let a mirror overwrite a
/// cluster that has taken over, and a restored step would make the autoscaler repeat it.
pub async fn for_each<F>(
    reader: Reader<'_>,
    limit: Duration,
    work: impl Fn(Record) -> F,
) -> Result<Contents, Error>
where
    F: Future<Output = Result<(), Error>>,
{
    let mut left_out = Contents::default();
    let records =
        stream::try_unfold((reader, &mut left_out), |(mut reader, left_out)| async move {
            while let Some(record) = reader.next().await? {
                if is_local(&record.key) {
                    left_out.add(&record.key, record.value_crc32, record.ttl_ms > 0);
                } else if record.key != RESTORE_MARKER {
                    let size =
                        record.key.len() + record.value.as_ref().map_or(0, |value| value.len());
                    return Ok(Some(((record, size), (reader, left_out))));
                }
            }
            Ok(None)
        });
    run(records.boxed(), limit, work).await.map(|()| left_out)
}

/// Calls `work` for each item, which comes with its size in bytes. Fewer calls run at once while they are slow compared
/// with `limit`, so that they do not time out in a queue of their own making.
pub async fn run<T, F>(
    items: BoxStream<'_, Result<(T, usize), Error>>,
    limit: Duration,
    work: impl Fn(T) -> F,
) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>>,
{
    let bytes = &Semaphore::new(MAX_BYTES_IN_FLIGHT);
    let calls = &Semaphore::new(MIN_CALLS_IN_FLIGHT);
    let (window, work) = (&AtomicUsize::new(MIN_CALLS_IN_FLIGHT), &work);
    let admitted = stream::try_unfold(items, |mut items| async move {
        let Some((item, size)) = items.try_next().await? else { return Ok(None) };
        // The semaphores are never closed.
        let permits = (bytes.acquire_many(size as u32).await.ok(), calls.acquire().await.ok());
        Ok(Some(((item, permits), items)))
    });
    let done = admitted.try_for_each_concurrent(None, |(item, (memory, call))| async move {
        let started = Instant::now();
        work(item).await?;
        let is_fast = started.elapsed() < limit.min(MAX_DEADLINE) / 8;
        if is_fast && window.load(Relaxed) < MAX_CALLS_IN_FLIGHT {
            window.fetch_add(1, Relaxed);
            calls.add_permits(1);
        } else if let Some(call) =
            call.filter(|_| !is_fast && window.load(Relaxed) > MIN_CALLS_IN_FLIGHT)
        {
            window.fetch_sub(1, Relaxed);
            call.forget();
        }
        drop(memory);
        Ok(())
    });
    done.await
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn attempts(error: Error) -> usize {
        let mut attempts = 0;
        let _ = retry(Duration::from_secs(1), |_| {
            attempts += 1;
            std::future::ready(if attempts < 6 { Err(error.clone()) } else { Ok(()) })
        })
        .await;
        attempts
    }

    #[tokio::test(start_paused = true)]
    async fn overload_is_waited_out_for_the_whole_timeout() {
        let started = Instant::now();
        let call = |deadline: Duration| async move {
            sleep(deadline.min(MAX_DEADLINE)).await;
            Err::<(), _>(Error::refused(ErrorKind::Overloaded))
        };
        retry(OVERLOAD_PATIENCE * 2, call).await.unwrap_err();
        assert!(started.elapsed() >= OVERLOAD_PATIENCE * 2);
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_is_followed_by_its_whole_pause_and_excuses_timeouts() {
        let mut errors =
            vec![Error::refused(ErrorKind::DeadlineExceeded { stage: String::new() }); 5];
        errors.push(Error { retry_after_ms: 3_000, ..Error::refused(ErrorKind::Overloaded) });
        let started = Instant::now();
        let call = |_| std::future::ready(errors.pop().map_or(Ok(()), Err));
        retry(Duration::from_secs(5), call).await.unwrap();
        assert_eq!(started.elapsed().as_secs(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_lookup_of_an_outcome_is_repeated() {
        let mut errors =
            vec![Error::unknown(ErrorKind::OutcomeUnknown), Error::refused(ErrorKind::Overloaded)];
        let call = || std::future::ready(errors.pop().map_or(Ok(OpState::Applied), Err));
        assert_eq!(look_up(Duration::from_secs(5), call).await, Ok(OpState::Applied));
    }

    #[test]
    fn unknown_outcome_may_be_repeated_only_once_its_shard_has_ruled_it_out() {
        let resolved = |state| resolve(Error::unknown(ErrorKind::OutcomeUnknown), state);
        assert_eq!(resolved(Some(OpState::Applied)), Ok(()));
        assert!(is_unavailable(&resolved(Some(OpState::NotApplied)).unwrap_err()));
        for state in [None, Some(OpState::Ended)] {
            assert!(!is_unavailable(&resolved(state).unwrap_err()), "{state:?}");
        }
    }

    #[tokio::test]
    async fn rate_limit_is_waited_out_and_an_unknown_outcome_is_not_repeated() {
        assert_eq!(attempts(Error::refused(ErrorKind::Overloaded)).await, 6);
        assert_eq!(attempts(Error::refused(ErrorKind::NoQuorum)).await, 3);
        assert_eq!(attempts(Error::refused(ErrorKind::Forbidden)).await, 1);
        assert_eq!(attempts(Error::unknown(ErrorKind::Overloaded)).await, 1);
    }
}
