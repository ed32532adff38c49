//! The steps of the commit protocol around `decide`. All are idempotent, and only `Prepare` waits for a lock.
//!
//! ```text
//! kind u8 | message Prepare, Finish, Resolve or Forget
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_types::features::{ID_MARKER_VERSION, SHARING_VERSION, TRANSACTION_VERSION};
use annulus_types::limits::{KEY_BYTES, TXN_BYTES, TXN_KEYS};
use annulus_types::{Error, NamespaceId, Revision, Token, token_of};

use super::fields::message_codec;
use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::intents::{Attempt, Intent, Marker, Part};
use crate::outcome::{Outcome, Point};

pub(super) const PREPARE: u8 = 28;
pub(super) const FINISH: u8 = 29;
pub(super) const RESOLVE: u8 = 30;
pub(super) const FORGET: u8 = 31;

/// Stores an intent unless a guard fails. The outcome has the intent's revision.
///
/// A failed increment locks the token too, so that it is reported only if all other guards hold at the same time.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Prepare {
    #[prost(message, required, tag = "1")]
    pub attempt: Attempt,
    #[prost(message, required, tag = "2")]
    pub part: Part,
    /// Whether the attempt may have other intents or a turn, so that waiting could deadlock (T3).
    #[prost(bool, tag = "3")]
    pub holds_locks: bool,
    #[prost(message, optional, tag = "4")]
    pub marker: Option<Marker>,
}

/// Removes an attempt's intent. The outcome's version is the intent's revision, or 0 if there was none.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Finish {
    #[prost(fixed32, tag = "1")]
    pub token: u32,
    #[prost(fixed64, tag = "2")]
    pub attempt: u64,
    /// The writes are applied only if the intent has this revision. 0 aborts.
    #[prost(uint64, tag = "3")]
    pub committed: u64,
}

/// Asks the home about an attempt that has ended. The outcome's version is the participant's [`Finish::committed`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Resolve {
    #[prost(message, required, tag = "1")]
    pub attempt: Attempt,
    #[prost(fixed32, tag = "2")]
    pub participant: u32,
}

/// Deletes a commit record whose intents are all finished.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Forget {
    /// Selects the home's shard.
    #[prost(fixed32, tag = "1")]
    pub token: u32,
    #[prost(fixed64, tag = "2")]
    pub attempt: u64,
}

impl Prepare {
    /// The step of an attempt that may have other intents. Only a participant with writes can be another order's home.
    pub(crate) fn new(attempt: Attempt, part: Part, marker: Option<Marker>) -> Self {
        let marker = marker.filter(|_| !part.items.is_empty());
        Self { attempt, part, holds_locks: true, marker }
    }
}

/// Counts the keys of a [`Prepare`] without allocating. Decoding would turn two bytes into a whole item.
#[derive(prost::Message)]
struct PrepareOutline {
    #[prost(message, required, tag = "2")]
    part: PartOutline,
}

#[derive(prost::Message)]
struct PartOutline {
    #[prost(message, repeated, tag = "2")]
    guards: Vec<()>,
    #[prost(message, repeated, tag = "3")]
    items: Vec<()>,
}

fn has_valid_counts(prepare: &[u8]) -> bool {
    prost::Message::decode_length_delimited(prepare).is_ok_and(|outline: PrepareOutline| {
        let (guards, items) = (outline.part.guards.len(), outline.part.items.len());
        // The fence is one more guard.
        guards + items > 0 && guards <= TXN_KEYS + 1 && items <= TXN_KEYS
    })
}

pub(crate) fn is_prepare(operation: &[u8]) -> bool {
    operation.first() == Some(&PREPARE)
}

/// Without TLS anyone can send a step, so it must not store what a `Txn` could not.
pub(super) fn validate(
    request: v1::TxnStepRequest,
    Origin { namespace, .. }: Origin,
) -> Result<Work, Error> {
    let invalid = || {
        Error::bad_request("operation", "is not a valid step; only nodes send TxnStep, so use Txn")
    };
    match &request.operation[..] {
        [PREPARE, prepare @ ..] if has_valid_counts(prepare) => {}
        [FINISH | RESOLVE, ..] => {}
        _ => return Err(invalid()),
    }
    let (mut op, token) =
        (Op::decode(request.operation).map_err(|_| invalid())?, Token(request.token));
    if let Op::Prepare(Prepare { part, .. }) = &mut op {
        part.check_items()?;
        part.check_ranges()?;
        let are_own =
            part.keys().all(|key| (1..=KEY_BYTES).contains(&key.len()) && token_of(key) == token);
        // The key of a fence does not count towards the size of a transaction.
        let fits = part.bytes() <= TXN_BYTES + KEY_BYTES;
        if !are_own || !fits || NamespaceId(part.namespace) != namespace {
            return Err(invalid());
        }
    }
    Ok(Work::Propose { op, shard: None, answer: Box::new(answer) })
}

