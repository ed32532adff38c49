//! Decides whose certificate a chain is: a node's, a user's or nobody's.
//!
//! A node certificate must meet all of these conditions:
//! - It chains to the peer CA, or to the client CA if there is no peer CA.
//! - It has one of the node names, if there are any. Without names, its chain must not pass through a client CA, which
//!   may be an intermediate of the peer CA.
//! - It may be used by servers as well as by clients.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use crate::error::TlsError;
use crate::node::Port;
use crate::pem::{Pem, parse, provider};

/// Clients limit the size of a handshake message, so a longer list of CA names is not sent.
const MAX_HINT_BYTES: usize = 16 * 1024;

/// The verified facts about the other end of a connection. The default describes a plain-text connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Remote {
    pub is_tls: bool,
    /// The certificate's common name, if it has exactly one.
    pub user: Option<String>,
    pub is_node: bool,
    /// The certificate's expiry, in milliseconds since the Unix epoch.
    pub expires_at_ms: Option<u64>,
    /// Why the HTTP port treats this client as one without a certificate.
    pub ignored_certificate: Option<TlsError>,
}

#[derive(Debug)]
pub(crate) struct Trust {
    users: Arc<dyn ClientCertVerifier>,
    nodes: Arc<dyn ClientCertVerifier>,
    /// The public keys of the CAs that must not appear in a node's chain.
    excluded_keys: Vec<Vec<u8>>,
    /// The names of all CAs, from which a browser chooses its certificate.
    hints: Vec<DistinguishedName>,
    node_names: Vec<String>,
}

impl Trust {
    pub(crate) fn new(
        ca: &Pem,
        peer_ca: Option<&Pem>,
        node_names: &[String],
    ) -> Result<Self, TlsError> {
        let keys = |pem: &Pem| -> Result<Vec<_>, TlsError> {
            Ok(pem.certificates()?.iter().filter_map(public_key).collect())
        };
        let node_ca = peer_ca.unwrap_or(ca);
        let excluded_keys = if node_names.is_empty() { keys(ca)? } else { Vec::new() };
        if keys(node_ca)?.iter().any(|key| excluded_keys.contains(key)) {
            return Err(node_ca.error(
                "has a CA that also signs client certificates, so clients could pass as nodes; give nodes their own \
                    CA with tls-peer-ca, or set tls-node-names",
            ));
        }
        let verifier = |pem: &Pem| {
            WebPkiClientVerifier::builder_with_provider(pem.roots()?, provider())
                .build()
                .map_err(|error| pem.error(&format!("is unusable: {error}")))
        };
        let (users, nodes) = (verifier(ca)?, verifier(node_ca)?);
        let mut hints = [users.root_hint_subjects(), nodes.root_hint_subjects()].concat();
        hints.sort_by(|a, b| a.as_ref().cmp(b.as_ref()));
        hints.dedup_by(|a, b| a.as_ref() == b.as_ref());
        if hints.iter().map(|name| name.as_ref().len()).sum::<usize>() > MAX_HINT_BYTES {
            hints.clear();
        }
        Ok(Self { users, nodes, hints, excluded_keys, node_names: node_names.to_vec() })
    }

    /// Verifies a chain that starts with the remote's own certificate. An empty chain is anonymous.
    pub(crate) fn identify(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Remote, Error> {
        let Some((leaf, intermediates)) = chain.split_first() else {
            return Ok(Remote { is_tls: true, ..Remote::default() });
        };
        let is_node = self.verify_node(leaf, intermediates, now).is_ok();
        if !is_node {
            self.users.verify_client_cert(leaf, intermediates, now)?;
        }
        let user = common_name(&parse(leaf).ok_or(CertificateError::BadEncoding)?);
        let expires_at_ms = expires_at_ms(leaf);
        Ok(Remote { is_tls: true, user, is_node, expires_at_ms, ignored_certificate: None })
    }

    pub(crate) fn verify_node(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let allowed: Vec<_> = intermediates
            .iter()
            .filter(|der| public_key(der).is_some_and(|key| !self.excluded_keys.contains(&key)))
            .cloned()
            .collect();
        self.nodes.verify_client_cert(leaf, &allowed, now)?;
        let leaf = parse(leaf).ok_or(CertificateError::BadEncoding)?;
        let may_serve = leaf
            .extended_key_usage()
            .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.server_auth));
        let is_listed =
            |name: &String| self.node_names.iter().any(|pattern| matches_name(pattern, name));
        if may_serve && (self.node_names.is_empty() || names(&leaf).iter().any(is_listed)) {
            Ok(())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }
}

fn public_key(der: &CertificateDer<'_>) -> Option<Vec<u8>> {
    Some(parse(der)?.public_key().subject_public_key.data.to_vec())
}

/// Returns the first moment at which a certificate is no longer valid. Its last second is inclusive.
pub(crate) fn expires_at_ms(der: &CertificateDer<'_>) -> Option<u64> {
    let seconds = u64::try_from(parse(der)?.validity().not_after.timestamp()).ok()?;
    Some((seconds + 1) * 1_000)
}

pub(crate) fn unix_time(wall_ms: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(wall_ms))
}

fn common_name(certificate: &X509Certificate<'_>) -> Option<String> {
    let mut all = certificate.subject().iter_common_name();
    let name = all.next()?.as_str().ok()?;
    (all.next().is_none() && !name.is_empty()).then(|| name.to_owned())
}

/// Returns the common name and the DNS names.
fn names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    let alternatives = alternatives.iter().flat_map(|names| &names.value.general_names);
    let dns = alternatives.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    });
    common_name(certificate).into_iter().chain(dns).collect()
}

/// Compares names without regard to case. A leading `*` in the pattern stands for one label.
#[must_use]
pub fn matches_name(pattern: &str, name: &str) -> bool {
    match pattern.strip_prefix("*.") {
        Some(domain) => {
            name.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain))
        }
        None => pattern.eq_ignore_ascii_case(name),
    }
}

/// Applies a [`Trust`] during the handshake, so that a refused client receives an alert with the cause.
///
/// The HTTP port lets every certificate pass, because a browser may offer an unrelated one. There, as on all ports,
/// only [`Trust::identify`] gives an identity, and the client must have proved that it holds the key.
#[derive(Debug)]
pub(crate) struct Verifier {
    pub(crate) trust: Arc<Trust>,
    pub(crate) port: Port,
}

impl Verifier {
    /// No signature can be checked against a certificate that does not parse, and it never gives an identity.
    fn skips_signature(&self, cert: &CertificateDer<'_>) -> bool {
        self.port == Port::Http && ParsedCertificate::try_from(cert).is_err()
    }
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.port == Port::Peer
    }

    /// Given hints, a browser offers only fitting certificates. Some gRPC clients would silently withhold a wrong one.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        if self.port == Port::Http { &self.trust.hints } else { &[] }
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.port == Port::Http {
            return Ok(ClientCertVerified::assertion());
        }
        let Err(not_a_node) = self.trust.verify_node(leaf, intermediates, now) else {
            return Ok(ClientCertVerified::assertion());
        };
        match self.trust.users.verify_client_cert(leaf, intermediates, now) {
            Ok(_) if self.port == Port::Peer => {
                Err(CertificateError::ApplicationVerificationFailure.into())
            }
            Err(_) if self.port == Port::Peer => Err(not_a_node),
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.skips_signature(cert) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        self.trust.users.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.skips_signature(cert) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        self.trust.users.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.users.supported_verify_schemes()
    }
}
