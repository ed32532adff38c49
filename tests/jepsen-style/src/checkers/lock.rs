//! Lock checker: tokens increase, holders exclude each other, and a superseded holder's fenced write is not applied.
//!
//! A lock and its data share a shard, so tokens and versions are revisions of one sequence. A write with token T that
//! got version V was therefore applied too late if the lock was acquired with a token between T and V. Each write has
//! its own key, so the final state also shows the writes whose outcome was unknown (W4).

use std::collections::{BTreeMap, BTreeSet, btree_map};

use serde::Serialize;

use super::Violations;
use crate::journal::{Completion, Entry};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    Acquire {
        lock: u64,
    },
    /// Enters a lock object that has been entered before. It must refuse, or acquire the lock with a new token.
    EnterAgain {
        lock: u64,
    },
    /// Asks the client library whether the holder may still rely on the lock.
    AskHandle {
        lock: u64,
        token: u64,
    },
    /// A fenced write of the unique key `id`.
    Write {
        lock: u64,
        token: u64,
        id: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    Token(u64),
    Busy,
    Held(bool),
    Written,
    Fenced,
}

/// The evidence that a check has verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub acquisitions: u64,
    pub applied: u64,
    pub fenced: u64,
    /// Attempts to enter a lock object again.
    pub reuses: u64,
}

/// Checks a history in invocation order. `stored` has the version of each write in the final state, by id.
pub fn check(
    history: &[Entry<Call, Response>],
    stored: &BTreeMap<u64, u64>,
) -> Result<Summary, Violations> {
    let (mut summary, mut violations) = (Summary::default(), Vec::new());
    // The invocation and response times of each acquisition, by lock and token.
    let mut tokens = BTreeMap::new();
    for op in history {
        let (Call::Acquire { lock } | Call::EnterAgain { lock }) = op.call else { continue };
        let is_reuse = op.call == Call::EnterAgain { lock };
        summary.reuses += u64::from(is_reuse);
        let Some((&Response::Token(token), at_us)) = op.response() else { continue };
        match tokens.entry((lock, token)) {
            btree_map::Entry::Vacant(first) => {
first.insert((op.invoked_us, at_us));
}
            btree_map::Entry::Occupied(_) if is_reuse => violations.push(format!(
                "a reused object of lock {lock} ran a block without acquiring it, under the old token {token}"
            )),
            btree_map::Entry::Occupied(_) => {
                violations.push(format!("lock {lock} was acquired twice with token {token}"));
            }
        }
    }
    summary.acquisitions = tokens.len() as u64;
    // For each acquisition, the time at which the first one with a higher token was confirmed.
    let (mut superseded, mut earliest) = (BTreeMap::new(), BTreeMap::new());
    for (&(lock, token), &(invoked_us, at_us)) in tokens.iter().rev() {
        let earliest_us = earliest.entry(lock).or_insert(u64::MAX);
        if *earliest_us < invoked_us {
            violations.push(format!("lock {lock} got token {token} after a higher one"));
        }
        superseded.insert((lock, token), *earliest_us);
        *earliest_us = at_us.min(*earliest_us);
    }
    let mut unexplained: BTreeSet<u64> = stored.keys().copied().collect();
    for op in history {
        match (op.call, &op.end) {
            (Call::AskHandle { lock, token }, Completion::Ok(Response::Held(true)))
                if superseded.get(&(lock, token)).is_some_and(|at_us| *at_us < op.invoked_us) =>
            {
                violations.push(format!("lock {lock} was held by token {token} and a higher one"));
            }
            (Call::Write { .. }, Completion::Ok(Response::Fenced)) => summary.fenced += 1,
            (Call::Write { lock, token, id }, end) if *end != Completion::Failed => {
                unexplained.remove(&id);
                let Some(&version) = stored.get(&id) else {
                    let is_lost = *end != Completion::Unknown;
                    violations.extend(is_lost.then(|| format!("acknowledged write {id} is lost")));
                    continue;
                };
                summary.applied += 1;
                let next = tokens.range((lock, token + 1)..(lock, u64::MAX)).next();
                if let Some(((_, next), _)) = next.filter(|((_, next), _)| *next < version) {
                    violations.push(format!(
                        "lock {lock}: superseded token {token} wrote version {version}, after token {next}"
                    ));
                }
            }
            _ => {}
        }
    }
    violations.extend(unexplained.iter().map(|id| format!("refused write {id} was applied")));
    Violations::verdict(violations).map(|()| summary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::in_sequence;

    /// Checks the acquisitions with tokens 10 and 20, followed by `last`. Write 1 is stored with `version`.
    fn verdict(last: (Call, Completion<Response>), version: Option<u64>) -> String {
        let stored = version.map(|version| (1, version)).into_iter().collect();
        let history = in_sequence([acquired(10), acquired(20), last]);
        check(&history, &stored).err().map(|violations| violations.to_string()).unwrap_or_default()
    }

    fn acquired(token: u64) -> (Call, Completion<Response>) {
        (Call::Acquire { lock: 0 }, Completion::Ok(Response::Token(token)))
    }

    #[test]
    fn only_the_newest_holder_may_write() {
        let write = |token, end| (Call::Write { lock: 0, token, id: 1 }, end);
        let (written, fenced) =
            (Completion::Ok(Response::Written), Completion::Ok(Response::Fenced));
        assert_eq!(verdict(write(20, written.clone()), Some(21)), "");
        assert_eq!(verdict(write(10, fenced.clone()), None), "");
        assert_eq!(verdict(write(10, Completion::Unknown), None), "");
        assert!(verdict(write(10, Completion::Unknown), Some(21)).contains("superseded"));
        assert!(verdict(write(10, fenced), Some(21)).contains("refused write"));
        assert!(verdict(write(20, written), None).contains("is lost"));
    }

    #[test]
    fn tokens_increase_and_holders_exclude_each_other() {
        let held =
            |token| (Call::AskHandle { lock: 0, token }, Completion::Ok(Response::Held(true)));
        assert_eq!(verdict(held(20), None), "");
        assert!(verdict(held(10), None).contains("was held by"));
        assert!(verdict(acquired(15), None).contains("after a higher one"));
        assert!(verdict(acquired(20), None).contains("twice"));
    }

    #[test]
    fn reused_lock_object_must_refuse_or_acquire_again() {
        let again = |response| (Call::EnterAgain { lock: 0 }, Completion::Ok(response));
        assert_eq!(verdict(again(Response::Busy), None), "");
        assert_eq!(verdict(again(Response::Token(30)), None), "");
        for old in [10, 20] {
            assert!(verdict(again(Response::Token(old)), None).contains("without acquiring it"));
        }
    }
}
