//! A node's TLS: accepting on its ports, dialing its peers, and reloading its files.
//!
//! Each connection verifies the remote chain again after a reload, and when a certificate in it expires. If the
//! identity no longer holds, the next read or write fails. Closing the connection, unlike refusing its calls, makes the
//! remote reconnect with its renewed certificate.

mod loaded;
mod reload;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use annulus_runtime::{
    Blocking, BootTime, ByteStream, Clock, Disk, Env, Listener, Network, Stream,
};
use arc_swap::{ArcSwap, ArcSwapOption};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, CommonState};
use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use self::loaded::{Files, Loaded};
pub use self::reload::RejectedFiles;
use crate::chain::Expiry;
use crate::error::{Side, TlsError, explain, explain_io, handshake_failure};
use crate::trust::{Remote, expires_at_ms, unix_time};
use crate::{dial, refuse, stream};

/// A change takes two polls to apply.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// The first byte of a TLS handshake record. No HTTP request starts with it.
pub(crate) const HANDSHAKE_RECORD: u8 = 0x16;

/// The phases of turning TLS on. A node may enter a phase once all nodes have reached the one before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsMode {
    /// Accepts TLS and plain text, and dials in plain text.
    Accept,
    /// Accepts TLS and plain text, and dials with TLS.
    Dial,
    /// Accepts only TLS, and dials with TLS.
    #[default]
    Require,
}

impl fmt::Display for TlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Accept => "accept",
            Self::Dial => "dial",
            Self::Require => "require",
        })
    }
}

impl FromStr for TlsMode {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<Self, TlsError> {
        [Self::Accept, Self::Dial, Self::Require]
            .into_iter()
            .find(|mode| mode.to_string() == text)
            .ok_or_else(|| TlsError(format!("expected accept, dial or require, got {text:?}")))
    }
}

/// The TLS settings of a node. At least one of `peer_ca` and `node_names` must be set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeTlsOptions {
    /// The node's certificate, followed by its intermediates.
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The CAs of client certificates, and of node certificates unless `peer_ca` is set.
    pub ca: PathBuf,
    /// The CAs of node certificates.
    pub peer_ca: Option<PathBuf>,
    /// The common names or DNS names that mark a node certificate.
    pub node_names: Vec<String>,
    pub mode: TlsMode,
    /// The DNS names and IP addresses that the node advertises. A reload must not lose any of them.
    pub hosts: Vec<String>,
}

/// One of a node's three ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// gRPC. A certificate is optional.
    Client,
    /// gRPC. A TLS connection needs a node certificate.
    Peer,
    /// HTTP/1.1. A certificate is optional, and an invalid one is ignored.
    Http,
}

/// The certificates of a running node. Cheap to clone.
#[derive(Clone)]
pub struct NodeTls(Arc<Shared>);

struct Shared {
    options: NodeTlsOptions,
    clock: Clock,
    disk: Arc<dyn Disk>,
    blocking: Blocking,
    loaded: ArcSwap<Loaded>,
    /// Counts the changes of `loaded`, and is incremented after each.
    generation: AtomicU64,
    /// What the last reload found on disk. Locked during a reload.
    last_read: Mutex<Option<Result<Files, TlsError>>>,
    rejected: ArcSwapOption<RejectedFiles>,
}

impl fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NodeTls").field(&self.0.options).finish()
    }
}

impl NodeTls {
    /// Reads the files, which blocks. Fails unless they hold a valid node certificate, its key and its CA.
    /// It has no side effects, so it also serves to check a configuration.
    pub fn open(env: &Env, options: NodeTlsOptions) -> Result<Self, TlsError> {
        let loaded = Loaded::new(Files::read(&*env.disk, &options)?, &options, &env.clock)?;
        Ok(Self(Arc::new(Shared {
            options,
            clock: env.clock.clone(),
            disk: Arc::clone(&env.disk),
            blocking: env.blocking,
            loaded: ArcSwap::from_pointee(loaded),
            generation: AtomicU64::new(0),
            last_read: Mutex::new(None),
            rejected: ArcSwapOption::empty(),
        })))
    }

