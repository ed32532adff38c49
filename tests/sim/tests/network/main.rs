//! Real nodes and the real client over slow links and misleading addresses, in simulated time.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod cluster;
mod reachability;
mod slow_clients;
mod slow_peers;
mod wan;

const fn ms(millis: u64) -> std::time::Duration {
    std::time::Duration::from_millis(millis)
}
