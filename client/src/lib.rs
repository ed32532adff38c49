//! The Rust client for Annulus, a sharded, replicated key-value store.
//!
//! ```no_run
//! # async fn example() -> Result<(), annulus_client::Error> {
//! use annulus_client::{Client, Consistency};
//!
//! let client = Client::connect(["127.0.0.1:7400"]).await?;
//! let written = client.put("greeting", "hello").await?;
//! let found = client.get("greeting").consistency(Consistency::Any).await?;
//! println!("{:?} at {}", found.value, found.version);
//! client.delete("greeting").if_version(written.version).await?;
//!
//! client.put("code", "4711").ttl(std::time::Duration::from_secs(30)).await?;
//! client.incr("visits", 1).max(1_000).await?;
//! let moved = client.batch().delete("{ada}:draft").put("{ada}:final", "text");
//! moved.expect_present("{ada}:draft").await?;
//! client.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! Each call is a builder that is sent when you await it. Create one [`Client`] and clone it. Concurrent calls to a
//! node share a stream and are batched, so one busy client is much cheaper than many separate ones.
//!
//! # Routing
//!
//! Each key hashes to a shard, and each shard is hosted by a Raft group with replicas on several nodes. The client
//! caches a routing table. It sends mutations and linearizable reads to the group's leader, and spreads other reads
//! across the replicas by a [`ReplicaPolicy`]. A stale route only costs a redirect, and the client refreshes the table
//! when a reply announces a newer one.
//!
//! One reachable endpoint is enough. The client verifies the identity of the node at an advertised address before using
//! it. If the address is unreachable or leads elsewhere, another node forwards the call.
//!
//! A slow link does not abort an attempt before the call's deadline. The client abandons an unresponsive node only when
//! probes show that the node or the connection is dead, which takes about 300 ms on a fast network.
//!
//! # Read consistency
//!
//! | [`Consistency`] | served by | guarantee |
//! | --- | --- | --- |
//! | `Linearizable` (default) | the leader | includes every write acknowledged before the read |
//! | `Session` | any replica | includes everything that the [`Session`] has written or read in the shard |
//! | `Bounded(limit)` | any replica | includes every write acknowledged more than `limit` ago |
//! | `Any` | any replica | returns a state that the shard had at some point |
//!
//! If a replica is too stale for a session or bounded read, the client tries the other replicas, the leader last, until
//! the deadline. Every result includes a [`Receipt`] that shows which replica served it and at which revision.
//!
//! # Exactly-once mutations
//!
//! A mutation such as a put or a transaction takes effect at most once, no matter how often the client retries it.
//! Before its first mutation in a shard, the client opens a *writer* there, which takes one extra request. The writer
//! and a sequence number form each mutation's *operation id*. The shard stores results by id and answers a retry with
//! the original result. Clones share their writers. At most 1,024 mutations per shard are in flight, and further ones
//! wait.
//!
//! A writer expires ten minutes after its last use, or ends when you call [`Client::close`]. The next mutation opens a
//! new one. A mutation that may already have been applied is never resent under a new writer, because it could then be
//! applied twice. [`Builder::exactly_once`] disables operation ids.
//!
//! # Transactions
//!
//! [`Client::txn`] changes any keys atomically, [`Client::txn_get`] reads them at one instant, and [`Client::transact`]
//! runs a closure that does both. See `docs/transactions.md`. [`Client::snapshot`] reads any number of keys at one
//! instant.
//!
//! # Time to live
//!
//! A key written with [`Put::ttl`] stays readable until its shard deletes it, which can happen late but never early.
//! [`Client::expire`] and [`Client::persist`] change the TTL alone. See "Time to live" in `docs/protocol.md`.
//!
//! # Watches, leases and locks
//!
//! [`Client::watch`] streams changes, a [`Lease`] deletes its keys when its owner is gone, and [`Client::lock`] gives a
//! fencing token for [`Put::fence`]. See `docs/watches.md` and `docs/leases.md`.
//!
//! # TLS and authentication
//!
//! Pass a [`ClientTls`] to [`Builder::tls`]. The client authenticates with the certificate in it, or with
//! [`Builder::token`]. Certificate and token files can be replaced while the client runs.
//!
//! # Errors and retries
//!
//! [`Error::may_have_applied`] reports whether any attempt of a failed call may have changed data. The client retries
//! only when that is safe:
//!
//! - **Reads** are retried after any transient error.
//! - **Mutations** are also retried after an unknown outcome, under the same operation id. The last quarter of the
//!   deadline, at most 500 ms, is reserved for asking the shard about the outcome. If the mutation was applied, the
//!   call succeeds. If not, the shard rejects it from then on, and the error reports [`MayHaveApplied::No`].
//! - **Mutations without an operation id** are retried only while no attempt can have been applied, for example after a
//!   refused connection. An unknown outcome is returned immediately.
//!
//! If the outcome remains unknown, [`Error::op`] holds the operation id. Any process can pass it to
//! [`Client::op_status`] for ten minutes, or for at least one if the shard's writer table is full.
//!
//! The backoff between attempts starts at 20 ms and doubles up to 200 ms, with jitter. Up to three consecutive
//! redirects are followed without a backoff. Once one call finds a newly elected leader, all calls for that group stop
//! waiting. A [retry budget](Builder::retry_budget) slows the retries down during overload or a long outage.
//!
//! Retries stop at the call's deadline, which defaults to 5 s and is capped at 60 s. A call that reached no leader by
//! then fails with [`ErrorKind::NoQuorum`] and [`MayHaveApplied::No`].
//!
//! # Caching and background work
//!
//! The client caches values only in a [`Cache`] that you create. It verifies the checksum of every value that it reads.
//! It refreshes routes and opens writers only on demand. One background task per connection reads replies, one per
//! unreachable node probes that node, one per [`Cache`] follows its watch, and one per [`Backup`] or [`Lease`] keeps it
//! alive. One per [`Snapshot`] closes it.

