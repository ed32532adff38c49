//! Reads of several keys, which may be in different shards.

use std::fmt;
use std::time::Duration;

use annulus_proto::convert::Header;
use annulus_proto::v1;
use annulus_types::Consistency;
use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::batch::display_key;
use super::check_key;
use super::read::{Found, selector_for};
use crate::channels::{Channel, Limits, ReplyFuture, timed};
use crate::client::Client;
use crate::error::Error;
use crate::routes::Selector;
use crate::session::Session;
use crate::wire::kv;

impl Client {
    /// Reads several keys, with one request per node, and returns the results in the order of `keys`.
    ///
    /// The keys of one shard are read from the same state, up to 1,000 keys and 8 MiB. Beyond that, the same holds for
    /// the keys of each `{tag}`. For a snapshot across shards, use [`Client::txn_get`]. If any key cannot be read
    /// before the deadline, the call fails with a [`KeyError`] that names it.
    pub fn multi_get<I, K>(&self, keys: I) -> MultiGet
    where
        I: IntoIterator<Item = K>,
        K: Into<Bytes>,
    {
        let keys = keys.into_iter().map(Into::into).collect();
        let consistency = self.default_consistency();
        MultiGet { client: self.clone(), deadline: None, keys, consistency, forwarded: None }
    }
}

/// Counts the bytes of values that have arrived. An error ends the read.
pub(crate) type CountValues<'a> = &'a (dyn Fn(usize) -> Result<(), annulus_types::Error> + Sync);

impl Session {
    /// Like [`Client::multi_get`], but defaults to session consistency.
    pub fn multi_get<I, K>(&self, keys: I) -> MultiGet
    where
        I: IntoIterator<Item = K>,
        K: Into<Bytes>,
    {
        self.client.multi_get(keys)
    }
}

/// The error of a [`MultiGet`], which identifies one key that could not be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyError {
    /// The key that could not be read.
    pub key: Bytes,
    /// Why the key could not be read.
    pub error: Box<Error>,
}

impl fmt::Display for KeyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {}: {}", display_key(&self.key), self.error)
    }
}

impl std::error::Error for KeyError {}

impl From<KeyError> for Error {
    fn from(failed: KeyError) -> Self {
        *failed.error
    }
}

/// A read of several keys, created by [`Client::multi_get`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct MultiGet {
    client: Client,
    deadline: Option<Duration>,
    keys: Vec<Bytes>,
    consistency: Consistency,
    /// The header of the caller for whom a node reads the keys.
    pub(crate) forwarded: Option<Box<Header>>,
}

impl MultiGet {
    /// Sets the deadline of this call, including retries. Capped at 60 s.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Sets the read consistency, which applies to each shard separately. Defaults to [`Consistency::Linearizable`], or
    /// to [`Consistency::Session`] in a session.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn keys(&self) -> &[Bytes] {
        &self.keys
    }

    /// Rejects invalid keys.
    pub(crate) fn check(&self) -> Result<(), KeyError> {
        for key in &self.keys {
            check_key(key)
                .map_err(|error| KeyError { key: key.clone(), error: Box::new(error.into()) })?;
        }
        Ok(())
    }

    pub(crate) fn selector(&self, turn: usize) -> Selector {
        selector_for(&self.consistency, turn)
    }

    pub(crate) fn header(&self, header: Header) -> Header {
        if let Some(forwarded) = &self.forwarded {
            let Header { cluster, table_version, .. } = header;
            return Header { cluster, table_version, ..Header::clone(forwarded) };
        }
        let session = self.client.session_for(&self.consistency);
        Header { consistency: self.consistency.clone(), session, ..header }
    }

    /// Sends one request for a subset of the keys.
    pub(crate) fn send(
        channel: Channel,
        message: v1::MultiGetRequest,
        limit: Limits,
    ) -> ReplyFuture<v1::MultiGetReply> {
        let mut kv = kv(channel);
        Box::pin(async move { kv.multi_get(timed(message, limit)).await })
    }
}

impl IntoFuture for MultiGet {
    type Output = Result<Vec<Found>, KeyError>;
    type IntoFuture = BoxFuture<'static, Result<Vec<Found>, KeyError>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.client.run_multi_get(&self, self.deadline).await })
    }
}
