//! Changes the TTL of a key without sending its value.

use std::time::Duration;

use annulus_proto::convert::ConvertError;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::{Error, Fence, Receipt, Revision};
use bytes::Bytes;

use super::write::{Written, write_call};
use super::{Call, check_key, check_ttl, ttl_ms};
use crate::client::Client;
use crate::session::Session;

impl Client {
    /// Makes an existing key expire after `ttl`, which must be between 1 ms and 100 years. The key keeps its value and
    /// gets a new version.
    ///
    /// Fails with `PreconditionFailed` if the key does not exist, and with `BadRequest` if it is attached to a lease.
    pub fn expire(&self, key: impl Into<Bytes>, ttl: Duration) -> Expire {
        Expire { ttl: Some(ttl), ..self.persist(key) }
    }

    /// Removes the TTL of an existing key. A key without one keeps its version. Fails like [`Client::expire`].
    pub fn persist(&self, key: impl Into<Bytes>) -> Expire {
        let (client, key) = (self.clone(), key.into());
        Expire { client, deadline: None, key, ttl: None, expected: None, fence: None }
    }
}

impl Session {
    /// See [`Client::expire`].
    pub fn expire(&self, key: impl Into<Bytes>, ttl: Duration) -> Expire {
        self.client.expire(key, ttl)
    }

    /// See [`Client::persist`].
    pub fn persist(&self, key: impl Into<Bytes>) -> Expire {
        self.client.persist(key)
    }
}

/// A change of one key's TTL, created by [`Client::expire`] or [`Client::persist`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Expire {
    client: Client,
    deadline: Option<Duration>,
    key: Bytes,
    ttl: Option<Duration>,
    expected: Option<Revision>,
    fence: Option<Fence>,
}

awaitable!(Expire => Written);
fenceable!(Expire);

impl Expire {
    /// Changes the TTL only if the key is at `version`. Otherwise the call fails with `PreconditionFailed`.
    pub fn if_version(mut self, version: Revision) -> Self {
        self.expected = Some(version);
        self
    }
}

impl Call for Expire {
    write_call!();

    fn check(&self) -> Result<(), Error> {
        check_key(&self.key)?;
        check_ttl("ttl_ms", self.ttl)
    }

    fn message(&self) -> Message {
        Message::Expire(v1::ExpireRequest {
            header: None,
            key: self.key.clone(),
            ttl_ms: self.ttl.map(ttl_ms),
            expected_version: self.expected.map(|version| version.0),
        })
    }
}
