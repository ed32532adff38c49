//! The replicated machine: what a group does with committed entries.
//!
//! One adapter (`state_machine`) serves the storage groups and the manager; [`Machine`] decides what an operation
//! means. A whole state leaves the machine as the files of a snapshot ([`FileSpec`]) and enters it by an
//! [`Import`].

use std::ops::Range;
use std::sync::Arc;

use annulus_engine::{Batch, EngineError, Row};
use annulus_types::GroupId;
use annulus_wal::EntryId;
use bytes::Bytes;

use crate::entry::Operation;
pub use crate::state::{group_time_of, state_key};

/// Where in the log an entry stands, for the machine that applies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applying {
    /// The group.
    pub group: GroupId,
    /// The entry.
    pub id: EntryId,
    /// The state machine version whose rules hold for it (W8).
    pub version: u16,
    /// The group's time at it, milliseconds (W5).
    pub group_time_ms: u64,
    /// The proposer's wall clock, for people.
    pub wall_ms: u64,
}

/// A part of a machine's state: one file of a snapshot (E2).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSpec {
    /// Names the part among those of its group: the id of a shard.
    pub id: u64,
    /// The keys of the engine that belong to it. The rows of a file are in this order.
    pub ranges: Vec<Range<Bytes>>,
}

/// A snapshot on its way into a machine. Dropped before [`Import::switch`] it leaves nothing that
/// anybody would read.
pub trait Import: Send {
    /// Takes rows of one file, in the order of the file, and puts them where no reader looks (E3).
    /// Called at least once for every file. The batch is applied before the next call.
    ///
    /// # Errors
    /// When a row makes no sense, or as the engine says; it stops the replica.
    fn rows(&mut self, file: u64, rows: Vec<Row>, batch: &mut Batch) -> Result<(), EngineError>;

    /// Makes `batch` replace the machine's whole state by what came.
    ///
    /// # Errors
    /// When a part lacks what it needs, or as the engine says; it stops the replica.
    fn switch(&mut self, batch: &mut Batch) -> Result<(), EngineError>;

    /// The batch of [`Import::switch`] is visible in the engine now.
    fn switched(self: Box<Self>);
}

/// The meaning of operations. Calls come one after another, in log order; only [`Machine::export`]
/// may be called at any time.
pub trait Machine: Send + Sync + 'static {
    /// Applies the operations of one entry: changes go into `batch`, one reply each is returned.
    /// There may be none: then the entry's time is all there is to it (W5).
    /// Must be deterministic: same state, same operations, same batch and replies, on every
    /// replica. Operations are judged one by one; a refused one is a reply, not an error.
    ///
    /// # Errors
    /// Only what the engine says when state has to be read; it stops the replica.
    fn apply(
        &self,
        at: &Applying,
        operations: Vec<Operation>,
        batch: &mut Batch,
    ) -> Result<Vec<Bytes>, EngineError>;

    /// An entry is visible in the engine now: the batch of [`Machine::apply`], if the entry went through it, and
    /// the group's time, milliseconds.
    fn batch_visible(&self, group_time_ms: u64);

    /// The group's time at which something in the state ends by itself next, milliseconds, or an earlier one
    /// if that is not known; `None`: nothing will. An entry of that time, or later, must end what is due, or
    /// as much of it as one entry may, and find out what comes next: until then a leader without traffic goes
    /// on proposing time entries (W5). Asked after every entry, and after a snapshot.
    fn next_end_ms(&self) -> Option<u64> {
        None
    }

    /// The parts of the whole state as it is now.
    fn files(&self) -> Vec<FileSpec>;

    /// A cheap lower bound on the size of a snapshot, for checks of free space before an export.
    fn min_snapshot_bytes(&self) -> u64 {
        0
    }

    /// The row of a snapshot that stands for a row of the engine: name and value without what holds
    /// on this node only, so that equal states make equal files. The row may be an old one: what the
    /// machine knows of its present state says nothing about it.
    ///
    /// # Errors
    /// When the row makes no sense.
    fn export(&self, file: u64, row: Row) -> Result<Row, EngineError>;

    /// Begins to replace the whole state by a snapshot. Nothing is applied until it ends.
    fn import(self: Arc<Self>) -> Box<dyn Import>;

    /// The replica was destroyed (H4), or another begins in its place: there is no state any more, and
    /// readers find none from now on. Nothing is applied meanwhile. The rows of the group's records and
    /// its own state go in the same batch, by the caller; what else the machine knows of goes into `batch`,
    /// but data that only a record names are left to the machine's own sweeping (E3).
    fn destroy(&self, _batch: &mut Batch) {}
}
