//! Searches for an order of operations on one register that respects real time and explains every response.
//!
//! This is Wing and Gong's depth-first search with Lowe's memoization: a configuration (the set of placed operations
//! plus the register value) that has failed is never explored again. Calls and returns form a linked list sorted by
//! time, and placing an operation unlinks its two entries. Operations called before the first remaining return are
//! *enabled*, because no unplaced operation completed before them.
//!
//! *Definite* operations must be placed. *Optional* operations (mutations with an unknown outcome) may be placed at any
//! point after their invocation, or never, so they have no return and are not in the list. A plain search is infeasible
//! with many optional operations or concurrent writes. The following reductions are safe, because any linearization
//! that breaks one of them can be transformed into one that does not:
//!
//! - *Eager reads.* An enabled read-only operation that matches the register is placed immediately, since it does not
//!   affect other operations.
//! - *No orphans.* An orphan is a value that must still be observed but can no longer be written. Only the current
//!   register value may be an orphan, so overwriting it is an immediate dead end.
//! - *Idle writes.* An idle write has a value that no unplaced operation observes. It is placed just before another
//!   write, or when the value it overwrites is not needed either. This applies only once all mismatched
//!   compare-and-swaps are placed, because an idle write may be the cause of a mismatch.
//! - *Only useful optional operations.* An optional operation is tried only if its value is needed, or if an enabled
//!   compare-and-swap reported a mismatch while the register still holds its expected value. Among identical optional
//!   operations only the earliest is tried: they are interchangeable, and an enabled operation stays enabled.
//! - *Dominated configurations.* A configuration is skipped if it has already failed with a subset of the optional
//!   operations used, because unused optional operations can only help.
//! - *Unobserved values.* All values that no operation expects collapse into [`UNOBSERVED`], so that more
//!   configurations coincide.
//!
//! At the step limit the search returns [`Feasibility::GaveUp`]. Steps count both visited entries and memoized words,
//! so the limit bounds time and memory.

use std::collections::HashMap;

use super::bits::{Bits, is_subset};
use super::value_counts::ValueCounts;

/// An operation's precondition and effect on the register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Step<V> {
    /// Writes the value.
    Set(V),
    /// Observed the value.
    Expect(V),
    /// Observed `from` and wrote `to`.
    Swap { from: V, to: V },
    /// Observed a different value: a mismatched compare-and-swap.
    Differ(V),
    /// Can never be placed, because the response does not match the call.
    Never,
}

impl<V: Copy + PartialEq> Step<V> {
    /// The value that the register must hold before the step.
    pub(super) fn expects(self) -> Option<V> {
        match self {
            Self::Expect(value) | Self::Swap { from: value, .. } => Some(value),
            Self::Set(_) | Self::Differ(_) | Self::Never => None,
        }
    }

    pub(super) fn writes(self) -> Option<V> {
        match self {
            Self::Set(value) | Self::Swap { to: value, .. } => Some(value),
            Self::Expect(_) | Self::Differ(_) | Self::Never => None,
        }
    }

    /// Applies the step to `state`. Returns `None` if its precondition does not hold.
    fn after(self, state: V) -> Option<V> {
        match self {
            Self::Set(value) => Some(value),
            Self::Expect(value) => (state == value).then_some(state),
            Self::Swap { from, to } => (state == from).then_some(to),
            Self::Differ(value) => (state != value).then_some(state),
            Self::Never => None,
        }
    }

    fn map<W>(self, id: impl Fn(V) -> W) -> Step<W> {
        match self {
            Self::Set(value) => Step::Set(id(value)),
            Self::Expect(value) => Step::Expect(id(value)),
            Self::Swap { from, to } => Step::Swap { from: id(from), to: id(to) },
            Self::Differ(value) => Step::Differ(id(value)),
            Self::Never => Step::Never,
        }
    }
}

/// An operation as input to the search. The value `None` means that the key is absent.
#[derive(Clone, Copy, Debug)]
pub(super) struct SearchOp {
    pub(super) step: Step<Option<u64>>,
    pub(super) invoked_us: u64,
    /// `None` for an optional operation.
    pub(super) returned_us: Option<u64>,
}

