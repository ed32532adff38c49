//! Counter checker: bounds the values of counters that several clients increment.
//!
//! All amounts are positive, so a counter never decreases. Every value returned by a read or an increment must be:
//!
//! - at least the sum of the increments acknowledged before the operation began, plus its own amount;
//! - at most the sum of the increments invoked before it completed, excluding those that definitely failed;
//! - at least every value observed before it began, plus its own amount.
//!
//! No two increments return the same value. The final value must equal the acknowledged amounts plus some subset of the
//! amounts with an unknown outcome (W4). This catches an increment that was applied twice or partially, unless unknown
//! increments can explain the difference.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::Violations;
use crate::journal::{Completion, Entry};

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// Adds a positive amount.
    Add { key: String, amount: i64 },
    /// Reads a counter. An absent key counts as 0.
    Read { key: String },
}

impl Call {
    fn key(&self) -> &str {
        match self {
            Self::Add { key, .. } | Self::Read { key } => key,
        }
    }

    fn amount(&self) -> i64 {
        match self {
            Self::Add { amount, .. } => *amount,
            Self::Read { .. } => 0,
        }
    }
}

/// The returned value, or `None` if it was not a number or the increment was rejected.
pub type Response = Option<i64>;

/// Checks a counter history against the final values in `last`.
pub fn check(
    entries: &[Entry<Call, Response>],
    last: &BTreeMap<String, i64>,
) -> Result<(), Violations> {
    let mut by_key: BTreeMap<&str, Vec<&Entry<Call, Response>>> = BTreeMap::new();
    for entry in entries {
        by_key.entry(entry.call.key()).or_default().push(entry);
    }
    let mut violations = Vec::new();
    for (key, entries) in &by_key {
        match last.get(*key) {
            Some(last) => {
                let mut report = |what: String| violations.push(format!("{key}: {what}"));
                check_key(entries, *last, &mut report);
            }
            None => violations.push(format!("{key}: the final value was not read")),
        }
    }
    Violations::verdict(violations)
}

/// A running sum or maximum over time.
struct Timeline {
    /// Sorted timestamps, each with the aggregate up to and including it.
    points: Vec<(u64, i64)>,
}

impl Timeline {
    fn new(mut points: Vec<(u64, i64)>, join: fn(i64, i64) -> i64) -> Self {
        points.sort_unstable();
        let mut aggregate = 0;
        for (_, value) in &mut points {
            aggregate = join(aggregate, *value);
            *value = aggregate;
        }
        Self { points }
    }

    /// Returns the aggregate of all points strictly before `at_us`.
    fn before(&self, at_us: u64) -> i64 {
        let count = self.points.partition_point(|(time, _)| *time < at_us);
        count.checked_sub(1).map_or(0, |last| self.points[last].1)
    }
}

fn check_key(entries: &[&Entry<Call, Response>], last: i64, report: &mut dyn FnMut(String)) {
    let adds = || entries.iter().filter(|entry| entry.call.amount() > 0);
    let acknowledged = Timeline::new(
        adds().filter_map(|add| Some((add.response()?.1, add.call.amount()))).collect(),
        |sum, amount| sum + amount,
    );
    let invoked = Timeline::new(
        adds()
            .filter(|add| add.end != Completion::Failed)
            .map(|add| (add.invoked_us, add.call.amount()))
            .collect(),
        |sum, amount| sum + amount,
    );
    let seen = Timeline::new(
        entries
            .iter()
            .filter_map(|entry| {
                let (value, at_us) = entry.response()?;
                Some((at_us, (*value)?))
            })
            .collect(),
        i64::max,
    );
    let mut sums = BTreeSet::new();
    for entry in entries {
        let Some((value, ended_us)) = entry.response() else { continue };
        let own = entry.call.amount();
        let Some(value) = *value else {
            report(format!("{:?} at {} us did not return a number", entry.call, entry.invoked_us));
            continue;
        };
        let shown = format!("{value} was returned between {} and {ended_us} us", entry.invoked_us);
        let min = acknowledged.before(entry.invoked_us) + own;
        if value < min {
            report(format!("{shown}, but earlier acknowledged increments require at least {min}"));
        }
        let max = invoked.before(ended_us);
        if value > max {
            report(format!("{shown}, but only {max} had been added by then"));
        }
        let min_observed = seen.before(entry.invoked_us) + own;
        if value < min_observed {
            report(format!("{shown}, but earlier results imply at least {min_observed}"));
        }
        if own > 0 && !sums.insert(value) {
            report(format!("{shown}, but another increment returned the same value"));
        }
    }
    let acked = acknowledged.before(u64::MAX);
    let unknown: Vec<i64> =
        adds().filter(|add| add.end == Completion::Unknown).map(|add| add.call.amount()).collect();
    if !is_sum_of_some(last - acked, &unknown) {
        report(format!(
            "the final value is {last}, but acknowledged increments sum to {acked}, and no subset of the \
                indeterminate increments {unknown:?} explains the difference"
        ));
    }
}

