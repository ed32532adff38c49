//! Tests of production nodes and clients over slow links and misdirected addresses, in simulated time.

mod broken_link;
mod cluster;
mod reachability;
mod slow_clients;
mod slow_peers;
mod snapshots;
mod transactions;
mod wan;
mod watches;

const fn ms(millis: u64) -> std::time::Duration {
    std::time::Duration::from_millis(millis)
}
