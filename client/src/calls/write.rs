//! Single-key writes: put, compare-and-swap and delete.

use std::time::Duration;

use annulus_proto::convert::ConvertError;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::{Error, Fence, LeaseId, Receipt, Revision};
use bytes::Bytes;

use super::{
    Call, check_key, check_ttl, check_value, receipt, ttl_ms, txn_item, unexpected_answer,
};
use crate::client::Client;
use crate::session::Session;

impl Client {
    /// Sets `key` to `value`.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Put {
        let (key, value) = (key.into(), value.into());
        let crc32 = crc32fast::hash(&value);
        Put {
            client: self.clone(),
            deadline: None,
            key,
            value,
            crc32,
            ttl: None,
            keep_ttl: false,
            lease: None,
            fence: None,
        }
    }

    /// Compare-and-swap: sets `key` to `value` only if the key is at version `expected`. Pass `None` to require that
    /// the key does not exist.
    ///
    /// On a mismatch the call fails with [`ErrorKind::PreconditionFailed`](crate::ErrorKind::PreconditionFailed), which
    /// carries the current version.
    pub fn cas(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Revision>,
        value: impl Into<Bytes>,
    ) -> Cas {
        let (key, value) = (key.into(), value.into());
        let crc32 = crc32fast::hash(&value);
        Cas {
            client: self.clone(),
            deadline: None,
            key,
            value,
            crc32,
            expected,
            ttl: None,
            lease: None,
            fence: None,
        }
    }

    /// Deletes a key. Deleting a missing key is not an error.
    pub fn delete(&self, key: impl Into<Bytes>) -> Delete {
        Delete {
            client: self.clone(),
            deadline: None,
            key: key.into(),
            expected: None,
            fence: None,
        }
    }
}

impl Session {
    /// See [`Client::put`].
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Put {
        self.client.put(key, value)
    }

    /// See [`Client::cas`].
    pub fn cas(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Revision>,
        value: impl Into<Bytes>,
    ) -> Cas {
        self.client.cas(key, expected, value)
    }

    /// See [`Client::delete`].
    pub fn delete(&self, key: impl Into<Bytes>) -> Delete {
        self.client.delete(key)
    }
}

/// The result of a successful [`Put`], [`Cas`], [`Delete`] or [`Expire`](crate::Expire).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// The key's new version, or 0 after a delete.
    pub version: Revision,
    /// Where and how the call was served. Includes the shard's revision after the mutation.
    pub receipt: Receipt,
    /// The number of attempts, including the successful one.
    pub attempts: u32,
}

impl Written {
    pub(super) fn decode(answer: Answer, attempts: u32) -> Result<Self, ConvertError> {
        let (receipt, version) = match answer {
            Answer::Written(reply) => (receipt(reply.receipt)?, Some(Revision(reply.version))),
            Answer::Transacted(reply) if reply.committed => (receipt(reply.receipt)?, None),
            other => return Err(unexpected_answer(&other)),
        };
        Ok(Self { version: version.unwrap_or(receipt.revision), receipt, attempts })
    }
}

/// A write of one key, created by [`Client::put`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Put {
    client: Client,
    deadline: Option<Duration>,
    key: Bytes,
    value: Bytes,
    crc32: u32,
    ttl: Option<Duration>,
    keep_ttl: bool,
    lease: Option<LeaseId>,
    fence: Option<Fence>,
}

/// A compare-and-swap, created by [`Client::cas`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Cas {
    client: Client,
    deadline: Option<Duration>,
    key: Bytes,
    value: Bytes,
    crc32: u32,
    expected: Option<Revision>,
    ttl: Option<Duration>,
    lease: Option<LeaseId>,
    fence: Option<Fence>,
}

/// A deletion of one key, created by [`Client::delete`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Delete {
    client: Client,
    deadline: Option<Duration>,
    key: Bytes,
    expected: Option<Revision>,
    fence: Option<Fence>,
}

awaitable!(Put => Written, Cas => Written, Delete => Written);
fenceable!(Put, Cas, Delete);

