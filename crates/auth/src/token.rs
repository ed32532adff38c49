//! API tokens. A token is `annulus_ID_SECRET`, with a public 48-bit id and a 256-bit secret, both in hexadecimal.
//!
//! The policy stores the SHA-256 of the whole token. A slow password hash would add nothing, because the secret is
//! random.

use annulus_proto::v1;
use annulus_types::Error;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};

const PREFIX: &str = "annulus_";
const ID_BYTES: usize = 6;
const SECRET_BYTES: usize = 32;

pub(crate) type Sha256 = [u8; 32];

/// Creates a token from the operating system's randomness. Returns its text, and the record to add to the policy. An
/// `expires_at_s` of 0 means that it never expires.
///
/// # Errors
/// `NotReady` if the operating system provides no randomness.
pub fn generate_token(user: &str, expires_at_s: u64) -> Result<(String, v1::ApiToken), Error> {
    let mut random = [0; ID_BYTES + SECRET_BYTES];
    SystemRandom::new()
        .fill(&mut random)
        .map_err(|_| Error::not_ready("the operating system provides no randomness"))?;
    let (id, secret) = random.split_at(ID_BYTES);
    let id = hex::encode(id);
    let text = format!("{PREFIX}{id}_{}", hex::encode(secret));
    let sha256 = sha256(text.as_bytes()).to_vec().into();
    Ok((text, v1::ApiToken { id, user: user.to_owned(), sha256, expires_at_s }))
}

/// Distinguishes API tokens from JWTs.
pub(crate) fn is_api_token(text: &str) -> bool {
    text.starts_with(PREFIX)
}

pub(crate) fn sha256(data: &[u8]) -> Sha256 {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, data).as_ref());
    hash
}
