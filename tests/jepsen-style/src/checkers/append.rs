//! Append checker: each log is numbered from 1 without gaps, and has every acknowledged value under the number that its
//! append returned. The [`set`] checker adds that no value is repeated, invented or out of real-time order.

use std::collections::BTreeMap;

use super::Violations;
use super::set::{self, Add, Found};
use crate::journal::{Completion, Entry};

/// The final values of each log, by number.
pub type Logs = BTreeMap<String, BTreeMap<u64, u64>>;

/// Compares the final `logs` with the appends, whose responses are their numbers.
pub fn check(history: &[Entry<Add, u64>], logs: &Logs) -> Result<(), Violations> {
    let (mut violations, mut adds, mut found) = (Vec::new(), Vec::new(), Vec::new());
    for (name, log) in logs {
        let gap = (1..).zip(log.keys()).find(|(expected, number)| expected != *number);
        violations.extend(gap.map(|(number, _)| format!("{name} lacks number {number}")));
        let elements = log.values().copied().collect();
        found.push(Found { collection: name.clone(), elements, is_ordered: true });
    }
    for Entry { process, call, invoked_us, completed_us, end } in history.iter().cloned() {
        let end = match end {
            Completion::Ok(number) => {
                let Add { collection, element } = &call;
                if logs.get(collection).and_then(|log| log.get(&number)) != Some(element) {
                    violations.push(format!("{collection} lacks {element} at number {number}"));
                }
                Completion::Ok(())
            }
            Completion::Failed => Completion::Failed,
            Completion::Unknown => Completion::Unknown,
        };
        adds.push(Entry { process, call, invoked_us, completed_us, end });
    }
    violations.extend(set::check(&adds, &found).err().map(|findings| findings.to_string()));
    Violations::verdict(violations)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::in_sequence;

    fn passes(log: &[(u64, u64)]) -> bool {
        let add = |element| Add { collection: "log".to_owned(), element };
        let history = in_sequence([
            (add(10), Completion::Ok(1)),
            (add(20), Completion::Unknown),
            (add(30), Completion::Failed),
        ]);
        check(&history, &Logs::from([("log".to_owned(), log.iter().copied().collect())])).is_ok()
    }

    #[test]
    fn log_has_each_applied_append_once_under_its_number() {
        assert!(passes(&[(1, 10)]) && passes(&[(1, 10), (2, 20)]));
        assert!(!passes(&[(1, 10), (3, 20)]), "gap");
        assert!(!passes(&[(1, 20), (2, 10)]), "wrong number");
        assert!(!passes(&[(1, 10), (2, 20), (3, 20)]), "duplicate");
        assert!(!passes(&[(1, 10), (2, 30)]), "failed append");
    }
}
