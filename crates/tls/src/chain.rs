//! A certificate with its intermediates and CAs: when it expires, and what else keeps others from accepting it.
//!
//! The verifier of nodes is more lenient than OpenSSL and browsers. It ignores key usages, the dates of a trusted CA,
//! and everything above that CA. A chain that passes it may therefore still have a [`Flaw`].

use std::sync::Arc;

use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, Error, RootCertStore};

use crate::dial::server_name;
use crate::error::{TlsError, date, defect};
use crate::pem::{Pem, parse, provider};
use crate::trust::{expires_at_ms, unix_time};

/// The end of a certificate chain's validity.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Expiry {
    /// The first moment at which the chain is invalid, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The certificate that expires then, such as `the CA "CN=Example" in certs/ca.pem`.
    pub certificate: String,
}

impl Expiry {
    /// Returns the last valid second, as certificates state it.
    #[must_use]
    pub fn date(&self) -> String {
        date(unix_time(self.at_ms.saturating_sub(1))).to_string()
    }
}

/// A defect that does not keep a node from starting, but makes some clients or nodes refuse it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    Expired,
    CannotSign,
    CannotServe,
    MissingIntermediate,
    UnusableIssuer(&'static str),
    MissingHost(String),
}

/// A certificate that may be part of the path from the leaf to a root.
#[derive(Clone)]
struct Link {
    der: CertificateDer<'static>,
    subject: Vec<u8>,
    issuer: Vec<u8>,
    is_trusted: bool,
    /// Whether a client has it: the node sends it, or it is a root.
    reaches_clients: bool,
    starts_at_s: i64,
    can_issue: bool,
    expiry: Expiry,
}

fn links(pem: &Pem, is_trusted: bool) -> Result<Vec<Link>, TlsError> {
    let link = |(index, der): (usize, &CertificateDer<'static>)| {
        let parsed = parse(der)?;
        let role = match index {
            _ if is_trusted => "CA",
            0 => "certificate",
            _ => "intermediate CA",
        };
        let certificate =
            format!("the {role} {:?} in {}", parsed.subject().to_string(), pem.origin);
        Some(Link {
            der: der.clone(),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            is_trusted,
            reaches_clients: !is_trusted || parsed.subject().as_raw() == parsed.issuer().as_raw(),
            starts_at_s: parsed.validity().not_before.timestamp(),
            can_issue: parsed.key_usage().ok().flatten().is_none_or(|it| it.value.key_cert_sign()),
            expiry: Expiry { at_ms: expires_at_ms(der).unwrap_or_default(), certificate },
        })
    };
    Ok(pem.certificates()?.iter().enumerate().filter_map(link).collect())
}

pub(crate) struct Chain {
    leaf: Link,
    /// The possible issuers, in the order of their expiry.
    issuers: Vec<Link>,
    pub(crate) expiry: Expiry,
    /// When other nodes begin to refuse the chain.
    pub(crate) refused_at_ms: u64,
    /// Why a root in the CA file refuses the chain, although it is valid up to an intermediate in that file.
    #[cfg_attr(not(feature = "issue"), expect(dead_code, reason = "only the issuer checks it"))]
    pub(crate) refusal_by_root: Option<Error>,
    /// Whether the path to a root needs an intermediate that is only in the CA file.
    lacks_intermediate: bool,
}

impl Chain {
    /// Fails unless the first certificate in `cert` is valid for a client under `ca`, as a node's must be too.
    pub(crate) fn new(cert: &Pem, ca: &Pem, now: UnixTime) -> Result<Self, TlsError> {
        let mut others = [links(cert, false)?, links(ca, true)?].concat();
        let leaf = others.remove(0);
        let (mut issuers, mut names) = (Vec::new(), vec![leaf.issuer.clone()]);
        while let Some(index) = others.iter().position(|link| names.contains(&link.subject)) {
            names.push(others[index].issuer.clone());
            issuers.push(others.remove(index));
        }
        issuers.sort_by_key(|link| link.expiry.at_ms);
        verify(&leaf, &issuers, now).map_err(|error| cert.error(&defect(&error)))?;
        let (cas, intermediates): (Vec<_>, Vec<_>) =
            issuers.iter().cloned().partition(|link| link.is_trusted);
        let refused_at_ms = first_expiry(&leaf, &intermediates, &cas, now).at_ms;

        // OpenSSL follows an intermediate in the CA file up to its root.
        let mut to_root = issuers.clone();
        for link in to_root.iter_mut().filter(|link| link.issuer != link.subject) {
            link.is_trusted &= !issuers.iter().any(|it| it.is_trusted && it.subject == link.issuer);
        }
        let refusal_by_root = verify(&leaf, &to_root, now).err();
        if refusal_by_root.is_none() {
            issuers = to_root;
        }

        // A renewed intermediate in the CA file does not help the clients that trust only the root.
        let sent: Vec<_> = issuers.iter().filter(|link| link.reaches_clients).cloned().collect();
        let is_complete = verify(&leaf, &sent, now).is_ok();
        let has_lapsed = |link: &&Link| {
            !is_complete
                && !link.is_trusted
                && unix_time(link.expiry.at_ms) <= now
                && issuers.iter().any(|it| !it.reaches_clients && it.subject == link.subject)
        };
        let expiry = match sent.iter().find(has_lapsed) {
            Some(link) => link.expiry.clone(),
            None => first_expiry(&leaf, if is_complete { &sent } else { &issuers }, &[], now),
        };
        let has_root = refusal_by_root.is_none() && sent.iter().any(|link| link.is_trusted);
        let lacks_intermediate = has_root && !is_complete;
        Ok(Self { leaf, issuers, expiry, refused_at_ms, refusal_by_root, lacks_intermediate })
    }

