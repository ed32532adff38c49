//! The write-ahead log of a node: one on-disk log shared by all of its Raft replicas.
//!
//! # Why one log
//!
//! Raft requires entries and votes to be durable before they are acknowledged. Every round of every group therefore
//! waits for a sync, and syncs are a node's scarcest resource. This crate shares them through group commit: everything
//! queued during the previous sync is written as one *batch*, with one write and one sync. The disk sees the same
//! stream of batches whether one group is busy or fifty.
//!
//! Each group sees its own log, a [`GroupLog`], with entries to append, truncate and purge, a vote, and a commit hint.
//!
//! ```text
//!  GroupLog ─┐  append, save_vote, …            Writer (one thread)
//!  GroupLog ─┼──► one lock: index + queue ──► take all ► write ► sync ► update index ► complete
//!  GroupLog ─┘        ▲                                                  │
//!                     └──────── locations of durable entries ────────────┘
//! ```
//!
//! An operation updates the in-memory *index* and the *queue* under one lock. Entries are therefore readable as soon as
//! `append` returns, all operations have a total order, and completions run in that order (L8). The writer takes the
//! whole queue, writes it, syncs it, records the entries' locations in the index, and calls the completions. No mode
//! completes before the sync (L9). Entries stay in memory until they are durable, and afterwards while the cache has
//! room. Evicted entries are read back from disk and verified against their own checksums.
//!
//! After a failed write or sync the disk contents are unknown, and a successful retry proves nothing: the kernel may
//! have dropped the dirty pages and marked the file clean. The first failure is therefore fatal. All pending and later
//! operations complete with an error, and the node restarts from what is actually on disk.
//!
//! # Torn and corrupt batches
//!
//! A disk writes 512-byte sectors atomically but in any order, so a power loss during a batch leaves an arbitrary
//! subset of its sectors. Sectors can also be corrupted later. A failed checksum does not distinguish the two cases,
//! but they need opposite handling:
//!
//! - A *torn* batch was never synced, and so never acknowledged. It must be discarded, or two nodes with doubtful tails
//!   could wait for each other forever.
//! - A *corrupt* batch was synced and acknowledged. Discarding it could mean voting twice in a term or losing a
//!   committed entry.
//!
//! The format is designed to distinguish them (L3). A bad batch is torn if and only if both conditions hold:
//!
//! 1. No later batch says that it was durable. Every batch carries a *durable mark*, the position up to which the log
//!    was synced when that batch was written.
//! 2. One of its sectors was never written. Every written sector ends with a *tag*, derived from the segment's random
//!    salt and the sector's position. An unwritten sector holds zeros or, in a recycled file, the tag from the file's
//!    previous use. Corruption produces neither.
//!
//! Every other bad batch is corrupt, and affects the replicas listed in its *manifest*. The manifest is stored at both
//! ends of the batch with its own checksum, so it is usually readable when the records are not. If it is unreadable,
//! every replica on the node is affected. The manifest also repeats the hard state of the listed replicas, so a vote
//! survives corruption of a neighbouring record (L4). If a batch that is known to be durable only appended one leader's
//! entries to a log, their ids follow from the manifest, and the log is corrupt only once one of them is read. A
//! corrupt log is never repaired: [`Wal::damage`] reports the file and offset, and the replica stops and is replaced
//! under a new id (L5).
//!
//! # Segments
//!
//! The log is a sequence of files, starting with `00000000000000000001.wal`, of 16 MiB each by default. A segment is
//! zero-filled and synced before use, so that later syncs need not update file system metadata. Its number is never
//! reused and its salt is random. Every batch and record contains the number, and every checksum is seeded with the
//! salt. Data from another segment or a previous use of the file, or a user value that looks like a record, is
//! therefore never mistaken for part of the log (L2).
//!
//! A batch that does not fit starts a new segment, and a batch larger than a segment gets a segment of its own size.
//! The first batch of a segment contains, in order:
//!
//! - *seals*, which fix where the earlier segments end; any bytes after that point are ignored;
//! - the tombstones and the *hard state* of all replicas (L6): vote, commit index, purge point, last entry and latest
//!   membership entry. This is the second copy of every vote, and it allows old segments to be deleted;
//! - the queued records.
//!
//! Once all entries in the oldest segments are durably purged, one segment is kept for recycling and the others are
//! removed, oldest first. Recycling zeroes the part that the previous use did not write and syncs; renames the file and
//! syncs the directory; then writes the new header, which records the previous salt, and syncs.
//!
//! # Memberships
//!
//! An entry may be flagged as a membership change; the log does not parse it. The hard state holds the id of the latest
//! such entry (L6), so that a replica never silently starts with an outdated membership:
//!
//! - A truncation falls back to the previous membership entry.
//! - A purge up to an entry of the log keeps the id but not the entry. The checkpoint at the purge point has its
//!   content.
//! - When the log skips to an entry that it never held (a reset, or a purge beyond its end), it keeps only an id that
//!   the commit hint covers. Later entries may come from a deposed leader and appear in no checkpoint.
//!
//! The record of each such operation stores the resulting id, because the segment with the entry may have been deleted
//! by the time of recovery.
//!
//! # Recovery
//!
//! Segments are scanned newest first, because later batches determine how an earlier batch is classified. The valid
//! batches are then replayed oldest first. The log can end in four ways:
//!
//! - A file without a header, because power was lost while the segment was being created. Such an *uninitialised* file
//!   is ignored if no later mark or seal refers to it and both header blocks hold zeros or the previous header.
//! - A torn batch. The log ends before it.
//! - Intact batches above the highest durable mark. They may have been synced and acknowledged. They may also exist
//!   only in the page cache, if the process was killed between write and sync, and the next power loss would then lose
//!   them. They are therefore accepted and *rewritten* into the first batch of a new segment, which seals the old
//!   segment below them. [`Wal::open`] does not return until that batch is durable. If it is torn, the old segment
//!   remains valid.
//! - Corruption.
//!
//! A log never ends below a position that was once durable; [`Wal::recovered_end`] explains why. A peer that has
//! received such a position can therefore detect a log that was rolled back.
//!
//! Recovery never writes to an old segment. Superseded segments are removed once the new one is durable, or quarantined
//! as `….wal.damaged` if they contain corruption.
//!
//! # Segment indexes
//!
//! Startup needs to know which entries exist, but not their payloads. Each full segment therefore gets a *segment
//! index*, a separate file with its records minus their payloads (`format/segment_index.rs`). Recovery reads the newest
//! segments in full ([`Options::checked_bytes`]) and only the indexes of older ones. Corruption in the older segments
//! is found by [`Wal::scrub`] or when an entry is read, as in a running node. It cannot affect votes or entry ids,
//! which the segment index stores under its own checksum.
//!
//! # Format, versions 1 and 2
//!
//! Version 2 has the same layout as version 1. A log starts at version 1 and is upgraded when it holds data that an
//! older release would misinterpret ([`GroupLog::upgrade_version`]). It is never downgraded: a segment has at least the
//! version of its predecessor. A release that supports only version 1 finds an unknown version under a valid checksum,
//! reports it and stops. The layout of a segment's first 37 bytes must therefore stay the same in all future versions.
//!
//! All numbers are little-endian. `crc` is CRC-32 (IEEE); `crc*` is the same over the salt's eight bytes followed by
//! the named bytes. An *entry id* has 25 bytes: a flag (0 none, 1 some), term u64, leader u64, index u64, all zero for
//! none. A *vote* has 18: flag, term u64, leader u64, committed u8. A *hard state* has 118: a vote and the entry ids
//! committed, purged, last and membership.
//!
//! A segment starts with two copies of its header, at 0 and at 4096. One valid copy is enough.
//!
//! ```text
//!  0  magic "ANNULWAL"           17  salt u64, never 0
//!  8  version u8, 1 or 2         25  salt of the file's previous use u64, 0 = none
//!  9  number u64                 33  crc of bytes 0..33, u32; zeros up to 4096
//! ```
//!
//! Batches start at 8192 and consist of whole 4096-byte blocks. Every 512-byte sector of a batch has 508 bytes of
//! content and a 4-byte tag, `(upper half of the salt | 1 << 31) xor sector number`. No tag is zero, and the tags of
//! two consecutive uses of a file differ in every sector. The content of a batch, without the tags:
//!
//! ```text
//!  head      64 bytes
//!  manifest
//!  records   one after another
//!  zeros     padding to a whole number of blocks
//!  manifest  the same bytes
//!  head      the same except for magic and checksum
//! ```
//!
//! ```text
//!  head                                              manifest
//!   0  magic "AWB<", at the end "AWB>"                seals: count u32, then each
//!   4  segment number u64                               segment u64, end u64, checksum u32
//!  12  offset of the batch in the file u64            replicas: count u32, then each
//!  20  blocks u32                                       group u64, replica u64
//!  24  durable mark: segment u64, offset u64            vital u8: entries, truncation, creation …
//!  40  manifest bytes u32                               id of the first entry in the batch
//!  44  crc* of the manifest u32                         hard state after the batch
//!  48  bytes of all records u64
//!  56  crc* of records and zeros u32
//!  60  crc* of bytes 0..60 u32
//! ```
//!
//! A seal's checksum is that of the first head of the batch that ends at the sealed offset. A segment sealed at 8192
//! with checksum 0 is *void*: its content has been rewritten after the seal.
//!
//! ```text
//!  record                                kinds and bodies
//!   0  crc* of bytes 4.. u32              1 create                2 destroy
//!   4  bytes of the whole record u32      3 vote                  4 committed: entry id
//!   8  segment number u64                 5 entry: entry id, previous entry id,
//!  16  group u64                            membership u8 (1 if it changes members), payload
//!  24  replica u64                        6 truncate: last entry id kept, membership
//!  32  kind u8                            7 purge: last entry id dropped, membership
//!  33  body                               8 reset: entry id that the log continues after, membership
//!                                         9 hard state
//!                                        10 damaged: offset u64, file, reason (length u16, UTF-8)
//! ```
//!
//! In kinds 6, 7 and 8, `membership` is the id of the latest membership entry after the operation.
//!
//! A `damaged` record with all bits of group and replica set means that unknown replicas may have been lost, because
//! their create records are unreadable.
//!
//! # Code map
//!
//! `format` defines the layout and `recovery` classifies what is on disk; neither does I/O. `ledger` folds changes into
//! hard state, and `index` adds the entries, which `slots` stores compactly. `segment` creates and reads files, and
//! `spare` preallocates them. `shared` holds the queue and the index under one lock, `writer` is the write loop, and
//! `log` has the handles. `weaken` lets tests disable individual safety rules to show that each is needed.
//!
//! Outside the fault model: a disk that loses an acknowledged flush, and corruption that writes zeros or exact tags.

