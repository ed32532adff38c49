//! Transfer checker: transactions across tags move money atomically and exactly once.
//!
//! Each transfer also increments a counter of its own, so the stored [`Ledger`] says how often it was applied. The
//! checks are therefore exact, even for a transfer with an unknown outcome (W4).
//!
//! - Every audit has all accounts, the opening total and no negative balance.
//! - In the final state and in a backup, no transfer counts twice, and each balance follows from those that count.
//! - An acknowledged transfer counts in the final state, and a refused or failed one does not.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde::Serialize;

use super::Violations;
use crate::journal::{Completion, Entry};

/// The initial balance of every account.
pub const OPENING: i64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Transfer {
    /// Unique within the run.
    pub id: u64,
    pub from: u64,
    pub to: u64,
    pub amount: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// A transfer by bounded increments.
    Txn(Transfer),
    /// A transfer that reads both balances and puts the new ones.
    Transact(Transfer),
    /// An atomic read of all accounts.
    Audit,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    Moved,
    /// The source account had too little money.
    Refused,
    /// The balances of the accounts that exist and hold a number.
    Balances(Vec<i64>),
}

/// The stored state of the bank at one instant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    pub balances: BTreeMap<u64, i64>,
    /// How often each transfer was applied, if at all.
    pub applied: BTreeMap<Transfer, i64>,
}

impl Ledger {
    /// Checks that the state is consistent in itself, which needs no history.
    pub fn check(&self) -> Result<(), Violations> {
        Violations::verdict(self.violations(self.balances.len()))
    }

    fn violations(&self, accounts: usize) -> Vec<String> {
        let balances = Vec::from_iter(self.balances.values().copied());
        let problem = balance_problem(&balances, accounts);
        let mut violations = Vec::from_iter(problem.map(|it| format!("stored balances {it}")));
        let mut expected: BTreeMap<u64, i64> =
            (0..accounts as u64).map(|it| (it, OPENING)).collect();
        for (transfer, &times) in &self.applied {
            if times != 1 {
                violations.push(format!("{transfer:?} was applied {times} times"));
            }
            *expected.entry(transfer.from).or_insert(OPENING) -= times * transfer.amount;
            *expected.entry(transfer.to).or_insert(OPENING) += times * transfer.amount;
        }
        if expected != self.balances {
            violations.push(format!(
                "stored balances are {:?}, but the applied transfers lead to {expected:?}",
                self.balances
            ));
        }
        violations
    }
}

fn balance_problem(balances: &[i64], accounts: usize) -> Option<String> {
    let (sum, total) = (balances.iter().sum::<i64>(), OPENING * accounts as i64);
    if balances.len() != accounts {
        Some(format!("{balances:?}: expected {accounts} accounts"))
    } else if sum != total {
        Some(format!("{balances:?}: total is {sum}, expected {total}"))
    } else {
        balances.iter().any(|it| *it < 0).then(|| format!("{balances:?}: an account is below zero"))
    }
}

/// Checks a history and its final state, and returns a summary. Fails with [`Violations`], or with another error unless
/// an audit and both kinds of transfer succeeded.
pub fn check(entries: &[Entry<Call, Response>], accounts: usize, last: &Ledger) -> Result<String> {
    let mut violations = last.violations(accounts);
    let mut unexplained = last.applied.clone();
    let (mut txns, mut transacts, mut refused, mut audits) = (0, 0, 0, 0);
    for Entry { call, end, invoked_us, .. } in entries {
        if let Completion::Ok(Response::Balances(balances)) = end {
            audits += 1;
            let problem = balance_problem(balances, accounts);
            violations.extend(problem.map(|it| format!("audit at {invoked_us} us saw {it}")));
        }
        let (transfer, count) = match call {
            Call::Txn(transfer) => (transfer, &mut txns),
            Call::Transact(transfer) => (transfer, &mut transacts),
            Call::Audit => continue,
        };
        match end {
            Completion::Ok(Response::Moved) => {
                *count += 1;
                if unexplained.remove(transfer).is_none() {
                    violations.push(format!("{transfer:?} was acknowledged, but is lost"));
                }
            }
            Completion::Ok(_) => refused += 1,
            Completion::Unknown => drop(unexplained.remove(transfer)),
            Completion::Failed => {}
        }
    }
    let describe = |it| format!("{it:?} was applied, but had failed or was never sent");
    violations.extend(unexplained.into_keys().map(describe));
    Violations::verdict(violations)?;
    let summary =
        format!("{txns} by txn, {transacts} by transact, {refused} refused, {audits} audits");
    ensure!(txns > 0 && transacts > 0 && audits > 0, "the run proves nothing: {summary}");
    Ok(format!("every transfer was atomic and applied once: {summary}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::in_sequence;

    fn transfer(id: u64) -> Transfer {
        Transfer { id, from: 0, to: 1, amount: 10 }
    }

    /// Transfers 1 and 2 are acknowledged, 3 is unknown, 4 has failed and 5 is refused.
    fn history(audit: &[i64]) -> Vec<Entry<Call, Response>> {
        in_sequence([
            (Call::Txn(transfer(1)), Completion::Ok(Response::Moved)),
            (Call::Transact(transfer(2)), Completion::Ok(Response::Moved)),
            (Call::Txn(transfer(3)), Completion::Unknown),
            (Call::Txn(transfer(4)), Completion::Failed),
            (Call::Txn(transfer(5)), Completion::Ok(Response::Refused)),
            (Call::Audit, Completion::Ok(Response::Balances(audit.to_vec()))),
        ])
    }

    fn ledger(balances: [i64; 2], applied: &[u64]) -> Ledger {
        let mut ledger = Ledger { balances: (0..).zip(balances).collect(), ..Ledger::default() };
        for id in applied {
            *ledger.applied.entry(transfer(*id)).or_default() += 1;
        }
        ledger
    }

    #[test]
    fn unknown_transfer_may_apply_but_a_history_without_an_audit_proves_nothing() {
        let history = history(&[80, 120]);
        check(&history, 2, &ledger([80, 120], &[1, 2])).unwrap();
        check(&history, 2, &ledger([70, 130], &[1, 2, 3])).unwrap();
        let error = check(&history[..5], 2, &ledger([80, 120], &[1, 2])).unwrap_err();
        assert!(error.to_string().contains("proves nothing"), "{error}");
    }

    #[test]
    fn each_anomaly_is_a_violation() {
        for (audit, last, expected) in [
            (&[80, 110][..], ledger([80, 120], &[1, 2]), "total is 190"),
            (&[200], ledger([80, 120], &[1, 2]), "expected 2 accounts"),
            (&[-1, 201], ledger([80, 120], &[1, 2]), "below zero"),
            (&[80, 120], ledger([80, 120], &[1, 3]), "is lost"),
            (&[80, 120], ledger([70, 130], &[1, 2, 2]), "2 times"),
            (&[80, 120], ledger([70, 130], &[1, 2]), "transfers lead to"),
            (&[80, 120], ledger([70, 130], &[1, 2, 4]), "had failed"),
            (&[80, 120], ledger([70, 130], &[1, 2, 5]), "had failed"),
        ] {
            let Violations(found) =
                check(&history(audit), 2, &last).unwrap_err().downcast().unwrap();
            assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
        }
    }
}
