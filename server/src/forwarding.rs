//! Forwards the calls of clients that cannot route them.
//!
//! The Annulus client sends its routing table version in the header and follows redirects. A client built from stock
//! gRPC stubs has no table, so any node serves it: locally if possible, otherwise through the right node. That node
//! admits the call like any other, with the rights of the user in `on_behalf_of`, and never forwards it again. Scans,
//! counts and range deletes are authorized only here, and then run with the node's own rights, unless they read a
//! snapshot.
//!
//! The services reach other nodes through [`Forward`], which the node implements with the client library.
//!
//! Invariant (W4): a call is forwarded only after a local rejection that proves it was not applied.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::multi::Items;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::{Error, ErrorKind, MayHaveApplied, NodeId, Token};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use tokio::sync::{OwnedSemaphorePermit, watch};

/// The replies of a forwarded watch.
pub type Updates<T> = BoxStream<'static, Result<T, Error>>;

/// Waits for a number of bytes of the budget for forwarded events.
pub type Reserve = Arc<dyn Fn(usize) -> BoxFuture<'static, OwnedSemaphorePermit> + Send + Sync>;

/// Counts the bytes of values that have arrived. An error ends the read.
pub type CountValues<'a> = &'a (dyn Fn(usize) -> Result<(), Error> + Sync);

/// Whether another node may be able to serve a call that this node rejected with `error`.
pub(crate) fn should_forward(error: &Error) -> bool {
    let concerns_node = matches!(
        error.kind,
        ErrorKind::NotLeader { .. }
            | ErrorKind::StaleRoute { .. }
            | ErrorKind::Moving { .. }
            | ErrorKind::NotReady { .. }
            | ErrorKind::TooStale { .. }
    );
    concerns_node && error.may_have_applied == MayHaveApplied::No
}

/// Sends calls to the nodes that can serve them.
pub trait Forward: Send + Sync {
    /// Forwards a call and waits at most `limit` for the reply.
    fn forward(&self, call: Call, limit: Duration) -> BoxFuture<'_, Result<Answer, Error>>;

    /// The leader of the shard that owns `token`, as far as the forwarded calls have shown.
    fn known_leader(&self, token: Token) -> Option<NodeId>;

    /// Reads keys within `limit`, those of each shard from one state. It stops once the values reach the request's
    /// `max_reply_bytes`, but may return more.
    fn multi_get<'a>(
        &'a self,
        request: v1::MultiGetRequest,
        limit: Duration,
        count: CountValues<'a>,
    ) -> BoxFuture<'a, Result<Items, Error>>;

    /// Collects one page of a scan from all shards, within `limit`.
    fn scan(
        &self,
        request: v1::ScanRequest,
        limit: Duration,
    ) -> BoxFuture<'_, Result<v1::ScanReply, Error>>;

    /// Counts keys in all shards, within `limit`.
    fn count(
        &self,
        request: v1::CountRequest,
        limit: Duration,
    ) -> BoxFuture<'_, Result<v1::CountReply, Error>>;

    /// Deletes a range from all shards, within `limit`.
    fn delete_range(
        &self,
        request: v1::DeleteRangeRequest,
        limit: Duration,
    ) -> BoxFuture<'_, Result<v1::DeleteRangeReply, Error>>;

    /// Runs a watch over all its shards. `progress` holds the caller's latest request for progress.
    fn watch(
        &self,
        request: v1::WatchRequest,
        progress: watch::Receiver<u64>,
        reserve: Reserve,
    ) -> BoxFuture<'_, Result<Updates<v1::WatchReply>, Error>>;

    /// Relays a part of a watch to the leader of its shards.
    fn watch_part(
        &self,
        part: v1::WatchPart,
        progress: watch::Receiver<u64>,
        reserve: Reserve,
    ) -> BoxFuture<'_, Result<Updates<v1::WatchUpdate>, Error>>;
}
