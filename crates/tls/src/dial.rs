//! The client side of a handshake, shared by clients and by nodes that dial their peers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::Stream;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, ProtocolVersion};
use tokio::io::AsyncBufReadExt as _;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::error::{Side, TlsError, explain, explain_io};
use crate::pem::{Pem, provider};

/// The ALPN name of HTTP/2.
const H2: &[u8] = b"h2";
/// The minimum wait for a server's first message. A node speaks first, but a proxy may wait for the client.
const MIN_VERDICT_WAIT: Duration = Duration::from_millis(500);

pub(crate) fn config(
    ca: &Pem,
    identity: Option<Arc<CertifiedKey>>,
    time: Arc<dyn TimeProvider>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let builder = ClientConfig::builder_with_details(provider(), time)
        .with_safe_default_protocol_versions()
        .map_err(|error| explain(&error, Side::Server))?
        .with_root_certificates(ca.roots()?);
    let mut config = match identity {
        Some(pair) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![H2.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Parses a DNS name or an IP address, which may be in brackets.
pub(crate) fn server_name(host: &str) -> Result<ServerName<'static>, TlsError> {
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    ServerName::try_from(bare.to_owned()).map_err(|_| {
        TlsError(format!("expected a DNS name or an IP address without a port, got {host:?}"))
    })
}

/// Returns the name to verify for `host:port`.
pub(crate) fn name_of(addr: &str) -> Result<ServerName<'static>, TlsError> {
    let addr = annulus_runtime::names::unpinned(addr);
    server_name(addr.rsplit_once(':').map_or(addr, |(host, _)| host))
}

pub(crate) async fn handshake(
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    stream: Stream,
) -> io::Result<TlsStream<Stream>> {
    let began = Instant::now();
    let explained = |error| explain_io(error, Side::Server);
    let mut stream =
        Box::pin(TlsConnector::from(config).connect(name, stream)).await.map_err(explained)?;
    // In TLS 1.3, the client finishes before the server has checked its certificate. Wait for the verdict here, because
    // HTTP/2 would report a refusal as just a broken connection.
    let connection = stream.get_ref().1;
    let speaks_first = connection.alpn_protocol() == Some(H2);
    if speaks_first && connection.protocol_version() == Some(ProtocolVersion::TLSv1_3) {
        let limit = MIN_VERDICT_WAIT.max(began.elapsed() * 2);
        if let Ok(Err(error)) = timeout(limit, stream.fill_buf()).await {
            return Err(explained(error));
        }
    }
    Ok(stream)
}
