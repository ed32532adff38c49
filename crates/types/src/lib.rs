//! The core types of Annulus: ids, tokens, revisions, consistency modes, receipts, routes, errors and limits.
//!
//! This crate does no I/O, spawns no tasks and reads no clock, so every other crate can depend on it. Wire conversions
//! are in `annulus-proto`, and disk encodings are next to the code that owns each file. The exception is the session
//! token ([`session`]): client and server share its encoding, and it is opaque to everything in between.

pub mod counter;
pub mod disk;
pub mod error;
pub mod features;
pub mod halt;
pub mod ids;
pub mod lease;
pub mod limits;
mod overload;
pub mod range;
pub mod receipt;
pub mod reserved;
pub mod routes;
pub mod session;
pub mod token;

pub use disk::DiskReserve;
pub use error::{Error, ErrorKind, MayHaveApplied};
pub use ids::{
    ClusterId, Epoch, GroupId, NamespaceId, NodeId, ReplicaId, Revision, ShardId, TableVersion,
};
pub use lease::{Fence, LeaseId, Owner};
pub use overload::{COMPACTION, Limit, REQUEST_IDS, REQUEST_MEMORY, SNAPSHOTS};
pub use range::KeyRange;
pub use receipt::{Consistency, Mode, Receipt, Role, ServedBy};
pub use routes::{GroupRoute, MemberRole, MemberRoute, NodeInfo, RoutingTable, ShardRoute};
pub use session::{BadSessionToken, SessionError, SessionToken};
pub use token::{Token, routing_key, token_of};