mod format;
mod index;
mod ledger;
mod log;
mod recovery;
mod segment;
mod shared;
mod slots;
mod spare;
#[cfg(test)]
mod tests;
mod weaken;
mod writer;

use std::fmt;

use annulus_types::{GroupId, ReplicaId};
use bytes::Bytes;

pub use format::Position;
pub use log::{GroupLog, Wal};
pub use writer::Writer;

/// Identifies one replica's log within the shared log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    pub group: GroupId,
    /// This node's replica of the group.
    pub replica: ReplicaId,
}

impl StreamId {
    /// A placeholder id for unknown replicas lost to corruption. Real ids are below 2^53 (H5).
    pub(crate) const NODE: Self = Self { group: GroupId(u64::MAX), replica: ReplicaId(u64::MAX) };
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.group, self.replica)
    }
}

/// Identifies a log entry (L1). A term can have several successive leaders, so the id includes the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    pub term: u64,
    /// The leader that proposed the entry.
    pub leader: ReplicaId,
    pub index: u64,
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({}, {}, {})", self.term, self.leader, self.index)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    pub term: u64,
    /// The candidate that was voted for.
    pub leader: ReplicaId,
    /// Whether a quorum is known to have granted this vote.
    pub committed: bool,
}

/// A log entry with an opaque payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub id: EntryId,
    /// Whether the entry is a membership change. The hard state tracks the id of the latest one.
    pub membership: bool,
    /// At most 1 GiB.
    pub payload: Bytes,
}

