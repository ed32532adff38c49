//! The decisions of the merge protocol. Each reads only one node and the answers that other nodes would give it.

use crate::scope::{Scope, Weaken};
use crate::state::{A, B, BASE, C, Entry, Heads, Log, Node, SOURCES, Seal, State};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Joined,
    Aborted,
}

impl Scope {
    /// M1: whether the node, as the idle leader of both sources, may propose A's seal.
    pub fn may_start(&self, state: &State, node: &Node) -> bool {
        node.attempt.is_none()
            && SOURCES.into_iter().all(|source| {
                let rows = node.engine[source];
                let voters = state.count_nodes(|voter| state.has_whole_log(voter, source));
                node.has_applied(source, state.groups[source].last())
                    && rows.seal.is_none()
                    && !rows.moved
                    && (voters == 3 || self.without(Weaken::NoWaitForVoters))
            })
    }

    /// M4: the seal that the node may propose in B.
    pub fn second_seal(&self, node: &Node) -> Option<Seal> {
        let own = node.attempt?.b_after;
        let after = match node.engine[A].seal {
            Some(_) if self.without(Weaken::OwnIndex) => own,
            Some(first) => first.b_after,
            None if self.without(Weaken::SealBothAtOnce) => own,
            None => return None,
        };
        Some(Seal { after, b_after: after })
    }

    /// M5: the outcome, if the node knows it.
    fn outcome(&self, state: &State, node: &Node) -> Option<Outcome> {
        let first = node.engine[A].seal?;
        if node.engine[B].seal.is_some() {
            return Some(Outcome::Joined);
        }
        let is_aborted = match node.logs[B] {
            Log::Stored(_) => {
                node.engine[B].applied > first.b_after
                    || (state.groups[B].blank && self.without(Weaken::UncommittedDecides))
            }
            Log::Destroyed => !self.without(Weaken::RemovalDecidesNothing),
            Log::Lost | Log::Absent => self.without(Weaken::LossDecides),
        };
        is_aborted.then_some(Outcome::Aborted)
    }

    /// M6: the highest index that a group may purge. A majority has a checkpoint there (E1).
    pub fn purge_limit(&self, state: &State, group: usize) -> u8 {
        let mut durable =
            state.nodes.map(|node| node.checkpoint.unwrap_or(node.engine)[group].applied);
        durable.sort_unstable();
        let seal = state.groups[group].committed.seal.filter(|_| !self.without(Weaken::PurgeSeal));
        let before_seal = seal.and_then(|seal| {
            let mut entries = state.groups[group].entries.iter().zip(0..);
            entries.find(|(entry, _)| **entry == Some(Entry::Seal(seal)))
        });
        before_seal.map_or(durable[1], |(_, limit)| durable[1].min(limit))
    }

    /// M6: whether the node's replica of the group sends snapshots.
    pub fn sends_snapshots(&self, node: &Node, group: usize) -> bool {
        node.engine[group].seal.is_none() || self.without(Weaken::PurgeSeal)
    }

    /// M7: the base state of C, if the node may write it now.
    pub fn base_state(&self, state: &State, node: &Node) -> Option<Heads> {
        let may_overwrite = node.runs(C) && self.without(Weaken::BuildOverChild);
        if has_trace_of_child(node) && !may_overwrite {
            return None;
        }
        let parts = SOURCES.map(|source| node.engine[source].part);
        match self.outcome(state, node)? {
            Outcome::Joined if self.without(Weaken::BuildWithoutPart) => Some(parts),
            Outcome::Joined => Some([Some(parts[A]?), Some(parts[B]?)]),
            Outcome::Aborted if self.without(Weaken::Resume) => None,
            Outcome::Aborted if self.without(Weaken::NoChildAfterAbort) => None,
            Outcome::Aborted => Some([Some(parts[A]?), None]),
        }
    }

    /// M8: whether the node may open an empty replica of C.
    pub fn may_open_empty(&self, state: &State, node: &Node) -> bool {
        if node.dead || has_trace_of_child(node) {
            return false;
        }
        let exists = state.nodes.iter().any(|other| other.has_applied(C, BASE));
        (is_settled_anywhere(state) && !self.without(Weaken::NoEmptyWhenSettled))
            || (exists && self.can_never_build(node) && !self.without(Weaken::NoEmptyAfterLoss))
            || (exists && self.without(Weaken::EmptyBeforeSettled))
    }

    /// With all rules in force, only a lost source has this effect. The other causes get the same remedy, so that
    /// their counterexamples do not depend on its absence.
    fn can_never_build(&self, node: &Node) -> bool {
        let skipped_seal =
            node.engine.iter().any(|rows| rows.seal.is_some() && rows.part.is_none());
        node.has_lost_a_source()
            || skipped_seal
            || (node.logs[B] == Log::Destroyed && self.without(Weaken::RemovalDecidesNothing))
    }

    /// M9: whether the node may sync its engine and then destroy its replica of `source`.
    pub fn may_retire(&self, state: &State, node: &Node, source: usize) -> bool {
        let is_due = node.has_applied(C, BASE + 1)
            || node.logs[C] == Log::Destroyed
            || (node.runs(C) && self.without(Weaken::RetireBeforeSettled))
            || (node.runs(C)
                && is_settled_anywhere(state)
                && self.without(Weaken::RetireOnHearsay));
        // C's origin names its sources. It is part of C's state, and of the proof of a removal.
        let has_ended = state.groups[C].committed.heads[source].is_some();
        is_due
            && (has_ended || self.without(Weaken::RetireBoth))
            && node.logs[source] != Log::Destroyed
    }
}

fn has_trace_of_child(node: &Node) -> bool {
    node.logs[C] != Log::Absent || node.engine[C].applied > 0
}

/// Whether a live replica of C has applied an entry after the base state.
fn is_settled_anywhere(state: &State) -> bool {
    state.groups[C].committed.moved || state.nodes.iter().any(|node| node.has_applied(C, BASE + 1))
}
