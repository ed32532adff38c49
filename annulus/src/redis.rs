//! `annulus redis`: runs the Redis gateway until a signal stops it.

use std::path::PathBuf;

use annulus_client::ClientTls;
use annulus_redis::{Options, Server, StartError};
use annulus_runtime::Env;
use annulus_runtime::logging::LogLevel;
use annulus_runtime::shutdown::StopSignals;
use annulus_text::units::count_in;
use annulus_tls::ServerTls;
use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};

use crate::config::{ByteSize, ListenAddr, LogFormat};
use crate::stderr;

/// Kept free for connections to nodes, refusals and the HTTP port.
const RESERVED_FILES: u64 = 512;
/// Fits the largest request, block or reply of one connection.
const MIN_MEMORY: ByteSize = ByteSize(64 << 20);

#[derive(Debug, clap::Args)]
pub struct RedisArgs {
    /// Where Redis clients connect
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:6379")]
    listen: ListenAddr,
    /// Nodes of the cluster, separated by commas
    #[arg(long, value_name = "ADDRS", env = "ANNULUS_ENDPOINTS", default_value = "127.0.0.1:7400")]
    #[arg(value_delimiter = ',')]
    endpoints: Vec<String>,
    /// Connect to the nodes with TLS, and trust this CA
    #[arg(long, value_name = "FILE", env = "ANNULUS_CA")]
    ca: Option<PathBuf>,
    /// Serve only TLS, with this certificate
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The key of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Allow an address beyond loopback without TLS
    #[arg(long)]
    insecure: bool,
    /// Serve /healthz, /readyz, /metrics and /log-level here
    #[arg(long, value_name = "ADDR")]
    http_listen: Option<ListenAddr>,
    /// Refuse clients beyond this number
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = count_in(1..=1_000_000_u64))]
    max_connections: u64,
    /// The memory that all connections may hold together; at least 64MiB
    #[arg(long, value_name = "SIZE", default_value = "1GiB")]
    memory: ByteSize,
    /// The log format: text or json
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// The least severe messages that are logged: error, warn, info or debug
    #[arg(long, value_name = "LEVEL", env = "ANNULUS_LOG_LEVEL", default_value = "info")]
    pub log_level: LogLevel,
}

impl RedisArgs {
    fn into_options(self, open_files: Option<u64>) -> anyhow::Result<Options> {
        anyhow::ensure!(self.memory >= MIN_MEMORY, "--memory must be at least {MIN_MEMORY}");
        let mut addresses = std::iter::once(&self.listen).chain(&self.http_listen);
        if let Some(addr) = addresses.find(|addr| !addr.get().ip().is_loopback())
            && self.tls_cert.is_none()
        {
            anyhow::ensure!(
                self.insecure,
                "{addr} is not a loopback address; pass --tls-cert and --tls-key, or --insecure on a trusted network"
            );
            tracing::warn!("--insecure: listening on non-loopback addresses without TLS");
        }
        let possible = open_files.map_or(u64::MAX, |files| files - RESERVED_FILES.min(files / 2));
        if possible < self.max_connections {
            tracing::warn!(
                possible,
                "the open file limit allows fewer connections than --max-connections"
            );
        }
        let tls = self.tls_cert.zip(self.tls_key).map(|(cert, key)| ServerTls::open(cert, key));
        Ok(Options {
            listen: self.listen.get(),
            http_listen: self.http_listen.map(|addr| addr.get()),
            tls: tls.transpose().context("--tls-cert and --tls-key")?,
            max_connections: self.max_connections.min(possible).try_into()?,
            memory_bytes: self.memory.0.try_into()?,
            endpoints: self.endpoints,
            cluster_tls: self.ca.map(ClientTls::from_ca_file).transpose().context("--ca")?,
        })
    }
}

/// Returns the exit code: 2 for bad flags, and 3 for any other failure to start.
pub async fn run(args: RedisArgs, open_files: Option<u64>) -> u8 {
    let (code, error) = match args.into_options(open_files) {
        Err(error) => (2, error),
        Ok(options) => match serve(options).await {
            Ok(code) => return code,
            Err(error) if matches!(error.downcast_ref(), Some(StartError::Cluster(_))) => {
                (2, error)
            }
            Err(error) => (3, error),
        },
    };
    stderr::print_and_flush(&format!("annulus: {error:#}"));
    code
}

async fn serve(options: Options) -> anyhow::Result<u8> {
    // As for a node, a closed terminal or a log rotation must not stop the process.
    let _hangup = signal(SignalKind::hangup())?;
    let mut signals = StopSignals::of_server()?;
    let env = Env::real()?;
    let server = tokio::select! {
        started = Server::start(env.clone(), options) => started?,
        _ = signals.next() => return Ok(0),
    };
    let (reason, code) = tokio::select! {
        name = signals.next() => (name.to_owned(), 0),
        reason = env.tasks.stop_requested() => (reason, 1),
    };
    tracing::info!(reason, "stopping");
    server.stop(&reason).await;
    Ok(code)
}