pub(crate) fn answer(outcome: Outcome, receipt: v1::Receipt) -> Option<Answer> {
    let is_slow = matches!(outcome, Outcome::Blocked { .. });
    // Release 0.1.4 retries after a conflict, and could not decode the other outcome.
    let outcome =
        if is_slow { Outcome::Conflict { at: Point::default() } } else { outcome }.encode();
    let reply = v1::TxnStepReply { receipt: Some(receipt), outcome, is_slow, ..Default::default() };
    Some(Answer::TxnStepped(reply))
}

impl Operation for Prepare {
    const MIN_VERSION: u16 = TRANSACTION_VERSION;

    message_codec!(PREPARE);

    fn scope(&self) -> Scope<'_> {
        Scope::Shard(self.part.token())
    }

    fn reads_number(&self) -> bool {
        self.part.increments() > 0
    }

    fn grows(&self) -> bool {
        self.part.grows()
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let (token, Self { attempt, part, holds_locks, marker }) = (self.part.token(), self);
        if let Some(intent) = editor.intents.held_by(token, attempt.id) {
            let at = Point { revision: Revision(intent.revision), ..editor.point() };
            return Outcome::Transacted { report: Arc::new(intent.report.clone()), at };
        }
        let is_shared =
            editor.version >= SHARING_VERSION && part.items.is_empty() && attempt.id != 0;
        // Overlapping guards would keep an overdue key for ever.
        let joins = is_shared
            && editor.intents.admits_sharer(token)
            && !keys.iter().any(|key| editor.is_overdue(key));
        if !joins
            && let Some(obstacle) = editor.obstacle(token, holds_locks.then_some(attempt), true)
        {
            return obstacle;
        }
        let mut report = part.evaluate(editor, keys);
        if !report.has_failed_guard() {
            let revision = editor.advance_revision().0;
            let marker = marker.filter(|_| editor.version >= ID_MARKER_VERSION);
            let intent = Intent { attempt, revision, part, report, is_shared, marker };
            editor.intents.lock(editor.head.prefix, token, &intent, editor.batch);
            editor.set_expiring(keys, false);
            report = intent.report;
        }
        Outcome::Transacted { report: Arc::new(report), at: editor.point() }
    }
}

impl Operation for Finish {
    const MIN_VERSION: u16 = TRANSACTION_VERSION;

    message_codec!(FINISH);

    fn scope(&self) -> Scope<'_> {
        Scope::Shard(Token(self.token))
    }

    fn grows(&self) -> bool {
        false
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let Some(intent) = editor.intents.held_by(Token(self.token), self.attempt) else {
            return editor.done(Revision(0));
        };
        editor.intents.unlock(editor.head.prefix, Token(self.token), &intent, editor.batch);
        let has_ttl = |key: &RowKey| editor.get(key).is_some_and(|state| state.deadline_ms != 0);
        let mut freed: BTreeMap<_, _> =
            intent.part.keys().zip(keys).filter(|(_, key)| has_ttl(key)).collect();
        if !freed.is_empty() {
            for other in editor.intents.holders(Token(self.token)) {
                for key in other.part.keys() {
                    freed.remove(key);
                }
            }
        }
        if freed.values().any(|key| editor.is_overdue(key)) {
            // The next entry expires the key before another guard can keep it.
            editor.intents.lock_for_entry(Token(self.token));
        }
        // This precedes the writes, which remove the deadlines that they replace.
        editor.set_expiring(freed.into_values(), true);
        if intent.revision == self.committed {
            intent.part.write(&intent.report, editor, keys);
        }
        editor.done(Revision(intent.revision))
    }
}

impl Operation for Resolve {
    const MIN_VERSION: u16 = TRANSACTION_VERSION;

    message_codec!(RESOLVE);

    fn scope(&self) -> Scope<'_> {
        Scope::Shard(Token(self.attempt.home))
    }

    fn grows(&self) -> bool {
        false
    }

    fn apply(self, editor: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        editor.done(Revision(
            editor.intents.committed(self.attempt.id, self.participant).unwrap_or(0),
        ))
    }
}

impl Operation for Forget {
    const MIN_VERSION: u16 = TRANSACTION_VERSION;

    message_codec!(FORGET);

    fn scope(&self) -> Scope<'_> {
        Scope::Shard(Token(self.token))
    }

    fn grows(&self) -> bool {
        false
    }

    fn apply(self, editor: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        editor.intents.set_record(editor.head.prefix, self.attempt, None, editor.batch);
        editor.done(Revision(0))
    }
}
