//! Single requests to a chosen address, for calls that have their own retry loop.

use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::Env;
use annulus_types::{NodeId, RoutingTable};

use super::Client;
use super::discovery::send_routes;
use crate::channels::{Channel, Deadline, Limits, ReplyFuture};
use crate::retry::Failure;

impl Client {
    pub(crate) fn env(&self) -> &Env {
        &self.inner.env
    }

    pub(crate) fn default_deadline(&self) -> Duration {
        self.inner.deadline
    }

    /// The deadline that the client was built with, which may exceed that of a request. Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn uncapped_deadline(&self) -> Duration {
        self.inner.uncapped_deadline
    }

    /// The routing table of the node at `addr`, if it provides one.
    pub(crate) async fn routes_at(&self, addr: &str) -> Option<RoutingTable> {
        let span = self.default_deadline();
        let limits = Deadline::after(&self.env().clock, span).limits(span);
        self.call_at(addr, limits, send_routes).await.ok()?.try_into().ok()
    }

    /// All known addresses of the cluster, best first, starting with the addresses of `node`.
    pub(crate) fn addresses_for(&self, node: Option<NodeId>) -> Vec<String> {
        let inner = &*self.inner;
        let mut addresses = inner.sources();
        if let Some(node) = node {
            let cache = inner.cache.lock();
            let mut own = inner.channels.connected(cache.cluster(), Some(node));
            let info = cache.table().and_then(|table| table.node(node));
            let info = info.filter(|_| own.is_empty() && !cache.is_bypassed(node, inner.now_us()));
            own.extend(info.map(|info| info.addr.clone()));
            addresses.sort_by_key(|addr| !own.contains(addr));
        }
        addresses
    }

    /// Sends one unary request to whichever node of the cluster is at `addr`.
    pub(crate) async fn call_at<R>(
        &self,
        addr: &str,
        limits: Limits,
        send: impl Fn(Channel, v1::RequestHeader, Limits) -> ReplyFuture<R>,
    ) -> Result<R, Failure> {
        let inner = &*self.inner;
        let header = v1::RequestHeader::from(&inner.header());
        let to = inner.cache.lock().any_node_at(addr);
        let send = |channel, limits| send(channel, header.clone(), limits);
        inner.channels.call(to, 0, limits, send).await
    }
}
