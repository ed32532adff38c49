//! The state of three nodes and three groups, and the state machine that applies their entries.
//!
//! Each source has one shard, which has the source's number. A shard's *head* is the number of writes that it holds.

use crate::scope::{Scope, Weaken};

pub const A: usize = 0;
pub const B: usize = 1;
pub const C: usize = 2;
pub const SOURCES: [usize; 2] = [A, B];
pub const GROUPS: [usize; 3] = [A, B, C];
pub const NODES: [usize; 3] = [0, 1, 2];
/// The index of C's base state. No log holds it, so an empty replica needs a snapshot.
pub const BASE: u8 = 1;
const MAX_ENTRIES: usize = 6;

pub type Heads = [Option<u8>; 2];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seal {
    /// The index that this seal must directly follow.
    pub after: u8,
    /// The index that B's seal must directly follow.
    pub b_after: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Entry {
    Blank,
    /// Writes to every shard of the group.
    Write,
    CreateShard,
    /// Changes the membership. From here on, the group has a working majority on nodes outside the model.
    Move,
    Seal(Seal),
    /// Undoes a seal. It exists only with [`Weaken::Resume`].
    Resume,
}

/// One group's rows in an engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rows {
    pub applied: u8,
    pub heads: Heads,
    pub seal: Option<Seal>,
    /// The head that the seal has set aside for C.
    pub part: Option<u8>,
    pub moved: bool,
}

impl Rows {
    pub fn apply(&mut self, group: usize, entry: Entry, scope: &Scope) {
        let (previous, is_sealed) = (self.applied, self.seal.is_some());
        self.applied += 1;
        match entry {
            Entry::Write if !is_sealed => self.heads = self.heads.map(|head| Some(head? + 1)),
            Entry::CreateShard if !is_sealed || scope.without(Weaken::SealedCreatesShards) => {
                self.heads[group].get_or_insert(0);
            }
            Entry::Move => self.moved = true,
            Entry::Seal(seal)
                if !is_sealed
                    && (seal.after == previous || scope.without(Weaken::SealAtAnyIndex(group))) =>
            {
                (self.seal, self.part) = (Some(seal), self.heads[group]);
                if !scope.without(Weaken::KeepHeads) {
                    self.heads[group] = None;
                }
            }
            Entry::Resume if is_sealed => (self.seal, self.heads[group]) = (None, self.part.take()),
            _ => {}
        }
    }
}

/// One group's log on a node. Every change to it is durable at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Log {
    #[default]
    Absent,
    /// The replica runs, and stores the committed entries up to this index.
    Stored(u8),
    /// The replica is corrupt, and neither votes nor applies again (L5).
    Lost,
    Destroyed,
}

/// A leader's work on one command. It exists only in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attempt {
    pub number: u8,
    pub b_after: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Node {
    pub logs: [Log; 3],
    pub engine: [Rows; 3],
    /// The engine as the next power cut leaves it, if that is older than `engine`.
    pub checkpoint: Option<[Rows; 3]>,
    pub attempt: Option<Attempt>,
    /// A dead node has no logs and no rows.
    pub dead: bool,
}

impl Node {
    pub fn runs(&self, group: usize) -> bool {
        matches!(self.logs[group], Log::Stored(_))
    }

    /// Whether the node runs a replica of the group that has applied `index`.
    pub fn has_applied(&self, group: usize, index: u8) -> bool {
        self.runs(group) && self.engine[group].applied >= index
    }

    pub fn has_lost_a_source(&self) -> bool {
        self.logs.contains(&Log::Lost)
    }

    /// Replaces a replica in a way that survives a power cut, but syncs no other group's rows.
    pub fn replace(&mut self, group: usize, log: Log, rows: Rows) {
        (self.logs[group], self.engine[group]) = (log, rows);
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint[group] = rows;
        }
    }
}

/// The result of Raft in one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Group {
    /// The committed entries. The first has index 1.
    pub entries: [Option<Entry>; MAX_ENTRIES],
    /// The rows after all committed entries.
    pub committed: Rows,
    /// No voter can get the entries up to this index from another's log.
    pub purged: u8,
    /// Each attempt's uncommitted entry. A later leader may commit or overwrite it.
    pub proposed: [Option<Entry>; 2],
    /// Whether a leader has appended a blank entry, which is committed next unless another entry wins.
    pub blank: bool,
}

impl Group {
    pub fn last(&self) -> u8 {
        self.committed.applied
    }

    pub fn count(&self, entry: Entry) -> usize {
        self.entries.iter().filter(|it| **it == Some(entry)).count()
    }

    pub fn is_sealed(&self) -> bool {
        self.committed.seal.is_some()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub nodes: [Node; 3],
    pub groups: [Group; 3],
    pub commands: u8,
    pub losses: u8,
    /// The number of acknowledged writes to each shard. Only the properties read it.
    pub acknowledged: [u8; 2],
    /// The first base state that any node has built. Only the properties read it.
    pub base: Option<Heads>,
}

impl State {
    pub fn new() -> Self {
        let mut state = Self::default();
        for source in SOURCES {
            let rows = &mut state.groups[source].committed;
            rows.heads[source] = Some(0);
            for node in &mut state.nodes {
                node.replace(source, Log::Stored(0), *rows);
            }
        }
        state
    }

    /// The same state with its nodes in order. No other field names a node, so the two behave alike.
    pub fn sorted(&self) -> Self {
        let mut sorted = *self;
        sorted.nodes.sort_unstable();
        sorted
    }

    pub fn count_nodes(&self, test: impl Fn(&Node) -> bool) -> usize {
        self.nodes.iter().filter(|node| test(node)).count()
    }

    pub fn has_whole_log(&self, node: &Node, group: usize) -> bool {
        node.logs[group] == Log::Stored(self.groups[group].last())
    }

    /// Whether a leader can commit an entry of its own term, and so learn and announce the commit index.
    pub fn has_majority(&self, group: usize) -> bool {
        self.groups[group].committed.moved
            || self.count_nodes(|node| self.has_whole_log(node, group)) >= 2
    }
}
