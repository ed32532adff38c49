//! The properties that hold in every reachable state, and the model as stateright sees it.

use stateright::{Model, Property};

use crate::scope::Scope;
use crate::state::{A, B, BASE, C, GROUPS, Log, Node, SOURCES, State};
use crate::steps::Step;

pub const ONE_OWNER: &str = "at most one group serves each shard";
pub const NEWEST: &str = "a strict read returns every acknowledged write";
pub const EQUAL_BASES: &str = "all base states of the child are equal";
pub const NO_SHARD_MISSING: &str = "no shard is missing";
pub const NO_DEAD_END: &str = "the nodes come to rest only with all shards served and no remains";
/// This and the next are reachability checks, which show that a scope is not vacuous.
pub const MERGED: &str = "a merge completes";
pub const ABORTED: &str = "an aborted merge completes";

impl Model for Scope {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::new()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.fault_steps(state, steps);
        self.optional_steps(state, steps);
        self.fair_steps(state, steps);
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        self.take(*state, step)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_OWNER, |_, state| has_one_owner(state)),
            Property::always(NEWEST, |_, state| reads_are_newest(state)),
            Property::always(EQUAL_BASES, |_, state| bases_are_equal(state)),
            Property::always(NO_SHARD_MISSING, |_, state| no_shard_is_missing(state)),
            Property::always(NO_DEAD_END, |scope, state| {
                is_done(state) || can_advance(scope, state)
            }),
            Property::sometimes(MERGED, |_, state: &State| {
                state.groups[B].is_sealed() && is_done(state)
            }),
            Property::sometimes(ABORTED, |_, state: &State| {
                state.groups[A].is_sealed() && !state.groups[B].is_sealed() && is_done(state)
            }),
        ]
    }
}

fn owners(state: &State, shard: usize) -> impl Iterator<Item = usize> {
    GROUPS.into_iter().filter(move |group| state.groups[*group].committed.heads[shard].is_some())
}

fn has_one_owner(state: &State) -> bool {
    SOURCES.into_iter().all(|shard| owners(state, shard).count() <= 1)
}

/// A strict read gets the commit index as its grant (R1, R2). Any replica that has applied it and has the shard's head
/// may answer, even if it looked the shard up long before.
fn reads_are_newest(state: &State) -> bool {
    GROUPS.into_iter().all(|group| {
        let last = state.groups[group].last();
        state.nodes.iter().filter(|node| node.has_applied(group, last)).all(|node| {
            let heads = node.engine[group].heads;
            SOURCES.into_iter().all(|s| heads[s].is_none_or(|head| head == state.acknowledged[s]))
        })
    })
}

fn bases_are_equal(state: &State) -> bool {
    let children = state.nodes.iter().map(|node| node.engine[C]);
    children.filter(|rows| rows.applied == BASE).all(|rows| Some(rows.heads) == state.base)
}

/// Each shard has an owner unless it is waiting for C, and a live node has a copy of it.
fn no_shard_is_missing(state: &State) -> bool {
    SOURCES.into_iter().all(|shard| {
        let has_copy = |node: &Node| {
            node.engine[shard].part.is_some()
                || node.engine.iter().any(|rows| rows.heads[shard].is_some())
        };
        let has_moved = owners(state, shard).any(|group| state.groups[group].committed.moved);
        (state.base.is_none() || owners(state, shard).next().is_some())
            && (has_moved || state.nodes.iter().any(has_copy))
    })
}

fn can_advance(scope: &Scope, state: &State) -> bool {
    let mut steps = Vec::new();
    scope.fair_steps(state, &mut steps);
    !steps.is_empty()
}

/// Whether every shard is served with all its writes, and no live node has remains or lacks its replica of C.
fn is_done(state: &State) -> bool {
    let is_served = |shard: usize| {
        owners(state, shard).any(|group| {
            let it = &state.groups[group];
            let is_current = |node: &Node| !node.runs(group) || node.has_applied(group, it.last());
            it.committed.heads[shard] == Some(state.acknowledged[shard])
                && state.has_majority(group)
                && state.nodes.iter().all(is_current)
        })
    };
    let is_tidy = |node: &Node| {
        let is_gone = |source: usize| node.logs[source] == Log::Destroyed;
        SOURCES.into_iter().all(|source| !state.groups[source].is_sealed() || is_gone(source))
            && (state.base.is_none() || node.logs[C] != Log::Absent)
    };
    state.nodes.iter().all(|node| node.dead || is_tidy(node)) && SOURCES.into_iter().all(is_served)
}
