//! The stored state of transactions. A row is a version byte and one of these protobuf messages:
//!
//! ```text
//! Table::Intents        token u32                   version u8 = 1 | Intent, exclusive
//!                       token u32 | attempt id u64  version u8 = 1 | Intent, shared
//!                       token u32 | 0 u8            version u8 = 1: the token admits no more shared intents
//! Table::CommitRecords  attempt id u64              version u8 = 1 | CommitRecord
//! ```
//!
//! The operations in the log use the same messages, so a new field needs a new state machine version (W8).

use annulus_proto::v1;
use annulus_types::{KeyRange, Token, token_of};
use bytes::{Buf as _, Bytes};
use prost::Message;

use crate::outcome::{Report, Undecodable};
use crate::writers::RequestHash;

const ROW_VERSION: u8 = 1;

/// One run of the commit protocol. Attempts are ordered by priority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Attempt {
    /// The number of earlier attempts of the same call.
    #[prost(uint32, tag = "1")]
    pub retries: u32,
    /// Random, and never 0.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
    /// The token whose leader coordinates the attempt.
    #[prost(fixed32, tag = "3")]
    pub home: u32,
}

/// A hash of a request id and of its transaction's items, whatever their order.
///
/// Another order can have another home, which would not find the id. A commit therefore stores its marker as an id at
/// each other token that it writes, in the batch that unlocks the token. Every home looks the marker up, so at most one
/// order commits (T1, W3). Entries below `ID_MARKER_VERSION` ignore markers, as older releases do.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Marker {
    #[prost(fixed64, tag = "1")]
    high: u64,
    #[prost(fixed64, tag = "2")]
    low: u64,
}

impl Marker {
    /// The result must stay the same in all releases.
    pub(crate) fn of(request_id: u128, whole: &Part) -> Self {
        let mut items = whole.items.clone();
        items.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        let mut bytes =
            Part { namespace: whole.namespace, guards: Vec::new(), items }.encode_to_vec();
        bytes.extend(request_id.to_be_bytes());
        let hash = RequestHash::of(&bytes).0;
        Self { high: (hash >> 64) as u64, low: hash as u64 }
    }

    pub(crate) fn id(self) -> u128 {
        (u128::from(self.high) << 64) | u128::from(self.low)
    }
}

/// The guards and items of one participant. A guard without a kind always holds, and every put has its checksum.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Part {
    #[prost(uint32, tag = "1")]
    pub namespace: u32,
    #[prost(message, repeated, tag = "2")]
    pub guards: Vec<v1::TxnGuard>,
    #[prost(message, repeated, tag = "3")]
    pub items: Vec<v1::TxnItem>,
}

impl Part {
    /// The keys of the guards, followed by those of the items.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.guards.iter().map(|guard| &guard.key).chain(self.items.iter().map(|item| &item.key))
    }

    /// The range guards, with their positions among the guards.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (usize, &v1::TxnGuard)> {
        self.guards.iter().enumerate().filter(|(_, it)| it.kind() == v1::GuardKind::NoOtherKeys)
    }

    pub(crate) fn token(&self) -> Token {
        self.keys().next().map(|key| token_of(key)).unwrap_or_default()
    }
}

/// The keys that a range guard covers.
pub(crate) fn guarded_range(guard: &v1::TxnGuard) -> KeyRange {
    let range = KeyRange::prefix(guard.key.clone()).from(guard.from.clone());
    if guard.to.is_empty() { range } else { range.to(guard.to.clone()) }
}

/// An attempt's lock on a token, with the writes that a commit will apply.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Intent {
    #[prost(message, required, tag = "1")]
    pub(crate) attempt: Attempt,
    /// The revision that prepared it. A delayed duplicate of the same attempt has another.
    #[prost(uint64, tag = "2")]
    pub(crate) revision: u64,
    #[prost(message, required, tag = "3")]
    pub(crate) part: Part,
    #[prost(message, required, tag = "4")]
    pub(crate) report: Report,
    /// Whether other intents without writes may hold the token too.
    #[prost(bool, tag = "5")]
    pub(crate) is_shared: bool,
    /// Stored if the attempt commits.
    #[prost(message, optional, tag = "6")]
    pub(crate) marker: Option<Marker>,
}

/// Proves that an attempt has committed, until all its writes are applied.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CommitRecord {
    /// The revision of each intent that has writes, by token.
    #[prost(btree_map = "fixed32, uint64", tag = "1")]
    pub intents: std::collections::BTreeMap<u32, u64>,
}

pub(super) fn encode(message: &impl Message) -> Bytes {
    let mut row = Vec::with_capacity(1 + message.encoded_len());
    row.push(ROW_VERSION);
    message.encode(&mut row).expect("a vector grows as needed");
    row.into()
}

pub(super) fn decode<M: Message + Default>(mut row: Bytes) -> Result<M, Undecodable> {
    if row.try_get_u8()? != ROW_VERSION {
        return Err(Undecodable("transaction row version"));
    }
    Ok(M::decode(row)?)
}
