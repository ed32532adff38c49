//! Linearizability checker that treats each key as a register.
//!
//! A history is linearizable if every operation can be assigned a point between its invocation and its response so that
//! all responses are correct in that order. Keys are independent and are checked separately. Every key starts without a
//! value. `linearizable/search.rs` contains the search and justifies its pruning.
//!
//! Outcomes are interpreted as in Jepsen (W4):
//! - Ok (*completed*): the operation took effect between invocation and response.
//! - Failed: the operation never takes effect. Observing its value is a violation.
//! - Unknown or still pending (*indeterminate*): a mutation may take effect at any time after its invocation, or never.
//!   A read is ignored.
//!
//! If a linearization exists, the search finds it quickly. Proving that none exists takes an exhaustive search, which
//! is infeasible for long histories. However, violations are usually local, and discarding a response (dropping a read,
//! or making a write indeterminate) keeps a linearizable history linearizable. So when the search fails, the checker
//! looks near the point where it got stuck for a small set of operations that cannot be linearized even with all other
//! responses discarded. That set is both the proof and the counterexample.
//!
//! If neither search reaches a result within the step limit, the verdict is [`Verdict::Indeterminate`]. Callers must
//! treat it as an error.

mod bits;
mod search;
#[cfg(test)]
mod tests;
mod value_counts;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Result, bail};

use self::search::{Feasibility, SearchOp, Step, search};
use crate::history::{Call, History, NO_VALUE, Operation, Outcome, Value};

/// Enough steps for 100,000 operations on one key, at 10 to 30 steps each. A search that reaches the limit has run for
/// a few seconds and uses up to a few hundred megabytes.
pub const STEP_LIMIT: u64 = 10_000_000;

/// Base step limit of the first pass over a key's history; [`STEPS_PER_OPERATION`] is added per operation. A
/// linearizable history rarely needs a tenth of that, and any other is refuted faster by a small counterexample.
const STEPS_FIRST: u64 = 200_000;
const STEPS_PER_OPERATION: u64 = 64;

/// Step limit for checking one candidate counterexample. A candidate that needs more is too large to be useful.
const STEPS_PER_SET: u64 = 300_000;

const MAX_RELATED: usize = 8;

#[derive(Clone, Debug)]
#[must_use]
pub enum Verdict {
    Linearizable,
    /// At least one key is not linearizable.
    Violation(Box<Counterexample>),
    /// No violation was found, but the search hit its step limit on these keys.
    Indeterminate {
        keys: Vec<String>,
    },
}

impl Verdict {
    /// Returns `Ok` only for [`Verdict::Linearizable`].
    pub fn into_result(self) -> Result<()> {
        match self {
            Self::Linearizable => Ok(()),
            Self::Violation(counterexample) => Err(NotLinearizable(counterexample).into()),
            Self::Indeterminate { keys } => {
                bail!("the checker hit its step limit on {} keys: {}", keys.len(), keys.join(", "))
            }
        }
    }
}

/// The error for a [`Verdict::Violation`].
#[derive(Clone, Debug)]
pub struct NotLinearizable(pub Box<Counterexample>);

impl fmt::Display for NotLinearizable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "not linearizable: {}", self.0)
    }
}

impl std::error::Error for NotLinearizable {}

/// Evidence that a key is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counterexample {
    pub key: String,
    /// A set of operations that cannot be linearized, whatever the key's other operations did. No smaller subset was
    /// found to have that property. Sorted by invocation time.
    pub operations: Vec<Operation>,
    /// Other operations that could have written the values observed in `operations`. They show where an unexpected
    /// value came from.
    pub related: Vec<Operation>,
    /// Total number of operations on the key.
    pub total: usize,
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, operations, related, total } = self;
        write!(
            f,
            "key {key:?}: these {} of {total} operations cannot be linearized",
            operations.len()
        )?;
        for operation in operations {
            write!(f, "\n  {operation}")?;
        }
        if !related.is_empty() {
            f.write_str("\nrelated writes of the observed values:")?;
        }
        for operation in related {
            write!(f, "\n  {operation}")?;
        }
        Ok(())
    }
}