/// Returns whether a subset of the positive `amounts` adds up to `sum`.
fn is_sum_of_some(sum: i64, amounts: &[i64]) -> bool {
    let Ok(sum) = usize::try_from(sum) else { return false };
    let amounts: Vec<usize> =
        amounts.iter().filter_map(|amount| usize::try_from(*amount).ok()).collect();
    if sum > amounts.iter().sum::<usize>() {
        return false;
    }
    let mut is_reached = vec![false; sum + 1];
    is_reached[0] = true;
    for amount in amounts {
        for reached in (amount..=sum).rev() {
            is_reached[reached] |= is_reached[reached - amount];
        }
    }
    is_reached[sum]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(
        amount: i64,
        end: Completion<Response>,
        invoked_us: u64,
        completed_us: u64,
    ) -> Entry<Call, Response> {
        let call = Call::Add { key: "c".to_owned(), amount };
        Entry { process: 1, call, invoked_us, completed_us: Some(completed_us), end }
    }

    fn read(value: i64, invoked_us: u64, completed_us: u64) -> Entry<Call, Response> {
        let (call, end) = (Call::Read { key: "c".to_owned() }, Completion::Ok(Some(value)));
        Entry { process: 2, call, invoked_us, completed_us: Some(completed_us), end }
    }

    fn run_checker(entries: &[Entry<Call, Response>], last: i64) -> Vec<String> {
        match check(entries, &BTreeMap::from([("c".to_owned(), last)])) {
            Ok(()) => Vec::new(),
            Err(Violations(violations)) => violations,
        }
    }

    /// Three increments: 3 is acknowledged, 5 has an unknown outcome, and 7 failed.
    fn history() -> Vec<Entry<Call, Response>> {
        vec![
            add(3, Completion::Ok(Some(3)), 0, 10),
            add(5, Completion::Unknown, 20, 30),
            add(7, Completion::Failed, 21, 31),
        ]
    }

    /// Asserts that some violation contains the text `what`.
    #[track_caller]
    fn assert_bad(more: Vec<Entry<Call, Response>>, last: i64, what: &str) {
        let mut entries = history();
        entries.extend(more);
        let found = run_checker(&entries, last);
        assert!(found.iter().any(|found| found.contains(what)), "{what}: {found:#?}");
    }

    #[test]
    fn valid_histories_are_accepted() {
        assert_eq!(run_checker(&history(), 3), [""; 0]);
        assert_eq!(
            run_checker(&history(), 8),
            [""; 0],
            "the increment with an unknown outcome may have been applied"
        );
        let mut entries = history();
        entries.extend([
            read(0, 1, 2),
            read(3, 3, 4),
            read(3, 40, 50),
            read(8, 45, 55),
            add(2, Completion::Ok(Some(10)), 60, 70),
            read(10, 65, 75),
        ]);
        assert_eq!(run_checker(&entries, 10), [""; 0]);
        assert_eq!(check(&[], &BTreeMap::new()), Ok(()));
    }

    #[test]
    fn values_that_the_increments_cannot_explain_are_violations() {
        assert_bad(vec![read(0, 11, 12)], 3, "acknowledged increments require at least 3");
        assert_bad(vec![read(15, 40, 50)], 3, "only 8 had been added");
        assert_bad(vec![read(8, 40, 50), read(3, 51, 60)], 8, "imply at least 8");
        assert_bad(vec![add(2, Completion::Ok(Some(3)), 2, 12)], 5, "returned the same value");
        assert_bad(vec![add(1, Completion::Ok(None), 40, 50)], 4, "did not return a number");
    }

    #[test]
    fn final_value_reveals_lost_and_duplicate_increments() {
        assert_bad(vec![], 0, "the final value is 0");
        assert_bad(vec![], 6, "the final value is 6");
        assert_bad(vec![], 10, "the final value is 10");
        assert_bad(vec![], 13, "the final value is 13");
        let unread = check(&history(), &BTreeMap::new()).unwrap_err().to_string();
        assert!(unread.contains("final value was not read"), "{unread}");
    }

    #[test]
    fn subset_sum_check_accepts_only_reachable_sums() {
        for (sum, expected) in [(0, true), (2, true), (7, true), (9, true), (14, true)] {
            assert_eq!(is_sum_of_some(sum, &[2, 5, 7]), expected, "{sum}");
        }
        for sum in [-1, 1, 3, 4, 8, 10, 13, 15] {
            assert!(!is_sum_of_some(sum, &[2, 5, 7]), "{sum}");
        }
    }
}
