//! The error type of all layers above the replicas. It says what failed, whether the operation may have been applied,
//! and how the caller can recover.
//!
//! Invariant (W4): `may_have_applied` describes *one attempt*. [`MayHaveApplied::No`] is a guarantee: it is set only if
//! the operation cannot have reached any log, or if the log proves that it will never be applied. A client that retries
//! combines its attempts with [`MayHaveApplied::and_then`].

use std::fmt;

use crate::{ClusterId, NodeId, Revision, RoutingTable};

/// All that [`ErrorKind::NoQuorum`] proves. A broken link has the same effect on a call as a lost majority.
pub const NO_QUORUM_CAUSE: &str =
    "no leader could be reached, or its replicas did not answer in time";

/// Whether an attempt changed, or may yet change, anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MayHaveApplied {
    /// The attempt was not applied and never will be.
    No,
    /// The attempt was applied.
    Yes,
    /// The attempt may have been applied, or may still be.
    Unknown,
}

impl MayHaveApplied {
    /// Combines the outcome of this attempt with that of a later attempt of the same operation.
    #[must_use]
    pub fn and_then(self, later: Self) -> Self {
        match (self, later) {
            (Self::No, later) => later,
            (Self::Yes, _) | (_, Self::Yes) => Self::Yes,
            (Self::Unknown, _) => Self::Unknown,
        }
    }

    /// Returns the name used in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::No => "no",
            Self::Yes => "yes",
            Self::Unknown => "unknown",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// This node does not serve the shard.
    StaleRoute {
        /// The node's routing table, if it has a newer one.
        routes: Option<Box<RoutingTable>>,
    },
    /// The shard is moving to another group.
    Moving {
        /// The destination node.
        to: Option<NodeId>,
    },
    /// The call reached no leader within the deadline, or the leader did not hear from a majority. The group may still
    /// have a majority, for example behind a broken link.
    NoQuorum,
    /// The operation was proposed, but its outcome is unknown.
    OutcomeUnknown,
    /// A queue, table or rate is at its limit. The error names the [`Limit`](crate::Limit).
    Overloaded,
    /// The replica's data may be staler than the request allows.
    TooStale {
        /// The requested maximum staleness, in microseconds.
        limit_us: u64,
        /// The replica's staleness bound in microseconds, if known.
        actual_us: Option<u64>,
    },
    /// The key does not have the expected version.
    PreconditionFailed {
        /// The current version, or `None` if the key is absent.
        current: Option<Revision>,
    },
    /// The fencing token does not match that of the lock.
    Fenced {
        /// The lock's current fencing token.
        current: Option<Revision>,
    },
    /// The shard does not know the writer (client session), because it has expired or was closed.
    WriterExpired,
    /// The operation id was used for a different mutation, or its result was already acknowledged.
    OpIdReused,
    /// The session token is newer than the shard, even on the leader, or a request id was first used before a restore.
    HistoryLost,
    /// The requested position is older than the retained history.
    Compacted {
        /// The oldest revision that is still retained.
        oldest: Revision,
    },
    /// The watcher fell behind.
    Lagged {
        /// The position to resume from.
        resume: String,
    },
    /// The node or replica cannot serve the request yet.
    NotReady {
        reason: String,
    },
    /// The shard has halted on corruption that no other replica can repair.
    ShardHalted {
        file: String,
        /// The byte offset of the corruption.
        offset: u64,
    },
    /// A majority of the group is low on disk space.
    DiskFull,
    BadRequest {
        /// The wire name of the invalid field.
        field: String,
        /// The problem, including the limit if one was exceeded.
        message: String,
    },
    /// The request is addressed to another cluster.
    WrongCluster {
        /// The cluster that this node belongs to.
        actual: ClusterId,
    },
    /// This node does not support the protocol version.
    UnsupportedVersion,
    DeadlineExceeded {
        /// The stage that the request had reached.
        stage: String,
    },
    Cancelled,
    Unauthenticated,
    /// The caller is not authorized.
    Forbidden,
    /// The node's release or the cluster's state machine version does not implement the operation.
    Unimplemented,
    /// An internal error, which indicates a bug.
    Internal {
        /// The id under which the node logged the details.
        id: String,
    },
}

