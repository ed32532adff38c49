//! The calls of the workloads other than `register`. Each is repeated at the next node until it has an answer.
//!
//! The client throws some answers away, as if they were lost. Only the `Idempotency-Key` keeps such a write from being
//! applied twice.

use std::time::Duration;

use annulus_client::{Error, ErrorKind};
use hyper::Method;
use hyper::header::{HeaderName, IF_MATCH};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Ask, HttpClient, RECONNECT_PAUSE, Reply};

const REQUEST_ID: HeaderName = HeaderName::from_static("idempotency-key");
/// One answer in this many is lost.
const LOSS_ODDS: u64 = 8;

/// The answer to a request for a lock.
pub(crate) struct Claim {
    pub(crate) lease: String,
    /// `None` while the caller is in the queue.
    pub(crate) token: Option<u64>,
}

impl HttpClient {
    /// Returns the new version.
    pub(crate) async fn put_once(&self, key: &str, value: String) -> Result<u64, Error> {
        let ask = Ask::new(Method::PUT, format!("kv/{key}?"), value);
        Ok(self.write_once(ask).await?["version"].as_u64().unwrap_or_default())
    }

    pub(crate) async fn delete_once(&self, key: &str, version: u64) -> Result<(), Error> {
        let mut ask = Ask::new(Method::DELETE, format!("kv/{key}?"), String::new());
        ask.headers.push((IF_MATCH, version.to_string()));
        self.write_once(ask).await.map(drop)
    }

    /// Runs the steps of a transaction, and returns the JSON with its results.
    pub(crate) async fn txn(&self, steps: &[Value]) -> Result<Value, Error> {
        let body = json!(steps).to_string();
        self.write_once(Ask::new(Method::POST, "txn?results&".to_owned(), body)).await
    }

    /// Returns the token. It is never repeated, because a snapshot whose answer was thrown away would stay open.
    pub(crate) async fn open_snapshot(&self) -> Result<String, Error> {
        let opened =
            self.call(&Ask::new(Method::POST, "snapshot?".to_owned(), String::new())).await?;
        let json: Value = serde_json::from_slice(&opened.body).unwrap_or_default();
        Ok(json["snapshot"].as_str().unwrap_or_default().to_owned())
    }

    pub(crate) async fn close_snapshot(&self, token: &str) -> Result<(), Error> {
        let ask = Ask::new(Method::DELETE, format!("snapshot?snapshot={token}&"), String::new());
        self.call(&ask).await.map(drop)
    }

    /// Returns the JSON of one page of a listing.
    pub(crate) async fn list(&self, query: &str) -> Result<Value, Error> {
        self.repeat(Ask::new(Method::GET, format!("kv?{query}&"), String::new())).await
    }

    /// Polls a watch for at most `wait`.
    pub(crate) async fn poll(&self, watch: &Value, wait: Duration) -> Result<Value, Error> {
        let ask = Ask::new(Method::POST, "watch?".to_owned(), watch.to_string());
        self.repeat(Ask { timeout: Some(wait), ..ask }).await
    }

    /// Sends a request for the lock `key`, with a `parameter` such as `ttl=1s`.
    pub(crate) async fn lock(
        &self,
        method: Method,
        key: &str,
        parameter: &str,
        timeout: Option<Duration>,
    ) -> Result<Claim, Error> {
        let ask = Ask::new(method, format!("lock/{key}?{parameter}&"), String::new());
        let json = self.repeat(Ask { timeout, ..ask }).await?;
        let lease = json["lease"].as_str().unwrap_or_default().to_owned();
        Ok(Claim { lease, token: json["token"].as_u64() })
    }

    async fn write_once(&self, mut ask: Ask) -> Result<Value, Error> {
        if self.sends_ids {
            ask.headers
                .push((REQUEST_ID, format!("{:x}-{:x}", self.random.u64(), self.random.u64())));
        }
        self.repeat(ask).await
    }

    /// Returns the JSON of the answer. A failure is unknown, unless it is a failed condition or an ended snapshot.
    async fn repeat(&self, ask: Ask) -> Result<Value, Error> {
        let deadline = Instant::now() + self.deadline;
        loop {
            let answer = match self.call(&ask).await {
                Ok(Reply { body, .. }) => Ok(serde_json::from_slice(&body).unwrap_or_default()),
                Err(error) if matches!(error.kind, ErrorKind::PreconditionFailed { .. }) => {
                    Err(error)
                }
                Err(error) if error.is_snapshot_ended() => Err(error),
                Err(error) if Instant::now() >= deadline => return Err(Error::unknown(error.kind)),
                Err(_) => {
                    sleep(RECONNECT_PAUSE).await;
                    continue;
                }
            };
            if self.random.below(LOSS_ODDS) > 0 {
                return answer;
            }
            self.move_on();
        }
    }
}
