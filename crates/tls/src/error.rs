//! The error type, and explanations of failed handshakes that name the cause.

use std::error::Error as StdError;
use std::io;
use std::time::{Duration, UNIX_EPOCH};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

/// An unusable certificate or key, or a handshake that would fail again. The message names the cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub(crate) String);

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Searches an error and its causes for a handshake failure that would repeat. Resets and timeouts do not count.
#[must_use]
pub fn handshake_failure<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a TlsError> {
    std::iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
        // The `source` of an I/O error skips the error that it wraps.
        Some(error) => error.get_ref().map(|inner| inner as &(dyn StdError + 'static)),
        None => error.source(),
    })
    .find_map(|error| error.downcast_ref())
}

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Side {
    Server,
    Client,
}

/// Replaces an error of rustls with its explanation. Errors of the transport stay as they are.
pub(crate) fn explain_io(error: io::Error, remote: Side) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(cause) => explain(cause, remote).into(),
        None => error,
    }
}

pub(crate) fn explain(error: &Error, remote: Side) -> TlsError {
    let (remote, local) = match remote {
        Side::Server => ("server", "client"),
        Side::Client => ("client", "server"),
    };
    let refused = |why: &str| format!("the {remote} refused the {local} certificate: {why}");
    TlsError(match error {
        Error::InvalidCertificate(_) => format!("the {remote} certificate {}", defect(error)),
        Error::NoCertificatesPresented => "the peer port requires a node certificate".to_owned(),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            format!(
                "the {remote} uses plain text, not TLS; check the port and the node's TLS settings"
            )
        }
        Error::AlertReceived(alert) => match alert {
            // A CA with the name of a trusted one, but another key, causes `DecryptError`.
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                refused("it is signed by an unknown CA")
            }
            AlertDescription::CertificateExpired => refused("it has expired or is not valid yet"),
            AlertDescription::UnsupportedCertificate => {
                refused(&format!("its extended key usage lacks {local}Auth"))
            }
            AlertDescription::AccessDenied => {
                refused("this is the peer port, which needs a node certificate")
            }
            AlertDescription::CertificateRequired => {
                "this is the peer port, which needs a node certificate; clients use the client port"
                    .to_owned()
            }
            AlertDescription::NoApplicationProtocol => {
                "this port does not serve gRPC; it may be the HTTP port".to_owned()
            }
            AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
                refused("it is untrusted, malformed or for another name")
            }
            other => format!("the {remote} ended the TLS handshake with the alert {other:?}"),
        },
        other => format!("the TLS handshake failed: {other}"),
    })
}

/// Completes the sentence "the certificate …".
pub(crate) fn defect(error: &Error) -> String {
    let Error::InvalidCertificate(error) = error else { return format!("is invalid: {error}") };
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is signed by an unknown CA; check the CA file, and that the certificate file includes its intermediates"
                .to_owned()
        }
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired at {}; renew it", date(*not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}; check the clocks", date(*not_before))
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let expected = expected.to_str();
            if presented.is_empty() {
                format!("is not valid for the name {expected}: it has no subject alternative names")
            } else {
                format!("is not valid for the name {expected}, only for {}", presented.join(", "))
            }
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "has the wrong extended key usage; clients need clientAuth, and nodes need serverAuth and clientAuth"
                .to_owned()
        }
        CertificateError::ApplicationVerificationFailure => {
            "is not a node certificate: it needs the usage serverAuth, and a name in tls-node-names if that is set"
                .to_owned()
        }
        // rustls has no variant for this error of webpki.
        CertificateError::Other(other) if other.to_string() == "NameConstraintViolation" => {
            "has a name that the name constraints of its CA forbid".to_owned()
        }
        other => format!("is invalid: {other}"),
    }
}

pub(crate) fn date(time: UnixTime) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(time.as_secs()))
}
