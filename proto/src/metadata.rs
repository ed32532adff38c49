//! gRPC metadata shared by the client library and the nodes. Nodes of older releases ignore all of it.

/// On a request: how long the node may work after it has received the whole message, in the format of `grpc-timeout`.
/// Unlike the deadline, it excludes the time on the network.
pub const WORK_TIMEOUT: &str = "annulus-work-timeout";
/// On a `Routes.Get` request: asks for the node's identity. The table in the reply holds only the cluster id.
pub const PROBE: &str = "annulus-probe";
/// On the reply to a probe: the node's id.
pub const NODE: &str = "annulus-node";
/// On the reply to a probe: the ids of the peers that answer the node's pings, separated by commas.
pub const LIVE_PEERS: &str = "annulus-live-peers";
/// The prefix of a node's `user-agent`.
pub const NODE_AGENT: &str = "annulus-node";
