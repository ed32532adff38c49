//! One consistent set of a node's files, and the rustls configurations that are built from it.

use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::{Clock, Disk};
use rustls::pki_types::UnixTime;
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, ServerConfig};

use super::{NodeTlsOptions, Port};
use crate::dial;
use crate::error::{Side, TlsError, defect, explain};
use crate::pem::{self, Pem};
use crate::trust::{Trust, Verifier, expires_at_ms};

#[derive(PartialEq, Eq)]
pub(super) struct Files {
    cert: Pem,
    key: Pem,
    ca: Pem,
    peer_ca: Option<Pem>,
}

impl Files {
    pub(super) fn read(disk: &dyn Disk, options: &NodeTlsOptions) -> Result<Self, TlsError> {
        Ok(Self {
            cert: Pem::read(disk, &options.cert)?,
            key: Pem::read(disk, &options.key)?,
            ca: Pem::read(disk, &options.ca)?,
            peer_ca: options.peer_ca.as_ref().map(|path| Pem::read(disk, path)).transpose()?,
        })
    }
}

pub(super) struct Loaded {
    pub(super) files: Files,
    pub(super) trust: Arc<Trust>,
    pub(super) expires_at_ms: u64,
    pub(super) dial: Arc<ClientConfig>,
    client_port: Arc<ServerConfig>,
    peer_port: Arc<ServerConfig>,
    http_port: Arc<ServerConfig>,
}

impl Loaded {
    /// Fails unless a node with the same settings would accept this node's certificate.
    pub(super) fn new(
        files: Files,
        options: &NodeTlsOptions,
        clock: &Clock,
    ) -> Result<Self, TlsError> {
        let Files { cert, key, ca, peer_ca } = &files;
        let trust = Trust::new(ca, peer_ca.as_ref(), &options.node_names, &options.admin_names)?;
        let trust = Arc::new(trust);
        let identity = pem::identity(cert, key)?;
        let (leaf, intermediates) =
            identity.cert.split_first().ok_or_else(|| cert.error("has no certificate"))?;
        trust
            .verify_node(leaf, intermediates, unix_time(clock.wall_ms()))
            .map_err(|error| cert.error(&defect(&error)))?;

        let time: Arc<dyn TimeProvider> = Arc::new(WallClock(clock.clone()));
        let server = |protocols: &[&str], is_nodes_only: bool| -> Result<_, TlsError> {
            let verifier = Verifier { trust: Arc::clone(&trust), is_nodes_only };
            let mut config = ServerConfig::builder_with_details(pem::provider(), Arc::clone(&time))
                .with_safe_default_protocol_versions()
                .map_err(|error| explain(&error, Side::Client))?
                .with_client_cert_verifier(Arc::new(verifier))
                .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&identity))));
            config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
            // A resumed session would skip the verification of the client's certificate.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok(Arc::new(config))
        };
        let node_ca = peer_ca.as_ref().unwrap_or(ca);
        Ok(Self {
            expires_at_ms: expires_at_ms(leaf).unwrap_or_default(),
            dial: dial::config(node_ca, Some(Arc::clone(&identity)), Arc::clone(&time))?,
            client_port: server(&["h2"], false)?,
            peer_port: server(&["h2"], true)?,
            http_port: server(&["http/1.1", "http/1.0"], false)?,
            trust,
            files,
        })
    }

    pub(super) fn server(&self, port: Port) -> Arc<ServerConfig> {
        Arc::clone(match port {
            Port::Client => &self.client_port,
            Port::Peer => &self.peer_port,
            Port::Http => &self.http_port,
        })
    }
}

pub(super) fn unix_time(wall_ms: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(wall_ms))
}

#[derive(Debug)]
struct WallClock(Clock);

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(self.0.wall_ms()))
    }
}
