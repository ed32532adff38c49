//! The steps of the model: when each is possible, and what it changes.
//!
//! A *fair* step is one that the nodes eventually take by themselves. It advances a log, an applied index, an attempt
//! or a replica's life. No fair step undoes another, so every sequence of them ends. All other steps may never happen.

use crate::scope::{Scope, Weaken};
use crate::state::{
    A, Attempt, B, BASE, C, Entry, GROUPS, Log, NODES, Node, Rows, SOURCES, Seal, State,
};

/// The fields name nodes and groups by their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The node gets the manager's command and proposes A's seal.
    Command {
        node: usize,
    },
    ProposeSecondSeal {
        node: usize,
    },
    GiveUp {
        node: usize,
    },
    /// The two voters other than `absent` store an entry. It is an attempt's proposal, or else a new entry.
    Commit {
        group: usize,
        entry: Entry,
        attempt: Option<usize>,
        absent: usize,
    },
    /// A new leader of B appends a blank entry, which competes with the seal of an earlier leader.
    Elect,
    /// An attempt's proposal is overwritten on every voter.
    Overwrite {
        group: usize,
        attempt: usize,
    },
    Replicate {
        node: usize,
        group: usize,
    },
    Apply {
        node: usize,
        group: usize,
    },
    Purge {
        group: usize,
    },
    /// The sender is `None` if it is outside the model.
    Snapshot {
        node: usize,
        group: usize,
        from: Option<usize>,
    },
    Build {
        node: usize,
    },
    /// Creates C's log, on a base state or empty.
    Open {
        node: usize,
    },
    Retire {
        node: usize,
        source: usize,
    },
    /// A group that has moved proves that the node's replica is no member (H4).
    Remove {
        node: usize,
        group: usize,
    },
    /// Marks the last engine batch that will survive the node's next power cut.
    Checkpoint {
        node: usize,
    },
    PowerCut {
        node: usize,
    },
    Lose {
        node: usize,
        source: usize,
    },
    Die {
        node: usize,
    },
}

impl Scope {
    pub fn fair_steps(&self, state: &State, steps: &mut Vec<Step>) {
        for (node, it) in state.nodes.iter().enumerate() {
            let mut offer = |is_possible: bool, step| steps.extend(is_possible.then_some(step));
            offer(it.attempt.is_some(), Step::GiveUp { node });
            offer(self.base_state(state, it).is_some(), Step::Build { node });
            let has_base = it.logs[C] == Log::Absent && it.engine[C].applied == BASE;
            offer(has_base || self.may_open_empty(state, it), Step::Open { node });
            for source in SOURCES {
                offer(self.may_retire(state, it, source), Step::Retire { node, source });
            }
            for group in GROUPS {
                self.catch_up_steps(state, node, group, steps);
            }
        }
        for (group, it) in state.groups.iter().enumerate() {
            if it.blank {
                commit_steps(state, group, Entry::Blank, None, steps);
            }
            for (attempt, entry) in it.proposed.into_iter().enumerate() {
                if let Some(entry) = entry {
                    commit_steps(state, group, entry, Some(attempt), steps);
                }
            }
        }
    }

    fn catch_up_steps(&self, state: &State, node: usize, group: usize, steps: &mut Vec<Step>) {
        let Log::Stored(stored) = state.nodes[node].logs[group] else { return };
        let it = &state.groups[group];
        if state.nodes[node].engine[group].applied < stored && state.has_majority(group) {
            steps.push(Step::Apply { node, group });
        }
        if stored == it.last() {
            return;
        }
        // A voter with the whole log wins an election with this node's vote.
        let mut leaders =
            NODES.into_iter().filter(|n| state.has_whole_log(&state.nodes[*n], group));
        if stored >= it.purged {
            if it.committed.moved || leaders.next().is_some() {
                steps.push(Step::Replicate { node, group });
            }
            return;
        }
        let senders = leaders.filter(|leader| {
            let leader = &state.nodes[*leader];
            leader.has_applied(group, it.purged) && self.sends_snapshots(leader, group)
        });
        let senders = senders.map(Some).chain(it.committed.moved.then_some(None));
        steps.extend(senders.map(|from| Step::Snapshot { node, group, from }));
    }

