//! The working copy that a command edits, and the results of a command.

use annulus_proto::v1;
use annulus_types::Error;

use crate::stored::state::{StateExt, is_ended};

pub const MAX_HISTORY: usize = 1_000;
pub const MAX_ENDED_MOVES: usize = 200;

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
    pub(super) fn new(state: v1::ManagerState, now_ms: u64) -> Self {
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
        self.state.nodes.iter_mut().find(|node| crate::stored::state::id_of(node) == id)
    }

    pub(crate) fn group_mut(&mut self, id: u64) -> Option<&mut v1::GroupRecord> {
        let v1::ManagerState { groups, manager, .. } = &mut self.state;
        groups.iter_mut().chain(manager.as_mut()).find(|group| group.id == id)
    }

    /// Prunes old records, and increments the table version if the table or the admitted data directory ids differ from
    /// `before`. Nodes accept changes to either only with a higher version.
    pub(super) fn finish(mut self, before: &v1::ManagerState) -> (v1::ManagerState, Outcome) {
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
