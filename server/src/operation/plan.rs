//! Divides a transaction or a fenced mutation among its tokens, and combines their reports into the home's `Decide`.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_types::{Fence, Token, token_of};

use super::{Decide, Decision, Fenced, Identity, Op, Scope};
use crate::intents::{Marker, Part};
use crate::outcome::Report;
use crate::writers::RequestHash;

/// A participant's reply to `Prepare`.
pub(crate) struct Vote {
    /// The revision of its intent, or `None` if a guard failed.
    pub(crate) intent: Option<u64>,
    pub(crate) report: Arc<Report>,
}

pub(crate) struct Plan {
    hash: RequestHash,
    /// The home's part, without the fence.
    op: Op,
    fence: Option<Fence>,
    /// Set if the mutation has a request id, and writes several tokens.
    pub(crate) marker: Option<Marker>,
    /// The other participants. A fence on one of them is its first guard.
    pub(crate) parts: BTreeMap<Token, Part>,
    /// The encoded size of the whole mutation.
    pub(crate) bytes: usize,
}

impl Plan {
    /// Returns `None` if `op` needs no coordinator. The plan shares no buffer with `op`.
    pub(crate) fn of(op: &Op, home: Token, id: Option<Identity>) -> Option<Box<Self>> {
        let (Op::Transact(_) | Op::Fenced(_)) = op else { return None };
        let Scope::Keys(namespace, keys) = op.scope() else { return None };
        if keys.iter().all(|key| token_of(key) == home) {
            return None;
        }
        let body = op.encode();
        let (hash, bytes) = (RequestHash::of(&body), body.len());
        let (fence, mut op) = match Op::decode(body).expect("the operation was just encoded") {
            Op::Fenced(Fenced { fence, op }) => (Some(fence), *op),
            op => (None, op),
        };
        let mut parts = BTreeMap::new();
        let empty = || Part { namespace: namespace.0, ..Part::default() };
        if let Some(fence) = fence.as_ref().filter(|fence| token_of(&fence.key) != home) {
            let kind = v1::GuardKind::Version.into();
            let guard = v1::TxnGuard {
                key: fence.key.clone(),
                kind,
                version: fence.token.0,
                ..Default::default()
            };
            parts.insert(token_of(&fence.key), Part { guards: vec![guard], ..empty() });
        }
        let mut marker = None;
        if let Op::Transact(transact) = &mut op {
            if let Some(Identity::Request { id, .. }) = id
                && transact.part.items.iter().any(|item| token_of(&item.key) != home)
            {
                marker = Some(Marker::of(id, &transact.part));
            }
            for guard in transact.part.guards.extract_if(.., |guard| token_of(&guard.key) != home) {
                parts.entry(token_of(&guard.key)).or_insert_with(empty).guards.push(guard);
            }
            for item in transact.part.items.extract_if(.., |item| token_of(&item.key) != home) {
                parts.entry(token_of(&item.key)).or_insert_with(empty).items.push(item);
            }
        }
        Some(Box::new(Self { hash, op, fence, marker, parts, bytes }))
    }

    pub(crate) fn only_checks(&self) -> bool {
        self.op.only_checks()
    }

    pub(crate) fn writes(&self, participant: Token) -> bool {
        !self.parts[&participant].items.is_empty()
    }

    /// Completes a decision, which names the attempt and its leadership, with the votes of all participants.
    pub(crate) fn decide(&self, mut decision: Decision, votes: &BTreeMap<Token, Vote>) -> Op {
        decision.marker = self.marker;
        let lock = self.fence.as_ref().map(|fence| token_of(&fence.key));
        let mut others = Report { attempt: decision.attempt.id, ..Report::default() };
        for (token, Vote { intent, report }) in votes {
            let mut report = Report::clone(report);
            if let (None, Some(failure)) = (intent, &mut report.failure)
                && lock == Some(*token)
            {
                decision.is_fenced = failure.index == 0;
                failure.index = failure.index.saturating_sub(1);
            }
            others.append(&report);
            decision.holds_locks |= intent.is_some();
            let written = intent.filter(|_| self.writes(*token));
            decision.record.intents.extend(written.map(|revision| (token.0, revision)));
        }
        let mut op = self.op.clone();
        if let Op::Transact(transact) = &mut op {
            transact.others = others;
        }
        if let Some(fence) =
            self.fence.clone().filter(|_| lock == Some(Token(decision.attempt.home)))
        {
            op = Op::Fenced(Fenced { fence, op: Box::new(op) });
        }
        Op::Decide(Box::new(Decide { hash: self.hash, decision, op }))
    }
}
