//! Starts and stops a gateway, and accepts its connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{ClientTls, ErrorKind};
use annulus_runtime::{Env, Listener, OnEnd, Stream};
use annulus_tls::ServerTls;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::connection::{self, Connection};
use crate::gateway::Gateway;
use crate::http;
use crate::metrics::Metrics;
use crate::session::Session;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The HTTP connections, and likewise the connections beyond the limit that are being told so.
const MAX_BRIEF_CONNECTIONS: usize = 64;

#[derive(Debug)]
pub struct Options {
    pub listen: SocketAddr,
    pub http_listen: Option<SocketAddr>,
    pub tls: Option<ServerTls>,
    pub max_connections: usize,
    /// The most that all connections may hold together.
    pub memory_bytes: usize,
    pub endpoints: Vec<String>,
    pub cluster_tls: Option<ClientTls>,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on {0}: {1}")]
    Listen(SocketAddr, std::io::Error),
    #[error("cannot use the cluster: {0}")]
    Cluster(annulus_client::Error),
    #[error(transparent)]
    Metrics(#[from] prometheus::Error),
}

/// A running gateway. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Server {
    gateway: Arc<Gateway>,
    tls: Option<Arc<ServerTls>>,
}

impl Server {
    /// Succeeds even if the cluster is unreachable, unless the options are at fault.
    pub async fn start(env: Env, options: Options) -> Result<Self, StartError> {
        let gateway = Gateway::new(
            env.clone(),
            Metrics::new()?,
            options.memory_bytes,
            options.endpoints,
            options.cluster_tls,
        );
        let gateway = Arc::new(gateway.map_err(StartError::Cluster)?);
        let server = Self { gateway: Arc::clone(&gateway), tls: options.tls.map(Arc::new) };
        let listen = async |addr| {
            env.network.listen(addr).await.map_err(|error| StartError::Listen(addr, error))
        };
        let listener = listen(options.listen).await?;
        if let Some(addr) = options.http_listen {
            env.tasks.spawn_until_stop(
                "redis http port",
                server.clone().serve_http(listen(addr).await?),
            );
        }
        let mut problem = match gateway.probe().await {
            Err(error) if matches!(error.kind, ErrorKind::BadRequest { .. }) => {
                return Err(StartError::Cluster(error));
            }
            result => report(result, None),
        };
        tracing::info!(addr = %listener.local_addr(), "the Redis gateway is listening");
        env.tasks.spawn_until_stop(
            "redis port",
            server.clone().serve_redis(listener, options.max_connections),
        );
        env.tasks.spawn_until_stop("redis probe", async move {
            loop {
                sleep(PROBE_INTERVAL).await;
                problem = report(gateway.probe().await, problem.as_deref());
            }
        });
        Ok(server)
    }

    /// Finishes the commands that have started, and closes all connections.
    pub async fn stop(self, reason: &str) {
        self.gateway.env.tasks.request_stop(reason);
        self.gateway.env.tasks.wind_down(STOP_TIMEOUT).await;
        self.gateway.close().await;
    }

    async fn serve_redis(self, listener: Arc<dyn Listener>, max_connections: usize) {
        let [slots, refusals] =
            [max_connections, MAX_BRIEF_CONNECTIONS].map(|count| Arc::new(Semaphore::new(count)));
        for id in 1..=i64::MAX {
            let (stream, remote) = accept(&*listener).await;
            let server = self.clone();
            let slot = Arc::clone(&slots).try_acquire_owned();
            let is_admitted = slot.is_ok();
            if !is_admitted {
                self.gateway.metrics.count_closed("max_connections");
            }
            let Ok(permit) = slot.or_else(|_| Arc::clone(&refusals).try_acquire_owned()) else {
                continue;
            };
            self.gateway.env.tasks.spawn("redis connection", OnEnd::Ignore, async move {
                let (_permit, metrics) = (permit, &server.gateway.metrics);
                let Some(stream) = server
                    .secure(stream, b"-ERR this gateway requires TLS; use rediss:// or --tls\r\n")
                    .await
                else {
                    return;
                };
                if !is_admitted {
                    return connection::close(stream, b"-ERR max number of clients reached\r\n")
                        .await;
                }
                metrics.connections.inc();
                let session = Session::new(Arc::clone(&server.gateway), id);
                Connection::new(session, remote).serve(stream).await;
                metrics.connections.dec();
            });
        }
    }

    async fn serve_http(self, listener: Arc<dyn Listener>) {
        let slots = Arc::new(Semaphore::new(MAX_BRIEF_CONNECTIONS));
        loop {
            let permit = Arc::clone(&slots).acquire_owned().await;
            let (stream, remote) = accept(&*listener).await;
            let server = self.clone();
            self.gateway.env.tasks.spawn("redis http connection", OnEnd::Ignore, async move {
                let (_permit, refusal) =
                    (permit, b"HTTP/1.0 400 Bad Request\r\n\r\nthis port requires TLS\n");
                if let Some(stream) = server.secure(stream, refusal).await {
                    http::serve(stream, remote, &server.gateway.metrics).await;
                }
            });
        }
    }

    async fn secure(&self, stream: Stream, refusal: &[u8]) -> Option<Stream> {
        let Some(tls) = &self.tls else { return Some(stream) };
        tls.accept(stream, refusal)
            .await
            .inspect_err(|_| self.gateway.metrics.count_closed("tls"))
            .ok()
    }
}

/// Logs the result of a probe if it differs from the `last` problem. Returns its problem.
fn report(result: Result<(), annulus_client::Error>, last: Option<&str>) -> Option<String> {
    let problem = result.err().map(|error| error.to_string());
    match problem.as_deref() {
        same if same == last => {}
        Some(error) => tracing::warn!(error, "no usable node responds at --endpoints"),
        None => tracing::info!("a node responds"),
    }
    problem
}

async fn accept(listener: &dyn Listener) -> (Stream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => tracing::debug!(%error, "failed to accept a connection"),
        }
        sleep(ACCEPT_RETRY_DELAY).await;
    }
}