/// Whether a linearization exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Feasibility {
    Possible,
    Impossible,
    GaveUp,
}

/// `stuck_us` is the latest return that the search could not get past. A counterexample is likely to be near it.
#[derive(Clone, Copy, Debug)]
pub(super) struct SearchResult {
    pub(super) feasibility: Feasibility,
    pub(super) stuck_us: u64,
}

/// Searches for a linearization of `ops`, starting with the key absent.
pub(super) fn search(ops: &[SearchOp], step_limit: u64) -> SearchResult {
    let mut search = Search::new(ops, step_limit);
    let feasibility = search.run();
    SearchResult { feasibility, stuck_us: search.stuck_us }
}

/// The id of the absent key. The search maps all values to small ids.
const ABSENT: usize = 0;
/// The shared id of all values that no operation expects.
const UNOBSERVED: usize = 1;
const FIRST_VALUE: usize = 2;

/// The sentinel of the circular list. It acts as a return that is never unlinked.
const HEAD: usize = 0;

struct Definite {
    step: Step<usize>,
    returned_us: u64,
    call_entry: usize,
    return_entry: usize,
}

#[derive(Clone, Copy)]
struct Optional {
    step: Step<usize>,
    invoked_us: u64,
    /// The previous optional operation with the same step.
    twin: Option<usize>,
}

#[derive(Clone, Copy)]
struct Entry {
    previous: usize,
    next: usize,
    /// Index of the definite operation.
    definite: usize,
    is_return: bool,
    at_us: u64,
}

/// The next candidate to try. The cursor walks the list up to the first return, then the optional operations.
#[derive(Clone, Copy)]
enum Cursor {
    Entry(usize),
    Optional {
        index: usize,
        /// Time of the first return. Operations invoked later are not enabled.
        horizon_us: u64,
        /// Whether an enabled compare-and-swap reported a mismatch while the register holds its expected value.
        is_blocked: bool,
    },
}

#[derive(Clone, Copy)]
enum Placed {
    Definite(usize),
    Optional(usize),
}

struct Frame {
    placed: Placed,
    state_before: usize,
    /// The choice that led to this frame, or `None` for a forced placement.
    choice: Option<Cursor>,
}

/// The kinds of operations that are placed without branching.
#[derive(Clone, Copy)]
enum Sweep {
    Reads,
    IdleWrites,
}

struct Search {
    definite: Vec<Definite>,
    /// Sorted by invocation time.
    optional: Vec<Optional>,
    entries: Vec<Entry>,
    value_counts: ValueCounts,
    /// Number of mismatched compare-and-swaps not yet placed.
    mismatches_left: usize,
    state: usize,
    placed: Bits,
    placed_count: usize,
    placed_optional: Bits,
    frames: Vec<Frame>,
    /// For each visited configuration of definite operations, the sets of optional operations used to reach it.
    visited: HashMap<Box<[u64]>, Vec<Box<[u64]>>>,
    steps: u64,
    step_limit: u64,
    stuck_us: u64,
}

