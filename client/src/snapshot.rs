//! Snapshots, which read any number of keys at one instant.
//!
//! The token of a snapshot names the node of each shard, so its reads are ordinary calls with another selector. One
//! task per snapshot closes it once the last handle is gone.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::{ConvertError, SnapshotToken};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_runtime::OnEnd;
use annulus_types::limits::DEFAULT_SNAPSHOT_TTL_MS;
use annulus_types::{Consistency, KeyRange, Receipt};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use crate::calls::{Call, Get, SnapshotRef, receipt, ttl_ms, unexpected_answer};
use crate::client::Client;
use crate::error::Error;
use crate::scan::{Count, Scan};

impl Client {
    /// Captures all keys at one instant during this call, for a report or an audit.
    ///
    /// The snapshot has every write that was acknowledged before the call, and each transaction completely or not at
    /// all. Opening it needs a leader for every group, and can wait for its turn, so request handlers should use
    /// [`Client::txn_get`] instead.
    ///
    /// ```no_run
    /// # async fn example(client: annulus_client::Client) -> Result<(), annulus_client::Error> {
    /// use annulus_client::KeyRange;
    ///
    /// let snapshot = client.snapshot().await?;
    /// let accounts = snapshot.count(KeyRange::prefix("account/")).await?;
    /// let expected = snapshot.get("accounts").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn snapshot(&self) -> OpenSnapshot {
        let ttl = Duration::from_millis(DEFAULT_SNAPSHOT_TTL_MS);
        OpenSnapshot { client: self.clone(), deadline: None, ttl }
    }
}

/// A call that opens a [`Snapshot`], created by [`Client::snapshot`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
#[non_exhaustive]
pub struct OpenSnapshot {
    client: Client,
    deadline: Option<Duration>,
    ttl: Duration,
}

impl OpenSnapshot {
    /// Sets how long the snapshot can be read: 30 s by default, and at most five minutes. It cannot be renewed.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Sets the deadline of this call, including retries. Capped at 60 s.
    pub fn deadline(self, deadline: Duration) -> Self {
        Self { deadline: Some(deadline), ..self }
    }
}

impl Call for OpenSnapshot {
    type Output = (SnapshotToken, Receipt);

    fn check(&self) -> Result<(), annulus_types::Error> {
        if self.ttl.is_zero() {
            return Err(annulus_types::Error::bad_request("ttl_ms", "must be at least 1 ms"));
        }
        Ok(())
    }

    fn message(&self) -> Message {
        Message::OpenSnapshot(v1::OpenSnapshotRequest { header: None, ttl_ms: ttl_ms(self.ttl) })
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<Self::Output, ConvertError> {
        let Answer::SnapshotOpened(reply) = answer else { return Err(unexpected_answer(&answer)) };
        let token = SnapshotToken::parse("snapshot", &reply.snapshot)
            .map_err(|_| ConvertError { field: "snapshot", problem: "malformed".to_owned() })?;
        Ok((token, receipt(reply.receipt)?))
    }

    fn receipt((_, receipt): &Self::Output) -> &Receipt {
        receipt
    }
}

impl IntoFuture for OpenSnapshot {
    type Output = Result<Snapshot, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (token, _) = self.client.run(&self, self.deadline).await?;
            let (closer, dropped) = oneshot::channel();
            let (client, closed) = (self.client.clone(), token.clone());
            self.client.env().tasks.spawn("snapshot closer", OnEnd::Ignore, async move {
                if let Ok(Err(_)) = tokio::time::timeout(self.ttl, dropped).await
                    && let Err(error) = client.close_snapshot(&closed).await
                {
                    tracing::debug!(%error, "failed to close a snapshot; it will expire");
                }
            });
            let snapshot =
                SnapshotRef { token, on_behalf_of: String::new(), closer: Some(closer).into() };
            Ok(Snapshot { client: self.client, snapshot: Arc::new(snapshot) })
        })
    }
}

/// All keys as they were at one instant. Cheap to clone.
///
/// Its reads take no consistency or `strict`. They fail with [`Error::is_snapshot_ended`] once its TTL has elapsed, or
/// if a node has lost its part, and never return later data. The snapshot is closed in the background once it, its
/// clones and its scans are dropped.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Snapshot {
    client: Client,
    snapshot: Arc<SnapshotRef>,
}

impl Snapshot {
    /// Like [`Client::get`].
    pub fn get(&self, key: impl Into<Bytes>) -> Get {
        let mut get = self.client.get(key).consistency(Consistency::Any);
        get.snapshot = Some(Arc::clone(&self.snapshot));
        get
    }

    /// Like [`Client::scan`]. Its page tokens are valid only for this snapshot.
    pub fn scan(&self, range: KeyRange) -> Scan {
        let mut scan = self.client.scan(range).consistency(Consistency::Any);
        scan.source.snapshot = Some(Arc::clone(&self.snapshot));
        scan
    }

    /// Like [`Client::count`].
    pub fn count(&self, range: KeyRange) -> Count {
        let mut count = self.client.count(range).consistency(Consistency::Any);
        count.source.snapshot = Some(Arc::clone(&self.snapshot));
        count
    }

    /// Closes the snapshot now, also for its clones and scans. Call this before the program exits, because the nodes
    /// otherwise keep the snapshot until it expires.
    ///
    /// # Errors
    /// Fails if no endpoint replies.
    pub async fn close(self) -> Result<(), Error> {
        self.client.close_snapshot(&self.snapshot.token).await?;
        if let Some(closer) = self.snapshot.closer.lock().take() {
            // The task has ended if the snapshot has expired.
            let _ = closer.send(());
        }
        Ok(())
    }
}
