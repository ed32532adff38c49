//! Decides how long an outage of the destination is retried.
//!
//! The first request has `--timeout`, so that a wrong address is reported early. Once the store has answered, a request
//! is retried for a minute longer, counted from its first failure. A restore that has changed the cluster waits for an
//! hour, because giving up leaves the cluster without its data. Only such a restore retries a local disk.
//!
//! Every request may be repeated: a file is always written whole, and only by one backup.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use annulus_client::Error;
use tokio::time::{Instant, sleep, timeout};

use crate::errors::StorageFailure;
use crate::observer::Observer;

const EXTRA_TIME: Duration = Duration::from_secs(60);
const PATIENCE: Duration = Duration::from_secs(3_600);
/// An attempt that transfers more than this has the extra time. A smaller one is repeated sooner if it hangs.
const SMALL_BYTES: u64 = 64 << 10;
const MIN_ATTEMPT: Duration = Duration::from_secs(10);
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Retries {
    pub timeout: Duration,
    pub observer: Arc<dyn Observer>,
    has_answered: AtomicBool,
    is_patient: AtomicBool,
}

impl Retries {
    pub fn new(timeout: Duration, observer: Arc<dyn Observer>) -> Self {
        Self { timeout, observer, has_answered: false.into(), is_patient: false.into() }
    }

    pub fn be_patient(&self) {
        self.is_patient.store(true, Relaxed);
    }

    pub fn has_answered(&self) -> bool {
        self.has_answered.load(Relaxed)
    }

    /// Retries a request that transfers up to `bytes`. `what` starts the message for one that gets no response.
    pub async fn request<T, F: Future<Output = Result<T, Error>>>(
        &self,
        what: &str,
        bytes: u64,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        let long = self.timeout.saturating_add(EXTRA_TIME);
        let (window, limit) = match self.has_answered() {
            false => (self.timeout, self.timeout),
            true if bytes > SMALL_BYTES => (long, long),
            true => (long, self.timeout.max(MIN_ATTEMPT)),
        };
        let silence = || {
            let limit = humantime::format_duration(limit);
            StorageFailure::Unavailable.error(format!("{what}: no response within {limit}"))
        };
        let bounded = || {
            let sent = timeout(limit, attempt());
            async { sent.await.unwrap_or_else(|_| Err(silence())) }
        };
        let started = Instant::now();
        let first = bounded().await;
        let spent = if self.has_answered() { Duration::ZERO } else { started.elapsed() };
        let done = self.retry(first, window.saturating_sub(spent), bounded).await;
        // The cleanup after a failed request should not wait for the extra time again.
        self.has_answered.store(outage(&done).is_none(), Relaxed);
        done
    }

    pub async fn on_disk<T, F: Future<Output = Result<T, Error>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        self.retry(attempt().await, Duration::ZERO, attempt).await
    }

    /// Repeats `attempt` for up to `window` while the result is an outage.
    async fn retry<T, F: Future<Output = Result<T, Error>>>(
        &self,
        mut result: Result<T, Error>,
        mut window: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        if let Some(message) = outage(&result).filter(|_| self.is_patient.load(Relaxed)) {
            window = window.max(PATIENCE);
            let message = message.replace(char::is_control, " ");
            self.observer.notice(&format!("warning: {message}; retrying for up to an hour"));
        }
        let retries = async {
            let mut backoff = MIN_BACKOFF;
            while outage(&result).is_some() {
                sleep(backoff).await;
                backoff = MAX_BACKOFF.min(backoff * 2);
                result = attempt().await;
            }
        };
        let _ = timeout(window, retries).await;
        result
    }
}

fn outage<T>(result: &Result<T, Error>) -> Option<&str> {
    let (failure, message) = StorageFailure::of(result.as_ref().err()?)?;
    (failure == StorageFailure::Unavailable).then_some(message)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};

    use super::*;
    use crate::observer::Silent;

    /// An operation that fails twice, and so needs more than the `--timeout` of these tests.
    fn flaky(failure: StorageFailure) -> impl Fn() -> std::future::Ready<Result<(), Error>> {
        let attempts = Cell::new(0);
        move || {
            attempts.set(attempts.get() + 1);
            ready(if attempts.get() > 2 { Ok(()) } else { Err(failure.error("failed")) })
        }
    }

    #[tokio::test]
    async fn outage_gets_extra_time_only_once_the_store_has_answered() {
        let retries = Retries::new(Duration::from_millis(1), Arc::new(Silent));
        let silent = retries.request("x", 0, pending::<Result<(), Error>>).await;
        assert_eq!(outage(&silent), Some("x: no response within 1ms"));
        assert!(retries.request("", 0, flaky(StorageFailure::Unavailable)).await.is_err());
        retries.request("", 0, || ready(Ok(()))).await.unwrap();
        retries.request("", 0, flaky(StorageFailure::Unavailable)).await.unwrap();
        for failure in [StorageFailure::Full, StorageFailure::Denied] {
            assert_eq!(retries.request("", 0, flaky(failure)).await, Err(failure.error("failed")));
        }
    }

    #[tokio::test]
    async fn patience_outlasts_the_timeout_in_a_bucket_and_on_disk() {
        let retries = Retries::new(Duration::from_millis(1), Arc::new(Silent));
        assert!(retries.on_disk(flaky(StorageFailure::Unavailable)).await.is_err());
        retries.be_patient();
        retries.on_disk(flaky(StorageFailure::Unavailable)).await.unwrap();
        retries.request("", 0, flaky(StorageFailure::Unavailable)).await.unwrap();
    }
}