    /// Returns the flaws with their explanations. `hosts` is `None` for a client's certificate.
    pub(crate) fn flaws(&self, hosts: Option<&[String]>, now_ms: u64) -> Vec<(Flaw, TlsError)> {
        let mut flaws = Vec::new();
        if now_ms >= self.expiry.at_ms {
            let (name, date) = (&self.expiry.certificate, self.expiry.date());
            flaws.push((Flaw::Expired, TlsError(format!("{name} expired at {date}; renew it"))));
        }
        flaws.extend(self.unusable_issuers(now_ms));
        let mut add = |flaw, problem: &str| {
            flaws.push((flaw, TlsError(format!("{} {problem}", self.leaf.expiry.certificate))));
        };
        let usage = parse(&self.leaf.der).and_then(|it| Some(*it.key_usage().ok()??.value));
        if usage.is_some_and(|usage| !usage.digital_signature()) {
            add(Flaw::CannotSign, "lacks the key usage digitalSignature");
        }
        let (Some(hosts), Ok(leaf)) = (hosts, ParsedCertificate::try_from(&self.leaf.der)) else {
            return flaws;
        };
        if self.lacks_intermediate {
            let problem = "is not followed by the intermediates that clients need to reach the root; append them";
            add(Flaw::MissingIntermediate, problem);
        }
        let (roots, intermediates) = split(&self.issuers);
        if let Err(error) = verify_server_cert_signed_by_trust_anchor(
            &leaf,
            &roots,
            &intermediates,
            unix_time(now_ms),
            provider().signature_verification_algorithms.all,
        ) {
            add(Flaw::CannotServe, &defect(&error));
        }
        for host in hosts {
            if let Ok(Err(error)) = server_name(host).map(|name| verify_server_name(&leaf, &name)) {
                add(Flaw::MissingHost(host.clone()), &defect(&error));
            }
        }
        flaws
    }

    /// Finds the issuers that OpenSSL refuses, and that have no usable namesake.
    fn unusable_issuers(&self, now_ms: u64) -> impl Iterator<Item = (Flaw, TlsError)> {
        let problem = move |link: &Link| match link {
            Link { can_issue: false, .. } => Some("lacks the key usage keyCertSign"),
            _ if link.starts_at_s > (now_ms / 1_000).cast_signed() => Some("is not valid yet"),
            _ => (now_ms >= link.expiry.at_ms).then_some("has expired"),
        };
        // An expired CA matters only if the chain needs it, which `expiry` tells.
        let relevant =
            self.issuers.iter().filter(move |it| !it.is_trusted || now_ms < it.expiry.at_ms);
        relevant.filter_map(move |link| {
            let replaces = |other: &Link| {
                other.subject == link.subject
                    && (other.reaches_clients || !link.reaches_clients)
                    && problem(other).is_none()
            };
            let text = problem(link).filter(|_| !self.issuers.iter().any(replaces))?;
            let error = TlsError(format!("{} {text}", link.expiry.certificate));
            Some((Flaw::UnusableIssuer(text), error))
        })
    }
}

/// Drops `issuers` as they expire, until the path breaks. Unused and renewed ones never break it.
fn first_expiry(leaf: &Link, issuers: &[Link], ageless: &[Link], now: UnixTime) -> Expiry {
    let needed = (0..issuers.len())
        .take_while(|index| issuers[*index].expiry.at_ms < leaf.expiry.at_ms)
        .find(|index| verify(leaf, &[&issuers[index + 1..], ageless].concat(), now).is_err());
    needed.map_or(leaf, |index| &issuers[index]).expiry.clone()
}

/// Separates the trusted CAs from the intermediates.
fn split(issuers: &[Link]) -> (RootCertStore, Vec<CertificateDer<'static>>) {
    let select = |is_trusted| {
        issuers.iter().filter(move |link| link.is_trusted == is_trusted).map(|it| it.der.clone())
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(select(true));
    (roots, select(false).collect())
}

fn verify(leaf: &Link, issuers: &[Link], now: UnixTime) -> Result<(), Error> {
    let (roots, intermediates) = split(issuers);
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build();
    let verifier = verifier.map_err(|_| CertificateError::UnknownIssuer)?;
    verifier.verify_client_cert(&leaf.der, &intermediates, now).map(drop)
}
