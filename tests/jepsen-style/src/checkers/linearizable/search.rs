//! Searches for a linearization of one register's history: an order that respects real time and every response.
//!
//! This is Wing and Gong's depth-first search with Lowe's memoization: a configuration (the set of linearized
//! operations plus the register value) that has failed is never explored again. Invocations and responses form a linked
//! list sorted by time, and linearizing an operation unlinks both of its events. Only an *enabled* operation, one
//! invoked before the first remaining response, can be linearized next.
//!
//! *Completed* operations ([`Definite`]) must be linearized. *Indeterminate* ones ([`Optional`]: mutations with an
//! unknown outcome) stay pending forever and are not in the list. They may be linearized at any point after their
//! invocation, or never. A plain search is infeasible with many of them or with many concurrent writes. The following
//! reductions are safe, because any linearization that breaks one can be transformed into one that does not:
//!
//! - *Eager reads.* An enabled read-only operation that matches the register is linearized immediately, since it does
//!   not affect other operations.
//! - *Orphan values.* An orphan is a value that a remaining completed operation read but no remaining operation writes.
//!   Only the register's current value may be an orphan, so overwriting it is an immediate dead end.
//! - *Idle writes.* A write whose value no remaining operation reads is linearized just before another write, or when
//!   the value that it overwrites is not read either. This applies only once all compare-and-swaps (CAS) that reported
//!   a mismatch are linearized, because such a write may be the cause of a mismatch.
//! - *Useful indeterminate operations.* An indeterminate operation is tried only if a remaining operation reads its
//!   value, or if it could explain the mismatch of an enabled CAS. Among identical ones only the earliest is tried:
//!   they are interchangeable, and an enabled operation stays enabled.
//! - *Dominated configurations.* A configuration is skipped if it has already failed with a subset of the same
//!   indeterminate operations linearized, because having more of them left can only help.
//! - *Unobserved values.* All values that no operation reads share the id [`UNOBSERVED`], so that more configurations
//!   coincide.
//!
//! At the step limit the search returns [`Feasibility::GaveUp`]. Steps count both visited events and memoized 64-bit
//! words, so the limit bounds time and memory.

use std::collections::HashMap;

use super::bits::{Bits, is_subset};
use super::value_counts::ValueCounts;

/// An operation's precondition and effect on the register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Step<V> {
    /// An unconditional write or delete.
    Set(V),
    /// A read that returned this value.
    Expect(V),
    /// A compare-and-swap that replaces `from` with `to`.
    Swap { from: V, to: V },
    /// A compare-and-swap that expected this value and reported a mismatch.
    Differ(V),
    /// An operation that cannot be linearized, because its response has the wrong type for its call.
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
    /// The completion time, or `None` if the operation is indeterminate.
    pub(super) returned_us: Option<u64>,
}

/// Whether a linearization exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Feasibility {
    Possible,
    Impossible,
    GaveUp,
}

/// `stuck_us` is the time of the latest response that blocked the search. A counterexample is likely to be near it.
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

/// The value id of a key that does not exist. The search maps all register values to small ids.
const ABSENT: usize = 0;
/// The id shared by all values that no read returned and no compare-and-swap expected.
const UNOBSERVED: usize = 1;
const FIRST_VALUE: usize = 2;

/// The sentinel node of the circular event list. It counts as a response, so every scan stops there.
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
    /// Index of the previous indeterminate operation with the same precondition and effect.
    twin: Option<usize>,
}

#[derive(Clone, Copy)]
struct Entry {
    previous: usize,
    next: usize,
    /// Index of the completed operation that this event belongs to.
    definite: usize,
    is_return: bool,
    at_us: u64,
}

/// The next candidate to linearize. Enabled completed operations are tried first, then indeterminate ones.
#[derive(Clone, Copy)]
enum Cursor {
    Entry(usize),
    Optional {
        index: usize,
        /// Time of the earliest remaining response. Operations invoked later cannot be linearized yet.
        horizon_us: u64,
        /// Whether a compare-and-swap that reported a mismatch cannot be linearized until the register changes.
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
    /// Where to resume after backtracking, or `None` if the operation was linearized without branching.
    choice: Option<Cursor>,
}

/// The kinds of operations that are linearized greedily, without branching.
#[derive(Clone, Copy)]
enum Sweep {
    Reads,
    IdleWrites,
}

struct Search {
    definite: Vec<Definite>,
    /// The indeterminate operations, sorted by invocation time.
    optional: Vec<Optional>,
    entries: Vec<Entry>,
    value_counts: ValueCounts,
    /// Number of compare-and-swaps that reported a mismatch and are not linearized yet.
    mismatches_left: usize,
    state: usize,
    placed: Bits,
    placed_count: usize,
    placed_optional: Bits,
    frames: Vec<Frame>,
    /// Maps (linearized completed operations, register value) to the sets of indeterminate operations tried with it.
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

    /// Returns the completion time of the first operation that read a value which is neither current nor ever written.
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

    /// Linearizes the first viable candidate at or after `cursor`. Returns `false` if there is none.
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

    /// Returns the candidate after `cursor`. The operation at `cursor` must not be linearized.
    fn past(&self, cursor: Cursor) -> Cursor {
        match cursor {
            Cursor::Entry(entry) => Cursor::Entry(self.entries[entry].next),
            Cursor::Optional { index, horizon_us, is_blocked } => {
                Cursor::Optional { index: index + 1, horizon_us, is_blocked }
            }
        }
    }

    /// Undoes the last branching choice and everything linearized since. Returns the next candidate, or `None` if the
    /// search is exhausted.
    fn backtrack(&mut self) -> Option<Cursor> {
        loop {
            let frame = self.undo()?;
            if let Some(cursor) = frame.choice {
                return Some(self.past(cursor));
            }
        }
    }

    /// Linearizes `candidate` and the operations that follow without branching. Returns `false` and changes nothing if
    /// its precondition fails, or if it leads to a dead end or an already visited configuration.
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

    /// Linearizes the operations that need no branching: matching reads, and writes whose value is never read.
    fn settle(&mut self) {
        self.sweep(Sweep::Reads, None, None);
        if self.mismatches_left == 0 && !self.value_counts.is_needed(self.state) {
            self.state = UNOBSERVED;
            self.sweep(Sweep::IdleWrites, None, None);
        }
    }

    /// Linearizes every enabled operation of the given kind, except the one whose invocation is `excluded`. The first
    /// new stack frame records the backtracking point `choice`, which is returned if nothing was linearized.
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
                    // `next` may have been this operation's response, now unlinked, so continue from `previous`.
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

    /// Undoes the linearization of the most recent operation ([`Self::place`]).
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

    /// Returns whether a compare-and-swap that reported a mismatch is next in line but needs the register to change
    /// first. Assumes that [`Self::settle`] has already linearized those that the current value explains.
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

    /// Memoizes the configuration. Returns `false` if it was already reached with a subset of its indeterminate writes.
    ///
    /// To stay short, the cache key omits the longest prefix of completed operations that are all linearized.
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

/// Assigns an id to each value that a read returned or a compare-and-swap expected.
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

/// Builds the linked list of invocations and responses. At equal timestamps invocations sort first, because microsecond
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
