//! Decides which listeners of a shard's feed to wake. Pure, apart from the wake-ups.
//!
//! Listeners are indexed by key or prefix, and those that have caught up share one revision. A commit therefore costs
//! nothing for the listeners that it does not concern.
//!
//! Invariant: the history has no matching event between a listener's cursor and its [`Listeners::quiet_until`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use annulus_types::Revision;
use bytes::Bytes;
use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::Notify;

use super::cursor::Filter;
use crate::history::{HistoryRead, HistorySummary};

/// Tells a part's task that it has work.
#[derive(Default)]
pub(super) struct Signal {
    pub(super) notify: Notify,
    /// The indexes of the part's listeners that were woken, each at most once.
    pub(super) woken: Mutex<VecDeque<usize>>,
}

/// A feed's record of one listener.
pub(super) struct Interest {
    filter: Filter,
    signal: Arc<Signal>,
    index: usize,
    quiet_until: Revision,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Woken,
    /// The next dispatch must check the listener.
    Unchecked,
    /// The listener is quiet at least until [`Listeners::through`].
    CaughtUp,
}

impl Interest {
    /// Creates the record of the listener that `signal` knows by `index`.
    pub(super) fn new(filter: &Filter, signal: &Arc<Signal>, index: usize) -> Self {
        let (filter, signal) = (filter.clone(), Arc::clone(signal));
        Self { filter, signal, index, quiet_until: Revision(0), state: State::Unchecked }
    }
}

/// The listeners of one feed, by slot.
#[derive(Default)]
pub(super) struct Listeners {
    /// The listeners were told about the commits up to this revision.
    through: Revision,
    all: Slab<Interest>,
    unchecked: BTreeSet<usize>,
    /// Each listener's `is_prefix`, key and slot, unless it is muted.
    by_filter: BTreeSet<(bool, Bytes, usize)>,
    /// The number of listeners with a prefix of each length.
    prefix_lengths: BTreeMap<usize, usize>,
}

impl Listeners {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn insert(&mut self, interest: Interest) -> usize {
        let Filter { key, is_prefix } = interest.filter.clone();
        let slot = self.all.insert(interest);
        if is_prefix {
            *self.prefix_lengths.entry(key.len()).or_default() += 1;
        }
        self.by_filter.insert((is_prefix, key, slot));
        self.unchecked.insert(slot);
        slot
    }

    pub(super) fn remove(&mut self, slot: usize) {
        let Filter { key, is_prefix } = self.all.remove(slot).filter;
        if is_prefix && let Some(count) = self.prefix_lengths.get_mut(&key.len()) {
            *count -= 1;
            if *count == 0 {
                self.prefix_lengths.remove(&key.len());
            }
        }
        self.by_filter.remove(&(is_prefix, key, slot));
        self.unchecked.remove(&slot);
    }

    /// The revision to which a listener's cursor may skip.
    pub(super) fn quiet_until(&self, slot: usize) -> Revision {
        let Interest { quiet_until, state, .. } = self.all[slot];
        if state == State::CaughtUp { quiet_until.max(self.through) } else { quiet_until }
    }

    /// The revision up to which no reader needs the history.
    pub(super) fn unneeded_through(&self, history: &HistorySummary, is_urgent: bool) -> Revision {
        // A reader of all keys may be a backup logger, which resumes from its last stored step and not from its cursor.
        // If space is urgent, the cursor of a connected one must do, because the alternative is to trim everything.
        let trusts_cursor = is_urgent && self.prefix_lengths.contains_key(&0);
        if history.records_all_keys && !trusts_cursor {
            return Revision(0);
        }
        // A broadcast reads for the muted listeners.
        let cursors = self.by_filter.iter().map(|(_, _, slot)| self.quiet_until(*slot));
        // A cursor below `trimmed` is lost already, but a listener is at 0 until its first read.
        let is_valid = |cursor: &Revision| cursor.0 == 0 || *cursor >= history.head.trimmed;
        cursors.filter(is_valid).min().unwrap_or(Revision(u64::MAX))
    }