/// Checks every key of `history`. Each search takes at most about `step_limit` steps; [`STEP_LIMIT`] is a good default.
pub fn check(history: &History, step_limit: u64) -> Verdict {
    let mut by_key: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in history.operations() {
        by_key.entry(operation.key.as_str()).or_default().push(operation);
    }
    let mut undecided = Vec::new();
    for (key, operations) in by_key {
        match check_key(&operations, step_limit) {
            KeyVerdict::Linearizable => {}
            KeyVerdict::Violation(core) => {
                return Verdict::Violation(Box::new(describe(key, &operations, &core)));
            }
            KeyVerdict::Indeterminate => undecided.push(key.to_owned()),
        }
    }
    if undecided.is_empty() {
        Verdict::Linearizable
    } else {
        Verdict::Indeterminate { keys: undecided }
    }
}

enum KeyVerdict {
    Linearizable,
    /// The counterexample, as indices into the key's operations.
    Violation(BTreeSet<usize>),
    Indeterminate,
}

fn check_key(operations: &[&Operation], step_limit: u64) -> KeyVerdict {
    let candidates = CounterexampleSearch {
        ops: operations
            .iter()
            .enumerate()
            .filter_map(|(position, operation)| Some((position, as_search_op(operation)?)))
            .collect(),
        step_limit: step_limit.min(STEPS_PER_SET),
    };
    let ops: Vec<SearchOp> = candidates.ops.iter().map(|(_, op)| *op).collect();
    let first_limit = STEPS_FIRST + STEPS_PER_OPERATION * ops.len() as u64;
    let first = search(&ops, step_limit.min(first_limit));
    if first.feasibility == Feasibility::Possible {
        return KeyVerdict::Linearizable;
    }
    if let Some(core) = candidates.core(first.stuck_us) {
        return KeyVerdict::Violation(core);
    }
    let last = match first.feasibility {
        Feasibility::GaveUp => search(&ops, step_limit).feasibility,
        feasibility => feasibility,
    };
    match last {
        Feasibility::Possible => KeyVerdict::Linearizable,
        // The history is not linearizable, but no small counterexample was found. Report all completed operations.
        Feasibility::Impossible => KeyVerdict::Violation(
            candidates.definite().map(|index| candidates.ops[index].0).collect(),
        ),
        Feasibility::GaveUp => KeyVerdict::Indeterminate,
    }
}

/// Converts an operation for the search. Returns `None` if it had no effect and observed nothing.
fn as_search_op(operation: &Operation) -> Option<SearchOp> {
    let invoked_us = operation.invoked_us;
    let expected = |from| (from != NO_VALUE).then_some(from);
    let (step, returned_us) = match operation.outcome {
        Outcome::Failed => return None,
        Outcome::Unknown => {
            let step = match operation.call {
                Call::Write(value) => Step::Set(Some(value)),
                Call::Delete => Step::Set(None),
                Call::Cas { from, to } => Step::Swap { from: expected(from), to: Some(to) },
                Call::Read => return None,
            };
            (step, None)
        }
        Outcome::Ok(feasibility) => {
            let step = match (operation.call, feasibility) {
                (Call::Write(value), Value::Done) => Step::Set(Some(value)),
                (Call::Delete, Value::Done) => Step::Set(None),
                (Call::Read, Value::Read(value)) => Step::Expect(value),
                (Call::Cas { from, to }, Value::Swapped(true)) => {
                    Step::Swap { from: expected(from), to: Some(to) }
                }
                (Call::Cas { from, .. }, Value::Swapped(false)) => Step::Differ(expected(from)),
                _ => Step::Never,
            };
            // A history loaded from a file may lack the completion time. Assume the latest possible time.
            let completed_us = operation.completed_us.unwrap_or(u64::MAX);
            (step, Some(completed_us.max(invoked_us)))
        }
    };
    Some(SearchOp { step, invoked_us, returned_us })
}

/// Discards an operation's response: a write becomes indeterminate, and a read-only operation is dropped.
fn weakened(op: SearchOp) -> Option<SearchOp> {
    op.step.writes().map(|_| SearchOp { returned_us: None, ..op })
}

/// Searches for a minimal counterexample among the operations of a key that is probably not linearizable.
struct CounterexampleSearch {
    /// Each operation with its index in the key's operations.
    ops: Vec<(usize, SearchOp)>,
    step_limit: u64,
}

