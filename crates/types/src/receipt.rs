//! The consistency levels of reads, and the receipt in every response, which says how the request was served.

use std::fmt;
use std::time::Duration;

use crate::{Epoch, NodeId, ReplicaId, Revision, ShardId, TableVersion};

/// The consistency level requested by a read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Returns the latest acknowledged state, or fails.
    #[default]
    Linearizable,
    /// Returns a state at least as new as the session token.
    Session,
    /// Returns a state no staler than the limit, or fails with `TooStale`.
    Bounded(Duration),
    /// Returns the state of any replica that has caught up at least once and has no known corruption.
    Any,
}

/// The mode in which a request was served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// A mutation.
    Write,
    Linearizable,
    Session,
    Bounded,
    Any,
}

/// The Raft role of the replica that served a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    /// Votes, but is not the leader.
    Follower,
    /// Receives the log, but does not vote.
    Learner,
}

/// The mechanism that guarantees the consistency of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServedBy {
    /// The leader served the read under a valid lease (R1 b).
    Lease,
    /// The leader confirmed its leadership with a heartbeat round that started after the request arrived (R1 d).
    ReadIndex,
    /// The replica read its local state without contacting other replicas.
    Local,
    /// The request was committed through the Raft log, as all mutations are.
    Log,
}

macro_rules! words {
    ($type:ident { $($variant:ident => $word:literal),* $(,)? }) => {
        impl $type {
            /// Returns the name used in JSON, logs and metrics.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word),* }
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
}

words!(Mode { Write => "write", Linearizable => "linearizable", Session => "session", Bounded => "bounded", Any => "any" });
words!(Role { Leader => "leader", Follower => "follower", Learner => "learner" });
words!(ServedBy { Lease => "lease", ReadIndex => "read_index", Local => "local", Log => "log" });

/// Describes which replica served a request, how, and from which state. A message has one receipt per shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub mode: Mode,
    /// The shard that was read or changed.
    pub shard: ShardId,
    /// The version of the shard's route when the request was served.
    pub epoch: Epoch,
    /// The node that served the request.
    pub node: NodeId,
    /// The replica that served the request.
    pub replica: ReplicaId,
    pub role: Role,
    pub served_by: ServedBy,
    /// The group's Raft term.
    pub term: u64,
    /// The shard's revision in exactly the state that was read or written (R3).
    pub revision: Revision,
    /// The maximum age of the data in microseconds, or `None` if unknown.
    pub staleness_bound_us: Option<u64>,
    /// The shard's replicated clock when the request was served, in milliseconds (W5).
    pub shard_time_ms: u64,
    /// The version of the node's routing table.
    pub table_version: TableVersion,
}
