//! Communication between replicas: Raft messages over the peer links, and snapshot transfers.

mod appends;
pub(crate) mod client;
pub(crate) mod requests;
mod seed;
pub(crate) mod server;
pub(crate) mod snapshot_receiver;
mod snapshot_sender;
