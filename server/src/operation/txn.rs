//! Applies a transaction's guards and items on one token. A transaction with more tokens is first divided by `plan`.
//!
//! ```text
//! kind u8 | message Transact
//! ```

use std::sync::Arc;

use annulus_proto::v1::{self, GuardKind, TxnKind};
use annulus_types::features::TRANSACTION_VERSION;
use annulus_types::limits::{TXN_KEYS, TXN_SUMS};
use annulus_types::{Error, NamespaceId, token_of};
use bytes::Bytes;

use super::fields::{check_count, message_codec};
use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::intents::Part;
use crate::outcome::{Outcome, Report};

pub(super) const KIND: u8 = 26;

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Transact {
    #[prost(message, required, tag = "1")]
    pub part: Part,
    /// Whether the outcome keeps the results of the items.
    #[prost(bool, tag = "2")]
    pub results: bool,
    /// The combined report of the other participants.
    #[prost(message, required, tag = "3")]
    pub others: Report,
}

pub(super) fn validate(
    request: v1::TxnRequest,
    Origin { namespace, .. }: Origin,
) -> Result<Work, Error> {
    let v1::TxnRequest { items, guards, results, .. } = request;
    check_count("items", items.len(), usize::from(guards.is_empty())..=TXN_KEYS)?;
    check_count("guards", guards.len(), 0..=TXN_KEYS)?;
    for (index, guard) in guards.iter().enumerate() {
        let (field, message) = match (guard.kind(), guard.version) {
            (GuardKind::Unspecified, _) => ("kind", format!("unknown kind {}", guard.kind)),
            (GuardKind::Version, 0) => (
                "version",
                "must be at least 1; to require a missing key, guard its absence".to_owned(),
            ),
            (GuardKind::Version, _) | (_, 0) => continue,
            _ => ("version", "is only allowed with GUARD_KIND_VERSION".to_owned()),
        };
        return Err(Error::bad_request(&format!("guards[{index}].{field}"), message));
    }
    let mut part = Part { namespace: namespace.0, guards, items };
    part.check_ranges()?;
    part.check_size()?;
    part.check_items()?;
    if results && part.increments() > TXN_SUMS {
        let message = format!(
            "allows at most {TXN_SUMS} increments, got {}; omit it, or split the transaction",
            part.increments()
        );
        return Err(Error::bad_request("results", message));
    }
    let layout = Layout::of(&part);
    let op = Op::Transact(Box::new(Transact { part, results, others: Report::default() }));
    Ok(Work::propose::<v1::TxnRequest>(op, None, move |outcome, receipt| {
        let Outcome::Transacted { report, .. } = outcome else { return None };
        layout.reply(&report, receipt)
    }))
}

/// Maps a report, which is ordered by participant, back to the request.
struct Layout {
    guards: Vec<Bytes>,
    items: Vec<Bytes>,
    is_increment: Vec<bool>,
}

impl Layout {
    fn of(part: &Part) -> Self {
        let mut keys = part.keys().map(|key| Bytes::copy_from_slice(key));
        Self {
            guards: keys.by_ref().take(part.guards.len()).collect(),
            items: keys.collect(),
            is_increment: part.items.iter().map(|item| item.kind() == TxnKind::Incr).collect(),
        }
    }

    fn reply(&self, report: &Report, receipt: Option<v1::Receipt>) -> Option<v1::TxnReply> {
        if let Some(failure) = &report.failure {
            let keys = if report.has_failed_guard() { &self.guards } else { &self.items };
            let mut own = (0..).zip(keys).filter(|(_, key)| token_of(key).0 == report.failed_token);
            let (index, key) = own.nth(failure.index as usize)?;
            let failure = Some(v1::TxnFailure { key: key.clone(), index, ..*failure });
            return Some(v1::TxnReply { receipt, failure, ..Default::default() });
        }
        let home = self.items.first().map(|key| token_of(key));
        let mut order: Vec<usize> = (0..report.existed.len()).collect();
        order.sort_by_cached_key(|index| {
            Some(token_of(&self.items[*index])).filter(|it| Some(*it) != home)
        });
        let (mut results, mut sums) =
            (vec![v1::TxnResult::default(); order.len()], report.sums.iter());
        for (index, existed) in order.into_iter().zip(&report.existed) {
            let value = if self.is_increment[index] { Some(*sums.next()?) } else { None };
            results[index] = v1::TxnResult { existed: *existed, value };
        }
        Some(v1::TxnReply {
            receipt,
            committed: true,
            failure: None,
            receipts: vec![receipt?],
            results,
        })
    }
}

impl Operation for Box<Transact> {
    const MIN_VERSION: u16 = TRANSACTION_VERSION;

    message_codec!(KIND);

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(NamespaceId(self.part.namespace), self.part.keys().collect())
    }

    fn reads_number(&self) -> bool {
        self.part.increments() > 0
    }

    fn grows(&self) -> bool {
        self.part.grows()
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let mut report =
            Report { attempt: self.others.attempt, ..self.part.evaluate(editor, keys) };
        report.append(&self.others);
        self.part.write(&report, editor, keys);
        if !self.results || report.failure.is_some() {
            (report.existed, report.sums) = (Vec::new(), Vec::new());
        }
        Outcome::Transacted { report: Arc::new(report), at: editor.point() }
    }
}