    /// The steps of clients, the manager and log purging, and those that depend on luck.
    pub fn optional_steps(&self, state: &State, steps: &mut Vec<Step>) {
        for (group, it) in state.groups.iter().enumerate() {
            let has_leader = group != C || it.last() > BASE;
            let may_move = !it.is_sealed() || self.without(Weaken::SealedMoves);
            for (entry, is_possible) in [
                (Entry::Write, it.count(Entry::Write) < self.writes[group]),
                (Entry::Move, self.moves.contains(&group) && !it.committed.moved && may_move),
                (
                    Entry::CreateShard,
                    self.creates && group == A && it.count(Entry::CreateShard) == 0,
                ),
            ] {
                if has_leader && is_possible {
                    commit_steps(state, group, entry, None, steps);
                }
            }
            let mut offer = |is_possible: bool, step| steps.extend(is_possible.then_some(step));
            for (attempt, entry) in it.proposed.iter().enumerate() {
                offer(entry.is_some(), Step::Overwrite { group, attempt });
            }
            if self.purges {
                // A purge matters only if a voter lacks one of the entries.
                let purged = it.purged..self.purge_limit(state, group);
                let lags =
                    |node: &Node| matches!(node.logs[group], Log::Stored(n) if purged.contains(&n));
                offer(state.nodes.iter().any(lags), Step::Purge { group });
            }
            for (node, voter) in state.nodes.iter().enumerate() {
                let log = voter.logs[group];
                // A voter may have learned the commit index before the majority was lost.
                let has_next = matches!(log, Log::Stored(n) if voter.engine[group].applied < n);
                offer(has_next && !state.has_majority(group), Step::Apply { node, group });
                let is_left = it.committed.moved && !voter.dead && log != Log::Destroyed;
                offer(is_left, Step::Remove { node, group });
            }
        }
        for (node, it) in state.nodes.iter().enumerate() {
            if state.commands < self.commands && self.may_start(state, it) {
                steps.push(Step::Command { node });
            }
            if self.second_seal(it).is_some() {
                steps.push(Step::ProposeSecondSeal { node });
            }
        }
        let b = &state.groups[B];
        let is_next = |entry| matches!(entry, Some(Entry::Seal(seal)) if seal.after == b.last());
        if !b.blank && b.proposed.into_iter().any(is_next) {
            steps.push(Step::Elect);
        }
    }

    pub fn fault_steps(&self, state: &State, steps: &mut Vec<Step>) {
        let mut offer = |is_possible: bool, step| steps.extend(is_possible.then_some(step));
        let unsynced = state.count_nodes(|node| node.checkpoint.is_some());
        let may_die = self.death && state.count_nodes(|node| node.dead) == 0;
        for (node, it) in state.nodes.iter().enumerate().filter(|(_, it)| !it.dead) {
            offer(it.checkpoint.is_none() && unsynced < self.unsynced, Step::Checkpoint { node });
            offer(it.checkpoint.is_some(), Step::PowerCut { node });
            offer(may_die, Step::Die { node });
            for source in SOURCES {
                offer(state.losses < self.losses && it.runs(source), Step::Lose { node, source });
            }
        }
    }

    /// Takes a step that is possible. Returns `None` for a fault that would need a recovery (H8).
    pub fn take(&self, mut state: State, step: Step) -> Option<State> {
        match step {
            Step::Command { node } => start_attempt(&mut state, node),
            Step::ProposeSecondSeal { node } => {
                let seal = self.second_seal(&state.nodes[node])?;
                let attempt = state.nodes[node].attempt.take()?;
                state.groups[B].proposed[usize::from(attempt.number)] = Some(Entry::Seal(seal));
            }
            Step::GiveUp { node } => self.give_up(&mut state, node)?,
            Step::Commit { group, entry, attempt, absent } => {
                if let Some(attempt) = attempt {
                    state.groups[group].proposed[attempt] = None;
                }
                self.commit(&mut state, group, entry, absent);
            }
            Step::Elect => state.groups[B].blank = true,
            Step::Overwrite { group, attempt } => {
                let entry = state.groups[group].proposed[attempt].take();
                if let (B, Some(Entry::Seal(seal))) = (group, entry) {
                    append_blank(&mut state, seal.after);
                }
            }
            Step::Replicate { node, group } => {
                state.nodes[node].logs[group] = Log::Stored(state.groups[group].last());
            }
            Step::Apply { node, group } => {
                let rows = &mut state.nodes[node].engine[group];
                let entry = state.groups[group].entries[usize::from(rows.applied)];
                rows.apply(group, entry.expect("only committed entries are stored"), self);
            }
            Step::Purge { group } => state.groups[group].purged = self.purge_limit(&state, group),
            Step::Snapshot { node, group, from } => {
                let committed = state.groups[group].committed;
                let rows = from.map_or(committed, |from| state.nodes[from].engine[group]);
                // A part belongs to no group, so no snapshot has it. The files are synced before they are installed.
                let rows = Rows { part: None, ..rows };
                state.nodes[node].replace(group, Log::Stored(rows.applied), rows);
            }
            Step::Build { node } => self.build(&mut state, node)?,
            Step::Open { node } => {
                let node = &mut state.nodes[node];
                if node.engine[C].applied == BASE && !self.without(Weaken::OpenBeforeSync) {
                    node.checkpoint = None;
                }
                node.logs[C] = Log::Stored(node.engine[C].applied);
            }
            Step::Retire { node, source } => {
                if !self.without(Weaken::RetireBeforeSync) {
                    state.nodes[node].checkpoint = None;
                }
                state.nodes[node].replace(source, Log::Destroyed, Rows::default());
            }
            Step::Remove { node, group } => {
                state.nodes[node].replace(group, Log::Destroyed, Rows::default());
            }
            Step::Checkpoint { node } => {
                state.nodes[node].checkpoint = Some(state.nodes[node].engine)
            }
            Step::PowerCut { node } => cut_power(&mut state, node)?,
            Step::Lose { node, source } => {
                state.losses += 1;
                state.nodes[node].replace(source, Log::Lost, Rows::default());
                return is_survivable(&state).then_some(state);
            }
            Step::Die { node } => {
                end_attempt(&mut state, node);
                state.nodes[node] = Node { dead: true, ..Node::default() };
                return is_survivable(&state).then_some(state);
            }
        }
        Some(state)
    }

