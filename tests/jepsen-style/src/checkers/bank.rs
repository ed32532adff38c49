//! Bank checker: atomic transfers between accounts must conserve the total balance.
//!
//! All accounts share a routing key, so they live in one shard and transfers are atomic batches. One multi-get reads
//! all accounts, and the keys of one shard come from one state, so every read must be a *snapshot read*.
//!
//! - Every read has all accounts at one revision and sums to the opening total, even if it was allowed to be stale.
//! - Reads at the same revision are equal, whichever replicas served them.
//! - No read shows a negative balance.
//! - A linearizable read sees at least the revision of every transfer and linearizable read that completed before it
//!   began.
//! - Each final balance equals the opening balance plus the acknowledged transfers, give or take transfers with an
//!   unknown outcome (W4).
//!
//! A history without a linearizable snapshot read proves nothing and fails the check.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Violations;
use crate::journal::{Completion, Entry};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// Atomically moves a positive `amount` between two accounts.
    Transfer { from: usize, to: usize, amount: i64 },
    /// Reads all accounts.
    Read { is_linearizable: bool },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The transfer was applied.
    Moved {
        /// The shard's revision after the transfer.
        revision: u64,
    },
    /// The result of a read, indexed by account.
    Balances {
        /// The revision at which each account was read.
        revisions: Vec<u64>,
        /// `None` if the account is absent or does not hold a number.
        balances: Vec<Option<i64>>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountBalances {
    /// The initial balance of every account.
    pub opening: i64,
    /// The balances after all clients have finished.
    pub last: Vec<i64>,
}

/// Checks a bank history and returns the number of snapshot reads in it.
pub fn check(
    entries: &[Entry<Call, Response>],
    expected: &AccountBalances,
) -> Result<usize, Violations> {
    let mut checker = Checker {
        expected,
        states: BTreeMap::new(),
        snapshot_reads: 0,
        linearizable_reads: 0,
        violations: Vec::new(),
    };
    for entry in entries {
        checker.check_read(entry);
    }
    checker.check_order(entries);
    checker.check_final_balances(entries);
    if checker.linearizable_reads == 0 {
        checker.violations.push("no linearizable read saw all accounts at one revision".to_owned());
    }
    let snapshot_reads = checker.snapshot_reads;
    Violations::verdict(checker.violations).map(|()| snapshot_reads)
}

struct Checker<'a> {
    expected: &'a AccountBalances,
    /// The balances that snapshot reads saw at each revision.
    states: BTreeMap<u64, Vec<Option<i64>>>,
    snapshot_reads: usize,
    linearizable_reads: usize,
    violations: Vec<String>,
}

