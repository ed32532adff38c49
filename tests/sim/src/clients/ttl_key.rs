//! The TTL workload. Each key is unique, written once, and polled by the client that wrote it.

use std::time::Duration;

use tokio::time::Instant;

use super::{Client, OP_TIMEOUT, RETRY_DELAY};
use crate::invariants::time_to_live;
use crate::plan::Span;
use crate::requests::classify_error;

const TTL_MS: Span = Span { min: 100, max: 4000 };

/// A key that its client has written and has not yet seen expire.
pub(super) struct TtlKey {
    pub(super) name: String,
    pub(super) ttl: Duration,
    /// When the put was started.
    started: Instant,
}

impl Client {
    /// Checks the client's current TTL key, or writes a new one if it has none.
    pub(super) async fn poll_ttl_key(&mut self) {
        match self.ttl_key.take() {
            Some(ttl_key) => self.check_ttl_key(ttl_key).await,
            None => self.put_ttl_key().await,
        }
    }

    /// Draws a key that is about to be written, and that must expire by the end of the run.
    pub(super) fn new_ttl_key(&mut self) -> TtlKey {
        self.written += 1;
        let name = format!("lease-{}-{}", self.id, self.written);
        let ttl = Duration::from_millis(TTL_MS.draw(&self.random));
        self.world.seen.lock().ttl_keys.push(name.clone());
        TtlKey { name, ttl, started: Instant::now() }
    }

    async fn put_ttl_key(&mut self) {
        let TtlKey { name, ttl, started } = self.new_ttl_key();
        let put = self.library.put(name.clone(), "held").ttl(ttl).deadline(OP_TIMEOUT);
        let result = put.await.err().map(|error| classify_error(&error));
        self.count(result.as_ref());
        match result {
            None => {
                self.trace(format_args!("{name} put with TTL {} ms", ttl.as_millis()));
                self.ttl_key = Some(TtlKey { name, ttl, started });
            }
            Some(result) => self.trace(format_args!("{name} put: {result}")),
        }
    }

    async fn check_ttl_key(&mut self, ttl_key: TtlKey) {
        let name = &ttl_key.name;
        let got = self.library.get(name.clone()).deadline(OP_TIMEOUT).await;
        let since = ttl_key.started.elapsed();
        let found = got.map(|found| found.value.is_some()).map_err(|error| classify_error(&error));
        self.count(found.as_ref().err());
        match found {
            Ok(true) => {
                self.trace(format_args!("{name} get: present"));
                self.ttl_key = Some(ttl_key);
            }
            Ok(false) => {
                self.trace(format_args!("{name} get: expired"));
                self.report(time_to_live::check_expired(name, ttl_key.ttl, since));
            }
            Err(result) => {
                self.trace(format_args!("{name} get: {result}"));
                self.ttl_key = Some(ttl_key);
            }
        }
    }

    /// Waits up to `limit` for every TTL key of the run to expire.
    pub(crate) async fn await_ttl_expiry(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let ttl_keys = self.world.seen.lock().ttl_keys.clone();
        for name in ttl_keys {
            loop {
                let got = self.library.get(name.clone()).strict(true).await;
                if got.is_ok_and(|found| found.value.is_none()) {
                    break;
                }
                if Instant::now() >= deadline {
                    self.report(Some(time_to_live::never_expired(&name)));
                    return;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