    #[must_use]
    pub fn mode(&self) -> TlsMode {
        self.0.options.mode
    }

    /// Returns the first expiry among the node's certificate and the intermediates and CA that it needs.
    #[must_use]
    pub fn earliest_expiry(&self) -> Expiry {
        self.0.loaded.load().chain.expiry.clone()
    }

    /// Returns the time of [`Self::earliest_expiry`], in milliseconds since the Unix epoch.
    #[must_use]
    pub fn expires_at_ms(&self) -> u64 {
        self.0.loaded.load().chain.expiry.at_ms
    }

    /// Whether other nodes refuse the certificate because of its age. They ignore the dates of a trusted CA.
    #[must_use]
    pub fn is_expired(&self, now_ms: u64) -> bool {
        now_ms >= self.0.loaded.load().chain.refused_at_ms
    }

    /// Returns a digest of the trusted CAs. Their order, and renewals that keep name and key, do not change it.
    #[must_use]
    pub fn trust_fingerprint(&self) -> String {
        self.0.loaded.load().fingerprint.clone()
    }

    /// Returns why the files on disk are not in use, until they are repaired.
    #[must_use]
    pub fn rejected_files(&self) -> Option<RejectedFiles> {
        self.0.rejected.load().as_deref().cloned()
    }

    /// Returns whether there are [rejected files](Self::rejected_files).
    #[must_use]
    pub fn has_reload_error(&self) -> bool {
        self.0.rejected.load().is_some()
    }

    /// Applies the files if they have changed, and logs the result. An error is logged once, until it changes.
    pub async fn reload(&self) {
        self.check_files(false).await;
    }

    pub(crate) async fn check_files(&self, must_settle: bool) {
        let shared = Arc::clone(&self.0);
        // This fails only while the runtime shuts down.
        let _ = self.0.blocking.run(move || shared.reload(must_settle)).await;
    }