    fn give_up(&self, state: &mut State, node: usize) -> Option<()> {
        let attempt = state.nodes[node].attempt.take()?;
        if !self.without(Weaken::NoBlank) {
            append_blank(state, attempt.b_after);
        }
        if self.without(Weaken::Resume) {
            state.groups[A].proposed[usize::from(attempt.number)].get_or_insert(Entry::Resume);
        }
        Some(())
    }

    fn commit(&self, state: &mut State, group: usize, entry: Entry, absent: usize) {
        let it = &mut state.groups[group];
        if entry == Entry::Write && !it.is_sealed() {
            for shard in SOURCES {
                state.acknowledged[shard] += u8::from(it.committed.heads[shard].is_some());
            }
        }
        it.entries[usize::from(it.last())] = Some(entry);
        it.committed.apply(group, entry, self);
        it.blank = false;
        if !self.late_seals {
            it.proposed = [None; 2];
        }
        for node in NODES.into_iter().filter(|node| *node != absent) {
            state.nodes[node].logs[group] = Log::Stored(it.last());
        }
    }

    fn build(&self, state: &mut State, node: usize) -> Option<()> {
        let heads = self.base_state(state, &state.nodes[node])?;
        let engine = &mut state.nodes[node].engine;
        for source in SOURCES {
            engine[source].part = None;
        }
        // A running replica keeps its applied index in memory, even if its rows are overwritten.
        engine[C] = Rows { applied: engine[C].applied.max(BASE), heads, ..engine[C] };
        if state.base.is_none() {
            state.base = Some(heads);
            let child = &mut state.groups[C];
            (child.committed, child.purged, child.blank) = (engine[C], BASE, true);
        }
        Some(())
    }
}

fn commit_steps(
    state: &State,
    group: usize,
    entry: Entry,
    attempt: Option<usize>,
    steps: &mut Vec<Step>,
) {
    let is_ready = state.nodes.each_ref().map(|node| state.has_whole_log(node, group));
    for absent in NODES {
        if NODES.into_iter().all(|node| node == absent || is_ready[node]) {
            steps.push(Step::Commit { group, entry, attempt, absent });
        }
    }
}

fn start_attempt(state: &mut State, node: usize) {
    let (number, node) = (state.commands, &mut state.nodes[node]);
    let seal = Seal { after: node.engine[A].applied, b_after: node.engine[B].applied };
    node.attempt = Some(Attempt { number, b_after: seal.b_after });
    state.groups[A].proposed[usize::from(number)] = Some(Entry::Seal(seal));
    state.commands += 1;
}

/// Ends the attempt of a node that has crashed. B's next leader begins its term with a blank entry.
fn end_attempt(state: &mut State, node: usize) {
    if let Some(attempt) = state.nodes[node].attempt.take() {
        append_blank(state, attempt.b_after);
    }
}

/// Appends a blank entry to B. It is left out unless it would directly follow `after`, because it then decides nothing.
fn append_blank(state: &mut State, after: u8) {
    let group = &mut state.groups[B];
    group.blank |= group.last() == after;
}

fn cut_power(state: &mut State, node: usize) -> Option<()> {
    end_attempt(state, node);
    let node = &mut state.nodes[node];
    node.engine = node.checkpoint.take()?;
    if node.runs(C) && node.engine[C].applied < BASE {
        // A log is useless without the base state. At best, the replica counts as empty.
        node.logs[C] = Log::Stored(0);
    }
    Some(())
}

/// Whether each source still has a majority. A sealed source may also lose it, if one node has opened C with its shards
/// and a second has opened C or lost a source.
fn is_survivable(state: &State) -> bool {
    let child_survives = state.nodes.iter().any(|node| node.has_applied(C, BASE))
        && state.count_nodes(|node| node.runs(C) || node.has_lost_a_source()) >= 2;
    SOURCES.into_iter().all(|source| {
        state.count_nodes(|node| !node.dead && node.logs[source] != Log::Lost) >= 2
            || (state.groups[source].is_sealed() && child_survives)
    })
}