impl Put {
    /// Makes the key expire after `ttl`, which must be between 1 ms and 100 years. A put without a TTL clears the key's
    /// previous TTL.
    ///
    /// A key never expires early, but can expire late. See "Time to live" in `docs/protocol.md`.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Keeps the key's expiry time or lease. A new key gets neither. Cannot be combined with a TTL or a lease.
    pub fn keep_ttl(mut self) -> Self {
        self.keep_ttl = true;
        self
    }

    /// Attaches the key to a lease, so that it is deleted when the lease ends. Cannot be combined with a TTL. A put
    /// without a lease detaches the key.
    ///
    /// If the lease has ended, the call fails with an error for which
    /// [`Error::is_lease_ended`](crate::Error::is_lease_ended) is true.
    pub fn lease(mut self, lease: LeaseId) -> Self {
        self.lease = Some(lease);
        self
    }
}

impl Cas {
    /// Makes the key expire after `ttl`. See [`Put::ttl`].
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Attaches the key to a lease. See [`Put::lease`].
    pub fn lease(mut self, lease: LeaseId) -> Self {
        self.lease = Some(lease);
        self
    }
}

impl Delete {
    /// Deletes the key only if it is at `version`. Otherwise the call fails with `PreconditionFailed`.
    pub fn if_version(mut self, version: Revision) -> Self {
        self.expected = Some(version);
        self
    }
}

/// The part of [`Call`] that the writes of one key share.
macro_rules! write_call {
    () => {
        type Output = Written;

        fn decode(&self, answer: Answer, attempts: u32) -> Result<Written, ConvertError> {
            Written::decode(answer, attempts)
        }

        fn fence(&self) -> Option<&Fence> {
            self.fence.as_ref()
        }

        fn receipt(output: &Written) -> &Receipt {
            &output.receipt
        }
    };
}
pub(super) use write_call;

impl Call for Put {
    write_call!();

    fn check(&self) -> Result<(), Error> {
        check_key(&self.key)?;
        check_value(&self.value)?;
        if self.keep_ttl && (self.ttl.is_some() || self.lease.is_some()) {
            return Err(Error::bad_request("keep_ttl", "cannot be combined with a TTL or a lease"));
        }
        check_ttl("ttl_ms", self.ttl)
    }

    fn message(&self) -> Message {
        if self.keep_ttl {
            // Older nodes would ignore a new field of `PutRequest`, and silently remove the TTL.
            let items = vec![txn_item::put_keep_ttl(self.key.clone(), self.value.clone())];
            return Message::Txn(v1::TxnRequest { items, ..Default::default() });
        }
        let message = v1::PutRequest {
            header: None,
            key: self.key.clone(),
            value: self.value.clone(),
            value_crc32: Some(self.crc32),
            ttl_ms: self.ttl.map(ttl_ms),
            lease: self.lease.map(|lease| lease.to_string()).unwrap_or_default(),
        };
        Message::Put(message)
    }
}

impl Call for Cas {
    write_call!();

    fn check(&self) -> Result<(), Error> {
        check_key(&self.key)?;
        check_value(&self.value)?;
        check_ttl("ttl_ms", self.ttl)
    }

    fn message(&self) -> Message {
        let message = v1::CasRequest {
            header: None,
            key: self.key.clone(),
            value: self.value.clone(),
            value_crc32: Some(self.crc32),
            expected_version: self.expected.map(|version| version.0),
            ttl_ms: self.ttl.map(ttl_ms),
            lease: self.lease.map(|lease| lease.to_string()).unwrap_or_default(),
        };
        Message::Cas(message)
    }
}

impl Call for Delete {
    write_call!();

    fn check(&self) -> Result<(), Error> {
        check_key(&self.key)
    }

    fn message(&self) -> Message {
        let message = v1::DeleteRequest {
            header: None,
            key: self.key.clone(),
            expected_version: self.expected.map(|version| version.0),
        };
        Message::Delete(message)
    }
}
