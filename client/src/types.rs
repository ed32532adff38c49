//! The other types in this crate's signatures, so that a program can name them without further dependencies.
//!
//! The messages in [`v1`] grow with the protocol. Create them with `..Default::default()`, and match them with `..` and
//! a wildcard arm. The gRPC services in `v1`, and the messages that this crate's API does not use, are internal.
//!
//! ```
//! use annulus_client::types::futures_util::{StreamExt as _, stream::BoxStream};
//! use annulus_client::types::{GroupId, v1};
//! use annulus_client::{Admin, Error, RoutingTable, WatchEvent, Watcher};
//!
//! fn first_events(watcher: Watcher) -> BoxStream<'static, Result<WatchEvent, Error>> {
//!     watcher.stream().take(10).boxed()
//! }
//!
//! async fn quotas(admin: &Admin) -> Result<Vec<v1::QuotaUsage>, Error> {
//!     Ok(admin.quotas().await?.quotas)
//! }
//!
//! fn has_group(table: &RoutingTable, id: GroupId) -> bool {
//!     table.group(id).is_some()
//! }
//! ```

pub use annulus_proto::v1;
pub use annulus_types::ids::ParseClusterIdError;
pub use annulus_types::{
    Epoch, Error, GroupId, GroupRoute, MemberRole, MemberRoute, NodeInfo, ReplicaId, ShardRoute,
    TableVersion,
};
pub use {bytes, futures_util, prost};

/// The types of [`Builder::env`](crate::Builder::env) and [`Builder::network`](crate::Builder::network).
pub mod runtime {
    pub use annulus_runtime::{
        Blocking, BootTime, ByteStream, Clock, Disk, DiskFile, DiskLock, Env, Listener, Network,
        OnEnd, Open, Random, Space, Stream, Tasks,
    };
}
