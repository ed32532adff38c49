//! Remembers the clients that use plain text although the node has certificates. `tls-mode require` would refuse them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use annulus_auth::Connection;
use annulus_proto::v1;
use annulus_runtime::Clock;
use hyper::Request;
use hyper::header::USER_AGENT;
use parking_lot::Mutex;

const MAX_CONNECTIONS: usize = 256;
const MAX_REPORTED_HOSTS: usize = 16;
const MAX_USER_AGENT_BYTES: usize = 64;
/// How long a closed connection is reported after its last request.
const MEMORY_US: u64 = 60_000_000;
/// Probes do not count, because their configuration changes together with the node's.
const HEALTH_CHECKS: [&str; 3] = ["/grpc.health.v1.Health/", "/healthz", "/readyz"];

pub struct PlainTextClients {
    clock: Clock,
    connections: Mutex<BTreeMap<SocketAddr, Seen>>,
}

struct Seen {
    connection: Weak<Connection>,
    last_request_us: u64,
    user_agent: String,
}

impl Seen {
    fn is_open(&self) -> bool {
        self.connection.strong_count() > 0
    }
}

impl PlainTextClients {
    pub fn new(clock: Clock) -> Self {
        Self { clock, connections: Mutex::default() }
    }

    /// Notes a request on the client port or the HTTP port. The connection counts as open until it is dropped.
    pub fn record<B>(&self, connection: &Arc<Connection>, request: &Request<B>) {
        let Some(addr) = connection.remote.filter(|_| connection.skips_tls) else { return };
        if HEALTH_CHECKS.iter().any(|path| request.uri().path().starts_with(path)) {
            return;
        }
        let last_request_us = self.clock.monotonic_us();
        let mut all = self.connections.lock();
        if let Some(seen) = all.get_mut(&addr).filter(|seen| seen.is_open()) {
            seen.last_request_us = last_request_us;
            return;
        }
        if all.len() >= MAX_CONNECTIONS {
            // Prefer an entry of the same host, so that one busy host cannot hide the others.
            let worth = |(other, seen): &(&SocketAddr, &Seen)| {
                (other.ip() != addr.ip(), seen.is_open(), seen.last_request_us)
            };
            let evicted = all.iter().min_by_key(worth).map_or(addr, |(other, _)| *other);
            all.remove(&evicted);
        }
        let agent = request.headers().get(USER_AGENT).and_then(|it| it.to_str().ok());
        let user_agent = agent.unwrap_or_default().chars().take(MAX_USER_AGENT_BYTES).collect();
        all.insert(
            addr,
            Seen { connection: Arc::downgrade(connection), last_request_us, user_agent },
        );
    }

    /// Returns one connection of each host, most recent first.
    pub fn report(&self) -> Vec<v1::PlainTextClient> {
        let now_us = self.clock.monotonic_us();
        let mut all = self.connections.lock();
        all.retain(|_, seen| seen.is_open() || now_us < seen.last_request_us + MEMORY_US);
        let mut recent: Vec<_> = all.iter().collect();
        recent.sort_by_key(|(_, seen)| std::cmp::Reverse(seen.last_request_us));
        let mut hosts = BTreeSet::new();
        recent.retain(|(addr, _)| hosts.insert(addr.ip()));
        let client = |(addr, seen): (&SocketAddr, &Seen)| v1::PlainTextClient {
            addr: addr.to_string(),
            user_agent: seen.user_agent.clone(),
        };
        recent.into_iter().take(MAX_REPORTED_HOSTS).map(client).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn call(
        clients: &PlainTextClients,
        addr: &str,
        skips_tls: bool,
        path: &str,
    ) -> Arc<Connection> {
        let remote = addr.parse().ok();
        let connection = Arc::new(Connection { remote, skips_tls, ..Connection::default() });
        clients.record(&connection, &Request::get(path).body(()).unwrap());
        connection
    }

    fn addrs(clients: &PlainTextClients) -> Vec<String> {
        clients.report().into_iter().map(|client| client.addr).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn host_is_listed_while_connected_and_for_a_minute_after_its_last_request() {
        let clients = PlainTextClients::new(Clock::simulated(1_000, 0));
        call(&clients, "10.0.0.1:1", false, "/metrics");
        for probe in ["/readyz", "/healthz", "/grpc.health.v1.Health/Check"] {
            call(&clients, "10.0.0.2:1", true, probe);
        }
        let _watcher = call(&clients, "10.0.0.3:1", true, "/annulus.v1.Watch/Watch");
        call(&clients, "10.0.0.4:1", true, "/metrics");
        tokio::time::advance(Duration::from_secs(1)).await;
        for port in 1..1_000 {
            call(&clients, &format!("10.0.0.5:{port}"), true, "/metrics");
        }
        assert_eq!(clients.connections.lock().len(), MAX_CONNECTIONS);
        assert_eq!(addrs(&clients)[1..], ["10.0.0.3:1", "10.0.0.4:1"]);
        tokio::time::advance(Duration::from_secs(61)).await;
        assert_eq!(addrs(&clients), ["10.0.0.3:1"]);
    }
}
