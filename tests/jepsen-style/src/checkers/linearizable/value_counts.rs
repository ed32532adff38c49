//! Counts, for each register value, the operations that read or write it and are not linearized yet.
//!
//! The counts tell in constant time whether a remaining operation needs a value, and whether that value can still be
//! written. The search removes an operation when it linearizes it, and adds it back when it backtracks. Incorrect
//! counts would produce wrong verdicts in either direction.

use super::search::Step;

/// The vectors are indexed by value id.
pub(super) struct ValueCounts {
    /// Number of completed reads and successful compare-and-swaps that saw the value.
    observers: Vec<usize>,
    /// Number of operations, completed or indeterminate, that write the value.
    producers: Vec<usize>,
    /// Number of indeterminate compare-and-swaps that expect the value.
    optional_observers: Vec<usize>,
    /// Number of values that a remaining completed operation read but that no remaining operation writes.
    orphans: usize,
}

impl ValueCounts {
    pub(super) fn new(values: usize) -> Self {
        Self {
            observers: vec![0; values],
            producers: vec![0; values],
            optional_observers: vec![0; values],
            orphans: 0,
        }
    }

    pub(super) fn is_orphan(&self, value: usize) -> bool {
        self.observers[value] > 0 && self.producers[value] == 0
    }

    pub(super) fn is_needed(&self, value: usize) -> bool {
        self.observers[value] > 0 || self.optional_observers[value] > 0
    }

    /// Returns whether each value that must still be read is the current one, `state`, or can still be written.
    pub(super) fn allows(&self, state: usize) -> bool {
        self.orphans == usize::from(self.is_orphan(state))
    }

    /// Counts an operation that is not linearized yet.
    pub(super) fn add(&mut self, step: Step<usize>, is_definite: bool) {
        self.change(step, is_definite, |count| *count += 1);
    }

    /// Stops counting an operation, because it has been linearized.
    pub(super) fn remove(&mut self, step: Step<usize>, is_definite: bool) {
        self.change(step, is_definite, |count| *count -= 1);
    }

    fn change(&mut self, step: Step<usize>, is_definite: bool, by_one: fn(&mut usize)) {
        if let Some(value) = step.expects() {
            if is_definite {
                let was_orphan = self.is_orphan(value);
                by_one(&mut self.observers[value]);
                self.recount(value, was_orphan);
            } else {
                by_one(&mut self.optional_observers[value]);
            }
        }
        if let Some(value) = step.writes() {
            let was_orphan = self.is_orphan(value);
            by_one(&mut self.producers[value]);
            self.recount(value, was_orphan);
        }
    }

    fn recount(&mut self, value: usize, was_orphan: bool) {
        match (was_orphan, self.is_orphan(value)) {
            (false, true) => self.orphans += 1,
            (true, false) => self.orphans -= 1,
            (true, true) | (false, false) => {}
        }
    }

    /// Marks the values that a completed operation read, or that lead to one through indeterminate compare-and-swaps.
    pub(super) fn useful(&self, optional: &[Step<usize>]) -> Vec<bool> {
        let mut useful: Vec<bool> = self.observers.iter().map(|&count| count > 0).collect();
        loop {
            let mut grew = false;
            // A chain of compare-and-swaps runs forward in time, so one backward pass is usually enough.
            for &step in optional.iter().rev() {
                if let Step::Swap { from, to } = step
                    && useful[to]
                    && !useful[from]
                {
                    useful[from] = true;
                    grew = true;
                }
            }
            if !grew {
                return useful;
            }
        }
    }
}