impl Search {
    fn new(ops: &[SearchOp], step_limit: u64) -> Self {
        let ids = value_ids(ops);
        let id = |value: Option<u64>| match value {
            None => ABSENT,
            Some(value) => ids.get(&value).copied().unwrap_or(UNOBSERVED),
        };
        let mut ordered: Vec<&SearchOp> = ops.iter().collect();
        ordered.sort_by_key(|op| op.invoked_us);
        let mut spans = Vec::new();
        let mut definite = Vec::new();
        let mut optional = Vec::new();
        for op in ordered {
            let step = op.step.map(id);
            match op.returned_us {
                Some(returned_us) => {
                    spans.push((op.invoked_us, returned_us));
                    definite.push(Definite { step, returned_us, call_entry: 0, return_entry: 0 });
                }
                None => optional.push(Optional { step, invoked_us: op.invoked_us, twin: None }),
            }
        }
        let entries = link(&spans, &mut definite);
        let mismatches_left = definite.iter().filter(|op| is_mismatch(op.step)).count();
        let mut value_counts = ValueCounts::new(FIRST_VALUE + ids.len());
        for op in &definite {
            value_counts.add(op.step, true);
        }
        if mismatches_left == 0 {
            let steps: Vec<Step<usize>> = optional.iter().map(|op| op.step).collect();
            let useful = value_counts.useful(&steps);
            optional.retain(|op| op.step.writes().is_some_and(|value| useful[value]));
        }
        let mut twins = HashMap::new();
        for (index, op) in optional.iter_mut().enumerate() {
            value_counts.add(op.step, false);
            op.twin = twins.insert(op.step, index);
        }
        Self {
            placed: Bits::new(definite.len()),
            placed_optional: Bits::new(optional.len()),
            definite,
            optional,
            entries,
            value_counts,
            mismatches_left,
            state: ABSENT,
            placed_count: 0,
            frames: Vec::new(),
            visited: HashMap::new(),
            steps: 0,
            step_limit,
            stuck_us: 0,
        }
    }

    fn run(&mut self) -> Feasibility {
        if let Some(returned_us) = self.first_orphaned() {
            self.stuck_us = returned_us;
            return Feasibility::Impossible;
        }
        self.settle();
        let mut cursor = self.start();
        while self.placed_count < self.definite.len() {
            if self.steps > self.step_limit {
                return Feasibility::GaveUp;
            }
            cursor = if self.advance(cursor) {
                self.start()
            } else if let Some(next) = self.backtrack() {
                next
            } else {
                return Feasibility::Impossible;
            };
        }
        Feasibility::Possible
    }

    /// Returns the completion time of the first operation that observed an orphan other than the register's value.
    fn first_orphaned(&self) -> Option<u64> {
        let observes_orphan = |op: &&Definite| {
            let expected = op.step.expects();
            expected.is_some_and(|value| value != self.state && self.value_counts.is_orphan(value))
        };
        self.definite.iter().find(observes_orphan).map(|op| op.returned_us)
    }

    fn start(&self) -> Cursor {
        Cursor::Entry(self.entries[HEAD].next)
    }

    /// Places the next possible operation at or after `cursor`. Returns `false` if there is none.
    fn advance(&mut self, mut cursor: Cursor) -> bool {
        loop {
            self.steps += 1;
            match cursor {
                Cursor::Entry(entry) => {
                    let Entry { definite, is_return, at_us, .. } = self.entries[entry];
                    if is_return {
                        self.stuck_us = self.stuck_us.max(at_us);
                        let is_blocked = self.is_blocked();
                        cursor = Cursor::Optional { index: 0, horizon_us: at_us, is_blocked };
                        continue;
                    }
                    let step = self.definite[definite].step;
                    if self.choose(cursor, Placed::Definite(definite), step) {
                        return true;
                    }
                }
                Cursor::Optional { index, horizon_us, is_blocked } => {
                    let Some(&Optional { step, invoked_us, .. }) = self.optional.get(index) else {
                        return false;
                    };
                    if invoked_us > horizon_us {
                        return false;
                    }
                    if self.is_worth_trying(index, is_blocked)
                        && self.choose(cursor, Placed::Optional(index), step)
                    {
                        return true;
                    }
                }
            }
            cursor = self.past(cursor);
        }
    }

    /// Returns the cursor after `cursor`, whose operation must be unplaced.
    fn past(&self, cursor: Cursor) -> Cursor {
        match cursor {
            Cursor::Entry(entry) => Cursor::Entry(self.entries[entry].next),
            Cursor::Optional { index, horizon_us, is_blocked } => {
                Cursor::Optional { index: index + 1, horizon_us, is_blocked }
            }
        }
    }

    /// Backtracks over the last choice and the placements that it forced. Returns the next candidate, or `None` if the
    /// search is exhausted.
    fn backtrack(&mut self) -> Option<Cursor> {
        loop {
            let frame = self.undo()?;
            if let Some(cursor) = frame.choice {
                return Some(self.past(cursor));
            }
        }
    }

