//! The TLS settings of a client.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use annulus_runtime::{Blocking, Listener, Network, RealDisk, Stream};
use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use rustls::time_provider::DefaultTimeProvider;

use crate::dial;
use crate::error::TlsError;
use crate::pem::{self, Pem};

/// The TLS settings of a client: the CAs that it trusts, and optionally its own certificate.
///
/// Files are checked at once, and read again for each new connection, so a long-running client follows a rotation. If
/// they are unusable then, the last good contents stay in use. The operating system's CAs are not trusted.
///
/// ```no_run
/// # use annulus_tls::ClientTls;
/// let tls = ClientTls::from_ca_file("certs/ca.pem")?.identity_files("certs/app.pem", "certs/app.key")?;
/// # Ok::<(), annulus_tls::TlsError>(())
/// ```
#[derive(Clone)]
pub struct ClientTls {
    sources: Arc<Sources>,
    server_name: Option<ServerName<'static>>,
    last_good: Arc<ArcSwap<ClientConfig>>,
}

#[derive(Debug)]
struct Sources {
    ca: Source,
    /// The certificate chain and its key.
    identity: Option<(Source, Source)>,
}

#[derive(Clone)]
enum Source {
    File(PathBuf),
    Text(Pem),
}

impl Source {
    fn text(origin: &str, pem: impl Into<Vec<u8>>) -> Self {
        Self::Text(Pem::new(origin.to_owned(), &pem.into()))
    }

    fn read(&self) -> Result<Pem, TlsError> {
        match self {
            Self::File(path) => Pem::read(&RealDisk, path),
            Self::Text(pem) => Ok(pem.clone()),
        }
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.fmt(f),
            Self::Text(_) => f.write_str("PEM text"),
        }
    }
}

impl Sources {
    fn load(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let identity = match &self.identity {
            Some((cert, key)) => Some(pem::identity(&cert.read()?, &key.read()?)?),
            None => None,
        };
        dial::config(&self.ca.read()?, identity, Arc::new(DefaultTimeProvider))
    }
}

impl ClientTls {
    /// Trusts the CAs in a PEM file. Fails if the file is unreadable or has no valid certificate.
    pub fn from_ca_file(path: impl Into<PathBuf>) -> Result<Self, TlsError> {
        Self::open(Sources { ca: Source::File(path.into()), identity: None }, None)
    }

    /// Trusts the CAs in PEM text. Fails if it has no valid certificate.
    pub fn from_ca_pem(pem: impl Into<Vec<u8>>) -> Result<Self, TlsError> {
        Self::open(Sources { ca: Source::text("the CA text", pem), identity: None }, None)
    }

    /// Presents a client certificate, whose common name is the user name. Intermediates may follow it in `cert`. The
    /// key is in PKCS#8, PKCS#1 or SEC1 format. Fails if a file is unusable or the key belongs to another certificate.
    pub fn identity_files(
        self,
        cert: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Result<Self, TlsError> {
        self.identity(Source::File(cert.into()), Source::File(key.into()))
    }

    /// Like [`Self::identity_files`], with PEM text instead of files.
    pub fn identity_pem(
        self,
        cert: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Result<Self, TlsError> {
        self.identity(Source::text("the certificate text", cert), Source::text("the key text", key))
    }

    /// Expects this name in every node's certificate, instead of the host that was dialed. Fails unless it is a DNS
    /// name or an IP address.
    pub fn server_name(self, name: &str) -> Result<Self, TlsError> {
        Ok(Self { server_name: Some(dial::server_name(name)?), ..self })
    }

    /// Returns a network whose outgoing connections use TLS.
    #[must_use]
    pub fn wrap(&self, network: Arc<dyn Network>) -> Arc<dyn Network> {
        Arc::new(ClientNetwork { tls: self.clone(), network, is_http1: false })
    }

    /// Like [`Self::wrap`], for a node's HTTP port instead of gRPC.
    #[must_use]
    pub fn wrap_http1(&self, network: Arc<dyn Network>) -> Arc<dyn Network> {
        Arc::new(ClientNetwork { tls: self.clone(), network, is_http1: true })
    }

    fn identity(self, cert: Source, key: Source) -> Result<Self, TlsError> {
        let sources = Sources { ca: self.sources.ca.clone(), identity: Some((cert, key)) };
        Self::open(sources, self.server_name)
    }

    fn open(sources: Sources, server_name: Option<ServerName<'static>>) -> Result<Self, TlsError> {
        let last_good = Arc::new(ArcSwap::new(sources.load()?));
        Ok(Self { sources: Arc::new(sources), server_name, last_good })
    }

    async fn current_config(&self) -> Arc<ClientConfig> {
        let Sources { ca, identity } = &*self.sources;
        if matches!(ca, Source::File(_)) || matches!(identity, Some((Source::File(_), _))) {
            let sources = Arc::clone(&self.sources);
            match Blocking::Aside.run_io(move || Ok(sources.load()?)).await {
                Ok(config) => self.last_good.store(config),
                Err(error) => tracing::warn!(%error, "keeping the previous TLS certificates"),
            }
        }
        self.last_good.load_full()
    }
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls")
            .field("ca", &self.sources.ca)
            .field("identity", &self.sources.identity)
            .field("server_name", &self.server_name)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct ClientNetwork {
    tls: ClientTls,
    network: Arc<dyn Network>,
    is_http1: bool,
}

impl Network for ClientNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        self.network.listen(addr)
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let name = self.tls.server_name.clone().map_or_else(|| dial::name_of(addr), Ok)?;
            let stream = self.network.connect(addr).await?;
            let mut config = self.tls.current_config().await;
            if self.is_http1 {
                Arc::make_mut(&mut config).alpn_protocols = vec![b"http/1.1".to_vec()];
            }
            Ok(Box::new(dial::handshake(config, name, stream).await?) as Stream)
        })
    }

    fn look_up<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, Vec<String>> {
        self.network.look_up(addr)
    }
}
