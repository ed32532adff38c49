//! Errors from starting a host or opening a replica.

use annulus_engine::EngineError;
use annulus_peers::{BadTiming, UnreadableHistory};
use annulus_types::ReplicaId;
use annulus_wal::WalError;

#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error("the write-ahead log failed: {0}")]
    Wal(#[from] WalError),
    #[error("the storage engine failed: {0}")]
    Engine(#[from] EngineError),
    #[error("the Raft instance failed: {0}")]
    Raft(String),
    #[error("cannot access the replica's log or files: {0}")]
    Io(#[from] std::io::Error),
    #[error("{0}")]
    BadTiming(#[from] BadTiming),
    /// The replica's log is corrupt (L5).
    #[error("{file} is corrupt at byte {offset}: {reason}")]
    Corrupt {
        file: String,
        offset: u64,
        /// The check that failed.
        reason: String,
    },
    /// The engine lost state that neither the log nor a retained snapshot can restore.
    #[error(
        "the engine's state is lost and the log starts only after entry {begins_after}: {reason}"
    )]
    StateLost {
        /// The index of the last purged log entry.
        begins_after: u64,
        /// Why no retained snapshot can fill the gap.
        reason: String,
    },
    /// The stored boot history of other nodes cannot be read (N1).
    #[error(transparent)]
    Peers(#[from] UnreadableHistory),
    #[error("replica {0} was destroyed on this node and its id is never reused")]
    Tombstone(ReplicaId),
    #[error("this node already hosts replica {0} of the group")]
    Occupied(ReplicaId),
    /// The replica belongs to the Raft group of a previous or rival manager (H6).
    #[error("replica {0} does not belong to the current manager's group")]
    Deposed(ReplicaId),
}