    /// Places one operation and all placements that it forces. Returns `false` and changes nothing if the operation
    /// does not apply, or leads to a dead end or an already visited configuration.
    fn choose(&mut self, cursor: Cursor, candidate: Placed, step: Step<usize>) -> bool {
        let Some(after) = step.after(self.state) else { return false };
        let depth = self.frames.len();
        let mut choice = Some(cursor);
        if self.mismatches_left == 0 && matches!(step, Step::Set(_)) {
            let excluded = match candidate {
                Placed::Definite(index) => Some(self.definite[index].call_entry),
                Placed::Optional(_) => None,
            };
            choice = self.sweep(Sweep::IdleWrites, choice, excluded);
        }
        self.place(candidate, step, after, choice);
        if self.value_counts.allows(self.state) {
            self.settle();
            if self.placed_count == self.definite.len() || self.memoize() {
                return true;
            }
        }
        while self.frames.len() > depth {
            self.undo();
        }
        false
    }

    /// Places all operations that need no branching.
    fn settle(&mut self) {
        self.sweep(Sweep::Reads, None, None);
        if self.mismatches_left == 0 && !self.value_counts.is_needed(self.state) {
            self.state = UNOBSERVED;
            self.sweep(Sweep::IdleWrites, None, None);
        }
    }

    /// Places every enabled operation of the given kind, except the one at entry `excluded`. The first new frame
    /// records `choice`; if nothing is placed, `choice` is returned.
    fn sweep(
        &mut self,
        kind: Sweep,
        mut choice: Option<Cursor>,
        excluded: Option<usize>,
    ) -> Option<Cursor> {
        let mut entry = self.entries[HEAD].next;
        loop {
            let Entry { definite, is_return, next, previous, .. } = self.entries[entry];
            if is_return {
                return choice;
            }
            self.steps += 1;
            let step = self.definite[definite].step;
            let after = match (kind, step) {
                _ if excluded == Some(entry) => None,
                (Sweep::Reads, Step::Expect(_) | Step::Differ(_)) => step.after(self.state),
                (Sweep::IdleWrites, Step::Set(value)) if !self.value_counts.is_needed(value) => {
                    Some(UNOBSERVED)
                }
                _ => None,
            };
            entry = match after {
                Some(after) => {
                    self.place(Placed::Definite(definite), step, after, choice.take());
                    // `next` may have been this operation's return, now unlinked, so continue from `previous`.
                    self.entries[previous].next
                }
                None => next,
            };
        }
    }

    fn place(&mut self, placed: Placed, step: Step<usize>, after: usize, choice: Option<Cursor>) {
        self.frames.push(Frame { placed, state_before: self.state, choice });
        self.state = after;
        match placed {
            Placed::Definite(index) => {
                let Definite { call_entry, return_entry, .. } = self.definite[index];
                self.unlink(call_entry);
                self.unlink(return_entry);
                self.placed.flip(index);
                self.placed_count += 1;
                self.mismatches_left -= usize::from(is_mismatch(step));
                self.value_counts.remove(step, true);
            }
            Placed::Optional(index) => {
                self.placed_optional.flip(index);
                self.value_counts.remove(step, false);
            }
        }
    }

    /// Reverts the last [`Self::place`].
    fn undo(&mut self) -> Option<Frame> {
        let frame = self.frames.pop()?;
        self.state = frame.state_before;
        match frame.placed {
            Placed::Definite(index) => {
                let Definite { step, call_entry, return_entry, .. } = self.definite[index];
                self.value_counts.add(step, true);
                self.mismatches_left += usize::from(is_mismatch(step));
                self.placed_count -= 1;
                self.placed.flip(index);
                self.relink(return_entry);
                self.relink(call_entry);
            }
            Placed::Optional(index) => {
                self.value_counts.add(self.optional[index].step, false);
                self.placed_optional.flip(index);
            }
        }
        Some(frame)
    }

