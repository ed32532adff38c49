//! The TLS handshakes of one port. Each runs in its own task, so a slow client delays no other.
//!
//! Their number is limited. At the limit, a handshake that has taken [`GRACE`] gives its place to a new connection, so
//! silent clients cannot hold all places until they time out.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use annulus_auth::Connection;
use annulus_tls::{NodeTls, Port, TlsError, handshake_failure};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

use crate::incoming::{Accepted, Sockets};

const MAX_CLIENT_HANDSHAKES: usize = 512;
/// The limit for the other ports, whose connections use the node's reserved file descriptors.
const MAX_OTHER_HANDSHAKES: usize = 64;
const GRACE: Duration = Duration::from_secs(1);
/// Anyone can cause a failed handshake, so at most one is logged in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// A connection and why its certificate was ignored, or an address and why its handshake failed.
type Outcome = Result<(Accepted, Option<TlsError>), (Option<SocketAddr>, io::Error)>;

pub(crate) struct Handshakes {
    tls: NodeTls,
    port: Port,
    tasks: JoinSet<Outcome>,
    /// The start of each unfinished handshake, oldest first.
    pending: VecDeque<(Instant, AbortHandle)>,
    last_logged: Option<Instant>,
}

impl Handshakes {
    pub(crate) fn new(tls: NodeTls, port: Port) -> Self {
        Self { tls, port, tasks: JoinSet::new(), pending: VecDeque::new(), last_logged: None }
    }

    /// Returns the next connection that completes its handshake. Cancel-safe.
    pub(crate) async fn next(&mut self, sockets: &mut Sockets) -> Accepted {
        let limit = match self.port {
            Port::Client => MAX_CLIENT_HANDSHAKES,
            _ => MAX_OTHER_HANDSHAKES,
        };
        loop {
            self.pending.retain(|(_, task)| !task.is_finished());
            let is_full = self.pending.len() >= limit;
            // Silent clients must not hold the last connections of the HTTP port, which are for health checks.
            let blocks_probes =
                matches!(self.port, Port::Http) && sockets.is_full() && !self.pending.is_empty();
            let oldest = self.pending.front().map_or_else(Instant::now, |(started, _)| *started);
            tokio::select! {
                biased;
                Some(joined) = self.tasks.join_next() => match joined {
                    Ok(Ok((accepted, ignored))) => {
                        let remote = accepted.connection.remote;
                        self.log("ignoring a client certificate", remote, ignored.as_ref());
                        return accepted;
                    }
                    Ok(Err((remote, error))) => {
                        self.log("a TLS handshake failed", remote, handshake_failure(&error));
                    }
                    Err(_aborted) => {}
                },
                () = sleep_until(oldest + GRACE), if is_full || blocks_probes => {
                    if let Some((_, task)) = self.pending.pop_front() {
                        task.abort();
                    }
                }
                socket = sockets.next(), if !is_full => self.start(socket),
            }
        }
    }

    fn start(&mut self, Accepted { stream, connection: plain, permit }: Accepted) {
        let (tls, port) = (self.tls.clone(), self.port);
        let task = self.tasks.spawn(async move {
            let accepted = Box::pin(tls.accept(stream, port)).await;
            let (stream, remote) = accepted.map_err(|error| (plain.remote, error))?;
            let connection = Connection {
                is_node: if remote.is_tls { remote.is_node } else { plain.is_node },
                common_name: remote.user,
                expires_at_s: remote.expires_at_ms.map(|ms| ms / 1_000),
                remote: plain.remote,
                skips_tls: !remote.is_tls,
            };
            Ok((Accepted { stream, connection, permit }, remote.ignored_certificate))
        });
        self.pending.push_back((Instant::now(), task));
    }

    /// Logs an event that has a cause. Port scans and TCP probes have none.
    fn log(&mut self, event: &str, remote: Option<SocketAddr>, cause: Option<&TlsError>) {
        if let (Some(remote), Some(cause)) = (remote, cause)
            && self.last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
        {
            self.last_logged = Some(Instant::now());
            tracing::warn!(%remote, %cause, "{event}");
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::Env;
    use annulus_tls::issue::{Authority, NODE_NAME, Validity};
    use annulus_tls::{ClientTls, NodeTlsOptions};
    use futures_util::future::join;
    use tokio::time::timeout;

    use super::*;
    use crate::incoming::{Acceptor, ClientSlots};

    #[tokio::test]
    async fn silent_clients_do_not_hold_all_connections_of_the_http_port() {
        let (dir, env) = (tempfile::tempdir().unwrap(), Env::real().unwrap());
        let ca = Authority::new("ca", Validity::days(1)).unwrap();
        ca.issued().write(dir.path(), "ca").unwrap();
        ca.node(&["127.0.0.1"], Validity::days(1)).unwrap().write(dir.path(), "node").unwrap();
        let options = NodeTlsOptions {
            cert: dir.path().join("node.pem"),
            key: dir.path().join("node.key"),
            ca: dir.path().join("ca.pem"),
            node_names: vec![NODE_NAME.to_owned()],
            ..NodeTlsOptions::default()
        };
        let client = ClientTls::from_ca_file(&options.ca).unwrap();
        let tls = NodeTls::open(&env, options).unwrap();
        let listener = env.network.listen(([127, 0, 0, 1], 0).into()).await.unwrap();
        let addr = listener.local_addr().to_string();

        // This gives the port 16 connections, which is below its limit on handshakes.
        let mut acceptor = Acceptor::new(listener, Port::Http, Some(tls), &ClientSlots::new(64));
        let mut silent = Vec::new();
        for _ in 0..16 {
            silent.push(env.network.connect(&addr).await.unwrap());
        }
        let network = client.wrap_http1(env.network);
        let probe = Box::pin(join(acceptor.next(), network.connect(&addr)));
        // The silent connections would time out only after 10 s.
        let (_accepted, connected) = timeout(Duration::from_secs(9), probe).await.unwrap();
        assert!(connected.is_ok());
    }
}
