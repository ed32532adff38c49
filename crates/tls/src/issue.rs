//! Creates a CA and issues node and client certificates. Keys are ECDSA P-256, from the operating system's randomness.

mod der;

use std::fmt;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use annulus_runtime::{Clock, Disk as _, RealDisk};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::{CertificateError, Error};
use x509_parser::extensions::ParsedExtension;

use crate::chain::{Chain, Flaw};
use crate::dial::server_name;
use crate::error::{TlsError, defect};
use crate::pem::{self, Pem};
use crate::trust::{Trust, expires_at_ms, unix_time};

/// The common name of issued node certificates, for the setting `tls-node-names`.
pub const NODE_NAME: &str = "annulus-node";

/// macOS and iOS refuse a server certificate that is valid for longer: <https://support.apple.com/103769>.
pub const MAX_SERVER_DAYS: u32 = 825;

/// The X.509 limit on a common name.
const MAX_NAME_CHARS: usize = 64;
/// New certificates are backdated, so that machines with slow clocks accept them.
const BACKDATE_S: u64 = 3_600;
/// The last second of the year 9999, which is the latest time that X.509 can express.
const MAX_TIME_S: u64 = 253_402_300_799;

/// The period in which a certificate is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    start_s: u64,
    end_s: u64,
}

impl Validity {
    /// From an hour ago until `days` from now.
    #[must_use]
    pub fn days(days: u32) -> Self {
        let now_s = Clock::real().wall_ms() / 1_000;
        Self::between(now_s.saturating_sub(BACKDATE_S), now_s + u64::from(days) * 86_400)
    }

    /// Between two times, in seconds since the Unix epoch.
    #[must_use]
    pub fn between(start_s: u64, end_s: u64) -> Self {
        Self { start_s: start_s.min(MAX_TIME_S), end_s: end_s.min(MAX_TIME_S) }
    }

    /// Shortens the period to [`MAX_SERVER_DAYS`], including its last second.
    #[must_use]
    pub fn for_server(self) -> Self {
        let last_s = self.start_s + u64::from(MAX_SERVER_DAYS) * 86_400 - 1;
        Self { end_s: self.end_s.min(last_s), ..self }
    }
}

/// A certificate and its private key.
#[derive(Clone)]
#[non_exhaustive]
pub struct Issued {
    pub cert_pem: String,
    pub key_pem: String,
}

impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issued").field("cert_pem", &self.cert_pem).finish_non_exhaustive()
    }
}

impl Issued {
    /// Writes `NAME.pem`, and `NAME.key` with mode 0600. Creates `dir`, and replaces each existing file atomically.
    pub fn write(&self, dir: &Path, name: &str) -> Result<(), TlsError> {
        for (extension, text, mode) in
            [("key", &self.key_pem, 0o600), ("pem", &self.cert_pem, 0o644)]
        {
            let file = format!("{name}.{extension}");
            replace(dir, &file, text, mode).map_err(|error| {
                TlsError(format!("cannot write {}: {error}", dir.join(&file).display()))
            })?;
        }
        Ok(())
    }
}

/// Returns whether the first certificate in a file has expired.
pub fn has_expired(path: &Path) -> Result<bool, TlsError> {
    let end_ms = Pem::read(&RealDisk, path)?.certificates()?.first().and_then(expires_at_ms);
    Ok(end_ms.is_some_and(|end_ms| Clock::real().wall_ms() >= end_ms))
}

fn replace(dir: &Path, name: &str, text: &str, mode: u32) -> io::Result<()> {
    RealDisk.create_dir_all(dir)?;
    let temporary = dir.join(format!("{name}.new"));
    if RealDisk.exists(&temporary)? {
        RealDisk.remove_file(&temporary)?;
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_data()?;
    RealDisk.rename(&temporary, &dir.join(name))
}

/// A certificate authority with its key.
#[derive(Debug)]
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The CA's name, as its certificate encodes it.
    subject: Vec<u8>,
    /// Follows each issued certificate, so that the root alone can verify it.
    intermediates_pem: String,
    /// The name of the CA's file in messages.
    origin: String,
    issued: Issued,
}

impl Authority {
    /// Creates a self-signed CA.
    pub fn new(name: &str, validity: Validity) -> Result<Self, TlsError> {
        let mut params = params(name, Vec::new(), validity)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = new_key()?;
        let cert_pem = params.self_signed(&key).map_err(failed)?.pem();
        let pem = |text: String| Pem::new("the new CA".to_owned(), text.as_bytes());
        Self::from_pem(pem(cert_pem), pem(key.serialize_pem()))
    }

    /// Reads a CA, which is the first certificate in `cert`, and its PKCS#8 key.
    pub fn open(cert: &Path, key: &Path) -> Result<Self, TlsError> {
        Self::from_pem(Pem::read(&RealDisk, cert)?, Pem::read(&RealDisk, key)?)
    }

