//! L9, W4: acknowledged writes survive, and every stored value comes from a write that was not rejected.
//!
//! Revisions make a search unnecessary. A key's last acknowledged write is the one with the highest revision, and any
//! newer state must come from an operation with an unknown outcome.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::Revision;

use super::Violation;

const RULE: &str = "L9 acknowledged writes are durable";

/// The write outcomes that clients observed, by key.
#[derive(Default)]
pub(crate) struct Ledger(BTreeMap<String, KeyOutcomes>);

#[derive(Default)]
struct KeyOutcomes {
    /// The revision and resulting value of the last acknowledged write.
    last: Option<(Revision, Option<u64>)>,
    unknown_values: BTreeSet<u64>,
    unknown_delete: bool,
}

/// The stored state of a key at the end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredKey {
    /// The revision of the key's shard.
    pub(crate) revision: Revision,
    /// The value and its version.
    pub(crate) value: Option<(u64, Revision)>,
}

impl Ledger {
    /// Records an acknowledged write. `None` is a delete.
    pub(crate) fn acknowledged(&mut self, key: &str, revision: Revision, value: Option<u64>) {
        let outcomes = self.0.entry(key.to_owned()).or_default();
        if outcomes.last.is_none_or(|(newest, _)| newest < revision) {
            outcomes.last = Some((revision, value));
        }
    }

    /// Records a write with an unknown outcome. `None` is a delete.
    pub(crate) fn unknown(&mut self, key: &str, value: Option<u64>) {
        let outcomes = self.0.entry(key.to_owned()).or_default();
        match value {
            Some(value) => {
                outcomes.unknown_values.insert(value);
            }
            None => outcomes.unknown_delete = true,
        }
    }

    /// Checks a key's final state against the recorded writes.
    pub(crate) fn check(&self, key: &str, held: StoredKey) -> Option<Violation> {
        let none = KeyOutcomes::default();
        let outcomes = self.0.get(key).unwrap_or(&none);
        let (last, value) = outcomes.last.unwrap_or_default();
        let problem = match held.value {
            _ if held.revision < last => "its shard has lost revisions",
            Some((found, version)) if version == last => {
                if Some(found) == value {
                    return None;
                }
                "its value differs from the acknowledged one"
            }
            Some((_, version)) if version < last => "its last write is lost",
            Some((found, _)) => {
                if outcomes.unknown_values.contains(&found) {
                    return None;
                }
                "its value was rejected or never sent"
            }
            None if value.is_none() || outcomes.unknown_delete => return None,
            None => "its value is lost",
        };
        let detail = format!(
            "key {key:?}: {problem}; acknowledged {value:?} at revision {last}, but found {:?} \
             at shard revision {}",
            held.value, held.revision
        );
        Some(Violation::new(RULE, detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_violation(ledger: &Ledger, shard: u64, value: Option<(u64, u64)>) -> bool {
        let value = value.map(|(value, version)| (value, Revision(version)));
        ledger.check("key", StoredKey { revision: Revision(shard), value }).is_some()
    }

    #[test]
    fn lost_acknowledged_write_is_a_violation() {
        let mut ledger = Ledger::default();
        assert!(!is_violation(&ledger, 0, None));
        assert!(is_violation(&ledger, 1, Some((1, 1))), "the stored value was never sent");
        ledger.acknowledged("key", Revision(7), Some(70));
        ledger.acknowledged("key", Revision(5), Some(50));
        assert!(!is_violation(&ledger, 9, Some((70, 7))));
        assert!(is_violation(&ledger, 6, Some((50, 5))), "the shard lost revisions");
        assert!(is_violation(&ledger, 9, Some((50, 5))), "overwritten by an older write");
        assert!(is_violation(&ledger, 9, Some((50, 7))), "the stored value is wrong");
        assert!(is_violation(&ledger, 9, None), "lost");
        assert!(is_violation(&ledger, 9, Some((80, 8))), "the value was rejected or never sent");
    }

    #[test]
    fn writes_with_unknown_outcome_may_be_applied() {
        let mut ledger = Ledger::default();
        ledger.acknowledged("key", Revision(7), Some(70));
        ledger.unknown("key", Some(80));
        assert!(
            !is_violation(&ledger, 9, Some((80, 8))) && !is_violation(&ledger, 9, Some((70, 7)))
        );
        assert!(is_violation(&ledger, 9, None));
        ledger.unknown("key", None);
        assert!(!is_violation(&ledger, 9, None));
        ledger.acknowledged("key", Revision(9), None);
        assert!(!is_violation(&ledger, 9, None));
        assert!(is_violation(&ledger, 9, Some((70, 7))), "the key was deleted later");
    }
}