impl CounterexampleSearch {
    /// Finds a minimal set of completed operations that cannot be linearized even with all other responses discarded.
    ///
    /// Operations are added in order of their distance from `stuck_us`, where the search got stuck. The first attempt
    /// omits compare-and-swaps that reported a mismatch: any write could explain those, which slows the search.
    ///
    /// A superset of a non-linearizable set is non-linearizable too, so the last operation of the shortest such prefix
    /// is required. The loop keeps that operation and repeats, until the kept operations alone cannot be linearized.
    fn core(&self, stuck_us: u64) -> Option<BTreeSet<usize>> {
        let mut nearest: Vec<usize> = self.definite().collect();
        nearest.sort_by_key(|&index| {
            self.ops[index].1.returned_us.map(|returned_us| returned_us.abs_diff(stuck_us))
        });
        let mut without_mismatches = nearest.clone();
        without_mismatches.retain(|&index| !matches!(self.ops[index].1.step, Step::Differ(_)));
        let mut rest = match self.shortest_invalid_prefix(&without_mismatches, &[]) {
            Some(size) => without_mismatches[..size].to_vec(),
            None => nearest[..self.shortest_invalid_prefix(&nearest, &[])?].to_vec(),
        };
        let mut needed = Vec::new();
        while let Some(last) = rest.pop() {
            needed.push(last);
            match self.shortest_invalid_prefix(&rest, &needed) {
                Some(size) => rest.truncate(size),
                None => needed.append(&mut rest),
            }
        }
        Some(needed.into_iter().map(|index| self.ops[index].0).collect())
    }

    fn definite(&self) -> impl Iterator<Item = usize> {
        (0..self.ops.len()).filter(move |&index| self.ops[index].1.returned_us.is_some())
    }

    /// Returns the length of the shortest prefix of `sequence` that cannot be linearized together with `fixed`. Uses an
    /// exponential search, so the cost depends on the result rather than on the length of `sequence`.
    fn shortest_invalid_prefix(&self, sequence: &[usize], fixed: &[usize]) -> Option<usize> {
        let (mut good, mut bad): (usize, usize) = (0, 0);
        while !self.is_invalid(&sequence[..bad], fixed) {
            if bad == sequence.len() {
                return None;
            }
            good = bad + 1;
            bad = if bad == 0 { 1 } else { (2 * bad).min(sequence.len()) };
        }
        while good < bad {
            let middle = good.midpoint(bad);
            if self.is_invalid(&sequence[..middle], fixed) {
                bad = middle;
            } else {
                good = middle + 1;
            }
        }
        Some(bad)
    }

    /// Returns whether the given operations provably cannot be linearized, even with all other responses discarded.
    fn is_invalid(&self, indices: &[usize], more: &[usize]) -> bool {
        let mut is_kept = vec![false; self.ops.len()];
        for &index in indices.iter().chain(more) {
            is_kept[index] = true;
        }
        let ops: Vec<SearchOp> = self
            .ops
            .iter()
            .zip(is_kept)
            .filter_map(|(&(_, op), is_kept)| if is_kept { Some(op) } else { weakened(op) })
            .collect();
        search(&ops, self.step_limit).feasibility == Feasibility::Impossible
    }
}

fn describe(key: &str, operations: &[&Operation], core: &BTreeSet<usize>) -> Counterexample {
    let mut shown: Vec<Operation> = core.iter().map(|&at| operations[at].clone()).collect();
    shown.sort_by_key(|operation| operation.invoked_us);
    let seen: BTreeSet<u64> = shown
        .iter()
        .filter_map(|operation| as_search_op(operation)?.step.expects().flatten())
        .collect();
    let is_related = |operation: &Operation| {
        let mismatch = Outcome::Ok(Value::Swapped(false));
        match operation.call {
            Call::Write(value) => seen.contains(&value),
            Call::Cas { to, .. } => operation.outcome != mismatch && seen.contains(&to),
            Call::Read | Call::Delete => false,
        }
    };
    let related = operations
        .iter()
        .enumerate()
        .filter(|(at, operation)| !core.contains(at) && is_related(operation))
        .map(|(_, operation)| (*operation).clone())
        .take(MAX_RELATED)
        .collect();
    Counterexample { key: key.to_owned(), operations: shown, related, total: operations.len() }
}
