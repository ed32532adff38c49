//! The interface of the replicated state machine.
//!
//! Storage groups and the manager each implement [`Machine`]; `storage::state_machine` adapts it to openraft. A machine
//! exports its state as snapshot files ([`FileSpec`]) and loads a snapshot through an [`Import`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use annulus_engine::{Batch, EngineError, Row};
use annulus_types::{GroupId, ShardId};
use annulus_wal::EntryId;
use bytes::Bytes;

use crate::entry::Operation;
pub use crate::types::group_state::{applied_index_of, group_time_of, state_key};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyContext {
    pub group: GroupId,
    pub id: EntryId,
    /// The state machine version whose rules apply to the entry (W8).
    pub version: u16,
    /// The group's replicated clock at this log entry (W5).
    pub group_time_ms: u64,
    /// The proposer's wall clock; informational only.
    pub wall_ms: u64,
    /// Whether the group has ever given shards to another group, or has come from a merge (S7, M2).
    pub has_split: bool,
    /// Whether the entry's proposer waits for its replies on this replica. If not, the machine may return none.
    pub needs_replies: bool,
    /// The result of the leader's [`Machine::look_up_hints`], if it describes the state right before this entry.
    pub hints: Option<Bytes>,
}

/// The part of a lookup that blocks on the disk. Once its argument returns false, it should return the hints that it
/// has. It returns `None` if it has none or fails.
pub type HintRead = Box<dyn FnOnce(&dyn Fn() -> bool) -> Option<Bytes> + Send>;

/// The result of [`Machine::look_up_hints`].
pub enum HintLookup {
    Done(Bytes),
    Blocking(HintRead),
}

/// The part of a machine's state that goes into one snapshot file (E2).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSpec {
    /// Identifies the file within its group, for example by shard id.
    pub id: u64,
    /// The engine key ranges of the file, in file order. The last one has the data that clients read (R7).
    pub ranges: Vec<Range<Bytes>>,
}

/// A snapshot import in progress. Dropping it before [`Import::switch`] has no visible effect.
pub trait Import: Send {
    /// Stages rows of one file, in file order, where readers cannot see them (E3). Called at least once per file. The
    /// batch is applied before the next call.
    ///
    /// # Errors
    /// If a row is invalid or the engine fails. The import ends, and the replica halts if it was installing it.
    fn rows(&mut self, file: u64, rows: Vec<Row>, batch: &mut Batch) -> Result<(), EngineError>;

    /// Adds the changes to `batch` that replace the machine's whole state with the imported one.
    ///
    /// # Errors
    /// If a file is incomplete or the engine fails. The replica halts.
    fn switch(&mut self, batch: &mut Batch) -> Result<(), EngineError>;

    /// Called once the batch of [`Import::switch`] is visible in the engine.
    fn switched(self: Box<Self>);
}

