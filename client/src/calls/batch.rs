//! Atomic batches over keys that share a routing key.
//!
//! Invariant (W6): a batch with different routing keys is rejected even if its keys currently share a shard, because it
//! would fail permanently after a restore into a cluster with more shards.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_proto::convert::ConvertError;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::limits::{BATCH_BYTES, BATCH_ITEMS, KEY_BYTES};
use annulus_types::{Error, Fence, Receipt, Revision, routing_key};
use bytes::Bytes;

use super::{Call, check_count, check_ttl, receipt, ttl_ms, unexpected_answer};
use crate::client::Client;
use crate::session::Session;

impl Client {
    /// Starts a batch, which changes several keys atomically in one revision.
    ///
    /// All keys, including those in conditions, must share a routing key, so give them a common `{tag}`. A batch holds
    /// at most 1,000 changes, 1,000 conditions, and 8 MiB of keys and values. For any other keys, use [`Client::txn`],
    /// or [`Client::put_many`] if the writes need not be atomic.
    pub fn batch(&self) -> Batch {
        Batch {
            client: self.clone(),
            deadline: None,
            changes: Vec::new(),
            guards: Vec::new(),
            fence: None,
        }
    }
}

impl Session {
    /// See [`Client::batch`].
    pub fn batch(&self) -> Batch {
        self.client.batch()
    }
}

/// Maximum number of characters of a key to include in an error.
const MAX_DISPLAYED_CHARS: usize = 64;

/// The result of a successful [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchWritten {
    /// The new version of each changed key, in the order of the changes. 0 for a deleted key.
    pub versions: Vec<Revision>,
    /// Where and how the call was served. Includes the shard's revision after the batch.
    pub receipt: Receipt,
    /// The number of attempts, including the successful one.
    pub attempts: u32,
}

/// An atomic write of several keys, created by [`Client::batch`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Batch {
    client: Client,
    deadline: Option<Duration>,
    changes: Vec<Change>,
    guards: Vec<Guard>,
    fence: Option<Fence>,
}

#[derive(Clone, Debug)]
struct Change {
    key: Bytes,
    /// `None` deletes the key.
    value: Option<Bytes>,
    ttl: Option<Duration>,
}

#[derive(Clone, Debug)]
struct Guard {
    key: Bytes,
    kind: v1::GuardKind,
    version: Revision,
}

awaitable!(Batch => BatchWritten);
fenceable!(Batch);

impl Batch {
    /// Sets a key. A batch may change each key only once.
    pub fn put(mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.changes.push(Change { key: key.into(), value: Some(value.into()), ttl: None });
        self
    }

    /// Sets a key that expires after `ttl`. See [`Put::ttl`](super::Put::ttl).
    pub fn put_with_ttl(
        mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Self {
        let (key, value) = (key.into(), Some(value.into()));
        self.changes.push(Change { key, value, ttl: Some(ttl) });
        self
    }

    /// Deletes a key. Deleting a missing key is not an error.
    pub fn delete(mut self, key: impl Into<Bytes>) -> Self {
        self.changes.push(Change { key: key.into(), value: None, ttl: None });
        self
    }

    /// Requires that `key` does not exist. If any condition fails, the batch changes nothing and returns
    /// `PreconditionFailed`.
    pub fn expect_absent(self, key: impl Into<Bytes>) -> Self {
        self.expect(key.into(), v1::GuardKind::Absent, Revision(0))
    }

    /// Requires that `key` exists.
    pub fn expect_present(self, key: impl Into<Bytes>) -> Self {
        self.expect(key.into(), v1::GuardKind::Present, Revision(0))
    }

    /// Requires that `key` is at `version`.
    pub fn expect_version(self, key: impl Into<Bytes>, version: Revision) -> Self {
        self.expect(key.into(), v1::GuardKind::Version, version)
    }

    fn expect(mut self, key: Bytes, kind: v1::GuardKind, version: Revision) -> Self {
        self.guards.push(Guard { key, kind, version });
        self
    }

    /// The changed keys, followed by the keys of the conditions.
    fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let changed = self.changes.iter().map(|change| &change.key);
        changed.chain(self.guards.iter().map(|guard| &guard.key))
    }

