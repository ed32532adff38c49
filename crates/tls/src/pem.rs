//! Reads certificates and keys from PEM text. Errors name the file and never quote its contents.

use std::path::Path;
use std::sync::Arc;

use annulus_runtime::Disk;
use annulus_runtime::disk::read_input;
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use crate::error::TlsError;

/// Several times the size of an operating system's CA bundle.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but builds with only a C compiler"
)]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

pub(crate) fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    x509_parser::parse_x509_certificate(der).ok().map(|(_, certificate)| certificate)
}

/// Normalised PEM text and its origin. It may hold a key, so it has no `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Pem {
    pub(crate) origin: String,
    pub(crate) text: String,
}

impl Pem {
    pub(crate) fn new(origin: String, bytes: &[u8]) -> Self {
        // PEM is ASCII. Dropping all other bytes removes byte order marks and decodes UTF-16.
        let ascii: String =
            bytes.iter().filter(|byte| (1..128).contains(*byte)).copied().map(char::from).collect();
        // Concatenated files may lack the line break between them.
        let split = ascii.replace("-----BEGIN ", "\n-----BEGIN ");
        let lines = split.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty());
        Self { origin, text: lines.flat_map(|line| [line, "\n"]).collect() }
    }

    pub(crate) fn read(disk: &dyn Disk, path: &Path) -> Result<Self, TlsError> {
        let origin = path.display().to_string();
        if origin.contains("-----BEGIN") {
            return Err(TlsError("expected the path of a PEM file, got its contents".to_owned()));
        }
        match read_input(disk, path, MAX_FILE_BYTES) {
            Ok(bytes) => Ok(Self::new(origin, &bytes)),
            Err(error) => Err(TlsError(format!("cannot read {origin}: {error}"))),
        }
    }

    pub(crate) fn error(&self, problem: &str) -> TlsError {
        TlsError(format!("{} {problem}", self.origin))
    }

    /// Returns all certificates, at least one.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let all: Vec<_> = CertificateDer::pem_slice_iter(self.text.as_bytes())
            .map(|der| der.ok().filter(|der| parse(der).is_some()))
            .collect::<Option<_>>()
            .ok_or_else(|| self.error("has a truncated or corrupt PEM section"))?;
        if all.is_empty() {
            return Err(self.error("has no PEM certificate (a BEGIN CERTIFICATE section)"));
        }
        Ok(all)
    }

    pub(crate) fn roots(&self) -> Result<Arc<RootCertStore>, TlsError> {
        let mut roots = RootCertStore::empty();
        for der in self.certificates()? {
            roots.add(der).map_err(|error| self.error(&format!("has an unusable CA: {error}")))?;
        }
        Ok(Arc::new(roots))
    }

    pub(crate) fn private_key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        if self.text.contains("BEGIN ENCRYPTED") || self.text.contains("Proc-Type: 4,ENCRYPTED") {
            return Err(self.error("has an encrypted key; decrypt it with `openssl pkey`"));
        }
        PrivateKeyDer::from_pem_slice(self.text.as_bytes())
            .map_err(|_| self.error("has no complete PEM private key (PKCS#8, PKCS#1 or SEC1)"))
    }
}

/// Pairs a certificate chain with its key.
pub(crate) fn key_pair(cert: &Pem, key: &Pem) -> Result<CertifiedKey, TlsError> {
    let chain = cert.certificates()?;
    if chain.first().and_then(parse).is_some_and(|first| first.version() != X509Version::V3) {
        return Err(cert.error(
            "is an X.509 version 1 certificate; issue it with an extension, such as extendedKeyUsage",
        ));
    }
    let signer = provider().key_provider.load_private_key(key.private_key()?).map_err(|_| {
        key.error("has an unsupported key; use RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519")
    })?;
    let pair = CertifiedKey::new(chain, signer);
    match pair.keys_match() {
        Ok(()) => Ok(pair),
        Err(rustls::Error::InconsistentKeys(_)) => {
            Err(key.error(&format!("is not the key of the first certificate in {}", cert.origin)))
        }
        Err(error) => Err(cert.error(&crate::error::defect(&error))),
    }
}

/// Like [`key_pair`], for the certificate of a node or client.
pub(crate) fn identity(cert: &Pem, key: &Pem) -> Result<Arc<CertifiedKey>, TlsError> {
    let pair = key_pair(cert, key)?;
    if pair.cert.first().and_then(parse).is_some_and(|first| first.is_ca()) {
        return Err(cert.error("is a CA certificate; use a certificate that the CA has issued"));
    }
    Ok(Arc::new(pair))
}