    pub(super) fn wake(&mut self, slot: usize) {
        if self.set_state(slot, State::Woken) != State::Woken {
            let Interest { signal, index, .. } = &self.all[slot];
            signal.woken.lock().push_back(*index);
            signal.notify.notify_one();
        }
    }

    /// A muted listener stays woken, so it skips nothing and costs a commit nothing. Unmute it before rearming it.
    pub(super) fn set_muted(&mut self, slot: usize, is_muted: bool) {
        let Filter { key, is_prefix } = self.all[slot].filter.clone();
        if is_muted {
            self.wake(slot);
            self.by_filter.remove(&(is_prefix, key, slot));
        } else {
            self.by_filter.insert((is_prefix, key, slot));
        }
    }

    pub(super) fn wake_all(&mut self) {
        self.slots().into_iter().for_each(|slot| self.wake(slot));
    }

    /// Lets a listener be woken again. Call it after taking the listener from [`Signal::woken`].
    pub(super) fn rearm(&mut self, slot: usize) {
        self.set_state(slot, State::Unchecked);
    }

    /// Records a listener's cursor after a read, and wakes the listener if it has more to read.
    pub(super) fn reached(&mut self, slot: usize, revision: Revision) {
        self.all[slot].quiet_until = self.quiet_until(slot).max(revision);
        if self.all[slot].quiet_until < self.through {
            self.wake(slot);
        }
    }

    /// Tells the listeners about `read`, which continues from `after`. `is_covered` is true if the history certainly
    /// still covers every listener that it covered before.
    pub(super) fn dispatch(&mut self, after: Revision, read: &HistoryRead, is_covered: bool) {
        if is_covered && read.through == after {
            return;
        }
        for slot in if is_covered { self.candidates(read) } else { self.slots() } {
            let (Interest { filter, state, .. }, at) = (&self.all[slot], self.quiet_until(slot));
            let new = read.commits.iter().filter(|commit| commit.revision > at);
            // A new listener starts at revision 0, and has not been covered before.
            let is_quiet = *state != State::Woken
                && at >= after
                && (is_covered && at.0 > 0 || read.covers(&filter.key, at))
                && !new.flat_map(|commit| &commit.events).any(|event| filter.matches(&event.key));
            if is_quiet {
                self.set_state(slot, State::CaughtUp);
            } else {
                self.wake(slot);
            }
        }
        self.through = read.through;
    }

    /// The unchecked listeners, and those that match an event of `read`.
    pub(super) fn candidates(&self, read: &HistoryRead) -> Vec<usize> {
        let mut filters = BTreeSet::new();
        for key in read.commits.iter().flat_map(|commit| &commit.events).map(|event| &event.key) {
            let lengths = self.prefix_lengths.range(..=key.len());
            filters.extend(lengths.map(|(length, _)| (true, key.slice(..*length))));
            filters.insert((false, key.clone()));
        }
        let matching = filters.into_iter().flat_map(|(is_prefix, key)| {
            self.by_filter.range((is_prefix, key.clone(), 0)..=(is_prefix, key, usize::MAX))
        });
        let caught_up = matching.map(|it| it.2).filter(|it| self.all[*it].state == State::CaughtUp);
        self.unchecked.iter().copied().chain(caught_up).collect()
    }

    fn slots(&self) -> Vec<usize> {
        self.all.iter().map(|(slot, _)| slot).collect()
    }

    /// Returns the previous state.
    fn set_state(&mut self, slot: usize, state: State) -> State {
        self.all[slot].quiet_until = self.quiet_until(slot);
        if state == State::Unchecked {
            self.unchecked.insert(slot);
        } else {
            self.unchecked.remove(&slot);
        }
        std::mem::replace(&mut self.all[slot].state, state)
    }
}
