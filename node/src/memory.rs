//! How the memory of a node is shared out.
//!
//! One number bounds what it keeps: caches, entries of the log, changes on their way to the engine, operations that
//! wait, unsent replies. Memory of connections in use comes on top, as does the allocator's own.

/// Bytes for each part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// Caches and memtables of the engine.
    pub engine: u64,
    /// Changes that the engine has not written.
    pub backlog: usize,
    /// Entries of the log that need not be read back for followers.
    pub log_tail: usize,
    /// Operations that wait for their groups.
    pub queues: usize,
    /// Unsent replies, on the client port and again on the peer port.
    pub replies: usize,
}

impl Memory {
    /// Of a node that may keep so many bytes.
    #[must_use]
    pub fn of(bytes: u64) -> Self {
        let eighth = usize::try_from(bytes / 8).unwrap_or(usize::MAX);
        Self {
            engine: bytes / 4,
            backlog: eighth,
            log_tail: eighth,
            queues: eighth,
            replies: eighth,
        }
    }

    /// Of one of which nobody said anything.
    #[must_use]
    pub fn usual() -> Self {
        Self::of(512 << 20)
    }
}
