//! Single-key reads.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::{ConvertError, Header, SnapshotToken};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::{Consistency, Error, NodeId, Receipt, Revision};
use bytes::Bytes;

use super::{Call, SnapshotRef, check_key, expires_in, receipt, unexpected_answer};
use crate::client::Client;
use crate::routes::{ReadKind, Selector};
use crate::session::Session;

impl Client {
    /// Reads a key. If the key does not exist, [`Found::value`] is `None`.
    pub fn get(&self, key: impl Into<Bytes>) -> Get {
        let (key, consistency) = (key.into(), self.default_consistency());
        Get {
            client: self.clone(),
            deadline: None,
            key,
            consistency,
            strict: false,
            node: None,
            snapshot: None,
        }
    }
}

impl Session {
    /// Like [`Client::get`], but defaults to session consistency. Reads at any other consistency also advance the
    /// session.
    pub fn get(&self, key: impl Into<Bytes>) -> Get {
        self.client.get(key)
    }
}

/// The result of reading a key, whether or not the key exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The value, or `None` if the key does not exist.
    pub value: Option<Bytes>,
    /// The key's version, or 0 if the key does not exist.
    pub version: Revision,
    /// The remaining TTL, or `None` if the key does not expire. It is too long by the replica's lag, and by up to
    /// 10 s just after a restart. At zero, the key remains valid until the shard deletes it.
    pub expires_in: Option<Duration>,
    /// Where and how the read was served.
    pub receipt: Receipt,
    /// The number of attempts, including the successful one.
    pub attempts: u32,
}

impl Found {
    pub(super) fn decode(reply: v1::GetReply, attempts: u32) -> Result<Self, ConvertError> {
        let receipt = receipt(reply.receipt)?;
        if !reply.found {
            let version = Revision(0);
            return Ok(Self { value: None, version, expires_in: None, receipt, attempts });
        }
        let crc32 = crc32fast::hash(&reply.value);
        if crc32 != reply.value_crc32 {
            let problem = format!(
                "checksum mismatch: stored {:08x}, computed {crc32:08x}",
                reply.value_crc32
            );
            return Err(ConvertError { field: "value_crc32", problem });
        }
        let version = Revision(reply.version);
        let expires_in = expires_in(reply.deadline_ms, &receipt);
        Ok(Self { value: Some(reply.value), version, expires_in, receipt, attempts })
    }
}

/// A read of one key, created by [`Client::get`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Get {
    client: Client,
    deadline: Option<Duration>,
    key: Bytes,
    consistency: Consistency,
    strict: bool,
    node: Option<NodeId>,
    pub(crate) snapshot: Option<Arc<SnapshotRef>>,
}

awaitable!(Get => Found);

impl Get {
    /// Sets the read consistency. Defaults to [`Consistency::Linearizable`], or to [`Consistency::Session`] in a
    /// session.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Makes a linearizable read confirm leadership with a new round of heartbeats instead of relying on the leader
    /// lease.
    pub fn strict(mut self, strict: bool) -> Self {
        self.strict = strict;
        self
    }

    /// Sends the read only to `node`. If the node cannot serve it, the call fails instead of trying another replica.
    ///
    /// The node must host the key's shard. Session and bounded reads also need its state to be recent enough.
    /// Linearizable reads need it to be the leader, unless they are [`strict`](Self::strict).
    pub fn from_node(mut self, node: NodeId) -> Self {
        self.node = Some(node);
        self
    }
}

/// The replicas that can serve a read at this consistency.
pub(crate) fn selector_for(consistency: &Consistency, turn: usize) -> Selector {
    match consistency {
        Consistency::Linearizable => Selector::Leader,
        Consistency::Session | Consistency::Bounded(_) => {
            Selector::Replica { turn, kind: ReadKind::Lookup }
        }
        Consistency::Any => Selector::Any { turn, kind: ReadKind::Lookup },
    }
}

impl Call for Get {
    type Output = Found;

    fn check(&self) -> Result<(), Error> {
        if self.snapshot.is_some() {
            SnapshotRef::check(&self.consistency, self.strict)?;
            if self.node.is_some() {
                return Err(Error::bad_request("node", "cannot be set for a snapshot"));
            }
        }
        check_key(&self.key)
    }

    fn snapshot(&self) -> Option<&SnapshotToken> {
        self.snapshot.as_ref().map(|snapshot| &snapshot.token)
    }

    fn selector(&self, turn: usize) -> Selector {
        self.node.map_or_else(|| selector_for(&self.consistency, turn), Selector::Node)
    }

    fn header(&self, header: Header) -> Header {
        let session = self.client.session_for(&self.consistency);
        let consistency = self.consistency.clone();
        let header = SnapshotRef::extend(self.snapshot.as_deref(), header);
        Header { consistency, session, strict: self.strict, ..header }
    }

    fn message(&self) -> Message {
        let message = v1::GetRequest { header: None, key: self.key.clone() };
        Message::Get(message)
    }

    fn decode(&self, answer: Answer, attempts: u32) -> Result<Found, ConvertError> {
        let Answer::Found(reply) = answer else { return Err(unexpected_answer(&answer)) };
        Found::decode(reply, attempts)
    }

    fn receipt(output: &Found) -> &Receipt {
        &output.receipt
    }
}