    /// Reloads the files within a second of their last change. Never returns.
    pub fn watch_files(&self) -> impl Future<Output = ()> + Send + use<> {
        let tls = self.clone();
        async move {
            loop {
                tls.check_files(true).await;
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns a network that connects only to nodes, with mutual TLS. [`TlsMode::Accept`] leaves `network` unchanged.
    #[must_use]
    pub fn wrap(&self, network: Arc<dyn Network>) -> Arc<dyn Network> {
        match self.mode() {
            TlsMode::Accept => network,
            TlsMode::Dial | TlsMode::Require => {
                Arc::new(PeerNetwork { tls: self.clone(), network, logged: Mutex::default() })
            }
        }
    }

    /// Performs the handshake of an incoming connection, or passes plain text through if the mode allows it.
    ///
    /// # Errors
    /// Fails if the connection is refused, breaks or takes more than 10 s. [`crate::handshake_failure`] finds the cause
    /// of a refusal, which the client has been told.
    pub async fn accept(&self, stream: Stream, port: Port) -> io::Result<(Stream, Remote)> {
        timeout(HANDSHAKE_TIMEOUT, Box::pin(self.negotiate(stream, port))).await?
    }

    async fn negotiate(&self, mut stream: Stream, port: Port) -> io::Result<(Stream, Remote)> {
        let mut start = [0; 3];
        stream.read_exact(&mut start).await?;
        let stream = stream::rewind(stream, &start);
        if start[0] == HANDSHAKE_RECORD {
            let acceptor = TlsAcceptor::from(self.0.loaded.load().server(port));
            let (error, stream) = match acceptor.accept(stream).into_fallible().await {
                Ok(stream) => {
                    let chain = remote_chain(stream.get_ref().1);
                    if port == Port::Http
                        && let Err(error) = self.0.verify(&chain)
                    {
                        let ignored_certificate = Some(explain(&error, Side::Client));
                        let remote =
                            Remote { is_tls: true, ignored_certificate, ..Remote::default() };
                        return Ok((Box::new(stream), remote));
                    }
                    return self.guard(stream, chain, Side::Client, port == Port::Peer);
                }
                Err(failed) => failed,
            };
            refuse::close(stream, &[]).await;
            return Err(explain_io(error, Side::Client));
        }
        if self.mode() != TlsMode::Require {
            return Ok((stream, Remote::default()));
        }
        // The HTTP/2 preface starts with "PRI".
        if &start == b"PRI" {
            refuse::grpc(stream).await;
        } else {
            refuse::http(stream).await;
        }
        Err(TlsError("the client uses plain text, but this port requires TLS".to_owned()).into())
    }

    /// Identifies the remote, and makes the stream fail once that identity no longer holds.
    fn guard(
        &self,
        stream: impl ByteStream + 'static,
        chain: Vec<CertificateDer<'static>>,
        side: Side,
        must_be_node: bool,
    ) -> io::Result<(Stream, Remote)> {
        let shared = Arc::clone(&self.0);
        let mut proof = shared.verify(&chain).map_err(|error| explain(&error, side))?;
        if must_be_node && !proof.remote.is_node {
            return Err(
                explain(&CertificateError::ApplicationVerificationFailure.into(), side).into()
            );
        }
        let remote = proof.remote.clone();
        let check = move || -> io::Result<()> {
            let generation = shared.generation.load(Ordering::Acquire);
            if generation != proof.generation || shared.clock.wall_ms() >= proof.until_ms {
                let renewed = shared.verify(&chain).ok().filter(|new| new.remote == proof.remote);
                proof = renewed.ok_or_else(|| {
                    let reason = "the remote certificate has expired or is no longer trusted";
                    io::Error::new(io::ErrorKind::ConnectionAborted, reason)
                })?;
            }
            Ok(())
        };
        Ok((stream::checked(stream, check), remote))
    }
}

fn remote_chain(connection: &CommonState) -> Vec<CertificateDer<'static>> {
    connection.peer_certificates().unwrap_or_default().to_vec()
}

/// A verified identity. It holds until the next reload or `until_ms`.
struct Proof {
    remote: Remote,
    generation: u64,
    until_ms: u64,
}

impl Shared {
    fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<Proof, rustls::Error> {
        // Read the generation first, so that a concurrent reload causes another check.
        let generation = self.generation.load(Ordering::Acquire);
        let now_ms = self.clock.wall_ms();
        let remote = self.loaded.load().trust.identify(chain, unix_time(now_ms))?;
        // A chain may include expired certificates that its verification did not need.
        let expiries = chain.iter().filter_map(expires_at_ms).filter(|at_ms| *at_ms > now_ms);
        Ok(Proof { remote, generation, until_ms: expiries.min().unwrap_or(u64::MAX) })
    }
}

#[derive(Debug)]
struct PeerNetwork {
    tls: NodeTls,
    network: Arc<dyn Network>,
    /// When the failure of each address was last logged. Entries are dropped after `LOG_INTERVAL`.
    logged: Mutex<BTreeMap<String, BootTime>>,
}

impl PeerNetwork {
    async fn dial(&self, addr: &str) -> io::Result<Stream> {
        let name = dial::name_of(addr)?;
        let stream = self.network.connect(addr).await?;
        let config = Arc::clone(&self.tls.0.loaded.load().dial);
        let stream = dial::handshake(config, name, stream).await?;
        let chain = remote_chain(stream.get_ref().1);
        Ok(self.tls.guard(stream, chain, Side::Server, true)?.0)
    }

    /// Logs the cause of a failed handshake, because callers treat it like any unreachable node.
    fn log_failure(&self, addr: &str, error: &io::Error) {
        let Some(cause) = handshake_failure(error) else { return };
        let (now, mut logged) = (self.tls.0.clock.boot(), self.logged.lock());
        logged.retain(|_, at| now.since(*at) < LOG_INTERVAL);
        if let Entry::Vacant(entry) = logged.entry(addr.to_owned()) {
            entry.insert(now);
            tracing::warn!(addr, %cause, "cannot connect to a node with TLS");
        }
    }
}

impl Network for PeerNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        self.network.listen(addr)
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(
            async move { self.dial(addr).await.inspect_err(|error| self.log_failure(addr, error)) },
        )
    }

    fn look_up<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, Vec<String>> {
        self.network.look_up(addr)
    }
}