    fn unlink(&mut self, entry: usize) {
        let Entry { previous, next, .. } = self.entries[entry];
        self.entries[previous].next = next;
        self.entries[next].previous = previous;
    }

    /// Reverts [`Self::unlink`]. Entries must be relinked in reverse order, so that their neighbours are still valid.
    fn relink(&mut self, entry: usize) {
        let Entry { previous, next, .. } = self.entries[entry];
        self.entries[previous].next = entry;
        self.entries[next].previous = entry;
    }

    /// Returns whether an enabled compare-and-swap reported a mismatch although the register holds its expected value.
    /// After [`Self::settle`], that is true of every enabled mismatch that remains.
    fn is_blocked(&self) -> bool {
        let mut entry = self.entries[HEAD].next;
        while !self.entries[entry].is_return {
            if is_mismatch(self.definite[self.entries[entry].definite].step) {
                return true;
            }
            entry = self.entries[entry].next;
        }
        false
    }

    fn is_worth_trying(&self, index: usize, is_blocked: bool) -> bool {
        let Optional { step, twin, .. } = self.optional[index];
        let is_placed = |index: usize| self.placed_optional.get(index);
        !is_placed(index)
            && twin.is_none_or(is_placed)
            && (is_blocked || step.writes().is_some_and(|value| self.value_counts.is_needed(value)))
    }

    /// Memoizes the configuration. Returns `false` if a visited configuration dominates it.
    ///
    /// The key omits the bits before the first unplaced definite operation, because they are all set.
    fn memoize(&mut self) -> bool {
        let first_left = self.entries[self.entries[HEAD].next].definite;
        let mut key = vec![first_left as u64, self.state as u64];
        let mut ahead = self.placed_count - first_left;
        let mut word = first_left / 64;
        let mut mask = u64::MAX << (first_left % 64);
        while ahead > 0 {
            let bits = self.placed.0[word] & mask;
            key.push(bits);
            ahead -= bits.count_ones() as usize;
            word += 1;
            mask = u64::MAX;
        }
        let spent = &self.placed_optional.0;
        self.steps += key.len() as u64;
        let known = self.visited.entry(key.into_boxed_slice()).or_default();
        self.steps += (spent.len() * (known.len() + 1)) as u64;
        if known.iter().any(|op| is_subset(op, spent)) {
            return false;
        }
        known.retain(|op| !is_subset(spent, op));
        known.push(spent.clone().into_boxed_slice());
        true
    }
}

fn is_mismatch<V>(step: Step<V>) -> bool {
    matches!(step, Step::Differ(_))
}

/// Assigns an id to each value that some operation expects.
fn value_ids(ops: &[SearchOp]) -> HashMap<u64, usize> {
    let mut ids = HashMap::new();
    for op in ops {
        let expected = match op.step {
            Step::Differ(value) => value,
            step => step.expects().flatten(),
        };
        if let Some(value) = expected {
            let fresh = FIRST_VALUE + ids.len();
            ids.entry(value).or_insert(fresh);
        }
    }
    ids
}

/// Builds the list of calls and returns. Calls sort before returns with the same timestamp, because microsecond
/// resolution cannot prove that one operation completed before the other began.
fn link(spans: &[(u64, u64)], definite: &mut [Definite]) -> Vec<Entry> {
    let mut events = Vec::with_capacity(2 * spans.len());
    for (index, &(invoked_us, returned_us)) in spans.iter().enumerate() {
        events.push((invoked_us, false, index));
        events.push((returned_us, true, index));
    }
    events.sort_unstable();
    let count = events.len() + 1;
    let mut entries = Vec::with_capacity(count);
    entries.push(Entry {
        previous: count - 1,
        next: 1 % count,
        definite: 0,
        is_return: true,
        at_us: u64::MAX,
    });
    for (at_us, is_return, index) in events {
        let position = entries.len();
        let next = (position + 1) % count;
        entries.push(Entry { previous: position - 1, next, definite: index, is_return, at_us });
        if is_return {
            definite[index].return_entry = position;
        } else {
            definite[index].call_entry = position;
        }
    }
    entries
}
