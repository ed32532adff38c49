//! Per-value counts of the operations that the search has not placed yet.
//!
//! The counts tell in constant time whether a remaining operation needs a value, and whether that value can still be
//! written. The search removes an operation when it places it, and adds it back when it backtracks. Incorrect counts
//! would produce wrong verdicts in either direction.

use super::search::Step;

/// For each value, the number of unplaced operations that read or write it.
pub(super) struct ValueCounts {
    /// Definite operations that must observe the value.
    observers: Vec<usize>,
    /// Definite and optional operations that write the value.
    producers: Vec<usize>,
    /// Optional compare-and-swaps that expect the value.
    optional_observers: Vec<usize>,
    /// Number of values that have observers but no producers.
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

    /// Returns whether no value but the current one, `state`, is an orphan. Otherwise no linearization is possible.
    pub(super) fn allows(&self, state: usize) -> bool {
        self.orphans == usize::from(self.is_orphan(state))
    }

    /// Counts an operation as unplaced.
    pub(super) fn add(&mut self, step: Step<usize>, is_definite: bool) {
        self.change(step, is_definite, |count| *count += 1);
    }

    /// Counts an operation as placed.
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

    /// Marks the values that an observer needs, directly or through a chain of optional compare-and-swaps.
    pub(super) fn useful(&self, optional: &[Step<usize>]) -> Vec<bool> {
        let mut useful: Vec<bool> = self.observers.iter().map(|&count| count > 0).collect();
        loop {
            let mut grew = false;
            // Chains run forward in time, so one backward pass is usually enough.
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
