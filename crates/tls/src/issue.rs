//! Creates a CA and issues node and client certificates. Keys are ECDSA P-256, from the operating system's randomness.

use std::fmt;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use annulus_runtime::{Clock, Disk as _, RealDisk};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};

use crate::dial::server_name;
use crate::error::TlsError;
use crate::pem::{self, Pem};

/// The common name of issued node certificates, for the setting `tls-node-names`.
pub const NODE_NAME: &str = "annulus-node";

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
    issued: Issued,
}

impl Authority {
    /// Creates a self-signed CA.
    pub fn new(name: &str, validity: Validity) -> Result<Self, TlsError> {
        let mut params = params(name, Vec::new(), validity)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().map_err(failed)?;
        let cert_pem = params.self_signed(&key).map_err(failed)?.pem();
        let issued = Issued { cert_pem, key_pem: key.serialize_pem() };
        Ok(Self { issuer: Issuer::new(params, key), issued })
    }

    /// Reads a CA, which is the first certificate in `cert`, and its PKCS#8 key.
    pub fn open(cert: &Path, key: &Path) -> Result<Self, TlsError> {
        let (cert, key) = (Pem::read(&RealDisk, cert)?, Pem::read(&RealDisk, key)?);
        let chain = pem::key_pair(&cert, &key)?.cert;
        let first = chain.first().filter(|der| pem::parse(der).is_some_and(|ca| ca.is_ca()));
        let first = first.ok_or_else(|| cert.error("is not a CA certificate"))?;
        let signer = KeyPair::from_pem(&key.text)
            .map_err(|_| key.error("is not in PKCS#8 format; convert it with `openssl pkey`"))?;
        let issuer = Issuer::from_ca_cert_der(first, signer).map_err(failed)?;
        Ok(Self { issuer, issued: Issued { cert_pem: cert.text, key_pem: key.text } })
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

    fn sign(&self, mut params: CertificateParams) -> Result<Issued, TlsError> {
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().map_err(failed)?;
        let cert_pem = params.signed_by(&key, &self.issuer).map_err(failed)?.pem();
        Ok(Issued { cert_pem, key_pem: key.serialize_pem() })
    }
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