    fn check_amounts(&self) -> Result<(), Error> {
        let (changes, guards) = (self.changes.len(), self.guards.len());
        if changes == 0 || changes > BATCH_ITEMS {
            let message = format!("must have 1 to {BATCH_ITEMS} changes, got {changes}");
            return Err(Error::bad_request("keys", message));
        }
        if guards > BATCH_ITEMS {
            let message = format!("must have at most {BATCH_ITEMS} conditions, got {guards}");
            return Err(Error::bad_request("guard_keys", message));
        }
        let values = self.changes.iter().filter_map(|change| change.value.as_ref());
        let bytes: usize = self.keys().chain(values).map(Bytes::len).sum();
        if bytes > BATCH_BYTES {
            let message =
                format!("keys and values must total at most {BATCH_BYTES} bytes, got {bytes}");
            return Err(Error::bad_request("values", message));
        }
        self.changes.iter().try_for_each(|change| check_ttl("ttls_ms", change.ttl))
    }

    fn check_keys(&self) -> Result<(), Error> {
        let mut first: Option<&Bytes> = None;
        for key in self.keys() {
            if key.is_empty() || key.len() > KEY_BYTES {
                let message = format!("each key must be 1 to {KEY_BYTES} bytes, got {}", key.len());
                return Err(Error::bad_request("keys", message));
            }
            let first = *first.get_or_insert(key);
            if routing_key(first) != routing_key(key) {
                let message = format!(
                    "all keys of a batch must share one routing key, but {} and {} do not; give them a common {{tag}}, \
                     or use a transaction (`txn`, `transact` or `kvctl txn`); if the writes need not be atomic, \
                     `put_many` is cheaper",
                    display_key(first),
                    display_key(key)
                );
                return Err(Error::bad_request("keys", message));
            }
        }
        let mut seen = BTreeSet::new();
        for change in &self.changes {
            if !seen.insert(&change.key) {
                let message = format!(
                    "a batch may change each key only once, got {} twice",
                    display_key(&change.key)
                );
                return Err(Error::bad_request("keys", message));
            }
        }
        Ok(())
    }
}

/// Formats a key for an error message: quoted, and truncated if long.
pub(super) fn display_key(key: &[u8]) -> String {
    let text = String::from_utf8_lossy(key);
    let cut: String = text.chars().take(MAX_DISPLAYED_CHARS).collect();
    let rest = if cut.len() < text.len() { "…" } else { "" };
    format!("{cut:?}{rest}")
}

impl Call for Batch {
    type Output = BatchWritten;

    fn check(&self) -> Result<(), Error> {
        self.check_amounts()?;
        self.check_keys()
    }

    fn fence(&self) -> Option<&Fence> {
        self.fence.as_ref()
    }

    fn message(&self) -> Message {
        let mut message = v1::BatchRequest::default();
        for Change { key, value, ttl } in &self.changes {
            let kind = match value {
                Some(_) => v1::BatchKind::Put,
                None => v1::BatchKind::Delete,
            };
            let value = value.clone().unwrap_or_default();
            message.keys.push(key.clone());
            message.kinds.push(kind.into());
            message.value_crc32s.push(crc32fast::hash(&value));
            message.values.push(value);
            // 0 means no TTL.
            message.ttls_ms.push(ttl.map_or(0, ttl_ms));
        }
        for Guard { key, kind, version } in &self.guards {
            message.guard_keys.push(key.clone());
            message.guard_kinds.push((*kind).into());
            message.guard_versions.push(version.0);
        }
        Message::Batch(message)
    }

    fn decode(&self, answer: Answer, attempts: u32) -> Result<BatchWritten, ConvertError> {
        let Answer::BatchWritten(reply) = answer else { return Err(unexpected_answer(&answer)) };
        check_count("versions", reply.versions.len(), self.changes.len())?;
        Ok(BatchWritten {
            versions: reply.versions.into_iter().map(Revision).collect(),
            receipt: receipt(reply.receipt)?,
            attempts,
        })
    }

    fn receipt(output: &BatchWritten) -> &Receipt {
        &output.receipt
    }
}
