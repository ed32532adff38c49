//! Verifies JWTs against the public keys of a JWKS file.
//!
//! A token's algorithm must fit the key's type and its `alg`, if it has one. Shared secrets are never used, nor are
//! keys that the token itself supplies. Times are checked against the node's clock, not by the library.

mod provider;

use std::path::PathBuf;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Validation};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::change::check_name;
use crate::token::{Sha256, sha256};

/// Separates the issuer's subjects from the names of certificates.
pub(crate) const USER_PREFIX: &str = "jwt:";
/// Starts the name of a policy's user whose roles go to all JWTs with a certain value in their roles claim. Only this
/// explicit mapping gives a value any meaning, so a directory's group `admin` is not the admin role.
pub const GROUP_PREFIX: &str = "jwt-group:";
/// Allows for an issuer whose clock is ahead. There is no such allowance after the expiry time.
const NOT_BEFORE_LEEWAY_S: f64 = 60.0;

/// The settings for accepting JWTs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtOptions {
    /// A JSON Web Key Set with the issuer's public keys. It is reloaded when it changes.
    pub jwks_file: PathBuf,
    /// The required `iss` claim.
    pub issuer: String,
    /// A value that the `aud` claim must contain.
    pub audience: String,
    /// The claim that lists the subject's groups or roles, with dots between nested names. Empty: none.
    pub roles_claim: String,
}

/// A JWT that was valid when it was presented.
#[derive(Clone)]
pub(crate) struct Verified {
    pub(crate) user: String,
    pub(crate) expires_at_s: u64,
    /// The values of the roles claim, as names in the policy. The token's size bounds their number.
    pub(crate) groups: Vec<String>,
    key: Sha256,
}

#[derive(Deserialize)]
struct Claims {
    sub: String,
    exp: f64,
    nbf: Option<f64>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// Finds a nested claim. Names may contain dots themselves, as URLs and the client ids of Keycloak do.
fn find_claim<'a>(claims: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    claims.get(path).or_else(|| {
        path.match_indices('.')
            .find_map(|(at, _)| find_claim(claims.get(&path[..at])?.as_object()?, &path[at + 1..]))
    })
}

/// Reads a list of strings or one string, and ignores everything else.
fn groups_in(claims: &Map<String, Value>, path: &str) -> Vec<String> {
    let Some(claim) = find_claim(claims, path).filter(|_| !path.is_empty()) else {
        return Vec::new();
    };
    let values = claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice);
    let mut values: Vec<&str> = values.iter().filter_map(Value::as_str).collect();
    values.sort_unstable();
    values.dedup();
    values.into_iter().map(|value| format!("{GROUP_PREFIX}{value}")).collect()
}

struct Key {
    id: Option<String>,
    fingerprint: Sha256,
    public: DecodingKey,
    validation: Validation,
    roles_claim: String,
}

impl Key {
    /// Returns `None` for a key that cannot verify signatures with a supported algorithm.
    fn new(json: Value, options: &JwtOptions) -> Option<Self> {
        let fingerprint = sha256(json.to_string().as_bytes());
        let jwk: Jwk = serde_json::from_value(json).ok()?;
        if jwk.common.public_key_use.as_ref().is_some_and(|it| *it != PublicKeyUse::Signature) {
            return None;
        }
        let mut algorithms = match &jwk.algorithm {
            AlgorithmParameters::RSA(_) => AlgorithmFamily::Rsa.algorithms().to_vec(),
            AlgorithmParameters::EllipticCurve(key) => match key.curve {
                EllipticCurve::P256 => vec![Algorithm::ES256],
                EllipticCurve::P384 => vec![Algorithm::ES384],
                _ => return None,
            },
            AlgorithmParameters::OctetKeyPair(_) => vec![Algorithm::EdDSA],
            _ => return None,
        };
        if let Some(only) = jwk.common.key_algorithm {
            algorithms.retain(|algorithm| only == (*algorithm).into());
        }
        let mut validation = Validation::new(*algorithms.first()?);
        validation.algorithms = algorithms;
        validation.validate_exp = false;
        validation.set_required_spec_claims(&["iss", "aud"]);
        validation.set_issuer(&[&options.issuer]);
        validation.set_audience(&[&options.audience]);
        let public = DecodingKey::from_jwk(&jwk).ok()?;
        let roles_claim = options.roles_claim.clone();
        Some(Self { id: jwk.common.key_id, fingerprint, public, validation, roles_claim })
    }

