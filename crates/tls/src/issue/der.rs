//! Gives a certificate the exact name of its issuer.
//!
//! Verifiers compare names byte for byte. rcgen keeps one value per attribute, so it cannot write a name such as
//! `DC=net, DC=example`. It therefore signs with a placeholder, and this module replaces that and signs again.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{Error, KeyPair, SigningKey as _};
use rustls::pki_types::CertificateDer;
use x509_parser::asn1_rs::{Any, FromDer as _};

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// The issuer follows the version, the serial number and the signature algorithm (RFC 5280, section 4.1).
const ISSUER_FIELD: usize = 3;
const PEM_LINE_BYTES: usize = 48;

pub(super) fn with_issuer(
    certificate: &[u8],
    issuer: &[u8],
    key: &KeyPair,
) -> Result<CertificateDer<'static>, Error> {
    let [body, algorithm, _] = fields(certificate)?[..] else {
        return Err(Error::CouldNotParseCertificate);
    };
    let mut body = fields(body)?;
    body[ISSUER_FIELD] = issuer;
    let body = encode(SEQUENCE, &body);
    // A bit string starts with the number of its unused bits.
    let signature = encode(BIT_STRING, &[&[0], &key.sign(&body)?]);
    Ok(encode(SEQUENCE, &[&body, algorithm, &signature]).into())
}

pub(super) fn to_pem(certificate: &[u8]) -> String {
    let lines: Vec<_> = certificate.chunks(PEM_LINE_BYTES).map(|it| STANDARD.encode(it)).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

/// Returns the encoded elements of a sequence.
fn fields(sequence: &[u8]) -> Result<Vec<&[u8]>, Error> {
    let parse = |bytes| Any::from_der(bytes).map_err(|_| Error::CouldNotParseCertificate);
    let (mut fields, mut rest) = (Vec::new(), parse(sequence)?.1.data);
    while !rest.is_empty() {
        let after = parse(rest)?.0;
        fields.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Ok(fields)
}

fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let mut length: Vec<u8> =
        content.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
    if !(1..0x80).contains(&content.len()) {
        let count = length.len().to_le_bytes()[0];
        length.insert(0, if content.is_empty() { 0 } else { 0x80 | count });
    }
    [vec![tag], length, content].concat()
}