/// Interprets operations. Calls are sequential and in log order, except [`Machine::export`], [`Machine::thin`],
/// [`Machine::look_up_hints`], [`Machine::import`] with [`Import::rows`], and those that use an existing part, which
/// may run at any time.
pub trait Machine: Send + Sync + 'static {
    /// Applies the operations of one log entry, adding changes to `batch` and returning one reply per operation. An
    /// entry that only advances the group's replicated clock has no operations (W5).
    ///
    /// Must be deterministic: the same state and operations give the same batch and replies on every replica. A
    /// rejected operation yields a reply, not an error, and does not affect the others.
    ///
    /// # Errors
    /// Only if reading from the engine fails. The replica halts.
    fn apply(
        &self,
        at: &ApplyContext,
        operations: Vec<Operation>,
        batch: &mut Batch,
    ) -> Result<Vec<Bytes>, EngineError>;

    /// Looks up state that all replicas would otherwise read to apply `operations`, which the leader is about to
    /// propose. Must not block or change any state. If an entry is applied meanwhile, no replica uses the result.
    fn look_up_hints(&self, _operations: &[Operation]) -> Option<HintLookup> {
        None
    }

    /// Called after every log entry, once its changes and its timestamp are visible in the engine.
    fn batch_visible(&self, group_time_ms: u64);

    /// The time of the next expiry on the group's replicated clock, or a lower bound on it; `None` if nothing expires.
    /// Called after every log entry and snapshot.
    ///
    /// An entry at or after that time must expire what is due, up to a fixed number of keys, and advance this value. An
    /// idle leader keeps proposing empty entries until the value advances (W5).
    fn next_expiry_ms(&self) -> Option<u64> {
        None
    }

    /// Whether `reply` says that its operation has to wait. The leader asks once per reply. It then parks the operation
    /// instead of answering it, and reports it as not applied if it gives up.
    fn parks(&self, _reply: &[u8]) -> bool {
        false
    }

    /// Whether the operations that were parked with `reply` must keep waiting. Released operations are
    /// proposed again in the order of their replies, and then of their arrival.
    fn still_blocks(&self, _shard: ShardId, _reply: &Bytes) -> bool {
        false
    }

    /// Whether the state includes a commit that another group may not have applied, which would tear a cut (R6).
    fn has_partial_commit(&self) -> bool {
        false
    }

    /// The group's shards, in ascending order. A machine without shards cannot be split.
    fn hosted(&self) -> Vec<ShardId> {
        Vec::new()
    }

    /// Removes hosted shards from the group (S6), and adds the changes to `batch` that make them the state of the new
    /// group `to`. If `to` is `None`, this node has no use for them and they are deleted.
    fn give(&self, _shards: &[ShardId], _to: Option<GroupId>, _batch: &mut Batch) {}

    /// Removes all shards from the group, and adds the changes to `batch` that set them aside as its *part* (M2). The
    /// part is in no snapshot, but it survives a restart and is destroyed with the replica.
    fn seal(&self, _batch: &mut Batch) {}

    /// Whether the replica has a part.
    fn has_part(&self) -> bool {
        false
    }

    /// Adds the changes to `batch` that make the part's shards those of the new group `to`, whose clock is `ahead_ms`
    /// ahead of this group's at its seal. Changes nothing else. Returns a checksum that is the same on all replicas.
    ///
    /// # Errors
    /// If reading from the engine fails.
    fn move_part(
        &self,
        _to: GroupId,
        _ahead_ms: u64,
        _batch: &mut Batch,
    ) -> Result<u32, EngineError> {
        Ok(0)
    }

    /// Called right before the batch of [`Machine::move_part`] is applied. The part's data is then the new group's.
    fn release_part(&self) {}

    /// The snapshot files that make up the current state.
    fn files(&self) -> Vec<FileSpec>;

    /// The first row that each snapshot file would have now, by file id. A mark consists of these rows (R6).
    fn first_rows(&self) -> Vec<(u64, Row)> {
        Vec::new()
    }

    /// A cheap lower bound on the size of a snapshot, used to check for free space before writing one.
    fn min_snapshot_bytes(&self) -> u64 {
        0
    }

    /// Converts an engine row to a snapshot row by removing node-local parts, so that equal states produce equal files.
    /// The row may come from an earlier state, so the machine must not rely on its current one.
    ///
    /// # Errors
    /// If the row is invalid.
    fn export(&self, file: u64, row: Row) -> Result<Row, EngineError>;

    /// Reduces a snapshot row to the part that an incremental backup needs, if its base has the revision `omit_up_to`.
    /// Like [`Machine::export`], it must not rely on the current state.
    ///
    /// # Errors
    /// If the row is invalid.
    fn thin(&self, row: Row, _omit_up_to: u64) -> Result<Option<Row>, EngineError> {
        Ok(Some(row))
    }

    /// Like [`Machine::min_snapshot_bytes`], if the files with an id in `omit_up_to` are thinned.
    fn min_thinned_bytes(&self, _omit_up_to: &BTreeMap<u64, u64>) -> u64 {
        self.min_snapshot_bytes()
    }

    /// Starts replacing the whole state with a snapshot. Entries may still be applied while rows are
    /// staged, but not from [`Import::switch`] on.
    fn import(self: Arc<Self>) -> Box<dyn Import>;

    /// Discards all state because the replica is destroyed (H4) or replaced. No entries are applied meanwhile.
    ///
    /// The caller deletes the group's records and Raft state in `batch`; the machine adds any other rows it owns. Data
    /// referenced only by a record is left to the machine's own cleanup (E3).
    fn destroy(&self, _batch: &mut Batch) {}
}
