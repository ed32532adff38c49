//! TLS for a server that is not a node, and asks for no client certificate.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_runtime::{Blocking, RealDisk, Stream};
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::sign::SingleCertAndKey;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;

use crate::error::{Side, TlsError, explain};
use crate::node::{HANDSHAKE_RECORD, HANDSHAKE_TIMEOUT, POLL_INTERVAL};
use crate::pem::{self, Pem};
use crate::{refuse, stream};

/// A certificate and its key. New connections pick up changed files, unless those are unusable.
#[derive(Debug)]
pub struct ServerTls {
    files: (PathBuf, PathBuf),
    last_good: Mutex<Arc<ServerConfig>>,
    read_at: Mutex<Instant>,
}

fn load(cert: &Path, key: &Path) -> Result<Arc<ServerConfig>, TlsError> {
    let identity = pem::identity(&Pem::read(&RealDisk, cert)?, &Pem::read(&RealDisk, key)?)?;
    let config = ServerConfig::builder_with_provider(pem::provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| explain(&error, Side::Client))?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    Ok(Arc::new(config))
}

impl ServerTls {
    /// Fails if a file is unusable, or the key belongs to another certificate.
    pub fn open(cert: PathBuf, key: PathBuf) -> Result<Self, TlsError> {
        let last_good = Mutex::new(load(&cert, &key)?);
        Ok(Self { files: (cert, key), last_good, read_at: Mutex::new(Instant::now()) })
    }

    /// Performs the handshake, within 10 s. A client that sends plain text gets `refusal` instead.
    pub async fn accept(&self, mut stream: Stream, refusal: &[u8]) -> io::Result<Stream> {
        let handshake = async {
            let first = stream.read_u8().await?;
            if first != HANDSHAKE_RECORD {
                refuse::close(stream, refusal).await;
                return Err(io::Error::other("the client does not use TLS"));
            }
            let acceptor = TlsAcceptor::from(self.current_config().await);
            Ok(Box::new(acceptor.accept(stream::rewind(stream, &[first])).await?) as Stream)
        };
        timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake)).await?
    }

    async fn current_config(&self) -> Arc<ServerConfig> {
        if self.read_at.lock().elapsed() >= POLL_INTERVAL {
            *self.read_at.lock() = Instant::now();
            let (cert, key) = self.files.clone();
            match Blocking::Aside.run_io(move || Ok(load(&cert, &key)?)).await {
                Ok(config) => *self.last_good.lock() = config,
                Err(error) => tracing::warn!(%error, "keeping the previous TLS certificate"),
            }
        }
        Arc::clone(&self.last_good.lock())
    }
}
