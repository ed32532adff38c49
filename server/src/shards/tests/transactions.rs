//! Runs the steps of transactions by hand, so that tests can interleave them (T1 to T4).

mod interleavings;
mod items;
mod orders;
mod ranges;
mod sharing;

use annulus_proto::calls::Pipelined as _;
use annulus_proto::convert::Header;
use annulus_proto::v1::{self, GuardKind, TxnKind};
use annulus_types::features::{SHARING_VERSION, TRANSACTION_VERSION};
use annulus_types::{ClusterId, Fence};

use super::dedup::{open, status, with_id};
use super::expiry::{index_in, with_ttl};
use super::history::subscribe;
use super::leases::{GRANT, lease, put_under};
use super::*;
use crate::intents::Attempt;
use crate::operation::{BuildAnswer, Decision, Plan, Vote, Work};
use crate::outcome::MutationStatus;

fn item(kind: TxnKind, name: &str) -> v1::TxnItem {
    v1::TxnItem { key: name.to_owned().into(), kind: kind.into(), ..Default::default() }
}

fn set(name: &str, value: &str) -> v1::TxnItem {
    v1::TxnItem { value: value.to_owned().into(), ..item(TxnKind::Put, name) }
}

/// An increment that cannot go below zero.
fn add(name: &str, delta: i64) -> v1::TxnItem {
    v1::TxnItem { delta, min: Some(0), ..item(TxnKind::Incr, name) }
}

fn guard(name: &str, kind: GuardKind) -> v1::TxnGuard {
    v1::TxnGuard { key: name.to_owned().into(), kind: kind.into(), ..Default::default() }
}

fn request(guards: &[v1::TxnGuard], items: &[v1::TxnItem]) -> v1::TxnRequest {
    v1::TxnRequest { header: None, guards: guards.to_vec(), items: items.to_vec(), results: true }
}

fn validated(request: &v1::TxnRequest, fence: Option<Fence>) -> (Op, BuildAnswer) {
    let header = Header { fence, ..Header::default() };
    match op::validate(request.clone().into_call(), &header, ClusterId([1; 16])).unwrap() {
        Work::Propose { op, answer, .. } => (op, answer),
        _ => panic!("not a write"),
    }
}

pub(super) fn blocked(name: &str, takes_lock: bool) -> Outcome {
    Outcome::Blocked { takes_lock, holds_locks: false, token: token_of(name.as_bytes()) }
}

fn blocked_with_locks(name: &str, takes_lock: bool) -> Outcome {
    Outcome::Blocked { takes_lock, holds_locks: true, token: token_of(name.as_bytes()) }
}

fn reopened(old: Fixture) -> Fixture {
    Fixture { version: old.version, ..old.restarted() }
}

fn from_snapshot(old: Fixture) -> Fixture {
    let target = Fixture { index: old.index, version: old.version, ..Fixture::new() };
    install(&target, files_of(&old));
    assert_eq!(files_of(&target), files_of(&old));
    target
}

/// The coordinator's side of one attempt. Its priority is its id.
struct Run {
    plan: Box<Plan>,
    attempt: Attempt,
    votes: BTreeMap<Token, Vote>,
}

impl Run {
    fn new(id: u64, request: &v1::TxnRequest, fence: Option<Fence>) -> Self {
        let home = request.clone().into_call().token();
        let plan = Plan::of(&validated(request, fence).0, home, None).unwrap();
        Self { plan, attempt: Attempt { retries: 0, id, home: home.0 }, votes: BTreeMap::new() }
    }

    fn prepares(&self) -> Vec<Op> {
        let (attempt, holds_locks) = (self.attempt, self.plan.parts.len() > 1);
        let prepare = |part| {
            Op::Prepare(op::Prepare {
                holds_locks,
                ..op::Prepare::new(attempt, part, self.plan.marker)
            })
        };
        self.plan.parts.values().cloned().map(prepare).collect()
    }

    fn prepared(mut self, fixture: &mut Fixture) -> Self {
        for (token, outcome) in self.plan.parts.keys().zip(fixture.all(self.prepares())) {
            let Outcome::Transacted { report, at } = outcome else { panic!("{outcome:?}") };
            let intent = (!report.has_failed_guard()).then_some(at.revision.0);
            self.votes.insert(*token, Vote { intent, report });
        }
        self
    }

    fn decide_in(&self, term: u64, leader: u64) -> Op {
        let decision = Decision { attempt: self.attempt, term, leader, ..Decision::default() };
        self.plan.decide(decision, &self.votes)
    }

    /// The decision under the fixture's leadership.
    fn decide(&self) -> Op {
        self.decide_in(1, 1)
    }

    /// Asks the home about each participant, and returns the `Finish` steps that follow from its answers.
    fn resolve(&self, fixture: &mut Fixture) -> Vec<Op> {
        let attempt = self.attempt;
        let finish = |&Token(token): &Token| {
            let resolved = fixture.one(Op::Resolve(op::Resolve { attempt, participant: token }));
            Op::Finish(op::Finish { token, attempt: attempt.id, committed: version(&resolved) })
        };
        self.plan.parts.keys().map(finish).collect()
    }

    fn forget(&self) -> Op {
        Op::Forget(op::Forget { token: self.attempt.home, attempt: self.attempt.id })
    }

    /// Commits or aborts the intents, and deletes the commit record.
    fn settle(&self, fixture: &mut Fixture) {
        let finishes = self.resolve(fixture);
        fixture.all([finishes, vec![self.forget()]].concat());
    }
}

impl Fixture {
    pub(super) fn with_transactions() -> Self {
        Self { version: TRANSACTION_VERSION, ..Self::new() }
    }

    fn with_sharing() -> Self {
        Self { version: SHARING_VERSION, ..Self::new() }
    }

    fn prepare(&mut self, id: u64, request: &v1::TxnRequest) -> Run {
        Run::new(id, request, None).prepared(self)
    }

    /// The values of keys, with "-" for a missing one.
    pub(super) fn values<const N: usize>(&self, names: [&str; N]) -> [Bytes; N] {
        names.map(|name| self.read(name).value.map_or("-".into(), |found| found.value))
    }
}
