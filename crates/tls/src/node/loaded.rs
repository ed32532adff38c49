//! One consistent set of a node's files, and the rustls configurations that are built from it.

use std::collections::BTreeSet;
use std::sync::Arc;

use annulus_runtime::{Clock, Disk};
use ring::digest::{Context, SHA256};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, ServerConfig};

use super::{NodeTlsOptions, Port};
use crate::chain::Chain;
use crate::dial;
use crate::error::{Side, TlsError, defect, explain};
use crate::pem::{self, Pem};
use crate::trust::{Trust, Verifier, unix_time};

#[derive(Clone, PartialEq, Eq)]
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
    pub(super) chain: Chain,
    pub(super) fingerprint: String,
    certificates: Vec<CertificateDer<'static>>,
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
        let trust = Trust::new(ca, peer_ca.as_ref(), &options.node_names)?;
        let trust = Arc::new(trust);
        let identity = pem::identity(cert, key)?;
        let (leaf, intermediates) =
            identity.cert.split_first().ok_or_else(|| cert.error("has no certificate"))?;
        let now = unix_time(clock.wall_ms());
        trust.verify_node(leaf, intermediates, now).map_err(|error| cert.error(&defect(&error)))?;

        let time: Arc<dyn TimeProvider> = Arc::new(WallClock(clock.clone()));
        let server = |protocols: &[&str], port: Port| -> Result<_, TlsError> {
            let verifier = Verifier { trust: Arc::clone(&trust), port };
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
            chain: Chain::new(cert, node_ca, now)?,
            fingerprint: fingerprint([ca, node_ca])?,
            certificates: identity.cert.clone(),
            dial: dial::config(node_ca, Some(Arc::clone(&identity)), Arc::clone(&time))?,
            client_port: server(&["h2"], Port::Client)?,
            peer_port: server(&["h2"], Port::Peer)?,
            http_port: server(&["http/1.1", "http/1.0"], Port::Http)?,
            trust,
            files,
        })
    }

    /// Returns whether a node with these files accepts the certificate of `other` as a node's.
    pub(super) fn accepts_as_node(&self, other: &Self, now_ms: u64) -> bool {
        self.trust.identify(&other.certificates, unix_time(now_ms)).is_ok_and(|it| it.is_node)
    }

    pub(super) fn server(&self, port: Port) -> Arc<ServerConfig> {
        Arc::clone(match port {
            Port::Client => &self.client_port,
            Port::Peer => &self.peer_port,
            Port::Http => &self.http_port,
        })
    }
}

/// Digests what verification uses of each CA. Nodes of different releases compare the result, so it must not change.
fn fingerprint(files: [&Pem; 2]) -> Result<String, TlsError> {
    let mut digest = Context::new(&SHA256);
    for file in files {
        let roots = file.roots()?;
        let sorted = BTreeSet::from_iter(roots.roots.iter().map(|root| {
            let constraints = root.name_constraints.as_deref().unwrap_or_default();
            [&*root.subject, &*root.subject_public_key_info, constraints]
        }));
        digest.update(&(sorted.len() as u64).to_be_bytes());
        sorted.iter().flatten().for_each(|part| digest.update(part));
    }
    let digest = digest.finish();
    let start = digest.as_ref().iter().take(8).fold(0, |all, byte| all << 8 | u64::from(*byte));
    Ok(format!("{start:016x}"))
}

#[derive(Debug)]
struct WallClock(Clock);

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(self.0.wall_ms()))
    }
}
