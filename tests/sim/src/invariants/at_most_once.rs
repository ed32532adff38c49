//! W3, W4: an increment is applied exactly once if acknowledged, at most once if its outcome is unknown, and never if
//! rejected.
//!
//! Counters are only ever incremented by 1. Each returned sum therefore counts the increments so far, and is unique.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;

const RULE: &str = "W3 exactly once";

/// The increments that clients sent, by key.
#[derive(Default)]
pub(crate) struct Counters(BTreeMap<String, Counter>);

#[derive(Default)]
struct Counter {
    /// Increments sent, minus those rejected.
    possible: i64,
    sums: BTreeSet<i64>,
}

impl Counters {
    /// Records an increment before it is sent. Returns the highest acknowledged sum, which its result must exceed.
    pub(crate) fn sent(&mut self, key: &str) -> i64 {
        let counter = self.0.entry(key.to_owned()).or_default();
        counter.possible += 1;
        counter.sums.last().copied().unwrap_or_default()
    }

    /// Records that an increment was not applied and never will be.
    pub(crate) fn rejected(&mut self, key: &str) {
        self.0.entry(key.to_owned()).or_default().possible -= 1;
    }

    /// Records an acknowledged increment. `prior_sum` comes from [`Counters::sent`].
    pub(crate) fn added(&mut self, key: &str, prior_sum: i64, sum: i64) -> Option<Violation> {
        let counter = self.0.entry(key.to_owned()).or_default();
        let problem = if !counter.sums.insert(sum) {
            "which another increment also returned"
        } else if sum <= prior_sum {
            "which does not exceed earlier sums"
        } else if sum > counter.possible {
            "which exceeds the number of increments sent"
        } else {
            return None;
        };
        let Counter { possible, .. } = counter;
        let detail = format!(
            "{key}: an increment returned {sum}, {problem}; previous sum {prior_sum}, {possible} sent"
        );
        Some(Violation::new(RULE, detail))
    }

    /// Checks a counter's final value. No increments may be in flight.
    pub(crate) fn check(&self, key: &str, sum: i64) -> Option<Violation> {
        let none = Counter::default();
        let counter = self.0.get(key).unwrap_or(&none);
        let acknowledged = i64::try_from(counter.sums.len()).unwrap_or(i64::MAX);
        if (acknowledged..=counter.possible).contains(&sum) {
            return None;
        }
        let possible = counter.possible;
        let detail = format!("{key} holds {sum}; {acknowledged} acknowledged, {possible} possible");
        Some(Violation::new(RULE, detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends two increments and acknowledges one of them with `sum`.
    fn one_of_two(sum: i64) -> (Counters, Option<Violation>) {
        let mut counters = Counters::default();
        counters.sent("key");
        let prior_sum = counters.sent("key");
        let found = counters.added("key", prior_sum, sum);
        (counters, found)
    }

    #[test]
    fn duplicate_decreasing_or_excessive_sums_are_violations() {
        for (sum, is_violation) in [(0, true), (1, false), (2, false), (3, true)] {
            assert_eq!(one_of_two(sum).1.is_some(), is_violation, "{sum}");
        }
        let (mut counters, _) = one_of_two(2);
        assert!(counters.added("key", 0, 2).is_some(), "two increments returned the same sum");
        assert_eq!(counters.sent("key"), 2);
        assert!(counters.added("key", 2, 1).is_some(), "the sum decreased");
    }

    #[test]
    fn final_sum_must_lie_between_acknowledged_and_sent_increments() {
        let (mut counters, _) = one_of_two(1);
        for (sum, is_violation) in [(0, true), (1, false), (2, false), (3, true)] {
            assert_eq!(counters.check("key", sum).is_some(), is_violation, "{sum}");
        }
        counters.rejected("key");
        assert!(counters.check("key", 2).is_some(), "a rejected increment was applied");
        assert!(counters.check("other", 0).is_none());
    }
}