    fn verify(&self, token: &str, now_s: u64) -> Result<Verified, &'static str> {
        let decoded = jsonwebtoken::decode::<Claims>(token, &self.public, &self.validation);
        let Claims { sub, exp, nbf, others } =
            decoded.map_err(|error| explain(error.kind()))?.claims;
        if nbf.is_some_and(|nbf| nbf > now_s as f64 + NOT_BEFORE_LEEWAY_S) {
            return Err("the JWT is not valid yet");
        }
        check_name("sub", &sub).map_err(|_| "the JWT's subject is not a valid user name")?;
        let user = format!("{USER_PREFIX}{sub}");
        let groups = groups_in(&others, &self.roles_claim);
        Ok(Verified { user, expires_at_s: exp as u64, groups, key: self.fingerprint })
    }
}

/// The library's messages may quote the token, so they are not logged.
fn explain(error: &ErrorKind) -> &'static str {
    match error {
        ErrorKind::InvalidAlgorithm => "the JWT's algorithm does not fit its key",
        ErrorKind::InvalidSignature => "the JWT's signature is invalid",
        ErrorKind::InvalidIssuer => "the JWT has the wrong issuer",
        ErrorKind::InvalidAudience => "the JWT has the wrong audience",
        _ => "the JWT is malformed, or lacks one of the claims iss, aud, sub and exp",
    }
}

/// The usable keys of a JWKS file.
pub(crate) struct Jwks(Vec<Key>);

impl Jwks {
    /// Skips keys of other kinds, because issuers publish encryption keys in the same file.
    pub(crate) fn parse(file: &[u8], options: &JwtOptions) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct File {
            keys: Vec<Value>,
        }
        provider::install();
        let json = file.strip_prefix(b"\xef\xbb\xbf").unwrap_or(file);
        let File { keys } = serde_json::from_slice(json).map_err(|error| {
            let (line, column) = (error.line(), error.column());
            format!("expected JSON of the form {{\"keys\": [...]}} (line {line}, column {column})")
        })?;
        let is_empty = keys.is_empty();
        let usable: Vec<Key> = keys.into_iter().filter_map(|key| Key::new(key, options)).collect();
        if usable.is_empty() && !is_empty {
            return Err(
                "it has no public RSA, P-256, P-384 or Ed25519 key for signatures".to_owned()
            );
        }
        Ok(Self(usable))
    }

    /// Checks everything except the expiry time, which the caller checks on every call.
    pub(crate) fn verify(&self, token: &str, now_s: u64) -> Result<Verified, &'static str> {
        let header = jsonwebtoken::decode_header(token)
            .map_err(|_| "the token is neither an API token nor a signed JWT")?;
        let is_named =
            |key: &&Key| header.kid.is_none() || key.id.is_none() || key.id == header.kid;
        let mut result = Err("the JWKS file does not contain the JWT's key");
        for key in self.0.iter().filter(is_named) {
            result = result.or_else(|_| key.verify(token, now_s));
        }
        result
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Identifies the set of keys, whatever their order and the file's layout.
    pub(crate) fn fingerprint(&self) -> String {
        let mut keys: Vec<Sha256> = self.0.iter().map(|key| key.fingerprint).collect();
        keys.sort_unstable();
        keys.dedup();
        hex::encode(&sha256(&keys.concat())[..8])
    }

    /// Whether the set still has the key that signed a token.
    pub(crate) fn trusts(&self, token: &Verified) -> bool {
        self.0.iter().any(|key| key.fingerprint == token.key)
    }
}