#![deny(missing_docs)]

mod admin;
#[doc(hidden)]
pub mod agreement;
mod backup;
mod cache;
mod cached;
mod calls;
mod channels;
mod client;
mod delete_range;
mod error;
mod explain;
mod forwarding;
mod lease;
mod lock;
#[doc(hidden)]
pub mod lost_nodes;
mod op_id;
mod pipeline;
mod poll;
mod rerun_queues;
mod retry;
mod routes;
mod scan;
mod session;
mod snapshot;
mod stats;
#[cfg(feature = "testing")]
pub mod testing;
mod transact;
pub mod types;
mod watch;
mod watch_link;
mod wire;
mod writers;

pub use admin::Admin;
pub use annulus_proto::convert::{IncrResult, OpState};
/// The cluster status returned by [`Client::status`].
pub use annulus_proto::v1::StatusReply;
/// The kinds of [`NodeChange`].
pub use annulus_proto::v1::node_change::Change as NodeChangeKind;
/// A message type used by [`Admin`].
pub use annulus_proto::v1::{
    Move, MoveKind, MoveState, NodeChange, NodeOverview, NodeState, OverviewReply, SettingsChange,
};
pub use annulus_tls::{ClientTls, TlsError};
pub use annulus_types::{
    ClusterId, Consistency, ErrorKind, Fence, KeyRange, LeaseId, Limit, MayHaveApplied, Mode,
    NodeId, Receipt, Revision, Role, RoutingTable, ServedBy, ShardId, Token,
};
pub use backup::{Backup, BackupEntry, BackupPage, BackupShard};
#[doc(hidden)]
pub use backup::{Mark, MarkError, MarkShard, Marks};
pub use bytes::Bytes;
pub use cache::{Cache, CacheBuilder, CacheStats, Cached, Source};
pub use calls::*;
pub use client::{Builder, Client};
pub use delete_range::{DeleteRange, RangeDeleted};
pub use error::Error;
pub use explain::{Explainer, Explanation, Stage};
pub use lease::*;
pub use lock::*;
pub use op_id::{OpIdText, ParseOpIdError};
pub use routes::{ReplicaPolicy, ring_walk};
pub use scan::{Count, KeyCount, Scan, ScanEntry, ScanPage};
pub use session::Session;
pub use snapshot::{OpenSnapshot, Snapshot};
pub use stats::Stats;
pub use transact::{Transact, Transaction, TxnScan, TxnValue};
pub use watch::*;
