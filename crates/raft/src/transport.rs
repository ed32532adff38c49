//! Communication between replicas: Raft messages over the peer links, and snapshot transfers.

pub(crate) mod client;
mod seed;
pub(crate) mod server;
mod snapshot_receiver;
mod snapshot_sender;
