//! The manager's state transitions: one function from a state and a command to the next state.
//!
//! Every replica of group 0 applies the same commands in the same order, so [`apply`] is pure, total and deterministic
//! (W8). It uses only the replicated clock, no randomness and no hash ordering. A command is validated at apply
//! time. A rejected command changes nothing and returns the reason.
//!
//! # Invariants
//!
//! - Ids of replicas, plans and moves are assigned only here (H5).
//! - The table version increases exactly when the table or an admitted incarnation changes.
//! - Every change is recorded as a [`v1::Decision`] with its reason. Progress updates (bytes, what a move waits for)
//!   are not decisions.
//! - Each command carries a precondition: the move's state, the table version or the node's incarnation. Duplicates and
//!   commands from a deposed leader fail that check.
//! - The history is bounded to [`MAX_HISTORY`] decisions and [`MAX_ENDED_MOVES`] finished moves.
//!
//! `nodes` handles admission and operators' node changes, `moves` the states of a move, `groups` leaders' reports and
//! leadership transfers, and `splits` the growth of the cluster.

pub mod groups;
pub mod moves;
pub mod nodes;
mod recovery;
pub mod splits;

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command;
use annulus_types::Error;

use crate::state::{StateExt, check, is_ended};

pub const MAX_HISTORY: usize = 1_000;
pub const MAX_ENDED_MOVES: usize = 200;
const MIN_DOWN_AFTER_MS: u64 = 1_000;
/// The first state machine version that records which drains a scale-down started.
pub(crate) const SURPLUS_VERSION: u16 = 4;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outcome {
    /// The id of the plan or move that the command created, or 0.
    pub id: u64,
    /// The entries that the command added to the decision history.
    pub decisions: Vec<v1::Decision>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("the cluster already exists")]
    Exists,
    #[error("there is no cluster yet")]
    NotBootstrapped,
    /// The command is invalid in any state.
    #[error("malformed command: {0}")]
    Malformed(String),
    /// The command was based on an outdated state. Read the state again and retry.
    #[error("{0}")]
    Stale(String),
    /// An operator's request is invalid.
    #[error("{field}: {message}")]
    Invalid {
        /// The name of the invalid protobuf field.
        field: &'static str,
        message: String,
    },
    /// A change of the access policy is invalid.
    #[error(transparent)]
    Auth(Error),
}

impl Rejection {
    pub(crate) fn invalid(field: &'static str, message: impl Into<String>) -> Self {
        Self::Invalid { field, message: message.into() }
    }
}

impl From<&Rejection> for Error {
    fn from(rejection: &Rejection) -> Self {
        match rejection {
            Rejection::Invalid { field, message } => Self::bad_request(field, message.clone()),
            Rejection::Auth(error) => error.clone(),
            Rejection::Exists
            | Rejection::NotBootstrapped
            | Rejection::Malformed(_)
            | Rejection::Stale(_) => Self::not_ready(rejection.to_string()),
        }
    }
}

/// Applies `command` at `now_ms` on the group's replicated clock, and returns the next state.
pub fn apply(
    state: Option<&v1::ManagerState>,
    command: &v1::ManagerCommand,
    now_ms: u64,
) -> Result<(v1::ManagerState, Outcome), Rejection> {
    let Some(command) = &command.command else {
        return Err(Rejection::Malformed("the `command` field is not set".to_owned()));
    };
    let Some(before) = state else {
        return match command {
            Command::Bootstrap(first) => bootstrap(first, now_ms),
            _ => Err(Rejection::NotBootstrapped),
        };
    };
    let mut change = Change::new(before.clone(), now_ms);
    match command {
        Command::Bootstrap(_) => return Err(Rejection::Exists),
        Command::Admit(admit) => nodes::admit(&mut change, admit)?,
        Command::Silent(silent) => nodes::silent(&mut change, *silent)?,
        Command::ChangeNode(wanted) => nodes::change_node(&mut change, wanted)?,
        Command::Surplus(wanted) => nodes::set_surplus(&mut change, *wanted)?,
        Command::Settings(wanted) => settings(&mut change, *wanted)?,
        Command::AddMoves(plan) => moves::add(&mut change, plan)?,
        Command::Advance(advance) => moves::advance(&mut change, advance)?,
        Command::Cancel(cancel) => moves::cancel(&mut change, cancel.id)?,
        Command::Observe(observed) => groups::observe(&mut change, observed),
        Command::Transfer(transfer) => groups::transfer(&mut change, *transfer)?,
        Command::BalanceLeaders(_) => groups::balance_leaders(&mut change),
        Command::Recovery(wanted) => recovery::apply(&mut change, wanted)?,
        Command::Growth(growth) => splits::apply(&mut change, growth)?,
        Command::Auth(wanted) => auth(&mut change, wanted)?,
        Command::Note(note) => {
            let about = Subject { node: note.node, group: note.group, move_id: note.move_id };
            change.decide(about, note.what.clone(), note.why.clone());
        }
    }
    Ok(change.finish(before))
}

fn bootstrap(
    first: &v1::ManagerState,
    now_ms: u64,
) -> Result<(v1::ManagerState, Outcome), Rejection> {
    check(first).map_err(|error| Rejection::Malformed(error.to_string()))?;
    let mut change = Change::new(first.clone(), now_ms);
    let (groups, shards) = (first.groups.len(), first.shards.len());
    // Replicated text: never change it (see `Change::decide`).
    let what = format!("the cluster begins with {shards} shards in {groups} groups");
    let why = if first.era <= 1 { "it is born" } else { "it has a new manager" };
    change.decide(Subject::default(), what, why);
    Ok(change.finish(first))
}