/// A replica's hard state: everything in its log except the entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    pub vote: Option<Vote>,
    /// The last entry saved as committed. It is only a hint, and may lag behind the real commit index.
    pub committed: Option<EntryId>,
    pub purged: Option<EntryId>,
    /// The last entry, or `purged` if the log is empty.
    pub last: Option<EntryId>,
    /// The latest membership change up to `last`. If that entry has been purged, its content is in the checkpoint.
    pub membership: Option<EntryId>,
}

/// Called once with the outcome: on the writer thread, or immediately if the operation is rejected. Must not block.
pub type Completion = Box<dyn FnOnce(Result<(), WalError>) + Send>;

/// The location and cause of corruption in acknowledged data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub file: String,
    pub offset: u64,
    /// A human-readable description, which is also stored in the log.
    pub reason: String,
}

#[derive(Clone, Debug)]
pub struct Options {
    /// Size of a segment, rounded up to a multiple of 4 KiB.
    pub segment_bytes: u64,
    /// Size of the in-memory cache of durable payloads, including its bookkeeping. All replicas share it.
    pub tail_bytes: usize,
    /// Recovery reads at least this many bytes of the newest segments in full, and only the indexes of older segments.
    pub checked_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self { segment_bytes: 16 << 20, tail_bytes: 16 << 20, checked_bytes: 32 << 20 }
    }
}

/// Measures the syncs of batches. The writer calls it, so it must not block.
pub trait SyncTimer: Send + Sync {
    fn started(&self);
    fn finished(&self);
}

/// The log's current size, and counters since it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    /// Total size of the segment files.
    pub bytes_on_disk: u64,
    pub segments: u64,
    /// The unpurged entries of all replicas.
    pub entries: u64,
    pub recycled: u64,
    pub batches: u64,
    /// File syncs, excluding those for preallocation.
    pub syncs: u64,
    pub bytes_written: u64,
    /// Records written, excluding the hard state repeated in each new segment.
    pub records: u64,
}

/// An operation failed, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// An I/O error. After a failed write or sync nothing more is acknowledged, and operations in flight may or may not
    /// be on disk.
    #[error("the log could not {action}: {reason}")]
    Failed { action: &'static str, reason: String },
    /// The log was closed or its writer was dropped.
    #[error("the log is closed")]
    Closed,
    /// The replica's log is corrupt and must not be used again (L5).
    #[error("the log is corrupt in {file} at byte {offset}: {reason}")]
    Damaged { file: String, offset: u64, reason: String },
    /// The replica was destroyed. Replica ids are never reused.
    #[error("the replica was destroyed")]
    Destroyed,
    /// The replica was never created.
    #[error("the replica was never created in this node's log")]
    Unknown,
    /// The operation is inconsistent with the log's contents. Nothing was changed.
    #[error("the log rejected the operation: {reason}")]
    Rejected { reason: String },
}

impl WalError {
    fn damaged(Damage { file, offset, reason }: Damage) -> Self {
        Self::Damaged { file, offset, reason }
    }
}
