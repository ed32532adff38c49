//! The model's parameters: what clients, the manager and faults may do, and which rules are disabled.

/// A part of a rule that a test disables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weaken {
    /// M1: the leader does not wait until every voter has both logs.
    NoWaitForVoters,
    /// M1: the seal of this source is valid at any index.
    SealAtAnyIndex(usize),
    /// M2: a sealed source rejects writes, but keeps its heads.
    KeepHeads,
    /// M2: a sealed source creates the shards that an old routing table gives it.
    SealedCreatesShards,
    /// M3: A resumes after an abort, instead of ending in C.
    Resume,
    /// M3: nobody builds C after an abort.
    NoChildAfterAbort,
    /// M4: B's seal is proposed before A's is applied.
    SealBothAtOnce,
    /// M4: B's seal follows the index that this attempt saw, and not the one in A's seal.
    OwnIndex,
    /// M4: a leader that gives up appends nothing to B.
    NoBlank,
    /// M5: a blank entry that is not committed yet proves an abort.
    UncommittedDecides,
    /// M5: a lost replica of B proves an abort.
    LossDecides,
    /// M5: the removal of the node's replica of B proves nothing.
    RemovalDecidesNothing,
    /// M6: a sealed source changes its voters.
    SealedMoves,
    /// M6: a sealed source purges its seal and sends snapshots.
    PurgeSeal,
    /// M7: a node builds C even though it lacks a part.
    BuildWithoutPart,
    /// M7: parts that arrive late overwrite an open replica of C.
    BuildOverChild,
    /// M7: C's log is created before its base state is durable.
    OpenBeforeSync,
    /// M8: a settled C is no reason to open an empty replica.
    NoEmptyWhenSettled,
    /// M8: a lost source is no reason to open an empty replica.
    NoEmptyAfterLoss,
    /// M8: any node opens an empty replica as soon as C exists somewhere.
    EmptyBeforeSettled,
    /// M9: a node destroys its sources as soon as it has opened C.
    RetireBeforeSettled,
    /// M9: a node destroys its sources as soon as C is settled on any node.
    RetireOnHearsay,
    /// M9: a node destroys its sources without syncing its engine.
    RetireBeforeSync,
    /// M9: B is destroyed even after an abort.
    RetireBoth,
}

/// The bounds of one search. In every scope, leaders change, merges abort and voters lag.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// How often the manager sends its command: once or twice.
    pub commands: u8,
    /// Whether a proposed seal may land behind another entry. Otherwise that entry overwrites it.
    pub late_seals: bool,
    /// The most client writes to A, B and C.
    pub writes: [usize; 3],
    /// Whether a leader with an old routing table tries to create A's shard.
    pub creates: bool,
    /// The groups that may move to other nodes: B, C or both.
    pub moves: &'static [usize],
    /// Whether logs are purged, so that a lagging voter needs a snapshot.
    pub purges: bool,
    /// How many nodes at a time may have unsynced state to lose. The number of power cuts is unbounded.
    pub unsynced: usize,
    /// Whether one node may die for good.
    pub death: bool,
    /// How many replicas of the sources may be lost to corruption.
    pub losses: u8,
    pub weakened: &'static [Weaken],
}

impl Scope {
    /// One command, without clients or faults.
    pub const QUIET: Self = Self {
        commands: 1,
        late_seals: false,
        writes: [0; 3],
        creates: false,
        moves: &[],
        purges: false,
        unsynced: 0,
        death: false,
        losses: 0,
        weakened: &[],
    };

    pub fn without(&self, part: Weaken) -> bool {
        self.weakened.contains(&part)
    }
}