    fn from_pem(cert: Pem, key: Pem) -> Result<Self, TlsError> {
        let all = pem::key_pair(&cert, &key)?.cert;
        let mut parsed: Vec<_> = all.iter().filter_map(|it| Some((it, pem::parse(it)?))).collect();
        let ca = parsed.first().map(|(_, ca)| ca).filter(|ca| ca.is_ca());
        let ca = ca.ok_or_else(|| cert.error("is not a CA certificate"))?;
        let signer = KeyPair::try_from(&key.private_key()?)
            .map_err(|_| key.error("is not in PKCS#8 format; convert it with `openssl pkey`"))?;
        let mut placeholder = CertificateParams::default();
        for extension in ca.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                placeholder.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            }
        }
        let subject = ca.subject().as_raw().to_vec();

        let (mut intermediates_pem, mut wanted) = (String::new(), subject.clone());
        while let Some(index) = parsed.iter().position(|(_, ca)| ca.subject().as_raw() == wanted) {
            let (encoded, ca) = parsed.remove(index);
            if ca.issuer().as_raw() == wanted {
                break;
            }
            intermediates_pem += &der::to_pem(encoded);
            wanted = ca.issuer().as_raw().to_vec();
        }
        Ok(Self {
            issuer: Issuer::new(placeholder, signer),
            subject,
            intermediates_pem,
            origin: cert.origin,
            issued: Issued { cert_pem: cert.text, key_pem: key.text },
        })
    }

    /// Returns the CA's own certificate and key.
    #[must_use]
    pub fn issued(&self) -> &Issued {
        &self.issued
    }

    /// Issues a node certificate named [`NODE_NAME`]. `hosts` are DNS names, wildcards or IP addresses.
    pub fn node(&self, hosts: &[impl AsRef<str>], validity: Validity) -> Result<Issued, TlsError> {
        let mut names = Vec::new();
        for host in hosts.iter().map(AsRef::as_ref) {
            names.push(match host.strip_prefix("*.") {
                Some(domain) => format!("*.{}", server_name(domain)?.to_str()),
                None => server_name(host)?.to_str().into_owned(),
            });
        }
        let mut params = params(NODE_NAME, names, validity)?;
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        self.sign(params)
    }

    /// Issues a client certificate for `user`.
    pub fn client(&self, user: &str, validity: Validity) -> Result<Issued, TlsError> {
        self.sign(params(user, Vec::new(), validity)?)
    }

    /// Checks a new certificate as nodes and clients with this CA would: a node's for `hosts`, or a client's without them.
    /// Returns a note if the CA expires before the certificate, or if nodes accept it but other clients do not.
    pub fn verify(
        &self,
        issued: &Issued,
        hosts: Option<&[String]>,
    ) -> Result<Option<String>, TlsError> {
        let ca = Pem::new(self.origin.clone(), self.issued.cert_pem.as_bytes());
        let cert = Pem::new("the new file".to_owned(), issued.cert_pem.as_bytes());
        let key = Pem::new("the new key".to_owned(), issued.key_pem.as_bytes());
        let identity = pem::identity(&cert, &key)?;
        let now_ms = Clock::real().wall_ms();
        let refused = |error: &Error| {
            TlsError(format!(
                "the new certificate {}; check the dates, usages and name constraints in {}",
                defect(error),
                ca.origin
            ))
        };
        let trust = Trust::new(&ca, None, &[NODE_NAME.to_owned()])?;
        let remote =
            trust.identify(&identity.cert, unix_time(now_ms)).map_err(|it| refused(&it))?;

        let chain = Chain::new(&cert, &ca, unix_time(now_ms))?;
        // Nodes never check the root's signature, which may use an algorithm that they lack.
        if let Some(error @ Error::InvalidCertificate(cause)) = &chain.refusal_by_root
            && !matches!(
                cause,
                CertificateError::BadSignature
                    | CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                    | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
            )
        {
            return Err(refused(error));
        }
        let examples: Option<Vec<_>> =
            hosts.map(|hosts| hosts.iter().map(|host| host.replace('*', "any")).collect());
        let (name, date) = (&chain.expiry.certificate, chain.expiry.date());
        let mut note = (Some(chain.expiry.at_ms) < remote.expires_at_ms)
            .then(|| format!("{name} expires at {date}, before the new certificate"));
        for (flaw, error) in chain.flaws(examples.as_deref(), now_ms) {
            // A cluster that already runs with such a CA must still be able to renew its certificates.
            if !matches!(flaw, Flaw::Expired | Flaw::UnusableIssuer(_)) {
                return Err(error);
            }
            note =
                Some(format!("browsers, Python and curl will refuse the new certificate: {error}"));
        }
        Ok(note)
    }

    fn sign(&self, mut params: CertificateParams) -> Result<Issued, TlsError> {
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.use_authority_key_identifier_extension = true;
        let key = new_key()?;
        let draft = params.signed_by(&key, &self.issuer).map_err(failed)?;
        let signed =
            der::with_issuer(draft.der(), &self.subject, self.issuer.key()).map_err(failed)?;
        let cert_pem = der::to_pem(&signed) + &self.intermediates_pem;
        Ok(Issued { cert_pem, key_pem: key.serialize_pem() })
    }
}

/// rcgen's default is P-384, for which ring has no optimised code. Every handshake would take several times as long.
fn new_key() -> Result<KeyPair, TlsError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)
}

fn params(
    name: &str,
    hosts: Vec<String>,
    validity: Validity,
) -> Result<CertificateParams, TlsError> {
    if !(1..=MAX_NAME_CHARS).contains(&name.chars().count()) {
        return Err(TlsError(format!(
            "a name must have 1 to {MAX_NAME_CHARS} characters, got {name:?}"
        )));
    }
    let mut params = CertificateParams::new(hosts).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + Duration::from_secs(validity.start_s);
    params.not_after = epoch + Duration::from_secs(validity.end_s);
    Ok(params)
}

fn failed(error: rcgen::Error) -> TlsError {
    TlsError(format!("cannot issue a certificate: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_p256() {
        let ca = Authority::new("test", Validity::days(1)).unwrap();
        let client = ca.client("ann", Validity::days(1)).unwrap();
        for issued in [ca.issued(), &client] {
            let key = KeyPair::from_pem(&issued.key_pem).unwrap();
            assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256);
        }
    }
}