fn settings(change: &mut Change, wanted: v1::SettingsChange) -> Result<(), Rejection> {
    let mut settings = change.state.settings();
    // Replicated text: never change these descriptions or their reason (see `Change::decide`).
    let mut changed = Vec::new();
    if let Some(down_after_ms) = wanted.down_after_ms {
        if down_after_ms < MIN_DOWN_AFTER_MS {
            let message = format!("must be at least {MIN_DOWN_AFTER_MS}, got {down_after_ms}");
            return Err(Rejection::invalid("down_after_ms", message));
        }
        if down_after_ms != settings.down_after_ms {
            changed.push(format!("a node is replaced when it is down for {down_after_ms} ms"));
        }
        settings.down_after_ms = down_after_ms;
    }
    if let Some(manual) = wanted.rebalance_manual {
        if manual != settings.rebalance_manual {
            let how = if manual { "waits for an operator" } else { "starts by itself" };
            changed.push(format!("a rebalance {how}"));
        }
        settings.rebalance_manual = manual;
    }
    if let Some(paused) = wanted.paused {
        if paused != settings.paused {
            let how = if paused { "are paused" } else { "go on" };
            changed.push(format!("moves {how}"));
        }
        settings.paused = paused;
    }
    change.state.settings = Some(settings);
    for what in changed {
        change.decide(Subject::default(), what, "an operator said so");
    }
    Ok(())
}

fn auth(change: &mut Change, wanted: &v1::AuthChange) -> Result<(), Rejection> {
    let Some(wanted) = &wanted.change else {
        return Err(Rejection::invalid("change", "is missing"));
    };
    let mut policy = change.state.auth.clone().unwrap_or_default();
    if annulus_auth::apply(&mut policy, wanted).map_err(Rejection::Auth)? {
        // Replicated text: never change it. It has no details, because monitors may read the history.
        let what = format!("the access policy has version {}", policy.version);
        change.decide(Subject::default(), what, "an administrator changed it");
        change.state.auth = Some(v1::AuthPolicy { era: change.state.era, ..policy });
    }
    Ok(())
}

/// The node, group or move that a decision concerns.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Subject {
    pub node: u32,
    pub group: Option<u64>,
    pub move_id: u64,
}

impl Subject {
    pub(crate) fn node(node: u32) -> Self {
        Self { node, ..Self::default() }
    }

    pub(crate) fn group(group: u64) -> Self {
        Self { group: Some(group), ..Self::default() }
    }
}

/// A working copy of the state while a command is applied.
pub(crate) struct Change {
    pub state: v1::ManagerState,
    pub now_ms: u64,
    pub outcome: Outcome,
}

impl Change {
    fn new(state: v1::ManagerState, now_ms: u64) -> Self {
        Self { state, now_ms, outcome: Outcome::default() }
    }

    /// Records a decision in the history.
    ///
    /// The history is replicated state. Replicas of different releases must produce identical state, because their
    /// digests are compared (W8). Text that is generated while a command is applied must therefore never change, not
    /// even by one byte. Text that arrives inside a command, and the text of an error reply, may be reworded.
    pub(crate) fn decide(&mut self, about: Subject, what: String, why: impl Into<String>) {
        self.outcome.decisions.push(v1::Decision {
            at_ms: self.now_ms,
            what,
            why: why.into(),
            node: about.node,
            group: about.group,
            move_id: about.move_id,
        });
    }

    /// Allocates the next value of the counter from which ids are built (H5).
    pub(crate) fn count(&mut self) -> Result<u32, Rejection> {
        let Some(next) = self.state.counter.checked_add(1) else {
            return Err(Rejection::Stale("the manager's id counter is exhausted".to_owned()));
        };
        self.state.counter = next;
        Ok(next)
    }

    pub(crate) fn node_mut(&mut self, id: u32) -> Option<&mut v1::NodeRecord> {
        self.state.nodes.iter_mut().find(|node| crate::state::id_of(node) == id)
    }

    pub(crate) fn group_mut(&mut self, id: u64) -> Option<&mut v1::GroupRecord> {
        let v1::ManagerState { groups, manager, .. } = &mut self.state;
        groups.iter_mut().chain(manager.as_mut()).find(|group| group.id == id)
    }

    /// Prunes old records, and increments the table version if the table or the admitted data directory ids differ from
    /// `before`. Nodes accept changes to either only with a higher version.
    fn finish(mut self, before: &v1::ManagerState) -> (v1::ManagerState, Outcome) {
        forget_lost(&mut self.state);
        let ended = self.state.moves.iter().filter(|step| is_ended(step.state())).count();
        let mut surplus = ended.saturating_sub(MAX_ENDED_MOVES);
        self.state.moves.retain(|step| {
            let is_pruned = surplus > 0 && is_ended(step.state());
            surplus -= usize::from(is_pruned);
            !is_pruned
        });
        let history = &mut self.state.history;
        history.extend(self.outcome.decisions.iter().cloned());
        history.drain(..history.len().saturating_sub(MAX_HISTORY));
        let is_other = self.state.table() != before.table();
        if is_other || self.state.admitted() != before.admitted() {
            self.state.table_version += 1;
        }
        (self.state, self.outcome)
    }
}

/// Forgets lost replicas that are neither a member of a group nor being added by a move.
fn forget_lost(state: &mut v1::ManagerState) {
    if state.nodes.iter().all(|node| node.lost.is_empty()) {
        return;
    }
    let mut named: Vec<u64> = state
        .all_groups()
        .flat_map(|group| group.members.iter().map(|member| member.replica))
        .collect();
    named.extend(state.unfinished().filter_map(|step| step.to).map(|member| member.replica));
    for node in &mut state.nodes {
        node.lost.retain(|replica| named.contains(replica));
    }
}

#[cfg(test)]
mod tests;
