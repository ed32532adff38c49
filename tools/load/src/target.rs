//! The interface to a store under test.

use std::time::Duration;

use annulus_client::{Client, Error, KeyRange, MayHaveApplied, ScanEntry};
use bytes::Bytes;
use futures_util::TryStreamExt as _;

/// The result of a read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The value; `None` when the key is absent.
    pub value: Option<Bytes>,
    /// Increases with every write to the key. `None` if the store has no versions.
    pub version: Option<u64>,
}

/// A failed operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    /// A short name by which failures are counted.
    pub kind: &'static str,
    /// Whether the operation may have been applied.
    pub may_have_applied: MayHaveApplied,
    /// The full error message.
    pub text: String,
}

/// A store under test. Many tasks call it concurrently.
pub trait Target: Send + Sync + 'static {
    /// Whether reads return what was written. A baseline may return any value of the right size.
    const KEEPS_VALUES: bool = true;

    /// Reads the latest acknowledged value of a key.
    fn read(&self, key: Bytes) -> impl Future<Output = Result<Found, Failure>> + Send;

    /// Writes a key, and returns its version if the store has versions.
    fn write(
        &self,
        key: Bytes,
        value: Bytes,
    ) -> impl Future<Output = Result<Option<u64>, Failure>> + Send;

    /// Reads the first `limit` keys of a range, in ascending order. Fails unless the store implements it.
    fn scan(
        &self,
        _range: KeyRange,
        _limit: u64,
    ) -> impl Future<Output = Result<Vec<(Bytes, Found)>, Failure>> + Send {
        let (kind, text) = ("Unsupported", "this store has no scans".to_owned());
        std::future::ready(Err(Failure { kind, may_have_applied: MayHaveApplied::No, text }))
    }
}

/// An Annulus cluster behind one shared client.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The client.
    pub client: Client,
    /// The deadline of each operation.
    pub deadline: Duration,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let (kind, may_have_applied) = (error.kind.name(), error.may_have_applied);
        Self { kind, may_have_applied, text: error.to_string() }
    }
}

impl Target for Cluster {
    async fn read(&self, key: Bytes) -> Result<Found, Failure> {
        let found = self.client.get(key).deadline(self.deadline).await?;
        Ok(Found { version: Some(found.version.0), value: found.value })
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<Option<u64>, Failure> {
        let written = self.client.put(key, value).deadline(self.deadline).await?;
        Ok(Some(written.version.0))
    }

    async fn scan(&self, range: KeyRange, limit: u64) -> Result<Vec<(Bytes, Found)>, Failure> {
        let entries = self.client.scan(range).limit(limit).deadline(self.deadline).stream();
        let found = entries.map_ok(|ScanEntry { key, value, version, .. }| {
            (key, Found { value: Some(value), version: Some(version.0) })
        });
        Ok(found.try_collect().await?)
    }
}
