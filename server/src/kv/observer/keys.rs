//! Decides which keys a sampled request counts for.
//!
//! Each key of a transaction counts at its leader. The coordinator counts its own keys when the `Txn` arrives, because
//! its local steps do not pass the observer. Every other leader counts the keys of each `Prepare` that it receives.

use std::collections::BTreeMap;
use std::convert::Infallible;

use annulus_proto::calls::KvRequest;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::{Token, token_of};
use bytes::Bytes;

use crate::operation::Op;

/// The keys of a request that has yet to be admitted.
pub(in crate::kv) enum Keys {
    /// The request reads all of them, or writes all of them.
    Plain(Vec<Bytes>),
    /// A `Txn`, with whether it writes each key.
    Transaction { home: Option<Token>, keys: Vec<(Bytes, bool)> },
    /// Encoded steps. Only admission bounds the memory that decoding them takes.
    Steps(Vec<Bytes>),
}

/// A request that counts for the hot keys.
pub(in crate::kv) trait Sampled: KvRequest {
    fn sampled_keys(&self) -> Keys;
}

impl Sampled for v1::MultiGetRequest {
    fn sampled_keys(&self) -> Keys {
        Keys::Plain(self.keys.clone())
    }
}

impl Sampled for Call {
    fn sampled_keys(&self) -> Keys {
        match self {
            Self::Txn(txn) => {
                let first_guard = txn.guards.first().map(|guard| &guard.key);
                let first = txn.items.first().map(|item| &item.key).or(first_guard);
                let home = first.map(|key| token_of(key));
                Keys::Transaction { home, keys: accesses(&txn.guards, &txn.items) }
            }
            Self::TxnStep(step) => {
                let further = step.further.iter().map(|further| further.operation.clone());
                Keys::Steps(further.chain([step.operation.clone()]).collect())
            }
            _ => {
                let mut keys = Vec::new();
                let Ok(()) = self.try_for_each_key(|_, key| {
                    keys.push(key.clone());
                    Ok::<_, Infallible>(())
                });
                Keys::Plain(keys)
            }
        }
    }
}

impl Keys {
    /// Returns each key, and whether it is written. `is_write` describes a plain request, and `leads` says whether this
    /// node leads a token.
    pub(super) fn counted(
        self,
        is_write: bool,
        leads: impl FnOnce(Token) -> bool,
    ) -> Vec<(Bytes, bool)> {
        let accessed = match self {
            Self::Plain(keys) => return keys.into_iter().map(|key| (key, is_write)).collect(),
            // A node that only forwards a transaction gets its own keys back in a `Prepare`.
            Self::Transaction { home, keys } => home.is_some_and(leads).then_some(keys),
            Self::Steps(operations) => {
                let mut keys = Vec::new();
                for operation in operations {
                    if let Ok(Op::Prepare(step)) = Op::decode(operation) {
                        keys.extend(accesses(&step.part.guards, &step.part.items));
                    }
                }
                Some(keys)
            }
        };
        // An item replaces the guard of the same key.
        let mut distinct = BTreeMap::new();
        distinct.extend(accessed.into_iter().flatten());
        distinct.into_iter().collect()
    }
}

/// The guarded keys, followed by the written ones. Like a scan, a range does not count.
fn accesses(guards: &[v1::TxnGuard], items: &[v1::TxnItem]) -> Vec<(Bytes, bool)> {
    let guards = guards.iter().filter(|guard| guard.kind() != v1::GuardKind::NoOtherKeys);
    let read = guards.map(|guard| (guard.key.clone(), false));
    read.chain(items.iter().map(|item| (item.key.clone(), true))).collect()
}
