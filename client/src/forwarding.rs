//! Forwarding: a node runs a call for a caller that does not route it. This library plays both parts.
//!
//! - `caller` has the scans, counts and watches of a [forwarding](crate::Builder::forwarding) client, which leaves the
//!   merging of shards to its endpoint. Its other calls take the usual retry loop, with the endpoint as their target.
//! - `proxy` is what the node runs for such a caller, or for stock gRPC stubs: the `forward` methods of the client.

pub(crate) mod caller {
    mod scan;
    pub(crate) mod watch;
}
mod proxy;