impl Checker<'_> {
    /// Checks one read on its own, and against earlier reads of the same revision.
    fn check_read(&mut self, entry: &Entry<Call, Response>) {
        let Some((Response::Balances { revisions, balances }, _)) = entry.response() else {
            return;
        };
        let shown = format!("{balances:?} at revisions {revisions:?}");
        let accounts = self.expected.last.len();
        if balances.len() != accounts || revisions.len() != accounts {
            self.violations.push(format!("{shown}: expected {accounts} accounts"));
            return;
        }
        if balances.iter().flatten().any(|balance| *balance < 0) {
            self.violations.push(format!("{shown}: an account is below zero"));
        }
        let is_linearizable = entry.call == Call::Read { is_linearizable: true };
        let Some(revision) = revisions.first() else { return };
        if revisions.iter().any(|other| other != revision) {
            self.violations.push(format!("{shown}: one multi-get read a shard in several states"));
            return;
        }
        let is_before_opening = balances.iter().all(Option::is_none) && !is_linearizable;
        if balances.contains(&None) && !is_before_opening {
            self.violations.push(format!("{shown}: an account is missing"));
            return;
        }
        self.snapshot_reads += 1;
        self.linearizable_reads += usize::from(is_linearizable);
        let (sum, total) = (balances.iter().flatten().sum::<i64>(), self.total());
        if sum != total && !is_before_opening {
            self.violations.push(format!("{shown}: total is {sum}, expected {total}"));
        }
        match self.states.get(revision) {
            Some(other) if other != balances => {
                self.violations
                    .push(format!("{shown}: another read of that revision saw {other:?}"));
            }
            Some(_) => {}
            None => drop(self.states.insert(*revision, balances.clone())),
        }
    }

    fn total(&self) -> i64 {
        self.expected.opening * i64::try_from(self.expected.last.len()).unwrap_or(i64::MAX)
    }

    /// Checks that linearizable reads respect real-time order.
    fn check_order(&mut self, entries: &[Entry<Call, Response>]) {
        let mut completed: Vec<(u64, u64)> = entries
            .iter()
            .filter_map(|entry| match (entry.call, entry.response()?) {
                (_, (Response::Moved { revision }, at_us)) => Some((at_us, *revision)),
                (
                    Call::Read { is_linearizable: true },
                    (Response::Balances { revisions, .. }, at_us),
                ) => Some((at_us, *revisions.iter().min()?)),
                _ => None,
            })
            .collect();
        completed.sort_unstable();
        let mut highest = 0;
        for (_, revision) in &mut completed {
            highest = highest.max(*revision);
            *revision = highest;
        }
        for entry in entries {
            let (
                Call::Read { is_linearizable: true },
                Some((Response::Balances { revisions, .. }, _)),
            ) = (entry.call, entry.response())
            else {
                continue;
            };
            let count = completed.partition_point(|(at_us, _)| *at_us < entry.invoked_us);
            let highest = count.checked_sub(1).map_or(0, |last| completed[last].1);
            if revisions.iter().any(|revision| *revision < highest) {
                self.violations.push(format!(
                    "linearizable read at {} us saw revisions {revisions:?}, but a client had seen {highest}",
                    entry.invoked_us
                ));
            }
        }
    }

    /// Checks that each final balance is within the range that the acknowledged and indeterminate transfers allow.
    fn check_final_balances(&mut self, entries: &[Entry<Call, Response>]) {
        let total = self.total();
        let sum: i64 = self.expected.last.iter().sum();
        if sum != total {
            self.violations.push(format!("final total is {sum}, expected {total}"));
        }
        for (account, last) in self.expected.last.iter().enumerate() {
            let (mut min, mut max) = (self.expected.opening, self.expected.opening);
            for entry in entries {
                let Call::Transfer { from, to, amount } = entry.call else { continue };
                let change = if from == account {
                    -amount
                } else if to == account {
                    amount
                } else {
                    0
                };
                match &entry.end {
                    Completion::Ok(_) => (min, max) = (min + change, max + change),
                    Completion::Unknown => (min, max) = (min + change.min(0), max + change.max(0)),
                    Completion::Failed => {}
                }
            }
            if !(min..=max).contains(last) {
                self.violations.push(format!(
                    "account {account} finishes with {last}, but its transfers allow only {min} to {max}"
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FINAL: [i64; 2] = [70, 130];

    fn transfer(
        amount: i64,
        end: Completion<Response>,
        invoked_us: u64,
        completed_us: u64,
    ) -> Entry<Call, Response> {
        let call = Call::Transfer { from: 0, to: 1, amount };
        Entry { process: 1, call, invoked_us, completed_us: Some(completed_us), end }
    }

    fn moved(revision: u64) -> Completion<Response> {
        Completion::Ok(Response::Moved { revision })
    }

    fn read(
        is_linearizable: bool,
        revisions: [u64; 2],
        balances: [Option<i64>; 2],
        invoked_us: u64,
    ) -> Entry<Call, Response> {
        let (revisions, balances) = (revisions.to_vec(), balances.to_vec());
        let end = Completion::Ok(Response::Balances { revisions, balances });
        let call = Call::Read { is_linearizable };
        Entry { process: 2, call, invoked_us, completed_us: Some(invoked_us + 5), end }
    }

    /// Three transfers: 30 is applied at revision 4, 20 has an unknown outcome, and 10 failed.
    fn history() -> Vec<Entry<Call, Response>> {
        vec![
            read(true, [3, 3], [Some(100), Some(100)], 0),
            transfer(30, moved(4), 10, 20),
            transfer(20, Completion::Unknown, 11, 21),
            transfer(10, Completion::Failed, 12, 22),
        ]
    }

    fn run_checker(more: Vec<Entry<Call, Response>>, last: [i64; 2]) -> Result<usize, Violations> {
        let mut entries = history();
        entries.extend(more);
        check(&entries, &AccountBalances { opening: 100, last: last.to_vec() })
    }

    #[track_caller]
    fn assert_bad(more: Vec<Entry<Call, Response>>, last: [i64; 2], fragment: &str) {
        let Err(Violations(found)) = run_checker(more, last) else {
            panic!("expected a violation: {fragment}")
        };
        assert!(found.len() == 1 && found[0].contains(fragment), "{fragment}: {found:#?}");
    }

    #[test]
    fn valid_histories_are_accepted() {
        assert_eq!(run_checker(vec![], FINAL), Ok(1));
        assert_eq!(
            run_checker(vec![], [50, 150]),
            Ok(1),
            "the transfer with an unknown outcome may have been applied"
        );
        let more = vec![
            read(false, [1, 1], [None, None], 30),
            read(false, [3, 3], [Some(100), Some(100)], 30),
            read(true, [4, 4], [Some(70), Some(130)], 30),
        ];
        assert_eq!(run_checker(more, FINAL), Ok(4));
    }

    #[test]
    fn multi_get_from_two_states_is_a_violation_even_if_its_total_is_right() {
        for balances in [[Some(100), Some(130)], [Some(100), Some(100)]] {
            for is_linearizable in [true, false] {
                let torn = read(is_linearizable, [3, 4], balances, 12);
                assert_bad(vec![torn], FINAL, "several states");
            }
        }
    }

    #[test]
    fn wrong_totals_and_negative_or_missing_balances_are_violations() {
        let torn = [Some(70), Some(100)];
        assert_bad(vec![read(false, [4, 4], torn, 30)], FINAL, "total is 170, expected 200");
        assert_bad(vec![read(true, [4, 4], torn, 30)], FINAL, "total is 170, expected 200");
        let below = [Some(-1), Some(201)];
        assert_bad(vec![read(true, [5, 5], below, 30)], FINAL, "below zero");
        let half = [Some(100), None];
        assert_bad(vec![read(false, [2, 2], half, 30)], FINAL, "missing");
        assert_bad(vec![read(true, [4, 4], [None, None], 30)], FINAL, "missing");
    }

    #[test]
    fn diverged_replicas_and_stale_reads_are_violations() {
        let other = [Some(90), Some(110)];
        assert_bad(vec![read(false, [3, 3], other, 30)], FINAL, "another read of that revision");
        let old = [Some(100), Some(100)];
        assert_bad(vec![read(true, [3, 3], old, 30)], FINAL, "a client had seen 4");
    }

    #[test]
    fn final_balances_must_match_the_transfers() {
        let mut one = history();
        one.truncate(1);
        let expected = |last: [i64; 2]| AccountBalances { opening: 100, last: last.to_vec() };
        assert_eq!(check(&one, &expected([100, 100])), Ok(1));
        for (last, fragment) in
            [([100, 100], "account 0 finishes with 100"), ([40, 160], "finishes with 40")]
        {
            let Err(found) = run_checker(vec![], last) else {
                panic!("expected a violation for {last:?}")
            };
            assert!(found.to_string().contains(fragment), "{found}");
        }
        assert!(
            run_checker(vec![], [70, 120]).unwrap_err().to_string().contains("final total is 190")
        );
        let empty_error = check(&[], &expected([100, 100])).unwrap_err().to_string();
        assert!(empty_error.contains("no linearizable read"), "{empty_error}");
    }
}
