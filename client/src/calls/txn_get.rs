//! Reads of several keys at one instant, across shards.

use std::time::Duration;

use annulus_proto::convert::ConvertError;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::limits::TXN_KEYS;
use annulus_types::{Error, Receipt};
use bytes::Bytes;

use super::read::Found;
use super::{Call, check_count, check_key, unexpected_answer};
use crate::client::Client;
use crate::session::Session;

impl Client {
    /// Reads 1 to 1,000 keys at one instant, and returns the results in the order of `keys`. The read is linearizable
    /// and never sees part of a transaction. The values may total at most 3 MiB.
    ///
    /// If a key, or the shard of a missing key, changes during the read, the node briefly locks all keys. That takes
    /// longer than a get, so raise the [deadline](TxnGet::deadline) for hundreds of busy keys.
    pub fn txn_get(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> TxnGet {
        let keys = keys.into_iter().map(Into::into).collect();
        TxnGet { client: self.clone(), deadline: None, keys }
    }
}

impl Session {
    /// See [`Client::txn_get`]. The read is linearizable in a session too.
    pub fn txn_get(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> TxnGet {
        self.client.txn_get(keys)
    }
}

/// An atomic read of several keys, created by [`Client::txn_get`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct TxnGet {
    client: Client,
    deadline: Option<Duration>,
    keys: Vec<Bytes>,
}

awaitable!(TxnGet => Vec<Found>);

impl Call for TxnGet {
    type Output = Vec<Found>;

    fn check(&self) -> Result<(), Error> {
        if !(1..=TXN_KEYS).contains(&self.keys.len()) {
            let remedy = if self.keys.is_empty() { "" } else { "; use a snapshot for more" };
            let message =
                format!("must have 1 to {TXN_KEYS} keys, got {}{remedy}", self.keys.len());
            return Err(Error::bad_request("keys", message));
        }
        self.keys.iter().try_for_each(|key| check_key(key))
    }

    fn message(&self) -> Message {
        Message::TxnGet(v1::TxnGetRequest { header: None, keys: self.keys.clone() })
    }

    fn decode(&self, answer: Answer, attempts: u32) -> Result<Vec<Found>, ConvertError> {
        let Answer::TxnRead(reply) = answer else { return Err(unexpected_answer(&answer)) };
        check_count("results", reply.results.len(), self.keys.len())?;
        reply.results.into_iter().map(|result| Found::decode(result, attempts)).collect()
    }

    fn receipt(output: &Vec<Found>) -> &Receipt {
        &output[0].receipt
    }

    fn receipts(output: &Vec<Found>) -> impl Iterator<Item = &Receipt> {
        output.iter().map(|found| &found.receipt)
    }
}