impl ErrorKind {
    /// Returns the name used on the wire, in JSON and in metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::NotLeader { .. } => "NotLeader",
            Self::StaleRoute { .. } => "StaleRoute",
            Self::Moving { .. } => "Moving",
            Self::NoQuorum => "NoQuorum",
            Self::OutcomeUnknown => "OutcomeUnknown",
            Self::Overloaded => "Overloaded",
            Self::TooStale { .. } => "TooStale",
            Self::PreconditionFailed { .. } => "PreconditionFailed",
            Self::Fenced { .. } => "Fenced",
            Self::WriterExpired => "WriterExpired",
            Self::OpIdReused => "OpIdReused",
            Self::HistoryLost => "HistoryLost",
            Self::Compacted { .. } => "Compacted",
            Self::Lagged { .. } => "Lagged",
            Self::NotReady { .. } => "NotReady",
            Self::ShardHalted { .. } => "ShardHalted",
            Self::DiskFull => "DiskFull",
            Self::BadRequest { .. } => "BadRequest",
            Self::WrongCluster { .. } => "WrongCluster",
            Self::UnsupportedVersion => "UnsupportedVersion",
            Self::DeadlineExceeded { .. } => "DeadlineExceeded",
            Self::Cancelled => "Cancelled",
            Self::Unauthenticated => "Unauthenticated",
            Self::Forbidden => "Forbidden",
            Self::Unimplemented => "Unimplemented",
            Self::Internal { .. } => "Internal",
        }
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader { leader: Some(node) } => {
                write!(f, "not the leader; the leader is node {node}")
            }
            Self::NotLeader { leader: None } => f.write_str("this node does not know the leader"),
            Self::StaleRoute { .. } => f.write_str("this node does not serve the shard"),
            Self::Moving { .. } => f.write_str("the shard is moving to another group"),
            Self::NoQuorum => write!(f, "{NO_QUORUM_CAUSE}; `kvctl doctor` shows which nodes or links are down"),
            Self::OutcomeUnknown => f.write_str("the outcome is not known"),
            Self::Overloaded => f.write_str("a queue, table or rate is at its limit"),
            Self::TooStale { limit_us, actual_us: Some(actual) } => {
                write!(f, "the data may be {actual} us old, but the limit is {limit_us} us")
            }
            Self::TooStale { limit_us, actual_us: None } => {
                write!(f, "the age of the data is unknown, but the limit is {limit_us} us")
            }
            Self::PreconditionFailed { current: Some(version) } => {
                write!(f, "the key is at version {version}")
            }
            Self::PreconditionFailed { current: None } => f.write_str("the key is absent"),
            Self::Fenced { .. } => f.write_str("the fencing token is not current"),
            Self::WriterExpired => f.write_str("the writer has expired, or belongs to another shard"),
            Self::OpIdReused => f.write_str("the operation id was already used"),
            Self::HistoryLost => f.write_str(
                "the session token is newer than the shard, or the request id is older than a restore",
            ),
            Self::Compacted { oldest } => {
                write!(f, "the oldest retained revision is {oldest}")
            }
            Self::Lagged { .. } => f.write_str("the watcher fell behind"),
            Self::NotReady { reason } => write!(f, "the replica is not ready: {reason}"),
            Self::ShardHalted { file, offset } => {
                write!(f, "corruption in {file} at byte {offset}")
            }
            Self::DiskFull => f.write_str("a majority of replicas is low on disk space"),
            Self::BadRequest { field, message } => write!(f, "{field}: {message}"),
            Self::WrongCluster { actual } => write!(f, "this node belongs to cluster {actual}"),
            Self::UnsupportedVersion => f.write_str("the protocol version is not supported"),
            Self::DeadlineExceeded { stage } => write!(f, "the deadline passed while {stage}"),
            Self::Cancelled => f.write_str("cancelled by the caller"),
            Self::Unauthenticated => f.write_str("the caller is not authenticated"),
            Self::Forbidden => f.write_str("permission denied"),
            Self::Unimplemented => f.write_str(
                "not implemented in this version; upgrade all nodes, and then run `kvctl upgrade finish`",
            ),
            Self::Internal { id } => write!(f, "internal error {id}; see the node's log"),
        }
    }
}

/// The error of one attempt, as reported to the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    pub kind: ErrorKind,
    /// Whether this attempt may have changed anything.
    pub may_have_applied: MayHaveApplied,
    /// The suggested delay before a retry, in milliseconds; 0 means immediately.
    pub retry_after_ms: u32,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match crate::Limit::describe(&self.kind, self.retry_after_ms) {
            Some((_, text)) => f.write_str(&text),
            None => self.kind.fmt(f),
        }
    }
}

impl std::error::Error for Error {}

impl Error {
    /// Creates an error for an attempt that was definitely not applied.
    #[must_use]
    pub fn refused(kind: ErrorKind) -> Self {
        Self { kind, may_have_applied: MayHaveApplied::No, retry_after_ms: 0 }
    }

    /// Creates an error for an attempt that may have reached the log.
    #[must_use]
    pub fn unknown(kind: ErrorKind) -> Self {
        Self { kind, may_have_applied: MayHaveApplied::Unknown, retry_after_ms: 0 }
    }

    #[must_use]
    pub fn bad_request(field: &str, message: impl Into<String>) -> Self {
        Self::refused(ErrorKind::BadRequest { field: field.to_owned(), message: message.into() })
    }

    #[must_use]
    pub fn not_ready(reason: impl Into<String>) -> Self {
        Self::refused(ErrorKind::NotReady { reason: reason.into() })
    }

    /// Returns whether a retry may succeed. This does not mean that a retry is *safe*: a mutation without an operation
    /// id must not be retried after [`MayHaveApplied::Unknown`] (W3).
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(
            self.kind,
            ErrorKind::NotLeader { .. }
                | ErrorKind::StaleRoute { .. }
                | ErrorKind::Moving { .. }
                | ErrorKind::NoQuorum
                | ErrorKind::Overloaded
                | ErrorKind::NotReady { .. }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::MayHaveApplied::{No, Unknown, Yes};

    #[test]
    fn a_retried_operation_is_unapplied_only_if_every_attempt_is_unapplied() {
        assert_eq!(No.and_then(No), No);
        assert_eq!(No.and_then(Unknown), Unknown);
        assert_eq!(Unknown.and_then(No), Unknown);
        assert_eq!(Unknown.and_then(Yes), Yes);
        assert_eq!(Yes.and_then(No), Yes);
    }
}
